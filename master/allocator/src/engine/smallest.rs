//! The smallest waiting task of a client, as part of its minimum offer size.
//!
//! On a full cluster nearly every agent has some memory or some cores left over. Without this
//! minimum, each remainder goes to every client in turn, and again whenever a filter expires.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_types::{FrameworkId, Role};
use fixedbitset::FixedBitSet;

use super::changes::slot_from_index;
use super::roles::{MinimumRequest, ROOT};
use super::state::AllocatorState;
use super::sums::{ResourceKind, Scalars, amount};
use crate::Amounts;

/// A round visits this many agents in less time than it takes to combine all minimums.
const VISITS_WITHOUT_SCREENING: usize = 256;

impl AllocatorState {
    pub(crate) fn set_smallest_task(
        &mut self,
        framework: &FrameworkId,
        role: &Role,
        amounts: Option<&Amounts>,
    ) {
        let framework = self.framework(framework);
        let Some(client) = framework.and_then(|slot| self.client(slot, role)) else {
            return;
        };
        let Some(subscription) = &mut self.clients[client].subscription else {
            return;
        };
        let own = (subscription.own_minimum.take())
            .unwrap_or_else(|| Arc::clone(&subscription.min_allocatable));
        let minimum = match amounts {
            Some(amounts) => {
                let minimum = raised(&own, &self.bundles.kinds.index_amounts(amounts));
                subscription.own_minimum = Some(own);
                minimum
            }
            None => own,
        };
        if subscription.min_allocatable != minimum {
            subscription.min_allocatable = minimum;
            self.on_interest_increased(client);
        }
    }

    /// Removes the agents that lack something which every active client requires. Those with an
    /// accumulation stay, because it may be due for a review.
    pub(crate) fn remove_agents_below_every_minimum(&self, agents: &mut FixedBitSet) {
        if agents.ones().nth(VISITS_WITHOUT_SCREENING).is_none() {
            return;
        }
        let required = self.required_by_all();
        if required.is_empty() {
            return;
        }
        let is_too_small = |at: &usize| {
            let agent = &self.agents[slot_from_index(*at)];
            let free = agent.free.scalars();
            agent.accumulation.is_none()
                && (required.iter()).any(|(kind, needed)| amount(free, *kind) < *needed)
        };
        for at in Vec::from_iter(agents.ones().filter(is_too_small)) {
            agents.set(at, false);
        }
    }

    /// The amounts that are part of every alternative of every active client's minimum.
    fn required_by_all(&self) -> Vec<(ResourceKind, u128)> {
        let mut required: Option<Vec<(ResourceKind, u128)>> = None;
        for minimum in self.roles.node(ROOT).minimum_requests() {
            if minimum.is_empty() {
                return Vec::new();
            }
            for alternative in minimum.iter() {
                let required = required.get_or_insert_with(|| alternative.clone());
                required.retain_mut(|(kind, needed)| {
                    *needed = amount(alternative, *kind).min(*needed);
                    *needed > 0
                });
            }
        }
        required.unwrap_or_default()
    }
}

/// The minimum that an offer meets if it meets `own` and contains `task`.
fn raised(own: &MinimumRequest, task: &Scalars) -> MinimumRequest {
    let raise = |alternative: &Scalars| {
        let mut largest: BTreeMap<ResourceKind, u128> = BTreeMap::new();
        for (kind, needed) in alternative.iter().chain(task).filter(|(_, n)| *n > 0) {
            let known = largest.entry(*kind).or_default();
            *known = (*known).max(*needed);
        }
        Vec::from_iter(largest)
    };
    let mut alternatives: Vec<_> = own.iter().map(|amounts| raise(amounts)).collect();
    if alternatives.is_empty() {
        alternatives.push(raise(&[]));
    }
    alternatives.sort();
    alternatives.dedup();
    Arc::new(alternatives)
}
