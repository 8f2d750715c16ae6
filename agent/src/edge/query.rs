//! Queries to the event loop. Most are answered at once, some when a task or a nested container
//! reaches a given state.

use std::collections::{BTreeMap, BTreeSet};

use allotment_types::{ExecutorId, FrameworkId, TaskId};
use axum::http::StatusCode;
use tokio::sync::{mpsc, oneshot};

use super::driver::AgentEventLoop;
use crate::internal::core::changes::{AgentChange, AgentChangeError};
use crate::internal::core::gpu_health::GpuStatus;
use crate::internal::core::step_containers::{InvalidStepToken, StepContainerRequest};
use crate::internal::core::volume_holders::VolumeHolders;
use crate::internal::core::volumes::volume_directory;
use crate::internal::core::{
    AgentListing, AgentOverview, AttachableTask, ContainerId, ContainerLaunch, CpuTarget,
    ExecCommand, ExecError, ListedContainer, NestedId, NestedState, NestedView, TokenlessExecutor,
    UsagePoint,
};

/// A query to the event loop.
#[derive(Debug)]
pub(super) enum AgentQuery {
    /// Not a query: it changes the core, and `AgentInput` takes no further variants.
    Change(PendingChange),
    /// The state of each GPU.
    Gpus(oneshot::Sender<Vec<GpuStatus>>),
    /// Answers at once with the description of a step's container.
    StepContainer(
        Box<StepContainerRequest>,
        oneshot::Sender<Result<allotment_proto::mesos::TaskInfo, InvalidStepToken>>,
    ),
    Overview(oneshot::Sender<AgentOverview>),
    Listing(oneshot::Sender<AgentListing>),
    Volumes(oneshot::Sender<VolumeHolders>),
    /// Answers at once with all containers, and the bytes in those sandboxes that are measured.
    Containers(oneshot::Sender<(Vec<ListedContainer>, BTreeMap<ContainerId, u64>)>),
    TokenlessExecutors(oneshot::Sender<Vec<TokenlessExecutor>>),
    /// Answers at once with the containers to sample for oversubscription.
    CpuTargets(oneshot::Sender<Vec<CpuTarget>>),
    /// Answers at once with the sandboxes in which more output may be written.
    LiveSandboxes(oneshot::Sender<BTreeSet<String>>),
    /// Answers at once whether the task runs or is about to.
    IsLive {
        framework: FrameworkId,
        task: TaskId,
        reply: oneshot::Sender<bool>,
    },
    /// Answers at once with the first process of the task's own container.
    Init {
        framework: FrameworkId,
        task: TaskId,
        reply: oneshot::Sender<Option<i32>>,
    },
    /// Answers at once with the launch of a command in the task's container.
    Enter {
        target: ExecTarget,
        command: ExecCommand,
        reply: oneshot::Sender<Result<ContainerLaunch, ExecError>>,
    },
    /// Answers at once with the containers to sample for accounting.
    Metered(oneshot::Sender<Vec<(ContainerId, i32)>>),
    /// Answers at once with the samples of a task.
    UsageHistory {
        framework: FrameworkId,
        task: TaskId,
        reply: oneshot::Sender<Vec<UsagePoint>>,
    },
    /// Answers at once with the task's terminal, if it has one.
    Terminal(
        ExecTarget,
        oneshot::Sender<Result<AttachableTask, ExecError>>,
    ),
    /// Answers with the custom executor that runs this task and shares its sandbox with it.
    Executor {
        framework: FrameworkId,
        task: TaskId,
        reply: oneshot::Sender<Option<ExecutorId>>,
    },
    /// Answers with the state of a nested container, once it has reached the given stage.
    Nested {
        id: NestedId,
        until: NestedWaitCondition,
        reply: oneshot::Sender<Option<NestedView>>,
    },
    /// Answers when the task has no processes left.
    Ended {
        framework: FrameworkId,
        task: TaskId,
        reply: oneshot::Sender<()>,
    },
}

/// The task or container in which a command is to run.
#[derive(Debug)]
pub(super) enum ExecTarget {
    Task(FrameworkId, TaskId),
    /// The container with this chain of ids, innermost first.
    Container(Vec<String>),
}

/// The stage of a nested container to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NestedWaitCondition {
    Now,
    /// The container's program has started, or never will.
    Started,
    Ended,
}

impl NestedWaitCondition {
    fn is_reached(self, view: Option<&NestedView>) -> bool {
        match (self, view.map(|view| &view.state)) {
            (Self::Now, _) | (_, None | Some(NestedState::Ended(_))) => true,
            (Self::Started, Some(state)) => *state != NestedState::Starting,
            (Self::Ended, Some(_)) => false,
        }
    }
}

/// A request that waits for a nested container to reach a stage.
pub(super) type NestedWaiter = (
    NestedId,
    NestedWaitCondition,
    oneshot::Sender<Option<NestedView>>,
);

/// A change, and where its result goes.
pub(super) type PendingChange = (AgentChange, oneshot::Sender<Result<(), AgentChangeError>>);

/// Sends a query to the event loop. `None` if the agent is stopping.
pub(super) async fn ask<T>(
    queries: &mpsc::Sender<AgentQuery>,
    query: impl FnOnce(oneshot::Sender<T>) -> AgentQuery,
) -> Option<T> {
    let (reply, answer) = oneshot::channel();
    queries.send(query(reply)).await.ok()?;
    answer.await.ok()
}

