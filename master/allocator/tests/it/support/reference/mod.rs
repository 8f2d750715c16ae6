//! A slow, obviously correct reimplementation of the module `drf`, written only from
//! `docs/design/allocation.md`.
//!
//! It has no indexes, caches or change tracking; every query scans plain lists.
//!
//! - this file: the inputs, and the state that each one clears.
//! - [`round`]: a round, and the resources of an agent that a client may be granted.
//! - [`order`]: shares and the order of clients.
//! - [`quota`]: consumption, limits, headroom.
//! - [`accumulation`]: resources set aside for tasks that need more than is freed at one time.
//! - [`sizes`]: the task sizes that clients wait for.
//! - [`ratio`]: ratios that no amount or weight can overflow.

mod accumulation;
mod order;
mod quota;
mod ratio;
mod round;
mod sizes;

use std::collections::{BTreeMap, BTreeSet};

use allotment_allocator::{
    Accumulation, AgentSpec, Allocator, AllocatorSettings, Amounts, Capabilities, ConvertError,
    Demand, FrameworkSpec, Grant, PendingTasks, Quota, Recovery, RoleSpec, Round, Share,
    Unavailability, Unoffered,
};
use allotment_types::{AgentId, FrameworkId, ResourceName, Resources, Role, Timestamp};

use self::accumulation::ReferenceAccumulation;

/// A framework in one of its roles.
pub(crate) type ReferenceClient = (FrameworkId, Role);

/// The maximum number of declined bundles remembered per client.
const DECLINED_MAX: usize = 16;

/// The maximum number of filters per client and agent.
const FILTERS_MAX: usize = 16;

#[derive(Debug, Clone, Default)]
struct ReferenceSubscription {
    spec: RoleSpec,
    /// Its `count` is the remaining number of bundles.
    demand: Option<Demand>,
    pending: Option<Vec<PendingTasks>>,
    inferred_sizes: sizes::ReferenceInferredSizes,
    grants: u64,
    /// The number of consecutive unused offers.
    decline_streak: u32,
    counted_since_round: bool,
    /// The bundles declined in this streak, oldest first, each with the end of its
    /// deprioritisation.
    declined: Vec<(BTreeMap<ResourceName, u128>, Timestamp)>,
    cooldown_until: Option<Timestamp>,
}

impl ReferenceSubscription {
    /// Resets the decline streak, which ends the deprioritisation.
    fn reset_decline_streak(&mut self) {
        self.decline_streak = 0;
        self.declined.clear();
    }

    fn record_declined(&mut self, released: BTreeMap<ResourceName, u128>, until: Timestamp) {
        let covered =
            |(bundle, end): &(_, Timestamp)| until <= *end && contains_amounts(bundle, &released);
        if released.is_empty() || self.declined.iter().any(covered) {
            return;
        }
        self.declined
            .retain(|(bundle, end)| until < *end || !contains_amounts(&released, bundle));
        self.declined.push((released, until));
        if self.declined.len() > DECLINED_MAX {
            let ends = self.declined.iter().map(|(_, end)| *end);
            let first = ends.enumerate().min_by_key(|(at, end)| (*end, *at));
            self.declined.remove(first.expect("there are some").0);
        }
    }
}

#[derive(Debug, Clone, Default)]
struct ReferenceFramework {
    active: bool,
    capabilities: Capabilities,
    clients: BTreeMap<Role, ReferenceSubscription>,
}

#[derive(Debug, Clone)]
struct ReferenceAgent {
    id: AgentId,
    registration: u64,
    active: bool,
    /// Its `used` is empty; `held` tracks the allocations.
    spec: AgentSpec,
    held: BTreeMap<ReferenceClient, Resources>,
    /// The earliest time for a new accumulation, and the number of consecutive ones that timed out
    /// here.
    accumulation_backoff: (Timestamp, u32),
    /// The client and size of the last granted accumulation, until that client responds.
    granted_accumulation: Option<(ReferenceClient, Amounts)>,
    unavailability: Option<Unavailability>,
    /// The frameworks that were sent an inverse offer, and when each may be sent another. `None`
    /// means unanswered.
    inverse_offers: BTreeMap<FrameworkId, Option<Timestamp>>,
}

