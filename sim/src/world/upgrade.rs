//! A rolling upgrade, which replaces processes of an older version by ones of the current version.

use std::time::Duration;

use super::{InvariantResult, SimWorld};
use crate::faults::injected_bug::InjectedBug;
use crate::faults::{SimCrashPoint, UpgradeTarget};
use crate::network::older_version;
use crate::network::streams::{DownstreamMessage, SimPeer, UpstreamMessage};

/// How long a process is down while it is replaced.
const DOWNTIME: Duration = Duration::from_secs(2);

impl SimWorld {
    /// Makes this process run the older version until it is upgraded.
    pub(crate) fn start_on_older_version(&mut self, node: UpgradeTarget) {
        if let Some(older) = self.older(node) {
            *older = true;
        }
    }

    fn older(&mut self, node: UpgradeTarget) -> Option<&mut bool> {
        match node {
            UpgradeTarget::Master(i) => self.masters.get_mut(i).map(|node| &mut node.older),
            UpgradeTarget::Peer(SimPeer::Agent(i)) => {
                self.machines.get_mut(i).map(|node| &mut node.older)
            }
            UpgradeTarget::Peer(SimPeer::Framework(i)) => {
                self.frameworks.get_mut(i).map(|node| &mut node.older)
            }
        }
    }

    pub(super) fn upgrade(&mut self, node: UpgradeTarget) -> InvariantResult {
        if let Some(older) = self.older(node) {
            *older = false;
        }
        match node {
            UpgradeTarget::Master(i) => self.on_master_crash(i, SimCrashPoint::Idle, DOWNTIME, 0),
            UpgradeTarget::Peer(SimPeer::Agent(i)) => {
                if self.bug_injector.is_active(InjectedBug::UpgradeForgets)
                    && let Some(node) = self.machines.get_mut(i)
                {
                    node.actor.forget_records();
                }
                self.crash_agent(i, DOWNTIME, false);
            }
            // Stateless frameworks have no process to replace, so they only reconnect.
            UpgradeTarget::Peer(peer @ SimPeer::Framework(i)) => {
                self.kill_framework(i)?;
                self.cut_peer(peer, DOWNTIME);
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
    pub(super) fn counts_attempts(&self, peer: SimPeer) -> bool {
        self.masters_are_upgraded() && !self.is_older(Some(peer))
    }

    fn is_older(&self, peer: Option<SimPeer>) -> bool {
        match peer {
            Some(SimPeer::Agent(i)) => self.machines.get(i).is_some_and(|node| node.older),
            Some(SimPeer::Framework(i)) => self.frameworks.get(i).is_some_and(|node| node.older),
            None => false,
        }
    }

    fn is_older_master(&self, stream: u64) -> bool {
        let node = self.net.master(stream).and_then(|i| self.masters.get(i));
        node.is_some_and(|node| node.older)
    }

    /// A message as the stream's peer sends it, given its version.
    pub(super) fn as_sent_up(&self, stream: u64, up: UpstreamMessage) -> Option<UpstreamMessage> {
        if self.is_older(self.net.peer(stream)) {
            return older_version::older_up(up);
        }
        Some(up)
    }

    /// A message as the stream's master decodes it, given its version.
    pub(super) fn as_received_up(
        &self,
        stream: u64,
        up: UpstreamMessage,
    ) -> Option<UpstreamMessage> {
        if self.is_older_master(stream) {
            return older_version::older_up(up);
        }
        Some(up)
    }

    /// A message as the stream's master sends it and its peer decodes it, given their versions.
    pub(super) fn as_sent_down(
        &self,
        stream: u64,
        down: DownstreamMessage,
    ) -> Option<DownstreamMessage> {
        if self.is_older_master(stream) || self.is_older(self.net.peer(stream)) {
            return older_version::older_down(down);
        }
        Some(down)
    }
}