/// Has the event loop apply a change, and returns once that is persisted.
pub(super) async fn change(
    queries: &mpsc::Sender<AgentQuery>,
    change: AgentChange,
) -> Result<(), (StatusCode, String)> {
    match ask(queries, |reply| AgentQuery::Change((change, reply))).await {
        Some(result) => result.map_err(|error| {
            let status = match error {
                AgentChangeError::NoSuchGpu { .. } => StatusCode::NOT_FOUND,
                AgentChangeError::NotRunning { .. } => StatusCode::CONFLICT,
            };
            (status, error.to_string())
        }),
        None => Err((
            StatusCode::SERVICE_UNAVAILABLE,
            "the agent is stopping".to_owned(),
        )),
    }
}

impl AgentEventLoop {
    /// Answers a query, or keeps it until its condition holds.
    /// A change is returned instead.
    pub(super) fn answer(&mut self, query: AgentQuery) -> Option<PendingChange> {
        match query {
            AgentQuery::Change(change) => return Some(change),
            AgentQuery::Gpus(reply) => {
                let _ = reply.send(self.core.gpu_statuses());
            }
            AgentQuery::StepContainer(request, reply) => {
                let _ = reply.send(self.core.plan_step_container(&request));
            }
            AgentQuery::Overview(reply) => {
                let _ = reply.send(self.core.overview());
            }
            AgentQuery::Listing(reply) => {
                let _ = reply.send(self.core.listing());
            }
            AgentQuery::Volumes(reply) => {
                let mut holders = self.core.volume_holders();
                // Creating a volume empties its directory, so nothing may be imported before that.
                holders.disks = holders.disks.filter(|_, lot| {
                    (lot.volume()).is_none_or(|volume| {
                        !self
                            .sync_barrier
                            .creates_volume(&volume_directory(lot, volume))
                    })
                });
                let _ = reply.send(holders);
            }
            AgentQuery::Containers(reply) => {
                let _ = reply.send((
                    self.core.listed_containers(),
                    self.containerizer.disk_usage(),
                ));
            }
            AgentQuery::TokenlessExecutors(reply) => {
                let _ = reply.send(self.core.tokenless_executors());
            }
            AgentQuery::CpuTargets(reply) => {
                let _ = reply.send(self.core.cpu_targets());
            }
            AgentQuery::LiveSandboxes(reply) => {
                let _ = reply.send(self.core.live_sandboxes());
            }
            AgentQuery::IsLive {
                framework,
                task,
                reply,
            } => {
                let _ = reply.send(self.core.is_live(&framework, &task));
            }
            AgentQuery::Init {
                framework,
                task,
                reply,
            } => {
                let _ = reply.send(self.core.init_of(&framework, &task));
            }
            AgentQuery::Enter {
                target,
                command,
                reply,
            } => {
                let launch = match target {
                    ExecTarget::Task(framework, task) => {
                        self.core.plan_exec(&framework, &task, command)
                    }
                    ExecTarget::Container(ids) => self.core.plan_exec_by_ids(&ids, command),
                };
                let _ = reply.send(launch);
            }
            AgentQuery::Metered(reply) => {
                let _ = reply.send(self.core.metered_containers());
            }
            AgentQuery::UsageHistory {
                framework,
                task,
                reply,
            } => {
                let _ = reply.send(self.core.usage_history(&framework, &task).to_vec());
            }
            AgentQuery::Terminal(target, reply) => {
                let terminal = match target {
                    ExecTarget::Task(framework, task) => self.core.terminal_of(&framework, &task),
                    ExecTarget::Container(ids) => self.core.terminal_in(&ids),
                };
                let _ = reply.send(terminal);
            }
            AgentQuery::Executor {
                framework,
                task,
                reply,
            } => {
                let _ = reply.send(self.core.custom_executor_of(&framework, &task));
            }
            AgentQuery::Nested { id, until, reply } => self.watch((id, until, reply)),
            AgentQuery::Ended {
                framework,
                task,
                reply,
            } => {
                if self.core.is_live(&framework, &task) {
                    let waiters = self.waiting.entry((framework, task)).or_default();
                    waiters.retain(|waiter| !waiter.is_closed());
                    waiters.push(reply);
                } else {
                    let _ = reply.send(());
                }
            }
        }
        None
    }

    /// Answers the waiting queries whose conditions now hold.
    pub(super) fn answer_waiting(&mut self) {
        let waiting = self.waiting.keys();
        let ended: Vec<_> = waiting
            .filter(|(framework, task)| !self.core.is_live(framework, task))
            .cloned()
            .collect();
        for task in ended {
            for waiter in self.waiting.remove(&task).unwrap_or_default() {
                let _ = waiter.send(());
            }
        }
        for watcher in std::mem::take(&mut self.watchers) {
            self.watch(watcher);
        }
    }

    /// Answers a query about a nested container, now or later.
    fn watch(&mut self, (id, until, reply): NestedWaiter) {
        let view = self.core.nested(&id);
        if until.is_reached(view.as_ref()) {
            let _ = reply.send(view);
        } else if !reply.is_closed() {
            self.watchers.push((id, until, reply));
        }
    }
}
