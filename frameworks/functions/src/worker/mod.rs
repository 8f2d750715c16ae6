//! The program in each worker's task: `allot function-worker -- RUNTIME...`.
//!
//! It unpacks the code, connects to the framework, and feeds calls to the runtime one at a time.
//!
//! - `calls`: the current batch. `supervisor`: timeouts, restarts and reports. `output`: the log.
//! - `runtime`: Lambda's Runtime API and its client's process. `siblings`: calls to other functions.
//! - `job`: the commands of a map. `workspace`: their directory.
//!   `command`: those of earlier clients. `python`: the calls of an executor.
//! - `client.py`, `client.js`: clients of that API, for agents without AWS's own.

mod calls;
mod command;
mod job;
mod output;
mod python;
mod runtime;
mod siblings;
mod supervisor;
mod workspace;

use std::ffi::OsString;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use allotment_framework_sdk::security::{Credentials, Material};
use anyhow::Context as _;
use serde::{Deserialize, Serialize};

pub(crate) use self::runtime::describe;

/// The argument of `allot` that starts a worker.
pub const COMMAND: &str = "function-worker";
/// The variable that makes the command of a map run in this directory of the agent.
pub const MAP_DIRECTORY: &str = "ALLOT_MAP_DIRECTORY";
/// The variable that makes the commands of a map start in this directory of the worker's project.
pub const MAP_PROJECT_START: &str = "ALLOT_MAP_PROJECT_START";
/// The variable that holds the [`WorkerSettings`].
pub(crate) const SETTINGS_VARIABLE: &str = "ALLOT_FUNCTION_WORKER";
/// The name of the fetched code in the sandbox.
pub(crate) const ARCHIVE: &str = "code.zip";
/// The exit code when the framework cannot be reached.
pub(crate) const UNREACHABLE: u8 = 121;
/// How long a runtime may take to start, beside the function's timeout. As on Lambda.
pub(crate) const INIT_TIME: Duration = Duration::from_secs(10);
/// Lambda's message for a killed runtime.
pub(crate) const KILLED_MESSAGE: &str = "Runtime exited with error: signal: killed";

/// The settings that the framework passes to a worker.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WorkerSettings {
    pub(crate) url: String,
    /// Contains the worker's secret.
    pub(crate) path: String,
    /// The CA certificates in PEM, on a secured cluster.
    pub(crate) authorities: Option<String>,
    pub(crate) function: String,
    pub(crate) timeout_secs: u32,
    pub(crate) memory_mib: u32,
    pub(crate) has_archive: bool,
    pub(crate) client: WorkerClientKind,
    /// The function may call the others of its stack through the worker.
    #[serde(default)]
    pub(crate) calls_siblings: bool,
}

/// The kind of program that handles the calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WorkerClientKind {
    /// The command is a client of the Runtime API.
    Own,
    /// The command is an interpreter for `client.py`.
    Python,
    /// The command is an interpreter for `client.js`.
    Node,
    /// The command runs once for each call.
    Command,
    /// Each call has its own command.
    Job,
    /// The calls are those of a Python executor.
    Executor,
}

impl WorkerClientKind {
    pub(crate) const fn runs_commands(self) -> bool {
        matches!(self, Self::Command | Self::Job | Self::Executor)
    }

    /// Whether it enforces the timeout itself, and may build an environment before its first call.
    const fn times_itself(self) -> bool {
        matches!(self, Self::Job | Self::Executor)
    }
}

/// How to start the runtime.
#[derive(Debug)]
struct WorkerProgram {
    settings: WorkerSettings,
    argv: Vec<OsString>,
    /// The unpacked archive, unless the code is in the image.
    root: Option<PathBuf>,
    credentials: Credentials,
}

/// Lambda's message for a timeout.
pub(crate) fn timeout_message(timeout: Duration) -> String {
    format!("Task timed out after {:.2} seconds", timeout.as_secs_f64())
}

/// Runs a worker, and returns its exit code. `words` is the runtime's command.
pub fn main(words: Vec<OsString>) -> u8 {
    let run = || {
        let program = prepare(words)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let code = runtime.block_on(supervisor::run(program));
        // A name lookup that hangs must not keep the task alive.
        runtime.shutdown_background();
        code
    };
    run().unwrap_or_else(|error| {
        let _closed = writeln!(std::io::stderr(), "allot: {error:#}");
        if error.is::<crate::link::LinkError>() {
            UNREACHABLE
        } else {
            1
        }
    })
}

fn prepare(mut argv: Vec<OsString>) -> anyhow::Result<WorkerProgram> {
    let settings = std::env::var(SETTINGS_VARIABLE)
        .context("only the functions framework starts this command")?;
    let settings: WorkerSettings = serde_json::from_str(&settings)
        .context("this agent and the functions framework are incompatible; upgrade the agent")?;
    let sandbox = PathBuf::from(std::env::var_os("MESOS_SANDBOX").unwrap_or_default());
    let root = settings.has_archive.then(|| sandbox.join("task"));
    if let Some(root) = &root {
        crate::archive::unpack(&sandbox.join(ARCHIVE), root).context("cannot unpack the code")?;
        let _only_saves_space = std::fs::remove_file(sandbox.join(ARCHIVE));
    }
    let client = match settings.client {
        WorkerClientKind::Python => Some(("client.py", include_str!("client.py"))),
        WorkerClientKind::Node => Some(("client.cjs", include_str!("client.js"))),
        _ => None,
    };
    if let Some((name, text)) = client {
        std::fs::write(sandbox.join(name), text).context("cannot write to the sandbox")?;
        argv.push(sandbox.join(name).into());
    }
    let credentials = match &settings.authorities {
        Some(pem) => Credentials::new(Material::from_pem(pem)?)?,
        None => Credentials::none(),
    };
    Ok(WorkerProgram {
        credentials,
        settings,
        argv,
        root,
    })
}
