//! Chooses the *beneficiary*: the client for which freed resources are accumulated, because its
//! task needs more than is freed at one time.
//!
//! Before a client is granted unreserved resources, the clients that may be waiting for a larger
//! task are compared with it. The policy decides which take precedence; by default, those with a
//! lower share. The first of them whose task is likely to fit on the agent soon is chosen. The
//! *accumulation budget* limits the total size of all accumulations to a percentage of the cluster.
//! See "Accumulations" in `docs/design/allocation.md`.

use allotment_types::{ResourceName, ResourceValue, Resources, Timestamp};

use super::bundle::is_unreserved;
use super::eligibility::{AllocationPhase, EligibleResources, contains_bundle, divisible_amount};
use super::order::ChildFilter;
use super::policy::AllocationPolicy;
use super::progress::EvaluationBudget;
use super::roles::WalkControl;
use super::sizes::{SharedTaskSize, TaskSizeInfo};
use super::slab::SlabSlot;
use super::state::AllocatorState;
use super::sums::{ResourceKind, ScalarSums, Scalars};

/// The maximum number of waiting clients compared with the client that is about to get a grant.
const COMPARED_MAX: usize = 64;

/// The maximum number of those for which the agent's suitability is checked.
const SUITABILITY_CHECKS_MAX: usize = 4;

/// Divides the cluster's accumulation budget for accumulations that are unlikely to complete soon.
const UNLIKELY_BUDGET_DIVISOR: u128 = 5;

/// Choosing the beneficiary of an accumulation.
impl AllocatorState {
    /// The client and task size for which the agent should accumulate instead of granting to
    /// `client`.
    pub(crate) fn find_beneficiary(
        &self,
        now: Timestamp,
        policy: &impl AllocationPolicy,
        agent: SlabSlot,
        client: SlabSlot,
        budget: &mut EvaluationBudget,
    ) -> Option<(SlabSlot, SharedTaskSize)> {
        if self.agents[agent].accumulation.is_some() {
            return None;
        }
        let compared = self.waiting_rivals(client);
        budget.spend(compared.len() as u64 / 8);
        let mut beneficiaries: Vec<(SlabSlot, &SharedTaskSize)> = compared
            .into_iter()
            .filter_map(|other| Some((other, self.awaited_size(now, other, agent)?)))
            .filter(|(other, size)| policy.deserves_accumulation(self, *other, client, size))
            .collect();
        beneficiaries.sort_by(|left, right| policy.compare_beneficiaries(self, left.0, right.0));
        let mut beneficiaries = beneficiaries.into_iter().take(SUITABILITY_CHECKS_MAX);
        let found = beneficiaries.find(|(other, size)| {
            budget.spend(1);
            self.is_suitable_for_accumulation(now, agent, *other, size)
        });
        found.map(|(other, size)| (other, SharedTaskSize::clone(size)))
    }

    /// Whether the offer contains unreserved scalars, which could be accumulated for another
    /// client.
    pub(crate) fn has_unreserved_scalars(
        &self,
        agent: SlabSlot,
        offer: &EligibleResources,
    ) -> bool {
        match offer {
            EligibleResources::Whole => !self.agents[agent].free.unreserved().is_empty(),
            EligibleResources::Part { resources, .. } => resources.iter().any(|(_, lot, value)| {
                is_unreserved(lot) && matches!(value, ResourceValue::Scalar(_))
            }),
        }
    }

    /// The waiting clients that may take precedence over `client`.
    fn waiting_rivals(&self, client: SlabSlot) -> Vec<SlabSlot> {
        let accumulations = &self.accumulations;
        if accumulations.n_waiting() <= COMPARED_MAX {
            return accumulations
                .waiting()
                .filter(|other| *other != client)
                .collect();
        }
        let mut compared = Vec::new();
        self.walk_clients(ChildFilter::All, &mut |other, _| {
            // Clients after it in the order cannot take precedence.
            if other == client || compared.len() == COMPARED_MAX {
                return WalkControl::Stop;
            }
            if accumulations.is_waiting(other) {
                compared.push(other);
            }
            WalkControl::Next
        });
        compared
    }

