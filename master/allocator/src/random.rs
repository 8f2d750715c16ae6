//! A randomized module: draws roles at random by weight, then the frameworks of a role uniformly.
//!
//! Shares are ignored and weights apply (Mesos: `sorter/random`). The draws derive from the seed,
//! the round, the agent and the phase, so the same inputs give the same offers on every machine.
//! Everything else follows `docs/design/allocation.md`.

use crate::AllocatorSettings;
use allotment_types::random::{Random, mix};

use crate::engine::{
    AllocationPhase, AllocationPolicy, AllocatorEngine, AllocatorState, ChildFilter, ROOT,
    RoleBranch, SlabSlot, WalkControl,
};

/// The module `random`.
pub type RandomSorter = AllocatorEngine<RandomPolicy>;

/// The policy that serves clients in random order.
#[derive(Debug, Default)]
pub struct RandomPolicy;

/// The former name of [`RandomPolicy`].
pub use self::RandomPolicy as Chance;

impl RandomSorter {
    /// A module with these settings.
    pub fn new(settings: AllocatorSettings) -> Self {
        Self::with_policy(settings, RandomPolicy)
    }
}

impl AllocationPolicy for RandomPolicy {
    fn order(
        &mut self,
        state: &AllocatorState,
        phase: AllocationPhase,
        agent: SlabSlot,
        mut visit: impl FnMut(SlabSlot, SlabSlot) -> WalkControl,
    ) {
        let mut sampler = WeightedSampler::new(state, phase, agent);
        visit_subtree(
            state,
            &mut sampler,
            ROOT,
            ChildFilter::for_phase(state, phase, agent),
            &mut visit,
        );
    }

    fn first(&self, _: &AllocatorState, _: impl FnMut(SlabSlot) -> bool) -> Option<SlabSlot> {
        None
    }
}

/// Visits the subtree of a role in weighted random order. Returns whether to stop.
fn visit_subtree(
    state: &AllocatorState,
    sampler: &mut WeightedSampler,
    role: SlabSlot,
    view: ChildFilter,
    visit: &mut impl FnMut(SlabSlot, SlabSlot) -> WalkControl,
) -> bool {
    let (view, mut branches) = state.branches(role, view);
    while let Some(branch) = sampler.take(&mut branches) {
        match branch {
            RoleBranch::Role(slot) => {
                if visit_subtree(state, sampler, slot, view, visit) {
                    return true;
                }
            }
            RoleBranch::Leaf => {
                let clients = state.clients_in(role).map(|client| (client, 1));
                let mut clients: Vec<(SlabSlot, u64)> = clients.collect();
                while let Some(client) = sampler.take(&mut clients) {
                    if visit(client, role) == WalkControl::Stop {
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
struct WeightedSampler(Random);

impl WeightedSampler {
    fn new(allocator_state: &AllocatorState, phase: AllocationPhase, agent: SlabSlot) -> Self {
        let phase = match phase {
            AllocationPhase::Guarantees => 1,
            AllocationPhase::FairShare => 2,
        };
        let seeds = [
            allocator_state.seed(),
            allocator_state.round_number(),
            allocator_state.registration(agent),
            allocator_state.n_grants(),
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
        let mut draw = self.below(total);
        let at = from.iter().position(|(_, weight)| {
            let weight = u128::from(*weight);
            if draw < weight {
                return true;
            }
            draw -= weight;
            false
        })?;
        Some(from.swap_remove(at).0)
    }
}
