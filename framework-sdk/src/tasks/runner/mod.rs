//! Keyed tasks as an async API for a program.
//!
//! `core` decides, `service` runs it on the runtime, and `files` serves input to tasks.

mod core;
mod files;
mod service;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use http::StatusCode;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinHandle;

use self::core::{RUN, RUN_KEY, RunnerRequest};
use self::files::SharedFiles;
use self::service::{RunnerService, RunnerState, reachable_address, supervise};
use super::{AttemptReport, KeyedTask, SubmitError, TaskOutcome};
use crate::runtime::{self, Failure, serve};
use crate::sandbox::Window;
use crate::security::Credentials;
use crate::{Config, Sandboxes, SandboxesError, Store};

/// The pause before a master or an agent is asked again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long the start waits for any process to lead.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of attempts to reach a master at the start, and to reach a disconnected agent.
const MASTER_TRIES: u32 = 10;
const AGENT_TRIES: u32 = 60;
/// How often a task runs for [`TaskRunner::output`] if its sandbox is lost each time.
const OUTPUT_TRIES: u32 = 3;
const CONCURRENT_READS: usize = 32;
/// How much of a failed task's standard error is searched for its last line.
const STDERR_LEN: u64 = 64 * 1024;

/// The reason why a call of a [`TaskRunner`] failed. Its `Debug` output is the message, because
/// that is what a `main` prints.
#[derive(Clone, thiserror::Error)]
#[non_exhaustive]
pub enum RunnerError {
    /// The settings are invalid, no master answers, or the credentials lack a permission.
    #[error("cannot start the task runner: {0:#}")]
    Start(Arc<anyhow::Error>),
    /// This process was a standby, and the leader has finished the run.
    #[error("another process with this framework name has finished the run")]
    FinishedElsewhere,
    /// The process cannot continue, for example because an operator removed the framework.
    #[error("the task runner has stopped: {0:#}")]
    Stopped(Arc<anyhow::Error>),
    /// The task is invalid.
    #[error(transparent)]
    Submit(#[from] SubmitError),
    /// The masters' store did not take the change.
    #[error(transparent)]
    Store(Failure),
    /// The task did not succeed.
    #[error("{outcome}{}", stderr.as_ref().map(|line| format!(": {line}")).unwrap_or_default())]
    #[non_exhaustive]
    TaskFailed {
        /// Its outcome.
        outcome: Box<TaskOutcome>,
        /// The last line of its standard error.
        stderr: Option<String>,
    },
    /// A file of the task cannot be read.
    #[error("cannot read {path} of task {key}: {cause}")]
    #[non_exhaustive]
    Read {
        /// The task.
        key: String,
        /// The file in its sandbox.
        path: String,
        /// The error from the agent or the master.
        cause: SandboxesError,
    },
}

impl std::fmt::Debug for RunnerError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

fn start_error(error: impl Into<anyhow::Error>) -> RunnerError {
    RunnerError::Start(Arc::new(error.into()))
}

/// Runs keyed tasks for a program.
///
/// ```no_run
/// use allotment_framework_sdk::Config;
/// use allotment_framework_sdk::tasks::{KeyedTask, TaskBuilder, TaskRunner};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let runner = TaskRunner::start(Config::new("127.0.0.1:5050", "answer")).await?;
/// let task = TaskBuilder::shell("cpus:1; mem:32".parse()?, "echo $((6 * 7))");
/// assert_eq!(runner.output(KeyedTask::new("multiply", task)).await?, "42\n");
/// runner.finish().await?;
/// # Ok(())
/// # }
/// ```
///
/// Tasks and outcomes are kept in the masters' store under the framework's name until
/// [`Self::finish`]. A second process with that name is a standby. When it takes over, or when the
/// program is started again, the program runs from its start: a key that has an outcome returns it
/// at once, and one that is running is awaited. The program must therefore choose the same keys
/// each time, and its own side effects can happen twice.
#[derive(Debug)]
pub struct TaskRunner {
    state: watch::Receiver<RunnerState>,
    files: Arc<SharedFiles>,
    sandboxes: Sandboxes,
    reads: Semaphore,
    /// Dropping it stops the process and leaves the tasks running.
    finished: oneshot::Sender<()>,
    supervisor: JoinHandle<()>,
}

impl TaskRunner {
    /// Starts the framework, and returns when this process is its leader. It uses the credentials
    /// of `ALLOT_CREDENTIALS`, and serves `allot why` on a free port.
    ///
    /// # Errors
    /// [`RunnerError::Start`], or [`RunnerError::FinishedElsewhere`] for a standby.
    pub async fn start(subscription: Config) -> Result<Self, RunnerError> {
        subscription.validate().map_err(start_error)?;
        let credentials = Credentials::of_process().map_err(start_error)?.clone();
        let address = reachable_address(&subscription.masters).await;
        let mut config = runtime::Config::new(subscription, (address, 0).into());
        config.credentials = credentials;
        Self::start_with(config).await
    }

