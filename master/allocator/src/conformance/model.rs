//! The suite's model: the state that a module must have, given its inputs.

use std::collections::{BTreeMap, BTreeSet};

use allotment_types::{AgentId, FrameworkId, ResourceValue, Resources, Role, Timestamp};

use super::world::{AllocatorCall, AllocatorResponse};
use crate::{
    AgentSpec, Allocation, Amounts, Demand, FrameworkSpec, Grant, Quota, Recovery, Unavailability,
};

/// A framework in one of its roles.
pub(super) type ModelClient = (FrameworkId, Role);

#[derive(Debug)]
pub(super) struct ConformanceFramework {
    pub(super) active: bool,
    pub(super) spec: FrameworkSpec,
}

#[derive(Debug)]
pub(super) struct ConformanceAgent {
    pub(super) active: bool,
    /// The agent with its current total; `used` is empty.
    pub(super) spec: AgentSpec,
    pub(super) held: BTreeMap<ModelClient, Resources>,
    pub(super) unavailability: Option<Unavailability>,
    /// The frameworks that were sent an inverse offer, and when each may be sent another. `None`
    /// means unanswered.
    pub(super) inverse_offers: BTreeMap<FrameworkId, Option<Timestamp>>,
}

#[derive(Debug, Clone)]
pub(super) struct ModelFilter {
    pub(super) client: ModelClient,
    pub(super) agent: AgentId,
    pub(super) refused: Resources,
    pub(super) until: Timestamp,
}

/// A module may drop filters beyond this many per client and agent. The model does the same.
const FILTERS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct ConformanceModel {
    pub(super) frameworks: BTreeMap<FrameworkId, ConformanceFramework>,
    pub(super) agents: BTreeMap<AgentId, ConformanceAgent>,
    pub(super) filters: Vec<ModelFilter>,
    /// The demands, with their remaining counts.
    pub(super) demands: BTreeMap<ModelClient, Demand>,
    pub(super) quotas: BTreeMap<Role, Quota>,
    pub(super) paused: bool,
    last_allocations: Vec<Allocation>,
    /// The last call ended before its round did.
    pub(super) unfinished: bool,
    /// The time of the last round, if no input has arrived since.
    pub(super) quiet_since: Option<Timestamp>,
}

impl ConformanceAgent {
    pub(super) fn free(&self) -> Resources {
        let mut free = self.spec.total.clone();
        for held in self.held.values() {
            free.subtract(&held.filter(|_, lot| !lot.is_shared()));
        }
        free
    }

    pub(super) fn hold(&mut self, client: ModelClient, resources: &Resources) {
        if !resources.is_empty() {
            self.held.entry(client).or_default().add(resources);
        }
    }

    fn release(&mut self, client: &ModelClient, resources: &Resources) -> Resources {
        let Some(held) = self.held.get_mut(client) else {
            return Resources::EMPTY;
        };
        let released = intersection(held, resources);
        held.subtract(&released);
        if held.is_empty() {
            self.held.remove(client);
        }
        released
    }
}

pub(super) fn intersection(a: &Resources, b: &Resources) -> Resources {
    a.minus(&a.minus(b))
}

impl ConformanceModel {
    pub(super) fn agents(&self) -> impl Iterator<Item = &AgentId> {
        self.agents.keys()
    }

    pub(super) fn last_round(&self) -> &[Allocation] {
        &self.last_allocations
    }

    /// All allocations on all agents.
    pub(super) fn all_held(&self) -> Vec<(AgentId, Grant)> {
        let agents = self.agents.iter();
        let held = agents.flat_map(|(id, agent)| agent.held.iter().map(move |held| (id, held)));
        held.map(|(id, ((framework, role), resources))| {
            let grant = Grant {
                framework: framework.clone(),
                role: role.clone(),
                resources: resources.clone(),
            };
            (id.clone(), grant)
        })
        .collect()
    }

    pub(super) fn held_on(&self, agent: &AgentId) -> Vec<(ModelClient, Resources)> {
        let agent = self.agents.get(agent);
        let held = agent.into_iter().flat_map(|agent| agent.held.clone());
        held.collect()
    }