impl ReferenceAgent {
    fn free(&self) -> Resources {
        let mut free = self.spec.total.clone();
        for held in self.held.values() {
            free.subtract(&held.filter(|_, lot| !lot.is_shared()));
        }
        free
    }

    fn hold(&mut self, client: &ReferenceClient, resources: &Resources) {
        if !resources.is_empty() {
            self.held.entry(client.clone()).or_default().add(resources);
        }
    }

    /// Releases the part of `resources` that the client holds, and returns it.
    fn release(&mut self, client: &ReferenceClient, resources: &Resources) -> Resources {
        let Some(held) = self.held.get_mut(client) else {
            return Resources::EMPTY;
        };
        let released = intersection(held, resources);
        held.subtract(&released);
        self.held.retain(|_, held| !held.is_empty());
        released
    }
}

/// Whether there is as much of everything in `all` as in `some`.
fn contains_amounts(
    all: &BTreeMap<ResourceName, u128>,
    some: &BTreeMap<ResourceName, u128>,
) -> bool {
    some.iter()
        .all(|(name, amount)| all.get(name).is_some_and(|most| most >= amount))
}

/// The scalars by name over all lots that are not shared.
fn scalars(resources: &Resources) -> BTreeMap<ResourceName, u128> {
    let mut sums = BTreeMap::new();
    for (name, amount) in resources.filter(|_, lot| !lot.is_shared()).scalars() {
        *sums.entry(name.clone()).or_default() += u128::from(amount.thousandths());
    }
    sums
}

fn intersection(a: &Resources, b: &Resources) -> Resources {
    a.minus(&a.minus(b))
}

#[derive(Debug, Clone)]
struct ReferenceFilter {
    client: ReferenceClient,
    agent: AgentId,
    refused: Resources,
    until: Timestamp,
}

/// The grants that a role has received since its node was created.
#[derive(Debug, Clone, Copy, Default)]
struct ReferenceRoleNode {
    subtree: u64,
    itself: u64,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct ReferenceAllocator {
    settings: AllocatorSettings,
    frameworks: BTreeMap<FrameworkId, ReferenceFramework>,
    /// By registration.
    agents: Vec<ReferenceAgent>,
    registrations: u64,
    /// The registration number after that of the most recently granted agent.
    next_registration: u64,
    rounds: u64,
    paused: bool,
    /// In the order in which they were set.
    filters: Vec<ReferenceFilter>,
    weights: BTreeMap<Role, u64>,
    quotas: BTreeMap<Role, Quota>,
    nodes: BTreeMap<Role, ReferenceRoleNode>,
    accumulations: Vec<ReferenceAccumulation>,
    /// The accumulation under review, with its index in `accumulations`.
    under_review: Option<(usize, ReferenceAccumulation)>,
}

impl ReferenceAllocator {
    pub(crate) fn new(settings: AllocatorSettings) -> Self {
        Self {
            settings,
            ..Self::default()
        }
    }

    fn client(&self, (framework, role): &ReferenceClient) -> Option<&ReferenceSubscription> {
        self.frameworks.get(framework)?.clients.get(role)
    }

    fn client_mut(
        &mut self,
        (framework, role): &ReferenceClient,
    ) -> Option<&mut ReferenceSubscription> {
        self.frameworks.get_mut(framework)?.clients.get_mut(role)
    }

    /// The client, if its framework is active and subscribed to the role.
    fn active_client_mut(
        &mut self,
        client: &ReferenceClient,
    ) -> Option<&mut ReferenceSubscription> {
        let active = self.frameworks.get(&client.0).is_some_and(|f| f.active);
        self.client_mut(client).filter(|_| active)
    }

