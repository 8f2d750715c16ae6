//! The masters' peers: machines and frameworks, and the streams that they open.

use std::collections::VecDeque;
use std::time::Duration;

use allotment_framework_sdk::{Call, Event, Extras, session};

use super::{Checked, Happening, Part, World};
use crate::actors::agent::{Act, Key};
use crate::actors::framework::Deed;
use crate::error::{BrokenInvariant, broken};
use crate::faults::Blow;
use crate::network::message_faults;
use crate::network::message_size;
use crate::network::streams::{Down, Peer, Up};
use crate::words;

/// How many times a peer retries the leader lookup, and the pause between attempts. They span a few
/// elections, as in the real clients.
const SEEK_TRIES: u32 = 16;
const SEEK_PAUSE: Duration = Duration::from_millis(250);

/// An input of a session, and the extras of a call.
pub(super) type SessionInput = (session::Input, Option<Extras>);

impl World {
    pub(super) fn on_down(&mut self, stream: u64, down: Down) -> Checked {
        let Some(down) = self.net.pass_down(stream, down) else {
            return self.bound_unread(stream);
        };
        let closing = matches!(down, Down::Closed { .. });
        let Some(peer) = self.net.heard_by_peer(stream, closing) else {
            return Ok(());
        };
        let Some(down) = self.as_said_down(stream, down) else {
            return Ok(());
        };
        let now = self.now();
        self.trace.note(now, || {
            format!(
                "{} <- {}",
                words::stream(stream, Some(peer)),
                words::down(&down)
            )
        });
        if closing {
            self.net.closed_at_peer(stream);
        }
        match peer {
            Peer::Agent(i) => {
                let Some(node) = self.machines.get_mut(i) else {
                    return Ok(());
                };
                let local = node.clock.local(now);
                let acts = match down {
                    Down::Message(message) if node.stream == Some(stream) => {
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
                    Down::Message(_) => Vec::new(),
                    Down::Closed { .. } => {
                        if node.stream == Some(stream) {
                            node.stream = None;
                            node.actor.on_closed(local)
                        } else {
                            Vec::new()
                        }
                    }
                    Down::Event(_) => Vec::new(),
                };
                self.perform_acts(i, acts)
            }
            Peer::Framework(i) => {
                let link = self.frameworks.get(i).and_then(|f| f.link);
                let Some((connection, _)) = link.filter(|(_, current)| *current == stream) else {
                    return Ok(());
                };
                if let Down::Event(event) = &down
                    && event.error.is_none()
                    && let Some(node) = self.frameworks.get_mut(i)
                {
                    node.heard_at = now;
                }
                let input = match down {
                    Down::Event(event) => session::Input::Received { connection, event },
                    Down::Closed { reason, clean } => session::Input::Closed {
                        connection,
                        reason,
                        clean,
                    },
                    Down::Message(_) => return Ok(()),
                };
                self.session_steps(i, vec![(input, None)])
            }
        }
    }

    /// Opens a stream to the leader. It closes again if there is no leader for too long.
    pub(super) fn open(&mut self, peer: Peer) -> u64 {
        let now = self.now();
        let stream = self.net.open(now, peer);
        if let Some(lasts) = self.late.remove(&peer) {
            self.half_open(stream, lasts);
        }
        self.up(stream, Up::Opened);
        let at = now + self.net.delay();
        self.queue.at(at, Happening::Seek(stream, 0));
        stream
    }

    /// Like the real clients, a peer asks any reachable master for the leader, and connects to it.
    pub(super) fn on_seek(&mut self, stream: u64, tries: u32) -> Checked {
        let Some(peer) = self.net.seeker(stream) else {
            self.net.closed_at_master(stream);
            return Ok(());
        };
        let answers = |world: &Self, master: usize| {
            let node = world.masters.get(master);
            node.is_some_and(|node| node.is_up() || node.astray)
                && world.net.is_reachable(peer, master)
        };
        let n = self.masters.len().max(1);
        let first = self.mischief.usize(0..n);
        let asked = (0..n)
            .map(|i| (first + i) % n)
            .find(|master| answers(self, *master));
        let is_astray = |master: &usize| self.masters.get(*master).is_some_and(|n| n.astray);
        if let Some(stranger) = asked.filter(is_astray) {
            self.on_stranger(peer, stranger)?;
        }
        let leader = asked.and_then(|master| self.believed_leader(master));
        if let Some(leader) = leader.filter(|leader| answers(self, *leader)) {
            self.net.connect(stream, leader);
            return self.release(stream);
        }
        let now = self.now();
        if tries < SEEK_TRIES {
            let seek = Happening::Seek(stream, tries + 1);
            self.queue.at(now + SEEK_PAUSE, seek);
        } else if let Some(at) = self.net.close_by_master(now, stream) {
            let closed = Down::Closed {
                reason: "no master is currently the leader".to_owned(),
                clean: false,
            };
            self.queue.at(at, Happening::Down(stream, closed));
        }
        Ok(())
    }

    pub(super) fn up(&mut self, stream: u64, up: Up) {
        let Some(up) = self.as_said_up(stream, up) else {
            return;
        };
        if self.measured && !message_size::fits_up(&up) {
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
                        .note(now, || format!("duplicated: {}", words::up(&up)));
                }
                self.queue.at(at, Happening::Up(stream, up));
            }
        }
    }

    /// How many copies of a message arrive: one, unless messages are being lost and duplicated.
    pub(super) fn copies(&mut self, may: message_faults::May) -> u32 {
        if self.lossy == 0 {
            return 1;
        }
        match self.mischief.u8(0..6) {
            0 if may.be_lost => 0,
            1 if may.come_twice => 2,
            _ => 1,
        }
    }

    pub(super) fn peer_closes(&mut self, stream: u64) {
        if let Some(at) = self.net.close_by_peer(self.now(), stream) {
            self.queue.at(at, Happening::Up(stream, Up::Closed));
        }
    }

    pub(super) fn perform_acts(&mut self, i: usize, acts: Vec<Act>) -> Checked {
        let now = self.now();
        for act in acts {
            let Some(node) = self.machines.get_mut(i) else {
                break;
            };
            match act {
                Act::Connect => {
                    let stream = self.open(Peer::Agent(i));
                    let Some(node) = self.machines.get_mut(i) else {
                        break;
                    };
                    node.stream = Some(stream);
                    let local = node.clock.local(now);
                    let register = node.actor.on_connected(local);
                    self.perform_acts(i, register)?;
                }
                Act::Disconnect => {
                    if let Some(stream) = node.stream.take() {
                        self.peer_closes(stream);
                    }
                }
                Act::Send(mut message) => {
                    if self.saboteur.says(&mut message)
                        && let Some(stream) = node.stream
                    {
                        self.up(stream, Up::Message(message));
                    }
                }
                Act::Started { key, resources } => {
                    let total = node.actor.total().clone();
                    self.task_checks.on_started(i, &total, &key, &resources)?;
                    if self.saboteur.starts_twice(key.1.as_str()) {
                        self.task_checks.on_started(i, &total, &key, &resources)?;
                    }
                    self.spring_ambush(i, &key);
                }
                Act::Ended { key } => self.task_checks.on_ended(i, &key),
                Act::Updated { key, uuid } => {
                    if self.checked {
                        self.task_checks.on_emitted(&key, uuid);
                    }
                }
                Act::Withdrawn { key, uuid } => self.task_checks.on_withdrawn(&key, &uuid),
            }
        }
        self.rearm(Part::Machine(i));
        Ok(())
    }

    /// Schedules a pending disruption for the machine on which a task has just started.
    fn spring_ambush(&mut self, machine: usize, (framework, _): &Key) {
        let is_its = |(i, ..): &(usize, Duration, Blow)| {
            let node = self.frameworks.get(*i);
            node.is_some_and(|node| node.id.as_ref() == Some(framework))
        };
        if let Some(found) = self.ambushes.iter().position(is_its) {
            let (_, after, blow) = self.ambushes.remove(found);
            let at = self.now() + after;
            self.queue.at(at, Happening::Fault(blow.on(machine)));
        }
    }

    pub(super) fn session_steps(&mut self, i: usize, inputs: Vec<SessionInput>) -> Checked {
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
        self.rearm(Part::Framework(i));
        Ok(())
    }

    pub(super) fn session_effect(
        &mut self,
        i: usize,
        effect: session::Effect,
    ) -> Result<Vec<SessionInput>, BrokenInvariant> {
        let now = self.now();
        let link = self.frameworks.get(i).and_then(|f| f.link);
        match effect {
            session::Effect::Connect {
                connection,
                subscribe,
                ..
            } => {
                let stream = self.open(Peer::Framework(i));
                if let Some(node) = self.frameworks.get_mut(i) {
                    node.link = Some((connection, stream));
                }
                self.up(stream, Up::Call(subscribe));
            }
            session::Effect::Disconnect => {
                if let Some((_, stream)) = link {
                    self.peer_closes(stream);
                }
            }
            session::Effect::Send(call) => {
                if let Some((_, stream)) = link {
                    self.up(stream, Up::Call(call));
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
    ) -> Result<Vec<SessionInput>, BrokenInvariant> {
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
            Event::Update(update) if self.checked => self.task_checks.on_heard(i, update)?,
            Event::Offers(_)
                if self
                    .frameworks
                    .get(i)
                    .is_some_and(|node| now < node.forgets_until) =>
            {
                return Ok(Vec::new());
            }
            Event::Error(_) if self.is_removed(i) || self.was_away_too_long(i) => {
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
        let deeds = node.actor.on_event(now, event)?;
        self.calls_among(i, deeds)
    }

    /// Whether a framework was disconnected for longer than its failover timeout, and so is
    /// permanently rejected. The masters' clocks drift by up to one per cent.
    fn was_away_too_long(&self, i: usize) -> bool {
        self.frameworks.get(i).is_some_and(|node| {
            let away = self.now().since(node.heard_at);
            away > node.config.failover_timeout.mul_f64(0.98)
        })
    }

    fn is_removed(&self, i: usize) -> bool {
        self.frameworks.get(i).is_some_and(|node| node.removed)
    }

    /// Performs an actor's actions, and returns its calls as inputs for the session.
    pub(super) fn calls_among(
        &mut self,
        i: usize,
        deeds: Vec<Deed>,
    ) -> Result<Vec<SessionInput>, BrokenInvariant> {
        let mut inputs = Vec::new();
        for deed in deeds {
            match deed {
                Deed::Call(call) => {
                    if self.checked
                        && let Call::Accept { agent, tasks, .. } = &call
                    {
                        let mut machines = self.machines.iter();
                        let machine = machines.position(|m| m.actor.id().as_ref() == Some(agent));
                        for task in tasks {
                            self.task_checks.on_launch(i, &task.id, machine)?;
                        }
                        if let Some(node) = self.frameworks.get(i) {
                            node.actor
                                .check_kept(tasks, self.registry_checks.promised())?;
                        }
                    }
                    inputs.push((session::Input::Call(call), None));
                }
                Deed::CallWith(call, extras) => {
                    let checked = self.calls_among(i, vec![Deed::Call(call)])?;
                    inputs.extend(
                        checked
                            .into_iter()
                            .map(|(call, _)| (call, Some(extras.clone()))),
                    );
                }
                Deed::Fetch { run, takes } => self.fetch(i, run, takes),
                Deed::Die => {
                    // The calls made before the crash are still sent.
                    self.session_steps(i, inputs)?;
                    self.kill_framework(i)?;
                    return Ok(Vec::new());
                }
                Deed::Commit(request) => {
                    let Some(node) = self.frameworks.get_mut(i) else {
                        continue;
                    };
                    node.commit = Some(request);
                    let process = node.process;
                    self.ask_store(i, process, Duration::ZERO);
                }
            }
        }
        Ok(inputs)
    }
}