    /// As [`Self::start`], with your own address, credentials and lease.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_with(mut config: runtime::Config) -> Result<Self, RunnerError> {
        // A request is answered when its task has ended.
        config.response_timeout = None;
        let sandboxes = Sandboxes::new(&config.subscription.masters).map_err(start_error)?;
        let (state, files) = (
            watch::Sender::new(RunnerState::Starting),
            SharedFiles::new(),
        );
        let files = Arc::new(files);
        let service = RunnerService {
            run: current_run(&config).await.map_err(start_error)?,
            state: state.clone(),
            files: Arc::clone(&files),
        };
        let name = config.subscription.name.clone();
        let mut running = serve(service, (), config).await.map_err(start_error)?;
        let serves = tokio::time::timeout(ELECTION_TIMEOUT, running.serves()).await;
        if let Some(reason) = running.waiting_reason().filter(|_| serves.is_err()) {
            return Err(start_error(anyhow::Error::msg(reason)));
        }
        if serves == Ok(true) && matches!(*state.borrow(), RunnerState::Starting) {
            crate::warning::emit(&format!("another process runs {name}; this one stands by"));
        }
        let (finished, on_finished) = oneshot::channel();
        let runner = Self {
            state: state.subscribe(),
            files,
            sandboxes,
            reads: Semaphore::new(CONCURRENT_READS),
            finished,
            supervisor: tokio::spawn(supervise(running, state, on_finished)),
        };
        let mut state = runner.state.clone();
        let started = state.wait_for(|current| !matches!(current, RunnerState::Starting));
        match started.await.map(|state| state.clone()) {
            Ok(RunnerState::Ended(error)) => Err(error),
            _ => Ok(runner),
        }
    }

    /// Runs a task with its retries, and returns its outcome. Dropping the future does not cancel
    /// the task.
    ///
    /// # Errors
    /// The task is invalid, this program has used its key for another one, or the runner has
    /// stopped. A task that fails is not an error.
    pub async fn run(&self, task: KeyedTask) -> Result<TaskOutcome, RunnerError> {
        let key = task.key.clone();
        let outcome = self
            .send_request(RunnerRequest::Run(Box::new(task)))
            .await?;
        outcome.ok_or_else(|| SubmitError::KeyInUse(key).into())
    }

    /// Runs a task and returns its standard output. The task runs again if its agent is lost before
    /// the output is read.
    ///
    /// # Errors
    /// As [`Self::run`], and [`RunnerError::TaskFailed`].
    pub async fn output(&self, task: KeyedTask) -> Result<Bytes, RunnerError> {
        let mut tries = 1;
        loop {
            let outcome = self.run(task.clone()).await?;
            let Some(last) = (outcome.last_attempt.as_ref()).filter(|_| outcome.is_success())
            else {
                return Err(self.failure(outcome).await);
            };
            match self.read(&outcome, "stdout").await {
                Err(RunnerError::Read { cause, .. })
                    if tries < OUTPUT_TRIES && !matches!(cause, SandboxesError::Refused(_)) => {}
                result => return result,
            }
            let forget = RunnerRequest::Forget(outcome.key.clone(), last.task.clone());
            self.send_request(forget).await?;
            tries += 1;
        }
    }

