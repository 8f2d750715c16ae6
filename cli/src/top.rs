//! `allot top`: a terminal overview of the cluster, using the same routes as the master's web UI.
//!
//! - `keys`: keyboard input. `navigation`: navigation state and key handling. `screens`: the
//!   content of each screen.
//! - `draw`: the layout. `terminal`: taking over and restoring the terminal.

mod draw;
mod keys;
mod navigation;
mod screens;
mod terminal;

use std::io::{IsTerminal as _, stdin, stdout};
use std::process::ExitCode;
use std::time::Duration;

use allotment_page::escaped;
use hyper::Method;
use serde_json::Value;

use crate::context::{CliContext, base_url};
use crate::http;
use crate::output::{self, OutputFormat};
use crate::rpc::PeerComponent;
use navigation::{TopAction, TopNavigation, TopScreen, TopTaskRef};
use screens::TopData;
use terminal::FullScreen;

const INTERVAL: Duration = Duration::from_secs(1);

/// Queries a route on the leading master.
async fn query(ctx: &CliContext, route: &str) -> anyhow::Result<Value> {
    let at = async |master: &str| {
        http::request(
            PeerComponent::Master,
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

async fn fetch(ctx: &CliContext, navigation: TopNavigation) -> anyhow::Result<TopData> {
    let mut known = TopData {
        cluster: query(ctx, "cluster").await?,
        ..TopData::default()
    };
    let filter = format!(
        "text={}&skip={}",
        escaped(&navigation.search),
        navigation.skip
    );
    // A part that is unavailable is replaced with its error message.
    let part = async |route: String| {
        query(ctx, &route)
            .await
            .unwrap_or_else(|reason| reason.to_string().into())
    };
    match &navigation.screen {
        TopScreen::Tasks => {
            let state = if navigation.ended { "ended" } else { "" };
            known.list = query(ctx, &format!("tasks?{filter}&state={state}")).await?;
            known.attention = query(ctx, "attention").await?;
        }
        TopScreen::Agents => known.list = query(ctx, &format!("agents?{filter}")).await?,
        TopScreen::Frameworks => {}
        TopScreen::Why => known.attention = query(ctx, "attention").await?,
        TopScreen::Task(task, file) => {
            let named = format!(
                "id={}&framework={}",
                escaped(&task.id),
                escaped(&task.framework)
            );
            known.task = query(ctx, &format!("task?{named}")).await?;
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
async fn shell(ctx: &CliContext, task: &TopTaskRef) -> anyhow::Result<String> {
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
pub(crate) async fn run(ctx: &CliContext) -> anyhow::Result<ExitCode> {
    // This reports unreachable masters as every other command does, and renews credentials.
    ctx.leader().await?;
    let mut navigation = TopNavigation::default();
    let known = fetch(ctx, navigation.clone()).await?;
    if ctx.output != OutputFormat::Table {
        output::one(ctx.output, &known.overview(), &[])?;
    } else if stdin().is_terminal() && stdout().is_terminal() {
        tokio::select! {
            watched = watch(ctx, &mut navigation, known) => watched?,
            () = terminal::signalled()? => {}
        }
    } else {
        output::line(
            &screens::render_for_pipe(&navigation, &known, output::colours_on_stdout()).join("\n"),
        )?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn watch(
    ctx: &CliContext,
    navigation: &mut TopNavigation,
    mut known: TopData,
) -> anyhow::Result<()> {
    let fetch_in = async |pause, navigation| {
        tokio::time::sleep(pause).await;
        fetch(ctx, navigation).await
    };
    let mut screen = FullScreen::enter()?;
    let mut fetching = Box::pin(fetch_in(INTERVAL, navigation.clone()));
    // The error of the last refresh, and the result of the last key press.
    let (mut refresh_error, mut note) = (String::new(), String::new());
    loop {
        screen.draw(|frame| {
            draw::draw(
                frame,
                navigation,
                &known,
                &[&*refresh_error, &note].concat(),
            )
        })?;
        tokio::select! {
            fetched = &mut fetching => {
                match fetched {
                    Ok(new) => (known, refresh_error) = (new, String::new()),
                    Err(why) => refresh_error = why.to_string(),
                }
                fetching.set(fetch_in(INTERVAL, navigation.clone()));
            }
            keys = keys::next() => for key in keys? {
                note.clear();
                match navigation.on_key(key, &known) {
                    TopAction::Draw => {}
                    TopAction::Quit => return Ok(()),
                    TopAction::Fetch => {
                        known = TopData { cluster: known.cluster, attention: known.attention, ..TopData::default() };
                        fetching.set(fetch_in(Duration::ZERO, navigation.clone()));
                    }
                    TopAction::Shell(task) => {
                        drop(screen);
                        note = shell(ctx, &task).await?;
                        screen = FullScreen::enter()?;
                    }
                }
            },
        }
    }
}