    /// Whether a task of this size is likely enough to fit on the agent soon.
    fn is_suitable_for_accumulation(
        &self,
        now: Timestamp,
        agent: SlabSlot,
        client: SlabSlot,
        size: &TaskSizeInfo,
    ) -> bool {
        let Some(candidate) = self.candidate(now, AllocationPhase::FairShare, agent, client) else {
            return false;
        };
        let role = self.clients[client].role;
        if self.accumulations.count_for_role(role) >= self.settings.holes_per_role
            || now < candidate.agent.accumulation_backoff.retry_at
            || self.check_agent(&candidate).is_err()
        {
            return false;
        }
        let total = self.accumulable_part(&candidate, &candidate.agent.total.resources);
        if !contains_bundle(&self.within_limits(&candidate, &total), &size.amounts) {
            return false;
        }
        let free = self.accumulable_part(&candidate, &candidate.agent.free.resources);
        let missing = missing_amounts(&free, size);
        // If nothing is missing, some other rule blocks the client. If none of a missing resource
        // is free, there is nothing to accumulate yet.
        if missing.is_empty()
            || missing
                .iter()
                .any(|(name, _)| divisible_amount(&free, name) == 0)
        {
            return false;
        }
        let agent_state = &self.agents[agent];
        let filtered_until =
            agent_state
                .filters
                .blocked_until(now, client, &agent_state.free.resources);
        if filtered_until.is_some_and(|until| until > now + self.settings.hole_timeout) {
            // The client's filter on this agent outlasts any accumulation.
            return false;
        }
        // The missing amounts have to be freed by clients with higher shares. If they hold less
        // than twice as much here, the accumulation is unlikely to complete soon and gets a smaller
        // budget.
        let mut divisor = 1;
        let held_by_others = self.held_by_higher_shares(agent, client);
        for (name, missing) in missing {
            let Some(kind) = self
                .bundles
                .kinds
                .find(name)
                .filter(|_| *name != ResourceName::PORTS)
            else {
                continue;
            };
            let reclaimable = held_by_others.get(kind);
            if reclaimable == 0 {
                return false;
            }
            if 2 * missing > reclaimable {
                divisor = UNLIKELY_BUDGET_DIVISOR;
            }
        }
        self.is_within_accumulation_budget(&size.scalars, divisor)
    }

    /// The unreserved amounts on the agent held by clients with a higher share than this one.
    fn held_by_higher_shares(&self, agent: SlabSlot, client: SlabSlot) -> ScalarSums {
        let mut sums = ScalarSums::default();
        for (holder, held) in &self.agents[agent].held {
            if *holder == client {
                continue;
            }
            if self.has_smaller_share(client, *holder) {
                sums.add(held.unreserved());
            }
        }
        sums
    }

    /// Whether the cluster's accumulation budget allows this size. The first accumulation is always
    /// allowed.
    fn is_within_accumulation_budget(&self, size: &Scalars, divisor: u128) -> bool {
        let accumulating = &self.roles.node(super::roles::ROOT).accumulating;
        if accumulating.is_zero() {
            return true;
        }
        let percent = u128::from(self.settings.kept_percent);
        let fits = |(kind, amount): &(ResourceKind, u128)| {
            let scaled_total = (accumulating.get(*kind) + amount) * 100 * divisor;
            scaled_total <= self.totals.all(*kind) * percent
        };
        size.iter().all(fits)
    }
}

/// The amount of each resource that the task still needs beyond what is free.
fn missing_amounts<'a>(free: &Resources, size: &'a TaskSizeInfo) -> Vec<(&'a ResourceName, u128)> {
    let parts = size.amounts.iter().map(|(name, amount)| {
        let wanted = u128::from(amount.thousandths());
        (name, wanted.saturating_sub(divisible_amount(free, name)))
    });
    parts.filter(|(_, missing)| *missing > 0).collect()
}
