//! The lifecycle of one executor: a custom one, which is a framework's program in a container, or a
//! default one, which is built into the agent (`groups`).
//!
//! An executor holds its own resources from its first task until it exits. Its tasks' resources are
//! added to those, and a custom executor's container is resized accordingly.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use allotment_proto::allot::executor_progress::Phase as WirePhase;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskState};
use allotment_proto::{allot, executor};
use allotment_types::{AgentId, ExecutorId, FrameworkId, Resources, TaskId, Timestamp};
use ring::hmac;

use super::checkpoint::SavedExecutor;
use super::sandbox::ContainerId;
use super::task::TaskVerdict;
use super::{AgentCoreSettings, ContainerOutcome};

/// How many terminated tasks are remembered for an executor, which may resend their last updates.
const PAST_TASKS_MAX: usize = 1000;

/// An executor's framework and id.
pub(super) type AgentExecutorKey = (FrameworkId, ExecutorId);

/// The settings for custom executors.
#[derive(Clone)]
pub struct ExecutorSettings {
    /// From the start of its container to its first SUBSCRIBE (Mesos: 1 min).
    pub registration_timeout: Duration,
    /// From the restart of the agent to its SUBSCRIBE (Mesos: 2 s).
    pub reregistration_timeout: Duration,
    /// From SHUTDOWN until its container is killed, unless it sets its own grace period (Mesos: 5
    /// s).
    pub shutdown_grace: Duration,
    /// How long it may be disconnected before it is killed, and how long it is instructed to wait
    /// for an agent (Mesos: 15 min).
    pub recovery_timeout: Duration,
    /// A call needs the executor's token, or must come from its container. Otherwise only calls
    /// with a wrong token are rejected.
    pub authenticate: bool,
    /// The key from which tokens are derived. It is unique to each agent.
    pub secret: [u8; 32],
}

impl fmt::Debug for ExecutorSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExecutorSettings")
            .field("registration_timeout", &self.registration_timeout)
            .field("reregistration_timeout", &self.reregistration_timeout)
            .field("shutdown_grace", &self.shutdown_grace)
            .field("recovery_timeout", &self.recovery_timeout)
            .field("authenticate", &self.authenticate)
            .finish_non_exhaustive()
    }
}

impl Default for ExecutorSettings {
    fn default() -> Self {
        Self {
            registration_timeout: Duration::from_secs(60),
            reregistration_timeout: Duration::from_secs(2),
            shutdown_grace: Duration::from_secs(5),
            recovery_timeout: Duration::from_secs(15 * 60),
            authenticate: true,
            secret: [0; 32],
        }
    }
}

impl AgentCoreSettings {
    /// How long an executor has to exit after SHUTDOWN.
    pub(super) fn shutdown_grace(&self, info: &mesos::ExecutorInfo) -> Duration {
        let requested = info.shutdown_grace_period.as_ref();
        requested.map_or(self.executors.shutdown_grace, |grace| {
            Duration::from_nanos(u64::try_from(grace.nanoseconds).unwrap_or(0))
        })
    }

    /// The authentication token of the executor in this container. No other executor's token can be
    /// derived from it.
    pub(super) fn executor_token(&self, container: &ContainerId) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.executors.secret);
        let tag = hmac::sign(&key, container.as_str().as_bytes());
        tag.as_ref()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }
}

/// Whether an executor is the default one.
pub(super) fn is_default(info: &mesos::ExecutorInfo) -> bool {
    info.r#type() == mesos::executor_info::Type::Default
}

/// One executor on this agent.
#[derive(Debug)]
pub(super) struct AgentExecutor {
    pub(super) agent: AgentId,
    pub(super) framework: FrameworkId,
    pub(super) id: ExecutorId,
    pub(super) info: mesos::ExecutorInfo,
    /// For a default executor, this is only a name in paths.
    pub(super) container: ContainerId,
    /// Its own resources, excluding its tasks'.
    pub(super) resources: Resources,
    /// Its live tasks.
    pub(super) tasks: BTreeSet<TaskId>,
    /// The counter from which its task groups are numbered.
    pub(super) next_group: u64,
    pub(super) kind: AgentExecutorKind,
}

#[derive(Debug)]
pub(super) enum AgentExecutorKind {
    /// Built into the agent.
    Default,
    /// A framework's program.
    Custom(Box<CustomExecutorState>),
}

impl AgentExecutorKind {
    pub(super) const fn is_custom(&self) -> bool {
        matches!(self, Self::Custom(_))
    }
}

