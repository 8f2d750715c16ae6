//! The allocator's state: all allocations and everything derived from them.
//!
//! Every input updates this state. Derived data (shares, quota consumption, the client order,
//! pending changes) is maintained incrementally, at a cost independent of the cluster's size.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_types::{AgentId, FrameworkId, ResourceValue, Resources, Role};
use fixedbitset::FixedBitSet;

use super::agents::AllocatorAgent;
use super::bundle::{BundleInterner, InternedBundle};
use super::changes::PendingChanges;
use super::clients::{AllocatorClient, AllocatorFramework, ClientSubscription, to_minimum_request};
use super::filters::FilterExpiries;
use super::order::{ServiceLevel, SiblingKey};
use super::ranking::{CustomPolicy, ranker};
use super::ranks::{rank_between, spread_ranks};
use super::roles::{MinimumRequest, RoleTree, WEIGHT_DEFAULT};
use super::slab::{Slab, SlabSlot};
use super::sums::{ClusterTotals, ResourceKind, ScalarSums};
use crate::{AllocatorSettings, Capabilities};

/// Agents, frameworks and roles, with their allocations and shares.
#[derive(Debug)]
pub(crate) struct AllocatorState {
    pub(crate) settings: AllocatorSettings,
    /// The configured minimum offer size.
    pub(crate) min_allocatable: MinimumRequest,
    pub(crate) bundles: BundleInterner,
    pub(crate) totals: ClusterTotals,
    /// Unreserved and free on active agents.
    pub(crate) available: ScalarSums,
    pub(crate) custom_policy: Option<CustomPolicy>,
    /// Whether the cluster totals or a policy's history changed, which invalidates every rank.
    pub(super) shares_stale: bool,
    /// Whether a framework got no distinct rank because there was no gap between its neighbours.
    needs_reranking: bool,
    pub(crate) frameworks: Slab<AllocatorFramework>,
    pub(crate) framework_slots: BTreeMap<FrameworkId, SlabSlot>,
    pub(crate) clients: Slab<AllocatorClient>,
    /// The active clients: those that accept offers.
    pub(crate) active_clients: FixedBitSet,
    pub(crate) roles: RoleTree,
    pub(crate) agents: Slab<AllocatorAgent>,
    pub(crate) agent_slots: BTreeMap<AgentId, SlabSlot>,
    /// The number of agent registrations so far.
    pub(crate) registrations: u64,
    pub(crate) filter_expiries: FilterExpiries,
    /// The clients that are deprioritised after repeated declines.
    pub(crate) deprioritised: super::deprioritisation::DeprioritisedClients,
    pub(crate) pending_changes: PendingChanges,
    /// The number of rounds started, including those requested while paused.
    pub(crate) rounds: u64,
    /// Calls of `allocate`.
    pub(crate) calls: u64,
    /// The round that the last call left unfinished.
    pub(crate) unfinished_round: Option<Box<super::progress::RoundState>>,
    pub(crate) paused: bool,
    /// The resources and quota that the master's planner withholds from rounds.
    pub(crate) restrictions: crate::Restrictions,
    /// The registration number after that of the most recently granted agent. Round-robin placement
    /// resumes here.
    pub(crate) rotation_cursor: u64,
    /// The number of grants so far.
    pub(crate) grants: u64,
    /// The number of demands stated so far.
    pub(crate) demands: u64,
    pub(crate) accumulations: super::accumulation::Accumulations,
    pub(crate) maintenance: super::maintenance::MaintenanceTracker,
    /// The spare amounts at the end of the last round.
    pub(crate) last_spare: ScalarSums,
    /// The quota change counter at the end of the last round.
    pub(crate) last_quota_changes: u64,
}

impl AllocatorState {
    pub(crate) fn new(settings: AllocatorSettings) -> Self {
        let mut bundles = BundleInterner::default();
        let excluded = settings.common.share_excluded.iter();
        let excluded = excluded.map(|name| bundles.kinds.intern(name)).collect();
        Self {
            min_allocatable: to_minimum_request(
                &settings.common.min_allocatable,
                &mut bundles.kinds,
            ),
            settings,
            totals: ClusterTotals::new(excluded),
            bundles,
            available: ScalarSums::default(),
            custom_policy: None,
            shares_stale: false,
            needs_reranking: false,
            frameworks: Slab::default(),
            framework_slots: BTreeMap::new(),
            clients: Slab::default(),
            active_clients: FixedBitSet::new(),
            roles: RoleTree::default(),
            agents: Slab::default(),
            agent_slots: BTreeMap::new(),
            registrations: 0,
            filter_expiries: FilterExpiries::default(),
            deprioritised: super::deprioritisation::DeprioritisedClients::default(),
            pending_changes: PendingChanges::default(),
            rounds: 0,
            calls: 0,
            unfinished_round: None,
            paused: false,
            restrictions: crate::Restrictions::default(),
            rotation_cursor: 0,
            grants: 0,
            demands: 0,
            accumulations: super::accumulation::Accumulations::default(),
            maintenance: super::maintenance::MaintenanceTracker::default(),
            last_spare: ScalarSums::default(),
            last_quota_changes: 0,
        }
    }

