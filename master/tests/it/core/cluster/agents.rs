//! Harness methods for the messages that agents send and receive.

use std::collections::VecDeque;

use allotment_master::internal::core::MasterInput;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::mesos::{self, TaskState};
use bytes::Bytes;

use super::{CoreTestCluster, TestAgentHandle, TestFrameworkHandle, register};

/// A task as its agent reports it when it registers.
pub(crate) fn record(
    fw: &TestFrameworkHandle,
    info: &mesos::TaskInfo,
    state: TaskState,
) -> allot::TaskRecord {
    let mut task = info.clone();
    for resource in &mut task.resources {
        resource.allocation_info = Some(mesos::resource::AllocationInfo {
            role: fw.info.roles.first().cloned(),
        });
    }
    allot::TaskRecord {
        framework_id: fw.info.id.clone().unwrap(),
        task,
        state: state.into(),
        details: None,
    }
}

impl CoreTestCluster {
    pub(crate) fn agent(&mut self, hostname: &str, has: &str) -> TestAgentHandle {
        self.registers(register(hostname, has)).unwrap()
    }

    /// Registers an agent. Returns `Err` with the reason if it is rejected, or if its stream is
    /// closed without a message.
    pub(crate) fn registers(
        &mut self,
        mut register: allot::Register,
    ) -> Result<TestAgentHandle, String> {
        let conn = self.conn();
        self.step(MasterInput::AgentOpened { conn });
        self.step(MasterInput::AgentMessage {
            conn,
            message: allot::AgentMessage {
                message: Some(AgentMessageKind::Register(register.clone())),
            },
        });
        let first = self
            .agent_inbox
            .get_mut(&conn)
            .and_then(VecDeque::pop_front);
        let Some(first) = first else {
            return Err(self.closed(conn));
        };
        match first {
            Message::Registered(registered) => {
                let id = registered.agent_id.value;
                register.agent.id = Some(mesos::AgentId { value: id.clone() });
                Ok(TestAgentHandle { conn, id, register })
            }
            Message::Rejected(rejected) => {
                assert!(self.closed.remove(&conn).is_some(), "rejected is closed");
                Err(rejected.message)
            }
            other => panic!("heard {other:?} first"),
        }
    }

    /// The agent opens a new session and reports these tasks.
    pub(crate) fn reregisters(
        &mut self,
        ag: &TestAgentHandle,
        tasks: Vec<allot::TaskRecord>,
        fws: &[&TestFrameworkHandle],
    ) -> TestAgentHandle {
        self.registers(allot::Register {
            tasks,
            frameworks: fws.iter().map(|fw| fw.info.clone()).collect(),
            ..ag.register.clone()
        })
        .unwrap()
    }

    pub(crate) fn loses_session(&mut self, ag: &TestAgentHandle) {
        self.step(MasterInput::AgentClosed { conn: ag.conn });
    }

    pub(crate) fn agent_sends(&mut self, ag: &TestAgentHandle, message: AgentMessageKind) {
        self.step(MasterInput::AgentMessage {
            conn: ag.conn,
            message: allot::AgentMessage {
                message: Some(message),
            },
        });
    }

    /// The agent reports a task's state; returns the status it sent.
    pub(crate) fn reports(
        &mut self,
        ag: &TestAgentHandle,
        fw: &TestFrameworkHandle,
        id: &str,
        state: TaskState,
    ) -> mesos::TaskStatus {
        self.reports_late(ag, fw, id, state, state)
    }

    /// Like `reports`, for a task that has already reached `latest`.
    pub(crate) fn reports_late(
        &mut self,
        ag: &TestAgentHandle,
        fw: &TestFrameworkHandle,
        id: &str,
        state: TaskState,
        latest: TaskState,
    ) -> mesos::TaskStatus {
        self.next += 1;
        let mut uuid = [0_u8; 16];
        uuid[..8].copy_from_slice(&self.next.to_le_bytes());
        let status = mesos::TaskStatus {
            task_id: mesos::TaskId {
                value: id.to_owned(),
            },
            state: state.into(),
            agent_id: Some(mesos::AgentId {
                value: ag.id.clone(),
            }),
            source: Some(mesos::task_status::Source::Agent.into()),
            uuid: Some(Bytes::copy_from_slice(&uuid)),
            ..Default::default()
        };
        let update = allot::StatusUpdate {
            framework_id: fw.info.id.clone().unwrap(),
            status: status.clone(),
            latest_state: latest.into(),
        };
        self.agent_sends(ag, AgentMessageKind::Update(update));
        status
    }

    /// Runs a whole status update: the agent reports it, the framework receives and acknowledges
    /// it, and the agent receives the acknowledgement.
    pub(crate) fn transitions(
        &mut self,
        ag: &TestAgentHandle,
        fw: &TestFrameworkHandle,
        id: &str,
        state: TaskState,
    ) {
        let sent = self.reports(ag, fw, id, state);
        let heard = self.status(fw);
        assert_eq!(heard, sent);
        self.acknowledges(fw, &heard);
        assert_eq!(self.acknowledged(ag), (id.to_owned(), sent.uuid.unwrap()));
    }

    pub(crate) fn agent_receives(&mut self, ag: &TestAgentHandle) -> Message {
        let inbox = self.agent_inbox.get_mut(&ag.conn);
        inbox
            .and_then(VecDeque::pop_front)
            .unwrap_or_else(|| panic!("agent {} heard nothing", ag.id))
    }

    pub(crate) fn launched(&mut self, ag: &TestAgentHandle) -> Vec<String> {
        match self.agent_receives(ag) {
            Message::Launch(launch) => launch
                .tasks
                .into_iter()
                .map(|task| task.task_id.value)
                .collect(),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn killed(&mut self, ag: &TestAgentHandle) -> String {
        match self.agent_receives(ag) {
            Message::Kill(kill) => kill.task_id.value,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn acknowledged(&mut self, ag: &TestAgentHandle) -> (String, Bytes) {
        match self.agent_receives(ag) {
            Message::Acknowledge(ack) => (ack.task_id.value, ack.uuid),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn shut_down(&mut self, ag: &TestAgentHandle) -> String {
        match self.agent_receives(ag) {
            Message::ShutdownFramework(shutdown) => shutdown.framework_id.value,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn drain_agent_inbox(&mut self, ag: &TestAgentHandle) -> Vec<Message> {
        let inbox = self.agent_inbox.get_mut(&ag.conn);
        inbox.map(std::mem::take).unwrap_or_default().into()
    }
}
