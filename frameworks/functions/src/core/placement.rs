//! The workers that are wanted, as a workload of the SDK's scheduler.

use std::collections::{BTreeMap, BTreeSet};

use allotment_framework_sdk::ExecutorEvent;
use allotment_framework_sdk::proto::features::WRAPPER;
use allotment_framework_sdk::proto::internal::features::USER_CACHES;
use allotment_framework_sdk::proto::pools::is_model;
use allotment_framework_sdk::scheduling::{
    AgentGroup, OfferScheduler, OfferSet, OpenOffer, SchedulingEvent, Shape, VacateReply,
    VacateRequest, Waiting, Workload,
};
use allotment_framework_sdk::{AgentId, Offer, Role, TaskId};
use allotment_routes::internal::publisher::is_for_routes;

use super::function::FunctionState;
use super::{FRAMEWORK_KEY, FunctionsCore, FunctionsSharedState};

impl FunctionsSharedState {
    /// Records a function's current demand for workers. `before` is its previous demand.
    pub(super) fn on_wanted(&mut self, function: &FunctionState, before: usize) {
        let names = self.wanting.entry(function.role.clone()).or_default();
        if function.scaling.wanted == 0 {
            names.remove(function.name());
        } else if before == 0 {
            names.insert(function.name().to_owned());
            self.scheduler.wake();
        }
        if names.is_empty() {
            self.wanting.remove(&function.role);
        }
        self.scheduler.demand_changed(&function.role);
    }
}

impl FunctionState {
    fn is_new_enough(&self, agent: &Offer) -> bool {
        agent.has_feature(WRAPPER)
            && (!self.definition().needs_user_cache() || agent.has_feature(USER_CACHES))
    }

    /// The running agents that are new enough for its workers.
    pub(super) fn capable_agents<'a>(
        &'a self,
        shared: &'a FunctionsSharedState,
    ) -> impl Iterator<Item = &'a Offer> {
        let agents = shared.scheduler.plan().agents.values().map(|it| &**it);
        agents.filter(|it| !is_model(it.agent.as_str()) && self.is_new_enough(it))
    }

    fn may_use(&self, agent: &Offer) -> bool {
        let mut host_user = self.stored.host_user.iter();
        self.is_new_enough(agent)
            && self.filter.accepts(agent)
            && host_user.all(|user| agent.accepts_user(user))
            && !self.start_failures.agents.contains(&agent.agent)
    }

    /// Whether a worker could run on an agent where none has failed to start.
    pub(super) fn has_untried_agent(&self, shared: &FunctionsSharedState) -> bool {
        let needed = self.resources();
        self.capable_agents(shared).any(|agent| {
            self.may_use(agent)
                && needed
                    .scalars()
                    .all(|(name, amount)| agent.resources.scalar(name) >= amount)
        })
    }
}

impl Workload for FunctionsCore {
    fn scheduler(&mut self) -> &mut OfferScheduler {
        &mut self.shared.scheduler
    }

    fn waiting(&mut self, stale: &BTreeSet<Role>) -> BTreeMap<Role, Vec<Waiting>> {
        let entries = stale.iter().map(|role| (role.clone(), self.entries(role)));
        entries.collect()
    }

    fn place(&mut self, offers: &mut OfferSet) {
        // The first function in line decides which of a role's offers is filled first.
        let mut requests = BTreeMap::new();
        let costs = offers.iter().map(|offer| {
            let request = requests.entry(offer.role.clone()).or_insert_with(|| {
                let line = self.functions_in_order(&offer.role);
                line.first().map(|function| function.resources())
            });
            let cost = request.as_ref().map(|it| offer.packing_cost(it));
            (offer.id.clone(), cost)
        });
        let costs: BTreeMap<_, _> = costs.collect();
        offers.rank_by(|a, b| costs.get(&a.id).cmp(&costs.get(&b.id)));
        offers.fill(|offer| self.launch_next(offer).is_some());
    }

