//! A shell in a task. The terminal is emulated here; the browser posts keys and long-polls for the
//! next screen.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::sync::Mutex;
use std::time::Duration;

use allotment_proto::allot::containers_client::ContainersClient;
use allotment_proto::allot::exec_input::Input;
use allotment_proto::allot::exec_output::Output;
use allotment_proto::allot::{EnvironmentVariable, ExecInput, ExecOutput, ExecStart, WindowSize};
use allotment_security::Caller;
use axum::Json;
use axum::extract::{Path, Query};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::WebUiRequest;
use super::caches::{WebTaskQuery, lock};
use super::problem::{WebUiError, WebUiResult};
use crate::model::terminal::screen_to_json;

/// The limit across all visitors. Each shell uses up to 8 MiB for its scrollback.
const SHELLS_MAX: usize = 32;
const SCROLLBACK: usize = 1000;
const SIDE_MAX: u16 = 200;
/// How long a poll waits for a change before the browser repeats it.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// A shell that has not been accessed for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const SHELL: &str = "command -v bash >/dev/null && exec bash; exec sh";

/// The shells that are open, by a random id.
#[derive(Default)]
pub(super) struct WebShells(Mutex<BTreeMap<String, WebShell>>);

impl std::fmt::Debug for WebShells {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Shells")
    }
}

struct WebShell {
    owner: Caller,
    last_access_at: Instant,
    keys: mpsc::Sender<ExecInput>,
    terminal: watch::Sender<WebShellTerminal>,
    /// The task that holds the call to the agent. Aborting it ends the shell.
    reader: tokio::task::AbortHandle,
}

