//! The allocation round, which decides the offers. The parent module defines the terms.
//!
//! A round visits the agents on which a grant may have become possible, in placement order, in
//! three phases:
//!
//! 1. Guarantees: grants that count towards an unsatisfied quota guarantee. Accumulations are
//!    ignored.
//! 2. Demands: each demand that the policy puts first goes to the agent where it fits most tightly.
//!    Only the `best-fit` policy uses this phase.
//! 3. Fair share: on each agent, the first eligible client in the policy's order gets a grant,
//!    until no client is eligible.
//!
//! In phases 2 and 3, a grant of unreserved resources may be replaced by an accumulation for a
//! client that the policy prefers and whose task does not fit yet. In phase 3, an existing
//! accumulation may be reviewed; `accumulation` lists the outcomes. An accumulation that ends
//! releases resources to other clients, so the phases then repeat for its agent.
//!
//! A round may span several calls of `allocate`, because each call has a work limit. [`RoundState`]
//! holds its state between calls. `Round` is the result of one call, and `RoundProgress` is the
//! public summary of an unfinished round.

use std::cmp::Ordering;

use allotment_types::{Resources, Timestamp};

use super::agents::OfferedSharedLots;
use super::eligibility::{
    AllocationPhase, EligibleResources, OfferCandidate, QuotaCut, contains_bundle,
    divisible_amount, may_use_lot, meets_minimum,
};
use super::policy::AllocationPolicy;
use super::progress::{ClientScope, EvaluationBudget, RoundState};
use super::roles::{ROOT, WalkControl};
use super::slab::SlabSlot;
use super::state::AllocatorState;
use super::sums::ShareRatio;
use crate::{Allocation, Round, RoundPhase};

/// Runs a round for the duration of one call.
#[derive(Debug)]
pub(crate) struct RoundRunner<'a> {
    pub(crate) state: &'a mut AllocatorState,
    pub(crate) now: Timestamp,
    round: RoundState,
    budget: &'a mut EvaluationBudget,
    allocations: &'a mut Vec<Allocation>,
}

/// The best client for an agent, and what it is offered there.
type ClientPick = Option<(SlabSlot, EligibleResources)>;

/// The agent on which a demand fits most tightly, among those compared so far.
struct BestFitChoice {
    /// The fraction of the agent that would stay free. The lowest wins.
    leftover: ShareRatio,
    /// The agent's registration number, which breaks ties.
    registration: u64,
    /// The agent's index in the round's `visits`.
    visit_index: usize,
    offer: EligibleResources,
}

/// The first eligible client in serving order, among the changed clients compared so far.
struct ChangedClientPick {
    is_deprioritised: bool,
    client: SlabSlot,
    offer: EligibleResources,
}

impl AllocatorState {
    /// Continues the unfinished round or starts a new one, and returns the decisions of this call.
    ///
    /// Filters, deprioritisations and accumulations expire first, even while allocation is paused.
    pub(crate) fn allocate(&mut self, now: Timestamp, policy: &mut impl AllocationPolicy) -> Round {
        self.calls += 1;
        let mut budget = EvaluationBudget::new(self.settings.round_looks);
        let mut result = Round::default();
        self.expire(now, &mut budget);
        if self.paused {
            result.unfinished = self.filter_expiries.any_due(now);
            self.rounds += u64::from(self.unfinished_round.is_none() && !result.unfinished);
            result.looks = budget.spent();
            return result;
        }
        let has_changes = self.pending_changes.any();
        // Skip this when a round resumes with no pending changes: only that round's own grants
        // have changed quota consumption since the last check.
        if has_changes || self.unfinished_round.is_none() {
            self.queue_quota_changes();
        }
        if let Some(round) = self.unfinished_round.take() {
            let round = *round;
            // Changes that arrived between calls wait until this round ends, and then get a new
            // round immediately.
            let deferred_agents = self.pending_changes.take_agents();
            self.pending_changes.restore_agents(&round.changed_agents);
            self.run_round(now, round, policy, &mut budget, &mut result);
            self.pending_changes.restore_agents(&deferred_agents);
            if self.unfinished_round.is_none() && has_changes {
                self.begin_round(now, policy, &mut budget, &mut result);
            }
        } else {
            self.begin_round(now, policy, &mut budget, &mut result);
        }
        self.save_quota_state();
        result.unfinished = self.unfinished_round.is_some() || self.filter_expiries.any_due(now);
        result.looks = budget.spent();
        result
    }

