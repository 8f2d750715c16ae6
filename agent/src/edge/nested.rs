//! Sends commands for nested containers to the event loop, inspects the containers and waits for
//! them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allotment_containerizer::supervisor::nested::NestedSandbox;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_blocking;
use tonic::Status;

use super::exec::rejection_status;
use super::query::{AgentQuery, NestedWaitCondition};
use crate::internal::core::{
    AgentInput, ExecError, NestedCommand, NestedCommandResult, NestedId, NestedKillMode,
    NestedState, NestedView,
};

/// The entry point for commands on nested containers; cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct NestedService {
    pending_commands: Arc<Mutex<PendingNestedCommands>>,
    queries: mpsc::Sender<AgentQuery>,
    inputs: mpsc::Sender<AgentInput>,
    work_dir: PathBuf,
}

/// Commands that the core has not answered yet.
#[derive(Debug, Default)]
struct PendingNestedCommands {
    n_commands: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Result<NestedCommandResult, ExecError>>>,
}

fn stopping() -> Status {
    Status::unavailable("the agent is stopping; retry after it restarts")
}

impl NestedService {
    pub(super) fn new(
        queries: mpsc::Sender<AgentQuery>,
        inputs: mpsc::Sender<AgentInput>,
        work_dir: PathBuf,
    ) -> Self {
        Self {
            pending_commands: Arc::default(),
            queries,
            inputs,
            work_dir,
        }
    }

    fn pending(&self) -> MutexGuard<'_, PendingNestedCommands> {
        self.pending_commands
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Delivers the core's answer to a command.
    pub(super) fn answer(&self, number: u64, answer: Result<NestedCommandResult, ExecError>) {
        if let Some(waiting) = self.pending().waiting.remove(&number) {
            let _ = waiting.send(answer);
        }
    }

    /// Sends a command to the core.
    async fn send_command(
        &self,
        id: &NestedId,
        command: NestedCommand,
    ) -> Result<NestedCommandResult, Status> {
        let (reply, answer) = oneshot::channel();
        let number = {
            let mut pending = self.pending();
            pending.n_commands += 1;
            let number = pending.n_commands;
            pending.waiting.insert(number, reply);
            number
        };
        let id = id.clone();
        let sent = self
            .inputs
            .send(AgentInput::Nested {
                number,
                id,
                command,
            })
            .await;
        if sent.is_err() {
            self.pending().waiting.remove(&number);
            return Err(stopping());
        }
        answer
            .await
            .map_err(|_| stopping())?
            .map_err(rejection_status)
    }

    /// Launches a nested container. Returns once its program is running or has run.
    pub(super) async fn launch(
        &self,
        id: &NestedId,
        command: NestedCommand,
    ) -> Result<NestedCommandResult, Status> {
        let result = self.send_command(id, command).await?;
        if result == NestedCommandResult::AlreadyDone {
            return Ok(result);
        }
        match self.inspect(id, NestedWaitCondition::Started).await? {
            Some(NestedView {
                state: NestedState::Ended(end),
                ..
            }) if end.failed_to_start => {
                // The caller receives the error now, and nothing else knows of the container.
                let _ = self.send_command(id, NestedCommand::Remove).await;
                Err(Status::failed_precondition(end.message.unwrap_or_default()))
            }
            Some(_) => Ok(result),
            None => Err(Status::unavailable(
                "the agent lost its launcher before the container started; launch it again",
            )),
        }
    }

    /// The state of a nested container, once it has reached `until`; `None` if it is unknown.
    pub(super) async fn inspect(
        &self,
        id: &NestedId,
        until: NestedWaitCondition,
    ) -> Result<Option<NestedView>, Status> {
        let (reply, answer) = oneshot::channel();
        let query = AgentQuery::Nested {
            id: id.clone(),
            until,
            reply,
        };
        self.queries.send(query).await.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())
    }

    /// Stops a running nested container. One that has already ended is unchanged.
    pub(super) async fn kill(
        &self,
        id: &NestedId,
        kill_mode: NestedKillMode,
    ) -> Result<NestedCommandResult, Status> {
        self.send_command(id, NestedCommand::Kill(kill_mode)).await
    }

    /// Removes a nested container that has ended, and its sandbox.
    pub(super) async fn remove(&self, id: &NestedId) -> Result<NestedCommandResult, Status> {
        // The core schedules a standalone container's sandbox for garbage collection itself.
        if !id.is_standalone()
            && let Some(view) = self.inspect(id, NestedWaitCondition::Now).await?
            && let NestedState::Ended(_) = view.state
        {
            let nested = NestedSandbox::locate(&self.work_dir, &view.sandbox, &view.nesting);
            let removed = spawn_blocking(move || nested.remove()).await;
            let removed = removed.map_err(|error| Status::internal(error.to_string()))?;
            removed.map_err(|error| {
                Status::internal(format!(
                    "the sandbox of container {} cannot be removed: {error}",
                    id.name
                ))
            })?;
        }
        self.send_command(id, NestedCommand::Remove).await
    }
}
