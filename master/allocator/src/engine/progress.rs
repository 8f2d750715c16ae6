//! The state of a round that spans several calls.
//!
//! One call performs a bounded number of evaluations (`Settings::round_looks`), and the next call
//! continues where it stopped. Inputs may arrive in between. The round sees their effects, but the
//! changes they queue are left for the next round.

use fixedbitset::FixedBitSet;

use super::books::Books;
use super::news::slot;
use super::slab::Slot;
use crate::{Part, UnderWay};

/// The work limit of one call, in evaluations. One evaluation considers one client on one agent.
#[derive(Debug)]
pub(crate) struct Budget {
    most: u64,
    spent: u64,
}

impl Budget {
    pub(crate) const fn new(most: u64) -> Self {
        Self { most, spent: 0 }
    }

    pub(crate) const fn spend(&mut self, evaluations: u64) {
        self.spent = self.spent.saturating_add(evaluations);
    }

    /// Whether this call must start no more work.
    pub(crate) const fn is_spent(&self) -> bool {
        self.spent >= self.most
    }

    /// Half of the limit. Expiring filters may use only this much, so that the round still
    /// advances.
    pub(crate) const fn half(&self) -> u64 {
        self.most.div_ceil(2)
    }

    pub(crate) const fn spent(&self) -> u64 {
        self.spent
    }
}

/// The clients to evaluate on an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Who {
    Everybody,
    /// No clients, unless the agent's accumulation ends in this round.
    Nobody,
    /// The changed clients, plus those whose filter on this agent expired (a range of `pairs`).
    Newcomers {
        begin: usize,
        end: usize,
    },
}

/// An agent that a round examines.
#[derive(Debug)]
pub(crate) struct Evaluation {
    pub(crate) agent: Slot,
    pub(crate) who: Who,
}

/// The state of a round in progress.
#[derive(Debug)]
pub(crate) struct Progress {
    pub(crate) stage: Part,
    /// The number of calls spent on it.
    pub(crate) calls: u64,
    /// The current stage's position in `evaluations` or `line`.
    pub(crate) at: usize,
    /// The agents to examine, in placement order: the changed ones, and those with an accumulation,
    /// which may end.
    pub(crate) evaluations: Vec<Evaluation>,
    pub(crate) newcomers: Vec<Slot>,
    pub(crate) pairs: Vec<(Slot, Slot)>,
    /// The clients to serve in a stage that iterates over clients.
    pub(crate) line: Vec<Slot>,
    /// Saved between calls: the agents whose accumulation ended in this round and which must be
    /// examined again.
    pub(crate) ended: Vec<Slot>,
    pub(crate) news: FixedBitSet,
}

impl Progress {
    /// Starts a round by taking the pending changes.
    pub(crate) fn new(books: &mut Books) -> Self {
        let newcomers = books.news.take_clients();
        let mut pairs = std::mem::take(&mut books.news.pairs);
        pairs.sort_unstable();
        pairs.dedup();
        books.accumulations.ended.clear();
        let everything = std::mem::take(&mut books.news.everything);
        let full = books.news.take_agents();
        let mut agents = full.clone();
        if everything || !newcomers.is_empty() {
            agents.union_with(&books.news.open);
        }
        agents.extend(pairs.iter().map(|(agent, _)| *agent as usize));
        agents.intersect_with(&books.news.open);
        let everybody = everything || newcomers.len() * 4 > books.takers.count_ones(..);
        let mut order: Vec<Slot> = agents.ones().map(slot).collect();
        let with_accumulation = books.accumulations.agents();
        order.extend(with_accumulation.filter(|agent| !agents.contains(*agent as usize)));
        books.in_turn(&mut order);
        let evaluations: Vec<Evaluation> = order
            .into_iter()
            .map(|agent| {
                let who = if !agents.contains(agent as usize) {
                    Who::Nobody
                } else if everybody || full.contains(agent as usize) {
                    Who::Everybody
                } else {
                    let begin = pairs.partition_point(|(a, _)| *a < agent);
                    let end = pairs.partition_point(|(a, _)| *a <= agent);
                    Who::Newcomers { begin, end }
                };
                Evaluation { agent, who }
            })
            .collect();
        let stage = if agents.is_clear() {
            Part::Holes
        } else {
            Part::Guarantees
        };
        Self {
            stage,
            calls: 0,
            at: 0,
            evaluations,
            newcomers,
            pairs,
            line: Vec::new(),
            ended: Vec::new(),
            news: FixedBitSet::new(),
        }
    }
}

impl Books {
    /// The progress of the round that the last call left unfinished.
    pub(crate) fn report_under_way(&self) -> Option<UnderWay> {
        let progress = self.under_way.as_ref()?;
        let of = match progress.stage {
            Part::Guarantees | Part::FairShare => progress.evaluations.len(),
            Part::Demands | Part::Holes => progress.line.len(),
        };
        Some(UnderWay {
            calls: progress.calls,
            looks_per_call: self.settings.round_looks,
            part: progress.stage,
            done: progress.at,
            of,
        })
    }
}