    fn accepts_offers(&self, client: &ReferenceClient) -> bool {
        let active = self.frameworks.get(&client.0).is_some_and(|f| f.active);
        active
            && self.client(client).is_some_and(|state| {
                !state.spec.suppressed && state.demand.as_ref().is_none_or(|d| d.count > 0)
            })
    }

    /// All subscribed clients.
    fn clients(&self) -> Vec<ReferenceClient> {
        let frameworks = self.frameworks.iter();
        frameworks
            .flat_map(|(id, f)| f.clients.keys().map(|role| (id.clone(), role.clone())))
            .collect()
    }

    fn agent_mut(&mut self, id: &AgentId) -> Option<&mut ReferenceAgent> {
        self.agents.iter_mut().find(|agent| agent.id == *id)
    }

    /// Updates the derived state after any input: role tree nodes and accumulations.
    fn update_derived_state(&mut self) {
        let held = self.agents.iter().flat_map(|agent| agent.held.keys());
        let referring: BTreeSet<Role> = self
            .clients()
            .into_iter()
            .map(|(_, role)| role)
            .chain(held.map(|(_, role)| role.clone()))
            .chain(self.weights.keys().cloned())
            .chain(self.quotas.keys().cloned())
            .collect();
        let existing: BTreeSet<Role> = referring.iter().flat_map(Role::path).collect();
        self.nodes.retain(|role, _| existing.contains(role));
        for role in existing {
            self.nodes.entry(role).or_default();
        }
        self.end_accumulations();
    }

    /// `roles`, or all of the framework's when there are none.
    fn selected_roles(&self, framework: &FrameworkId, roles: &BTreeSet<Role>) -> BTreeSet<Role> {
        match self.frameworks.get(framework) {
            Some(framework) if roles.is_empty() => framework.clients.keys().cloned().collect(),
            _ => roles.clone(),
        }
    }

    fn on_unused_offer(&mut self, now: Timestamp, client: &ReferenceClient, released: &Resources) {
        let until = now + self.settings.aside_for;
        let Some(state) = self.active_client_mut(client) else {
            return;
        };
        state.record_declined(scalars(released), until);
        if !state.counted_since_round {
            state.counted_since_round = true;
            state.decline_streak += 1;
        }
    }

    fn on_used_offer(&mut self, client: &ReferenceClient) {
        if let Some(state) = self.client_mut(client) {
            state.reset_decline_streak();
        }
    }

    fn set_filter(&mut self, filter: ReferenceFilter) {
        let (client, agent) = (filter.client.clone(), filter.agent.clone());
        self.filters.push(filter);
        let of_pair = |f: &ReferenceFilter| f.client == client && f.agent == agent;
        let ours = self.filters.iter().filter(|f| of_pair(f));
        if ours.clone().count() > FILTERS_MAX
            && let Some(soonest) = ours.map(|f| f.until).min()
            && let Some(at) = self
                .filters
                .iter()
                .position(|f| of_pair(f) && f.until == soonest)
        {
            self.filters.remove(at);
        }
    }
}

impl Allocator for ReferenceAllocator {
    fn add_framework(&mut self, id: &FrameworkId, spec: FrameworkSpec) {
        let framework = self.frameworks.entry(id.clone()).or_default();
        framework.active = true;
        framework.capabilities = spec.capabilities;
        framework
            .clients
            .retain(|role, _| spec.roles.contains_key(role));
        let mut revived = BTreeSet::new();
        for (role, spec) in &spec.roles {
            let state = framework.clients.entry(role.clone()).or_default();
            if state.spec.suppressed && !spec.suppressed {
                revived.insert(role.clone());
            }
            state.spec = spec.clone();
            state.reset_decline_streak();
        }
        self.filters.retain(|filter| {
            let (framework, role) = &filter.client;
            framework != id || (spec.roles.contains_key(role) && !revived.contains(role))
        });
        self.update_derived_state();
    }