/// A custom executor's program and connection.
#[derive(Debug)]
pub(super) struct CustomExecutorState {
    pub(super) token: String,
    /// It subscribed with its token, so calls without one are not its own.
    pub(super) sends_token: bool,
    /// The PID of its container's init, once this run of the agent has learned it.
    pub(super) init: Option<i32>,
    /// Its container's own address.
    pub(super) address: Option<IpAddr>,
    pub(super) phase: CustomExecutorPhase,
    /// The stream of events that it has open.
    pub(super) stream: Option<u64>,
    /// It subscribed at least once.
    pub(super) subscribed: bool,
    /// The deadline for subscribing or resubscribing.
    pub(super) due_at: Option<Timestamp>,
    /// The tasks that have not been sent to it yet, in order.
    pub(super) queue: VecDeque<TaskId>,
    /// Its recently terminated tasks.
    pub(super) past_tasks: VecDeque<TaskId>,
    /// An earlier run of the agent started it, so it may have had tasks that this run does not
    /// know.
    pub(super) recovered: bool,
    /// Set until this run of the agent has received an event about its container.
    pub(super) recovering: bool,
    pub(super) is_from_earlier_boot: bool,
    /// The reason reported for its tasks when it terminates, if the agent is killing it.
    pub(super) kill_reason: Option<ExecutorKillReason>,
    /// The resources of its container.
    pub(super) container_resources: Resources,
    pub(super) changed: bool,
    /// Its key in the core's index of deadlines.
    pub(super) indexed_deadline: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CustomExecutorPhase {
    /// Its container is being created.
    Starting,
    Running {
        pid: i32,
    },
    /// It has been asked to exit.
    ShuttingDown {
        /// When its container will be destroyed; `None` once that has been requested.
        destroy_at: Option<Timestamp>,
    },
}

/// Why an executor is being killed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ExecutorKillReason {
    pub(super) reason: Reason,
    pub(super) message: String,
}

impl AgentExecutor {
    pub(super) const fn custom_state_mut(&mut self) -> Option<&mut CustomExecutorState> {
        match &mut self.kind {
            AgentExecutorKind::Custom(custom) => Some(custom),
            AgentExecutorKind::Default => None,
        }
    }

    /// Whether it may be given another task.
    pub(super) fn takes_tasks(&self) -> bool {
        match &self.kind {
            AgentExecutorKind::Default => true,
            AgentExecutorKind::Custom(custom) => {
                !matches!(custom.phase, CustomExecutorPhase::ShuttingDown { .. })
            }
        }
    }

    /// Records that one of its tasks has terminated.
    pub(super) fn on_task_terminated(&mut self, task: &TaskId) {
        self.tasks.remove(task);
        if let AgentExecutorKind::Custom(custom) = &mut self.kind {
            custom.queue.retain(|queued| queued != task);
            custom.past_tasks.push_back(task.clone());
            if custom.past_tasks.len() > PAST_TASKS_MAX {
                custom.past_tasks.pop_front();
            }
        }
    }

    /// The checkpoint record of its immutable state.
    pub(super) fn checkpoint(&self) -> allot::ExecutorCheckpoint {
        allot::ExecutorCheckpoint {
            framework_id: (&self.framework).into(),
            executor: self.info.clone(),
            container_id: self.container.as_str().to_owned(),
            agent_id: (&self.agent).into(),
            token: match &self.kind {
                AgentExecutorKind::Custom(custom) => Some(custom.token.clone()),
                AgentExecutorKind::Default => None,
            },
        }
    }

    /// The checkpoint record of a custom executor's current phase.
    pub(super) fn progress(&self) -> Option<allot::ExecutorProgress> {
        let AgentExecutorKind::Custom(custom) = &self.kind else {
            return None;
        };
        let (phase, pid, destroy_at) = match custom.phase {
            CustomExecutorPhase::Starting => (WirePhase::Starting, None, None),
            CustomExecutorPhase::Running { pid } => (WirePhase::Running, Some(pid), None),
            CustomExecutorPhase::ShuttingDown { destroy_at } => {
                (WirePhase::ShuttingDown, None, destroy_at)
            }
        };
        let kill_reason = custom.kill_reason.as_ref();
        Some(allot::ExecutorProgress {
            framework_id: (&self.framework).into(),
            executor_id: (&self.id).into(),
            phase: phase.into(),
            pid,
            destroy_at_ns: destroy_at.map(Timestamp::as_nanos),
            reason: kill_reason.map(|kill_reason| kill_reason.reason.into()),
            message: kill_reason.map(|kill_reason| kill_reason.message.clone()),
            subscribed: Some(custom.subscribed),
        })
    }

