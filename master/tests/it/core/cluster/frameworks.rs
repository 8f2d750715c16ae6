//! Harness methods for the calls that frameworks send and the events that they receive.

use std::collections::VecDeque;

use allotment_master::internal::core::{ConnId, MasterInput};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskState};
use allotment_proto::scheduler::{Call, Event, call, event};

use super::{CoreTestCluster, TestFrameworkHandle, call_of, info, launch};

impl CoreTestCluster {
    pub(crate) fn framework(&mut self, name: &str) -> TestFrameworkHandle {
        self.subscribe(info(name)).unwrap()
    }

    pub(crate) fn framework_with(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut mesos::FrameworkInfo),
    ) -> TestFrameworkHandle {
        let mut info = info(name);
        change(&mut info);
        self.subscribe(info).unwrap()
    }

    /// Subscribes. Returns `Err` with the message of the ERROR event if it is rejected.
    pub(crate) fn subscribe(
        &mut self,
        info: mesos::FrameworkInfo,
    ) -> Result<TestFrameworkHandle, String> {
        let conn = self.conn();
        self.step(MasterInput::FrameworkOpened { conn });
        self.subscribe_on(conn, info)
    }

    pub(crate) fn subscribe_on(
        &mut self,
        conn: ConnId,
        mut info: mesos::FrameworkInfo,
    ) -> Result<TestFrameworkHandle, String> {
        let mut call = call_of(call::Type::Subscribe);
        call.framework_id = info.id.clone();
        call.subscribe = Some(Box::new(call::Subscribe {
            framework_info: info.clone(),
            ..Default::default()
        }));
        self.step(MasterInput::FrameworkCall { conn, call });
        let first = self.framework_inbox.get_mut(&conn).unwrap().pop_front();
        let first = first.unwrap();
        match first.r#type() {
            event::Type::Subscribed => {
                let id = first.subscribed.unwrap().framework_id;
                info.id = Some(id.clone());
                Ok(TestFrameworkHandle {
                    conn,
                    id: id.value,
                    info,
                })
            }
            event::Type::Error => {
                assert!(self.closed.remove(&conn).is_some(), "ERROR ends the stream");
                Err(first.error.unwrap().message)
            }
            other => panic!("heard {other:?} first"),
        }
    }

    /// Sends the SUBSCRIBE with this process and attempt number on a new stream, without reading
    /// the response.
    pub(crate) fn attempts(
        &mut self,
        info: &mesos::FrameworkInfo,
        (process, number): (u64, u64),
    ) -> TestFrameworkHandle {
        let conn = self.conn();
        self.step(MasterInput::FrameworkOpened { conn });
        let mut call = call_of(call::Type::Subscribe);
        call.framework_id = info.id.clone();
        call.subscribe = Some(Box::new(call::Subscribe {
            framework_info: info.clone(),
            attempt: Some(allot::Attempt { process, number }),
            ..Default::default()
        }));
        self.step(MasterInput::FrameworkCall { conn, call });
        let (id, info) = (String::new(), info.clone());
        TestFrameworkHandle { conn, id, info }
    }

    /// Reads the SUBSCRIBED event, and records the framework's id.
    pub(crate) fn subscribed(&mut self, fw: &mut TestFrameworkHandle) {
        let event = self.receives_type(fw, event::Type::Subscribed);
        let id = event.subscribed.unwrap().framework_id;
        fw.id.clone_from(&id.value);
        fw.info.id = Some(id);
    }

    /// Restarts the framework's process, which subscribes with its id.
    pub(crate) fn resubscribes(&mut self, fw: &TestFrameworkHandle) -> TestFrameworkHandle {
        self.subscribe(fw.info.clone()).unwrap()
    }

    pub(crate) fn disconnects(&mut self, fw: &TestFrameworkHandle) {
        self.step(MasterInput::FrameworkClosed { conn: fw.conn });
    }

    pub(crate) fn calls(&mut self, fw: &TestFrameworkHandle, mut call: Call) {
        call.framework_id = fw.info.id.clone();
        self.step(MasterInput::FrameworkCall {
            conn: fw.conn,
            call,
        });
        if self.agents_answer_pings {
            self.answer_first_pings();
        }
    }

    fn answer_first_pings(&mut self) {
        let mut pinged = Vec::new();
        for (conn, inbox) in &mut self.agent_inbox {
            let before = inbox.len();
            inbox.retain(|message| !matches!(message, Message::Ping(_)));
            if inbox.len() < before {
                pinged.push(*conn);
            }
        }
        for conn in pinged {
            let message = allot::AgentMessage {
                message: Some(AgentMessageKind::Pong(allot::Pong { sequence: 0 })),
            };
            self.step(MasterInput::AgentMessage { conn, message });
        }
    }

    pub(crate) fn accepts(
        &mut self,
        fw: &TestFrameworkHandle,
        offer: &mesos::Offer,
        tasks: Vec<mesos::TaskInfo>,
    ) {
        self.accepts_all(fw, std::slice::from_ref(offer), vec![launch(tasks)], None);
    }

    pub(crate) fn accepts_all(
        &mut self,
        fw: &TestFrameworkHandle,
        offers: &[mesos::Offer],
        operations: Vec<mesos::offer::Operation>,
        refuse_seconds: Option<f64>,
    ) {
        let mut call = call_of(call::Type::Accept);
        call.accept = Some(call::Accept {
            offer_ids: offers.iter().map(|o| o.id.clone()).collect(),
            operations,
            filters: refuse_seconds.map(|s| mesos::Filters {
                refuse_seconds: Some(s),
            }),
        });
        self.calls(fw, call);
    }

    pub(crate) fn declines(
        &mut self,
        fw: &TestFrameworkHandle,
        offer: &mesos::Offer,
        refuse_seconds: Option<f64>,
    ) {
        let mut call = call_of(call::Type::Decline);
        call.decline = Some(call::Decline {
            offer_ids: vec![offer.id.clone()],
            filters: refuse_seconds.map(|s| mesos::Filters {
                refuse_seconds: Some(s),
            }),
        });
        self.calls(fw, call);
    }

    pub(crate) fn kills(&mut self, fw: &TestFrameworkHandle, id: &str) {
        let mut call = call_of(call::Type::Kill);
        call.kill = Some(Box::new(call::Kill {
            task_id: mesos::TaskId {
                value: id.to_owned(),
            },
            ..Default::default()
        }));
        self.calls(fw, call);
    }

    pub(crate) fn reconciles(&mut self, fw: &TestFrameworkHandle, tasks: &[(&str, Option<&str>)]) {
        let mut call = call_of(call::Type::Reconcile);
        let tasks = tasks.iter().map(|(id, agent)| call::reconcile::Task {
            task_id: mesos::TaskId {
                value: (*id).to_owned(),
            },
            agent_id: agent.map(|value| mesos::AgentId {
                value: value.to_owned(),
            }),
        });
        call.reconcile = Some(call::Reconcile {
            tasks: tasks.collect(),
        });
        self.calls(fw, call);
    }

    pub(crate) fn acknowledges(&mut self, fw: &TestFrameworkHandle, status: &mesos::TaskStatus) {
        let mut call = call_of(call::Type::Acknowledge);
        call.acknowledge = Some(call::Acknowledge {
            agent_id: status.agent_id.clone().unwrap(),
            task_id: status.task_id.clone(),
            uuid: status.uuid.clone().unwrap(),
        });
        self.calls(fw, call);
    }

    pub(crate) fn suppresses(&mut self, fw: &TestFrameworkHandle) {
        self.calls(fw, call_of(call::Type::Suppress));
    }

    pub(crate) fn revives(&mut self, fw: &TestFrameworkHandle) {
        self.calls(fw, call_of(call::Type::Revive));
    }

    pub(crate) fn receives(&mut self, fw: &TestFrameworkHandle) -> Event {
        let inbox = self.framework_inbox.get_mut(&fw.conn);
        inbox
            .and_then(VecDeque::pop_front)
            .unwrap_or_else(|| panic!("{} heard nothing", fw.info.name))
    }

    fn receives_type(&mut self, fw: &TestFrameworkHandle, kind: event::Type) -> Event {
        let event = self.receives(fw);
        assert_eq!(event.r#type(), kind, "{event:?}");
        event
    }

    pub(crate) fn has_events(&self, fw: &TestFrameworkHandle) -> bool {
        let inbox = self.framework_inbox.get(&fw.conn);
        inbox.is_some_and(|inbox| !inbox.is_empty())
    }

    pub(crate) fn receives_nothing(&self, fw: &TestFrameworkHandle) {
        let inbox = self.framework_inbox.get(&fw.conn);
        assert!(
            inbox.is_none_or(VecDeque::is_empty),
            "{} heard {inbox:?}",
            fw.info.name
        );
    }

    pub(crate) fn offers(&mut self, fw: &TestFrameworkHandle) -> Vec<mesos::Offer> {
        self.receives_type(fw, event::Type::Offers)
            .offers
            .unwrap()
            .offers
    }

    /// Runs a round, after which only this framework has a new offer, and exactly one.
    pub(crate) fn only_offer_to(&mut self, fw: &TestFrameworkHandle) -> mesos::Offer {
        self.turn();
        let mut offers = self.offers(fw);
        assert_eq!(offers.len(), 1, "{offers:?}");
        for (conn, inbox) in &self.framework_inbox {
            let offered = inbox.iter().any(|e| e.r#type() == event::Type::Offers);
            assert!(!offered, "{conn:?} was offered something, too");
        }
        offers.remove(0)
    }

    /// Receives an update, and returns its task, state and reason.
    pub(crate) fn update(
        &mut self,
        fw: &TestFrameworkHandle,
    ) -> (String, TaskState, Option<Reason>) {
        let status = self.status(fw);
        let reason = status.reason.is_some().then(|| status.reason());
        (status.task_id.value.clone(), status.state(), reason)
    }

    pub(crate) fn status(&mut self, fw: &TestFrameworkHandle) -> mesos::TaskStatus {
        self.receives_type(fw, event::Type::Update)
            .update
            .unwrap()
            .status
    }

    pub(crate) fn rescinded(&mut self, fw: &TestFrameworkHandle) -> mesos::OfferId {
        self.receives_type(fw, event::Type::Rescind)
            .rescind
            .unwrap()
            .offer_id
    }

    pub(crate) fn rejected(&mut self, fw: &TestFrameworkHandle) -> String {
        self.receives_type(fw, event::Type::CallRejected)
            .call_rejected
            .unwrap()
            .message
    }

    pub(crate) fn lost_agent(&mut self, fw: &TestFrameworkHandle) -> String {
        let failure = self
            .receives_type(fw, event::Type::Failure)
            .failure
            .unwrap();
        failure.agent_id.unwrap().value
    }

    pub(crate) fn error(&mut self, fw: &TestFrameworkHandle) -> String {
        self.receives_type(fw, event::Type::Error)
            .error
            .unwrap()
            .message
    }

    pub(crate) fn drain_framework_inbox(&mut self, fw: &TestFrameworkHandle) -> Vec<Event> {
        let inbox = self.framework_inbox.get_mut(&fw.conn);
        inbox.map(std::mem::take).unwrap_or_default().into()
    }
}
