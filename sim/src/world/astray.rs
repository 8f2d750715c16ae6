//! Simulates a master that lost its disk and was bootstrapped again: it leads a separate cluster at
//! an address that all peers know.
//!
//! No peer of the original cluster may follow it. A peer that has never registered cannot tell the
//! clusters apart; here it waits, because such a master stays silent while the others may still
//! claim it.

use std::time::Duration;

use allotment_proto::allot::GetLeaderResponse;

use super::faults::Relief;
use super::group::Goal;
use super::{Checked, World};
use crate::error::broken;
use crate::faults::injected_bug::InjectedBug;
use crate::network::streams::Peer;

impl World {
    pub(super) fn go_astray(&mut self, master: usize, lasts: Duration) {
        let now = self.now();
        if !self.is_whole() || self.masters.len() < 3 {
            self.trace
                .note(now, || "skipped: another master is missing".to_owned());
            return;
        }
        self.crash_master(master, None);
        if let Some(node) = self.masters.get_mut(master) {
            node.astray = true;
            self.relieve(lasts, Relief::BroughtHome(master));
        }
    }

    /// The other masters claim their member, and an operator makes it rejoin them.
    pub(super) fn bring_home(&mut self, master: usize) {
        if let Some(node) = self.masters.get_mut(master) {
            node.astray = false;
            let old = node.id;
            self.want(Goal::Leave(old));
            self.want(Goal::Renew(master));
            self.want(Goal::Join(master));
        }
    }

    /// Checks a peer that asked a master of another cluster for the leader.
    pub(super) fn on_stranger(&self, peer: Peer, master: usize) -> Checked {
        let belongs = match peer {
            Peer::Agent(i) => self.machines.get(i).is_some_and(|m| m.actor.id().is_some()),
            Peer::Framework(i) => self.frameworks.get(i).is_some_and(|f| f.id.is_some()),
        };
        let answer = GetLeaderResponse {
            cluster_id: "another".to_owned(),
            ..GetLeaderResponse::default()
        };
        let follows = answer.serves("ours") || self.saboteur.is(InjectedBug::StrangerFollowed);
        if belongs && follows {
            return Err(broken!(
                "no peer follows a master of another cluster: {peer} connected to master {master}"
            ));
        }
        Ok(())
    }
}