    fn deactivate_framework(&mut self, id: &FrameworkId) {
        let Some(framework) = self.frameworks.get_mut(id) else {
            return;
        };
        framework.active = false;
        for state in framework.clients.values_mut() {
            state.demand = None;
            state.pending = None;
            state.reset_decline_streak();
        }
        self.filters.retain(|filter| filter.client.0 != *id);
        self.update_derived_state();
    }

    fn remove_framework(&mut self, id: &FrameworkId) {
        self.frameworks.remove(id);
        self.filters.retain(|filter| filter.client.0 != *id);
        for agent in &mut self.agents {
            agent.held.retain(|(framework, _), _| framework != id);
            agent.inverse_offers.remove(id);
        }
        self.update_derived_state();
    }

    fn add_agent(&mut self, id: &AgentId, mut spec: AgentSpec) {
        self.forget_agent(id);
        let used = std::mem::take(&mut spec.used);
        let mut agent = ReferenceAgent {
            id: id.clone(),
            registration: self.registrations,
            active: true,
            spec,
            held: BTreeMap::new(),
            accumulation_backoff: (Timestamp::ZERO, 0),
            granted_accumulation: None,
            unavailability: None,
            inverse_offers: BTreeMap::new(),
        };
        self.registrations += 1;
        for grant in used {
            let total = &agent.spec.total;
            let shared = grant
                .resources
                .filter(|name, lot| lot.is_shared() && total.get(name, lot).is_some());
            let own = grant.resources.filter(|_, lot| !lot.is_shared());
            let mut there = intersection(&agent.free(), &own);
            there.add(&shared);
            agent.hold(&(grant.framework, grant.role), &there);
        }
        self.agents.push(agent);
        for state in self
            .frameworks
            .values_mut()
            .flat_map(|f| f.clients.values_mut())
        {
            state.declined.clear();
        }
        self.update_derived_state();
    }

    fn set_agent_active(&mut self, id: &AgentId, active: bool) {
        if let Some(agent) = self.agent_mut(id) {
            agent.active = active;
        }
        self.update_derived_state();
    }

    fn set_unavailability(&mut self, id: &AgentId, unavailability: Option<Unavailability>) {
        if let Some(agent) = self.agent_mut(id)
            && agent.unavailability != unavailability
        {
            agent.unavailability = unavailability;
            agent.inverse_offers.clear();
        }
    }

    fn answer_inverse(
        &mut self,
        agent: &AgentId,
        framework: &FrameworkId,
        until: Option<Timestamp>,
    ) {
        if let Some(agent) = self.agent_mut(agent) {
            match (agent.inverse_offers.get_mut(framework), until) {
                (Some(again), Some(until)) => *again = Some(until),
                (Some(_), None) => {
                    agent.inverse_offers.remove(framework);
                }
                (None, _) => {}
            }
        }
    }

    fn remove_agent(&mut self, id: &AgentId) {
        self.forget_agent(id);
        self.update_derived_state();
    }

    fn recover(&mut self, now: Timestamp, id: &AgentId, grant: &Grant, recovery: Recovery) {
        let client = (grant.framework.clone(), grant.role.clone());
        let Some(agent) = self.agent_mut(id) else {
            return;
        };
        let released = agent.release(&client, &grant.resources);
        let total = scalars(&agent.spec.total);
        let kept = agent
            .granted_accumulation
            .as_ref()
            .filter(|(whose, _)| *whose == client);
        let used = matches!(recovery, Recovery::Declined { used_some, .. } if used_some);
        let was_kept = recovery != Recovery::Ended
            && kept.is_some_and(|(_, size)| {
                used || contains_amounts(&scalars(&released), &sizes::measured(size))
            });
        if was_kept {
            agent.granted_accumulation = None;
        }
        if recovery == Recovery::Ended {
            self.learn_ended(&client, scalars(&released));
        }
        if let Recovery::Declined {
            refuse_for,
            used_some,
        } = recovery
        {
            if used_some {
                self.on_used_offer(&client);
                if let Some(agent) = self.agents.iter().find(|agent| agent.id == *id) {
                    let held = agent.held.get(&client).map(scalars).unwrap_or_default();
                    self.learn_used(&client, held, was_kept);
                }
            } else {
                self.on_unused_offer(now, &client, &released);
                self.learn_declined(now, &client, (&scalars(&released), &total), was_kept);
            }
            if !refuse_for.is_zero()
                && !released.is_empty()
                && self.active_client_mut(&client).is_some()
            {
                self.set_filter(ReferenceFilter {
                    client: client.clone(),
                    agent: id.clone(),
                    refused: released,
                    until: now + refuse_for,
                });
            }
        }
        self.update_derived_state();
    }