    pub(super) fn free_on(&self, agent: &AgentId) -> Option<Resources> {
        self.agents.get(agent).map(ConformanceAgent::free)
    }

    /// The unanswered inverse offers.
    pub(super) fn unanswered_inverse_offers(&self) -> Vec<(AgentId, FrameworkId)> {
        let agents = self.agents.iter();
        agents
            .flat_map(|(id, agent)| {
                let waiting = agent
                    .inverse_offers
                    .iter()
                    .filter(|(_, retry_at)| retry_at.is_none());
                waiting.map(move |(framework, _)| (id.clone(), framework.clone()))
            })
            .collect()
    }

    /// Whether a conversion would change a shared volume that another client holds.
    pub(super) fn conflicts_with_shared_volume(
        &self,
        agent: &AgentId,
        holder: Option<&ModelClient>,
        from: &Resources,
    ) -> bool {
        let Some(agent) = self.agents.get(agent) else {
            return false;
        };
        // A new volume with the id of one that is shared already, or only some of its copies.
        let made_before = agent.spec.total.iter().any(|(_, lot, _)| lot.is_shared())
            && from.iter().any(|(_, lot, _)| lot.volume().is_none());
        let others = agent
            .held
            .iter()
            .filter(|(client, _)| Some(*client) != holder);
        let shared = from.filter(|_, lot| lot.is_shared());
        let with_others = shared.iter().any(|(name, lot, _)| {
            let mut others = others.clone();
            others.any(|(_, held)| held.get(name, lot).is_some())
        });
        made_before || with_others || !agent.spec.total.contains(&shared)
    }

    /// The amounts charged to a role's quota, by resource name.
    pub(super) fn consumed(&self, role: &Role) -> Amounts {
        let below = |other: &Role| other == role || role.is_ancestor_of(other);
        let mut consumed = Amounts::new();
        let mut add = |resources: &Resources| {
            for (name, amount) in resources.scalars() {
                let sum = consumed.entry(name.clone()).or_default();
                *sum = sum.saturating_add(amount);
            }
        };
        for agent in self.agents.values() {
            add(&agent
                .spec
                .total
                .filter(|_, lot| lot.reserved_for().is_some_and(below) && !lot.is_revocable()));
            for (_, held) in agent.held.iter().filter(|((_, role), _)| below(role)) {
                add(&held.filter(|_, lot| lot.reservations().is_empty() && !lot.is_revocable()));
            }
        }
        consumed
    }

    pub(super) fn accepts_offers(&self, (framework, role): &ModelClient) -> bool {
        let framework = self.frameworks.get(framework);
        framework.is_some_and(|f| {
            f.active && f.spec.roles.get(role).is_some_and(|spec| !spec.suppressed)
        })
    }