    /// Starts a round, unless expired filters are still waiting to be processed.
    fn begin_round(
        &mut self,
        now: Timestamp,
        policy: &mut impl AllocationPolicy,
        budget: &mut EvaluationBudget,
        result: &mut Round,
    ) {
        if self.filter_expiries.any_due(now) {
            return;
        }
        self.rounds += 1;
        let round = RoundState::new(self);
        self.run_round(now, round, policy, budget, result);
    }

    /// Runs a round until it completes or the budget is spent.
    fn run_round(
        &mut self,
        now: Timestamp,
        round: RoundState,
        policy: &mut impl AllocationPolicy,
        budget: &mut EvaluationBudget,
        result: &mut Round,
    ) {
        let mut runner = RoundRunner {
            state: self,
            now,
            round: RoundState {
                calls: round.calls + 1,
                ..round
            },
            budget,
            allocations: &mut result.allocations,
        };
        if !runner.advance(policy) {
            let mut round = runner.round;
            round.ended_accumulations = std::mem::take(&mut self.accumulations.ended);
            round.changed_agents = self.pending_changes.take_agents();
            self.unfinished_round = Some(Box::new(round));
            return;
        }
        result.inverse.extend(self.make_inverse_offers(now));
    }

    /// Saves the quota state that the next round compares against.
    fn save_quota_state(&mut self) {
        self.last_quota_changes = self.roles.quota_changes;
        if self.roles.n_guaranteed == 0 {
            return;
        }
        let mut spare = super::sums::ScalarSums::default();
        for (kind, _) in self.available.as_scalars() {
            spare.set(*kind, self.spare(*kind));
        }
        self.last_spare = spare;
    }

    /// Translates quota changes into changed agents and clients.
    fn queue_quota_changes(&mut self) {
        if !self.roles.any_quota() {
            return;
        }
        // Listing a role's active clients requires an up-to-date order.
        self.sort();
        if self.roles.quota_changes != self.last_quota_changes {
            self.pending_changes.mark_filter_rechecks();
        }
        let available = self.available.as_scalars();
        let spare_grew = available
            .iter()
            .any(|(kind, _)| self.spare(*kind) > self.last_spare.get(*kind));
        if spare_grew || std::mem::take(&mut self.roles.unmet_guarantee_grew) {
            self.pending_changes.mark_limited_by_guarantees();
        }
        let mut relaxed = std::mem::take(&mut self.roles.relaxed_limits);
        relaxed.sort_unstable();
        relaxed.dedup();
        for role in relaxed {
            if self.roles.nodes.get(role).is_some() {
                for client in self.roles.active_clients_below(role) {
                    self.pending_changes.mark_client(client);
                }
            }
        }
    }
}

