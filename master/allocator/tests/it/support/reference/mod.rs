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
    Accumulation, AgentSpec, Allocator, Amounts, Capabilities, ConvertError, Demand, FrameworkSpec,
    Grant, Pending, Quota, Recovery, RoleSpec, Round, Settings, Share, Unavailability, Unoffered,
};
use allotment_types::{AgentId, FrameworkId, Name, Resources, Role, Timestamp};

use self::accumulation::Kept;

/// A framework in one of its roles.
pub(crate) type Client = (FrameworkId, Role);

/// The maximum number of declined bundles remembered per client.
const RETURNED_MAX: usize = 16;

/// The maximum number of filters per client and agent.
const FILTERS_MAX: usize = 16;

#[derive(Debug, Clone, Default)]
struct ClientState {
    spec: RoleSpec,
    /// Its `count` is the remaining number of bundles.
    demand: Option<Demand>,
    pending: Option<Vec<Pending>>,
    learned: sizes::Learned,
    grants: u64,
    /// The number of consecutive unused offers.
    fruitless: u32,
    counted_since_round: bool,
    /// The bundles declined in this streak, oldest first, each with the end of its
    /// deprioritization.
    returned: Vec<(BTreeMap<Name, u128>, Timestamp)>,
    cooling_until: Option<Timestamp>,
}

impl ClientState {
    /// Resets the decline streak, which ends the deprioritization.
    fn end_row(&mut self) {
        self.fruitless = 0;
        self.returned.clear();
    }

    fn remember(&mut self, back: BTreeMap<Name, u128>, until: Timestamp) {
        let covered = |(bundle, end): &(_, Timestamp)| until <= *end && holds(bundle, &back);
        if back.is_empty() || self.returned.iter().any(covered) {
            return;
        }
        self.returned
            .retain(|(bundle, end)| until < *end || !holds(&back, bundle));
        self.returned.push((back, until));
        if self.returned.len() > RETURNED_MAX {
            let ends = self.returned.iter().map(|(_, end)| *end);
            let first = ends.enumerate().min_by_key(|(at, end)| (*end, *at));
            self.returned.remove(first.expect("there are some").0);
        }
    }
}

#[derive(Debug, Clone, Default)]
struct Framework {
    active: bool,
    capabilities: Capabilities,
    clients: BTreeMap<Role, ClientState>,
}

#[derive(Debug, Clone)]
struct Agent {
    id: AgentId,
    registration: u64,
    active: bool,
    /// Its `used` is empty; `held` tracks the allocations.
    spec: AgentSpec,
    held: BTreeMap<Client, Resources>,
    /// The earliest time for a new accumulation, and the number of consecutive ones that timed out
    /// here.
    paused: (Timestamp, u32),
    /// The client and size of the last granted accumulation, until that client responds.
    granted_kept: Option<(Client, Amounts)>,
    unavailability: Option<Unavailability>,
    /// The frameworks that were sent an inverse offer, and when each may be sent another. `None`
    /// means unanswered.
    asked: BTreeMap<FrameworkId, Option<Timestamp>>,
}

impl Agent {
    fn free(&self) -> Resources {
        let mut free = self.spec.total.clone();
        for held in self.held.values() {
            free.subtract(&held.filter(|_, lot| !lot.is_shared()));
        }
        free
    }

    fn hold(&mut self, client: &Client, resources: &Resources) {
        if !resources.is_empty() {
            self.held.entry(client.clone()).or_default().add(resources);
        }
    }

    /// Releases the part of `resources` that the client holds, and returns it.
    fn take_back(&mut self, client: &Client, resources: &Resources) -> Resources {
        let Some(held) = self.held.get_mut(client) else {
            return Resources::EMPTY;
        };
        let back = in_both(held, resources);
        held.subtract(&back);
        self.held.retain(|_, held| !held.is_empty());
        back
    }
}

/// Whether there is as much of everything in `all` as in `some`.
fn holds(all: &BTreeMap<Name, u128>, some: &BTreeMap<Name, u128>) -> bool {
    some.iter()
        .all(|(name, amount)| all.get(name).is_some_and(|most| most >= amount))
}

