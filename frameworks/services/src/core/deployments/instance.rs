//! Instances. Each is one desired copy of an app, and may run as several tasks in succession.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::api::TaskState;
use allotment_types::{AgentId, TaskId, Timestamp};

use crate::core::app::{AppDefinition, KillSelection, UnreachableStrategy};
use crate::core::check::MarathonCheckResult;
use crate::core::constraint::ConstraintFields;
use crate::core::health::CheckState;
use crate::core::id::{AppVersion, InstanceId};
use crate::core::pod::PodContainerTask;
use crate::core::resident::InstanceVolumeLocation;
use crate::core::traffic::TaskTrafficState;

/// The desired state of an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstanceGoal {
    /// The instance should run. When its task ends, another is launched.
    Run,
    /// The instance should stop permanently.
    Stop,
}

/// One desired copy of an app.
#[derive(Debug, Clone, PartialEq)]
pub struct AppInstance {
    /// The instance's id, which stays the same from task to task.
    pub id: InstanceId,
    /// The definition its task was, or will be, launched with.
    pub app: Arc<AppDefinition>,
    /// The number of its current or next task, from 1.
    pub incarnation: u32,
    /// The desired state.
    pub goal: InstanceGoal,
    /// Its task, or `None` while it waits for an offer.
    pub task: Option<InstanceTask>,
    /// Where its persistent volumes are, once it has some.
    pub volume_location: Option<InstanceVolumeLocation>,
    /// The restarts that count towards the limit of its restart policy.
    pub restarts: Vec<AppVersion>,
}

/// A launched task. For a pod, all its tasks as one.
#[derive(Debug, Clone, PartialEq)]
pub struct InstanceTask {
    /// The task's id. For a pod, that of its first container.
    pub id: TaskId,
    /// For a pod, one task for each container.
    pub containers: Vec<PodContainerTask>,
    /// The latest result of its check.
    pub check_result: Option<MarathonCheckResult>,
    /// The agent that it runs on.
    pub agent: AgentId,
    /// That agent's host name.
    pub host: String,
    /// The address of that agent, where its ports can be reached.
    pub address: String,
    /// That agent's fields, as constraints see them.
    pub agent_fields: ConstraintFields,
    /// Its host ports, in the order of the definitions.
    pub ports: Vec<u16>,
    /// The addresses on its own network, once they are reported.
    pub own_addresses: Vec<IpAddr>,
    /// The agent's message about what the start is waiting for.
    pub starting_message: Option<String>,
    /// The latest reported state. TASK_STAGING before the first update.
    pub state: TaskState,
    /// When it was launched.
    pub staged_at: Timestamp,
    /// When it was first reported as running.
    pub started_at: Option<Timestamp>,
    /// Whether any update was received for it.
    pub has_update: bool,
    /// When the task is killed if no update has arrived.
    pub give_up_at: Option<Timestamp>,
    /// When the pending kill is retried.
    pub kill_again_at: Option<Timestamp>,
    /// Since when its agent has been unreachable.
    pub unreachable_since: Option<Timestamp>,
    /// The task has been unreachable for so long that it is replaced.
    pub inactive: bool,
    /// The task has been unreachable for so long that it is forgotten once it is replaced.
    pub is_overdue: bool,
    /// One per health check.
    pub health: Vec<CheckState>,
    /// One per readiness check. Each is alive once the task is ready.
    pub readiness: Vec<CheckState>,
    /// The task's state for load balancers.
    pub traffic: TaskTrafficState,
    /// The versions of the secrets that it was given.
    pub secret_versions: crate::core::stale::SecretVersions,
}

impl InstanceTask {
    /// Whether `id` is that of this task or of one of its containers.
    pub fn has_id(&self, id: &TaskId) -> bool {
        self.id == *id
            || self
                .containers
                .iter()
                .any(|container_task| container_task.id == *id)
    }

    /// The non-terminal tasks with their agent, for reconciliation and kills.
    pub fn live(&self) -> impl Iterator<Item = (TaskId, Option<AgentId>)> {
        let container_ids = self
            .containers
            .iter()
            .filter(|container_task| !container_task.is_terminal())
            .map(|container_task| &container_task.id);
        let single_task = self.containers.is_empty().then_some(&self.id);
        container_ids
            .chain(single_task)
            .map(|id| (id.clone(), Some(self.agent.clone())))
    }

    /// Whether the task is withdrawn or being killed.
    pub fn is_dying(&self) -> bool {
        self.kill_again_at.is_some()
    }

