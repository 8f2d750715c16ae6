//! The allocator's state: all allocations and everything derived from them.
//!
//! Every input updates this state. Derived data (shares, quota consumption, the client order,
//! pending changes) is maintained incrementally, at a cost independent of the cluster's size.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_types::{AgentId, FrameworkId, Resources, Role, Value};
use fixedbitset::FixedBitSet;

use super::agents::Agent;
use super::bundle::{Bundle, Bundles};
use super::clients::{Client, ClientState, Framework, least};
use super::filters::Expiries;
use super::news::News;
use super::order::{Key, Standing};
use super::ranks::{between, spread};
use super::roles::{Appetite, Roles, WEIGHT_DEFAULT};
use super::slab::{Slab, Slot};
use super::sums::{Kind, Sums, Totals};
use crate::{Capabilities, Settings};

/// Agents, frameworks and roles, with their allocations and shares.
#[derive(Debug)]
pub(crate) struct Books {
    pub(crate) settings: Settings,
    /// The configured minimum offer size.
    pub(crate) least: Appetite,
    pub(crate) bundles: Bundles,
    pub(crate) totals: Totals,
    /// Unreserved and free on active agents.
    pub(crate) available: Sums,
    /// Whether the cluster totals changed, which invalidates every share.
    stale: bool,
    /// Whether a framework got no distinct rank because there was no gap between its neighbours.
    crowded: bool,
    pub(crate) frameworks: Slab<Framework>,
    pub(crate) framework_slots: BTreeMap<FrameworkId, Slot>,
    pub(crate) clients: Slab<Client>,
    /// The active clients: those that accept offers.
    pub(crate) takers: FixedBitSet,
    pub(crate) roles: Roles,
    pub(crate) agents: Slab<Agent>,
    pub(crate) agent_slots: BTreeMap<AgentId, Slot>,
    pub(crate) registrations: u64,
    pub(crate) expiries: Expiries,
    /// The clients that are deprioritized after repeated declines.
    pub(crate) deprioritised: super::patience::Deprioritised,
    pub(crate) news: News,
    /// The number of rounds started, including those requested while paused.
    pub(crate) rounds: u64,
    /// Calls of `allocate`.
    pub(crate) calls: u64,
    /// The round that the last call left unfinished.
    pub(crate) under_way: Option<Box<super::progress::Progress>>,
    pub(crate) paused: bool,
    pub(crate) restrictions: crate::Restrictions,
    /// The registration number after that of the most recently granted agent. Round-robin placement
    /// resumes here.
    pub(crate) turn: u64,
    /// The number of grants so far. The next field counts demands.
    pub(crate) grants: u64,
    pub(crate) demands: u64,
    pub(crate) accumulations: super::accumulation::Accumulations,
    pub(crate) maintenance: super::maintenance::Maintenance,
    /// The spare amounts at the end of the last round. The next field is the quota change counter
    /// at that time.
    pub(crate) spare_seen: Sums,
    pub(crate) changes_seen: u64,
}

impl Books {
    pub(crate) fn new(settings: Settings) -> Self {
        let mut bundles = Bundles::default();
        let excluded = settings.common.share_excluded.iter();
        let excluded = excluded.map(|name| bundles.kinds.number(name)).collect();
        Self {
            least: least(&settings.common.min_allocatable, &mut bundles.kinds),
            settings,
            totals: Totals::new(excluded),
            bundles,
            available: Sums::default(),
            stale: false,
            crowded: false,
            frameworks: Slab::default(),
            framework_slots: BTreeMap::new(),
            clients: Slab::default(),
            takers: FixedBitSet::new(),
            roles: Roles::default(),
            agents: Slab::default(),
            agent_slots: BTreeMap::new(),
            registrations: 0,
            expiries: Expiries::default(),
            deprioritised: super::patience::Deprioritised::default(),
            news: News::default(),
            rounds: 0,
            calls: 0,
            under_way: None,
            paused: false,
            restrictions: crate::Restrictions::default(),
            turn: 0,
            grants: 0,
            demands: 0,
            accumulations: super::accumulation::Accumulations::default(),
            maintenance: super::maintenance::Maintenance::default(),
            spare_seen: Sums::default(),
            changes_seen: 0,
        }
    }

