//! The allocation round, which decides the offers. [`Progress`] holds its state between calls.

use std::cmp::Ordering;

use allotment_types::{Resources, Timestamp};

use super::books::Books;
use super::eligible::{Case, Cut, Offer, Phase, holds_bundle, is_enough, is_open, measure};
use super::policy::Policy;
use super::progress::{Budget, Progress, Who};
use super::roles::{Flow, ROOT};
use super::slab::Slot;
use super::sums::Ratio;
use crate::{Allocation, Part, Round};

/// Runs a round for the duration of one call.
#[derive(Debug)]
pub(crate) struct Turn<'a> {
    pub(crate) books: &'a mut Books,
    pub(crate) now: Timestamp,
    round: Progress,
    budget: &'a mut Budget,
    allocations: &'a mut Vec<Allocation>,
}

/// The best client for an agent, and what it is offered there.
type Pick = Option<(Slot, Offer)>;

impl Books {
    pub(crate) fn allocate(&mut self, now: Timestamp, policy: &mut impl Policy) -> Round {
        self.calls += 1;
        let mut budget = Budget::new(self.settings.round_looks);
        let mut decided = Round::default();
        self.end_by_time(now, &mut budget);
        if self.paused {
            decided.unfinished = self.expiries.any_due(now);
            self.rounds += u64::from(self.under_way.is_none() && !decided.unfinished);
            decided.looks = budget.spent();
            return decided;
        }
        let news = self.news.any();
        if news || self.under_way.is_none() {
            // Otherwise only the round itself has changed quota consumption.
            self.note_quotas();
        }
        if let Some(progress) = self.under_way.take() {
            let progress = *progress;
            // Changes that arrived between calls wait until this round ends, and then get a new
            // round immediately.
            let agents = self.news.take_agents();
            self.news.give_back(&progress.news);
            self.run(now, progress, policy, &mut budget, &mut decided);
            self.news.give_back(&agents);
            if self.under_way.is_none() && news {
                self.begin_round(now, policy, &mut budget, &mut decided);
            }
        } else {
            self.begin_round(now, policy, &mut budget, &mut decided);
        }
        self.remember();
        decided.unfinished = self.under_way.is_some() || self.expiries.any_due(now);
        decided.looks = budget.spent();
        decided
    }

    /// Starts a round, unless expired filters are still waiting to be processed.
    fn begin_round(
        &mut self,
        now: Timestamp,
        policy: &mut impl Policy,
        budget: &mut Budget,
        decided: &mut Round,
    ) {
        if self.expiries.any_due(now) {
            return;
        }
        self.rounds += 1;
        let progress = Progress::new(self);
        self.run(now, progress, policy, budget, decided);
    }

    /// Runs a round until it completes or the budget is spent.
    fn run(
        &mut self,
        now: Timestamp,
        progress: Progress,
        policy: &mut impl Policy,
        budget: &mut Budget,
        decided: &mut Round,
    ) {
        let mut turn = Turn {
            books: self,
            now,
            round: Progress {
                calls: progress.calls + 1,
                ..progress
            },
            budget,
            allocations: &mut decided.allocations,
        };
        if !turn.is_over(policy) {
            let mut progress = turn.round;
            progress.ended = std::mem::take(&mut self.accumulations.ended);
            progress.news = self.news.take_agents();
            self.under_way = Some(Box::new(progress));
            return;
        }
        decided.inverse.extend(self.ask_to_leave(now));
    }

    /// Saves the quota state that the next round compares against.
    fn remember(&mut self) {
        self.changes_seen = self.roles.changes;
        if self.roles.n_guaranteed == 0 {
            return;
        }
        let mut spare = super::sums::Sums::default();
        for (kind, _) in self.available.as_scalars() {
            spare.set(*kind, self.spare(*kind));
        }
        self.spare_seen = spare;
    }

