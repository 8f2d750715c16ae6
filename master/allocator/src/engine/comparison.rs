//! Compares two clients at the point where their paths in the role tree diverge.

use std::cmp::Ordering;

use super::order::{LEAF, ServiceLevel};
use super::ranking::ranker;
use super::roles::WEIGHT_DEFAULT;
use super::sizes::TaskSizeInfo;
use super::slab::SlabSlot;
use super::state::AllocatorState;
use super::sums::{ScalarSums, Scalars, ShareRatio};
use crate::{ContenderId, ServiceRank};

/// The entity that competes for a client at the point where two clients' paths diverge.
#[derive(Debug, Clone, Copy)]
enum CompetingSide {
    Client(SlabSlot),
    /// The clients of a role itself.
    Own(SlabSlot),
    /// A role with its descendants.
    Role(SlabSlot),
}

impl AllocatorState {
    fn competing_sides(&self, left: SlabSlot, right: SlabSlot) -> (CompetingSide, CompetingSide) {
        let (l, r) = (self.clients[left].role, self.clients[right].role);
        if l == r {
            return (CompetingSide::Client(left), CompetingSide::Client(right));
        }
        let node = |at| self.roles.node(at);
        let up = |(at, _)| (node(at).parent, CompetingSide::Role(at));
        let (mut l, mut r) = ((l, CompetingSide::Own(l)), (r, CompetingSide::Own(r)));
        while l.0 != r.0 {
            let (left, right) = (node(l.0).depth, node(r.0).depth);
            if left >= right {
                l = up(l);
            }
            if right >= left {
                r = up(r);
            }
        }
        (l.1, r.1)
    }

    /// A side's allocated amounts, accumulating amounts and weight.
    fn sums_of(&self, side: CompetingSide) -> (&ScalarSums, &ScalarSums, u64) {
        match side {
            CompetingSide::Client(client) => {
                let client = &self.clients[client];
                (&client.held, &client.accumulating, WEIGHT_DEFAULT)
            }
            CompetingSide::Own(role) => {
                let node = self.roles.node(role);
                (&node.own_held, &node.own_accumulating, WEIGHT_DEFAULT)
            }
            CompetingSide::Role(role) => {
                let node = self.roles.node(role);
                (&node.held, &node.accumulating, node.weight())
            }
        }
    }

    /// The rank that a side has with this allocation.
    fn rank_with(&self, side: CompetingSide, held: &ScalarSums) -> ServiceRank {
        let id = || match side {
            CompetingSide::Client(client) => self.contender_id(&self.clients[client]),
            CompetingSide::Own(role) => ContenderId::OwnFrameworks(self.roles.node(role).path()),
            CompetingSide::Role(role) => ContenderId::Role(self.roles.node(role).path()),
        };
        ranker!(self).rank(&id, held, self.sums_of(side).2)
    }

    fn rank_of(&self, side: CompetingSide) -> ServiceRank {
        self.rank_with(side, self.sums_of(side).0)
    }

    /// The rank that the client's side would have with its accumulations and `more` added.
    fn rank_with_accumulating(
        &self,
        client: SlabSlot,
        side: CompetingSide,
        more: &Scalars,
    ) -> ServiceRank {
        let (held, accumulating, _) = self.sums_of(side);
        let mut sum = accumulating.clone();
        if let Some(later) = self.accumulating_after_reviewed(client) {
            sum.subtract(later.as_scalars());
        }
        sum.add(held.as_scalars());
        sum.add(more);
        self.rank_with(side, &sum)
    }

    pub(crate) fn has_smaller_share(&self, client: SlabSlot, other: SlabSlot) -> bool {
        let (client_side, rival) = self.competing_sides(client, other);
        self.rank_of(client_side) < self.rank_of(rival)
    }

    /// Orders two clients as the role tree does.
    pub(crate) fn compare_clients(&self, left: SlabSlot, right: SlabSlot) -> Ordering {
        let (l, r) = self.competing_sides(left, right);
        self.sort_key_of(l).cmp(&self.sort_key_of(r))
    }

    /// The sort key of a side.
    fn sort_key_of(&self, side: CompetingSide) -> (ServiceLevel, &str) {
        match side {
            CompetingSide::Client(client) => {
                let client = &self.clients[client];
                let id = &self.frameworks[client.framework].id;
                (self.service_level(client), id.as_str())
            }
            CompetingSide::Own(role) => {
                let node = self.roles.node(role);
                (node.leaf_service_level(ranker!(self)), LEAF)
            }
            CompetingSide::Role(role) => self.roles.node(role).sort_key(ranker!(self)),
        }
    }

    /// Whether `client` has a lower share than `other` and would not exceed it with its
    /// accumulations plus `size`. The second condition is waived if it has nothing at all yet.
    pub(crate) fn is_underserved(
        &self,
        client: SlabSlot,
        other: SlabSlot,
        size: &TaskSizeInfo,
    ) -> bool {
        let (client_side, rival) = self.competing_sides(client, other);
        let rival = self.rank_of(rival);
        let with = |more| self.rank_with_accumulating(client, client_side, more);
        self.rank_of(client_side) < rival
            && (with(&size.scalars) <= rival || with(&[]).share == ShareRatio::ZERO)
    }

    /// Orders two clients by share, including their accumulations.
    pub(crate) fn compare_with_accumulating(&self, left: SlabSlot, right: SlabSlot) -> Ordering {
        let (l, r) = self.competing_sides(left, right);
        let share = |client, side| self.rank_with_accumulating(client, side, &[]);
        let order = share(left, l).cmp(&share(right, r));
        order.then_with(|| self.compare_clients(left, right))
    }
}