impl RoundRunner<'_> {
    /// Advances the round as far as the budget allows. Returns whether it is complete.
    fn advance(&mut self, policy: &mut impl AllocationPolicy) -> bool {
        // A round with nothing to do (`Holes`) does not need the client order.
        if self.round.phase != RoundPhase::Holes {
            self.state.sort();
        }
        self.state.accumulations.ended = std::mem::take(&mut self.round.ended_accumulations);
        loop {
            let phase = self.round.phase;
            let done = match phase {
                RoundPhase::Guarantees => {
                    self.skips_guarantees() || self.run_phase(policy, AllocationPhase::Guarantees)
                }
                RoundPhase::Demands => self.place_demands(policy),
                RoundPhase::FairShare => self.run_phase(policy, AllocationPhase::FairShare),
                // Despite its released name, this phase means that the round has nothing to do.
                RoundPhase::Holes => true,
            };
            if !done {
                return false;
            }
            self.round.position = 0;
            self.round.phase = match phase {
                RoundPhase::Guarantees => {
                    self.round.client_queue = policy.priority_demands(self.state);
                    RoundPhase::Demands
                }
                RoundPhase::Demands => RoundPhase::FairShare,
                RoundPhase::FairShare if self.requeue_ended_accumulations() => {
                    RoundPhase::Guarantees
                }
                RoundPhase::FairShare | RoundPhase::Holes => return true,
            };
        }
    }

    /// The guarantee phase is skipped entirely when all guarantees are satisfied.
    fn skips_guarantees(&self) -> bool {
        self.round.position == 0 && self.state.roles.required_headroom().is_zero()
    }

    /// Visits each remaining agent in order. Returns whether the phase is complete.
    fn run_phase(&mut self, policy: &mut impl AllocationPolicy, phase: AllocationPhase) -> bool {
        while self.round.position < self.round.visits.len() {
            if !self.visit_agent(policy, phase, self.round.position) {
                return false;
            }
            self.round.position += 1;
        }
        true
    }

    /// Meets the demands that the policy places before fair share, one client after the other.
    /// Returns whether the phase is complete.
    fn place_demands(&mut self, policy: &impl AllocationPolicy) -> bool {
        while let Some(client) = self.round.client_queue.get(self.round.position).copied() {
            if self.budget.is_spent() {
                return false;
            }
            if !self.place_best_fit(policy, client) {
                self.round.position += 1;
            }
        }
        true
    }

    /// Grants the client's demand on the agent where the least of the demanded resources stays
    /// free, unless an accumulation starts there instead. Returns whether there was such an agent.
    fn place_best_fit(&mut self, policy: &impl AllocationPolicy, client: SlabSlot) -> bool {
        if !self.state.is_active_client(client) {
            return false;
        }
        let mut best: Option<BestFitChoice> = None;
        for (index, visit) in self.round.visits.iter().enumerate() {
            self.budget.spend(1);
            let with_free_resources = &self.state.pending_changes.agents_with_free_resources;
            if visit.scope == ClientScope::Skip
                || !with_free_resources.contains(visit.agent as usize)
            {
                continue;
            }
            let candidate =
                self.state
                    .candidate(self.now, AllocationPhase::FairShare, visit.agent, client);
            let Some(candidate) = candidate else {
                return false;
            };
            self.budget.spend(candidate.agent.free.extra_evaluations());
            if let Ok(offer) = self
                .state
                .eligible_resources(&candidate, &mut QuotaCut::default())
            {
                let leftover = self.state.leftover_fraction(&candidate, &offer);
                let registration = candidate.agent.registration;
                if best.as_ref().is_none_or(|best| {
                    (leftover, registration) < (best.leftover, best.registration)
                }) {
                    best = Some(BestFitChoice {
                        leftover,
                        registration,
                        visit_index: index,
                        offer,
                    });
                }
            }
        }
        let Some(BestFitChoice {
            visit_index: index,
            offer,
            ..
        }) = best
        else {
            return false;
        };
        let agent = self.round.visits[index].agent;
        if !self.try_accumulate_for_other(policy, agent, client, &offer) {
            self.grant(agent, client, offer);
        }
        // Any client may be eligible for the remainder.
        self.round.visits[index].scope = ClientScope::All;
        true
    }

    /// Schedules the agents whose accumulations ended for another pass through the phases, and
    /// skips all other agents in that pass. Returns whether any accumulation ended.
    fn requeue_ended_accumulations(&mut self) -> bool {
        if self.state.accumulations.ended.is_empty() {
            return false;
        }
        self.state.accumulations.ended.clear();
        for visit in &mut self.round.visits {
            let ended = self.state.pending_changes.take_agent(visit.agent);
            visit.scope = if ended {
                ClientScope::All
            } else {
                ClientScope::Skip
            };
        }
        true
    }

    /// Visits one agent: makes all its grants and, in the fair-share phase, reviews its
    /// accumulation if that is due. Returns false if the budget ran out first.
    fn visit_agent(
        &mut self,
        policy: &mut impl AllocationPolicy,
        phase: AllocationPhase,
        index: usize,
    ) -> bool {
        let visit = &mut self.round.visits[index];
        let has_changes = visit.scope != ClientScope::Skip;
        if phase == AllocationPhase::Guarantees || !has_changes {
            return self.grant_while_eligible(policy, phase, index);
        }
        // A review suspends the agent's accumulation, so every client competes for the resources.
        if self.state.begin_review(self.now, visit.agent) {
            visit.scope = ClientScope::All;
        }
        let done = self.grant_while_eligible(policy, phase, index);
        // Restores a suspended accumulation that no grant or new accumulation has replaced.
        self.state.end_review(self.now, done);
        done
    }

    /// Picks a client and grants to it, until nothing is free on the agent or no client is
    /// eligible. Returns false if the budget ran out first.
    fn grant_while_eligible(
        &mut self,
        policy: &mut impl AllocationPolicy,
        phase: AllocationPhase,
        index: usize,
    ) -> bool {
        let agent = self.round.visits[index].agent;
        while self
            .state
            .pending_changes
            .agents_with_free_resources
            .contains(agent as usize)
        {
            if self.budget.is_spent() {
                return false;
            }
            let scope = self.round.visits[index].scope;
            let pick = match scope {
                // During a round, an agent is marked as changed only when its accumulation ends.
                ClientScope::Skip
                    if !self.state.pending_changes.agents.contains(agent as usize) =>
                {
                    return true;
                }
                ClientScope::Skip | ClientScope::All => {
                    self.pick_from_all_clients(policy, phase, agent)
                }
                ClientScope::Changed { begin, end } => {
                    self.pick_from_changed_clients(phase, agent, begin..end)
                }
            };
            let Some((client, offer)) = pick else {
                return true;
            };
            // A guarantee is always granted. A fair-share grant may yield to a new accumulation;
            // the next pick then finds the unreserved resources withheld.
            if phase == AllocationPhase::Guarantees {
                self.grant(agent, client, offer);
            } else if !self.try_accumulate_for_other(policy, agent, client, &offer) {
                if self.state.has_unreserved_scalars(agent, &offer) {
                    // If an accumulation is under review, this grant takes its resources, so it
                    // must not be restored.
                    self.state.drop_reviewed_accumulation();
                }
                self.grant(agent, client, offer);
            }
            // Any client may be eligible for the remainder.
            self.round.visits[index].scope = ClientScope::All;
        }
        true
    }

    /// Starts an accumulation on the agent instead of granting `offer` to `client`, if a client
    /// with a task that does not fit yet takes precedence. Returns whether it did.
    fn try_accumulate_for_other(
        &mut self,
        policy: &impl AllocationPolicy,
        agent: SlabSlot,
        client: SlabSlot,
        offer: &EligibleResources,
    ) -> bool {
        let cannot_accumulate =
            self.state.accumulations.n_waiting() == 0 || !self.state.accumulations_enabled();
        if cannot_accumulate || !self.state.has_unreserved_scalars(agent, offer) {
            return false;
        }
        let beneficiary = self
            .state
            .find_beneficiary(self.now, policy, agent, client, self.budget);
        let Some((beneficiary_client, size)) = beneficiary else {
            return false;
        };
        self.state
            .start_accumulation(self.now, beneficiary_client, agent, size);
        true
    }

    /// The first eligible client in the policy's order. A client that is deprioritised for its
    /// offer is picked only if every eligible client is.
    fn pick_from_all_clients(
        &mut self,
        policy: &mut impl AllocationPolicy,
        phase: AllocationPhase,
        agent: SlabSlot,
    ) -> ClientPick {
        let n_clients = self.state.clients.slots();
        let agent_state = &mut self.state.agents[agent];
        let free = std::sync::Arc::clone(&agent_state.free);
        // On an agent with many filters, a mask lets the walk skip the filtered clients cheaply.
        agent_state.filters.prepare_mask(&free, n_clients);
        if phase == AllocationPhase::FairShare {
            self.state.mark_accumulation_for_guarantees(agent);
        }
        self.budget.spend(1);
        if self.has_no_eligible_client(agent) {
            return None;
        }
        let all_deprioritised = self.all_remaining_deprioritised(agent);
        let (allocator, now) = (&*self.state, self.now);
        let agent_state = &allocator.agents[agent];
        let (mut pick, mut fallback) = (None, None);
        let mut cuts = AgentQuotaCuts::default();
        let budget = &mut *self.budget;
        policy.order(allocator, phase, agent, |client, role| {
            budget.spend(1);
            if agent_state.filters.masks(client) {
                return WalkControl::Next;
            }
            let is_deprioritised = !all_deprioritised && allocator.deprioritised.contains(client);
            if is_deprioritised
                && fallback.is_some()
                && allocator
                    .deprioritised_for(now, client, free.scalars())
                    .is_some()
            {
                // This client is deprioritised for any offer here, so the fallback already found
                // comes before it.
                return WalkControl::Next;
            }
            let Some(candidate) = allocator.candidate(now, phase, agent, client) else {
                return WalkControl::Next;
            };
            budget.spend(free.extra_evaluations());
            let mut cut = QuotaCut::default();
            let eligible = allocator.eligible_resources(&candidate, &mut cut);
            cuts.add(role, cut);
            match eligible {
                Ok(offer)
                    if is_deprioritised
                        && allocator
                            .deprioritised_for_offer(now, agent, client, &offer)
                            .is_some() =>
                {
                    fallback.get_or_insert((client, offer));
                    WalkControl::Next
                }
                Ok(offer) => {
                    pick = Some((client, offer));
                    WalkControl::Stop
                }
                Err(_) => WalkControl::Next,
            }
        });
        self.record_quota_cuts(agent, &cuts);
        pick.or(fallback)
    }

    /// A quick check that every client which has not filtered the free resources is deprioritised
    /// for them. In that case the normal order applies.
    fn all_remaining_deprioritised(&mut self, agent: SlabSlot) -> bool {
        let allocator = &mut *self.state;
        let filters = &allocator.agents[agent].filters;
        if !filters.masks_all_but(&allocator.active_clients, allocator.deprioritised.clients()) {
            return false;
        }
        let free = std::sync::Arc::clone(&allocator.agents[agent].free);
        allocator.all_deprioritised_for(self.now, free.scalars())
    }

    /// A quick check that no client can be granted anything on the agent.
    fn has_no_eligible_client(&self, agent: SlabSlot) -> bool {
        let agent_state = &self.state.agents[agent];
        if agent_state.filters.masks_all(&self.state.active_clients) {
            return true;
        }
        let free = agent_state.free.scalars();
        let mut minimums = self.state.roles.node(ROOT).minimum_requests();
        !minimums.any(|minimum| meets_minimum(minimum, free))
    }

    /// Picks a client for an agent that has not changed. Only clients that changed, or whose filter
    /// on it expired, can have become eligible, so only those are compared.
    fn pick_from_changed_clients(
        &mut self,
        phase: AllocationPhase,
        agent: SlabSlot,
        expired_range: std::ops::Range<usize>,
    ) -> ClientPick {
        let (allocator, now) = (&*self.state, self.now);
        let mut best: Option<ChangedClientPick> = None;
        let mut cuts = AgentQuotaCuts::default();
        let unfiltered = self.round.expired_filters[expired_range]
            .iter()
            .map(|(_, client)| *client);
        let cost_per_client = 1 + allocator.agents[agent].free.extra_evaluations();
        for client in self.round.changed_clients.iter().copied().chain(unfiltered) {
            self.budget.spend(cost_per_client);
            let Some(client_state) = allocator
                .clients
                .get(client)
                .filter(|c| c.sort_key.is_some())
            else {
                continue;
            };
            let Some(candidate) = allocator.candidate(now, phase, agent, client) else {
                continue;
            };
            let mut cut = QuotaCut::default();
            let eligible = allocator.eligible_resources(&candidate, &mut cut);
            cuts.add(client_state.role, cut);
            let Ok(offer) = eligible else {
                continue;
            };
            let is_deprioritised = allocator
                .deprioritised_for_offer(now, agent, client, &offer)
                .is_some();
            let is_before = |best: &ChangedClientPick| {
                let order = is_deprioritised.cmp(&best.is_deprioritised);
                order.then_with(|| allocator.compare_clients(client, best.client)) == Ordering::Less
            };
            if best.as_ref().is_none_or(is_before) {
                best = Some(ChangedClientPick {
                    is_deprioritised,
                    client,
                    offer,
                });
            }
        }
        self.record_quota_cuts(agent, &cuts);
        best.map(|best| (best.client, best.offer))
    }

    /// Records where quotas reduced offers, so that a quota change triggers another evaluation
    /// there.
    fn record_quota_cuts(&mut self, agent: SlabSlot, cuts: &AgentQuotaCuts) {
        for role in &cuts.roles {
            self.state.roles.mark_limit_applied(*role);
        }
        if cuts.by_headroom {
            self.state
                .pending_changes
                .limited_by_guarantees
                .grow_and_insert(agent as usize);
        }
        if self.state.roles.any_quota() {
            let free = &self.state.agents[agent].free;
            if free.indivisible || free.revocable {
                self.state
                    .pending_changes
                    .needs_filter_recheck
                    .grow_and_insert(agent as usize);
            }
        }
    }

    /// Allocates `offer` on the agent to `client`, and updates its share, its demand and the
    /// agent's accumulation.
    fn grant(&mut self, agent: SlabSlot, client: SlabSlot, offer: EligibleResources) {
        self.budget.spend(1);
        let allocator = &mut *self.state;
        let (mut granted, n_granted_bundles) = match offer {
            EligibleResources::Whole => (std::sync::Arc::clone(&allocator.agents[agent].free), 0),
            EligibleResources::Part {
                resources,
                n_demand_bundles,
            } => (allocator.bundles.intern(&resources), n_demand_bundles),
        };
        // A client without a demand also gets the shared volumes that it may use.
        if n_granted_bundles == 0 && allocator.agents[agent].total.shared {
            let shared = allocator.take_shared_lots(self.now, agent, client);
            let with_shared = granted.resources.plus(&shared);
            granted = allocator.bundles.intern(&with_shared);
        }
        if let (Some(framework), Some(role)) = (
            allocator
                .frameworks
                .get(allocator.clients[client].framework),
            allocator.role_of(client),
        ) {
            self.allocations.push(Allocation {
                framework: framework.id.clone(),
                role: role.clone(),
                agent: allocator.agents[agent].id.clone(),
                resources: granted.resources.clone(),
            });
        }
        allocator.hold(agent, client, &granted);
        allocator.grants += 1;
        let (grants, role) = (allocator.grants, allocator.clients[client].role);
        if let Some(subscription) = &mut allocator.clients[client].subscription {
            subscription.n_grants += 1;
            subscription.last_grant = grants;
            if let Some(demand) = &mut subscription.demand {
                demand.remaining = demand.remaining.saturating_sub(n_granted_bundles);
            }
        }
        allocator.roles.count_grant(role);
        let awaited_size = allocator.accumulation_size(agent).cloned();
        let completes_accumulation = allocator.agents[agent].accumulation == Some(client)
            && awaited_size.as_ref().is_some_and(|awaited_size| {
                contains_bundle(&granted.resources, &awaited_size.amounts)
            });
        let agent_state = &mut allocator.agents[agent];
        if completes_accumulation {
            // Remembered until the client responds, because declining it may start a cool-down.
            agent_state.granted_accumulation =
                awaited_size.map(|awaited_size| (client, awaited_size));
            agent_state.accumulation_backoff.n_failures = 0;
            allocator.end_accumulation(agent);
        } else if agent_state
            .granted_accumulation
            .as_ref()
            .is_some_and(|(owner, _)| *owner == client)
        {
            agent_state.granted_accumulation = None;
        }
        allocator.refresh_client(client);
        allocator.rotation_cursor = allocator.agents[agent].registration + 1;
    }
}