    fn convert(
        &mut self,
        id: &AgentId,
        holder: Option<(&FrameworkId, &Role)>,
        from: &Resources,
        to: &Resources,
    ) -> Result<(), ConvertError> {
        let holder = holder.map(|(framework, role)| (framework.clone(), role.clone()));
        let agent = self
            .agent_mut(id)
            .ok_or_else(|| ConvertError::UnknownAgent { agent: id.clone() })?;
        let there = match &holder {
            Some(client) => agent.held.get(client).cloned().unwrap_or_default(),
            None => agent.free(),
        };
        if !there.contains(from) {
            return Err(ConvertError::NotThere {
                agent: id.clone(),
                asked: from.clone(),
                held: there,
            });
        }
        agent.spec.total = agent.spec.total.minus(from).plus(to);
        if let Some(client) = &holder {
            agent.release(client, from);
            agent.hold(client, to);
        }
        self.update_derived_state();
        Ok(())
    }

    fn suppress(&mut self, id: &FrameworkId, roles: &BTreeSet<Role>) {
        for role in self.selected_roles(id, roles) {
            if let Some(state) = self.client_mut(&(id.clone(), role)) {
                state.spec.suppressed = true;
                state.cooldown_until = None;
                state.inferred_sizes.n_declined_accumulations = 0;
            }
        }
        self.update_derived_state();
    }

    fn revive(&mut self, id: &FrameworkId, roles: &BTreeSet<Role>) {
        for role in self.selected_roles(id, roles) {
            let client = (id.clone(), role);
            if let Some(state) = self.client_mut(&client) {
                state.spec.suppressed = false;
            }
            self.on_used_offer(&client);
            self.filters.retain(|filter| filter.client != client);
        }
        self.update_derived_state();
    }

    fn set_demand(&mut self, id: &FrameworkId, role: &Role, demand: Option<Demand>) {
        let client = (id.clone(), role.clone());
        let Some(state) = self.active_client_mut(&client) else {
            return;
        };
        state.demand.clone_from(&demand);
        self.on_used_offer(&client);
        self.end_unrequested_accumulations(&client);
        self.update_derived_state();
    }

    fn set_pending(&mut self, id: &FrameworkId, role: &Role, pending: Option<Vec<PendingTasks>>) {
        let client = (id.clone(), role.clone());
        let Some(state) = self.active_client_mut(&client) else {
            return;
        };
        state.pending = pending.map(sizes::merged);
        self.end_unrequested_accumulations(&client);
        self.update_derived_state();
    }

    fn set_weight(&mut self, role: &Role, weight_thousandths: u64) {
        if weight_thousandths == 1000 {
            self.weights.remove(role);
        } else {
            self.weights.insert(role.clone(), weight_thousandths);
        }
        self.update_derived_state();
    }

    fn set_quota(&mut self, role: &Role, quota: Quota) {
        if quota == Quota::default() {
            self.quotas.remove(role);
        } else {
            self.quotas.insert(role.clone(), quota);
        }
        self.update_derived_state();
    }

