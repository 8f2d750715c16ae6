//! Operator requests to reserve and unreserve an agent's resources.
//!
//! A request for resources that tasks use is rejected and changes nothing. Offers that contain the
//! resources are rescinded (Mesos: `reservation.md`).

use allotment_proto::allot;
use allotment_proto::mesos::offer::{Operation, operation};
use allotment_types::AgentId;

use super::super::MasterCore;
use super::super::io::MasterRequestError;
use super::super::offers::operations;
use super::super::offers::operations::{Conversion, OperationFault, OperationRequester};

impl MasterCore {
    pub(in super::super) fn operator_reserve(
        &mut self,
        request: allot::ReserveRequest,
    ) -> Result<allot::AgentView, MasterRequestError> {
        let operation = Operation {
            r#type: Some(operation::Type::Reserve.into()),
            reserve: Some(operation::Reserve {
                source: Vec::new(),
                resources: request.resources,
            }),
            ..Default::default()
        };
        self.convert_by_operator(&request.agent, &operation)
    }

    pub(in super::super) fn operator_unreserve(
        &mut self,
        request: allot::ReserveRequest,
    ) -> Result<allot::AgentView, MasterRequestError> {
        let operation = Operation {
            r#type: Some(operation::Type::Unreserve.into()),
            unreserve: Some(operation::Unreserve {
                resources: request.resources,
            }),
            ..Default::default()
        };
        self.convert_by_operator(&request.agent, &operation)
    }

    pub(super) fn convert_by_operator(
        &mut self,
        subject: &str,
        operation: &Operation,
    ) -> Result<allot::AgentView, MasterRequestError> {
        let id = self.find_agent(subject)?;
        let agent = self.agents.get(&id).filter(|a| a.session().is_some());
        let Some(agent) = agent else {
            return Err(MasterRequestError::Precondition(format!(
                "agent {id} is disconnected; try again after it reconnects"
            )));
        };
        let change = operations::check_agent(operation, agent.can_resize_volumes())
            .and_then(|()| {
                operations::conversion(operation, OperationRequester::OPERATOR, &agent.total)
            })
            .map_err(|fault| MasterRequestError::Invalid(fault.to_string()))?;
        if operation.r#type() == operation::Type::Destroy && !agent.total.contains(&change.from) {
            return Err(MasterRequestError::Invalid(format!(
                "field `volumes`: agent {} has no {}; specify volumes as GET_AGENTS lists them",
                agent.hostname, change.from
            )));
        }
        let unused = agent.total.minus(&agent.allocated.unshared());
        let shortfalls = unused.shortfalls(&change.from);
        if !shortfalls.is_empty() {
            let fault = OperationFault::insufficient(&shortfalls);
            return Err(MasterRequestError::Precondition(format!(
                "too much of agent {} is in use by tasks: {fault}",
                agent.hostname
            )));
        }
        let is_changed = |lot: &_| change.from.iter().any(|(_, changed, _)| changed == lot);
        if let Some((_, volume)) = agent.allocated.volumes().find(|(lot, _)| is_changed(*lot)) {
            let fault = OperationFault::InUse(volume.id.clone());
            return Err(MasterRequestError::Precondition(fault.to_string()));
        }
        self.rescind_for_conversion(&id, &change);
        let Conversion { from, to } = change;
        self.allocator
            .convert(&id, None, &from, &to)
            .map_err(|error| MasterRequestError::Precondition(error.to_string()))?;
        self.convert_agent(&id, &from, &to, None);
        self.apply_resources(&id);
        self.offers.request_round();
        self.agent_view_of(&id)
    }

    /// Rescinds offers, oldest first, until the resources to convert are free.
    fn rescind_for_conversion(&mut self, id: &AgentId, change: &Conversion) {
        let Some(agent) = self.agents.get(id) else {
            return;
        };
        // A shared volume is always free, however many offers have a copy.
        let has_shared = !change.from.shared().is_empty();
        for number in agent.offers.clone() {
            if !has_shared && self.allocator.free(id).contains(&change.from) {
                return;
            }
            let is_converted = |name, lot: &_| change.from.get(name, lot).is_some();
            let helps = self.offers.get(number).is_some_and(|offer| {
                let offered = &offer.grant.resources;
                offered.iter().any(|(name, lot, _)| is_converted(name, lot))
            });
            if helps {
                self.rescind_offer(number);
            }
        }
    }
}
