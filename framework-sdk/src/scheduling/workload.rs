//! The framework's side of scheduling, and the one loop that drives it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_proto::scheduler::call::Type as CallType;
use allotment_types::{AgentId, ExecutorId, FrameworkId, OfferId, Role, TaskId, Timestamp};

use super::calls::SchedulingCall;
use super::maintenance::{VacateReply, VacateRequest};
use super::offers::OfferSet;
use super::scheduler::{OfferFlow, OfferScheduler};
use super::statements::CollectedDemand;
use crate::api::{Event, ExecutorEvent, InverseOffer, Update};
use crate::demand::Waiting;
use crate::plan::Plan;

/// An event that a [`Workload`] receives after the scheduler has handled it.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum SchedulingEvent {
    /// The framework is subscribed, again or for the first time. Persist the id.
    Subscribed(FrameworkId),
    /// The connection has ended, for this reason.
    Disconnected(String),
    /// A task changed. Pass the update to [`OfferScheduler::acknowledge`], or to
    /// [`OfferScheduler::discard_orphan`] if the task is not yours.
    Update(Update),
    /// [`OfferScheduler::plan`] has changed in more than its earmarks.
    #[non_exhaustive]
    PlanChanged {
        /// The plan before.
        previous: Plan,
    },
    /// These agents take no more tasks: they are drained, retired or disconnected.
    AgentsWithdrawn(BTreeSet<AgentId>),
    /// The agent has left the cluster. Its tasks get their own updates.
    AgentLost(AgentId),
    /// An offer that was held is no longer valid.
    OfferLost(OfferId),
    /// [`OfferScheduler::vacating`] has changed for this agent.
    VacatingChanged(AgentId),
    /// The master does not permit this role; see [`OfferScheduler::role_refusal`].
    RoleRefused(Role),
    /// An executor sent a message or exited.
    #[non_exhaustive]
    Executor {
        /// Its agent.
        agent: AgentId,
        /// The executor.
        executor: ExecutorId,
        /// The event.
        event: ExecutorEvent,
    },
    /// A [movable](super::TaskBuilder::movable) task keeps other work waiting. Give it no new work,
    /// and end it when it is idle; see [`OfferScheduler::yield_request`].
    YieldRequested(TaskId),
}

/// A core that contains an [`OfferScheduler`]. See the [module](super) for an example.
///
/// Implement the required methods, and call [`Self::receive_plan`], [`Self::receive`] and
/// [`Self::finish_turn`].
pub trait Workload {
    /// The core's scheduler.
    fn scheduler(&mut self) -> &mut OfferScheduler;

    /// Lists the work that waits in the `stale` roles, each in its order. A role that is missing
    /// has none. You may add other roles, and stop at [`OfferScheduler::entries_needed`] entries.
    ///
    /// A role is stale after a subscription, a launch, a change of agents, and
    /// [`OfferScheduler::demand_changed`].
    fn waiting(&mut self, stale: &BTreeSet<Role>) -> BTreeMap<Role, Vec<Waiting>>;

    /// Launches waiting work on the offers. Those that it neither uses nor holds are declined.
    fn place(&mut self, offers: &mut OfferSet);

    /// The tasks that should be alive, with their agents, for reconciliation.
    fn tasks(&self) -> Vec<(TaskId, AgentId)>;

    /// Handles an event.
    fn on_event(&mut self, event: SchedulingEvent);

    /// The roles to keep although nothing waits in them, such as those of running tasks.
    fn roles(&self) -> BTreeSet<Role> {
        BTreeSet::new()
    }

    /// Whether a role needs offers for something other than tasks, such as destroying a volume.
    fn needs_offers(&self, _role: &Role) -> bool {
        false
    }

    /// Answers a request to leave an agent, and moves tasks if it is due.
    fn vacate(&mut self, _request: &VacateRequest) -> VacateReply {
        VacateReply::Decline
    }

