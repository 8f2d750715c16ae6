//! The masters' peers: machines and frameworks, and the streams that they open.

use std::collections::VecDeque;
use std::time::Duration;

use allotment_framework_sdk::{Call, Event, Extras, session};

use super::{InvariantResult, SimComponent, SimWorld, WorldEvent};
use crate::actors::agent::{AgentAction, SimTaskKey};
use crate::actors::framework::FrameworkAction;
use crate::describe;
use crate::error::{BrokenInvariant, broken};
use crate::faults::MachineDisruption;
use crate::network::message_faults;
use crate::network::message_size;
use crate::network::streams::{DownstreamMessage, SimPeer, UpstreamMessage};

/// How many times a peer retries the leader lookup, and the pause between attempts. They span a few
/// elections, as in the real clients.
const LEADER_LOOKUP_ATTEMPTS: u32 = 16;
const LEADER_LOOKUP_INTERVAL: Duration = Duration::from_millis(250);

/// An input of a session, and the extras of a call.
pub(super) type SimSessionInput = (session::Input, Option<Extras>);

impl SimWorld {
    pub(super) fn on_down(&mut self, stream: u64, down: DownstreamMessage) -> InvariantResult {
        let Some(down) = self.net.pass_down(stream, down) else {
            return self.bound_unread(stream);
        };
        let closing = matches!(down, DownstreamMessage::Closed { .. });
        let Some(peer) = self.net.receiving_peer(stream, closing) else {
            return Ok(());
        };
        let Some(down) = self.as_sent_down(stream, down) else {
            return Ok(());
        };
        let now = self.now();
        self.trace.note(now, || {
            format!(
                "{} <- {}",
                describe::stream(stream, Some(peer)),
                describe::down(&down)
            )
        });
        if closing {
            self.net.closed_at_peer(stream);
        }
        match peer {
            SimPeer::Agent(i) => {
                let Some(node) = self.machines.get_mut(i) else {
                    return Ok(());
                };
                let local = node.clock.local(now);
                let actions = match down {
                    DownstreamMessage::Message(message) if node.stream == Some(stream) => {
                        let term = message.term.unwrap_or_default();
                        if term < node.term {
                            return Err(broken!(
                                "no agent obeys a replaced leader: machine {i} received a \
                                 command from term {term} after one from term {}",
                                node.term
                            ));
                        }
                        node.term = term;
                        node.actor.on_message(local, *message)
                    }
                    DownstreamMessage::Message(_) => Vec::new(),
                    DownstreamMessage::Closed { .. } => {
                        if node.stream == Some(stream) {
                            node.stream = None;
                            node.actor.on_closed(local)
                        } else {
                            Vec::new()
                        }
                    }
                    DownstreamMessage::Event(_) => Vec::new(),
                };
                self.perform_agent_actions(i, actions)
            }
            SimPeer::Framework(i) => {
                let link = self.frameworks.get(i).and_then(|f| f.link);
                let Some((connection, _)) = link.filter(|(_, current)| *current == stream) else {
                    return Ok(());
                };
                if let DownstreamMessage::Event(event) = &down
                    && event.error.is_none()
                    && let Some(node) = self.frameworks.get_mut(i)
                {
                    node.last_contact_at = now;
                }
                let input = match down {
                    DownstreamMessage::Event(event) => {
                        session::Input::Received { connection, event }
                    }
                    DownstreamMessage::Closed { reason, clean } => session::Input::Closed {
                        connection,
                        reason,
                        clean,
                    },
                    DownstreamMessage::Message(_) => return Ok(()),
                };
                self.session_steps(i, vec![(input, None)])
            }
        }
    }

    /// Opens a stream to the leader. It closes again if there is no leader for too long.
    pub(super) fn open(&mut self, peer: SimPeer) -> u64 {
        let now = self.now();
        let stream = self.net.open(now, peer);
        if let Some(lasts) = self.late.remove(&peer) {
            self.half_open(stream, lasts);
        }
        self.send_up(stream, UpstreamMessage::Opened);
        let at = now + self.net.delay();
        self.queue.at(at, WorldEvent::Seek(stream, 0));
        stream
    }

