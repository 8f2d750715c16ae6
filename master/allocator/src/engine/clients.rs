//! Clients and their subscriptions. A client is a framework in one of its roles.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_types::{FrameworkId, Role, Timestamp};
use fixedbitset::FixedBitSet;

use super::agents::AllocatorAgent;
use super::bundle::InternedBundle;
use super::filters::ClientFilters;
use super::order::SiblingKey;
use super::ranks::NameRank;
use super::roles::MinimumRequest;
use super::sizes::{InferredSizes, SharedTaskSize, reported_size};
use super::slab::SlabSlot;
use super::sums::{ResourceKinds, ScalarSums};
use crate::{Capabilities, Constraints, Demand, MinAllocatable};

/// A framework.
#[derive(Debug)]
pub(crate) struct AllocatorFramework {
    pub(crate) id: FrameworkId,
    /// The sort rank of its id.
    pub(crate) rank: NameRank,
    /// Whether it has subscribed. Otherwise it is known only from the tasks that agents report.
    pub(crate) subscribed: bool,
    pub(crate) active: bool,
    pub(crate) capabilities: Capabilities,
    /// Its clients by role. A client of an unsubscribed role remains until its allocations are
    /// freed.
    pub(crate) clients: BTreeMap<Role, SlabSlot>,
}

/// A framework in one of its roles.
#[derive(Debug)]
pub(crate) struct AllocatorClient {
    pub(crate) framework: SlabSlot,
    pub(crate) role: SlabSlot,
    /// Its allocated amounts, as counted in shares.
    pub(crate) held: ScalarSums,
    /// The total size of its accumulations on all agents.
    pub(crate) accumulating: ScalarSums,
    /// The number of agents on which it has allocations.
    pub(crate) n_agents_held: u32,
    /// Its sort key among the role's clients, while it accepts offers.
    pub(crate) sort_key: Option<SiblingKey>,
    /// The minimum request that is currently counted for it in the role tree.
    pub(crate) counted_minimum: Option<MinimumRequest>,
    pub(crate) filters: ClientFilters,
    /// Its subscription; `None` once it leaves the role.
    pub(crate) subscription: Option<Box<ClientSubscription>>,
}

/// The offer settings and observed behaviour of a subscribed client.
#[derive(Debug)]
pub(crate) struct ClientSubscription {
    pub(crate) suppressed: bool,
    /// Its minimum offer size, as it specified or as configured.
    pub(crate) min_allocatable: MinimumRequest,
    /// The minimum without the client's smallest task, while `min_allocatable` includes that.
    pub(crate) own_minimum: Option<MinimumRequest>,
    pub(crate) constraints: Option<CachedConstraints>,
    pub(crate) demand: Option<ActiveDemand>,
    /// The pending tasks that it reported, by size.
    pub(crate) pending: Option<Vec<(SharedTaskSize, u32)>>,
    /// The task sizes inferred from its behaviour.
    pub(crate) inferred_sizes: InferredSizes,
    /// The number of grants it has received.
    pub(crate) n_grants: u64,
    /// The global sequence number of its latest grant.
    pub(crate) last_grant: u64,
    /// The number of consecutive unused offers.
    pub(crate) decline_streak: u32,
    /// The round in which the latest unused offer was counted.
    pub(crate) last_decline_round: Option<u64>,
    /// The bundles declined in this streak, oldest first, each with the time until which the client
    /// is deprioritised for it.
    pub(crate) declined: Vec<(InternedBundle, Timestamp)>,
    /// The agents that have an accumulation for it, oldest first.
    pub(crate) accumulation_agents: Vec<SlabSlot>,
    /// No new accumulation before this.
    pub(crate) cooldown_until: Option<Timestamp>,
}

impl ClientSubscription {
    pub(crate) fn new(min_allocatable: MinimumRequest) -> Self {
        Self {
            suppressed: false,
            min_allocatable,
            own_minimum: None,
            constraints: None,
            demand: None,
            pending: None,
            inferred_sizes: InferredSizes::default(),
            n_grants: 0,
            last_grant: 0,
            decline_streak: 0,
            last_decline_round: None,
            declined: Vec::new(),
            accumulation_agents: Vec::new(),
            cooldown_until: None,
        }
    }

    /// Its effective minimum request: one bundle of its demand, or else its minimum offer size.
    pub(crate) fn minimum_request(&self) -> &MinimumRequest {
        self.demand
            .as_ref()
            .map_or(&self.min_allocatable, |demand| &demand.minimum_request)
    }
}

/// A demand.
#[derive(Debug)]
pub(crate) struct ActiveDemand {
    pub(crate) demand: Demand,
    /// The size of one bundle.
    pub(crate) size: SharedTaskSize,
    /// Bundles not yet granted.
    pub(crate) remaining: u32,
    minimum_request: MinimumRequest,
    /// The demand's sequence number, which gives its age.
    pub(crate) sequence: u64,
}

impl ActiveDemand {
    pub(crate) fn new(mut demand: Demand, sequence: u64, kinds: &mut ResourceKinds) -> Self {
        demand.bundle.retain(|_, amount| !amount.is_zero());
        let size = reported_size(&demand.bundle, kinds);
        Self {
            remaining: demand.count,
            minimum_request: Arc::new(vec![size.scalars.to_vec()]),
            size,
            demand,
            sequence,
        }
    }
}

/// Converts a minimum offer size from resource names to kind numbers.
pub(crate) fn to_minimum_request(
    min: &MinAllocatable,
    kinds: &mut ResourceKinds,
) -> MinimumRequest {
    let mut min_allocatable: Vec<Vec<_>> = min
        .iter()
        .map(|amounts| {
            let mut amounts = kinds.index_amounts(amounts);
            amounts.retain(|(_, amount)| *amount > 0);
            amounts
        })
        .collect();
    min_allocatable.sort();
    Arc::new(min_allocatable)
}

/// Offer constraints with a cached result per agent. Attributes never change while an agent is
/// registered.
#[derive(Debug)]
pub(crate) struct CachedConstraints {
    pub(crate) constraints: Constraints,
    cache: RefCell<ConstraintResultCache>,
}

#[derive(Debug, Default)]
struct ConstraintResultCache {
    checked: FixedBitSet,
    matching: FixedBitSet,
}

impl CachedConstraints {
    pub(crate) fn new(constraints: Constraints) -> Self {
        Self {
            constraints,
            cache: RefCell::default(),
        }
    }

    /// Whether the agent in this slot satisfies the constraints.
    pub(crate) fn matches(&self, slot: SlabSlot, agent: &AllocatorAgent) -> bool {
        let mut cache = self.cache.borrow_mut();
        let at = slot as usize;
        if !cache.checked.contains(at) {
            cache.checked.grow_and_insert(at);
            cache.matching.grow(at + 1);
            let matches = self.constraints.wants(agent.properties());
            cache.matching.set(at, matches);
        }
        cache.matching.contains(at)
    }

    /// Invalidates the cached result for a slot that another agent now uses.
    pub(crate) fn invalidate(&self, slot: SlabSlot) {
        let mut cache = self.cache.borrow_mut();
        if cache.checked.contains(slot as usize) {
            cache.checked.set(slot as usize, false);
        }
    }
}