    /// Takes the plan that precedes each subscription and each batch of offers.
    fn receive_plan(&mut self, plan: Plan)
    where
        Self: Sized,
    {
        receive_plan(self, plan);
    }

    /// Takes an event of the master. Offers wait for [`Self::place_offers`].
    fn receive(&mut self, now: Timestamp, event: Event)
    where
        Self: Sized,
    {
        receive(self, now, event);
    }

    /// Calls [`Self::place`] now, if there are new or held offers. [`Self::finish_turn`] does that
    /// for new offers and expired holds, so call this only to act on the result in the same turn.
    fn place_offers(&mut self, now: Timestamp)
    where
        Self: Sized,
    {
        place_offers(self, now);
    }

    /// Does everything that is due, and returns the calls for the master. Call it after each input
    /// or batch of inputs, and at [`OfferScheduler::next_deadline`].
    #[must_use]
    fn finish_turn(&mut self, now: Timestamp) -> Vec<SchedulingCall>
    where
        Self: Sized,
    {
        finish_turn(self, now)
    }

    /// Delivers the events that time has caused. [`Self::finish_turn`] does that too, so call this
    /// only to act on them in the same turn.
    fn advance_time(&mut self, now: Timestamp)
    where
        Self: Sized,
    {
        advance_time(self, now);
    }
}

fn receive_plan(workload: &mut dyn Workload, plan: Plan) {
    let scheduler = workload.scheduler();
    let previous = std::mem::replace(&mut scheduler.plan, plan);
    let plan = &scheduler.plan;
    let have_agents_changed = !Arc::ptr_eq(&previous.agents, &plan.agents);
    let have_reasons_changed = !Arc::ptr_eq(&previous.reasons, &plan.reasons);
    let is_changed = have_agents_changed
        || have_reasons_changed
        || !Arc::ptr_eq(&previous.configured_roles, &plan.configured_roles)
        || !Arc::ptr_eq(&previous.service_problems, &plan.service_problems);
    let mut yielding = Vec::new();
    if !Arc::ptr_eq(&previous.yield_requests, &plan.yield_requests) {
        let asked = plan.yield_requests.keys();
        yielding.extend(
            asked
                .filter(|task| !previous.yield_requests.contains_key(*task))
                .cloned(),
        );
    }
    // The plan before a subscription lists no agents, which does not mean that they were withdrawn.
    let mut withdrawn = BTreeSet::new();
    if have_agents_changed && scheduler.is_connected {
        let agents = previous.agents.keys();
        withdrawn.extend(
            agents
                .filter(|agent| !plan.agents.contains_key(*agent))
                .cloned(),
        );
        scheduler.all_demand_changed();
    }
    if have_reasons_changed {
        scheduler.statements.on_reasons(&scheduler.plan);
    }
    if is_changed {
        workload.on_event(SchedulingEvent::PlanChanged { previous });
    }
    if !withdrawn.is_empty() {
        workload.on_event(SchedulingEvent::AgentsWithdrawn(withdrawn));
    }
    for task in yielding {
        workload.on_event(SchedulingEvent::YieldRequested(task));
    }
}

