//! The newest `LifecycleStatus` of a task.
//!
//! An agent sends a task's updates one at a time, so the last update may be older than what the
//! agent has reported at its registration or in a `LatestStatus`.

use allotment_proto::allot::LifecycleStatus;
use allotment_proto::allot::lifecycle_status::Phase;
use allotment_proto::{convert, details, mesos};

use super::task::Task;

/// The parts of a status that a restart changes.
#[derive(Debug)]
pub(in super::super) struct Newest {
    pub(in super::super) lifecycle: LifecycleStatus,
    container: Option<mesos::ContainerStatus>,
}

impl Task {
    /// Keeps the lifecycle of a status, unless a newer one is known. Only the terminal update
    /// itself reports the end.
    pub(in super::super) fn note_lifecycle(&mut self, status: &mesos::TaskStatus) {
        let Some(lifecycle) = status.lifecycle.as_deref() else {
            return;
        };
        let known = self.newest.as_ref().map(|own| own.lifecycle.sequence);
        if lifecycle.phase() != Phase::Ended && known <= Some(lifecycle.sequence) {
            self.newest = Some(Box::new(Newest {
                lifecycle: lifecycle.clone(),
                container: status.container_status.clone(),
            }));
        }
    }

    /// The same for the details that its agent has registered with.
    pub(in super::super) fn note_reported_lifecycle(&mut self, reported: &[u8]) {
        if let Some(status) = details::decode(reported).statuses.last() {
            self.note_lifecycle(status);
        }
    }

    /// Brings a status of the master up to date, unless it is terminal.
    pub(in super::super) fn add_lifecycle(&self, status: &mut mesos::TaskStatus) {
        let is_live = !convert::is_terminal(status.state());
        let Some(newest) = self.newest.as_deref().filter(|_| is_live) else {
            return;
        };
        status.lifecycle = Some(Box::new(newest.lifecycle.clone()));
        status.container_status.clone_from(&newest.container);
        if status.state() == mesos::TaskState::TaskStarting && newest.lifecycle.run.is_some() {
            status.set_state(mesos::TaskState::TaskRunning);
        }
    }
}
