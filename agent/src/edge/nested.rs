//! Sends commands for nested containers to the event loop, inspects the containers and waits for
//! them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_blocking;
use tonic::Status;

use super::exec::refused;
use super::query::{Query, Until};
use crate::containerizer::supervisor::nested::NestedSandbox;
use crate::core::{
    Done, Harshness, Input, NestedId, NestedOrder, NestedState, NestedView, NoEntry,
};

/// The entry point for commands on nested containers; cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct NestedService {
    orders: Arc<Mutex<Orders>>,
    queries: mpsc::Sender<Query>,
    inputs: mpsc::Sender<Input>,
    work_dir: PathBuf,
}

/// Commands that the core has not answered yet.
#[derive(Debug, Default)]
struct Orders {
    n_orders: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Result<Done, NoEntry>>>,
}

fn stopping() -> Status {
    Status::unavailable("the agent is stopping; retry after it restarts")
}

impl NestedService {
    pub(super) fn new(
        queries: mpsc::Sender<Query>,
        inputs: mpsc::Sender<Input>,
        work_dir: PathBuf,
    ) -> Self {
        Self {
            orders: Arc::default(),
            queries,
            inputs,
            work_dir,
        }
    }

    fn orders(&self) -> MutexGuard<'_, Orders> {
        self.orders.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Delivers the core's answer to a command.
    pub(super) fn answer(&self, number: u64, answer: Result<Done, NoEntry>) {
        if let Some(waiting) = self.orders().waiting.remove(&number) {
            let _ = waiting.send(answer);
        }
    }

    /// Sends a command to the core.
    async fn order(&self, id: &NestedId, order: NestedOrder) -> Result<Done, Status> {
        let (reply, answer) = oneshot::channel();
        let number = {
            let mut orders = self.orders();
            orders.n_orders += 1;
            let number = orders.n_orders;
            orders.waiting.insert(number, reply);
            number
        };
        let id = id.clone();
        let sent = self.inputs.send(Input::Nested { number, id, order }).await;
        if sent.is_err() {
            self.orders().waiting.remove(&number);
            return Err(stopping());
        }
        answer.await.map_err(|_| stopping())?.map_err(refused)
    }

    /// Launches a nested container. Returns once its program is running or has run.
    pub(super) async fn launch(&self, id: &NestedId, order: NestedOrder) -> Result<Done, Status> {
        let done = self.order(id, order).await?;
        if done == Done::Already {
            return Ok(done);
        }
        match self.look(id, Until::Begun).await? {
            Some(NestedView {
                state: NestedState::Ended(end),
                ..
            }) if end.refused => {
                // The caller receives the error now, and nothing else knows of the container.
                let _ = self.order(id, NestedOrder::Remove).await;
                Err(Status::failed_precondition(end.message.unwrap_or_default()))
            }
            Some(_) => Ok(done),
            None => Err(Status::unavailable(
                "the agent lost its launcher before the container started; launch it again",
            )),
        }
    }

    /// The state of a nested container, once it has reached `until`; `None` if it is unknown.
    pub(super) async fn look(
        &self,
        id: &NestedId,
        until: Until,
    ) -> Result<Option<NestedView>, Status> {
        let (reply, answer) = oneshot::channel();
        let query = Query::Nested {
            id: id.clone(),
            until,
            reply,
        };
        self.queries.send(query).await.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())
    }

    /// Stops a running nested container. One that has already ended is unchanged.
    pub(super) async fn end(&self, id: &NestedId, how: Harshness) -> Result<Done, Status> {
        self.order(id, NestedOrder::End(how)).await
    }

    /// Removes a nested container that has ended, and its sandbox.
    pub(super) async fn remove(&self, id: &NestedId) -> Result<Done, Status> {
        // The core schedules a standalone container's sandbox for garbage collection itself.
        if !id.is_standalone()
            && let Some(view) = self.look(id, Until::Now).await?
            && let NestedState::Ended(_) = view.state
        {
            let nested = NestedSandbox::of(&self.work_dir, &view.sandbox, &view.nesting);
            let removed = spawn_blocking(move || nested.remove()).await;
            let removed = removed.map_err(|error| Status::internal(error.to_string()))?;
            removed.map_err(|error| {
                Status::internal(format!(
                    "the sandbox of container {} cannot be removed: {error}",
                    id.name
                ))
            })?;
        }
        self.order(id, NestedOrder::Remove).await
    }
}