    pub(crate) fn framework(&self, id: &FrameworkId) -> Option<SlabSlot> {
        self.framework_slots.get(id).copied()
    }

    pub(crate) fn agent(&self, id: &AgentId) -> Option<SlabSlot> {
        self.agent_slots.get(id).copied()
    }

    /// The client of a framework in a role.
    pub(crate) fn client(&self, framework: SlabSlot, role: &Role) -> Option<SlabSlot> {
        self.frameworks[framework].clients.get(role).copied()
    }

    pub(crate) fn role_of(&self, client: SlabSlot) -> Option<&Role> {
        self.roles.node(self.clients[client].role).role.as_ref()
    }

    /// Whether the client accepts offers.
    pub(crate) fn accepts_offers(&self, client: &AllocatorClient) -> bool {
        let framework = &self.frameworks[client.framework];
        framework.subscribed
            && framework.active
            && client.subscription.as_ref().is_some_and(|subscription| {
                !subscription.suppressed
                    && subscription
                        .demand
                        .as_ref()
                        .is_none_or(|demand| demand.remaining > 0)
            })
    }
}

/// Adding and removing frameworks and clients.
impl AllocatorState {
    /// Finds or creates the framework with this id. A new one is marked as not subscribed.
    pub(crate) fn ensure_framework(&mut self, id: &FrameworkId) -> SlabSlot {
        if let Some(slot) = self.framework(id) {
            return slot;
        }
        let rank = |at: Option<(_, &SlabSlot)>| at.map(|(_, slot)| self.frameworks[*slot].rank);
        let below = rank(self.framework_slots.range(..id).next_back());
        let above = rank(self.framework_slots.range(id..).next());
        let rank = rank_between(below, above);
        self.needs_reranking |= rank.is_none();
        let slot = self.frameworks.insert(AllocatorFramework {
            id: id.clone(),
            rank: rank.unwrap_or_default(),
            subscribed: false,
            active: false,
            capabilities: Capabilities::default(),
            clients: BTreeMap::new(),
        });
        self.framework_slots.insert(id.clone(), slot);
        slot
    }

    /// Finds or creates the client of a framework in a role. A new one has no subscription.
    pub(crate) fn ensure_client(&mut self, framework: SlabSlot, role: &Role) -> SlabSlot {
        if let Some(slot) = self.client(framework, role) {
            return slot;
        }
        let node = self.roles.ensure(role);
        self.roles.add_ref(node);
        let slot = self.clients.insert(AllocatorClient {
            framework,
            role: node,
            held: ScalarSums::default(),
            accumulating: ScalarSums::default(),
            n_agents_held: 0,
            sort_key: None,
            counted_minimum: None,
            filters: super::filters::ClientFilters::default(),
            subscription: None,
        });
        let clients = &mut self.frameworks[framework].clients;
        clients.insert(role.clone(), slot);
        slot
    }

    /// Removes a client that has no subscription and no allocations, and its framework if that is
    /// unused too.
    pub(crate) fn remove_client_if_unused(&mut self, client: SlabSlot) {
        let AllocatorClient {
            framework,
            role,
            n_agents_held,
            ref subscription,
            ..
        } = self.clients[client];
        if n_agents_held == 0 && subscription.is_none() {
            if let Some(role) = self.role_of(client).cloned() {
                self.frameworks[framework].clients.remove(&role);
            }
            self.clients.remove(client);
            self.pending_changes.unmark_client(client);
            self.roles.drop_ref(role);
            self.reposition_role(role);
            self.roles.remove_if_unused(role);
        }
        self.remove_framework_if_unused(framework);
    }

    pub(crate) fn remove_framework_if_unused(&mut self, slot: SlabSlot) {
        let framework = &self.frameworks[slot];
        if !framework.subscribed && framework.clients.is_empty() {
            self.framework_slots.remove(&framework.id);
            self.frameworks.remove(slot);
        }
    }
}

/// Maintaining the client order.
impl AllocatorState {
    /// Whether the order is invalid until the next [`Self::sort`].
    pub(crate) const fn is_stale(&self) -> bool {
        self.shares_stale || self.needs_reranking || self.roles.needs_reranking
    }

    /// A client's current share and grant count.
    pub(crate) fn service_level(&self, client: &AllocatorClient) -> ServiceLevel {
        let subscription = client.subscription.as_ref();
        ServiceLevel {
            rank: ranker!(self).rank(&|| self.contender_id(client), &client.held, WEIGHT_DEFAULT),
            count: subscription.map_or(0, |subscription| subscription.n_grants),
        }
    }