    /// Reads a file of the last attempt's sandbox into memory. It waits about a minute for a
    /// disconnected agent.
    ///
    /// # Errors
    /// [`RunnerError::Read`].
    pub async fn read(&self, outcome: &TaskOutcome, path: &str) -> Result<Bytes, RunnerError> {
        let error = |cause| RunnerError::Read {
            key: outcome.key.clone(),
            path: path.to_owned(),
            cause,
        };
        let never_ran = || error(SandboxesError::NotFound("it never ran".to_owned()));
        let attempt = outcome.last_attempt.as_ref().ok_or_else(never_ran)?;
        let mut tries = 1;
        loop {
            match self.read_once(attempt, path, None).await {
                Err(cause) if cause.is_temporary() && tries < AGENT_TRIES => tries += 1,
                result => return result.map_err(error),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Serves `content` from this process's memory, and returns its URI for
    /// [`TaskBuilder::fetch`](super::TaskBuilder::fetch). Equal content has the same URI in every
    /// process. Agents must be able to reach this one.
    pub fn share(&self, content: impl Into<Bytes>) -> String {
        self.files.add(content.into())
    }

    /// Cancels a task, if it exists. Its [`Self::run`] returns when its attempt has ended.
    ///
    /// # Errors
    /// The runner has stopped.
    pub async fn cancel(&self, key: &str) -> Result<(), RunnerError> {
        (self
            .send_request(RunnerRequest::Cancel(key.to_owned()))
            .await)
            .map(drop)
    }

    /// Ends the run: kills the remaining tasks, deletes the outcomes and removes the framework.
    /// Standbys get [`RunnerError::FinishedElsewhere`].
    ///
    /// # Errors
    /// The runner has stopped.
    pub async fn finish(self) -> Result<(), RunnerError> {
        match self.send_request(RunnerRequest::Finish).await {
            // The first request may have been committed before leadership was lost.
            Ok(_) | Err(RunnerError::FinishedElsewhere) => {}
            Err(error) => return Err(error),
        }
        let _stopped = self.finished.send(());
        let _panicked = self.supervisor.await;
        Ok(())
    }

    /// Sends a request until a term of this process answers it. Every request is idempotent.
    async fn send_request(
        &self,
        request: RunnerRequest,
    ) -> Result<Option<TaskOutcome>, RunnerError> {
        let mut changes = self.state.clone();
        loop {
            let state = changes.borrow_and_update().clone();
            match state {
                RunnerState::Ended(error) => return Err(error),
                RunnerState::Leading(handle) => match handle.ask(request.clone()).await {
                    Ok(response) => return Ok(response?),
                    Err(failure) if failure.status == StatusCode::SERVICE_UNAVAILABLE => {}
                    Err(failure) => return Err(RunnerError::Store(failure)),
                },
                RunnerState::Starting => {}
            }
            let _unchanged = tokio::time::timeout(RETRY_PAUSE, changes.changed()).await;
        }
    }

    async fn read_once(
        &self,
        attempt: &AttemptReport,
        path: &str,
        length: Option<u64>,
    ) -> Result<Bytes, SandboxesError> {
        let _permit = self.reads.acquire().await;
        let window = Window {
            length,
            ..Window::default()
        };
        let (agent, framework, task) = (&attempt.agent, &attempt.framework, &attempt.task);
        let chunks = (self.sandboxes.read(agent, framework, task, path, window)).await?;
        Ok(chunks.try_collect::<Vec<Bytes>>().await?.concat().into())
    }

    async fn failure(&self, outcome: TaskOutcome) -> RunnerError {
        let mut stderr = None;
        if let Some(attempt) = &outcome.last_attempt
            && let Ok(text) = self.read_once(attempt, "stderr", Some(STDERR_LEN)).await
            && (text.len() as u64) < STDERR_LEN
        {
            let text = String::from_utf8_lossy(&text);
            let line = text.lines().rfind(|line| !line.trim().is_empty());
            stderr = line.map(|line| format!("{line:.300}").replace(char::is_control, " "));
        }
        let outcome = Box::new(outcome);
        RunnerError::TaskFailed { outcome, stderr }
    }
}

/// The number of the run that is under way, or that comes next.
async fn current_run(config: &runtime::Config) -> anyhow::Result<u64> {
    let Config { masters, name, .. } = &config.subscription;
    let store = Store::within(config.cluster.clone(), masters, name)?;
    let mut tries = 1;
    let entries = loop {
        match store.list(RUN_KEY).await {
            Err(error) if error.is_temporary() && tries < MASTER_TRIES => tries += 1,
            result => break result?,
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    };
    let entries = (entries.into_iter()).map(|entry| (entry.key, entry.value.to_vec()));
    Ok(RUN.read(&Vec::from_iter(entries))?.unwrap_or(0))
}