    fn pause(&mut self) {
        self.paused = true;
    }

    fn resume(&mut self) {
        self.paused = false;
    }

    fn allocate(&mut self, now: Timestamp) -> Round {
        self.round(now)
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        self.deadlines().first().copied()
    }

    fn explain(&self, _now: Timestamp, _framework: &FrameworkId) -> Vec<Unoffered> {
        Vec::new()
    }

    fn role_share(&self, role: &Role) -> Share {
        self.share_of(|(_, r)| r == role || role.is_ancestor_of(r))
            .as_share()
    }

    fn framework_share(&self, framework: &FrameworkId) -> Share {
        self.share_of(|(f, _)| f == framework).as_share()
    }

    fn weight(&self, role: &Role) -> u64 {
        self.weights.get(role).copied().unwrap_or(1000)
    }

    fn quota(&self, role: &Role) -> Quota {
        self.quotas.get(role).cloned().unwrap_or_default()
    }

    fn consumed(&self, role: &Role) -> Amounts {
        self.consumed_amounts(role)
    }

    fn holes(&self) -> Vec<Accumulation> {
        self.accumulations
            .iter()
            .map(ReferenceAccumulation::to_accumulation)
            .collect()
    }

    fn free(&self, agent: &AgentId) -> Resources {
        let agent = self.agents.iter().find(|a| a.id == *agent);
        agent.map(ReferenceAgent::free).unwrap_or_default()
    }

    fn held(&self, agent: &AgentId) -> Vec<Grant> {
        let agent = self.agents.iter().find(|a| a.id == *agent);
        let held = agent.into_iter().flat_map(|agent| &agent.held);
        held.map(|((framework, role), resources)| Grant {
            framework: framework.clone(),
            role: role.clone(),
            resources: resources.clone(),
        })
        .collect()
    }
}

impl ReferenceAllocator {
    /// Ends the client's accumulations if it has neither a demand nor pending tasks any more.
    fn end_unrequested_accumulations(&mut self, client: &ReferenceClient) {
        if self
            .client(client)
            .is_some_and(|state| state.reported_sizes().is_none())
        {
            self.accumulations.retain(|kept| kept.client != *client);
        }
    }

    fn forget_agent(&mut self, id: &AgentId) {
        self.agents.retain(|agent| agent.id != *id);
        self.filters.retain(|filter| filter.agent != *id);
        self.accumulations
            .retain(|accumulation| accumulation.agent != *id);
    }

    /// All expiry times, in ascending order.
    pub(crate) fn deadlines(&self) -> Vec<Timestamp> {
        let clients = self.frameworks.values().flat_map(|f| f.clients.values());
        let again = self
            .agents
            .iter()
            .flat_map(|agent| agent.inverse_offers.values());
        let mut deadlines: Vec<Timestamp> = self
            .filters
            .iter()
            .map(|filter| filter.until)
            .chain(clients.flat_map(|c| {
                let ends = c.declined.iter().map(|(_, until)| *until);
                ends.chain(c.cooldown_until)
            }))
            .chain(again.filter_map(|again| *again))
            .chain(
                self.accumulations
                    .iter()
                    .map(|accumulation| accumulation.until),
            )
            .collect();
        deadlines.sort();
        deadlines.dedup();
        deadlines
    }

    fn expire(&mut self, now: Timestamp) {
        self.filters.retain(|filter| now < filter.until);
        self.expire_accumulations(now);
        let running = |until: &Timestamp| now < *until;
        for agent in &mut self.agents {
            // A framework that may get another inverse offer is treated like one that never got
            // any.
            agent
                .inverse_offers
                .retain(|_, again| again.as_ref().is_none_or(running));
        }
        for framework in self.frameworks.values_mut() {
            for state in framework.clients.values_mut() {
                state.declined.retain(|(_, until)| running(until));
                state.cooldown_until = state.cooldown_until.filter(running);
                state.counted_since_round = false;
            }
        }
    }
}
