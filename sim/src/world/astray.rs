//! A master that lost its disk and was started as on its first day: it leads a cluster of its own,
//! at an address that everybody knows.
//!
//! Nobody may follow it who belongs to the other one. A peer that never was registered anywhere
//! cannot know better; here it waits, as such a master keeps quiet while others may claim it.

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

    /// The others claim their member, and an operator has it join them.
    pub(super) fn bring_home(&mut self, master: usize) {
        if let Some(node) = self.masters.get_mut(master) {
            node.astray = false;
            let old = node.id;
            self.want(Goal::Leave(old));
            self.want(Goal::Renew(master));
            self.want(Goal::Join(master));
        }
    }

    /// A peer asked a master who leads that leads another cluster.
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