/// The scalars by name over all lots that are not shared.
fn scalars(resources: &Resources) -> BTreeMap<Name, u128> {
    let mut sums = BTreeMap::new();
    for (name, amount) in resources.filter(|_, lot| !lot.is_shared()).scalars() {
        *sums.entry(name.clone()).or_default() += u128::from(amount.thousandths());
    }
    sums
}

fn in_both(a: &Resources, b: &Resources) -> Resources {
    a.minus(&a.minus(b))
}

#[derive(Debug, Clone)]
struct Filter {
    client: Client,
    agent: AgentId,
    refused: Resources,
    until: Timestamp,
}

/// The grants that a role has received since its node was created.
#[derive(Debug, Clone, Copy, Default)]
struct Node {
    subtree: u64,
    itself: u64,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Reference {
    settings: Settings,
    frameworks: BTreeMap<FrameworkId, Framework>,
    /// By registration.
    agents: Vec<Agent>,
    registrations: u64,
    /// The registration number after that of the most recently granted agent.
    turn: u64,
    rounds: u64,
    paused: bool,
    /// In the order in which they were set.
    filters: Vec<Filter>,
    weights: BTreeMap<Role, u64>,
    quotas: BTreeMap<Role, Quota>,
    nodes: BTreeMap<Role, Node>,
    accumulations: Vec<Kept>,
    /// The accumulation under review, with its index in `accumulations`.
    reviewed: Option<(usize, Kept)>,
}

impl Reference {
    pub(crate) fn new(settings: Settings) -> Self {
        Self {
            settings,
            ..Self::default()
        }
    }

    fn client(&self, (framework, role): &Client) -> Option<&ClientState> {
        self.frameworks.get(framework)?.clients.get(role)
    }

    fn client_mut(&mut self, (framework, role): &Client) -> Option<&mut ClientState> {
        self.frameworks.get_mut(framework)?.clients.get_mut(role)
    }

    /// The client, if its framework is active and subscribed to the role.
    fn active_client_mut(&mut self, client: &Client) -> Option<&mut ClientState> {
        let active = self.frameworks.get(&client.0).is_some_and(|f| f.active);
        self.client_mut(client).filter(|_| active)
    }

    fn takes_offers(&self, client: &Client) -> bool {
        let active = self.frameworks.get(&client.0).is_some_and(|f| f.active);
        active
            && self.client(client).is_some_and(|state| {
                !state.spec.suppressed && state.demand.as_ref().is_none_or(|d| d.count > 0)
            })
    }

    /// All subscribed clients.
    fn clients(&self) -> Vec<Client> {
        let frameworks = self.frameworks.iter();
        frameworks
            .flat_map(|(id, f)| f.clients.keys().map(|role| (id.clone(), role.clone())))
            .collect()
    }

    fn agent_mut(&mut self, id: &AgentId) -> Option<&mut Agent> {
        self.agents.iter_mut().find(|agent| agent.id == *id)
    }

