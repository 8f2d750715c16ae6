//! The I/O around the agent's core: sockets, disk, processes and clock.
//!
//! - [`start`] and [`RunningAgent`]: starting and stopping an agent in this process.
//! - `driver`: the event loop that owns the core. `sync_barrier`: effects that wait until the
//!   checkpoint is durable.
//! - `master`: the connection to the master. `container_events`: the containerizer's reports.
//! - `exec`: commands run in tasks' containers; `attach`: tasks' own terminals; `nested`: nested
//!   containers; `probe`: checks of tasks; `tasks`: connections to their ports.
//! - `images`: the agent's container images. `sampler`: CPU and memory samples for accounting.
//! - `volumes`: volume export and import. `copy_marker`: marks a work directory that is a copy of
//!   another.
//! - `cpu_sampler`: measures containers for oversubscription. `host_sampler`: measures the disk.
//! - `gpus`: takes GPUs out of service. `time_limit`: changes how long a task may run.
//! - `step_containers`: starts an image for a job's step.
//! - `executors`: connections of custom executors; `executor_grpc`: their gRPC transport.
//! - `guard`: access control for the port. `http`: the port, with `files`, `follow`, `usage` and
//!   `mesos`, the Mesos-compatible APIs.
//! - `log_cursor`: reads output with its times, for `timed_read` and `log_forwarding`.
//! - `store`: the work directory. `checkpoint`: the state persisted there. `detect`: the machine's
//!   resources and identity.
//! - `platform`: the agent's features and host facts. `address`: the host's IP address.
//! - `cancellation`: the exits of tasks when Slurm cancels the agent's job. `ephemeral`: a work
//!   directory that is deleted on exit. `streams`: open output streams, which delay an exit.
//! - `startup`: the steps of [`start`]. `settings`: derives the core's settings from the
//!   configuration.

mod address;
mod attach;
mod cancellation;
mod checkpoint;
mod container_events;
mod copy_marker;
mod cpu_sampler;
mod detect;
mod driver;
mod ephemeral;
mod exec;
mod executor_grpc;
mod executors;
mod files;
mod follow;
mod gpus;
mod guard;
mod host_sampler;
mod http;
mod images;
mod log_cursor;
mod log_forwarding;
mod master;
mod mesos;
mod nested;
mod platform;
mod probe;
mod probe_request;
mod query;
mod results;
mod sampler;
mod settings;
mod startup;
mod step_containers;
mod store;
mod streams;
mod sync_barrier;
mod tasks;
mod time_limit;
mod timed_read;
mod usage;
mod volumes;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use allotment_containerizer::LauncherError;
use allotment_containerizer::supervisor::provision::Provisioner;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinHandle};

use super::config::{AgentConfig, AgentConfigError, AgentOptions, Isolator};
pub use crate::allocation::within_allocation;
use crate::internal::core::{AgentInput, Departure, ResourcesShrunkError};
pub use copy_marker::CopyMarkerError;
pub use ephemeral::EphemeralDir;
pub use platform::assumed_attributes;
pub use store::{WorkDirError, cgroup_name};

// These are the names of release 0.1.0.
#[doc(hidden)]
pub use self::{
    AgentRunError as RunError, AgentStartError as StartError, RunningAgent as Running,
    WorkDirError as StoreError,
};