    /// Translates quota changes into changed agents and clients.
    fn note_quotas(&mut self) {
        if !self.roles.any_quota() {
            return;
        }
        // Listing a role's active clients requires an up-to-date order.
        self.sort();
        if self.roles.changes != self.changes_seen {
            self.news.trick();
        }
        let available = self.available.as_scalars();
        let more = available
            .iter()
            .any(|(kind, _)| self.spare(*kind) > self.spare_seen.get(*kind));
        if more || std::mem::take(&mut self.roles.promised_more) {
            self.news.loosen();
        }
        let mut loosened = std::mem::take(&mut self.roles.loosened);
        loosened.sort_unstable();
        loosened.dedup();
        for role in loosened {
            if self.roles.nodes.get(role).is_some() {
                for client in self.roles.takers_below(role) {
                    self.news.client(client);
                }
            }
        }
    }
}

impl Turn<'_> {
    /// Advances the round as far as the budget allows. Returns whether it is complete.
    fn is_over(&mut self, policy: &mut impl Policy) -> bool {
        if self.round.stage != Part::Holes {
            self.books.sort();
        }
        self.books.accumulations.ended = std::mem::take(&mut self.round.ended);
        loop {
            let stage = self.round.stage;
            let done = match stage {
                Part::Guarantees => self.is_skipped() || self.phase(policy, Phase::Guarantees),
                Part::Demands => self.demands(policy),
                Part::FairShare => self.phase(policy, Phase::FairShare),
                Part::Holes => true,
            };
            if !done {
                return false;
            }
            self.round.at = 0;
            self.round.stage = match stage {
                Part::Guarantees => {
                    self.round.line = policy.asked_first(self.books);
                    Part::Demands
                }
                Part::Demands => Part::FairShare,
                Part::FairShare if self.reopen() => Part::Guarantees,
                Part::FairShare | Part::Holes => return true,
            };
        }
    }

    /// The guarantee phase is skipped entirely when all guarantees are satisfied.
    fn is_skipped(&self) -> bool {
        self.round.at == 0 && self.books.roles.required().is_zero()
    }

    /// Evaluates each agent in order. Returns whether the phase is complete.
    fn phase(&mut self, policy: &mut impl Policy, phase: Phase) -> bool {
        while self.round.at < self.round.evaluations.len() {
            if !self.evaluate(policy, phase, self.round.at) {
                return false;
            }
            self.round.at += 1;
        }
        true
    }

    /// Meets the demands that the policy places before fair share, one client after the other.
    fn demands(&mut self, policy: &impl Policy) -> bool {
        while let Some(client) = self.round.line.get(self.round.at).copied() {
            if self.budget.is_spent() {
                return false;
            }
            if !self.place_best(policy, client) {
                self.round.at += 1;
            }
        }
        true
    }

    /// Grants the client's demand on the agent where the least of the demanded resources stays
    /// free. Returns whether there was such an agent.
    fn place_best(&mut self, policy: &impl Policy, client: Slot) -> bool {
        if !self.books.is_taker(client) {
            return false;
        }
        let mut best: Option<(Ratio, u64, usize, Offer)> = None;
        for (at, evaluation) in self.round.evaluations.iter().enumerate() {
            self.budget.spend(1);
            let open = &self.books.news.open;
            if evaluation.who == Who::Nobody || !open.contains(evaluation.agent as usize) {
                continue;
            }
            let case = self
                .books
                .case(self.now, Phase::FairShare, evaluation.agent, client);
            let Some(case) = case else {
                return false;
            };
            self.budget.spend(case.agent.free.extra_evaluations());
            if let Ok(offer) = self.books.judge(&case, &mut Cut::default()) {
                let left = self.books.left_over(&case, &offer);
                let registration = case.agent.registration;
                if best
                    .as_ref()
                    .is_none_or(|(least, number, ..)| (left, registration) < (*least, *number))
                {
                    best = Some((left, registration, at, offer));
                }
            }
        }
        let Some((_, _, at, offer)) = best else {
            return false;
        };
        let agent = self.round.evaluations[at].agent;
        if !self.is_kept_for_another(policy, agent, client, &offer) {
            self.grant(agent, client, offer);
        }
        // Any client may be eligible for the remainder.
        self.round.evaluations[at].who = Who::Everybody;
        true
    }

    /// Schedules the agents whose accumulations ended for another pass through both phases. Returns
    /// whether there are any.
    fn reopen(&mut self) -> bool {
        if self.books.accumulations.ended.is_empty() {
            return false;
        }
        self.books.accumulations.ended.clear();
        for evaluation in &mut self.round.evaluations {
            let ended = self.books.news.take_agent(evaluation.agent);
            evaluation.who = if ended { Who::Everybody } else { Who::Nobody };
        }
        true
    }

    /// Makes grants on one agent until no client is eligible. Returns false if the budget ran out
    /// first.
    fn evaluate(&mut self, policy: &mut impl Policy, phase: Phase, at: usize) -> bool {
        let evaluation = &mut self.round.evaluations[at];
        let news = evaluation.who != Who::Nobody;
        if phase == Phase::Guarantees || !news {
            return self.grant_all(policy, phase, at);
        }
        if self.books.begin_review(self.now, evaluation.agent) {
            evaluation.who = Who::Everybody;
        }
        let done = self.grant_all(policy, phase, at);
        self.books.end_review(self.now, done);
        done
    }

    fn grant_all(&mut self, policy: &mut impl Policy, phase: Phase, at: usize) -> bool {
        let agent = self.round.evaluations[at].agent;
        while self.books.news.open.contains(agent as usize) {
            if self.budget.is_spent() {
                return false;
            }
            let who = self.round.evaluations[at].who;
            let pick = match who {
                // During a round, an agent is marked as changed only when its accumulation ends.
                Who::Nobody if !self.books.news.agents.contains(agent as usize) => return true,
                Who::Nobody | Who::Everybody => self.first_of_all(policy, phase, agent),
                Who::Newcomers { begin, end } => self.first_of_newcomers(phase, agent, begin..end),
            };
            let Some((client, offer)) = pick else {
                return true;
            };
            if phase == Phase::Guarantees {
                self.grant(agent, client, offer);
            } else if !self.is_kept_for_another(policy, agent, client, &offer) {
                if self.books.is_of_unreserved(agent, &offer) {
                    self.books.lose_reviewed();
                }
                self.grant(agent, client, offer);
            }
            self.round.evaluations[at].who = Who::Everybody;
        }
        true
    }

    /// Starts an accumulation instead of this grant if another client takes precedence. Returns
    /// whether it did.
    fn is_kept_for_another(
        &mut self,
        policy: &impl Policy,
        agent: Slot,
        client: Slot,
        offer: &Offer,
    ) -> bool {
        let nobody_waits = self.books.accumulations.n_waiting() == 0 || !self.books.keeps_any();
        if nobody_waits || !self.books.is_of_unreserved(agent, offer) {
            return false;
        }
        let owed = self
            .books
            .owed(self.now, policy, (agent, client), self.budget);
        let Some((other, size)) = owed else {
            return false;
        };
        self.books.keep_accumulation(self.now, other, agent, size);
        true
    }

    fn first_of_all(&mut self, policy: &mut impl Policy, phase: Phase, agent: Slot) -> Pick {
        let n_clients = self.books.clients.slots();
        let state = &mut self.books.agents[agent];
        let free = std::sync::Arc::clone(&state.free);
        state.filters.prepare(&free, n_clients);
        if phase == Phase::FairShare {
            self.books.note_kept_from_guarantees(agent);
        }
        self.budget.spend(1);
        if self.is_hopeless(agent) {
            return None;
        }
        let nobody_stays = self.nobody_stays(agent);
        let (books, now) = (&*self.books, self.now);
        let state = &books.agents[agent];
        let (mut pick, mut last) = (None, None);
        let mut cuts = Cuts::default();
        let budget = &mut *self.budget;
        policy.order(books, phase, agent, |client, role| {
            budget.spend(1);
            if state.filters.masks(client) {
                return Flow::Next;
            }
            let steps = !nobody_stays && books.deprioritised.contains(client);
            if steps
                && last.is_some()
                && books
                    .deprioritised_from(now, client, free.scalars())
                    .is_some()
            {
                // This client is deprioritized for any offer here, so the fallback already found
                // comes before it.
                return Flow::Next;
            }
            let Some(case) = books.case(now, phase, agent, client) else {
                return Flow::Next;
            };
            budget.spend(free.extra_evaluations());
            let mut cut = Cut::default();
            let judged = books.judge(&case, &mut cut);
            cuts.note(role, cut);
            match judged {
                Ok(offer)
                    if steps
                        && books
                            .deprioritised_from_offer(now, agent, client, &offer)
                            .is_some() =>
                {
                    last.get_or_insert((client, offer));
                    Flow::Next
                }
                Ok(offer) => {
                    pick = Some((client, offer));
                    Flow::Stop
                }
                Err(_) => Flow::Next,
            }
        });
        self.apply(agent, &cuts);
        pick.or(last)
    }

    /// A quick check that every client which has not filtered the free resources is deprioritized
    /// for them. In that case the normal order applies.
    fn nobody_stays(&mut self, agent: Slot) -> bool {
        let books = &mut *self.books;
        let filters = &books.agents[agent].filters;
        if !filters.masks_all_but(&books.takers, books.deprioritised.clients()) {
            return false;
        }
        let free = std::sync::Arc::clone(&books.agents[agent].free);
        books.all_deprioritised_from(self.now, free.scalars())
    }

    /// A quick check that no client can be granted anything on the agent.
    fn is_hopeless(&self, agent: Slot) -> bool {
        let state = &self.books.agents[agent];
        if state.filters.masks_all(&self.books.takers) {
            return true;
        }
        let free = state.free.scalars();
        let mut appetites = self.books.roles.node(ROOT).appetites();
        !appetites.any(|appetite| is_enough(appetite, free))
    }

    fn first_of_newcomers(
        &mut self,
        phase: Phase,
        agent: Slot,
        pairs: std::ops::Range<usize>,
    ) -> Pick {
        let (books, now) = (&*self.books, self.now);
        let mut best: Option<(bool, Slot, Offer)> = None;
        let mut cuts = Cuts::default();
        let here = self.round.pairs[pairs].iter().map(|(_, client)| *client);
        let evaluations = 1 + books.agents[agent].free.extra_evaluations();
        for client in self.round.newcomers.iter().copied().chain(here) {
            self.budget.spend(evaluations);
            let Some(state) = books.clients.get(client).filter(|c| c.place.is_some()) else {
                continue;
            };
            let Some(case) = books.case(now, phase, agent, client) else {
                continue;
            };
            let mut cut = Cut::default();
            let judged = books.judge(&case, &mut cut);
            cuts.note(state.role, cut);
            let Ok(offer) = judged else {
                continue;
            };
            let steps = books
                .deprioritised_from_offer(now, agent, client, &offer)
                .is_some();
            let is_before = |(their_steps, first, _): &(bool, Slot, Offer)| {
                let order = steps.cmp(their_steps);
                order.then_with(|| books.compare(client, *first)) == Ordering::Less
            };
            if best.as_ref().is_none_or(is_before) {
                best = Some((steps, client, offer));
            }
        }
        self.apply(agent, &cuts);
        best.map(|(_, client, offer)| (client, offer))
    }

    /// Records where quotas reduced offers, so that a quota change triggers another evaluation
    /// there.
    fn apply(&mut self, agent: Slot, cuts: &Cuts) {
        for role in &cuts.roles {
            self.books.roles.mark_cut(*role);
        }
        if cuts.by_headroom {
            self.books.news.bound.grow_and_insert(agent as usize);
        }
        if self.books.roles.any_quota() {
            let free = &self.books.agents[agent].free;
            if free.unchoppable || free.revocable {
                self.books.news.tricky.grow_and_insert(agent as usize);
            }
        }
    }

    /// Gives `offer` of an agent to `client`.
    fn grant(&mut self, agent: Slot, client: Slot, offer: Offer) {
        self.budget.spend(1);
        let books = &mut *self.books;
        let (mut what, n) = match offer {
            Offer::Whole => (std::sync::Arc::clone(&books.agents[agent].free), 0),
            Offer::Part(resources, n) => (books.bundles.keep(&resources), n),
        };
        if n == 0 && books.agents[agent].total.shared {
            let shared = books.share(self.now, agent, client);
            let all = what.resources.plus(&shared);
            what = books.bundles.keep(&all);
        }
        if let (Some(framework), Some(role)) = (
            books.frameworks.get(books.clients[client].framework),
            books.role_of(client),
        ) {
            self.allocations.push(Allocation {
                framework: framework.id.clone(),
                role: role.clone(),
                agent: books.agents[agent].id.clone(),
                resources: what.resources.clone(),
            });
        }
        books.hold(agent, client, &what);
        books.grants += 1;
        let (grants, role) = (books.grants, books.clients[client].role);
        if let Some(wants) = &mut books.clients[client].wants {
            wants.count += 1;
            wants.served = grants;
            if let Some(asked) = &mut wants.demand {
                asked.left = asked.left.saturating_sub(n);
            }
        }
        books.roles.count(role);
        let size = books.accumulation_size(agent).cloned();
        let is_kept = books.agents[agent].accumulation == Some(client)
            && size
                .as_ref()
                .is_some_and(|size| holds_bundle(&what.resources, &size.amounts));
        let state = &mut books.agents[agent];
        if is_kept {
            state.granted_kept = size.map(|size| (client, size));
            state.paused.1 = 0;
            books.end_accumulation(agent);
        } else if state
            .granted_kept
            .as_ref()
            .is_some_and(|(whose, _)| *whose == client)
        {
            state.granted_kept = None;
        }
        books.wants_less(client);
        books.turn = books.agents[agent].registration + 1;
    }
}

