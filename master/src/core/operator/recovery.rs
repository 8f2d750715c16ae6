//! Pauses allocation after a restart, if a quota is set, until enough agents have re-registered to
//! know each role's usage.
//!
//! As in Mesos, offers resume when 80 % of the known agents have re-registered, or after 10
//! minutes. With fast failure detection, an agent that is declared unreachable is not awaited.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_types::{AgentId, Timestamp};

use super::super::MasterCore;
use super::super::agents::agent::AgentState;
use super::super::output::EventSubject;
use super::super::timers::MasterTimer;

/// The longest wait.
const WAIT_MAX: Duration = Duration::from_secs(600);

/// The agents that allocation is waiting for after a restart.
#[derive(Debug)]
pub(in super::super) struct AllocationRecoveryWait {
    missing: BTreeSet<AgentId>,
    /// How many of them may still be missing when allocation resumes.
    tolerated: usize,
    pub(in super::super) until: Timestamp,
}

impl AllocationRecoveryWait {
    /// How many more agents must re-register.
    pub(in super::super) fn awaited(&self) -> usize {
        self.missing.len().saturating_sub(self.tolerated)
    }
}

impl MasterCore {
    /// Pauses allocation if a quota is set and agents are still recovering.
    pub(in super::super) fn pause_for_recovery(&mut self) {
        if self.shares.has_no_quota() {
            return;
        }
        let recovering = self
            .agents
            .values()
            .filter(|agent| matches!(agent.state, AgentState::Recovering { .. }));
        let missing: BTreeSet<AgentId> = recovering.map(|agent| agent.id.clone()).collect();
        if missing.is_empty() {
            return;
        }
        let until = self.out.now + WAIT_MAX;
        let tolerated = missing.len() / 5;
        self.timers.set(until, MasterTimer::RecoveryOver);
        self.allocator.pause();
        let recovery = AllocationRecoveryWait {
            missing,
            tolerated,
            until,
        };
        self.out.publish(
            "allocation-paused",
            EventSubject::default(),
            format!(
                "offers are paused until {} agents have re-registered, because quotas are set",
                recovery.awaited()
            ),
        );
        self.recovery = Some(recovery);
    }

    /// Records that an agent has registered or is lost, and resumes allocation once enough have.
    pub(in super::super) fn stop_awaiting_agent(&mut self, id: &AgentId) {
        if let Some(recovery) = &mut self.recovery {
            recovery.missing.remove(id);
            if recovery.awaited() == 0 {
                self.end_recovery("enough agents have re-registered");
            }
        }
    }

    pub(in super::super) fn on_recovery_timeout(&mut self) {
        if self
            .recovery
            .as_ref()
            .is_some_and(|recovery| recovery.until <= self.out.now)
        {
            self.end_recovery("timed out waiting for agents to re-register");
        }
    }

    fn end_recovery(&mut self, reason: &str) {
        if let Some(recovery) = self.recovery.take() {
            self.timers
                .cancel(recovery.until, MasterTimer::RecoveryOver);
            self.allocator.resume();
            self.offers.request_round();
            let message = format!("offers resumed: {reason}");
            self.out
                .publish("allocation-resumed", EventSubject::default(), message);
        }
    }
}