/// Why an agent did not start.
#[derive(Debug, thiserror::Error)]
pub enum AgentStartError {
    /// The settings contradict each other.
    #[error("the agent's configuration is invalid")]
    Config(#[source] AgentConfigError),
    /// The work directory cannot be used.
    #[error(transparent)]
    Store(#[from] WorkDirError),
    /// The agent cannot listen on its port.
    #[error("the agent cannot listen on {address}; choose a free port with --port, or 0 for any")]
    Listen {
        /// The requested address.
        address: SocketAddr,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The launcher cannot start containers on this machine.
    #[error(transparent)]
    Launcher(#[from] LauncherError),
    /// Running tasks hold more resources than the settings offer.
    #[error(transparent)]
    Shrunk(#[from] ResourcesShrunkError),
    /// Revocable tasks cannot be given a lower priority on this machine.
    #[error(
        "--oversubscribe requires the cgroups/cpu isolator, which is unavailable: {reason}; run \
         the agent as root with that isolator, or remove --oversubscribe"
    )]
    Oversubscription {
        /// Why the isolator is unavailable.
        reason: String,
    },
}

/// Why a running agent exited without being asked to.
#[derive(Debug, thiserror::Error)]
pub enum AgentRunError {
    /// The agent hit a fatal error.
    #[error("the agent exited: {0}")]
    Failed(EventLoopError),
    /// An operator marked the agent as gone. This holds the master's explanation.
    #[error(
        "the agent left the cluster: {0}. It killed its tasks and forgot its id; start it again to \
         register as a new agent with the same persistent volumes"
    )]
    Removed(String),
    /// The agent's lifetime ended, it was idle, or it is ephemeral and was removed.
    #[error("the agent left the cluster: {0}")]
    Retired(String),
    /// The agent stopped trying to register with its masters.
    #[error("the agent killed its tasks and exited: {0}")]
    Orphaned(String),
}

/// Why the agent's event loop ended.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EventLoopError {
    #[error(transparent)]
    Copy(#[from] CopyMarkerError),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error("it was stopped")]
    Stopped,
    #[error("its checkpoint cannot be written to {work_dir}: {error}")]
    WriteCheckpoint { work_dir: PathBuf, error: io::Error },
}

impl From<&Departure> for AgentRunError {
    fn from(departure: &Departure) -> Self {
        match departure {
            Departure::Expired => Self::Retired("its lifetime ended".to_owned()),
            Departure::Idle(time) => Self::Retired(format!("it was idle for {time:?}")),
            Departure::Orphaned(time) => Self::Orphaned(format!(
                "it had no master for {time:?}; check --master, and that this machine can reach it"
            )),
            Departure::Unauthenticated(message) => Self::Orphaned(message.clone()),
        }
    }
}

/// A handle to a running agent. Dropping it acts like [`RunningAgent::leave`], but immediately.
#[derive(Debug)]
pub struct RunningAgent {
    url: String,
    tasks_outlive_agent: bool,
    isolators: Vec<(Isolator, Result<String, String>)>,
    limits: Vec<String>,
    provisioner: Provisioner,
    inputs: mpsc::Sender<AgentInput>,
    driver: JoinHandle<Result<Option<AgentRunError>, EventLoopError>>,
    server: JoinHandle<()>,
    collector: JoinHandle<()>,
    disk_watch: JoinHandle<()>,
}

/// Starts an agent and returns once it is serving. It registers in the background as soon as a
/// master responds.
///
/// # Errors
/// [`AgentStartError`] when the settings contradict each other, the port is in use, the work
/// directory cannot be used or a required isolator is unavailable.
pub fn start(config: AgentConfig) -> BoxFuture<'static, Result<RunningAgent, AgentStartError>> {
    start_with_options(config, AgentOptions::default())
}

/// As [`start`], with further settings.
///
/// # Errors
/// As [`start`].
pub fn start_with_options(
    config: AgentConfig,
    options: AgentOptions,
) -> BoxFuture<'static, Result<RunningAgent, AgentStartError>> {
    Box::pin(startup::start_agent(config, options))
}

impl RunningAgent {
    /// The agent's URL, `http://host:port`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The limits on its resources and its lifetime, with their origins, in one sentence each.
    pub fn limits(&self) -> &[String] {
        &self.limits
    }

    /// Every requested isolator, with what it enforces or why it is unavailable on this machine.
    pub fn isolators(&self) -> &[(Isolator, Result<String, String>)] {
        &self.isolators
    }

    /// The essential isolators that are unavailable on this machine, each with the reason. Empty
    /// when all requested ones are available.
    pub fn missing_isolators(&self) -> Vec<(Isolator, &str)> {
        let missing = self
            .isolators
            .iter()
            .filter_map(|(isolator, availability)| {
                let reason = availability.as_ref().err()?;
                isolator
                    .is_essential()
                    .then_some((*isolator, reason.as_str()))
            });
        missing.collect()
    }

    /// Stops this agent permanently. It kills and reports every task and notifies the master that
    /// it is leaving. Only sandboxes and unacknowledged updates remain.
    pub async fn stop(mut self) {
        self.end(AgentInput::Stop).await;
        self.provisioner.shut_down().await;
    }

    /// Stops this agent and leaves its tasks for the next agent on the same work directory to
    /// recover. If tasks do not outlive their agent, this is the same as [`Self::stop`].
    pub async fn leave(mut self) {
        if !self.tasks_outlive_agent {
            return self.stop().await;
        }
        self.end(AgentInput::Leave).await;
    }

    async fn end(&mut self, input: AgentInput) {
        let _ = self.inputs.send(input).await;
        // `wait` may have taken the result, which cannot be awaited twice.
        if !self.driver.is_finished() {
            let _ = (&mut self.driver).await;
        }
    }

    /// Returns only when the agent exits without being asked to, with the reason.
    pub async fn wait(&mut self) -> AgentRunError {
        match (&mut self.driver).await {
            Ok(Ok(Some(left))) => left,
            Ok(Ok(None)) => AgentRunError::Failed(EventLoopError::Stopped),
            Ok(Err(reason)) => AgentRunError::Failed(reason),
            Err(error) => AgentRunError::Failed(error.into()),
        }
    }
}

impl Drop for RunningAgent {
    fn drop(&mut self) {
        self.server.abort();
        self.collector.abort();
        self.disk_watch.abort();
        self.driver.abort();
    }
}
