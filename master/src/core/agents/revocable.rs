//! Revocable CPU that agents offer on top of their declared resources.
//!
//! This is soft state. It is in neither `MasterAgent::total` nor the registry, and an agent repeats
//! its estimate after every registration. The master kills nothing when an estimate shrinks:
//! evictions are the agent's decision.

use allotment_proto::internal::allot;
use allotment_types::{AgentId, Fixed, Resources};

use super::super::MasterCore;
use super::agent::MasterAgent;

/// The oversubscribed cores of one agent.
#[derive(Debug, Default)]
pub(super) struct RevocableCpus {
    /// The agent's latest estimate, which includes the cores that revocable tasks already hold.
    estimate: Fixed,
    /// The amount known to the allocator: the estimate, or what tasks hold if that is more.
    pool: Fixed,
}

impl MasterAgent {
    /// The declared resources plus the oversubscribed cores.
    pub(in super::super) fn capacity(&self) -> Resources {
        if self.revocable.pool.is_zero() {
            return self.total.clone();
        }
        let pool = Resources::from_revocable_cpus(self.revocable.pool);
        self.total.plus(&pool)
    }

    /// Forgets the estimate, when the agent is added to the allocator or removed from it.
    pub(super) fn reset_revocable(&mut self) {
        self.revocable = RevocableCpus {
            estimate: Fixed::ZERO,
            pool: self.oversubscribed_in_use(),
        };
    }

    /// Revocable cores in tasks, executors and offers, beyond any declared in `--resources`.
    fn oversubscribed_in_use(&self) -> Fixed {
        (self.allocated.revocable_cpus())
            .saturating_add(self.offered.revocable_cpus())
            .saturating_sub(self.total.revocable_cpus())
    }
}

impl MasterCore {
    pub(in super::super) fn on_revocable_estimate(
        &mut self,
        id: &AgentId,
        estimate: allot::RevocableEstimate,
    ) {
        let Some(agent) = self.agents.get_mut(id) else {
            return;
        };
        agent.revocable.estimate =
            Fixed::from_thousandths(estimate.cpus_milli).min(agent.total.cpus());
        while let Some(number) = self.offer_beyond_estimate(id) {
            self.rescind_offer(number);
        }
        self.resize_revocable(id);
    }

    /// Keeps cores that a task or executor released from being offered beyond the estimate.
    pub(in super::super) fn trim_revocable(&mut self, id: &AgentId) {
        let exceeds = |agent: &MasterAgent| agent.revocable.pool > agent.revocable.estimate;
        if self.agents.get(id).is_some_and(exceeds) {
            self.resize_revocable(id);
        }
    }

    /// The newest offer of revocable cores, if more are in use than the estimate allows.
    fn offer_beyond_estimate(&self, id: &AgentId) -> Option<u64> {
        let agent = self.agents.get(id)?;
        if agent.oversubscribed_in_use() <= agent.revocable.estimate {
            return None;
        }
        agent.offers.iter().copied().rfind(|number| {
            let offer = self.offers.get(*number);
            offer.is_some_and(|offer| offer.grant.resources.has_revocable_cpus())
        })
    }

    fn resize_revocable(&mut self, id: &AgentId) {
        let Some(agent) = self.agents.get_mut(id) else {
            return;
        };
        let old = agent.revocable.pool;
        let new = agent.revocable.estimate.max(agent.oversubscribed_in_use());
        if new == old {
            return;
        }
        let removed = Resources::from_revocable_cpus(old.saturating_sub(new));
        let added = Resources::from_revocable_cpus(new.saturating_sub(old));
        // A custom allocator may reject the change. The pool then keeps its size on both sides.
        if self.allocator.convert(id, None, &removed, &added).is_ok() {
            agent.revocable.pool = new;
            self.offers.request_round();
        }
    }
}
