//! Clients and their subscriptions. A client is a framework in one of its roles.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_types::{FrameworkId, Role, Timestamp};
use fixedbitset::FixedBitSet;

use super::agents::Agent;
use super::bundle::Bundle;
use super::filters::ClientFilters;
use super::order::Key;
use super::ranks::Rank;
use super::roles::Appetite;
use super::sizes::{Learned, Size, stated};
use super::slab::Slot;
use super::sums::{Kinds, Sums};
use crate::{Capabilities, Constraints, Demand, MinAllocatable};

/// A framework.
#[derive(Debug)]
pub(crate) struct Framework {
    pub(crate) id: FrameworkId,
    /// The sort rank of its id.
    pub(crate) rank: Rank,
    /// Whether it has subscribed. Otherwise it is known only from the tasks that agents report.
    pub(crate) known: bool,
    pub(crate) active: bool,
    pub(crate) capabilities: Capabilities,
    /// Its clients by role. A client of an unsubscribed role remains until its allocations are
    /// freed.
    pub(crate) clients: BTreeMap<Role, Slot>,
}

/// A framework in one of its roles.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) framework: Slot,
    pub(crate) role: Slot,
    /// Its allocated amounts, as counted in shares.
    pub(crate) held: Sums,
    /// The total size of its accumulations on all agents.
    pub(crate) promised: Sums,
    /// The number of agents on which it has allocations.
    pub(crate) holds: u32,
    /// Its sort key among the role's clients, while it accepts offers.
    pub(crate) place: Option<Key>,
    /// The minimum request that is currently counted for it in the role tree.
    pub(crate) listed: Option<Appetite>,
    pub(crate) filters: ClientFilters,
    /// Its subscription; `None` once it leaves the role.
    pub(crate) wants: Option<Box<ClientState>>,
}

/// The offer settings and observed behaviour of a subscribed client.
#[derive(Debug)]
pub(crate) struct ClientState {
    pub(crate) suppressed: bool,
    /// Its minimum offer size, as it specified or as configured.
    pub(crate) least: Appetite,
    pub(crate) constraints: Option<Constrained>,
    pub(crate) demand: Option<Asked>,
    /// The pending tasks that it reported, by size.
    pub(crate) pending: Option<Vec<(Size, u32)>>,
    /// The task sizes inferred from its behaviour.
    pub(crate) learned: Learned,
    /// The number of grants it has received.
    pub(crate) count: u64,
    /// The global sequence number of its latest grant.
    pub(crate) served: u64,
    /// The number of consecutive unused offers. The next field is the round in which the last one
    /// was counted.
    pub(crate) row: u32,
    pub(crate) row_round: Option<u64>,
    /// The bundles declined in this streak, oldest first, each with the time until which the client
    /// is deprioritized for it.
    pub(crate) returned: Vec<(Bundle, Timestamp)>,
    /// The agents that have an accumulation for it, oldest first.
    pub(crate) kept: Vec<Slot>,
    /// No new accumulation before this.
    pub(crate) cooling_until: Option<Timestamp>,
}

impl ClientState {
    pub(crate) fn new(least: Appetite) -> Self {
        Self {
            suppressed: false,
            least,
            constraints: None,
            demand: None,
            pending: None,
            learned: Learned::default(),
            count: 0,
            served: 0,
            row: 0,
            row_round: None,
            returned: Vec::new(),
            kept: Vec::new(),
            cooling_until: None,
        }
    }

    /// Its effective minimum request: one bundle of its demand, or else its minimum offer size.
    pub(crate) fn appetite(&self) -> &Appetite {
        self.demand
            .as_ref()
            .map_or(&self.least, |asked| &asked.appetite)
    }
}

/// A demand.
#[derive(Debug)]
pub(crate) struct Asked {
    pub(crate) demand: Demand,
    /// The size of one bundle.
    pub(crate) size: Size,
    /// Bundles not yet granted.
    pub(crate) left: u32,
    appetite: Appetite,
    /// The demand's sequence number, which gives its age.
    pub(crate) number: u64,
}

impl Asked {
    pub(crate) fn new(mut demand: Demand, number: u64, kinds: &mut Kinds) -> Self {
        demand.bundle.retain(|_, amount| !amount.is_zero());
        let size = stated(&demand.bundle, kinds);
        Self {
            left: demand.count,
            appetite: Arc::new(vec![size.scalars.to_vec()]),
            size,
            demand,
            number,
        }
    }
}

/// Converts a minimum offer size from resource names to kind numbers.
pub(crate) fn least(min: &MinAllocatable, kinds: &mut Kinds) -> Appetite {
    let mut least: Vec<Vec<_>> = min
        .iter()
        .map(|amounts| {
            let mut amounts = kinds.numbered(amounts);
            amounts.retain(|(_, amount)| *amount > 0);
            amounts
        })
        .collect();
    least.sort();
    Arc::new(least)
}

/// Offer constraints with a cached result per agent. Attributes never change while an agent is
/// registered.
#[derive(Debug)]
pub(crate) struct Constrained {
    pub(crate) constraints: Constraints,
    known: RefCell<Known>,
}

#[derive(Debug, Default)]
struct Known {
    checked: FixedBitSet,
    wanted: FixedBitSet,
}

impl Constrained {
    pub(crate) fn new(constraints: Constraints) -> Self {
        Self {
            constraints,
            known: RefCell::default(),
        }
    }

    /// Whether the agent in this slot satisfies the constraints.
    pub(crate) fn wants(&self, slot: Slot, agent: &Agent) -> bool {
        let mut known = self.known.borrow_mut();
        let at = slot as usize;
        if !known.checked.contains(at) {
            known.checked.grow_and_insert(at);
            known.wanted.grow(at + 1);
            let wanted = self.constraints.wants(agent.described());
            known.wanted.set(at, wanted);
        }
        known.wanted.contains(at)
    }

    /// Invalidates the cached result for a slot that another agent now uses.
    pub(crate) fn forget(&self, slot: Slot) {
        let mut known = self.known.borrow_mut();
        if known.checked.contains(slot as usize) {
            known.checked.set(slot as usize, false);
        }
    }
}
