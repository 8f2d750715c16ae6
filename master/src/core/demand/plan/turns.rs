//! Serves the waiting units in order: frameworks by the role tree, and each one's units as it states.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::hierarchy::{LeafDemand, ServingOrder, TieBreak, TurnClass};
use super::{DemandPlanner, PlanningEntry, UNITS_MAX, WORK_MAX};
use crate::internal::core::demand::summary::MainAmounts;

/// By leaf: a host that has room for its next unit, and that unit's amounts.
type FittingUnits = BTreeMap<usize, (usize, MainAmounts)>;

/// The place of an entry's next unit in its framework's order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct UnitPlace {
    is_unordered: bool,
    priority: Reverse<i32>,
    /// The tier and level of its user. They are 0 within the user's own list.
    standing: (u64, u64),
    place: u32,
    item: usize,
}

#[derive(Debug, Default)]
struct UserUnits {
    /// How much the planned units have raised the user's level.
    raised: u64,
    units: BTreeSet<UnitPlace>,
    /// Its entry in [`ClientUnits::heads`].
    head: Option<UnitPlace>,
}

/// The units of one framework in one role that are left to plan.
#[derive(Debug, Default)]
struct ClientUnits {
    users: BTreeMap<u32, UserUnits>,
    /// The next unit of each user.
    heads: BTreeSet<UnitPlace>,
    /// An entry after which the framework's next unit is not known.
    exhausted: Option<usize>,
}

impl ClientUnits {
    fn first(&self) -> Option<usize> {
        self.exhausted.or_else(|| Some(self.heads.first()?.item))
    }

    /// Moves an entry to the place of its next unit. It had `n_before` planned units when it was last
    /// entered.
    fn enter(&mut self, items: &[PlanningEntry<'_>], at: usize, n_before: u32) {
        let (item, waiting) = (&items[at], &items[at].entry.waiting);
        let place = |n: u32| UnitPlace {
            is_unordered: n >= waiting.ahead,
            priority: Reverse(waiting.priority),
            standing: (0, 0),
            place: *(waiting
                .places
                .get(n as usize)
                .or_else(|| waiting.places.back()))
            .unwrap_or(&0),
            item: at,
        };
        let user = self.users.entry(waiting.user.id).or_default();
        let step = waiting
            .user
            .step
            .saturating_mul((item.n_planned - n_before).into());
        user.raised = user.raised.saturating_add(step);
        user.units.remove(&place(n_before));
        (user.units).extend((!item.is_done && item.has_more()).then(|| place(item.n_planned)));
        let head = user.units.first().map(|unit| {
            let stated = &items[unit.item].entry.waiting.user;
            UnitPlace {
                standing: (stated.tier, stated.level.saturating_add(user.raised)),
                ..*unit
            }
        });
        if let Some(old) = std::mem::replace(&mut user.head, head) {
            self.heads.remove(&old);
        }
        self.heads.extend(head);
    }
}

impl<'a> DemandPlanner<'a> {
    pub(super) fn serve_in_order(&mut self, items: &mut [PlanningEntry<'a>]) {
        let mut clients: BTreeMap<usize, ClientUnits> = BTreeMap::new();
        for (at, item) in items.iter().enumerate() {
            let client = clients.entry(item.leaf).or_default();
            client.enter(items, at, 0);
            if self.awaits_sequel(item) {
                client.exhausted = Some(at);
            }
        }
        let mut order = ServingOrder::new(&self.shares);
        let mut fitting = FittingUnits::new();
        for (leaf, client) in &clients {
            let demand = client
                .first()
                .map(|at| self.demand_of(&items[at], &mut fitting));
            order.set(&self.shares, *leaf, demand);
        }
        self.spend(clients.len());
        while let Some((leaf, class)) = order.next() {
            let client = clients.entry(leaf).or_default();
            if self.work.get() >= WORK_MAX {
                return self.on_work_limit();
            }
            // A sibling may have used up the guarantee with which the leaf was entered.
            if let Some(at) = client
                .first()
                .filter(|at| self.class_of(&items[*at]) == class)
            {
                if client.exhausted.take().is_some() {
                    self.end_known_order();
                } else {
                    let n_before = items[at].n_planned;
                    self.serve_next(&mut items[at]);
                    client.enter(items, at, n_before);
                    client.exhausted = self.awaits_sequel(&items[at]).then_some(at);
                }
            }
            let outdated = fitting.extract_if(.., |other, (host, needs)| {
                *other == leaf || !self.hosts[*host].idle_amounts.covers(*needs)
            });
            for leaf in BTreeSet::from_iter(outdated.map(|(other, _)| other).chain([leaf])) {
                self.spend(1);
                let demand = clients[&leaf]
                    .first()
                    .map(|at| self.demand_of(&items[at], &mut fitting));
                order.set(&self.shares, leaf, demand);
            }
        }
    }

    fn serve_next(&mut self, item: &mut PlanningEntry<'a>) {
        let n_before = item.n_planned;
        self.serve(item, None);
        item.is_done |= item.n_planned == n_before;
        if item.n_planned == UNITS_MAX {
            self.refuse_later_holds(item);
        }
    }

    fn class_of(&self, item: &PlanningEntry<'a>) -> TurnClass {
        if item.is_replacement() {
            TurnClass::Replacement
        } else if self.ledger.is_below_guarantee(item.role) {
            TurnClass::BelowGuarantee
        } else {
            TurnClass::ByShare
        }
    }

    /// A wide unit that fits nowhere now is not blocked, because it competes for a hold.
    fn demand_of(&self, item: &PlanningEntry<'a>, fitting: &mut FittingUnits) -> LeafDemand {
        let shape = item
            .entry
            .waiting
            .shapes
            .first()
            .filter(|_| item.is_smallest && self.division.has_rivals && !self.is_large());
        let has_room = shape.is_none_or(|shape| {
            let host = self
                .hosts
                .iter()
                .rposition(|host| host.idle_amounts.covers(shape.amounts));
            fitting.extend(host.map(|host| (item.leaf, (host, shape.amounts))));
            host.is_some()
        });
        let is_within_limits = self.ledger.check_limits(item.role, &item.charge).is_ok();
        LeafDemand {
            class: self.class_of(item),
            tie: if self.shares.nodes[item.leaf]
                .held
                .iter()
                .all(|amount| *amount == 0)
            {
                TieBreak::WaitingSince(item.entry.since)
            } else {
                TieBreak::Launches(self.demands[item.framework].roles[item.role].n_launches)
            },
            needs: (has_room && is_within_limits)
                .then(|| self.shares.amounts(&item.size).collect()),
        }
    }
}
