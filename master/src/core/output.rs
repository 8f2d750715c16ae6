//! Collects the output of one step: records, effects and cluster events.

use std::collections::VecDeque;
use std::sync::Arc;

use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::{mesos, scheduler};
use allotment_types::{AgentId, Effects, FrameworkId, TaskId, Timestamp};
use bytes::Bytes;
use prost::Message as _;

use super::event_history::EventHistory;
use super::io::{ConnId, CoreRequestId, MasterEffect, MasterReply, MasterRequestError};
use super::registry::{RegistryRecord, StoreRecord};
use super::state::MasterStateChange;
use super::tasks::event::TaskEvent;
use super::views::activity::ActivityCounts;
use super::views::metrics::MasterCounters;

/// The ids an event is about.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct EventSubject<'a> {
    pub(super) agent: Option<&'a AgentId>,
    pub(super) framework: Option<&'a FrameworkId>,
    pub(super) task: Option<&'a TaskId>,
}

impl<'a> EventSubject<'a> {
    pub(super) fn agent(agent: &'a AgentId) -> Self {
        Self {
            agent: Some(agent),
            ..Self::default()
        }
    }

    pub(super) fn framework(framework: &'a FrameworkId) -> Self {
        Self {
            framework: Some(framework),
            ..Self::default()
        }
    }
}

/// A part of the endpoint table that many agents get.
#[derive(Debug)]
pub(super) struct SharedNetworkUpdate {
    pub(super) update: allot::NetworkUpdate,
    /// The `MasterMessage` with this update, and without a term.
    pub(super) encoded: Bytes,
}

impl SharedNetworkUpdate {
    pub(super) fn new(update: allot::NetworkUpdate) -> Self {
        let message = allot::MasterMessage {
            message: Some(Message::Network(update.clone())),
            ..Default::default()
        };
        let encoded = message.encode_to_vec().into();
        Self { update, encoded }
    }

    /// For agents with a partial table, which all read compressed updates.
    pub(super) fn compressed(update: allot::NetworkUpdate) -> Self {
        match allot::MasterMessage::compressed(&update) {
            Ok(message) => Self {
                update,
                encoded: message.encode_to_vec().into(),
            },
            Err(_out_of_memory) => Self::new(update),
        }
    }
}

/// Collects the outcome of a step; also holds what belongs to every step: the time, the ring of
/// recent events and the counters.
#[derive(Debug)]
pub(super) struct StepOutput {
    pub(super) now: Timestamp,
    pub(super) counters: MasterCounters,
    pub(super) activity: ActivityCounts,
    effects: Effects<RegistryRecord, MasterEffect>,
    pub(super) history: EventHistory,
    /// Whether launches and new states of tasks are effects, or only go into the history.
    pub(super) publishes_tasks: bool,
    /// The content of each empty message to an agent, in the order of the effects. `None` if
    /// messages are complete.
    shared_parts: Option<VecDeque<Bytes>>,
}

impl StepOutput {
    pub(super) fn new(now: Timestamp) -> Self {
        Self {
            now,
            counters: MasterCounters::default(),
            activity: ActivityCounts::default(),
            effects: Effects::none(),
            history: EventHistory::default(),
            publishes_tasks: true,
            shared_parts: None,
        }
    }

    pub(super) fn take(&mut self) -> Effects<RegistryRecord, MasterEffect> {
        std::mem::take(&mut self.effects)
    }

    pub(super) fn persist(&mut self, record: RegistryRecord) {
        self.effects.persist.push(record);
    }

    pub(super) fn send_framework(&mut self, conn: ConnId, event: scheduler::Event) {
        let event = Box::new(event);
        self.effects
            .then
            .push(MasterEffect::ToFramework { conn, event });
    }

    pub(super) fn close_framework(&mut self, conn: ConnId, reason: String) {
        self.effects
            .then
            .push(MasterEffect::CloseFramework { conn, reason });
    }

    /// Sends the final ERROR and ends the stream.
    pub(super) fn fail_framework(&mut self, conn: ConnId, message: String) {
        self.send_error(conn, message.clone());
        self.close_framework(conn, message);
    }

    /// Sends the final ERROR. The caller closes the stream.
    pub(super) fn send_error(&mut self, conn: ConnId, message: String) {
        let mut event = empty_event(scheduler::event::Type::Error);
        event.error = Some(scheduler::event::Error { message });
        self.send_framework(conn, event);
    }

    pub(super) fn send_update(&mut self, conn: ConnId, status: mesos::TaskStatus) {
        let mut event = empty_event(scheduler::event::Type::Update);
        event.update = Some(scheduler::event::Update { status });
        self.counters.updates_sent += 1;
        self.send_framework(conn, event);
    }

