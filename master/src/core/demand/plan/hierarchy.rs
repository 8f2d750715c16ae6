//! Who is next in the role tree, by dynamic hierarchical DRF (Bhattacharya et al., SoCC 2013).
//!
//! A parent counts its children that want more as if they were all as far behind as the last of
//! them, and ignores saturated resources. One child's use of a resource therefore cannot starve a
//! sibling of another. Each parent keeps sums over its children, so an update walks only one path.

use std::collections::BTreeSet;

use allotment_allocator::ServiceRank;
use allotment_types::Timestamp;
use allotment_types::share::ShareRatio;

use super::order::{PlannerShares, ROOT};

/// Real machines are never filled exactly, so a resource is saturated once at most one part in this
/// many is left. A task competes for a resource only if that remainder could run out before the
/// task's dominant resource does.
const SATURATION: u64 = 10;

/// Units of a lower class come first, whatever their shares.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TurnClass {
    Replacement,
    BelowGuarantee,
    ByShare,
}

/// Decides between equal ranks. Times vary with the delays of messages, so they are used only where a
/// count could let newcomers starve a framework.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TieBreak {
    /// It runs nothing, and has waited since then.
    WaitingSince(Timestamp),
    /// As in Mesos, the one that was served less often is next.
    Launches(u64),
}

/// The next unit of a framework in a role.
#[derive(Debug)]
pub(super) struct LeafDemand {
    pub(super) class: TurnClass,
    pub(super) tie: TieBreak,
    /// Its amounts. `None` if it is blocked by a limit or for lack of room.
    pub(super) needs: Option<Vec<u128>>,
}

/// The place of a node among its siblings, ending with its index.
type Turn = (TurnClass, ServiceRank, TieBreak, usize);

/// What unblocked nodes contribute to their parent, for one resource.
#[derive(Debug, Clone, Copy, Default)]
struct UnblockedAmount {
    held: u128,
    /// The amount that they would have at a weighted share of 1.
    per_share: f64,
    /// How many of them compete for the resource.
    n_competing: u32,
}

#[derive(Debug, Default)]
struct TurnNode {
    demand: Option<LeafDemand>,
    /// Its entries in its parent.
    turn: Option<Turn>,
    contribution: Option<(ShareRatio, Vec<UnblockedAmount>)>,
    /// Its children that wait, those of them that are unblocked, and the sums of the latter.
    turns: BTreeSet<Turn>,
    unblocked: BTreeSet<(ShareRatio, usize)>,
    sums: Vec<UnblockedAmount>,
}

/// The serving order of the nodes of a [`PlannerShares`].
#[derive(Debug)]
pub(super) struct ServingOrder {
    nodes: Vec<TurnNode>,
    saturated: Vec<bool>,
}

fn saturated(shares: &PlannerShares<'_>) -> impl Iterator<Item = bool> {
    let amounts = shares.total.iter().zip(&shares.nodes[ROOT].held);
    amounts.map(|(total, held)| total.saturating_sub(*held) * u128::from(SATURATION) <= *total)
}

impl ServingOrder {
    /// An order in which nothing waits.
    pub(super) fn new(shares: &PlannerShares<'_>) -> Self {
        Self {
            nodes: shares.nodes.iter().map(|_| TurnNode::default()).collect(),
            saturated: saturated(shares).collect(),
        }
    }

    /// The leaf that is next, and the class with which it was entered.
    pub(super) fn next(&self) -> Option<(usize, TurnClass)> {
        let first = |at: usize| self.nodes[at].turns.first();
        let (class, .., leaf) = std::iter::successors(first(ROOT), |(.., at)| first(*at)).last()?;
        Some((*leaf, *class))
    }