    pub(crate) fn framework(&self, id: &FrameworkId) -> Option<Slot> {
        self.framework_slots.get(id).copied()
    }

    pub(crate) fn agent(&self, id: &AgentId) -> Option<Slot> {
        self.agent_slots.get(id).copied()
    }

    /// The client of a framework in a role.
    pub(crate) fn client(&self, framework: Slot, role: &Role) -> Option<Slot> {
        self.frameworks[framework].clients.get(role).copied()
    }

    pub(crate) fn role_of(&self, client: Slot) -> Option<&Role> {
        self.roles.node(self.clients[client].role).role.as_ref()
    }

    /// Whether the client accepts offers.
    pub(crate) fn takes_offers(&self, client: &Client) -> bool {
        let framework = &self.frameworks[client.framework];
        framework.known
            && framework.active
            && client.wants.as_ref().is_some_and(|wants| {
                !wants.suppressed && wants.demand.as_ref().is_none_or(|asked| asked.left > 0)
            })
    }
}

/// Adding and removing frameworks and clients.
impl Books {
    /// Finds or creates the framework with this id. A new one is marked as not subscribed.
    pub(crate) fn ensure_framework(&mut self, id: &FrameworkId) -> Slot {
        if let Some(slot) = self.framework(id) {
            return slot;
        }
        let rank = |at: Option<(_, &Slot)>| at.map(|(_, slot)| self.frameworks[*slot].rank);
        let below = rank(self.framework_slots.range(..id).next_back());
        let above = rank(self.framework_slots.range(id..).next());
        let rank = between(below, above);
        self.crowded |= rank.is_none();
        let slot = self.frameworks.insert(Framework {
            id: id.clone(),
            rank: rank.unwrap_or_default(),
            known: false,
            active: false,
            capabilities: Capabilities::default(),
            clients: BTreeMap::new(),
        });
        self.framework_slots.insert(id.clone(), slot);
        slot
    }

    /// Finds or creates the client of a framework in a role. A new one has no subscription.
    pub(crate) fn ensure_client(&mut self, framework: Slot, role: &Role) -> Slot {
        if let Some(slot) = self.client(framework, role) {
            return slot;
        }
        let node = self.roles.ensure(role);
        self.roles.refer(node);
        let slot = self.clients.insert(Client {
            framework,
            role: node,
            held: Sums::default(),
            promised: Sums::default(),
            holds: 0,
            place: None,
            listed: None,
            filters: super::filters::ClientFilters::default(),
            wants: None,
        });
        let clients = &mut self.frameworks[framework].clients;
        clients.insert(role.clone(), slot);
        slot
    }

    /// Removes a client that has no subscription and no allocations, and its framework if that is
    /// unused too.
    pub(crate) fn tidy(&mut self, client: Slot) {
        let Client {
            framework,
            role,
            holds,
            ref wants,
            ..
        } = self.clients[client];
        if holds == 0 && wants.is_none() {
            if let Some(role) = self.role_of(client).cloned() {
                self.frameworks[framework].clients.remove(&role);
            }
            self.clients.remove(client);
            self.news.forget_client(client);
            self.roles.release(role);
            self.place_role(role);
            self.roles.tidy(role);
        }
        self.tidy_framework(framework);
    }

    pub(crate) fn tidy_framework(&mut self, slot: Slot) {
        let framework = &self.frameworks[slot];
        if !framework.known && framework.clients.is_empty() {
            self.framework_slots.remove(&framework.id);
            self.frameworks.remove(slot);
        }
    }
}

/// Maintaining the client order.
impl Books {
    /// Whether the order is invalid until the next [`Self::sort`].
    pub(crate) const fn is_stale(&self) -> bool {
        self.stale || self.crowded || self.roles.crowded
    }

    /// A client's current share and grant count.
    pub(crate) fn standing(&self, client: &Client) -> Standing {
        let wants = client.wants.as_ref();
        Standing {
            share: client.held.dominant(&self.totals, WEIGHT_DEFAULT),
            count: wants.map_or(0, |wants| wants.count),
        }
    }