impl Books {
    /// The largest fraction of the agent's total that stays free, over the resources in the demand.
    fn left_over(&self, case: &Case<'_>, offer: &Offer) -> Ratio {
        let (Offer::Part(taken, _), Some(asked)) = (offer, &case.wants.demand) else {
            return Ratio::ZERO;
        };
        let names = asked.demand.bundle.keys().map(|name| {
            let free = measure(&case.agent.free.resources, name);
            let left = free.saturating_sub(measure(taken, name));
            Ratio::new(left, measure(&case.agent.total.resources, name).max(1), 1)
        });
        names.max().unwrap_or(Ratio::ZERO)
    }

    /// Takes the agent's shared lots that the client may use and that have not been offered in this
    /// round.
    fn share(&mut self, now: Timestamp, agent: Slot, client: Slot) -> Resources {
        let round = self.rounds;
        let Some(case) = self.case(now, Phase::FairShare, agent, client) else {
            return Resources::EMPTY;
        };
        let given = case.agent.shared_given.as_ref();
        let given = given
            .filter(|given| given.0 == round)
            .map(|given| given.1.clone());
        let given = given.unwrap_or_default();
        let shared = case.agent.shared();
        let open = shared.filter(|name, lot| is_open(lot, &case) && given.get(name, lot).is_none());
        self.agents[agent].shared_given = Some(Box::new((round, given.plus(&open))));
        open
    }
}

/// The quota rules that reduced offers while one agent was evaluated.
#[derive(Debug, Default)]
struct Cuts {
    roles: Vec<Slot>,
    by_headroom: bool,
}

impl Cuts {
    fn note(&mut self, role: Slot, cut: Cut) {
        self.by_headroom |= cut.by_headroom;
        if cut.by_limit && self.roles.last() != Some(&role) {
            self.roles.push(role);
        }
    }
}
