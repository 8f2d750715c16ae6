//! The order in which agents are offered.

use allotment_types::ResourceValue;
use allotment_types::random::mix;

use super::agents::AllocatorAgent;
use super::slab::SlabSlot;
use super::state::AllocatorState;
use super::sums::ShareRatio;
use crate::Placement;

impl AllocatorState {
    /// Sorts agents by the placement policy.
    pub(crate) fn sort_by_placement(&self, agents: &mut [SlabSlot]) {
        let registration = |slot: &SlabSlot| self.agents[*slot].registration;
        match self.settings.placement {
            Placement::Rotate => {
                if !agents.is_sorted_by_key(registration) {
                    agents.sort_unstable_by_key(registration);
                }
                let start =
                    agents.partition_point(|slot| registration(slot) < self.rotation_cursor);
                agents.rotate_left(start);
            }
            Placement::Spread => agents.sort_by_cached_key(|slot| {
                let agent = &self.agents[*slot];
                (utilization(agent), agent.registration)
            }),
            Placement::Pack => agents.sort_by_cached_key(|slot| {
                let agent = &self.agents[*slot];
                (std::cmp::Reverse(utilization(agent)), agent.registration)
            }),
            Placement::Random => {
                let (seed, round) = (self.settings.seed, self.rounds);
                agents.sort_by_cached_key(|slot| {
                    let registration = registration(slot);
                    (mix(seed ^ mix(round ^ mix(registration))), registration)
                });
            }
        }
    }
}

/// The agent's utilization: the largest allocated fraction of any scalar resource.
fn utilization(agent: &AllocatorAgent) -> ShareRatio {
    let mut used = ShareRatio::ZERO;
    let total = agent.total.resources.iter();
    let mut names: Vec<_> = total
        .filter(|(_, _, value)| matches!(value, ResourceValue::Scalar(_)))
        .map(|(name, _, _)| name)
        .collect();
    names.dedup();
    for name in names {
        let sum = |bundle: &super::bundle::InternedBundle, shared: bool| -> u128 {
            let entries = bundle.resources.iter();
            entries
                .filter(|(found, lot, _)| *found == name && (shared || !lot.is_shared()))
                .map(|(_, _, value)| match value {
                    ResourceValue::Scalar(amount) => u128::from(amount.thousandths()),
                    ResourceValue::Ranges(_) | ResourceValue::Set(_) => 0,
                })
                .sum()
        };
        // Shared lots are always free: they count in the total and never as used.
        let (total, held) = (
            sum(&agent.total, true),
            sum(&agent.total, false).saturating_sub(sum(&agent.free, false)),
        );
        if total > 0 {
            used = used.max(ShareRatio::new(held, total, 1));
        }
    }
    used
}