impl AllocatorState {
    /// The largest fraction of the agent's total that stays free, over the resources in the demand.
    fn leftover_fraction(
        &self,
        candidate: &OfferCandidate<'_>,
        offer: &EligibleResources,
    ) -> ShareRatio {
        let (
            EligibleResources::Part {
                resources: portion, ..
            },
            Some(demand),
        ) = (offer, &candidate.subscription.demand)
        else {
            return ShareRatio::ZERO;
        };
        let fractions = demand.demand.bundle.keys().map(|name| {
            let free = divisible_amount(&candidate.agent.free.resources, name);
            let leftover = free.saturating_sub(divisible_amount(portion, name));
            ShareRatio::new(
                leftover,
                divisible_amount(&candidate.agent.total.resources, name).max(1),
                1,
            )
        });
        fractions.max().unwrap_or(ShareRatio::ZERO)
    }

    /// Takes the agent's shared lots that the client may use and that have not been offered in this
    /// round.
    fn take_shared_lots(&mut self, now: Timestamp, agent: SlabSlot, client: SlabSlot) -> Resources {
        let round = self.rounds;
        let Some(candidate) = self.candidate(now, AllocationPhase::FairShare, agent, client) else {
            return Resources::EMPTY;
        };
        let offered = candidate.agent.shared_offered.as_ref();
        let offered = offered
            .filter(|offered| offered.round == round)
            .map(|offered| offered.lots.clone());
        let offered = offered.unwrap_or_default();
        let shared = candidate.agent.shared();
        let offerable = shared
            .filter(|name, lot| may_use_lot(lot, &candidate) && offered.get(name, lot).is_none());
        self.agents[agent].shared_offered = Some(Box::new(OfferedSharedLots {
            round,
            lots: offered.plus(&offerable),
        }));
        offerable
    }
}

/// The quota rules that reduced offers while one agent was evaluated.
#[derive(Debug, Default)]
struct AgentQuotaCuts {
    roles: Vec<SlabSlot>,
    by_headroom: bool,
}

impl AgentQuotaCuts {
    fn add(&mut self, role: SlabSlot, cut: QuotaCut) {
        self.by_headroom |= cut.by_headroom;
        if cut.by_limit && self.roles.last() != Some(&role) {
            self.roles.push(role);
        }
    }
}