    /// Like the real clients, a peer asks any reachable master for the leader, and connects to it.
    pub(super) fn on_seek(&mut self, stream: u64, tries: u32) -> InvariantResult {
        let Some(peer) = self.net.unconnected_peer(stream) else {
            self.net.closed_at_master(stream);
            return Ok(());
        };
        let answers = |world: &Self, master: usize| {
            let node = world.masters.get(master);
            node.is_some_and(|node| node.is_up() || node.in_separate_cluster)
                && world.net.is_reachable(peer, master)
        };
        let n = self.masters.len().max(1);
        let first = self.fault_rng.usize(0..n);
        let queried = (0..n)
            .map(|i| (first + i) % n)
            .find(|master| answers(self, *master));
        let is_foreign = |master: &usize| {
            self.masters
                .get(*master)
                .is_some_and(|n| n.in_separate_cluster)
        };
        if let Some(foreign_master) = queried.filter(is_foreign) {
            self.on_foreign_leader(peer, foreign_master)?;
        }
        let leader = queried.and_then(|master| self.believed_leader(master));
        if let Some(leader) = leader.filter(|leader| answers(self, *leader)) {
            self.net.connect(stream, leader);
            return self.release(stream);
        }
        let now = self.now();
        if tries < LEADER_LOOKUP_ATTEMPTS {
            let seek = WorldEvent::Seek(stream, tries + 1);
            self.queue.at(now + LEADER_LOOKUP_INTERVAL, seek);
        } else if let Some(at) = self.net.close_by_master(now, stream) {
            let closed = DownstreamMessage::Closed {
                reason: "no master is currently the leader".to_owned(),
                clean: false,
            };
            self.queue.at(at, WorldEvent::Down(stream, closed));
        }
        Ok(())
    }

    pub(super) fn send_up(&mut self, stream: u64, up: UpstreamMessage) {
        let Some(up) = self.as_sent_up(stream, up) else {
            return;
        };
        if self.checks_message_size && !message_size::fits_up(&up) {
            return self.cut(stream, Duration::ZERO);
        }
        let n_copies = self.copies(message_faults::of_up(&up));
        let mut left = Some(up);
        for copy in 0..n_copies {
            let last = copy + 1 == n_copies;
            let Some(up) = (if last { left.take() } else { left.clone() }) else {
                return;
            };
            if let Some(at) = self.net.send_up(self.now(), stream) {
                if copy > 0 {
                    let now = self.now();
                    self.trace
                        .note(now, || format!("duplicated: {}", describe::up(&up)));
                }
                self.queue.at(at, WorldEvent::Up(stream, up));
            }
        }
    }

    /// How many copies of a message arrive: one, unless messages are being lost and duplicated.
    pub(super) fn copies(&mut self, allowed: message_faults::AllowedMessageFaults) -> u32 {
        if self.lossy == 0 {
            return 1;
        }
        match self.fault_rng.u8(0..6) {
            0 if allowed.may_be_lost => 0,
            1 if allowed.can_be_duplicated => 2,
            _ => 1,
        }
    }

    pub(super) fn peer_closes(&mut self, stream: u64) {
        if let Some(at) = self.net.close_by_peer(self.now(), stream) {
            self.queue
                .at(at, WorldEvent::Up(stream, UpstreamMessage::Closed));
        }
    }