    /// The sort key of a client within its role.
    fn client_sort_key(&self, slot: SlabSlot) -> SiblingKey {
        let client = &self.clients[slot];
        SiblingKey {
            service_level: self.service_level(client),
            rank: self.frameworks[client.framework].rank,
            slot,
        }
    }

    /// Updates the position of a client and of the roles above it.
    pub(crate) fn reposition_client(&mut self, slot: SlabSlot) {
        let accepts = self.accepts_offers(&self.clients[slot]);
        let role = self.clients[slot].role;
        let sorted = !self.is_stale();
        if accepts && sorted && self.clients[slot].sort_key.is_none() {
            self.refresh_only_client(role);
        }
        let new = accepts.then(|| self.sort_key_unless_only_client(slot));
        let client = &mut self.clients[slot];
        let old = std::mem::replace(&mut client.sort_key, new);
        let subscription = client.subscription.as_ref().filter(|_| accepts);
        let minimum = subscription.map(|subscription| subscription.minimum_request());
        if client.counted_minimum.as_ref() != minimum {
            let minimum = minimum.cloned();
            let previous = std::mem::replace(&mut client.counted_minimum, minimum.clone());
            if let Some(previous) = previous {
                self.roles.update_minimum_request(role, &previous, false);
            }
            if let Some(minimum) = minimum {
                self.roles.update_minimum_request(role, &minimum, true);
            }
        }
        if old.is_some() != accepts {
            self.active_clients.grow(slot as usize + 1);
            self.active_clients.set(slot as usize, accepts);
        }
        self.roles
            .replace_client(role, old.as_ref(), new.as_ref(), sorted);
        self.reposition_role(role);
    }

    /// The client's sort key. A role's only client keeps its old key, since there is nothing to
    /// compare it with.
    fn sort_key_unless_only_client(&self, slot: SlabSlot) -> SiblingKey {
        let client = &self.clients[slot];
        match &client.sort_key {
            Some(sort_key)
                if !self.is_stale() && self.roles.only_client(client.role) == Some(slot) =>
            {
                *sort_key
            }
            _ => self.client_sort_key(slot),
        }
    }

    /// Updates the key of a role's only client before a second one is added.
    fn refresh_only_client(&mut self, role: SlabSlot) {
        if let Some(only_client) = self.roles.only_client(role) {
            let new = self.client_sort_key(only_client);
            let old = self.clients[only_client].sort_key.replace(new);
            self.roles
                .replace_client(role, old.as_ref(), Some(&new), true);
        }
    }

    /// Updates the position of a role and its ancestors.
    pub(crate) fn reposition_role(&mut self, role: SlabSlot) {
        if !self.is_stale() {
            self.roles.reposition_path(role, ranker!(self));
        }
    }

    /// Rebuilds the whole order if the totals or ranks changed.
    pub(crate) fn sort(&mut self) {
        if !self.is_stale() {
            return;
        }
        self.shares_stale = false;
        self.roles.rerank_if_needed();
        if std::mem::take(&mut self.needs_reranking) {
            let ranks = spread_ranks(self.framework_slots.len());
            for (slot, rank) in self.framework_slots.values().zip(ranks) {
                self.frameworks[*slot].rank = rank;
            }
        }
        let mut by_role: BTreeMap<SlabSlot, Vec<SiblingKey>> = BTreeMap::new();
        for index in self.active_clients.ones().collect::<Vec<_>>() {
            let slot = super::changes::slot_from_index(index);
            let key = self.client_sort_key(slot);
            let client = &mut self.clients[slot];
            client.sort_key = Some(key);
            by_role.entry(client.role).or_default().push(key);
        }
        self.roles.rebuild(by_role, ranker!(self));
    }
}

/// Allocation accounting.
impl AllocatorState {
    /// Allocates `bundle` on the agent to the client. It must be free or shared.
    pub(crate) fn hold(&mut self, agent: SlabSlot, client: SlabSlot, bundle: &InternedBundle) {
        self.update_allocation(agent, client, bundle, true);
    }

    /// Releases `bundle` from the client's allocation on the agent. Returns the part that it
    /// actually held.
    pub(crate) fn release(
        &mut self,
        agent: SlabSlot,
        client: SlabSlot,
        bundle: &InternedBundle,
    ) -> InternedBundle {
        let Some(held) = self.agents[agent].held_by(client).cloned() else {
            return self.bundles.empty();
        };
        let released = self.bundles.intersection(bundle, &held);
        if !released.is_empty() {
            self.update_allocation(agent, client, &released, false);
        }
        released
    }

