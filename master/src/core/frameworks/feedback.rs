//! Operation feedback: UPDATE_OPERATION_STATUS, its acknowledgement, and reconciliation.
//!
//! An operation succeeds or fails immediately. With Mesos' semantics, a success is stored in its
//! agent's record, in the same write as the changed resources, until the framework acknowledges it.
//! So a new leader can still report whether the operation was applied.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_proto::mesos::OperationState;
use allotment_proto::mesos::offer::Operation;
use allotment_proto::scheduler::call::{AcknowledgeOperationStatus, reconcile_operations};
use allotment_proto::{mesos, scheduler};
use allotment_types::{AgentId, FrameworkId, Resources};
use bytes::Bytes;
use prost::Message as _;

use super::super::MasterCore;
use super::super::agents::agent::AgentState;
use super::super::io::ConnId;
use super::super::output::empty_event;
use super::super::text::truncated;
use super::super::timers::MasterTimer;
use super::accept::AcceptedResources;
use super::error::SchedulerCallError;

/// The interval at which an unacknowledged status is resent (Mesos: initially 10 s).
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum size of one framework's unacknowledged operations on one agent: several hundred
/// operations.
///
/// Beyond it the oldest are dropped, because every write of the agent's record includes them all.
const PENDING_BYTES_MAX: usize = 256 * 1024;

/// An index of unacknowledged operations. An entry may outlive its operation.
#[derive(Debug, Default)]
pub(in super::super) struct OperationFeedbackIndex {
    agents: BTreeMap<FrameworkId, BTreeMap<String, AgentId>>,
    is_timer_set: bool,
}

fn belongs_to(operation: &mesos::Operation, framework: &FrameworkId) -> bool {
    let owner = operation.framework_id.as_ref();
    owner.is_some_and(|owner| owner.value == framework.as_str())
}

fn operation_id(operation: &mesos::Operation) -> &str {
    operation.info.id.as_ref().map_or("", |id| &id.value)
}

impl MasterCore {
    /// Reports how the operation at position `index` of an ACCEPT ended. Without an id, only a
    /// failure is reported.
    pub(super) fn report_operation(
        &mut self,
        conn: ConnId,
        (id, accepted): (&FrameworkId, &AcceptedResources),
        index: usize,
        operation: Operation,
        outcome: Result<Resources, impl std::fmt::Display>,
    ) {
        let Some(framework) = self.frameworks.get(id) else {
            return;
        };
        let mut status = mesos::OperationStatus {
            operation_id: operation.id.clone(),
            agent_id: framework
                .has_mesos_semantics
                .then(|| (&accepted.agent).into()),
            ..Default::default()
        };
        match outcome {
            Ok(_) if operation.id.is_none() => return,
            Ok(converted) => {
                status.set_state(OperationState::OperationFinished);
                status.converted_resources =
                    framework.resources_to_wire(&converted, &accepted.role);
                if framework.has_mesos_semantics {
                    status.uuid = Some(self.new_uuid());
                    self.persist_operation(id, &accepted.agent, operation, status.clone());
                }
            }
            Err(fault) => {
                let kind = operation.r#type().as_str_name();
                let message = format!(
                    "operation {} of the ACCEPT, {kind}, failed: {fault}",
                    index + 1
                );
                if operation.id.is_none() {
                    return self.reject_call(conn, scheduler::call::Type::Accept, message);
                }
                status.set_state(OperationState::OperationError);
                status.message = Some(message);
            }
        }
        self.send_operation_status(id, status);
    }

    pub(super) fn send_operation_status(
        &mut self,
        id: &FrameworkId,
        status: mesos::OperationStatus,
    ) {
        if let Some(conn) = self.frameworks.get(id).and_then(|f| f.conn()) {
            let mut event = empty_event(scheduler::event::Type::UpdateOperationStatus);
            event.update_operation_status =
                Some(Box::new(scheduler::event::UpdateOperationStatus { status }));
            self.out.send_framework(conn, event);
        }
    }