fn receive(workload: &mut dyn Workload, now: Timestamp, event: Event) {
    let scheduler = workload.scheduler();
    scheduler.now = now;
    let is_reconnecting = matches!(event, Event::Disconnected { .. });
    let event = match event {
        Event::Subscribed { framework } => {
            scheduler.is_connected = true;
            scheduler.offer_flow = OfferFlow::Unknown;
            scheduler.roles.on_subscribed();
            scheduler.are_roles_stale = true;
            scheduler.statements.demands.reset();
            scheduler.all_demand_changed();
            scheduler.maintenance.on_subscribed(now);
            scheduler.reconciler.on_subscribed(now);
            drop_offers(workload, |_| true);
            SchedulingEvent::Subscribed(framework)
        }
        Event::Disconnected { reason } | Event::Error(reason) => {
            // The session then subscribes with offers suppressed. Otherwise a new leader would offer
            // whole agents before it has the statements by which it divides them.
            if is_reconnecting && scheduler.is_connected && scheduler.wants_offers() {
                scheduler.calls.push(SchedulingCall::Suppress);
            }
            scheduler.is_connected = false;
            drop_offers(workload, |_| true);
            SchedulingEvent::Disconnected(reason)
        }
        Event::Offers(offers) => return scheduler.add_offers(offers),
        Event::Rescinded(offer) => {
            // Its resources may have been refused while the rescind was on its way.
            scheduler.wake();
            return drop_offers(workload, |id| *id == offer);
        }
        Event::InverseOffers(requests) => {
            return (requests.into_iter())
                .for_each(|inverse_offer| on_inverse_offer(workload, inverse_offer));
        }
        Event::InverseRescinded(offer) => {
            let agent = scheduler.maintenance.agent_of(&offer);
            match agent.filter(|agent| scheduler.maintenance.forget(agent)) {
                Some(agent) => return on_vacating_changed(workload, agent),
                None => return,
            }
        }
        Event::Update(update) => {
            (scheduler.reconciler).on_update(&update, &mut scheduler.calls);
            SchedulingEvent::Update(update)
        }
        Event::AgentLost(agent) => {
            scheduler.maintenance.forget(&agent);
            SchedulingEvent::AgentLost(agent)
        }
        Event::Executor {
            agent,
            executor,
            news,
        } => SchedulingEvent::Executor {
            agent,
            executor,
            event: news,
        },
        Event::Rejected { call, message } => match CallType::from_str_name(&call) {
            Some(CallType::UpdateFramework) => match scheduler.roles.on_rejected(now, message) {
                Some(role) => SchedulingEvent::RoleRefused(role),
                None => return,
            },
            // The rejection does not identify the launch, but reconciliation does.
            Some(CallType::Accept) => return scheduler.reconciler.reconcile_launches(now),
            _ => return,
        },
    };
    workload.on_event(event);
}

fn drop_offers(workload: &mut dyn Workload, is_void: impl Fn(&OfferId) -> bool) {
    let scheduler = workload.scheduler();
    scheduler.declined.retain(|_, offers| {
        offers.retain(|id| !is_void(id));
        !offers.is_empty()
    });
    let dropped = scheduler
        .offers
        .0
        .extract_if(.., |open_offer| is_void(&open_offer.id));
    for offer in dropped.collect::<Vec<_>>() {
        workload.on_event(SchedulingEvent::OfferLost(offer.id.clone()));
    }
}

fn on_inverse_offer(workload: &mut dyn Workload, offer: InverseOffer) {
    let scheduler = workload.scheduler();
    let InverseOffer {
        id,
        agent,
        unavailability: window,
    } = offer;
    let due_at = scheduler.due_at(&agent, window);
    let before = scheduler.vacating(&agent);
    let request = VacateRequest {
        agent: agent.clone(),
        window,
        is_due: due_at <= scheduler.now,
    };
    let reply = workload.vacate(&request);
    let scheduler = workload.scheduler();
    if reply == VacateReply::Later {
        scheduler.maintenance.keep_open(request, Some(id), due_at);
    } else {
        scheduler.maintenance.forget(&agent);
        scheduler.answer_vacate(id, reply == VacateReply::Accept, due_at);
    }
    if scheduler.vacating(&agent) != before {
        on_vacating_changed(workload, agent);
    }
}

fn on_vacating_changed(workload: &mut dyn Workload, agent: AgentId) {
    let scheduler = workload.scheduler();
    scheduler.all_demand_changed();
    scheduler.wake();
    workload.on_event(SchedulingEvent::VacatingChanged(agent));
}

fn advance_time(workload: &mut dyn Workload, now: Timestamp) {
    let scheduler = workload.scheduler();
    scheduler.now = now;
    for agent in scheduler.maintenance.advance(now) {
        on_vacating_changed(workload, agent);
    }
}

