//! One machine, from the request at its provider until nothing is left of it.

use std::time::Duration;

use allotment_framework_sdk::Timestamp;
use allotment_framework_sdk::proto::allot::PoolAgent;
use serde::{Deserialize, Serialize};

use super::ids::ProviderMachineId;

/// A machine's lifecycle. It only moves forward.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PoolMachinePhase {
    /// Its name is stored, and the provider has not confirmed it.
    #[default]
    Requested,
    /// It waits at the provider.
    Queued,
    /// The provider runs it, and its agent has not registered.
    Booting,
    /// Its agent has registered.
    Running,
    /// Its agent takes no more tasks, and is stopped when it is empty.
    Retiring,
    /// It is kept until neither the provider nor the master knows it.
    Stopping,
}

impl PoolMachinePhase {
    /// The phase's name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Requested => "requested",
            Self::Queued => "queued",
            Self::Booting => "booting",
            Self::Running => "running",
            Self::Retiring => "retiring",
            Self::Stopping => "stopping",
        }
    }
}

/// The durable part of a machine.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct MachineRecord {
    /// Selects its block of ports.
    pub(super) slot: u32,
    /// The pool's generation when it was requested.
    pub(super) generation: u32,
    /// The provider's id.
    pub(super) id: Option<ProviderMachineId>,
    pub(super) phase: PoolMachinePhase,
    /// When the phase began, in milliseconds since the Unix epoch.
    pub(super) since_ms: u64,
    /// Why it entered the phase.
    pub(super) cause: String,
}

#[derive(Debug, Default)]
pub(super) struct PoolMachine {
    pub(super) record: MachineRecord,
    pub(super) is_dirty: bool,
    /// The provider's `start` or `stop` is running for it.
    pub(super) is_busy: bool,
    /// Only a listing that began at this time or later shows whether it exists.
    pub(super) settled_at: Timestamp,
    /// Such a listing lacked it.
    pub(super) is_absent: bool,
    /// A listing showed it as queued, so it is safe to cancel.
    pub(super) is_listed_queued: bool,
    /// `stop` has succeeded at least once.
    pub(super) was_stopped: bool,
    pub(super) next_stop: Timestamp,
    /// The provider's latest reason for its state.
    pub(super) reason: Option<String>,
    /// Its agent in the master's latest view.
    pub(super) agent: Option<PoolAgent>,
    /// Its agent has run a task or stayed for a while, so its end is no failure of the pool.
    pub(super) is_proven: bool,
    /// Since when its agent is unreachable, or no demand needs its request.
    pub(super) useless_since: Option<Timestamp>,
    /// The next call to the master deactivates its agent if that is still empty.
    pub(super) is_expendable: bool,
}

impl PoolMachine {
    pub(super) const fn phase(&self) -> PoolMachinePhase {
        self.record.phase
    }

    /// The time in its phase.
    pub(super) const fn age(&self, now: Timestamp) -> Duration {
        now.since(Timestamp::from_millis(self.record.since_ms))
    }

    pub(super) fn enter(&mut self, now: Timestamp, phase: PoolMachinePhase, cause: &str) {
        (self.record.phase, self.record.since_ms) = (phase, now.as_millis());
        cause.clone_into(&mut self.record.cause);
        (self.is_dirty, self.useless_since) = (true, None);
    }

    /// Its agent, if the master's counts of its tasks are current.
    pub(super) fn connected_agent(&self) -> Option<&PoolAgent> {
        self.agent.as_ref().filter(|agent| agent.connected)
    }

    /// Stopping it loses nothing: it can get no task, and all results have been acknowledged.
    pub(super) fn is_drained(&self) -> bool {
        let agent = self.connected_agent();
        agent.is_some_and(|agent| !agent.active && agent.tasks == 0 && agent.volumes == 0)
    }

    /// Whether it takes tasks, or will.
    pub(super) fn is_capacity(&self) -> bool {
        self.phase() <= PoolMachinePhase::Running
            && self.agent.as_ref().is_none_or(|agent| agent.active)
    }

    /// Neither the provider nor the master has it.
    pub(super) fn is_gone(&self) -> bool {
        self.phase() == PoolMachinePhase::Stopping
            && self.is_absent
            && !self.is_busy
            && (self.was_stopped || self.record.id.is_none())
            && self.agent.is_none()
    }
}