    /// The sort key of a client within its role.
    fn key(&self, slot: Slot) -> Key {
        let client = &self.clients[slot];
        Key {
            standing: self.standing(client),
            rank: self.frameworks[client.framework].rank,
            slot,
        }
    }

    /// Updates the position of a client and of the roles above it.
    pub(crate) fn place(&mut self, slot: Slot) {
        let takes = self.takes_offers(&self.clients[slot]);
        let role = self.clients[slot].role;
        let sorted = !self.is_stale();
        if takes && sorted && self.clients[slot].place.is_none() {
            self.refresh_lone(role);
        }
        let new = takes.then(|| self.key_unless_lone(slot));
        let client = &mut self.clients[slot];
        let old = std::mem::replace(&mut client.place, new);
        let wants = client.wants.as_ref().filter(|_| takes);
        let appetite = wants.map(|wants| wants.appetite());
        if client.listed.as_ref() != appetite {
            let appetite = appetite.cloned();
            let listed = std::mem::replace(&mut client.listed, appetite.clone());
            if let Some(listed) = listed {
                self.roles.change_appetite(role, &listed, false);
            }
            if let Some(appetite) = appetite {
                self.roles.change_appetite(role, &appetite, true);
            }
        }
        if old.is_some() != takes {
            self.takers.grow(slot as usize + 1);
            self.takers.set(slot as usize, takes);
        }
        self.roles
            .replace_client(role, old.as_ref(), new.as_ref(), sorted);
        self.place_role(role);
    }

    /// The client's sort key. A role's only client keeps its old key, since there is nothing to
    /// compare it with.
    fn key_unless_lone(&self, slot: Slot) -> Key {
        let client = &self.clients[slot];
        match &client.place {
            Some(place)
                if !self.is_stale() && self.roles.lone_client(client.role) == Some(slot) =>
            {
                *place
            }
            _ => self.key(slot),
        }
    }

    /// Updates the key of a role's only client before a second one is added.
    fn refresh_lone(&mut self, role: Slot) {
        if let Some(lone) = self.roles.lone_client(role) {
            let new = self.key(lone);
            let old = self.clients[lone].place.replace(new);
            self.roles
                .replace_client(role, old.as_ref(), Some(&new), true);
        }
    }

    /// Updates the position of a role and its ancestors.
    pub(crate) fn place_role(&mut self, role: Slot) {
        if !self.is_stale() {
            self.roles.place_up(role, &self.totals);
        }
    }

    /// Rebuilds the whole order if the totals or ranks changed.
    pub(crate) fn sort(&mut self) {
        if !self.is_stale() {
            return;
        }
        self.stale = false;
        self.roles.make_room();
        if std::mem::take(&mut self.crowded) {
            let ranks = spread(self.framework_slots.len());
            for (slot, rank) in self.framework_slots.values().zip(ranks) {
                self.frameworks[*slot].rank = rank;
            }
        }
        let mut by_role: BTreeMap<Slot, Vec<Key>> = BTreeMap::new();
        for index in self.takers.ones().collect::<Vec<_>>() {
            let slot = super::news::slot(index);
            let key = self.key(slot);
            let client = &mut self.clients[slot];
            client.place = Some(key);
            by_role.entry(client.role).or_default().push(key);
        }
        self.roles.rebuild(by_role, &self.totals);
    }
}

/// Allocation accounting.
impl Books {
    /// Allocates `what` on the agent to the client. It must be free or shared.
    pub(crate) fn hold(&mut self, agent: Slot, client: Slot, what: &Bundle) {
        self.move_held(agent, client, what, true);
    }

    /// Releases `what` from the client's allocation on the agent. Returns the part that it actually
    /// held.
    pub(crate) fn release(&mut self, agent: Slot, client: Slot, what: &Bundle) -> Bundle {
        let Some(held) = self.agents[agent].held_by(client).cloned() else {
            return self.bundles.empty();
        };
        let back = self.bundles.common(what, &held);
        if !back.is_empty() {
            self.move_held(agent, client, &back, false);
        }
        back
    }