fn place_offers(workload: &mut dyn Workload, now: Timestamp) {
    let scheduler = workload.scheduler();
    scheduler.now = now;
    let mut offers = scheduler.take_offers();
    if !offers.is_empty() {
        workload.place(&mut offers);
        workload.scheduler().answer_offers(offers);
    }
}

fn finish_turn(workload: &mut dyn Workload, now: Timestamp) -> Vec<SchedulingCall> {
    advance_time(workload, now);
    if workload.scheduler().has_offers_to_place(now) {
        place_offers(workload, now);
    }
    if workload.scheduler().is_connected {
        state_demand(workload, now);
        workload.scheduler().update_offer_flow();
        reconcile(workload, now);
    }
    workload.scheduler().take_calls()
}

/// Asks the workload for the waiting work in these roles, and records which of them want offers.
fn collect_demand(
    workload: &mut dyn Workload,
    roles: BTreeSet<Role>,
) -> BTreeMap<Role, CollectedDemand> {
    if roles.is_empty() {
        return BTreeMap::new();
    }
    let mut waiting = workload.waiting(&roles);
    for role in roles {
        waiting.entry(role).or_default();
    }
    let demand = waiting.into_iter().map(|(role, entries)| {
        let mut demand = CollectedDemand {
            entries,
            needs_offers: workload.needs_offers(&role),
        };
        let scheduler = workload.scheduler();
        scheduler
            .statements
            .record(scheduler.now, &role, &mut demand);
        scheduler.mix.set_waiting(&role, &demand.entries);
        (role, demand)
    });
    demand.collect()
}

/// Updates the subscription's roles, and sends a statement for each role whose demand has changed.
fn state_demand(workload: &mut dyn Workload, now: Timestamp) {
    let scheduler = workload.scheduler();
    if scheduler.statements.advance(now) {
        scheduler.wake();
    }
    if scheduler.statements.stale.is_empty()
        && !scheduler.are_roles_stale
        && !scheduler.roles.is_due(now)
    {
        return;
    }
    let stale = std::mem::take(&mut scheduler.statements.stale);
    let mut demand = collect_demand(workload, stale);
    if update_roles(workload, now) {
        // The master has dropped or rejected the statements of roles that it did not have.
        let scheduler = workload.scheduler();
        scheduler.statements.demands.reset();
        scheduler.wake();
        let roles = scheduler.roles.current().clone();
        demand = collect_demand(workload, roles);
    }
    let scheduler = workload.scheduler();
    for (role, waiting) in demand {
        if scheduler.roles.current().contains(&role) {
            let call = (scheduler.statements).statement_call(now, &scheduler.plan, &role, waiting);
            scheduler.calls.extend(call);
        }
    }
}

/// Subscribes to the roles that are needed. Returns whether they have changed.
fn update_roles(workload: &mut dyn Workload, now: Timestamp) -> bool {
    let scheduler = workload.scheduler();
    let is_needed = std::mem::take(&mut scheduler.are_roles_stale)
        || scheduler.roles.is_due(now)
        || (scheduler.statements.waiting_roles()).any(|role| scheduler.roles.is_missing(role));
    if !is_needed {
        return false;
    }
    let workload_roles = workload.roles();
    let scheduler = workload.scheduler();
    let wanted = scheduler
        .statements
        .waiting_roles()
        .cloned()
        .chain(workload_roles);
    let Some(roles) = scheduler.roles.update(now, wanted) else {
        return false;
    };
    scheduler.calls.push(SchedulingCall::SetRoles(roles));
    true
}

fn reconcile(workload: &mut dyn Workload, now: Timestamp) {
    if workload.scheduler().reconciler.is_full_due(now) {
        let tasks = workload.tasks();
        let scheduler = workload.scheduler();
        let interval = scheduler.options.reconcile_interval;
        (scheduler.reconciler).reconcile(now, tasks, interval, &mut scheduler.calls);
    }
    let scheduler = workload.scheduler();
    scheduler
        .reconciler
        .retry_overdue(now, &mut scheduler.calls);
}
