//! Attaches to the terminal that a task was started with, for input and output.
//!
//! The task's init writes the terminal's output to `stdout` in the sandbox, and all clients read it
//! from there. Many clients can watch, and none of them can block the task.

use std::time::Duration;

use allotment_containerizer::supervisor::exec::SessionStdin;
use allotment_proto::allot::SandboxChunk;
use allotment_types::ExponentialBackoff;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use super::exec::{ExecService, rejection_status};
use super::follow::{FilePosition, SandboxFileReader};
use super::query::{AgentQuery, ExecTarget};
use crate::internal::core::AttachableTask;

/// How many chunks may be queued for a slow client.
const CHUNK_QUEUE_LEN: usize = 4;
/// The polling intervals, which bound the delay of an echo. They are short enough for interactive
/// use.
const TERMINAL_POLL: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_millis(5), Duration::from_millis(20));

/// The point from which a client receives the task's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OutputStart {
    Start,
    Now,
}

/// The terminal of a task.
#[derive(Debug)]
pub(super) struct AttachedTerminal {
    pub(super) input: SessionStdin,
    /// The terminal's output, until the task has ended.
    pub(super) output: mpsc::Receiver<Result<SandboxChunk, Status>>,
}

impl ExecService {
    /// Attaches to the terminal of a running task, or to the streams of one with a lifecycle.
    pub(super) async fn attach_to(
        &self,
        target: ExecTarget,
        since: OutputStart,
        wants_input: bool,
    ) -> Result<AttachedTerminal, Status> {
        let task = self.terminal(target).await?;
        let output = self.watch(task.clone(), since).await?;
        let input = match (task.is_terminal, task.has_pipe && wants_input) {
            (true, _) => self.attach_input_to(&task).await?,
            // An earlier client may have closed the pipe.
            (false, true) => self
                .attach_input_to(&task)
                .await
                .unwrap_or(SessionStdin::None),
            (false, false) => SessionStdin::None,
        };
        Ok(AttachedTerminal { input, output })
    }

    /// Finds a task that was started with a terminal.
    pub(super) async fn terminal(&self, target: ExecTarget) -> Result<AttachableTask, Status> {
        let stopping = || Status::unavailable("the agent is stopping");
        let (reply, answer) = oneshot::channel();
        let query = AgentQuery::Terminal(target, reply);
        let sent = self.files.queries.send(query).await;
        sent.map_err(|_| stopping())?;
        answer
            .await
            .map_err(|_| stopping())?
            .map_err(rejection_status)
    }

    /// Opens the input of the task's terminal.
    pub(super) async fn attach_input_to(
        &self,
        task: &AttachableTask,
    ) -> Result<SessionStdin, Status> {
        let attached = self.sessions.attach(task.container.clone()).await;
        attached.map_err(|error| Status::failed_precondition(error.to_string()))
    }

    /// Resolves when the task has no processes left, or the agent stops.
    pub(super) async fn wait_for_end(&self, task: AttachableTask) {
        let (reply, answer) = oneshot::channel();
        let query = AgentQuery::Ended {
            framework: task.framework,
            task: task.task,
            reply,
        };
        let _ = self.files.queries.send(query).await;
        let _ = answer.await;
    }

    /// Streams the output of the task's terminal.
    pub(super) async fn watch(
        &self,
        task: AttachableTask,
        since: OutputStart,
    ) -> Result<mpsc::Receiver<Result<SandboxChunk, Status>>, Status> {
        let reader = SandboxFileReader {
            files: self.files.clone(),
            framework: task.framework,
            task: task.task,
            path: "stdout".to_owned(),
            bytes_left: u64::MAX,
            follow: true,
            poll_intervals: TERMINAL_POLL,
        };
        let opened = match since {
            OutputStart::Now => reader.open_at_end().await?,
            OutputStart::Start => {
                let begin = FilePosition {
                    file: None,
                    offset: 0,
                };
                reader.open(begin).await?
            }
        };
        let (chunks, output) = mpsc::channel(CHUNK_QUEUE_LEN);
        tokio::spawn(async move {
            if let Err(status) = reader.run(opened, &chunks).await {
                let _ = chunks.send(Err(status)).await;
            }
        });
        Ok(output)
    }
}
