//! Frameworks' access to the masters' store, and the restart of the processes that depend on it.

use std::time::Duration;

use allotment_framework_sdk::Config;
use allotment_framework_sdk::session::Session;
use allotment_master::internal::core as master;

use super::masters::SimMasterProcess;
use super::{InvariantResult, SimComponent, SimWorld, WorldEvent};
use crate::error::broken;
use crate::network::streams::SimPeer;
use crate::rng;

impl SimWorld {
    pub(super) fn send_commit(&mut self, framework: usize, process: u64, pause: Duration) {
        let at = self.now() + pause + self.net.delay();
        self.queue
            .at(at, WorldEvent::StoreRequested(framework, process));
    }

    pub(super) fn answer_store(&mut self, framework: usize, process: u64, done: bool) {
        let at = self.now() + self.net.delay();
        let answered = WorldEvent::StoreAnswered {
            framework,
            process,
            done,
        };
        self.queue.at(at, answered);
    }

    pub(super) fn on_commit_received(&mut self, framework: usize, process: u64) -> InvariantResult {
        let node = self.frameworks.get(framework);
        let Some(request) = node
            .filter(|node| node.process == process)
            .and_then(|node| node.commit.clone())
        else {
            return Ok(());
        };
        let peer = SimPeer::Framework(framework);
        let leads = |world: &Self, master: &usize| {
            let node = world.masters.get(*master);
            node.is_some_and(|node| {
                node.is_up()
                    && node
                        .process
                        .as_ref()
                        .is_some_and(|p| p.leadership.is_some())
            }) && world.net.is_reachable(peer, *master)
        };
        let leader = (0..self.masters.len()).find(|master| leads(self, master));
        let id = self.next_request();
        let Some((leader, leader_process)) = leader.and_then(|m| Some((m, self.process(m)?)))
        else {
            self.answer_store(framework, process, false);
            return Ok(());
        };
        leader_process.commits.insert(id, (framework, process));
        self.enqueue_input(
            leader,
            master::MasterInput::Request {
                id,
                request: master::MasterRequest::StoreCommit(request),
            },
        )
    }

    pub(super) fn next_request(&mut self) -> master::CoreRequestId {
        self.next_request += 1;
        master::CoreRequestId(self.next_request)
    }

    pub(super) fn on_reply(
        &mut self,
        master: usize,
        to: master::CoreRequestId,
        reply: Result<master::MasterReply, master::MasterRequestError>,
    ) -> InvariantResult {
        if self.request_in_flight.is_some_and(|(id, _)| id == to) {
            self.on_operator_reply(reply.is_ok());
            return Ok(());
        }
        let waits = self.process(master).and_then(|p| p.commits.remove(&to));
        let Some((framework, process)) = waits else {
            return Ok(());
        };
        if let Err(refusal) = reply {
            return Err(broken!(
                "the store accepts the state of framework {framework}: {refusal}"
            ));
        }
        self.answer_store(framework, process, true);
        Ok(())
    }

    pub(super) fn on_store_answered(
        &mut self,
        framework: usize,
        process: u64,
        done: bool,
    ) -> InvariantResult {
        let now = self.now();
        self.trace.note(now, || {
            let outcome = if done { "is durable" } else { "failed" };
            format!("framework {framework}'s commit {outcome}")
        });
        let node = self.frameworks.get_mut(framework);
        let Some(node) = node.filter(|node| node.process == process && node.commit.is_some())
        else {
            return Ok(());
        };
        if !done {
            self.send_commit(framework, process, Duration::from_millis(500));
            return Ok(());
        }
        node.commit = None;
        let deeds = node.actor.on_stored(now)?;
        let inputs = self.perform_framework_actions(framework, deeds)?;
        self.session_steps(framework, inputs)
    }

    /// Crashes a framework's process, losing its memory, and starts another.
    pub(super) fn kill_framework(&mut self, i: usize) -> InvariantResult {
        let Some(node) = self.frameworks.get_mut(i) else {
            return Ok(());
        };
        if node.gone || node.is_down || !node.actor.keeps_state() {
            return Ok(());
        }
        node.is_down = true;
        node.process += 1;
        node.commit = None;
        let (process, wake, link) = (node.process, node.wake.take(), node.link.take());
        if let Some(ticket) = wake {
            self.queue.cancel(ticket);
        }
        if let Some((_, stream)) = link {
            self.peer_closes(stream);
        }
        self.start_framework(i, process)
    }

    /// Starts a framework's new process from its persisted state. State in the masters' store is
    /// read from the leader.
    pub(super) fn start_framework(&mut self, i: usize, process: u64) -> InvariantResult {
        let now = self.now();
        let leader = self
            .acting_leader()
            .and_then(|master| self.masters.get(master));
        let leader_process = leader.and_then(|node| node.process.as_ref());
        // Wait for the old process's commits in flight, which the new process must see.
        let has_commit_in_flight =
            |p: &&SimMasterProcess| p.commits.values().any(|(framework, _)| *framework == i);
        let registry = leader_process
            .filter(|p| !has_commit_in_flight(p))
            .map(|p| p.replica.registry());
        let Some(node) = self
            .frameworks
            .get_mut(i)
            .filter(|node| node.process == process && !node.gone)
        else {
            return Ok(());
        };
        let Some(registry) = registry else {
            let at = now + Duration::from_millis(500);
            self.queue.at(at, WorldEvent::FrameworkRestart(i, process));
            return Ok(());
        };
        let id = node.actor.restart(now, registry);
        let config = Config {
            framework_id: id?,
            ..node.config.clone()
        };
        let name = rng::stream(self.seed, &format!("session-{i}-{process}")).u64(..);
        node.session = Session::new(&config, name).map_err(|error| broken!("{error}"))?;
        node.is_down = false;
        self.rearm(SimComponent::Framework(i));
        Ok(())
    }
}
