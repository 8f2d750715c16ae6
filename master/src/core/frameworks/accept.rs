//! Handles ACCEPT and DECLINE.
//!
//! The operations of an ACCEPT are applied in order to the sum of its offers. `launch` handles
//! tasks, and `operations` handles resource conversions.

use allotment_allocator::{Grant, Recovery};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::mesos::offer::{Operation, operation};
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{OperationState, TaskState};
use allotment_proto::{convert, mesos, policy, scheduler};
use allotment_types::{AgentId, FrameworkId, Resources, Role};

use super::super::MasterCore;
use super::super::io::ConnId;
use super::super::offers::events::OfferOutcome;
use super::super::offers::operations::{Conversion, OperationFault, OperationRequester};
use super::super::offers::{operations, refuse_for};
use super::super::output::EventSubject;
use super::super::tasks::task::master_status;
use super::super::text::truncated;
use super::precheck::{OperationPrecheck, RejectedTaskIndex, unsupported_reason};

/// The combined resources of the accepted offers, and the part that is still unused.
#[derive(Debug)]
pub(in super::super) struct AcceptedResources {
    pub(in super::super) agent: AgentId,
    pub(in super::super) role: Role,
    pub(in super::super) remaining: Resources,
    /// The shared volumes in the offers. Any number of tasks may have a copy.
    pub(in super::super) shared: Resources,
    n_offers: usize,
    /// The number of launched tasks, and the resources that they use.
    pub(in super::super) n_launched: usize,
    pub(in super::super) used: Resources,
    /// Whether an operation converted resources.
    converted: bool,
    /// Whether the converted resources still have to be sent to the agent.
    needs_agent_update: bool,
}

impl AcceptedResources {
    /// The resources of an ended task, for the task that was sent ahead.
    pub(in super::super) fn handed_over(agent: AgentId, role: Role, remaining: Resources) -> Self {
        Self::new(agent, role, remaining, 0)
    }

    fn new(agent: AgentId, role: Role, remaining: Resources, n_offers: usize) -> Self {
        Self {
            agent,
            role,
            shared: remaining.shared(),
            remaining,
            n_offers,
            n_launched: 0,
            used: Resources::EMPTY,
            converted: false,
            needs_agent_update: false,
        }
    }
}