    /// The first failing health check.
    pub fn failed_check(&self) -> Option<&CheckState> {
        self.health
            .iter()
            .find(|check| check.is_known() && !check.alive)
    }

    /// Why a check or the wait for its port has not passed, if one has failed.
    pub fn unready_cause(&self) -> Option<&str> {
        let mut checks = self.health.iter().chain(&self.readiness);
        match checks.find(|check| !check.alive) {
            Some(check) => check.last_failure_cause.as_deref(),
            None => self.traffic.port_wait.as_ref()?.cause.as_deref(),
        }
    }

    /// Whether every health check is alive. True without checks.
    pub fn all_alive(&self) -> bool {
        self.health.iter().all(|check| check.alive)
    }
}

impl AppInstance {
    /// The version of the instance's configuration.
    pub fn config(&self) -> AppVersion {
        self.app.version_info.last_config_change_at
    }

    /// Whether the instance is serving: it is running and healthy, has passed its readiness checks,
    /// and is not being killed.
    pub fn is_ready(&self) -> bool {
        self.goal == InstanceGoal::Run
            && self.task.as_ref().is_some_and(|task| {
                let was_ready = task.readiness.iter().all(|check| check.alive);
                let runs = task.state == TaskState::TaskRunning && !task.is_dying();
                runs && task.all_alive() && was_ready && task.traffic.port_wait.is_none()
            })
    }

    /// Whether the instance is launched and not unreachable.
    pub fn is_launched_and_reachable(&self) -> bool {
        let task = self.task.as_ref();
        task.is_some_and(|task| task.state != TaskState::TaskUnreachable)
    }

    /// Whether the instance has been unreachable for so long that it is replaced.
    pub fn is_inactive(&self) -> bool {
        self.task.as_ref().is_some_and(|task| task.inactive)
    }

    /// When the unreachable instance will be replaced, unless it already was.
    pub fn inactive_at(&self) -> Option<Timestamp> {
        let task = self.task.as_ref().filter(|task| !task.inactive)?;
        Some(task.unreachable_since? + Duration::from_secs(self.unreachable_seconds()?.0))
    }

    /// From when the unreachable instance may be expunged, unless that time has been noted.
    pub fn overdue_at(&self) -> Option<Timestamp> {
        let task = self.task.as_ref().filter(|task| !task.is_overdue)?;
        Some(task.unreachable_since? + Duration::from_secs(self.unreachable_seconds()?.1))
    }

    /// Whether its local data rules out a replacement while its agent is unreachable.
    pub(in crate::core) fn awaits_its_agent(&self) -> bool {
        let task = self.task.as_ref();
        task.is_some_and(|task| {
            self.app.is_tied_to(&task.agent_fields) || self.app.has_one_writer()
        })
    }

    /// The seconds until it is inactive, and until it is overdue.
    fn unreachable_seconds(&self) -> Option<(u64, u64)> {
        match self.app.unreachable_strategy {
            UnreachableStrategy::Disabled => None,
            // A step must not run twice at once, and a global app has no other agent to go to.
            _ if self.app.is_step() || self.app.is_global() => None,
            _ if self.awaits_its_agent() => None,
            // It would be expunged and added again at once, to wait for the same agent.
            UnreachableStrategy::After { inactive, expunge }
                if inactive == expunge && self.volume_location.is_some() =>
            {
                None
            }
            UnreachableStrategy::After { inactive, expunge } => Some((inactive, expunge)),
        }
    }

    /// The order in which instances are stopped: waiting, unreachable, staging, starting, not
    /// ready, ready. Ties are broken by age according to `selection`, then by id.
    pub fn kill_key(&self, selection: KillSelection) -> (u8, Reverse<u64>, u64, InstanceId) {
        let Some(task) = &self.task else {
            return (0, Reverse(0), 0, self.id.clone());
        };
        let rank = match task.state {
            TaskState::TaskUnreachable => 1,
            TaskState::TaskStaging => 2,
            TaskState::TaskStarting => 3,
            _ if !self.is_ready() => 4,
            _ => 5,
        };
        let age = task.started_at.unwrap_or(task.staged_at).as_nanos();
        let (youngest, oldest) = match selection {
            KillSelection::YoungestFirst => (Reverse(age), 0),
            KillSelection::OldestFirst => (Reverse(0), age),
        };
        (rank, youngest, oldest, self.id.clone())
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{AppInstance as Instance, InstanceGoal as Goal, InstanceTask as Task};