    fn tasks(&self) -> Vec<(TaskId, AgentId)> {
        let workers = self.functions.values().flat_map(|it| &it.workers);
        let tasks = workers.map(|(task, worker)| (task.clone(), worker.agent.clone()));
        tasks.collect()
    }

    fn on_event(&mut self, event: SchedulingEvent) {
        match event {
            SchedulingEvent::Subscribed(id) => {
                self.publisher.on_subscribed();
                if self.framework.as_ref() != Some(&id) {
                    self.shared.put(FRAMEWORK_KEY.to_owned(), &id);
                    self.framework = Some(id);
                }
            }
            SchedulingEvent::Disconnected(_) => self.publisher.on_disconnected(),
            SchedulingEvent::Executor {
                agent,
                executor,
                event: ExecutorEvent::Message(data),
                ..
            } if is_for_routes(agent.as_str(), executor.as_str()) => self.on_route_status(&data),
            SchedulingEvent::Update(update) => self.on_update(&update),
            SchedulingEvent::YieldRequested(task) => self.on_yield_requested(&task),
            SchedulingEvent::AgentsWithdrawn(agents) => {
                self.leave(|worker| agents.contains(&worker.agent));
            }
            _ => {}
        }
    }

    fn roles(&self) -> BTreeSet<Role> {
        self.roles.keys().cloned().collect()
    }

    fn vacate(&mut self, request: &VacateRequest) -> VacateReply {
        if request.is_due {
            self.leave(|worker| worker.agent == request.agent);
        }
        VacateReply::Accept
    }
}

impl FunctionsCore {
    /// The functions that want workers in a role: those with the fewest first, then by their wait.
    fn functions_in_order(&self, role: &Role) -> Vec<&FunctionState> {
        let names = self.shared.wanting.get(role).into_iter().flatten();
        let functions = names.filter_map(|name| self.functions.get(name));
        let mut line: Vec<_> = functions
            .filter(|function| function.scaling.wanted > 0)
            .collect();
        line.sort_by_key(|function| (function.workers.len(), function.scaling.wanted_since));
        line
    }

    fn entries(&self, role: &Role) -> Vec<Waiting> {
        let scheduler = &self.shared.scheduler;
        let (line, agents) = (self.functions_in_order(role), &scheduler.plan().agents);
        let has_limited_agents = !line.is_empty()
            && agents
                .values()
                .any(|agent| !agent.has_feature(WRAPPER) || agent.is_single_user());
        let entries = line
            .iter()
            .take(scheduler.entries_needed())
            .map(|function| {
                let mut shape = Shape::new(function.resources());
                let is_selective =
                    !function.filter.is_empty() || function.definition().needs_user_cache();
                if has_limited_agents
                    || !function.start_failures.agents.is_empty()
                    || is_selective && agents.values().any(|it| !function.may_use(it))
                {
                    let usable = agents.iter().filter(|(_, agent)| function.may_use(agent));
                    shape.eligible = Some(AgentGroup::only(usable.map(|(id, _)| id.clone())));
                }
                let mut entry = Waiting::new(function.name(), vec![shape], function.scaling.wanted);
                entry.ahead = (line.len() > 1).then_some(1);
                entry.priority = function.priority();
                if entry.priority > 0 {
                    entry.count = 1;
                }
                entry
            });
        entries.collect()
    }

    /// Launches a worker of the first function in line that fits.
    fn launch_next(&mut self, offer: &mut OpenOffer) -> Option<()> {
        let fitting = self
            .functions_in_order(&offer.role)
            .into_iter()
            .find(|function| {
                !offer.is_leaving()
                    && offer.allows(function.name())
                    && function.may_use(offer)
                    && offer.has_room(&Shape::new(function.resources()))
            });
        let name = fitting?.name().to_owned();
        let (function, shared) = self.touch(&name)?;
        function.launch(offer, shared)?;
        shared.on_wanted(function, 1);
        Some(())
    }
}