    fn update_allocation(
        &mut self,
        agent_slot: SlabSlot,
        client: SlabSlot,
        bundle: &InternedBundle,
        add: bool,
    ) {
        let bundles = &mut self.bundles;
        let agent = &mut self.agents[agent_slot];
        let index = agent.held.iter().position(|(holder, _)| *holder == client);
        let before =
            index.map_or_else(|| bundles.empty(), |index| Arc::clone(&agent.held[index].1));
        let (after, unshared) = if add {
            (
                bundles.plus(&before, bundle),
                without_shared(bundles, bundle),
            )
        } else {
            (
                bundles.minus(&before, bundle),
                without_shared(bundles, bundle),
            )
        };
        agent.free = if add {
            bundles.minus(&agent.free, &unshared)
        } else {
            bundles.plus(&agent.free, &unshared)
        };
        match (index, after.is_empty()) {
            (Some(index), true) => {
                agent.held.swap_remove(index);
                self.clients[client].n_agents_held -= 1;
            }
            (Some(index), false) => agent.held[index].1 = Arc::clone(&after),
            (None, _) => {
                agent.held.push((client, Arc::clone(&after)));
                self.clients[client].n_agents_held += 1;
            }
        }
        if agent.maintenance.is_some() {
            self.maintenance.needs_check = true;
        }
        let active = agent.active;
        let is_offerable = agent.is_offerable();
        self.pending_changes
            .set_has_free_resources(agent_slot, is_offerable);
        self.charge(agent_slot, client, (&before, &after), bundle, add);
        if active {
            let change = if add {
                ScalarSums::subtract
            } else {
                ScalarSums::add
            };
            change(&mut self.available, unshared.unreserved());
        }
    }

    /// Updates shares and quota consumption after an allocation changed.
    fn charge(
        &mut self,
        agent: SlabSlot,
        client: SlabSlot,
        (before, after): (&InternedBundle, &InternedBundle),
        bundle: &InternedBundle,
        add: bool,
    ) {
        let role = self.clients[client].role;
        if bundle.shared {
            let agent = &self.agents[agent];
            let before = agent.share_amounts(before, &self.bundles.kinds);
            let after = agent.share_amounts(after, &self.bundles.kinds);
            for (counted, add) in [(after, true), (before, false)] {
                self.charge_share(client, role, counted.scalars(), add);
            }
        } else {
            self.charge_share(client, role, bundle.scalars(), add);
        }
        self.roles
            .update_consumption(role, bundle.unreserved(), add);
    }

    fn charge_share(
        &mut self,
        client: SlabSlot,
        role: SlabSlot,
        scalars: &super::sums::Scalars,
        add: bool,
    ) {
        let change = if add {
            ScalarSums::add
        } else {
            ScalarSums::subtract
        };
        change(&mut self.clients[client].held, scalars);
        self.roles.update_held(role, scalars, add);
    }

    /// Adds an agent's total to the cluster totals and the role reservations, or subtracts it.
    pub(crate) fn update_totals(&mut self, total: &InternedBundle, add: bool) {
        let change = if add {
            ScalarSums::add
        } else {
            ScalarSums::subtract
        };
        change(self.totals.sums_mut(), total.scalars());
        self.shares_stale = true;
        if total.plain {
            return;
        }
        for (name, lot, value) in total.resources.iter() {
            let ResourceValue::Scalar(amount) = value else {
                continue;
            };
            let kind: ResourceKind = self.bundles.kinds.intern(name);
            let amounts = [(kind, u128::from(amount.thousandths()))];
            if lot.is_shared() {
                change(self.totals.sums_mut(), &amounts);
            }
            if let Some(role) = lot.reserved_for()
                && !lot.is_revocable()
            {
                self.roles.update_reservation(role, &amounts, add);
            }
        }
    }

    /// Adds the agent's unreserved free amounts to the available amounts, or subtracts them.
    pub(crate) fn update_available(&mut self, agent: SlabSlot, add: bool) {
        let change = if add {
            ScalarSums::add
        } else {
            ScalarSums::subtract
        };
        change(&mut self.available, self.agents[agent].free.unreserved());
    }

    /// The available amount of a kind beyond what unsatisfied guarantees need.
    pub(crate) fn spare(&self, kind: ResourceKind) -> u128 {
        let required = self.roles.required_headroom().get(kind);
        self.available.get(kind).saturating_sub(required)
    }

    /// The initial state of a new subscription.
    pub(crate) fn new_subscription(&self) -> Box<ClientSubscription> {
        Box::new(ClientSubscription::new(Arc::clone(&self.min_allocatable)))
    }
}

/// The non-shared part of a bundle.
pub(crate) fn without_shared(
    bundles: &mut BundleInterner,
    bundle: &InternedBundle,
) -> InternedBundle {
    if bundle.shared {
        let unshared: Resources = bundle.resources.filter(|_, lot| !lot.is_shared());
        bundles.intern(&unshared)
    } else {
        Arc::clone(bundle)
    }
}
