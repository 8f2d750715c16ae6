//! A rolling upgrade, which replaces processes of an older version by ones of the current version.

use std::time::Duration;

use super::{Checked, World};
use crate::faults::injected_bug::InjectedBug;
use crate::faults::{CrashPoint, Node};
use crate::network::older_version;
use crate::network::streams::{Down, Peer, Up};

/// How long a process is down while it is replaced.
const DOWN: Duration = Duration::from_secs(2);

impl World {
    /// Makes this process run the older version until it is upgraded.
    pub(crate) fn begin_older(&mut self, node: Node) {
        if let Some(older) = self.older(node) {
            *older = true;
        }
    }

    fn older(&mut self, node: Node) -> Option<&mut bool> {
        match node {
            Node::Master(i) => self.masters.get_mut(i).map(|node| &mut node.older),
            Node::Peer(Peer::Agent(i)) => self.machines.get_mut(i).map(|node| &mut node.older),
            Node::Peer(Peer::Framework(i)) => {
                self.frameworks.get_mut(i).map(|node| &mut node.older)
            }
        }
    }

    pub(super) fn upgrade(&mut self, node: Node) -> Checked {
        if let Some(older) = self.older(node) {
            *older = false;
        }
        match node {
            Node::Master(i) => self.on_master_crash(i, CrashPoint::Idle, DOWN, 0),
            Node::Peer(Peer::Agent(i)) => {
                if self.saboteur.is(InjectedBug::UpgradeForgets)
                    && let Some(node) = self.machines.get_mut(i)
                {
                    node.actor.forget_records();
                }
                self.crash_agent(i, DOWN, false);
            }
            // Stateless frameworks have no process to replace, so they only reconnect.
            Node::Peer(peer @ Peer::Framework(i)) => {
                self.kill_framework(i)?;
                self.cut_peer(peer, DOWN);
            }
        }
        Ok(())
    }

    /// Whether every master knows all record types.
    pub(super) fn masters_are_upgraded(&self) -> bool {
        self.masters.iter().all(|node| !node.older)
    }

    /// Whether masters can order this peer's SUBSCRIBEs or registrations.
    ///
    /// The older version cannot. There, a SUBSCRIBE that arrives after that of the next stream ends
    /// a framework, as in Mesos, and a late registration implies that the agent's latest tasks are
    /// gone.
    pub(super) fn counts_attempts(&self, peer: Peer) -> bool {
        self.masters_are_upgraded() && !self.is_older(Some(peer))
    }

    fn is_older(&self, peer: Option<Peer>) -> bool {
        match peer {
            Some(Peer::Agent(i)) => self.machines.get(i).is_some_and(|node| node.older),
            Some(Peer::Framework(i)) => self.frameworks.get(i).is_some_and(|node| node.older),
            None => false,
        }
    }

    fn is_older_master(&self, stream: u64) -> bool {
        let node = self.net.master(stream).and_then(|i| self.masters.get(i));
        node.is_some_and(|node| node.older)
    }

    /// A message as the stream's peer sends it, given its version.
    pub(super) fn as_said_up(&self, stream: u64, up: Up) -> Option<Up> {
        if self.is_older(self.net.peer(stream)) {
            return older_version::older_up(up);
        }
        Some(up)
    }

    /// A message as the stream's master decodes it, given its version.
    pub(super) fn as_heard_up(&self, stream: u64, up: Up) -> Option<Up> {
        if self.is_older_master(stream) {
            return older_version::older_up(up);
        }
        Some(up)
    }

    /// A message as the stream's master sends it and its peer decodes it, given their versions.
    pub(super) fn as_said_down(&self, stream: u64, down: Down) -> Option<Down> {
        if self.is_older_master(stream) || self.is_older(self.net.peer(stream)) {
            return older_version::older_down(down);
        }
        Some(down)
    }
}
