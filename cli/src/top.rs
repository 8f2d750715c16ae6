//! `allot top`: a terminal overview of the cluster, using the same routes as the master's web UI.
//!
//! - `keys`: keyboard input. `place`: navigation state and key handling. `screens`: the content of
//!   each screen.
//! - `draw`: the layout. `terminal`: taking over and restoring the terminal.

mod draw;
mod keys;
mod place;
mod screens;
mod terminal;

use std::io::{IsTerminal as _, stdin, stdout};
use std::process::ExitCode;
use std::time::Duration;

use allotment_page::escaped;
use hyper::Method;
use serde_json::Value;

use crate::context::{Context, base_url};
use crate::http;
use crate::output::{self, Format};
use crate::rpc::Peer;
use place::{Deed, Place, Screen, Task};
use screens::Known;
use terminal::FullScreen;

const INTERVAL: Duration = Duration::from_secs(1);

/// Queries a route on the leading master.
async fn ask(ctx: &Context, route: &str) -> anyhow::Result<Value> {
    let at = async |master: &str| {
        http::request(
            Peer::Master,
            Method::GET,
            &format!("{master}/ui/api/{route}"),
            None,
        )
        .await
    };
    let mut reply = Err(anyhow::anyhow!(
        "no master is specified; pass --master host:port"
    ));
    for master in &ctx.masters {
        reply = at(master).await;
        if reply.is_ok() {
            break;
        }
    }
    let reply = reply?;
    match reply.json::<Value>().unwrap_or_default()["leader"].as_str() {
        Some(leader) => at(&base_url(leader)).await?.ok()?.json(),
        None => reply.ok()?.json(),
    }
}

async fn fetch(ctx: &Context, place: Place) -> anyhow::Result<Known> {
    let mut known = Known {
        cluster: ask(ctx, "cluster").await?,
        ..Known::default()
    };
    let filter = format!("text={}&skip={}", escaped(&place.search), place.skip);
    // A part that is unavailable is replaced with its error message.
    let part = async |route: String| {
        ask(ctx, &route)
            .await
            .unwrap_or_else(|why| why.to_string().into())
    };
    match &place.screen {
        Screen::Tasks => {
            let state = if place.ended { "ended" } else { "" };
            known.list = ask(ctx, &format!("tasks?{filter}&state={state}")).await?;
            known.attention = ask(ctx, "attention").await?;
        }
        Screen::Agents => known.list = ask(ctx, &format!("agents?{filter}")).await?,
        Screen::Frameworks => {}
        Screen::Why => known.attention = ask(ctx, "attention").await?,
        Screen::Task(task, file) => {
            let named = format!(
                "id={}&framework={}",
                escaped(&task.id),
                escaped(&task.framework)
            );
            known.task = ask(ctx, &format!("task?{named}")).await?;
            (known.usage, known.tail) = tokio::join!(
                part(format!("usage?{named}")),
                part(format!("tail?{named}&path={file}")),
            );
        }
    }
    Ok(known)
}

/// Runs `allot task exec` as a child process, so that its keyboard reader ends with it. Returns its
/// error output.
async fn shell(ctx: &Context, task: &Task) -> anyhow::Result<String> {
    let mut exec = tokio::process::Command::new(std::env::current_exe()?);
    exec.env("ALLOT_MASTER", &ctx.master);
    exec.envs(
        ctx.credentials
            .iter()
            .map(|file| ("ALLOT_CREDENTIALS", file)),
    );
    exec.args(["task", "exec", "-it", &task.id, "--", "sh"]);
    let ended = exec
        .stderr(std::process::Stdio::piped())
        .spawn()?
        .wait_with_output()
        .await?;
    Ok(String::from_utf8_lossy(&ended.stderr).trim().to_owned())
}

/// Runs the command. If it is not on a terminal, prints a single snapshot.
pub(crate) async fn run(ctx: &Context) -> anyhow::Result<ExitCode> {
    // This reports unreachable masters as every other command does, and renews credentials.
    ctx.leader().await?;
    let mut place = Place::default();
    let known = fetch(ctx, place.clone()).await?;
    if ctx.output != Format::Table {
        output::one(ctx.output, &known.glance(), &[])?;
    } else if stdin().is_terminal() && stdout().is_terminal() {
        tokio::select! {
            watched = watch(ctx, &mut place, known) => watched?,
            () = terminal::signalled()? => {}
        }
    } else {
        output::line(&screens::whole(&place, &known, output::colours_on_stdout()).join("\n"))?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn watch(ctx: &Context, place: &mut Place, mut known: Known) -> anyhow::Result<()> {
    let fetch_in = async |pause, place| {
        tokio::time::sleep(pause).await;
        fetch(ctx, place).await
    };
    let mut screen = FullScreen::begin()?;
    let mut fetching = Box::pin(fetch_in(INTERVAL, place.clone()));
    // The error of the last refresh, and the result of the last key press.
    let (mut trouble, mut note) = (String::new(), String::new());
    loop {
        screen.draw(|frame| draw::draw(frame, place, &known, &[&*trouble, &note].concat()))?;
        tokio::select! {
            fetched = &mut fetching => {
                match fetched {
                    Ok(new) => (known, trouble) = (new, String::new()),
                    Err(why) => trouble = why.to_string(),
                }
                fetching.set(fetch_in(INTERVAL, place.clone()));
            }
            keys = keys::next() => for key in keys? {
                note.clear();
                match place.on_key(key, &known) {
                    Deed::Draw => {}
                    Deed::Quit => return Ok(()),
                    Deed::Fetch => {
                        known = Known { cluster: known.cluster, attention: known.attention, ..Known::default() };
                        fetching.set(fetch_in(Duration::ZERO, place.clone()));
                    }
                    Deed::Shell(task) => {
                        drop(screen);
                        note = shell(ctx, &task).await?;
                        screen = FullScreen::begin()?;
                    }
                }
            },
        }
    }
}
