//! The state of a round that spans several calls.
//!
//! One call performs a bounded number of evaluations (`AllocatorSettings::round_looks`), and the
//! next call continues where it stopped. Inputs may arrive in between. The round sees their
//! effects, but the changes they queue are left for the next round.

use fixedbitset::FixedBitSet;

use super::changes::slot_from_index;
use super::slab::SlabSlot;
use super::state::AllocatorState;
use crate::{RoundPhase, RoundProgress};

/// The work limit of one call, in evaluations. One evaluation considers one client on one agent.
#[derive(Debug)]
pub(crate) struct EvaluationBudget {
    limit: u64,
    spent: u64,
}

impl EvaluationBudget {
    pub(crate) const fn new(limit: u64) -> Self {
        Self { limit, spent: 0 }
    }

    pub(crate) const fn spend(&mut self, evaluations: u64) {
        self.spent = self.spent.saturating_add(evaluations);
    }

    /// Whether this call must start no more work.
    pub(crate) const fn is_spent(&self) -> bool {
        self.spent >= self.limit
    }

    /// Half of the limit. Expiring filters may use only this much, so that the round still
    /// advances.
    pub(crate) const fn half(&self) -> u64 {
        self.limit.div_ceil(2)
    }

    pub(crate) const fn spent(&self) -> u64 {
        self.spent
    }
}

/// The clients to evaluate on an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientScope {
    All,
    /// No clients, unless the agent's accumulation ends in this round.
    Skip,
    /// The changed clients, plus those whose filter on this agent expired (a range of
    /// `expired_filters`).
    Changed {
        begin: usize,
        end: usize,
    },
}

/// An agent that a round visits, and the clients to evaluate there.
#[derive(Debug)]
pub(crate) struct AgentVisit {
    pub(crate) agent: SlabSlot,
    pub(crate) scope: ClientScope,
}

/// The state of a round in progress.
#[derive(Debug)]
pub(crate) struct RoundState {
    /// The current phase. `Holes` means that the round has nothing to do.
    pub(crate) phase: RoundPhase,
    /// The number of calls spent on it.
    pub(crate) calls: u64,
    /// The index of the next item in `visits`, or in `client_queue` during the demand phase.
    pub(crate) position: usize,
    /// The agents to examine, in placement order: the changed ones, and those with an accumulation,
    /// which may end.
    pub(crate) visits: Vec<AgentVisit>,
    /// The clients that may have become eligible on any agent.
    pub(crate) changed_clients: Vec<SlabSlot>,
    /// The (agent, client) pairs whose filter expired, sorted.
    pub(crate) expired_filters: Vec<(SlabSlot, SlabSlot)>,
    /// The clients that the demand phase serves, in order.
    pub(crate) client_queue: Vec<SlabSlot>,
    /// Saved between calls: the agents whose accumulation ended in this round and which must be
    /// examined again.
    pub(crate) ended_accumulations: Vec<SlabSlot>,
    /// Saved between calls: the agents that this round itself marked as changed. They are kept
    /// apart from the changes that are queued for the next round.
    pub(crate) changed_agents: FixedBitSet,
}

impl RoundState {
    /// Starts a round by taking the pending changes.
    pub(crate) fn new(state: &mut AllocatorState) -> Self {
        let changed_clients = state.pending_changes.take_clients();
        let mut expired_filters = std::mem::take(&mut state.pending_changes.expired_filters);
        expired_filters.sort_unstable();
        expired_filters.dedup();
        state.accumulations.ended.clear();
        let everything = std::mem::take(&mut state.pending_changes.everything);
        let changed_agents = state.pending_changes.take_agents();
        let mut agents = changed_agents.clone();
        if everything || !changed_clients.is_empty() {
            agents.union_with(&state.pending_changes.agents_with_free_resources);
        }
        agents.extend(expired_filters.iter().map(|(agent, _)| *agent as usize));
        agents.intersect_with(&state.pending_changes.agents_with_free_resources);
        state.remove_agents_below_every_minimum(&mut agents);
        // If over a quarter of the active clients changed, evaluate all of them in the policy's
        // order.
        let all_clients =
            everything || changed_clients.len() * 4 > state.active_clients.count_ones(..);
        let mut order: Vec<SlabSlot> = agents.ones().map(slot_from_index).collect();
        let with_accumulation = state.accumulations.agents();
        order.extend(with_accumulation.filter(|agent| !agents.contains(*agent as usize)));
        state.sort_by_placement(&mut order);
        let visits: Vec<AgentVisit> = order
            .into_iter()
            .map(|agent| {
                let scope = if !agents.contains(agent as usize) {
                    ClientScope::Skip
                } else if all_clients || changed_agents.contains(agent as usize) {
                    ClientScope::All
                } else {
                    let begin = expired_filters.partition_point(|(a, _)| *a < agent);
                    let end = expired_filters.partition_point(|(a, _)| *a <= agent);
                    ClientScope::Changed { begin, end }
                };
                AgentVisit { agent, scope }
            })
            .collect();
        let phase = if agents.is_clear() {
            RoundPhase::Holes
        } else {
            RoundPhase::Guarantees
        };
        Self {
            phase,
            calls: 0,
            position: 0,
            visits,
            changed_clients,
            expired_filters,
            client_queue: Vec::new(),
            ended_accumulations: Vec::new(),
            changed_agents: FixedBitSet::new(),
        }
    }
}

impl AllocatorState {
    /// The progress of the round that the last call left unfinished.
    pub(crate) fn report_round_progress(&self) -> Option<RoundProgress> {
        let round = self.unfinished_round.as_ref()?;
        let n_items = match round.phase {
            RoundPhase::Guarantees | RoundPhase::FairShare => round.visits.len(),
            RoundPhase::Demands | RoundPhase::Holes => round.client_queue.len(),
        };
        Some(RoundProgress {
            calls: round.calls,
            looks_per_call: self.settings.round_looks,
            part: round.phase,
            done: round.position,
            of: n_items,
        })
    }
}
