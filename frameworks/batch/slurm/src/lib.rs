//! Slurm's commands as a second front end to the batch queue, and the supervisor of their jobs.
//!
//! - `commands`: one file for each command. `args`: their option syntax.
//! - `submit`: turns the options of `sbatch`, `salloc` and `srun` into a job.
//! - `listing`: jobs and nodes as the other commands print them.
//! - `node`: the supervisor, which is the first process on each node of a job.
//!   `starter`: the small program that takes its place until it is needed.
//! - `step`: `srun` inside a job. `step_records`: steps for `sacct`. `container`: images for steps.
//! - `payload`: a job's script and variables. `variables`: those that Slurm sets. `ulimits`: its
//!   resource limits.
//! - `hostlist`, `times`, `values`: Slurm's notations. `path`: finding programs.
//!
//! Programs parse the output, so it matches Slurm's wherever the queue has the same facts.

mod args;
mod commands;
mod container;
mod hostlist;
mod listing;
mod node;
mod path;
mod payload;
mod starter;
mod step;
mod step_records;
mod submit;
mod times;
mod ulimits;
mod values;
mod variables;

use std::ffi::OsString;

use allotment_batch::condor::{Addresses, CondorPool, PoolConnector};
use allotment_batch::internal::client::CommandOutput;
use allotment_proto::pools::SITE_SLURM_VARIABLE;

pub use node::main as node_main;
pub use node::script::starter_input;
pub use starter::host::COMMANDS;

/// The version that the commands report. They are tested against its behaviour.
const VERSION: &str = "22.05.8";
/// The name of the only cluster.
const CLUSTER_NAME: &str = "allotment";

/// The executable file of the program that agents run before [`node_main`], with the result of
/// [`starter_input`].
pub static STARTER: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/starter"));

/// [`COMMANDS`] as release 0.2.0 has them.
#[doc(hidden)]
pub const TOOLS: [&str; 10] = [
    "sacct", "sacctmgr", "salloc", "sbatch", "scancel", "scontrol", "sinfo", "squeue", "srun",
    "sshare",
];

/// A failure that a command reports in Slurm's way.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum SlurmError {
    /// An option is unknown or malformed.
    #[error("{0}")]
    Usage(String),
    /// The request cannot be carried out.
    #[error("{0}")]
    Rejected(String),
    /// Slurm prints this without the command's name.
    #[error("{0}")]
    Verbatim(String),
}

/// A running command.
struct Invocation<'a> {
    tool: &'static str,
    connector: &'a dyn PoolConnector,
    output: &'a dyn CommandOutput,
}

impl Invocation<'_> {
    fn pool(&self) -> anyhow::Result<Box<dyn CondorPool>> {
        self.connector.pool(Addresses {
            master: None,
            batch: None,
        })
    }

    /// Prints a message with the command's name on stderr.
    fn say(&self, text: &str) {
        let line = format!("{}: {}\n", self.tool, self.output.sanitize_lines(text));
        self.output.error_bytes(line.as_bytes());
    }

    /// Answers `--help`, `--usage` and `--version`. Returns whether one was given.
    fn answers_itself(&self, options: &args::Options, known: &[&str]) -> anyhow::Result<bool> {
        if options.has("version") {
            let own = env!("CARGO_PKG_VERSION");
            self.output
                .line(&format!("slurm {VERSION}-allotment-{own}"))?;
        } else if options.has("help") || options.has("usage") {
            self.output.text(&args::help(self.tool, known))?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }
}

/// Runs one of [`COMMANDS`] with the arguments that follow its name, and returns its exit code.
///
/// # Errors
/// Only if the output cannot be written. Other errors are printed.
pub async fn run(
    tool: &'static str,
    arguments: Vec<OsString>,
    connector: &dyn PoolConnector,
    output: &dyn CommandOutput,
) -> anyhow::Result<u8> {
    let invocation = Invocation {
        tool,
        connector,
        output,
    };
    let result = match std::env::var_os(SITE_SLURM_VARIABLE) {
        Some(_) => Err(path::exec_sites_own(tool, &arguments)),
        None => commands::run(&invocation, arguments).await,
    };
    let error = match result {
        Ok(code) => return Ok(code),
        Err(error) => error,
    };
    let is_closed = |it: &std::io::Error| it.kind() == std::io::ErrorKind::BrokenPipe;
    match error.downcast_ref::<SlurmError>() {
        Some(SlurmError::Verbatim(text)) => {
            output.error_bytes(format!("{}\n", output.sanitize_lines(text)).as_bytes());
        }
        None if error.downcast_ref().is_some_and(is_closed) => return Err(error),
        _ => invocation.say(&format!("error: {error:#}")),
    }
    let is_usage = matches!(error.downcast_ref(), Some(SlurmError::Usage(_)));
    let submits = ["salloc", "sbatch", "srun"].contains(&tool);
    Ok(if is_usage && submits { 255 } else { 1 })
}
