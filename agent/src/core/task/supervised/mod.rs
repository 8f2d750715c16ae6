//! The state of a task with a `Lifecycle`, and its place in its group.
//!
//! Between containers such a task is *idle*: its [`AgentTaskPhase`] is `Starting`, and it keeps the
//! id of its latest container. `runs` starts and ends attempts, `probing` runs probes and hooks,
//! `stop` handles kills, and `reports` turns changes into status updates and checkpoint records.
//! `next_run` has the framework's changes for later attempts.
//!
//! An *attempt* is one container created for the task. A *run* is an attempt whose program started.
//! A task with a lifecycle is also called *supervised*.

mod next_run;
mod probing;
mod reports;
mod runs;
mod stop;

use std::net::IpAddr;
use std::time::Duration;

use allotment_proto::allot::LifecycleStatus;
use allotment_proto::allot::lifecycle::Stage;
use allotment_proto::allot::lifecycle_status::Phase as WirePhase;
use allotment_types::Timestamp;

use super::super::docker;
use super::super::lifecycle::{GroupKey, LifecycleSpec, lifecycle_of};
use super::super::network;
use super::super::sandbox::ContainerId;
use super::{AgentTask, AgentTaskPhase, TaskHost};
pub(in super::super) use next_run::{NextRunError, framework_data};
use probing::PendingHook;

/// The first update waits this long for the program to start, which makes it unnecessary.
const FIRST_UPDATE_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) struct LifecycleState {
    spec: LifecycleSpec,
    /// The task's index in its group.
    position: u32,
    /// The task's first container, which names its sandbox.
    sandbox: ContainerId,
    /// The task requests no network of its own.
    is_in_group_network: bool,
    status: LifecycleStatus,
    /// When the backoff ends. `None` in BACKOFF means that it has ended.
    restart_at: Option<Timestamp>,
    /// Restarts since the backoff was last reset.
    n_attempts: u32,
    hook: Option<PendingHook>,
    /// The task is being stopped, but its signal waits for `pre_stop` or for other tasks.
    is_signal_pending: bool,
    /// The step that the launch is waiting for, such as a pull.
    waiting_reason: Option<String>,
    is_unreported: bool,
    first_update_at: Option<Timestamp>,
    /// The task died with the machine or with an earlier agent, as did the rest of its group.
    is_lost: bool,
    /// What the container that is ending has written about its exit.
    exit_message: Option<String>,
}

impl AgentTask {
    /// Starts supervising the task if it has a lifecycle. It then waits for its turn to start.
    pub(in super::super) fn supervise(&mut self, now: Timestamp, position: u32) {
        let Some(Ok(spec)) = lifecycle_of(&self.info).map(LifecycleSpec::from_wire) else {
            return;
        };
        let has_network = self.info.container.as_deref().is_some_and(|container| {
            let options = docker::options(container).unwrap_or_default();
            network::from_wire(container, &options).is_ok_and(|network| network.kind.is_some())
        });
        self.lifecycle = Some(Box::new(LifecycleState {
            spec,
            position,
            sandbox: self.container.clone(),
            is_in_group_network: !has_network,
            status: LifecycleStatus::default(),
            restart_at: None,
            n_attempts: 0,
            hook: None,
            is_signal_pending: false,
            waiting_reason: None,
            is_unreported: true,
            first_update_at: Some(now + FIRST_UPDATE_DELAY),
            is_lost: false,
            exit_message: None,
        }));
    }

    pub(in super::super) const fn has_lifecycle(&self) -> bool {
        self.lifecycle.is_some()
    }

    pub(in super::super) fn supervised_group(&self) -> Option<GroupKey> {
        let (number, _) = self.group_position()?;
        Some(((self.framework.clone(), self.executor()?.clone()), number))
    }

    /// The number of the task's group, and its index there.
    pub(in super::super) fn group_position(&self) -> Option<(u64, u32)> {
        match (&self.host, &self.lifecycle) {
            (TaskHost::Group { group, .. }, Some(lifecycle)) => Some((*group, lifecycle.position)),
            _ => None,
        }
    }

    /// The container that names its sandbox.
    pub(in super::super) fn sandbox_container(&self) -> &ContainerId {
        (self.lifecycle.as_ref()).map_or(&self.container, |lifecycle| &lifecycle.sandbox)
    }