    /// Returns a unique UUID. The core has no randomness, so it combines the leader's random id
    /// with a counter.
    fn new_uuid(&mut self) -> mesos::Uuid {
        let leader = uuid::Uuid::parse_str(&self.config.info.id).unwrap_or_default();
        let bits = leader.as_u128() ^ u128::from(self.offers.next_number());
        let uuid = uuid::Builder::from_random_bytes(bits.to_be_bytes());
        mesos::Uuid {
            value: Bytes::copy_from_slice(uuid.as_uuid().as_bytes()),
        }
    }

    /// Stores a finished operation in its agent's record until the framework acknowledges it.
    fn persist_operation(
        &mut self,
        id: &FrameworkId,
        agent_id: &AgentId,
        info: Operation,
        status: mesos::OperationStatus,
    ) {
        let uuid = self.new_uuid();
        let Some(agent) = self.agents.get_mut(agent_id) else {
            return;
        };
        let operation = mesos::Operation {
            framework_id: Some(id.into()),
            agent_id: Some(agent_id.into()),
            info,
            latest_status: status,
            statuses: Vec::new(),
            uuid,
        };
        let framework_operations = agent.operations.iter().filter(|o| belongs_to(o, id));
        let len = framework_operations
            .chain([&operation])
            .map(|o| o.encoded_len());
        let mut excess = len.sum::<usize>().saturating_sub(PENDING_BYTES_MAX);
        let index = self
            .operation_feedback
            .agents
            .entry(id.clone())
            .or_default();
        agent.operations.retain(|older| {
            if excess == 0 || !belongs_to(older, id) {
                return true;
            }
            excess = excess.saturating_sub(older.encoded_len());
            index.remove(operation_id(older));
            false
        });
        index.insert(operation_id(&operation).to_owned(), agent_id.clone());
        agent.operations.push(operation);
        self.out.persist(agent.record());
        self.schedule_operation_resend();
    }

    /// Indexes the operations in an agent's record.
    pub(in super::super) fn recover_operations(&mut self, agent: &AgentId) {
        for operation in self.agents.get(agent).iter().flat_map(|a| &a.operations) {
            if let Some(Ok(owner)) = operation.framework_id.as_ref().map(FrameworkId::try_from) {
                let index = self.operation_feedback.agents.entry(owner).or_default();
                index.insert(operation_id(operation).to_owned(), agent.clone());
            }
        }
        self.schedule_operation_resend();
    }

    pub(super) fn pending_operation(
        &self,
        framework: &FrameworkId,
        id: &str,
    ) -> Option<&mesos::Operation> {
        let agent = self.operation_feedback.agents.get(framework)?.get(id)?;
        let mut operations = self.agents.get(agent)?.operations.iter();
        operations
            .find(|operation| belongs_to(operation, framework) && operation_id(operation) == id)
    }

    fn pending_statuses(&self, framework: &FrameworkId) -> Vec<mesos::OperationStatus> {
        let ids = self
            .operation_feedback
            .agents
            .get(framework)
            .into_iter()
            .flatten();
        let pending = ids.filter_map(|(id, _)| self.pending_operation(framework, id));
        pending.map(|o| o.latest_status.clone()).collect()
    }

    /// Sends a framework its unacknowledged statuses again.
    pub(in super::super) fn resend_operation_statuses(&mut self, framework: &FrameworkId) {
        for status in self.pending_statuses(framework) {
            self.send_operation_status(framework, status);
        }
    }

    fn schedule_operation_resend(&mut self) {
        if !self.operation_feedback.agents.is_empty() && !self.operation_feedback.is_timer_set {
            self.operation_feedback.is_timer_set = true;
            let at = self.out.now + REPEAT_INTERVAL;
            self.timers.set(at, MasterTimer::ResendOperationStatuses);
        }
    }

    pub(in super::super) fn on_operation_resend_due(&mut self) {
        self.operation_feedback.is_timer_set = false;
        self.operation_feedback.agents.retain(|_, index| {
            index.retain(|_, agent| self.agents.contains_key(agent));
            !index.is_empty()
        });
        for framework in Vec::from_iter(self.operation_feedback.agents.keys().cloned()) {
            self.resend_operation_statuses(&framework);
        }
        self.schedule_operation_resend();
    }