    pub(super) fn perform_agent_actions(
        &mut self,
        i: usize,
        actions: Vec<AgentAction>,
    ) -> InvariantResult {
        let now = self.now();
        for action in actions {
            let Some(node) = self.machines.get_mut(i) else {
                break;
            };
            match action {
                AgentAction::Connect => {
                    let stream = self.open(SimPeer::Agent(i));
                    let Some(node) = self.machines.get_mut(i) else {
                        break;
                    };
                    node.stream = Some(stream);
                    let local = node.clock.local(now);
                    let register = node.actor.on_connected(local);
                    self.perform_agent_actions(i, register)?;
                }
                AgentAction::Disconnect => {
                    if let Some(stream) = node.stream.take() {
                        self.peer_closes(stream);
                    }
                }
                AgentAction::Send(mut message) => {
                    if self.bug_injector.lets_agent_send(&mut message)
                        && let Some(stream) = node.stream
                    {
                        self.send_up(stream, UpstreamMessage::Message(message));
                    }
                }
                AgentAction::Started { key, resources } => {
                    let total = node.actor.total().clone();
                    self.task_checks.on_started(i, &total, &key, &resources)?;
                    if self.bug_injector.starts_twice(key.1.as_str()) {
                        self.task_checks.on_started(i, &total, &key, &resources)?;
                    }
                    self.trigger_disruption(i, &key);
                }
                AgentAction::Ended { key } => self.task_checks.on_ended(i, &key),
                AgentAction::Updated { key, uuid } => {
                    if self.checked {
                        self.task_checks.on_emitted(&key, uuid);
                    }
                }
                AgentAction::Withdrawn { key, uuid } => self.task_checks.on_withdrawn(&key, &uuid),
            }
        }
        self.rearm(SimComponent::Machine(i));
        Ok(())
    }

    /// Schedules a pending disruption for the machine on which a task has just started.
    fn trigger_disruption(&mut self, machine: usize, (framework, _): &SimTaskKey) {
        let targets_framework = |(i, ..): &(usize, Duration, MachineDisruption)| {
            let node = self.frameworks.get(*i);
            node.is_some_and(|node| node.id.as_ref() == Some(framework))
        };
        if let Some(found) = self.pending_disruptions.iter().position(targets_framework) {
            let (_, after, disruption) = self.pending_disruptions.remove(found);
            let at = self.now() + after;
            self.queue.at(at, WorldEvent::Fault(disruption.on(machine)));
        }
    }

    pub(super) fn session_steps(
        &mut self,
        i: usize,
        inputs: Vec<SimSessionInput>,
    ) -> InvariantResult {
        let now = self.now();
        let mut inputs: VecDeque<_> = inputs.into();
        let Some(process) = self.frameworks.get(i).map(|node| node.process) else {
            return Ok(());
        };
        while let Some(input) = inputs.pop_front() {
            let Some(node) = self.frameworks.get_mut(i) else {
                return Ok(());
            };
            if node.process != process {
                // The process crashed in the meantime.
                break;
            }
            let step = match input {
                (session::Input::Call(call), Some(extras)) => {
                    node.session.call_with(now, call, &extras)
                }
                (input, _) => node.session.step(now, input),
            };
            for effect in step.then {
                inputs.extend(self.session_effect(i, effect)?);
            }
        }
        self.rearm(SimComponent::Framework(i));
        Ok(())
    }

    pub(super) fn session_effect(
        &mut self,
        i: usize,
        effect: session::Effect,
    ) -> Result<Vec<SimSessionInput>, BrokenInvariant> {
        let now = self.now();
        let link = self.frameworks.get(i).and_then(|f| f.link);
        match effect {
            session::Effect::Connect {
                connection,
                subscribe,
                ..
            } => {
                let stream = self.open(SimPeer::Framework(i));
                if let Some(node) = self.frameworks.get_mut(i) {
                    node.link = Some((connection, stream));
                }
                self.send_up(stream, UpstreamMessage::Call(subscribe));
            }
            session::Effect::Disconnect => {
                if let Some((_, stream)) = link {
                    self.peer_closes(stream);
                }
            }
            session::Effect::Send(call) => {
                if let Some((_, stream)) = link {
                    self.send_up(stream, UpstreamMessage::Call(call));
                }
            }
            session::Effect::Deliver(event) => return self.deliver(i, &event),
            session::Effect::Refused(text) => {
                return Err(broken!("the master sends nothing malformed: {text}"));
            }
            session::Effect::End => {
                self.trace.note(now, || format!("framework {i} has exited"));
            }
        }
        Ok(Vec::new())
    }