impl Drop for WebShell {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

struct WebShellTerminal {
    parser: vt100::Parser,
    /// Incremented on every change.
    version: u64,
    /// How the shell ended.
    end: Option<String>,
}

fn change(terminal: &watch::Sender<WebShellTerminal>, modify: impl FnOnce(&mut WebShellTerminal)) {
    terminal.send_modify(|terminal| {
        modify(terminal);
        terminal.version += 1;
    });
}

impl WebShells {
    pub(super) fn end_abandoned(&self) {
        lock(&self.0).retain(|_, shell| shell.last_access_at.elapsed() < IDLE_TIMEOUT);
    }
}

impl WebUiRequest {
    fn shell(
        &self,
        id: &str,
    ) -> Result<(mpsc::Sender<ExecInput>, watch::Sender<WebShellTerminal>), WebUiError> {
        let mut shells = lock(&self.page.shells.0);
        let owned_shell = shells
            .get_mut(id)
            .filter(|shell| shell.owner == self.visitor.caller);
        let shell = owned_shell.ok_or_else(ended)?;
        shell.last_access_at = Instant::now();
        Ok((shell.keys.clone(), shell.terminal.clone()))
    }
}

fn ended() -> WebUiError {
    WebUiError::new(StatusCode::NOT_FOUND, "this shell has exited; open another")
}

#[derive(Debug, Deserialize)]
pub(super) struct ShellWindowSize {
    rows: NonZeroU16,
    columns: NonZeroU16,
}

pub(super) async fn open(
    visit: WebUiRequest,
    Query(named): Query<WebTaskQuery>,
    Json(window): Json<ShellWindowSize>,
) -> WebUiResult {
    let ShellWindowSize { rows, columns } = window;
    if rows.max(columns).get() > SIDE_MAX {
        let reason = format!(
            "a window of {rows} by {columns} is too large; the limit is {SIDE_MAX} for each side"
        );
        return Err(WebUiError::invalid(reason));
    }
    let task = visit.task(&named).await?;
    let agent = visit.agent_of(&task)?;
    let start = ExecStart {
        framework_id: task.view.framework_id,
        task_id: task.view.id,
        argv: ["sh", "-c", SHELL].map(str::to_owned).into(),
        environment: vec![EnvironmentVariable {
            name: "TERM".to_owned(),
            value: "screen".to_owned(),
        }],
        stdin: Some(true),
        terminal: Some(WindowSize {
            rows: rows.get().into(),
            columns: columns.get().into(),
        }),
        ..ExecStart::default()
    };
    // While the shell reads nothing, the browser's post waits.
    let (keys, typed) = mpsc::channel(4);
    let input = Some(Input::Start(start));
    keys.send(ExecInput { input })
        .await
        .map_err(WebUiError::bug)?;
    let mut client = ContainersClient::new(agent.channel().await?);
    let output = client
        .exec(agent.request(ReceiverStream::new(typed)))
        .await?;
    let terminal = watch::Sender::new(WebShellTerminal {
        parser: vt100::Parser::new(rows, columns, SCROLLBACK),
        version: 1,
        end: None,
    });
    let shell = WebShell {
        owner: visit.visitor.caller,
        last_access_at: Instant::now(),
        keys,
        reader: tokio::spawn(read(output.into_inner(), terminal.clone())).abort_handle(),
        terminal,
    };
    let mut shells = lock(&visit.page.shells.0);
    if shells.len() >= SHELLS_MAX {
        let reason = format!(
            "the limit of {SHELLS_MAX} open shells is reached; close one, or use `allot task \
                 exec`"
        );
        return Err(WebUiError::new(StatusCode::TOO_MANY_REQUESTS, reason));
    }
    let id = uuid::Uuid::new_v4().to_string();
    shells.insert(id.clone(), shell);
    Ok(Json(json!({ "id": id })))
}

async fn read(mut output: Streaming<ExecOutput>, terminal: watch::Sender<WebShellTerminal>) {
    let end = loop {
        match output.message().await.map(|message| message?.output) {
            Ok(Some(Output::Stdout(bytes) | Output::Stderr(bytes))) => {
                let started_at = Instant::now();
                change(&terminal, |terminal| terminal.parser.process(&bytes));
                // Throttle, so that a program such as `yes` uses at most a tenth of one of the
                // master's cores.
                tokio::time::sleep(started_at.elapsed() * 9).await;
            }
            Ok(Some(Output::Started(_))) => {}
            Ok(Some(Output::Exited(_)) | None) => break "The shell has exited.".to_owned(),
            Err(status) => break status.message().to_owned(),
        }
    };
    change(&terminal, |terminal| terminal.end = Some(end));
}

#[derive(Debug, Deserialize)]
pub(super) struct ScreenVersionQuery {
    version: u64,
}

pub(super) async fn screen(
    visit: WebUiRequest,
    Path(id): Path<String>,
    Query(seen): Query<ScreenVersionQuery>,
) -> WebUiResult {
    let mut terminal = visit.shell(&id)?.1.subscribe();
    let changed = terminal.wait_for(|terminal| terminal.version > seen.version);
    drop(tokio::time::timeout(POLL_TIMEOUT, changed).await);
    let terminal = terminal.borrow();
    let mut screen = screen_to_json(terminal.parser.screen());
    screen["version"] = json!(terminal.version);
    screen["end"] = json!(terminal.end);
    Ok(Json(screen))
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum WebShellInput {
    Keys(String),
    /// The number of rows to scroll back.
    Scroll(isize),
}

pub(super) async fn input(
    visit: WebUiRequest,
    Path(id): Path<String>,
    Json(typed): Json<WebShellInput>,
) -> WebUiResult {
    let (keys, terminal) = visit.shell(&id)?;
    let back = terminal.borrow().parser.screen().scrollback();
    let wanted = match typed {
        WebShellInput::Scroll(rows) => back.saturating_add_signed(rows),
        WebShellInput::Keys(text) => {
            let input = Some(Input::Stdin(text.into()));
            keys.send(ExecInput { input }).await.map_err(|_| ended())?;
            0
        }
    };
    if wanted != back {
        change(&terminal, |t| t.parser.screen_mut().set_scrollback(wanted));
    }
    Ok(Json(json!({})))
}

pub(super) async fn close(visit: WebUiRequest, Path(id): Path<String>) -> WebUiResult {
    visit.shell(&id)?;
    lock(&visit.page.shells.0).remove(&id);
    Ok(Json(json!({})))
}