impl MasterCore {
    /// Handles ACCEPT: combines the offers, applies the operations in order, and returns the unused
    /// resources to the allocator as declined. If an offer is invalid, no operation is applied.
    pub(in super::super) fn on_accept(
        &mut self,
        conn: ConnId,
        id: &FrameworkId,
        accept: scheduler::call::Accept,
        rejected: Vec<scheduler::call::RejectedTask>,
    ) {
        let framework = self.frameworks.get(id);
        let has_mesos_semantics = framework.is_some_and(|f| f.has_mesos_semantics);
        if !has_mesos_semantics
            && let Some(message) = accept.operations.iter().find_map(unsupported_reason)
        {
            let message = format!("{message}; the offers remain valid");
            return self.reject_call(conn, scheduler::call::Type::Accept, message);
        }
        let mut accepted = match self.combine_offers(id, &accept.offer_ids) {
            Ok(accepted) => accepted,
            Err(message) => return self.drop_operations(id, accept, &message),
        };
        self.on_offer_response(id);
        let rejected = RejectedTaskIndex::new(rejected);
        for (index, mut operation) in accept.operations.into_iter().enumerate() {
            match self.precheck_operation(id, &accepted, &mut operation, &rejected) {
                OperationPrecheck::Valid => {}
                OperationPrecheck::Skipped => continue,
                OperationPrecheck::Invalid(message) => {
                    self.report_operation(conn, (id, &accepted), index, operation, Err(message));
                    continue;
                }
            }
            if operation.r#type() == operation::Type::Launch {
                self.flush_agent_resources(&mut accepted);
                let mut tasks = operation.launch.unwrap_or_default().task_infos;
                let ahead = tasks.extract_if(.., |task| policy::has_flag(task, policy::AHEAD));
                let ahead = ahead.collect();
                self.launch(id, &mut accepted, tasks);
                self.queue_ahead(id, &accepted, ahead);
            } else if operation.r#type() == operation::Type::LaunchGroup
                && let Some(group) = operation.launch_group.take()
            {
                self.flush_agent_resources(&mut accepted);
                if let Err(fault) = self.launch_group(id, &mut accepted, group) {
                    self.report_operation(conn, (id, &accepted), index, operation, Err(fault));
                }
            } else {
                let outcome = self.apply_offer_operation(id, &mut accepted, &operation);
                // Otherwise a new volume with the same id would keep the files.
                if operation.r#type() == operation::Type::Destroy {
                    self.flush_agent_resources(&mut accepted);
                }
                self.report_operation(conn, (id, &accepted), index, operation, outcome);
            }
        }
        self.flush_agent_resources(&mut accepted);
        if accepted.converted {
            for number in accept
                .offer_ids
                .iter()
                .filter_map(|offer| self.offers.parse_number(&offer.value))
            {
                self.demand.keep_room(number);
            }
        }
        let left_over = Recovery::Declined {
            refuse_for: refuse_for(accept.filters.as_ref()),
            used_some: accepted.converted || accepted.n_launched > 0,
        };
        let offer_outcome = OfferOutcome::Accepted {
            n_tasks: accepted.n_launched,
        };
        self.record_offer_outcome(
            id,
            &accepted.agent,
            offer_outcome,
            accepted.n_offers,
            &accepted.used,
        );
        let rest = Grant {
            framework: id.clone(),
            role: accepted.role,
            resources: accepted.remaining,
        };
        self.recover_resources(&accepted.agent, &rest, left_over);
    }

    /// Drops the operations of an ACCEPT with invalid offers. As in Mesos, the valid offers in its
    /// list are withdrawn too.
    fn drop_operations(
        &mut self,
        id: &FrameworkId,
        accept: scheduler::call::Accept,
        message: &str,
    ) {
        for offer in &accept.offer_ids {
            let number = self.offers.parse_number(&offer.value);
            if let Some(number) = number.filter(|n| self.owns_offer(id, *n)) {
                self.withdraw_offer(number);
            }
        }
        for operation in accept.operations {
            let group = operation.launch_group.map(|group| group.task_group.tasks);
            let tasks = operation.launch.unwrap_or_default().task_infos;
            for task in tasks.into_iter().chain(group.unwrap_or_default()) {
                // This ACCEPT may be a duplicate.
                if self.reject_duplicate_task(id, &task.task_id, message) {
                    continue;
                }
                let Some(framework) = self.frameworks.get(id) else {
                    return;
                };
                self.out.counters.tasks_dropped += 1;
                let agent = AgentId::try_from(&task.agent_id).ok();
                let status = master_status(
                    self.out.now,
                    task.task_id,
                    agent.as_ref(),
                    TaskState::TaskDropped,
                    Reason::InvalidOffers,
                    format!("the task was not launched: {message}"),
                );
                self.out.activity.count_end(&status);
                framework.send_update(&mut self.out, status);
            }
            if let Some(operation_id) = operation.id {
                let state = match self
                    .frameworks
                    .get(id)
                    .is_some_and(|f| f.has_mesos_semantics)
                {
                    true => OperationState::OperationError,
                    false => OperationState::OperationDropped,
                };
                let status = mesos::OperationStatus {
                    operation_id: Some(operation_id),
                    state: state.into(),
                    message: Some(format!("the operation was not applied: {message}")),
                    ..Default::default()
                };
                self.send_operation_status(id, status);
            }
        }
    }

    /// Applies an operation to the accepted resources, and returns the converted resources.
    fn apply_offer_operation(
        &mut self,
        id: &FrameworkId,
        accepted: &mut AcceptedResources,
        operation: &Operation,
    ) -> Result<Resources, OperationFault> {
        let gone =
            || OperationFault::Allocator("the agent or framework no longer exists".to_owned());
        let framework = self.frameworks.get(id).ok_or_else(gone)?;
        let agent = self.agents.get(&accepted.agent).ok_or_else(gone)?;
        let requester = OperationRequester {
            role: Some(&accepted.role),
            principal: framework.info.principal.as_deref(),
            can_refine: framework.capabilities.offers.reservation_refinement,
            can_share: framework.capabilities.offers.shared,
        };
        operations::check_agent(operation, agent.can_resize_volumes())?;
        let change = operations::conversion(operation, requester, &agent.total)?;
        let shortfalls = accepted.remaining.shortfalls(&change.from);
        if !shortfalls.is_empty() {
            return Err(OperationFault::insufficient(&shortfalls));
        }
        if !change.from.shared().is_empty() {
            self.claim_shared(id, accepted, &change.from)?;
        }
        let holder = Some((id, &accepted.role));
        self.allocator
            .convert(&accepted.agent, holder, &change.from, &change.to)
            .map_err(|error| OperationFault::Allocator(error.to_string()))?;
        let Conversion { from, to } = change;
        accepted.remaining.subtract(&from);
        accepted.remaining.add(&to);
        accepted.shared.subtract(&from.shared());
        accepted.shared.add(&to.shared());
        accepted.converted = true;
        accepted.needs_agent_update = true;
        self.convert_agent(&accepted.agent, &from, &to, Some(id));
        Ok(to)
    }

    /// Prepares to destroy a shared volume: ensures that no task or other offer has a copy, and
    /// that this framework has exactly one.
    fn claim_shared(
        &mut self,
        id: &FrameworkId,
        accepted: &mut AcceptedResources,
        from: &Resources,
    ) -> Result<(), OperationFault> {
        let destroyed = from.shared();
        let touches = |held: &Resources| {
            held.iter()
                .any(|(name, lot, _)| destroyed.get(name, lot).is_some())
        };
        let Some(agent) = self.agents.get(&accepted.agent) else {
            return Ok(());
        };
        if touches(&agent.allocated) {
            let volume = destroyed.volumes().next();
            let name = volume.map_or_else(String::new, |(_, volume)| volume.id.clone());
            return Err(OperationFault::InUse(name));
        }
        for number in agent.offers.clone() {
            let offer = self.offers.get(number);
            if offer.is_some_and(|offer| touches(&offer.grant.resources)) {
                self.rescind_offer(number);
            }
        }
        // Each of several offers may have contained a copy.
        let copies = accepted
            .remaining
            .filter(|name, lot| destroyed.get(name, lot).is_some());
        let spare = Grant {
            framework: id.clone(),
            role: accepted.role.clone(),
            resources: copies.minus(&destroyed),
        };
        accepted.remaining.subtract(&spare.resources);
        self.recover_resources(&accepted.agent, &spare, Recovery::Rescinded);
        Ok(())
    }

    /// Records a conversion of an agent's resources in the master's state and in the registry.
    pub(in super::super) fn convert_agent(
        &mut self,
        id: &AgentId,
        from: &Resources,
        to: &Resources,
        by: Option<&FrameworkId>,
    ) {
        let Some(agent) = self.agents.get_mut(id) else {
            return;
        };
        agent.convert(from, to);
        self.out.persist(agent.record());
        let message = format!("converted {from} on agent {} to {to}", agent.hostname);
        let subject = EventSubject {
            agent: Some(id),
            framework: by,
            task: None,
        };
        self.out.publish("resources-converted", subject, message);
    }

    fn flush_agent_resources(&mut self, accepted: &mut AcceptedResources) {
        if std::mem::take(&mut accepted.needs_agent_update) {
            self.apply_resources(&accepted.agent);
        }
    }

    /// Sends the agent its current total resources.
    pub(in super::super) fn apply_resources(&mut self, id: &AgentId) {
        let Some(agent) = self.agents.get(id) else {
            return;
        };
        if let Some(session) = agent.session() {
            let total = convert::resources_to_wire(&agent.total, None);
            let apply = allot::ApplyResources { total };
            self.out.send_agent(session, Message::ApplyResources(apply));
        }
    }

    /// Handles DECLINE: returns each offer to the allocator, with the requested filter.
    pub(in super::super) fn on_decline(
        &mut self,
        id: &FrameworkId,
        decline: &scheduler::call::Decline,
    ) {
        let refuse = refuse_for(decline.filters.as_ref());
        for offer in &decline.offer_ids {
            // An unknown offer was rescinded while the decline was in flight.
            let number = self.offers.parse_number(&offer.value);
            if let Some(number) = number.filter(|n| self.owns_offer(id, *n))
                && let Some(offer) = self.take_offer(number)
            {
                let Grant {
                    framework,
                    resources,
                    ..
                } = &offer.grant;
                self.on_offer_response(id);
                let offer_outcome = OfferOutcome::Declined { refuse_for: refuse };
                self.record_offer_outcome(framework, &offer.agent, offer_outcome, 1, resources);
                let declined = Recovery::Declined {
                    refuse_for: refuse,
                    used_some: false,
                };
                self.allocator
                    .recover(self.out.now, &offer.agent, &offer.grant, declined);
                self.demand.on_room_freed(&offer.agent);
                self.offers.request_round_after_decline();
            }
        }
    }

    fn owns_offer(&self, id: &FrameworkId, number: u64) -> bool {
        self.offers
            .get(number)
            .is_some_and(|offer| offer.grant.framework == *id)
    }

    /// Removes the offers and sums their resources, if all are valid.
    fn combine_offers(
        &mut self,
        id: &FrameworkId,
        ids: &[mesos::OfferId],
    ) -> Result<AcceptedResources, String> {
        let mut numbers = Vec::with_capacity(ids.len());
        let mut first: Option<(&AgentId, &Role)> = None;
        for offer_id in ids {
            let name = truncated(&offer_id.value);
            let number = self.offers.parse_number(&offer_id.value);
            let offer = number
                .and_then(|number| self.offers.get(number))
                .filter(|offer| offer.grant.framework == *id);
            let (Some(number), Some(offer)) = (number, offer) else {
                return Err(format!(
                    "offer {name} is no longer outstanding; it may have been rescinded, so wait \
                     for the next offer"
                ));
            };
            if numbers.contains(&number) {
                return Err(format!(
                    "offer {name} is listed twice; remove the duplicate"
                ));
            }
            let (agent, role) = (&offer.agent, &offer.grant.role);
            let (first_agent, first_role) = *first.get_or_insert((agent, role));
            if first_agent != agent {
                return Err(format!(
                    "offer {name} is for agent {agent}, but another is for agent {first_agent}; \
                     accept offers from one agent at a time"
                ));
            }
            if first_role != role {
                return Err(format!(
                    "offer {name} is for role {role}, but another is for role {first_role}; \
                     accept offers for one role at a time"
                ));
            }
            numbers.push(number);
        }
        let Some((agent, role)) = first else {
            return Err("the call lists no offers; specify at least one".to_owned());
        };
        let (agent, role) = (agent.clone(), role.clone());
        let mut remaining = Resources::EMPTY;
        for number in numbers {
            if let Some(offer) = self.take_offer(number) {
                remaining.add(&offer.grant.resources);
            }
        }
        Ok(AcceptedResources::new(agent, role, remaining, ids.len()))
    }
}
