//! Instances: what is wanted once and may run as one task after another.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::sync::Arc;

use allotment_framework_sdk::api::TaskState;
use allotment_types::{AgentId, TaskId, Timestamp};

use crate::core::app::{App, KillSelection, Unreachable};
use crate::core::check::Found;
use crate::core::constraint::Place;
use crate::core::health::CheckState;
use crate::core::id::{InstanceId, Version};
use crate::core::pod::Part;
use crate::core::resident::Home;
use crate::core::traffic::Traffic;

/// What shall become of an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// It shall run; when its task ends another is launched.
    Run,
    /// It shall end for good.
    Stop,
}

/// One wanted copy of an app.
#[derive(Debug, Clone, PartialEq)]
pub struct Instance {
    /// Its name, kept from task to task.
    pub id: InstanceId,
    /// The definition its task was, or will be, launched with.
    pub app: Arc<App>,
    /// The number of its present or next task, from 1.
    pub incarnation: u32,
    /// What shall become of it.
    pub goal: Goal,
    /// Its task; `None` while it waits for an offer.
    pub task: Option<Task>,
    /// Where its persistent volumes are, once it has some.
    pub home: Option<Home>,
}

/// A launched task; of a pod, all its tasks as one.
#[derive(Debug, Clone, PartialEq)]
pub struct Task {
    /// Its id; of a pod, that of its first container.
    pub id: TaskId,
    /// Of a pod: one for each container.
    pub parts: Vec<Part>,
    /// What its check found last.
    pub found: Option<Found>,
    /// Where it runs.
    pub agent: AgentId,
    /// That agent's host name.
    pub host: String,
    /// The address of that agent, where its ports can be reached.
    pub address: String,
    /// What constraints see of that agent.
    pub place: Place,
    /// Its host ports, in the order of the definitions.
    pub ports: Vec<u16>,
    /// The addresses of its own that it has on a network of its own, once they are heard of.
    pub own_addresses: Vec<IpAddr>,
    /// What its start waits for, in the agent's words.
    pub waits_for: Option<String>,
    /// The latest state heard; TASK_STAGING before any.
    pub state: TaskState,
    /// When it was launched.
    pub staged_at: Timestamp,
    /// When it was first heard to run.
    pub started_at: Option<Timestamp>,
    /// Anything was heard of it.
    pub heard: bool,
    /// When a launch that nothing is heard of is killed.
    pub give_up_at: Option<Timestamp>,
    /// When the kill that is under way is repeated.
    pub kill_again_at: Option<Timestamp>,
    /// Since when its agent cannot be reached.
    pub unreachable_since: Option<Timestamp>,
    /// Unreachable for so long that it is replaced.
    pub inactive: bool,
    /// One per health check.
    pub health: Vec<CheckState>,
    /// One per readiness check; alive once it is ready.
    pub readiness: Vec<CheckState>,
    /// What load balancers know of it.
    pub traffic: Traffic,
}

impl Task {
    /// Whether the master means this, or a part of it, by that id.
    pub fn is_called(&self, id: &TaskId) -> bool {
        self.id == *id || self.parts.iter().any(|part| part.id == *id)
    }

    /// What the master is asked about, or told to kill: the tasks that have not ended, and their agent.
    pub fn live(&self) -> impl Iterator<Item = (TaskId, Option<AgentId>)> {
        let parts = self
            .parts
            .iter()
            .filter(|part| !part.is_over())
            .map(|part| &part.id);
        let whole = self.parts.is_empty().then_some(&self.id);
        parts
            .chain(whole)
            .map(|id| (id.clone(), Some(self.agent.clone())))
    }

    /// Withdrawn, or being killed.
    pub fn is_dying(&self) -> bool {
        self.kill_again_at.is_some()
    }

    /// A health check that says no.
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

    /// Every check is alive; true without checks.
    pub fn all_alive(&self) -> bool {
        self.health.iter().all(|check| check.alive)
    }
}

impl Instance {
    /// Of which configuration it is.
    pub fn config(&self) -> Version {
        self.app.version_info.last_config_change_at
    }

    /// Whether it does its work: running, healthy, once found ready, and nobody is killing it.
    pub fn is_ready(&self) -> bool {
        self.goal == Goal::Run
            && self.task.as_ref().is_some_and(|task| {
                let was_ready = task.readiness.iter().all(|check| check.alive);
                let runs = task.state == TaskState::TaskRunning && !task.is_dying();
                runs && task.all_alive() && was_ready && task.traffic.port_wait.is_none()
            })
    }

    /// Launched, and not out of reach.
    pub fn does_something(&self) -> bool {
        let task = self.task.as_ref();
        task.is_some_and(|task| task.state != TaskState::TaskUnreachable)
    }

    /// Unreachable for so long that it is replaced.
    pub fn is_inactive(&self) -> bool {
        self.task.as_ref().is_some_and(|task| task.inactive)
    }

    /// When a replacement falls due, if none did yet.
    pub fn inactive_at(&self) -> Option<Timestamp> {
        let task = self.task.as_ref().filter(|task| !task.inactive)?;
        let since = task.unreachable_since?;
        match self.app.unreachable_strategy {
            Unreachable::Disabled => None,
            Unreachable::After { inactive, .. } => {
                Some(since + std::time::Duration::from_secs(inactive))
            }
        }
    }

    /// When it is forgotten.
    pub fn expunge_at(&self) -> Option<Timestamp> {
        let since = self.task.as_ref()?.unreachable_since?;
        match self.app.unreachable_strategy {
            Unreachable::Disabled => None,
            Unreachable::After { expunge, .. } => {
                Some(since + std::time::Duration::from_secs(expunge))
            }
        }
    }

    /// The order in which instances are given up: waiting ones, then unreachable, staging,
    /// starting, not ready, ready; ties by age as `selection` says, then by id.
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