    /// Restores an executor from an earlier run's checkpoint.
    pub(super) fn recovered(
        saved: SavedExecutor,
        framework: FrameworkId,
        id: ExecutorId,
        resources: Resources,
        rebooted: bool,
    ) -> Self {
        let kind = saved.token.map_or(AgentExecutorKind::Default, |token| {
            let progress = saved.progress.unwrap_or_default();
            let phase = match progress.phase() {
                WirePhase::Starting => CustomExecutorPhase::Starting,
                WirePhase::Running => CustomExecutorPhase::Running {
                    pid: progress.pid.unwrap_or(0),
                },
                WirePhase::ShuttingDown => CustomExecutorPhase::ShuttingDown {
                    destroy_at: progress.destroy_at_ns.map(Timestamp::from_nanos),
                },
            };
            let kill_reason = progress.reason.map(|_| ExecutorKillReason {
                reason: progress.reason(),
                message: progress.message().to_owned(),
            });
            AgentExecutorKind::Custom(Box::new(CustomExecutorState {
                phase,
                subscribed: progress.subscribed(),
                recovered: true,
                recovering: true,
                is_from_earlier_boot: rebooted,
                kill_reason,
                ..CustomExecutorState::new(token)
            }))
        });
        Self {
            agent: saved.agent,
            framework,
            id,
            info: saved.info,
            container: saved.container,
            resources,
            tasks: BTreeSet::new(),
            next_group: 0,
            kind,
        }
    }
}

impl CustomExecutorState {
    pub(super) fn new(token: String) -> Self {
        Self {
            token,
            sends_token: false,
            init: None,
            address: None,
            phase: CustomExecutorPhase::Starting,
            stream: None,
            subscribed: false,
            due_at: None,
            queue: VecDeque::new(),
            past_tasks: VecDeque::new(),
            recovered: false,
            recovering: false,
            is_from_earlier_boot: false,
            kill_reason: None,
            container_resources: Resources::EMPTY,
            changed: false,
            indexed_deadline: None,
        }
    }

    pub(super) const fn pid(&self) -> Option<i32> {
        match self.phase {
            CustomExecutorPhase::Running { pid } => Some(pid),
            CustomExecutorPhase::Starting | CustomExecutorPhase::ShuttingDown { .. } => None,
        }
    }

    /// Whether it had this task, as far as is known.
    pub(super) fn may_have_had(&self, task: &TaskId) -> bool {
        self.recovered || self.past_tasks.contains(task)
    }

    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        match self.phase {
            CustomExecutorPhase::ShuttingDown { destroy_at } => destroy_at,
            CustomExecutorPhase::Starting | CustomExecutorPhase::Running { .. } => self.due_at,
        }
    }

    /// The terminal status of a task that was still live when the executor exited. `lost_state` is
    /// the state for a lost task.
    ///
    /// As in Mesos, this is TASK_FAILED unless the machine or the agent caused the exit.
    pub(super) fn terminal_status(
        &self,
        outcome: ContainerOutcome,
        lost_state: TaskState,
    ) -> TaskVerdict {
        let outcome = if self.is_from_earlier_boot && super::io::may_be_shutdown(&outcome) {
            ContainerOutcome::Restarted {
                message: "The machine rebooted, and its tasks were lost".to_owned(),
            }
        } else {
            outcome
        };
        let mut status = TaskVerdict::from_outcome("Executor", None, &outcome, lost_state);
        let limitations = [
            Reason::ContainerLimitation,
            Reason::ContainerLimitationMemory,
            Reason::ContainerLimitationDisk,
        ];
        let is_limited = (status.reason).is_some_and(|reason| limitations.contains(&reason));
        if is_limited || !matches!(outcome, ContainerOutcome::Exited { .. }) {
            return status;
        }
        status.state = TaskState::TaskFailed;
        status.reason = Some(Reason::ExecutorTerminated);
        if let Some(kill_reason) = &self.kill_reason {
            status.reason = Some(kill_reason.reason);
            status.message.clone_from(&kill_reason.message);
            if kill_reason.reason == Reason::AgentRemoved {
                status.state = lost_state;
            } else if kill_reason.reason == Reason::ContainerPreempted {
                status.state = TaskState::TaskKilled;
            }
        }
        status
    }
}

/// An empty event of this type.
pub(super) fn empty_event(kind: executor::event::Type) -> executor::Event {
    executor::Event {
        r#type: Some(kind.into()),
        ..Default::default()
    }
}
