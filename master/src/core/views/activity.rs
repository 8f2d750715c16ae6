//! Counters that appear only in the Mesos-compatible `/metrics/snapshot`.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_proto::mesos::task_status::{Reason, Source};
use allotment_proto::mesos::{TaskState, TaskStatus};

use super::super::MasterCore;

/// Counts of forwarded and dropped messages.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ForwardedMessageCounts {
    pub(crate) valid: u64,
    pub(crate) invalid: u64,
}

impl ForwardedMessageCounts {
    pub(in super::super) const fn count(&mut self, is_valid: bool) {
        if is_valid {
            self.valid += 1;
        } else {
            self.invalid += 1;
        }
    }
}

/// Counts since this master became the leader.
#[derive(Debug, Clone, Default)]
pub(crate) struct ActivityCounts {
    /// SUBSCRIBE calls with a framework id.
    pub(crate) resubscriptions: u64,
    pub(crate) to_executors: ForwardedMessageCounts,
    pub(crate) from_executors: ForwardedMessageCounts,
    pub(crate) executor_exits: u64,
    pub(crate) agent_unregistrations: u64,
    /// Estimates of revocable resources.
    pub(crate) agent_updates: u64,
    /// Agents that disconnected, which starts their timeout.
    pub(crate) agent_timeouts_started: u64,
    /// Disconnected agents that returned in time.
    pub(crate) agent_timeouts_canceled: u64,
    /// Agents that did not return in time after a master failover.
    pub(crate) agents_not_recovered: u64,
    /// Terminal updates that have a reason.
    pub(crate) task_ends: BTreeMap<(TaskState, Source, Reason), u64>,
    /// Allocation rounds.
    pub(crate) rounds: u64,
    /// How long the latest round waited after it was requested or due.
    pub(crate) round_wait: Duration,
}

impl ActivityCounts {
    pub(in super::super) fn count_end(&mut self, status: &TaskStatus) {
        if status.reason.is_some() && allotment_proto::convert::is_terminal(status.state()) {
            let key = (status.state(), status.source(), status.reason());
            *self.task_ends.entry(key).or_default() += 1;
        }
    }
}

impl MasterCore {
    pub(crate) const fn activity(&self) -> &ActivityCounts {
        &self.out.activity
    }

    /// The amount of each scalar resource in outstanding offers.
    pub(crate) fn offered_scalars(&self) -> BTreeMap<String, f64> {
        let offered = self.resource_totals().offered.to_resources();
        let named = offered.scalars();
        named
            .map(|(name, amount)| (name.as_str().to_owned(), amount.as_f64()))
            .collect()
    }
}
