//! The core's timers, ordered by deadline.

use std::collections::BTreeSet;

use allotment_types::{AgentId, FrameworkId, Timestamp};

use super::io::ConnId;

/// A scheduled action. Its handler checks whether it is still relevant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MasterTimer {
    /// A framework's connection has not subscribed.
    SubscribeTimeout(ConnId),
    /// An agent's connection has not registered.
    RegisterTimeout(ConnId),
    /// A heartbeat to a framework is due.
    Heartbeat(ConnId),
    /// A ping to an agent is due.
    Ping(ConnId),
    /// An agent must have responded by this time.
    ResponseTimeout(ConnId, Timestamp),
    /// A disconnected framework's failover timeout expires.
    Failover(FrameworkId),
    /// The summary event about a framework's offers is due.
    OfferSummary(FrameworkId),
    /// Tasks that a framework sent ahead to an agent have waited too long.
    AheadExpired(FrameworkId, AgentId),
    /// Usage reports are waiting to be committed.
    UsageCommit,
    /// Committed usage reports are waiting to be acknowledged.
    UsageAcknowledgements,
    /// A disconnected or recovering agent's timeout expires.
    AgentTimeout(AgentId),
    /// Missing agents are reviewed.
    ReviewAgents,
    /// An unreachable agent is removed from the registry.
    ForgetAgent(AgentId),
    /// An agent's maintenance window ends.
    MaintenanceOver(AgentId),
    /// The wait for agents after a restart ends.
    RecoveryOver,
    /// Unacknowledged operation statuses are sent again.
    ResendOperationStatuses,
    /// An agent that is to be marked as gone after its drain has no tasks left.
    Drained(AgentId),
    /// A drain kills the tasks that are left.
    DrainDeadline(AgentId),
    /// An agent that had a network report has not repeated it in its new session.
    NetworkReport(ConnId),
}

#[derive(Debug, Default)]
pub(super) struct MasterTimers(BTreeSet<(Timestamp, MasterTimer)>);

impl MasterTimers {
    pub(super) fn set(&mut self, at: Timestamp, timer: MasterTimer) {
        self.0.insert((at, timer));
    }

    pub(super) fn cancel(&mut self, at: Timestamp, timer: MasterTimer) {
        self.0.remove(&(at, timer));
    }

    pub(super) fn next(&self) -> Option<Timestamp> {
        self.0.first().map(|(at, _)| *at)
    }

    pub(super) fn pop_due(&mut self, now: Timestamp) -> Option<MasterTimer> {
        if self.next()? > now {
            return None;
        }
        self.0.pop_first().map(|(_, timer)| timer)
    }
}
