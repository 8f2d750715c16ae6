//! The agents and clients that the next round must examine.
//!
//! If a round grants nothing on an agent, no client was eligible there. That stays true until more
//! is free on the agent, a client starts accepting offers, a filter expires, or a quota allows more
//! than before. All other changes only reduce eligibility.

use fixedbitset::FixedBitSet;

use super::slab::SlabSlot;

/// The changes since the last round.
#[derive(Debug, Default)]
pub(crate) struct PendingChanges {
    /// Whether all agents and clients must be examined.
    pub(crate) everything: bool,
    /// The active agents that have free resources.
    pub(crate) agents_with_free_resources: FixedBitSet,
    /// The agents on which any client may have become eligible.
    pub(crate) agents: FixedBitSet,
    /// The clients that may have become eligible on any agent.
    clients: FixedBitSet,
    n_clients: usize,
    /// The (agent, client) pairs whose filter expired.
    pub(crate) expired_filters: Vec<(SlabSlot, SlabSlot)>,
    /// The agents on which headroom for guarantees reduced an offer.
    pub(crate) limited_by_guarantees: FixedBitSet,
    /// The agents on which a tighter quota may produce a different bundle that no filter covers.
    pub(crate) needs_filter_recheck: FixedBitSet,
}

impl PendingChanges {
    pub(crate) fn mark_agent(&mut self, agent: SlabSlot) {
        self.agents.grow_and_insert(agent as usize);
    }

    pub(crate) fn mark_client(&mut self, client: SlabSlot) {
        self.clients.grow(client as usize + 1);
        if !self.clients.put(client as usize) {
            self.n_clients += 1;
        }
    }

    /// Clears the pending change of a removed client.
    pub(crate) fn unmark_client(&mut self, client: SlabSlot) {
        if self.clients.contains(client as usize) {
            self.clients.set(client as usize, false);
            self.n_clients -= 1;
        }
    }

    pub(crate) fn set_has_free_resources(&mut self, agent: SlabSlot, has_free: bool) {
        let at = agent as usize;
        self.agents_with_free_resources.grow(at + 1);
        self.agents_with_free_resources.set(at, has_free);
        if !has_free {
            for set in [
                &mut self.agents,
                &mut self.limited_by_guarantees,
                &mut self.needs_filter_recheck,
            ] {
                if set.contains(at) {
                    set.set(at, false);
                }
            }
        }
    }

    /// Takes the changed clients, each once.
    pub(crate) fn take_clients(&mut self) -> Vec<SlabSlot> {
        if self.n_clients == 0 {
            return Vec::new();
        }
        self.n_clients = 0;
        let clients: Vec<SlabSlot> = self.clients.ones().map(slot_from_index).collect();
        self.clients.clear();
        clients
    }

    /// Takes the changed agents.
    pub(crate) fn take_agents(&mut self) -> FixedBitSet {
        if self.agents.is_clear() {
            return FixedBitSet::new();
        }
        let agents = self.agents.clone();
        self.agents.clear();
        agents
    }

    /// Clears one agent's pending change. Returns whether it had one.
    pub(crate) fn take_agent(&mut self, agent: SlabSlot) -> bool {
        let had = self.agents.contains(agent as usize);
        if had {
            self.agents.set(agent as usize, false);
        }
        had
    }

    /// Marks previously taken agents as changed again, if they still have free resources.
    pub(crate) fn restore_agents(&mut self, agents: &FixedBitSet) {
        self.agents.union_with(agents);
        self.agents.intersect_with(&self.agents_with_free_resources);
    }

    /// Whether there is anything for a round to examine.
    pub(crate) fn any(&self) -> bool {
        self.everything
            || !self.agents.is_clear()
            || self.n_clients > 0
            || !self.expired_filters.is_empty()
    }

    /// Marks the agents that were limited by guarantees as changed.
    pub(crate) fn mark_limited_by_guarantees(&mut self) {
        self.agents.union_with(&self.limited_by_guarantees);
    }

    /// Marks the agents whose filters need a recheck as changed.
    pub(crate) fn mark_filter_rechecks(&mut self) {
        self.agents.union_with(&self.needs_filter_recheck);
    }
}

/// Converts a bit set index to a slot.
pub(crate) fn slot_from_index(index: usize) -> SlabSlot {
    SlabSlot::try_from(index).unwrap_or(SlabSlot::MAX)
}
