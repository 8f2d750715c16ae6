//! Compares two clients at the point where their paths in the role tree diverge.

use std::cmp::Ordering;

use super::books::Books;
use super::order::{LEAF, Standing};
use super::roles::WEIGHT_DEFAULT;
use super::sizes::SizeInfo;
use super::slab::Slot;
use super::sums::{Ratio, Scalars, Sums};

/// The entity that competes for a client at the point where two clients' paths diverge.
#[derive(Debug, Clone, Copy)]
enum Side {
    Client(Slot),
    /// The clients of a role itself.
    Own(Slot),
    /// A role with its descendants.
    Role(Slot),
}

impl Books {
    fn sides(&self, left: Slot, right: Slot) -> (Side, Side) {
        let (l, r) = (self.clients[left].role, self.clients[right].role);
        if l == r {
            return (Side::Client(left), Side::Client(right));
        }
        let node = |at| self.roles.node(at);
        let up = |(at, _)| (node(at).parent, Side::Role(at));
        let (mut l, mut r) = ((l, Side::Own(l)), (r, Side::Own(r)));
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
    fn sums_of(&self, side: Side) -> (&Sums, &Sums, u64) {
        match side {
            Side::Client(client) => {
                let client = &self.clients[client];
                (&client.held, &client.promised, WEIGHT_DEFAULT)
            }
            Side::Own(role) => {
                let node = self.roles.node(role);
                (&node.own_held, &node.own_promised, WEIGHT_DEFAULT)
            }
            Side::Role(role) => {
                let node = self.roles.node(role);
                (&node.held, &node.promised, node.weight())
            }
        }
    }

    fn share_of(&self, side: Side) -> Ratio {
        let (held, _, weight) = self.sums_of(side);
        held.dominant(&self.totals, weight)
    }

    /// The share that the client's side would have with its accumulations and `more` added.
    fn share_with_promised(&self, client: Slot, side: Side, more: &Scalars) -> Ratio {
        let (held, promised, weight) = self.sums_of(side);
        let earlier = self.promised_later(client).map(|later| {
            let mut earlier = promised.clone();
            earlier.subtract(later.as_scalars());
            earlier
        });
        let promised = earlier.as_ref().unwrap_or(promised);
        let parts = [held.as_scalars(), promised.as_scalars(), more];
        Ratio::dominant_of(parts, &self.totals, weight)
    }

    pub(crate) fn has_smaller_share(&self, client: Slot, other: Slot) -> bool {
        let (mine, theirs) = self.sides(client, other);
        self.share_of(mine) < self.share_of(theirs)
    }

    /// Orders two clients as the role tree does.
    pub(crate) fn compare(&self, left: Slot, right: Slot) -> Ordering {
        let (l, r) = self.sides(left, right);
        self.standing_of(l).cmp(&self.standing_of(r))
    }

    /// The sort key of a side.
    fn standing_of(&self, side: Side) -> (Standing, &str) {
        match side {
            Side::Client(client) => {
                let client = &self.clients[client];
                let id = &self.frameworks[client.framework].id;
                (self.standing(client), id.as_str())
            }
            Side::Own(role) => {
                let node = self.roles.node(role);
                (node.leaf_standing(&self.totals), LEAF)
            }
            Side::Role(role) => self.roles.node(role).among_siblings(&self.totals),
        }
    }

    /// Whether `client` has a lower share than `other` and would not exceed it with its
    /// accumulations plus `size`. The second condition is waived if it has nothing at all yet.
    pub(crate) fn has_less(&self, client: Slot, other: Slot, size: &SizeInfo) -> bool {
        let (mine, theirs) = self.sides(client, other);
        let theirs = self.share_of(theirs);
        let with = |more| self.share_with_promised(client, mine, more);
        self.share_of(mine) < theirs && (with(&size.scalars) <= theirs || with(&[]) == Ratio::ZERO)
    }

    /// Orders two clients by share, including their accumulations.
    pub(crate) fn compare_with_promised(&self, left: Slot, right: Slot) -> Ordering {
        let (l, r) = self.sides(left, right);
        let share = |client, side| self.share_with_promised(client, side, &[]);
        let order = share(left, l).cmp(&share(right, r));
        order.then_with(|| self.compare(left, right))
    }
}
