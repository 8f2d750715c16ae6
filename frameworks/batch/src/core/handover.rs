//! The items with which release 0.2.0 moved the queue between submit machines. The queue uses none
//! of them.

use std::time::Duration;

use allotment_types::Timestamp;

use super::QueueCore;
use super::submit_machine::SubmitMachine;

/// An in-sync replica on another machine, and the work that waits for it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HandoverCandidate {
    /// The replica's id.
    pub replica: String,
    /// Its host name.
    pub host: String,
    /// Idle jobs that could start.
    pub has_jobs: bool,
    /// Kept output or event-log text.
    pub has_deliveries: bool,
}

impl HandoverCandidate {
    /// Whether this replica is on `machine`.
    pub fn is_on(&self, machine: &SubmitMachine) -> bool {
        self.replica == machine.replica || self.host == machine.host
    }

    /// Whether anything waits for it.
    pub const fn is_awaited(&self) -> bool {
        self.has_jobs || self.has_deliveries
    }
}

/// The leader's own work.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaderWork {
    /// Whether idle jobs that could start need the leader's machine.
    pub has_jobs: bool,
    /// Whether it has launched a job in this term.
    pub has_launched: bool,
    /// The age of the oldest input or output transfer that is in progress.
    pub oldest_transfer: Option<Duration>,
    /// Whether it has stopped launching.
    pub is_draining: bool,
    /// The number of unfinished jobs.
    pub n_jobs: usize,
}

/// The times that a handover depends on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HandoverTimes {
    /// Since the start of the term.
    pub led_for: Duration,
    /// Since a run last started or ended, or else since the start of the term.
    pub quiet_for: Duration,
    /// Since another machine was first awaited.
    pub awaited_for: Duration,
}

/// The leader's next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Handover {
    /// Keep working.
    Stay,
    /// Stop launching.
    Drain,
    /// Hand over to the replica with this id.
    To(String),
}

/// The leader always stays.
pub fn decide(_: &str, _: &LeaderWork, _: HandoverTimes, _: &[HandoverCandidate]) -> Handover {
    Handover::Stay
}

impl QueueCore {
    #[doc(hidden)]
    pub fn mark_awaited(&self, _: Timestamp, candidates: &mut [HandoverCandidate]) {
        for (key, machine) in self.awaiting_jobs() {
            if let Some(candidate) = candidates.iter_mut().find(|it| it.is_on(machine)) {
                candidate.has_deliveries |= self.is_undelivered(key);
                candidate.has_jobs |= !self.is_undelivered(key);
            }
        }
    }

    #[doc(hidden)]
    pub fn leader_work(&self, _: Timestamp) -> LeaderWork {
        LeaderWork {
            has_launched: self.counts.launched > 0,
            n_jobs: self.jobs.len(),
            ..LeaderWork::default()
        }
    }
}