    /// Applies an input and the module's response to the model.
    pub(super) fn record(&mut self, fact: &AllocatorCall, response: &AllocatorResponse) {
        self.quiet_since = None;
        match fact {
            AllocatorCall::AddFramework(id, spec) => self.add_framework(id, spec),
            AllocatorCall::DeactivateFramework(id) => {
                if let Some(framework) = self.frameworks.get_mut(id) {
                    framework.active = false;
                    self.remove_filters(|(framework, _)| framework == id);
                    self.demands.retain(|(framework, _), _| framework != id);
                }
            }
            AllocatorCall::RemoveFramework(id) => {
                self.frameworks.remove(id);
                self.remove_filters(|(framework, _)| framework == id);
                self.demands.retain(|(framework, _), _| framework != id);
                for agent in self.agents.values_mut() {
                    agent.held.retain(|(framework, _), _| framework != id);
                    agent.inverse_offers.remove(id);
                }
            }
            AllocatorCall::AddAgent(id, spec) => self.add_agent(id, spec),
            AllocatorCall::SetAgentActive(id, active) => {
                if let Some(agent) = self.agents.get_mut(id) {
                    agent.active = *active;
                }
            }
            AllocatorCall::SetUnavailability(id, unavailability) => {
                if let Some(agent) = self.agents.get_mut(id)
                    && agent.unavailability != *unavailability
                {
                    agent.unavailability = *unavailability;
                    agent.inverse_offers.clear();
                }
            }
            AllocatorCall::AnswerInverse(agent, framework, until) => {
                if let Some(agent) = self.agents.get_mut(agent)
                    && agent.inverse_offers.remove(framework).is_some()
                    && let Some(until) = until
                {
                    agent.inverse_offers.insert(framework.clone(), Some(*until));
                }
            }
            AllocatorCall::RemoveAgent(id) => {
                self.agents.remove(id);
                self.filters.retain(|filter| filter.agent != *id);
            }
            AllocatorCall::Recover(now, agent, grant, recovery) => {
                self.recover(*now, agent, grant, *recovery);
            }
            AllocatorCall::Convert {
                agent,
                holder,
                from,
                to,
            } => {
                if *response == AllocatorResponse::Converted(Ok(()))
                    && let Some(agent) = self.agents.get_mut(agent)
                {
                    agent.spec.total = agent.spec.total.minus(from).plus(to);
                    if let Some(client) = holder {
                        agent.release(client, from);
                        agent.hold(client.clone(), to);
                    }
                }
            }
            AllocatorCall::Suppress(id, roles) => self.set_suppressed(id, roles, true),
            AllocatorCall::Revive(id, roles) => {
                self.set_suppressed(id, roles, false);
                self.remove_filters(|(framework, role)| {
                    framework == id && (roles.is_empty() || roles.contains(role))
                });
            }
            AllocatorCall::SetDemand(id, role, demand) => {
                self.set_demand(id, role, demand.as_ref())
            }
            // Pending tasks only affect accumulations, so they cannot make an offer violate an
            // invariant.
            AllocatorCall::SetPending(..) => {}
            AllocatorCall::SetWeight(..) => {}
            AllocatorCall::SetQuota(role, quota) => {
                if *quota == Quota::default() {
                    self.quotas.remove(role);
                } else {
                    self.quotas.insert(role.clone(), quota.clone());
                }
            }
            AllocatorCall::Pause => self.paused = true,
            AllocatorCall::Resume => self.paused = false,
            AllocatorCall::Allocate(now) => self.record_round(*now, response),
        }
    }

    fn add_framework(&mut self, id: &FrameworkId, spec: &FrameworkSpec) {
        let before = self.frameworks.get(id).map(|f| f.spec.roles.clone());
        let before = before.unwrap_or_default();
        self.remove_filters(|(framework, role)| {
            let was_suppressed = before.get(role).is_some_and(|spec| spec.suppressed);
            let stays = spec.roles.get(role);
            framework == id && stays.is_none_or(|spec| was_suppressed && !spec.suppressed)
        });
        self.demands
            .retain(|(framework, role), _| framework != id || spec.roles.contains_key(role));
        let framework = ConformanceFramework {
            active: true,
            spec: spec.clone(),
        };
        self.frameworks.insert(id.clone(), framework);
    }

    /// Removes the filters of the matching clients.
    fn remove_filters(&mut self, of: impl Fn(&ModelClient) -> bool) {
        self.filters.retain(|filter| !of(&filter.client));
    }

    fn add_agent(&mut self, id: &AgentId, spec: &AgentSpec) {
        self.filters.retain(|filter| filter.agent != *id);
        let mut agent = ConformanceAgent {
            active: true,
            spec: AgentSpec {
                used: Vec::new(),
                ..spec.clone()
            },
            held: BTreeMap::new(),
            unavailability: None,
            inverse_offers: BTreeMap::new(),
        };
        for grant in &spec.used {
            let total = &spec.total;
            let mut available = intersection(
                &agent.free(),
                &grant.resources.filter(|_, lot| !lot.is_shared()),
            );
            let copies = |name: &_, lot: &_| total.get(name, lot).is_some();
            let shared = grant.resources.filter(|_, lot| lot.is_shared());
            available.add(&shared.filter(copies));
            agent.hold((grant.framework.clone(), grant.role.clone()), &available);
        }
        self.agents.insert(id.clone(), agent);
    }