    pub(super) fn reject_call(
        &mut self,
        conn: ConnId,
        call: scheduler::call::Type,
        message: String,
    ) {
        self.counters.calls_rejected += 1;
        let mut event = empty_event(scheduler::event::Type::CallRejected);
        event.call_rejected = Some(Box::new(scheduler::event::CallRejected {
            call: call.into(),
            message,
        }));
        self.send_framework(conn, event);
    }

    pub(super) fn send_agent(&mut self, conn: ConnId, message: Message) {
        let message = allot::MasterMessage {
            message: Some(message),
            // The term is filled in outside the core, which does not know it.
            ..Default::default()
        };
        self.effects
            .then
            .push(MasterEffect::ToAgent { conn, message });
    }

    pub(super) fn share_agent_messages(&mut self) {
        self.shared_parts.get_or_insert_default();
    }

    pub(super) fn take_shared_part(&mut self, message: &allot::MasterMessage) -> Bytes {
        let parts = (self.shared_parts.as_mut()).filter(|_| message.message.is_none());
        parts.and_then(VecDeque::pop_front).unwrap_or_default()
    }

    pub(super) fn send_network_update(
        &mut self,
        conn: ConnId,
        shared: &SharedNetworkUpdate,
        settings: Option<allot::NetworkSettings>,
    ) {
        let Some(parts) = self.shared_parts.as_mut().filter(|_| settings.is_none()) else {
            let mut update = shared.update.clone();
            update.settings = settings;
            return self.send_agent(conn, Message::Network(update));
        };
        parts.push_back(shared.encoded.clone());
        let message = allot::MasterMessage::default();
        self.effects
            .then
            .push(MasterEffect::ToAgent { conn, message });
    }

    pub(super) fn close_agent(&mut self, conn: ConnId, reason: String) {
        self.effects
            .then
            .push(MasterEffect::CloseAgent { conn, reason });
    }

    pub(super) fn reply(
        &mut self,
        to: CoreRequestId,
        reply: Result<MasterReply, MasterRequestError>,
    ) {
        self.effects.then.push(MasterEffect::Reply { to, reply });
    }

    pub(super) fn store_changed(&mut self, change: StoreRecord) {
        self.effects
            .then
            .push(MasterEffect::StoreChanged(Arc::new(change)));
    }

    pub(super) fn changed(&mut self, change: MasterStateChange) {
        self.effects
            .then
            .push(MasterEffect::Changed(Arc::new(change)));
    }

    pub(super) fn publish(
        &mut self,
        kind: impl Into<String>,
        subject: EventSubject<'_>,
        message: String,
    ) {
        let event = self.history.add(self.now, kind.into(), subject, message);
        self.effects.then.push(MasterEffect::Publish(event));
    }

    pub(super) fn publish_offers(
        &mut self,
        kind: &str,
        subject: EventSubject<'_>,
        message: String,
    ) {
        let event = self
            .history
            .add_offer_event(self.now, kind.to_owned(), subject, message);
        self.effects.then.push(MasterEffect::Publish(event));
    }

    pub(super) fn publish_task(&mut self, event: TaskEvent) {
        if self.publishes_tasks {
            self.publish(event.kind(), event.subject(), event.message());
        } else {
            self.history.add_unread(self.now, event);
        }
    }
}

/// An empty event of this type.
pub(super) fn empty_event(kind: scheduler::event::Type) -> scheduler::Event {
    scheduler::Event {
        r#type: Some(kind.into()),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The messages as agents decode them.
    fn received(mut out: StepOutput) -> Vec<(ConnId, allot::MasterMessage)> {
        for revision in 1..=2 {
            let shared = SharedNetworkUpdate::new(allot::NetworkUpdate {
                revision,
                removed_endpoints: vec![format!("task{revision}")],
                ..Default::default()
            });
            out.send_network_update(ConnId(1), &shared, None);
            out.send_network_update(ConnId(2), &shared, Some(Default::default()));
            out.send_agent(ConnId(1), Message::Ping(Default::default()));
            out.send_network_update(ConnId(3), &shared, None);
        }
        let effects = out.take().then.into_iter();
        let decode = |effect| {
            let MasterEffect::ToAgent { conn, mut message } = effect else {
                panic!("unexpected effect {effect:?}");
            };
            let mut bytes = out.take_shared_part(&message).to_vec();
            message.term = Some(7);
            bytes.extend(message.encode_to_vec());
            (conn, allot::MasterMessage::decode(&bytes[..]).unwrap())
        };
        effects.map(decode).collect()
    }

    #[test]
    fn agents_receive_the_same_messages_when_they_are_shared() {
        let mut sharing = StepOutput::new(Timestamp::default());
        sharing.share_agent_messages();
        let complete = received(StepOutput::new(Timestamp::default()));
        assert_eq!(complete.len(), 8);
        assert_eq!(received(sharing), complete);
    }
}
