//! `allot job-node`: the supervisor of a job's node, and the commands that reach it from outside.
//!
//! The agent starts a supervisor in the container of each node. That of the first node runs the
//! script and keeps the [`ledger`] of steps. `srun` asks it for room, and then asks the supervisors of
//! the chosen nodes to start the tasks.
//!
//! - `supervisor`: its life, from the start of all nodes to the exit status.
//! - `script`: plans the batch script. `tasks`: starts the tasks of a step.
//! - `children`: waits for processes and signals them. `requests`: serves connections.
//! - `reports`: tells the queue of steps. `containers`: asks the agent for their images.
//! - [`link`]: those connections. [`protocol`]: their messages.

pub(crate) mod children;
mod containers;
pub(crate) mod ledger;
pub(crate) mod link;
pub(crate) mod protocol;
mod reports;
mod requests;
pub(crate) mod script;
mod supervisor;
pub(crate) mod tasks;

use std::ffi::OsString;
use std::io::Write as _;

use anyhow::{Context as _, bail};

use self::link::Link;
use self::protocol::{Exit, NodeMessage};
use crate::container;
use crate::starter::host::PROGRAM_LINK;
pub(crate) use crate::starter::host::own_socket;
use crate::starter::{RESUME, SUPERVISE, sys};

/// A path to this program that is valid in the container, even after an upgrade.
pub(crate) fn own_program() -> String {
    format!("/proc/{}/exe", std::process::id())
}

/// The command line that runs one of [`main`]'s commands in a job's container.
pub(crate) fn command_line(words: &[String]) -> Vec<String> {
    let command = allotment_batch::internal::job_options::slurm::NODE_COMMAND;
    let script = format!(
        "until [ -L {PROGRAM_LINK} ]; do /bin/sleep 0.01; done; exec {PROGRAM_LINK} {command} \"$@\""
    );
    let shell = ["/bin/sh", "-c", &script, "sh"].map(str::to_owned);
    shell.into_iter().chain(words.iter().cloned()).collect()
}

/// Runs `allot job-node ARGUMENTS`, and returns its exit code.
pub fn main(arguments: &[OsString]) -> u8 {
    if let [command, limits, program, rest @ ..] = arguments
        && command == crate::ulimits::COMMAND
    {
        return crate::ulimits::exec(&limits.to_string_lossy(), program, rest);
    }
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let exit = tokio::task::LocalSet::new().block_on(&runtime, run_command(arguments));
        // A read of stdin must not keep the process alive.
        runtime.shutdown_background();
        exit
    };
    match run() {
        Ok(Exit::Code(code)) => code,
        Ok(Exit::Signal(signal)) => {
            sys::die_of(signal);
            Exit::Signal(signal).shell_code()
        }
        Err(error) => {
            let name = if arguments
                .first()
                .is_some_and(|it| it == "step" || it == "contain")
            {
                "srun"
            } else {
                "allot"
            };
            let _closed = writeln!(std::io::stderr(), "{name}: error: {error:#}");
            1
        }
    }
}

async fn run_command(arguments: &[OsString]) -> anyhow::Result<Exit> {
    let words = Vec::from_iter(arguments.iter().map(|it| it.to_str().unwrap_or_default()));
    match &words[..] {
        ["contain", spec, _, ..] => container::proxy::run(spec, &arguments[2..]).await,
        ["container", ..] => container::server::run(&arguments[1..]).await,
        [SUPERVISE] => supervisor::run(None).await,
        [RESUME, pid, age, listener, errors] => {
            supervisor::run(Some(script::take_over([pid, age, listener, errors])?)).await
        }
        ["step", rest @ ..] => crate::step::run_from_outside(rest == ["own"])
            .await
            .map(Exit::Code),
        ["send", message] => {
            let message: NodeMessage = serde_json::from_str(message)?;
            let mut link = Link::await_local(&own_socket()).await?;
            link.send(message).await;
            match link.receive().await.map(|frame| frame.message) {
                Some(NodeMessage::Refused(reason)) => bail!(reason),
                _ => Ok(Exit::Code(0)),
            }
        }
        _ => None.context("only the batch framework starts this command"),
    }
}