    /// Replaces a leaf's demand, and takes note of its allocation.
    pub(super) fn set(
        &mut self,
        shares: &PlannerShares<'_>,
        leaf: usize,
        demand: Option<LeafDemand>,
    ) {
        self.nodes[leaf].demand = demand;
        if saturated(shares).ne(self.saturated.iter().copied()) {
            // Allocations only grow during a plan, so this happens once for each resource. A child's
            // index is higher than its parent's.
            self.saturated = saturated(shares).collect();
            return (1..self.nodes.len())
                .rev()
                .for_each(|at| self.update(shares, at));
        }
        let upwards = std::iter::successors(Some(leaf), |at| Some(shares.nodes[*at].parent));
        upwards
            .take_while(|at| *at != ROOT)
            .for_each(|at| self.update(shares, at));
    }

    /// Replaces a node's entries in its parent.
    fn update(&mut self, shares: &PlannerShares<'_>, at: usize) {
        let (node, allocation) = (&self.nodes[at], &shares.nodes[at]);
        let (amounts, competes) = self.counted_amounts(shares, at);
        let share = shares.share_of(amounts.iter().copied(), allocation.weight);
        let first = (node.demand.as_ref().map(|it| (it.class, it.tie)))
            .or_else(|| node.turns.first().map(|(class, _, tie, _)| (*class, *tie)));
        let turn = first.map(|(class, tie)| (class, shares.rank(at, &amounts, share), tie, at));
        let contribution = competes.map(|competes| {
            let parts = (0..amounts.len()).map(|index| UnblockedAmount {
                held: allocation.held[index],
                per_share: match amounts[index] {
                    0 => 0.0,
                    amount => amount as f64 / share.as_f64(),
                },
                n_competing: competes[index].into(),
            });
            (share, Vec::from_iter(parts))
        });
        let Ok([node, parent]) = self.nodes.get_disjoint_mut([at, allocation.parent]) else {
            return;
        };
        if let Some(old) = std::mem::replace(&mut node.turn, turn) {
            parent.turns.remove(&old);
        }
        parent.turns.extend(turn);
        if let Some((share, parts)) = std::mem::replace(&mut node.contribution, contribution) {
            parent.unblocked.remove(&(share, at));
            for (sum, part) in parent.sums.iter_mut().zip(parts) {
                sum.held -= part.held;
                sum.per_share -= part.per_share;
                sum.n_competing -= part.n_competing;
            }
        }
        if let Some((share, parts)) = &node.contribution {
            parent.unblocked.insert((*share, at));
            parent.sums.resize_with(parts.len(), Default::default);
            for (sum, part) in parent.sums.iter_mut().zip(parts) {
                sum.held += part.held;
                sum.per_share += part.per_share;
                sum.n_competing += part.n_competing;
            }
        }
    }

    /// The amounts that count in a node's share. If it is unblocked, also the resources for which it
    /// competes.
    #[expect(
        clippy::cast_possible_truncation,
        reason = "a scaled amount is below the real one"
    )]
    fn counted_amounts(
        &self,
        shares: &PlannerShares<'_>,
        at: usize,
    ) -> (Vec<u128>, Option<Vec<bool>>) {
        let (node, held) = (&self.nodes[at], &shares.nodes[at].held);
        if let Some(needs) = node.demand.as_ref().and_then(|it| it.needs.as_ref()) {
            // With its own dominant resource, a role with one framework has that framework's share.
            let (dominant, _) = shares.dominant_resource(held.iter().copied());
            let negligible = shares.share_of(needs.iter().copied(), SATURATION);
            let competes = (0..held.len()).map(|index| {
                (index == dominant && held[index] > 0)
                    || ShareRatio::dominant([(needs[index], shares.total[index])], 1) > negligible
            });
            return (held.clone(), Some(competes.collect()));
        }
        let Some((lowest, _)) = node.unblocked.first() else {
            return (held.clone(), None);
        };
        let amounts = node.sums.iter().enumerate().map(|(index, sum)| {
            if self.saturated[index] && sum.n_competing == 0 {
                return 0;
            }
            held[index] - sum.held + (sum.per_share * lowest.as_f64()).round() as u128
        });
        let competes = node.sums.iter().map(|sum| sum.n_competing > 0);
        (amounts.collect(), Some(competes.collect()))
    }
}
