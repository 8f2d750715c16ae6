//! Simulates a master that lost its disk and was bootstrapped again: it leads a separate cluster at
//! an address that all peers know.
//!
//! No peer of the original cluster may follow it. A peer that has never registered cannot tell the
//! clusters apart; here it waits, because such a master stays silent while the others may still
//! claim it.

use std::time::Duration;

use allotment_proto::allot::GetLeaderResponse;

use super::faults::FaultRecovery;
use super::group::MembershipGoal;
use super::{InvariantResult, SimWorld};
use crate::error::broken;
use crate::faults::injected_bug::InjectedBug;
use crate::network::streams::SimPeer;

impl SimWorld {
    pub(super) fn start_separate_cluster(&mut self, master: usize, lasts: Duration) {
        let now = self.now();
        if !self.is_group_healthy() || self.masters.len() < 3 {
            self.trace
                .note(now, || "skipped: another master is missing".to_owned());
            return;
        }
        self.crash_master(master, None);
        if let Some(node) = self.masters.get_mut(master) {
            node.in_separate_cluster = true;
            self.schedule_recovery(lasts, FaultRecovery::BroughtHome(master));
        }
    }

    /// The other masters claim their member, and an operator makes it rejoin them.
    pub(super) fn rejoin_cluster(&mut self, master: usize) {
        if let Some(node) = self.masters.get_mut(master) {
            node.in_separate_cluster = false;
            let old = node.id;
            self.add_goal(MembershipGoal::Leave(old));
            self.add_goal(MembershipGoal::Renew(master));
            self.add_goal(MembershipGoal::Join(master));
        }
    }

    /// Checks a peer that asked a master of another cluster for the leader.
    pub(super) fn on_foreign_leader(&self, peer: SimPeer, master: usize) -> InvariantResult {
        let belongs = match peer {
            SimPeer::Agent(i) => self.machines.get(i).is_some_and(|m| m.actor.id().is_some()),
            SimPeer::Framework(i) => self.frameworks.get(i).is_some_and(|f| f.id.is_some()),
        };
        let answer = GetLeaderResponse {
            cluster_id: "another".to_owned(),
            ..GetLeaderResponse::default()
        };
        let follows =
            answer.serves("ours") || self.bug_injector.is_active(InjectedBug::StrangerFollowed);
        if belongs && follows {
            return Err(broken!(
                "no peer follows a master of another cluster: {peer} connected to master {master}"
            ));
        }
        Ok(())
    }
}