    pub(in super::super) fn on_acknowledge_operation(
        &mut self,
        framework: &FrameworkId,
        ack: &AcknowledgeOperationStatus,
    ) -> Result<(), SchedulerCallError> {
        if ack.agent_id.is_none() {
            return Err(SchedulerCallError::MissingAgentId);
        }
        let id = &ack.operation_id.value;
        // A repeated status may be acknowledged twice.
        let Some(pending) = self.pending_operation(framework, id) else {
            return Ok(());
        };
        if pending.latest_status.uuid.as_ref().map(|uuid| &uuid.value) != Some(&ack.uuid) {
            return Err(SchedulerCallError::WrongOperationUuid {
                operation: truncated(id),
            });
        }
        let index = self.operation_feedback.agents.get_mut(framework);
        if let Some(agent) = index.and_then(|index| index.remove(id)) {
            self.remove_operations(&agent, |o| {
                belongs_to(o, framework) && operation_id(o) == id
            });
        }
        Ok(())
    }

    /// Drops the operations of a removed framework.
    pub(in super::super) fn forget_operations(&mut self, framework: &FrameworkId) {
        let index = self
            .operation_feedback
            .agents
            .remove(framework)
            .unwrap_or_default();
        for agent in index.into_values() {
            self.remove_operations(&agent, |operation| belongs_to(operation, framework));
        }
    }

    fn remove_operations(&mut self, agent: &AgentId, is_done: impl Fn(&mesos::Operation) -> bool) {
        if let Some(agent) = self.agents.get_mut(agent)
            && agent.operations.iter().any(&is_done)
        {
            agent.operations.retain(|operation| !is_done(operation));
            self.out.persist(agent.record());
        }
    }

    /// Handles RECONCILE_OPERATIONS. The responses have no uuid, and need no acknowledgement.
    pub(in super::super) fn on_reconcile_operations(
        &mut self,
        framework: &FrameworkId,
        requested: Vec<reconcile_operations::Operation>,
    ) {
        let statuses = if requested.is_empty() {
            self.pending_statuses(framework)
        } else {
            let answer = |requested| self.reconciled_status(framework, requested);
            requested.into_iter().map(answer).collect()
        };
        for status in statuses {
            self.send_operation_status(
                framework,
                mesos::OperationStatus {
                    uuid: None,
                    ..status
                },
            );
        }
    }

    fn reconciled_status(
        &self,
        framework: &FrameworkId,
        requested: reconcile_operations::Operation,
    ) -> mesos::OperationStatus {
        if let Some(pending) = self.pending_operation(framework, &requested.operation_id.value) {
            return pending.latest_status.clone();
        }
        let agent = requested
            .agent_id
            .as_ref()
            .and_then(|a| AgentId::try_from(a).ok());
        let known_agent = agent.as_ref().and_then(|agent| self.agents.get(agent));
        let (state, message) = match known_agent.map(|agent| agent.state) {
            Some(AgentState::Recovering { .. }) => (
                OperationState::OperationRecovering,
                "the agent has not re-registered yet",
            ),
            Some(AgentState::Unreachable { .. }) => (
                OperationState::OperationUnreachable,
                "the agent is unreachable",
            ),
            None if agent.is_some_and(|agent| self.gone_agents.contains(&agent)) => (
                OperationState::OperationGoneByOperator,
                "an operator marked the agent as gone",
            ),
            Some(AgentState::Registered { .. } | AgentState::Disconnected { .. }) | None => (
                OperationState::OperationUnknown,
                "the operation was not applied, or its status was already acknowledged",
            ),
        };
        mesos::OperationStatus {
            operation_id: Some(requested.operation_id),
            state: state.into(),
            message: Some(message.to_owned()),
            agent_id: requested.agent_id,
            resource_provider_id: requested.resource_provider_id,
            ..Default::default()
        }
    }
}
