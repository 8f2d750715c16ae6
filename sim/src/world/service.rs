//! A master's service: the messages that it receives and sends over streams.

use std::time::Duration;

use allotment_master::internal::core::{self as master, ConnId};
use allotment_types::FrameworkId;

use super::{InvariantResult, SimWorld, WorldEvent};
use crate::describe;
use crate::network::message_faults;
use crate::network::message_size;
use crate::network::streams::{DownstreamMessage, SimPeer, UpstreamMessage};

impl SimWorld {
    pub(super) fn on_up(&mut self, stream: u64, up: UpstreamMessage) -> InvariantResult {
        let Some(up) = self.net.pass_up(stream, up) else {
            return Ok(());
        };
        let Some(master) = self.net.master(stream) else {
            return Ok(());
        };
        let closing = matches!(up, UpstreamMessage::Closed);
        if self.process(master).is_none() {
            self.net.closed_at_master(stream);
            return Ok(());
        }
        if !self.net.is_delivered_to_master(stream, closing) {
            return Ok(());
        }
        let Some(up) = self.as_received_up(stream, up) else {
            return Ok(());
        };
        let peer = self.net.peer(stream);
        let now = self.now();
        self.trace.note(now, || {
            format!(
                "master {master} <- {} {}",
                describe::stream(stream, peer),
                describe::up(&up)
            )
        });
        if self.process(master).is_some_and(|p| p.leadership.is_none()) {
            if closing {
                self.net.closed_at_master(stream);
            } else {
                self.master_closes(stream, "this master does not lead".to_owned(), false);
            }
            return Ok(());
        }
        let conn = ConnId(stream);
        let framework = matches!(peer, Some(SimPeer::Framework(_)));
        let input = match up {
            UpstreamMessage::Opened if framework => master::MasterInput::FrameworkOpened { conn },
            UpstreamMessage::Opened => master::MasterInput::AgentOpened { conn },
            UpstreamMessage::Call(mut call) => {
                self.bug_injector.alter_call(&mut call);
                master::MasterInput::FrameworkCall { conn, call: *call }
            }
            UpstreamMessage::Message(mut message) => {
                self.bug_injector.alter_agent_message(&mut message);
                master::MasterInput::AgentMessage {
                    conn,
                    message: *message,
                }
            }
            UpstreamMessage::Closed => {
                self.net.closed_at_master(stream);
                if framework {
                    master::MasterInput::FrameworkClosed { conn }
                } else {
                    master::MasterInput::AgentClosed { conn }
                }
            }
        };
        self.enqueue_input(master, input)
    }

    pub(super) fn master_effect(
        &mut self,
        master: usize,
        effect: master::MasterEffect,
    ) -> InvariantResult {
        let net = &self.net;
        let effects = self
            .bug_injector
            .effects(effect, |conn| net.other_stream(conn.0).map(ConnId));
        for effect in effects {
            self.perform_effect(master, effect)?;
        }
        Ok(())
    }

    fn perform_effect(&mut self, master: usize, effect: master::MasterEffect) -> InvariantResult {
        let (now, checked) = (self.now(), self.checked);
        let local = self.masters[master].clock.local(now);
        let Some(process) = self.process(master) else {
            return Ok(());
        };
        match effect {
            master::MasterEffect::ToFramework { conn, event } => {
                if checked {
                    process.ledger.on_event(local, conn.0, &event)?;
                }
                if let Some(subscribed) = &event.subscribed
                    && let Ok(id) = FrameworkId::try_from(&subscribed.framework_id)
                {
                    self.registry_checks.on_subscribed(id);
                }
                self.send_down(conn.0, DownstreamMessage::Event(event));
            }
            master::MasterEffect::ToAgent { conn, mut message } => {
                // Fencing: agents that have seen a later leader reject messages from an older one.
                message.term = process
                    .leadership
                    .as_ref()
                    .map(|leadership| leadership.term);
                if checked {
                    process.ledger.on_agent_bound_message(conn.0, &message)?;
                }
                self.send_down(conn.0, DownstreamMessage::Message(Box::new(message)));
            }
            master::MasterEffect::CloseFramework { conn, reason } => {
                process.ledger.on_framework_gone(conn.0);
                self.master_closes(conn.0, reason, true);
            }
            master::MasterEffect::CloseAgent { conn, reason } => {
                process.ledger.on_agent_gone(conn.0);
                self.master_closes(conn.0, reason, true);
            }
            master::MasterEffect::Reply { to, reply } => self.on_reply(master, to, reply)?,
            master::MasterEffect::Publish(_)
            | master::MasterEffect::StoreChanged(_)
            | master::MasterEffect::Changed(_) => {}
        }
        Ok(())
    }

    pub(super) fn send_down(&mut self, stream: u64, down: DownstreamMessage) {
        if self.checks_message_size && !message_size::fits_down(&down) {
            return self.cut(stream, Duration::ZERO);
        }
        let mut allowed = message_faults::of_down(&down);
        allowed.may_be_lost = allowed.may_be_lost && self.lossy > 0 && self.will_be_repeated(&down);
        let mut left = Some(down);
        let n_copies = self.copies(allowed);
        for copy in 0..n_copies {
            let last = copy + 1 == n_copies;
            // An OFFERS event may be megabytes, so the last copy is moved instead of cloned.
            let Some(down) = (if last { left.take() } else { left.clone() }) else {
                return;
            };
            if let Some(at) = self.net.send_down(self.now(), stream) {
                if copy > 0 {
                    let now = self.now();
                    self.trace
                        .note(now, || format!("duplicated: {}", describe::down(&down)));
                }
                self.queue.at(at, WorldEvent::Down(stream, down));
            }
        }
    }

    /// Whether a lost message would be retried. Only the originating agent retries an update.
    fn will_be_repeated(&self, down: &DownstreamMessage) -> bool {
        let DownstreamMessage::Event(event) = down else {
            return true;
        };
        let Some(agent) = event
            .update
            .as_ref()
            .and_then(|u| u.status.agent_id.as_ref())
        else {
            return true;
        };
        let is_sender = |id: &allotment_types::AgentId| id.as_str() == agent.value;
        let mut machines = self.machines.iter();
        machines.any(|node| node.actor.id().as_ref().is_some_and(is_sender))
    }

    pub(super) fn master_closes(&mut self, stream: u64, reason: String, clean: bool) {
        if let Some(at) = self.net.close_by_master(self.now(), stream) {
            let closed = DownstreamMessage::Closed { reason, clean };
            self.queue.at(at, WorldEvent::Down(stream, closed));
        }
    }
}