    fn move_held(&mut self, agent_slot: Slot, client: Slot, what: &Bundle, more: bool) {
        let bundles = &mut self.bundles;
        let agent = &mut self.agents[agent_slot];
        let at = agent.held.iter().position(|(holder, _)| *holder == client);
        let before = at.map_or_else(|| bundles.empty(), |at| Arc::clone(&agent.held[at].1));
        let (after, alone) = if more {
            (bundles.plus(&before, what), without_shared(bundles, what))
        } else {
            (bundles.minus(&before, what), without_shared(bundles, what))
        };
        agent.free = if more {
            bundles.minus(&agent.free, &alone)
        } else {
            bundles.plus(&agent.free, &alone)
        };
        match (at, after.is_empty()) {
            (Some(at), true) => {
                agent.held.swap_remove(at);
                self.clients[client].holds -= 1;
            }
            (Some(at), false) => agent.held[at].1 = Arc::clone(&after),
            (None, _) => {
                agent.held.push((client, Arc::clone(&after)));
                self.clients[client].holds += 1;
            }
        }
        if agent.leaving.is_some() {
            self.maintenance.news = true;
        }
        let active = agent.active;
        let open = agent.is_open();
        self.news.set_open(agent_slot, open);
        self.charge(agent_slot, client, (&before, &after), what, more);
        if active {
            let change = if more { Sums::subtract } else { Sums::add };
            change(&mut self.available, alone.unreserved());
        }
    }

    /// Updates shares and quota consumption after an allocation changed.
    fn charge(
        &mut self,
        agent: Slot,
        client: Slot,
        (before, after): (&Bundle, &Bundle),
        what: &Bundle,
        more: bool,
    ) {
        let role = self.clients[client].role;
        if what.shared {
            let agent = &self.agents[agent];
            let before = agent.counted(before, &self.bundles.kinds);
            let after = agent.counted(after, &self.bundles.kinds);
            for (counted, more) in [(after, true), (before, false)] {
                self.charge_share(client, role, counted.scalars(), more);
            }
        } else {
            self.charge_share(client, role, what.scalars(), more);
        }
        self.roles.consume(role, what.unreserved(), more);
    }

    fn charge_share(
        &mut self,
        client: Slot,
        role: Slot,
        scalars: &super::sums::Scalars,
        more: bool,
    ) {
        let change = if more { Sums::add } else { Sums::subtract };
        change(&mut self.clients[client].held, scalars);
        self.roles.hold(role, scalars, more);
    }

    /// Adds an agent's total to the cluster totals and the role reservations, or subtracts it.
    pub(crate) fn count_total(&mut self, total: &Bundle, more: bool) {
        let change = if more { Sums::add } else { Sums::subtract };
        change(self.totals.sums_mut(), total.scalars());
        self.stale = true;
        if total.plain {
            return;
        }
        for (name, lot, value) in total.resources.iter() {
            let Value::Scalar(amount) = value else {
                continue;
            };
            let kind: Kind = self.bundles.kinds.number(name);
            let amounts = [(kind, u128::from(amount.thousandths()))];
            if lot.is_shared() {
                change(self.totals.sums_mut(), &amounts);
            }
            if let Some(role) = lot.reserved_for()
                && !lot.is_revocable()
            {
                self.roles.reserve(role, &amounts, more);
            }
        }
    }

    /// Adds the agent's unreserved free amounts to the available amounts, or subtracts them.
    pub(crate) fn count_available(&mut self, agent: Slot, more: bool) {
        let change = if more { Sums::add } else { Sums::subtract };
        change(&mut self.available, self.agents[agent].free.unreserved());
    }

    /// The available amount of a kind beyond what unsatisfied guarantees need.
    pub(crate) fn spare(&self, kind: Kind) -> u128 {
        let required = self.roles.required().get(kind);
        self.available.get(kind).saturating_sub(required)
    }

    /// The initial state of a new subscription.
    pub(crate) fn new_state(&self) -> Box<ClientState> {
        Box::new(ClientState::new(Arc::clone(&self.least)))
    }
}

/// The non-shared part of a bundle.
pub(crate) fn without_shared(bundles: &mut Bundles, what: &Bundle) -> Bundle {
    if what.shared {
        let alone: Resources = what.resources.filter(|_, lot| !lot.is_shared());
        bundles.keep(&alone)
    } else {
        Arc::clone(what)
    }
}