    pub(super) fn deliver(
        &mut self,
        i: usize,
        event: &Event,
    ) -> Result<Vec<SimSessionInput>, BrokenInvariant> {
        let now = self.now();
        match event {
            Event::Subscribed { framework } => {
                if let Some(node) = self.frameworks.get_mut(i) {
                    let before = node.id.replace(framework.clone());
                    if before.is_some_and(|id| id != *framework) {
                        return Err(broken!(
                            "a framework keeps its id: framework {i} became {framework}"
                        ));
                    }
                }
            }
            Event::Update(update) if self.checked => {
                self.task_checks.on_update_received(i, update)?
            }
            Event::Offers(_)
                if self
                    .frameworks
                    .get(i)
                    .is_some_and(|node| now < node.forgets_until) =>
            {
                return Ok(Vec::new());
            }
            Event::Error(_) if self.is_removed(i) || self.exceeded_failover_timeout(i) => {
                if let Some(node) = self.frameworks.get_mut(i) {
                    node.gone = true;
                }
            }
            Event::Error(text) => {
                return Err(broken!("framework {i} was permanently rejected: {text}"));
            }
            Event::Rejected { call, message } => {
                // While disconnected, the session itself rejects kills and reconciliations.
                let node = self.frameworks.get(i);
                if node.is_some_and(|node| node.session.is_subscribed()) && !self.is_removed(i) {
                    return Err(broken!("framework {i}'s {call} was rejected: {message}"));
                }
            }
            Event::Update(_)
            | Event::Offers(_)
            | Event::Rescinded(_)
            | Event::InverseOffers(_)
            | Event::InverseRescinded(_)
            | Event::AgentLost(_)
            | Event::Executor { .. }
            | Event::Disconnected { .. } => {}
        }
        let Some(node) = self.frameworks.get_mut(i) else {
            return Ok(Vec::new());
        };
        if matches!(event, Event::Subscribed { .. } | Event::Offers(_)) {
            node.actor.on_plan(now, node.session.plan());
        }
        let actions = node.actor.on_event(now, event)?;
        self.perform_framework_actions(i, actions)
    }

    /// Whether a framework was disconnected for longer than its failover timeout, and so is
    /// permanently rejected. The masters' clocks drift by up to one per cent.
    fn exceeded_failover_timeout(&self, i: usize) -> bool {
        self.frameworks.get(i).is_some_and(|node| {
            let disconnected_for = self.now().since(node.last_contact_at);
            disconnected_for > node.config.failover_timeout.mul_f64(0.98)
        })
    }

    fn is_removed(&self, i: usize) -> bool {
        self.frameworks.get(i).is_some_and(|node| node.removed)
    }

    /// Performs an actor's actions, and returns its calls as inputs for the session.
    pub(super) fn perform_framework_actions(
        &mut self,
        i: usize,
        actions: Vec<FrameworkAction>,
    ) -> Result<Vec<SimSessionInput>, BrokenInvariant> {
        let mut inputs = Vec::new();
        for action in actions {
            match action {
                FrameworkAction::Call(call) => {
                    if self.checked
                        && let Call::Accept { agent, tasks, .. } = &call
                    {
                        let mut machines = self.machines.iter();
                        let machine = machines.position(|m| m.actor.id().as_ref() == Some(agent));
                        for task in tasks {
                            self.task_checks.on_launch(i, &task.id, machine)?;
                        }
                        if let Some(node) = self.frameworks.get(i) {
                            node.actor.check_persisted(
                                tasks,
                                self.registry_checks.acknowledged_registry(),
                            )?;
                        }
                    }
                    inputs.push((session::Input::Call(call), None));
                }
                FrameworkAction::CallWith(call, extras) => {
                    let checked =
                        self.perform_framework_actions(i, vec![FrameworkAction::Call(call)])?;
                    inputs.extend(
                        checked
                            .into_iter()
                            .map(|(call, _)| (call, Some(extras.clone()))),
                    );
                }
                FrameworkAction::Fetch { run, takes } => self.fetch(i, run, takes),
                FrameworkAction::Die => {
                    // The calls made before the crash are still sent.
                    self.session_steps(i, inputs)?;
                    self.kill_framework(i)?;
                    return Ok(Vec::new());
                }
                FrameworkAction::Commit(request) => {
                    let Some(node) = self.frameworks.get_mut(i) else {
                        continue;
                    };
                    node.commit = Some(request);
                    let process = node.process;
                    self.send_commit(i, process, Duration::ZERO);
                }
            }
        }
        Ok(inputs)
    }
}
