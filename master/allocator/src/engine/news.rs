//! The agents and clients that the next round must examine.
//!
//! If a round grants nothing on an agent, no client was eligible there. That stays true until more
//! is free on the agent, a client starts accepting offers, a filter expires, or a quota allows more
//! than before. All other changes only reduce eligibility.

use fixedbitset::FixedBitSet;

use super::slab::Slot;

/// The changes since the last round.
#[derive(Debug, Default)]
pub(crate) struct News {
    /// Whether all agents and clients must be examined.
    pub(crate) everything: bool,
    /// The active agents that have free resources.
    pub(crate) open: FixedBitSet,
    /// The agents on which any client may have become eligible.
    pub(crate) agents: FixedBitSet,
    /// The clients that may have become eligible on any agent.
    clients: FixedBitSet,
    n_clients: usize,
    /// The (agent, client) pairs whose filter expired.
    pub(crate) pairs: Vec<(Slot, Slot)>,
    /// The agents on which headroom for guarantees reduced an offer.
    pub(crate) bound: FixedBitSet,
    /// The agents on which a tighter quota may produce a different bundle that no filter covers.
    pub(crate) tricky: FixedBitSet,
}

impl News {
    pub(crate) fn agent(&mut self, agent: Slot) {
        self.agents.grow_and_insert(agent as usize);
    }

    pub(crate) fn client(&mut self, client: Slot) {
        self.clients.grow(client as usize + 1);
        if !self.clients.put(client as usize) {
            self.n_clients += 1;
        }
    }

    /// Clears the pending change of a removed client.
    pub(crate) fn forget_client(&mut self, client: Slot) {
        if self.clients.contains(client as usize) {
            self.clients.set(client as usize, false);
            self.n_clients -= 1;
        }
    }

    pub(crate) fn set_open(&mut self, agent: Slot, open: bool) {
        let at = agent as usize;
        self.open.grow(at + 1);
        self.open.set(at, open);
        if !open {
            for set in [&mut self.agents, &mut self.bound, &mut self.tricky] {
                if set.contains(at) {
                    set.set(at, false);
                }
            }
        }
    }

    /// Takes the changed clients, each once.
    pub(crate) fn take_clients(&mut self) -> Vec<Slot> {
        if self.n_clients == 0 {
            return Vec::new();
        }
        self.n_clients = 0;
        let clients: Vec<Slot> = self.clients.ones().map(slot).collect();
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
    pub(crate) fn take_agent(&mut self, agent: Slot) -> bool {
        let had = self.agents.contains(agent as usize);
        if had {
            self.agents.set(agent as usize, false);
        }
        had
    }

    /// Marks previously taken agents as changed again, if they still have free resources.
    pub(crate) fn give_back(&mut self, agents: &FixedBitSet) {
        self.agents.union_with(agents);
        self.agents.intersect_with(&self.open);
    }

    /// Whether there is anything for a round to examine.
    pub(crate) fn any(&self) -> bool {
        self.everything || !self.agents.is_clear() || self.n_clients > 0 || !self.pairs.is_empty()
    }

    /// Marks the agents that were limited by guarantees as changed.
    pub(crate) fn loosen(&mut self) {
        self.agents.union_with(&self.bound);
    }

    /// Marks the agents whose filters need a recheck as changed.
    pub(crate) fn trick(&mut self) {
        self.agents.union_with(&self.tricky);
    }
}

/// Converts a bit set index to a slot.
pub(crate) fn slot(index: usize) -> Slot {
    Slot::try_from(index).unwrap_or(Slot::MAX)
}