    fn recover(&mut self, now: Timestamp, id: &AgentId, grant: &Grant, recovery: Recovery) {
        let client = (grant.framework.clone(), grant.role.clone());
        let Some(agent) = self.agents.get_mut(id) else {
            return;
        };
        let refused = agent.release(&client, &grant.resources);
        let subscribed = self
            .frameworks
            .get(&client.0)
            .is_some_and(|f| f.active && f.spec.roles.contains_key(&client.1));
        if let Recovery::Declined { refuse_for, .. } = recovery
            && !refuse_for.is_zero()
            && !refused.is_empty()
            && subscribed
        {
            self.filters.push(ModelFilter {
                client: client.clone(),
                agent: id.clone(),
                refused,
                until: now + refuse_for,
            });
            let is_matching = |f: &ModelFilter| f.client == client && f.agent == *id;
            let same = self.filters.iter().filter(|f| is_matching(f));
            let soonest = same.clone().map(|f| f.until).min();
            if same.count() > FILTERS_MAX {
                let at = self
                    .filters
                    .iter()
                    .position(|f| is_matching(f) && Some(f.until) == soonest);
                at.map(|at| self.filters.remove(at));
            }
        }
    }

    fn set_suppressed(&mut self, id: &FrameworkId, roles: &BTreeSet<Role>, suppressed: bool) {
        let Some(framework) = self.frameworks.get_mut(id) else {
            return;
        };
        for (role, spec) in &mut framework.spec.roles {
            if roles.is_empty() || roles.contains(role) {
                spec.suppressed = suppressed;
            }
        }
    }

    fn set_demand(&mut self, id: &FrameworkId, role: &Role, demand: Option<&Demand>) {
        let framework = self.frameworks.get(id);
        if !framework.is_some_and(|f| f.active && f.spec.roles.contains_key(role)) {
            return;
        }
        let client = (id.clone(), role.clone());
        match demand {
            Some(demand) => {
                self.demands.insert(client, demand.clone());
            }
            None => {
                self.demands.remove(&client);
            }
        }
    }

    fn record_round(&mut self, now: Timestamp, response: &AllocatorResponse) {
        self.filters.retain(|filter| now < filter.until);
        let AllocatorResponse::Decided(round) = response else {
            return;
        };
        self.unfinished = round.unfinished;
        self.quiet_since = (!round.unfinished).then_some(now);
        for allocation in &round.allocations {
            let client = (allocation.framework.clone(), allocation.role.clone());
            if let Some(demand) = self.demands.get_mut(&client) {
                let bundles = bundles_of(&allocation.resources, &demand.bundle);
                demand.count = demand.count.saturating_sub(bundles.unwrap_or(0));
            }
            if let Some(agent) = self.agents.get_mut(&allocation.agent) {
                agent.hold(client, &allocation.resources);
            }
        }
        for inverse in &round.inverse {
            if let Some(agent) = self.agents.get_mut(&inverse.agent) {
                agent.inverse_offers.insert(inverse.framework.clone(), None);
            }
        }
        self.last_allocations.clone_from(&round.allocations);
    }
}

/// The number of bundles in `resources`, if they consist of whole bundles only.
pub(super) fn bundles_of(resources: &Resources, bundle: &Amounts) -> Option<u32> {
    let mut sums: BTreeMap<&str, u64> = BTreeMap::new();
    for (name, _, value) in resources.iter() {
        *sums.entry(name.as_str()).or_default() += match value {
            ResourceValue::Scalar(amount) => amount.thousandths(),
            ResourceValue::Ranges(ranges) => ranges.count().saturating_mul(1000),
            ResourceValue::Set(_) => return None,
        };
    }
    let requested = bundle.iter().filter(|(_, each)| !each.is_zero());
    let requested: BTreeMap<&str, u64> = requested
        .map(|(n, each)| (n.as_str(), each.thousandths()))
        .collect();
    let (first, each) = requested.iter().next()?;
    let bundles = sums.get(first)? / each;
    let product = |each: &u64| each.checked_mul(bundles);
    let is_complete = sums.len() == requested.len()
        && sums
            .iter()
            .all(|(name, sum)| requested.get(name).and_then(product) == Some(*sum));
    u32::try_from(bundles).ok().filter(|_| is_complete)
}