    /// Updates the derived state after any input: role tree nodes and accumulations.
    fn settle(&mut self) {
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
    fn named(&self, framework: &FrameworkId, roles: &BTreeSet<Role>) -> BTreeSet<Role> {
        match self.frameworks.get(framework) {
            Some(framework) if roles.is_empty() => framework.clients.keys().cloned().collect(),
            _ => roles.clone(),
        }
    }

    fn fruitless_return(&mut self, now: Timestamp, client: &Client, back: &Resources) {
        let until = now + self.settings.aside_for;
        let Some(state) = self.active_client_mut(client) else {
            return;
        };
        state.remember(scalars(back), until);
        if !state.counted_since_round {
            state.counted_since_round = true;
            state.fruitless += 1;
        }
    }

    fn fruitful(&mut self, client: &Client) {
        if let Some(state) = self.client_mut(client) {
            state.end_row();
        }
    }

    fn set_filter(&mut self, filter: Filter) {
        let (client, agent) = (filter.client.clone(), filter.agent.clone());
        self.filters.push(filter);
        let of_pair = |f: &Filter| f.client == client && f.agent == agent;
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

impl Allocator for Reference {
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
            state.end_row();
        }
        self.filters.retain(|filter| {
            let (framework, role) = &filter.client;
            framework != id || (spec.roles.contains_key(role) && !revived.contains(role))
        });
        self.settle();
    }

    fn deactivate_framework(&mut self, id: &FrameworkId) {
        let Some(framework) = self.frameworks.get_mut(id) else {
            return;
        };
        framework.active = false;
        for state in framework.clients.values_mut() {
            state.demand = None;
            state.pending = None;
            state.end_row();
        }
        self.filters.retain(|filter| filter.client.0 != *id);
        self.settle();
    }

    fn remove_framework(&mut self, id: &FrameworkId) {
        self.frameworks.remove(id);
        self.filters.retain(|filter| filter.client.0 != *id);
        for agent in &mut self.agents {
            agent.held.retain(|(framework, _), _| framework != id);
            agent.asked.remove(id);
        }
        self.settle();
    }

    fn add_agent(&mut self, id: &AgentId, mut spec: AgentSpec) {
        self.forget_agent(id);
        let used = std::mem::take(&mut spec.used);
        let mut agent = Agent {
            id: id.clone(),
            registration: self.registrations,
            active: true,
            spec,
            held: BTreeMap::new(),
            paused: (Timestamp::ZERO, 0),
            granted_kept: None,
            unavailability: None,
            asked: BTreeMap::new(),
        };
        self.registrations += 1;
        for grant in used {
            let total = &agent.spec.total;
            let shared = grant
                .resources
                .filter(|name, lot| lot.is_shared() && total.get(name, lot).is_some());
            let own = grant.resources.filter(|_, lot| !lot.is_shared());
            let mut there = in_both(&agent.free(), &own);
            there.add(&shared);
            agent.hold(&(grant.framework, grant.role), &there);
        }
        self.agents.push(agent);
        for state in self
            .frameworks
            .values_mut()
            .flat_map(|f| f.clients.values_mut())
        {
            state.returned.clear();
        }
        self.settle();
    }

    fn set_agent_active(&mut self, id: &AgentId, active: bool) {
        if let Some(agent) = self.agent_mut(id) {
            agent.active = active;
        }
        self.settle();
    }

    fn set_unavailability(&mut self, id: &AgentId, unavailability: Option<Unavailability>) {
        if let Some(agent) = self.agent_mut(id)
            && agent.unavailability != unavailability
        {
            agent.unavailability = unavailability;
            agent.asked.clear();
        }
    }

    fn answer_inverse(
        &mut self,
        agent: &AgentId,
        framework: &FrameworkId,
        until: Option<Timestamp>,
    ) {
        if let Some(agent) = self.agent_mut(agent) {
            match (agent.asked.get_mut(framework), until) {
                (Some(again), Some(until)) => *again = Some(until),
                (Some(_), None) => {
                    agent.asked.remove(framework);
                }
                (None, _) => {}
            }
        }
    }

    fn remove_agent(&mut self, id: &AgentId) {
        self.forget_agent(id);
        self.settle();
    }

    fn recover(&mut self, now: Timestamp, id: &AgentId, grant: &Grant, recovery: Recovery) {
        let client = (grant.framework.clone(), grant.role.clone());
        let Some(agent) = self.agent_mut(id) else {
            return;
        };
        let back = agent.take_back(&client, &grant.resources);
        let total = scalars(&agent.spec.total);
        let kept = agent
            .granted_kept
            .as_ref()
            .filter(|(whose, _)| *whose == client);
        let used = matches!(recovery, Recovery::Declined { used_some, .. } if used_some);
        let was_kept = recovery != Recovery::Ended
            && kept.is_some_and(|(_, size)| used || holds(&scalars(&back), &sizes::measured(size)));
        if was_kept {
            agent.granted_kept = None;
        }
        if recovery == Recovery::Ended {
            self.learn_ended(&client, scalars(&back));
        }
        if let Recovery::Declined {
            refuse_for,
            used_some,
        } = recovery
        {
            if used_some {
                self.fruitful(&client);
                if let Some(agent) = self.agents.iter().find(|agent| agent.id == *id) {
                    let held = agent.held.get(&client).map(scalars).unwrap_or_default();
                    self.learn_used(&client, held, was_kept);
                }
            } else {
                self.fruitless_return(now, &client, &back);
                self.learn_declined(now, &client, (&scalars(&back), &total), was_kept);
            }
            if !refuse_for.is_zero()
                && !back.is_empty()
                && self.active_client_mut(&client).is_some()
            {
                self.set_filter(Filter {
                    client: client.clone(),
                    agent: id.clone(),
                    refused: back,
                    until: now + refuse_for,
                });
            }
        }
        self.settle();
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
            agent.take_back(client, from);
            agent.hold(client, to);
        }
        self.settle();
        Ok(())
    }

