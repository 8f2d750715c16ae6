//! A randomized module: draws roles at random by weight, then the frameworks of a role uniformly.
//!
//! Shares are ignored and weights apply (Mesos: `sorter/random`). The draws derive from the seed,
//! the round, the agent and the phase, so the same inputs give the same offers on every machine.
//! Everything else follows `docs/design/allocation.md`.

use crate::Settings;
use allotment_types::random::{Random, mix};

use crate::engine::{Books, Branch, Engine, Flow, Phase, Policy, ROOT, Slot, View};

/// The module `random`.
pub type RandomSorter = Engine<Chance>;

/// The policy that serves clients in random order.
#[derive(Debug, Default)]
pub struct Chance;

impl RandomSorter {
    /// A module with these settings.
    pub fn new(settings: Settings) -> Self {
        Self::with_policy(settings, Chance)
    }
}

impl Policy for Chance {
    fn order(
        &mut self,
        books: &Books,
        phase: Phase,
        agent: Slot,
        mut visit: impl FnMut(Slot, Slot) -> Flow,
    ) {
        let mut lots = Lots::new(books, phase, agent);
        draw_below(
            books,
            &mut lots,
            ROOT,
            View::of(books, phase, agent),
            &mut visit,
        );
    }

    fn first(&self, _: &Books, _: impl FnMut(Slot) -> bool) -> Option<Slot> {
        None
    }
}

/// Visits the subtree of a role in weighted random order. Returns whether to stop.
fn draw_below(
    books: &Books,
    lots: &mut Lots,
    role: Slot,
    view: View,
    visit: &mut impl FnMut(Slot, Slot) -> Flow,
) -> bool {
    let (view, mut branches) = books.branches(role, view);
    while let Some(branch) = lots.take(&mut branches) {
        match branch {
            Branch::Role(slot) => {
                if draw_below(books, lots, slot, view, visit) {
                    return true;
                }
            }
            Branch::Leaf => {
                let clients = books.clients_in(role).map(|client| (client, 1));
                let mut clients: Vec<(Slot, u64)> = clients.collect();
                while let Some(client) = lots.take(&mut clients) {
                    if visit(client, role) == Flow::Stop {
                        return true;
                    }
                }
            }
        }
    }
    false
}

/// A deterministic random sampler.
#[derive(Debug)]
struct Lots(Random);

impl Lots {
    fn new(books: &Books, phase: Phase, agent: Slot) -> Self {
        let phase = match phase {
            Phase::Guarantees => 1,
            Phase::FairShare => 2,
        };
        let seeds = [
            books.seed(),
            books.round(),
            books.registration(agent),
            books.n_grants(),
            phase,
        ];
        let seeds = seeds.into_iter();
        Self(Random::new(
            seeds.fold(0, |state, seed| mix(state ^ mix(seed))),
        ))
    }

    /// A number below `bound`, which must be above 0. The bias is at most one part in 2^64 / bound.
    fn below(&mut self, bound: u128) -> u128 {
        self.0.next_u128() % bound
    }

    /// Removes one item, chosen with probability proportional to its weight.
    fn take<T>(&mut self, from: &mut Vec<(T, u64)>) -> Option<T> {
        let total: u128 = from.iter().map(|(_, weight)| u128::from(*weight)).sum();
        if total == 0 {
            return None;
        }
        let mut lot = self.below(total);
        let at = from.iter().position(|(_, weight)| {
            let weight = u128::from(*weight);
            if lot < weight {
                return true;
            }
            lot -= weight;
            false
        })?;
        Some(from.swap_remove(at).0)
    }
}