    pub(in super::super) fn stage(&self) -> Stage {
        (self.lifecycle.as_ref()).map_or(Stage::Main, |lifecycle| lifecycle.spec.stage)
    }

    fn lifecycle_phase(&self) -> Option<WirePhase> {
        Some(self.lifecycle.as_ref()?.status.phase())
    }

    /// Whether the task currently has no container.
    pub(super) fn is_idle(&self) -> bool {
        matches!(
            self.lifecycle_phase(),
            Some(WirePhase::Waiting | WirePhase::Backoff)
        )
    }

    /// Whether the task has ever had a container.
    pub(super) fn was_attempted(&self) -> bool {
        self.lifecycle_phase()
            .is_some_and(|phase| phase != WirePhase::Waiting)
    }

    pub(super) fn has_reported(&self) -> bool {
        (self.lifecycle.as_ref()).is_some_and(|lifecycle| lifecycle.status.sequence > 0)
    }

    /// Whether the task will start as soon as the earlier tasks of its group allow.
    pub(in super::super) fn is_waiting(&self) -> bool {
        self.lifecycle_phase() == Some(WirePhase::Waiting) && !self.is_terminating()
    }

    pub(in super::super) fn is_due_to_restart(&self) -> bool {
        let is_due = |lifecycle: &LifecycleState| {
            lifecycle.status.phase() == WirePhase::Backoff && lifecycle.restart_at.is_none()
        };
        self.lifecycle.as_deref().is_some_and(is_due) && !self.is_terminating()
    }

    /// Whether the task will never be started again, regardless of its restart policy.
    pub(in super::super) fn is_terminating(&self) -> bool {
        let is_killed = match self.phase {
            AgentTaskPhase::Starting { killed } => killed.is_some(),
            AgentTaskPhase::Killing { kill_reason, .. } => {
                kill_reason != super::TaskKillReason::ProbeFailed
            }
            AgentTaskPhase::Running { .. } | AgentTaskPhase::Hosted => false,
            AgentTaskPhase::Ended => true,
        };
        is_killed
            || self.forgotten
            || self
                .lifecycle
                .as_ref()
                .is_some_and(|lifecycle| lifecycle.is_lost)
    }

    /// Whether the later tasks of its group must wait: for an init task, and for a sidecar that has
    /// not started or is terminating.
    pub(in super::super) fn blocks_later_tasks(&self) -> bool {
        let has_started =
            (self.lifecycle.as_ref()).is_some_and(|lifecycle| lifecycle.status.started());
        match self.stage() {
            Stage::Main => false,
            Stage::Init => true,
            Stage::Sidecar => !has_started || self.is_terminating(),
        }
    }

    /// Whether the task's failure or kill also ends the rest of its group.
    pub(in super::super) fn ends_its_group(&self) -> bool {
        (self.lifecycle.as_ref())
            .is_none_or(|lifecycle| !lifecycle.spec.is_independent && !lifecycle.is_lost)
    }

    pub(in super::super) const fn address(&self) -> Option<IpAddr> {
        self.address
    }

    /// The address of its group's network, if it runs there now.
    pub(in super::super) fn group_address(&self) -> Option<IpAddr> {
        let is_in_group_network = self.lifecycle.as_ref()?.is_in_group_network && self.is_running();
        self.address
            .filter(|_| is_in_group_network && !self.recovering)
    }

    pub(in super::super) fn learn_group_address(&mut self, address: IpAddr) {
        if let Some(lifecycle) = &mut self.lifecycle
            && lifecycle.is_in_group_network
            && self.address != Some(address)
            && matches!(self.phase, AgentTaskPhase::Starting { .. })
        {
            self.address = Some(address);
            lifecycle.is_unreported = true;
        }
    }

    pub(in super::super) fn set_exit_message(&mut self, message: String) {
        if let Some(lifecycle) = &mut self.lifecycle {
            lifecycle.exit_message = Some(message);
        }
    }

    /// Records the image id, which the next update carries.
    pub(in super::super) fn set_image_id(&mut self, image_id: String) {
        if let Some(lifecycle) = &mut self.lifecycle {
            lifecycle.status.image_id = Some(image_id);
        }
    }
}