    fn suppress(&mut self, id: &FrameworkId, roles: &BTreeSet<Role>) {
        for role in self.named(id, roles) {
            if let Some(state) = self.client_mut(&(id.clone(), role)) {
                state.spec.suppressed = true;
                state.cooling_until = None;
                state.learned.vain = 0;
            }
        }
        self.settle();
    }

    fn revive(&mut self, id: &FrameworkId, roles: &BTreeSet<Role>) {
        for role in self.named(id, roles) {
            let client = (id.clone(), role);
            if let Some(state) = self.client_mut(&client) {
                state.spec.suppressed = false;
            }
            self.fruitful(&client);
            self.filters.retain(|filter| filter.client != client);
        }
        self.settle();
    }

    fn set_demand(&mut self, id: &FrameworkId, role: &Role, demand: Option<Demand>) {
        let client = (id.clone(), role.clone());
        let Some(state) = self.active_client_mut(&client) else {
            return;
        };
        state.demand.clone_from(&demand);
        self.fruitful(&client);
        self.end_unless_said(&client);
        self.settle();
    }

    fn set_pending(&mut self, id: &FrameworkId, role: &Role, pending: Option<Vec<Pending>>) {
        let client = (id.clone(), role.clone());
        let Some(state) = self.active_client_mut(&client) else {
            return;
        };
        state.pending = pending.map(sizes::merged);
        self.end_unless_said(&client);
        self.settle();
    }

    fn set_weight(&mut self, role: &Role, weight_thousandths: u64) {
        if weight_thousandths == 1000 {
            self.weights.remove(role);
        } else {
            self.weights.insert(role.clone(), weight_thousandths);
        }
        self.settle();
    }

    fn set_quota(&mut self, role: &Role, quota: Quota) {
        if quota == Quota::default() {
            self.quotas.remove(role);
        } else {
            self.quotas.insert(role.clone(), quota);
        }
        self.settle();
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
        self.accumulations.iter().map(Kept::told).collect()
    }

    fn free(&self, agent: &AgentId) -> Resources {
        let agent = self.agents.iter().find(|a| a.id == *agent);
        agent.map(Agent::free).unwrap_or_default()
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

impl Reference {
    /// Ends the client's accumulations if it has neither a demand nor pending tasks any more.
    fn end_unless_said(&mut self, client: &Client) {
        if self
            .client(client)
            .is_some_and(|state| state.said().is_none())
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
        let again = self.agents.iter().flat_map(|agent| agent.asked.values());
        let mut deadlines: Vec<Timestamp> = self
            .filters
            .iter()
            .map(|filter| filter.until)
            .chain(clients.flat_map(|c| {
                let ends = c.returned.iter().map(|(_, until)| *until);
                ends.chain(c.cooling_until)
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

    fn end_by_time(&mut self, now: Timestamp) {
        self.filters.retain(|filter| now < filter.until);
        self.end_accumulations_by_time(now);
        let running = |until: &Timestamp| now < *until;
        for agent in &mut self.agents {
            // A framework that may get another inverse offer is treated like one that never got
            // any.
            agent
                .asked
                .retain(|_, again| again.as_ref().is_none_or(running));
        }
        for framework in self.frameworks.values_mut() {
            for state in framework.clients.values_mut() {
                state.returned.retain(|(_, until)| running(until));
                state.cooling_until = state.cooling_until.filter(running);
                state.counted_since_round = false;
            }
        }
    }
}
