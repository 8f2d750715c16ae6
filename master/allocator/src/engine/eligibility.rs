//! The eligibility rules, which determine the resources of an agent that a client may be granted.
//!
//! They are applied in this order, and numbered as under "Bundles" in `docs/design/allocation.md`:
//!
//! 1. Agent: it must pass the client's constraints and the GPU and region checks.
//! 2. Lots: only those that the client's role and capabilities allow are included.
//! 3. Quota: unreserved amounts are capped by limits and by the headroom for guarantees.
//! 4. Accumulation: its client gets nothing until the task fits; others get nothing unreserved.
//! 5. Demand: a client with a demand gets only whole bundles of it.
//! 6. Minimum: the result must reach the client's minimum offer size.
//! 7. Filters: the result must not be contained in one of the client's decline filters.
//!
//! Rounds and explanations share this code: each rejection names the rule that caused it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use allotment_types::{
    Fixed, Lot, Ranges, ResourceName, ResourceValue, Resources, Role, Timestamp,
};

use super::agents::AllocatorAgent;
use super::bundle::is_unreserved;
use super::clients::{ActiveDemand, AllocatorClient, ClientSubscription};
use super::roles::MinimumRequest;
use super::slab::SlabSlot;
use super::state::AllocatorState;
use super::sums::{ResourceKind, Scalars, amount, fixed};
use crate::{Amounts, Capabilities};

/// The variant of the rules to apply. Unlike the public `RoundPhase` it has no demand phase,
/// because demands are placed under the fair-share rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AllocationPhase {
    Guarantees,
    FairShare,
}

/// The resources that a client may be granted.
#[derive(Debug)]
pub(crate) enum EligibleResources {
    /// All free resources, apart from shared lots.
    Whole,
    /// A part of the free resources.
    Part {
        resources: Resources,
        /// The number of bundles of the client's demand in it; 0 if the client has no demand.
        n_demand_bundles: u32,
    },
}

/// The rule that rejected a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ineligible {
    Constraints,
    Gpus,
    Region,
    /// All free resources are in lots that the client may not use.
    NoUsableLots,
    /// A limit of its role or an ancestor is reached.
    Limit,
    /// The resources are needed for other roles' guarantees.
    Headroom,
    /// The resources are being accumulated for another client, or the planner withholds them.
    HeldForOther,
    /// The client's own accumulation is not complete yet.
    OwnAccumulationIncomplete,
    /// No bundle of its demand fits.
    Demand,
    /// The resources are below its minimum offer size.
    TooSmall,
    /// A decline filter covers the resources until this time.
    Filtered(Timestamp),
    /// In the guarantee phase, none of the resources count towards an unsatisfied guarantee.
    NotGuaranteed,
}

/// The quota rules that reduced an offer during one evaluation.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct QuotaCut {
    pub(crate) by_limit: bool,
    pub(crate) by_headroom: bool,
}

/// One client being evaluated on one agent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OfferCandidate<'a> {
    pub(crate) now: Timestamp,
    pub(crate) phase: AllocationPhase,
    pub(crate) agent_slot: SlabSlot,
    pub(crate) agent: &'a AllocatorAgent,
    pub(crate) client_slot: SlabSlot,
    pub(crate) client: &'a AllocatorClient,
    pub(crate) subscription: &'a ClientSubscription,
    pub(crate) role: &'a Role,
    pub(crate) capabilities: Capabilities,
}

impl AllocatorState {
    /// Builds the candidate for a client on an agent. `None` if the client has no subscription.
    pub(crate) fn candidate(
        &self,
        now: Timestamp,
        phase: AllocationPhase,
        agent_slot: SlabSlot,
        client_slot: SlabSlot,
    ) -> Option<OfferCandidate<'_>> {
        let client = &self.clients[client_slot];
        Some(OfferCandidate {
            now,
            phase,
            agent_slot,
            agent: &self.agents[agent_slot],
            client_slot,
            client,
            subscription: client.subscription.as_deref()?,
            role: self.roles.node(client.role).role.as_ref()?,
            capabilities: self.frameworks[client.framework].capabilities,
        })
    }

    /// Applies the rules and returns what the client may be granted on the agent, or the rule that
    /// rejected it.
    pub(crate) fn eligible_resources(
        &self,
        candidate: &OfferCandidate<'_>,
        cut: &mut QuotaCut,
    ) -> Result<EligibleResources, Ineligible> {
        // Rule 1: the agent.
        self.check_agent(candidate)?;
        let free = &candidate.agent.free;
        let withheld = self.restrictions.agents.get(&candidate.agent.id);
        let is_all_eligible = free.plain
            && withheld.is_none()
            && !self.roles.any_quota()
            && candidate.agent.accumulation.is_none()
            && !self.is_under_review()
            && candidate.subscription.demand.is_none();
        // Fast path: rules 2 to 5 would remove nothing.
        if is_all_eligible {
            self.check_size_and_filters(candidate, &free.resources, free.scalars())?;
            return Ok(EligibleResources::Whole);
        }
        // `reason` is the last rule that reduced `eligible`. It is reported if too little remains.
        let (mut eligible, mut reason) = (free.resources.clone(), Ineligible::TooSmall);
        // Rule 2: usable lots.
        if !free.plain {
            eligible = eligible.filter(|_, lot| may_use_lot(lot, candidate));
            if eligible.is_empty() {
                return Err(Ineligible::NoUsableLots);
            }
        }
        // The resources that the master's planner holds for waiting tasks.
        if let Some(withheld) = withheld {
            eligible.subtract(withheld);
            reason = Ineligible::HeldForOther;
        }
        // Rule 3: quota.
        if let Some(allowed) = self.quota_allowance(candidate, &eligible, cut) {
            eligible = cap_unreserved(&eligible, &allowed, |name| self.bundles.kinds.find(name));
            reason = if cut.by_limit {
                Ineligible::Limit
            } else {
                Ineligible::Headroom
            };
        }
        // Rule 4: accumulations. The guarantee phase ignores them.
        if candidate.phase == AllocationPhase::FairShare {
            if let Some(size) =
                self.accumulation_size_for(candidate.agent_slot, candidate.client_slot)
            {
                if !contains_bundle(&eligible, &size.amounts) {
                    return Err(Ineligible::OwnAccumulationIncomplete);
                }
            } else if candidate.agent.accumulation.is_some()
                || self.is_under_review() && self.would_decline_as_too_small(candidate, &eligible)
            {
                // The accumulation is for another client. While it is under review, only the
                // clients that would probably decline these resources are excluded.
                eligible = without_unreserved(&eligible);
                reason = Ineligible::HeldForOther;
            }
        }
        if eligible.is_empty() {
            return Err(reason);
        }
        // Rule 5: whole bundles of the demand.
        let mut n_bundles = 0;
        if let Some(demand) = &candidate.subscription.demand {
            let before = eligible;
            (eligible, n_bundles) = take_demand_bundles(&before, demand).ok_or(match reason {
                Ineligible::TooSmall => Ineligible::Demand,
                other => other,
            })?;
        }
        let sums;
        let scalars = if eligible.is_same(&free.resources) {
            free.scalars()
        } else {
            sums = self.sum_where(&eligible, |_| true);
            &sums
        };
        // Rules 6 and 7: minimum size and filters.
        self.check_size_and_filters(candidate, &eligible, scalars)
            .map_err(|rejection| {
                if rejection == Ineligible::TooSmall {
                    reason
                } else {
                    rejection
                }
            })?;
        if candidate.phase == AllocationPhase::Guarantees
            && !self.is_guaranteed(candidate, &eligible)
        {
            return Err(Ineligible::NotGuaranteed);
        }
        Ok(EligibleResources::Part {
            resources: eligible,
            n_demand_bundles: n_bundles,
        })
    }

    /// Whether the client's known task sizes suggest that it would decline these resources.
    fn would_decline_as_too_small(
        &self,
        candidate: &OfferCandidate<'_>,
        resources: &Resources,
    ) -> bool {
        if let Some(pending) = &candidate.subscription.pending {
            let mut sizes = pending.iter().map(|(size, _)| size);
            return !sizes.any(|size| contains_bundle(resources, &size.amounts));
        }
        let size = self.inferred_size(candidate.now, candidate.subscription);
        size.is_some_and(|size| !contains_bundle(resources, &size.amounts))
    }

    /// Rule 1: the agent passes the client's constraints and the GPU and region checks.
    pub(crate) fn check_agent(&self, candidate: &OfferCandidate<'_>) -> Result<(), Ineligible> {
        let common = &self.settings.common;
        if let Some(constraints) = &candidate.subscription.constraints
            && !constraints.matches(candidate.agent_slot, candidate.agent)
        {
            return Err(Ineligible::Constraints);
        }
        if common.filter_gpus && candidate.agent.total.gpus && !candidate.capabilities.gpu {
            return Err(Ineligible::Gpus);
        }
        if let (Some(master_domain), Some(agent_domain)) =
            (&common.domain, &candidate.agent.metadata.domain)
            && master_domain.region != agent_domain.region
            && !candidate.capabilities.region_aware
        {
            return Err(Ineligible::Region);
        }
        Ok(())
    }

    /// Rules 6 and 7: the offer meets the minimum size and is not filtered.
    fn check_size_and_filters(
        &self,
        candidate: &OfferCandidate<'_>,
        resources: &Resources,
        scalars: &Scalars,
    ) -> Result<(), Ineligible> {
        if !meets_minimum(&candidate.subscription.min_allocatable, scalars) {
            return Err(Ineligible::TooSmall);
        }
        let filters = &candidate.agent.filters;
        if filters.is_empty() {
            return Ok(());
        }
        match filters.blocked_until(candidate.now, candidate.client_slot, resources) {
            Some(until) => Err(Ineligible::Filtered(until)),
            None => Ok(()),
        }
    }

    /// Rule 3: the amount that quotas permit of each unreserved kind, where that is less than is
    /// free.
    fn quota_allowance(
        &self,
        candidate: &OfferCandidate<'_>,
        usable: &Resources,
        cut: &mut QuotaCut,
    ) -> Option<Vec<(ResourceKind, u128)>> {
        if !self.roles.any_quota() {
            return None;
        }
        let role = candidate.client.role;
        let mut allowed = Vec::new();
        for (kind, available) in self.unreserved_amounts(candidate, usable) {
            let below_limit = self.limit_room(role, kind).unwrap_or(u128::MAX);
            let headroom = self.headroom(candidate, kind);
            cut.by_limit |= below_limit < available;
            cut.by_headroom |= headroom < available;
            if below_limit.min(headroom) < available {
                allowed.push((kind, below_limit.min(headroom)));
            }
        }
        (!allowed.is_empty()).then_some(allowed)
    }

    /// The amount of a kind that may be granted without using the headroom for guarantees.
    fn headroom(&self, candidate: &OfferCandidate<'_>, kind: ResourceKind) -> u128 {
        if self.roles.n_guaranteed == 0 {
            return u128::MAX;
        }
        let spare = self.spare_for(candidate, kind);
        match candidate.phase {
            AllocationPhase::FairShare => spare,
            AllocationPhase::Guarantees => {
                spare.max(self.roles.unmet_guarantee(candidate.client.role, kind))
            }
        }
    }

    /// The unreserved amounts of `usable`, a part of the agent's free resources.
    ///
    /// Revocable and shared lots do not count. Every client may use the others, so these equal the
    /// agent's unreserved free amounts unless the planner withholds some.
    fn unreserved_amounts(
        &self,
        candidate: &OfferCandidate<'_>,
        usable: &Resources,
    ) -> Vec<(ResourceKind, u128)> {
        if usable.is_same(&candidate.agent.free.resources) {
            return candidate.agent.free.unreserved().to_vec();
        }
        self.sum_where(usable, is_unreserved)
    }

    /// The scalars of a part of an agent's resources.
    pub(crate) fn scalars_of(&self, resources: &Resources) -> Vec<(ResourceKind, u128)> {
        self.sum_where(resources, |_| true)
    }

    fn sum_where(
        &self,
        resources: &Resources,
        counts: impl Fn(&Lot) -> bool,
    ) -> Vec<(ResourceKind, u128)> {
        let mut sums: BTreeMap<ResourceKind, u128> = BTreeMap::new();
        for (name, lot, value) in resources.iter() {
            if let ResourceValue::Scalar(amount) = value
                && counts(lot)
                && let Some(kind) = self.bundles.kinds.find(name)
            {
                *sums.entry(kind).or_default() += u128::from(amount.thousandths());
            }
        }
        sums.into_iter().collect()
    }

    /// Whether the guarantee phase may grant these resources: some must count towards an
    /// unsatisfied guarantee.
    fn is_guaranteed(&self, candidate: &OfferCandidate<'_>, resources: &Resources) -> bool {
        self.sum_where(resources, is_unreserved)
            .iter()
            .any(|(kind, held)| {
                *held > 0 && self.roles.unmet_guarantee(candidate.client.role, *kind) > 0
            })
    }

    /// The part of the given resources that the client may use (rule 2) and that can be
    /// accumulated.
    pub(crate) fn accumulable_part(
        &self,
        candidate: &OfferCandidate<'_>,
        resources: &Resources,
    ) -> Resources {
        resources.filter(|_, lot| {
            may_use_lot(lot, candidate) && lot.disk().is_none() && !lot.is_revocable()
        })
    }

    /// The given resources with the unreserved part reduced to what the role's limits allow.
    pub(crate) fn within_limits(
        &self,
        candidate: &OfferCandidate<'_>,
        resources: &Resources,
    ) -> Resources {
        let caps: Vec<(ResourceKind, u128)> = self
            .sum_where(resources, is_unreserved)
            .into_iter()
            .filter_map(|(kind, available)| {
                let below_limit = self
                    .roles
                    .amount_below_limits(candidate.client.role, kind)?;
                (below_limit < available).then_some((kind, below_limit))
            })
            .collect();
        if caps.is_empty() {
            return resources.clone();
        }
        cap_unreserved(resources, &caps, |name| self.bundles.kinds.find(name))
    }
}

/// Rule 2: whether the client may have this lot.
pub(crate) fn may_use_lot(lot: &Lot, candidate: &OfferCandidate<'_>) -> bool {
    lot.is_plain()
        || lot.is_open_to(candidate.role)
            && (lot.reservations().len() < 2 || candidate.capabilities.reservation_refinement)
            && (!lot.is_revocable() || candidate.capabilities.revocable)
            && (!lot.is_shared() || candidate.capabilities.shared)
}

/// Rule 6: whether the amounts satisfy at least one alternative of the minimum request.
pub(crate) fn meets_minimum(minimum: &MinimumRequest, scalars: &Scalars) -> bool {
    minimum.is_empty()
        || minimum.iter().any(|amounts| {
            amounts
                .iter()
                .all(|(kind, minimum)| amount(scalars, *kind) >= *minimum)
        })
}

/// Rule 4: removes unreserved amounts and unreserved non-scalars.
fn without_unreserved(resources: &Resources) -> Resources {
    let mut remaining = Resources::EMPTY;
    for (name, lot, value) in resources.iter() {
        let is_amount = matches!(value, ResourceValue::Scalar(_));
        if !lot.reservations().is_empty() || (is_amount && lot.is_revocable()) {
            remaining = remaining.with(name.clone(), lot.clone(), value.clone());
        }
    }
    remaining
}

/// Reduces unreserved amounts to `allowed`, name by name. Lots are taken in order until the
/// allowance is used up; an indivisible lot is taken whole or skipped.
fn cap_unreserved(
    resources: &Resources,
    allowed: &[(ResourceKind, u128)],
    kind_of: impl Fn(&ResourceName) -> Option<ResourceKind>,
) -> Resources {
    let mut allowance: BTreeMap<ResourceKind, u128> = allowed.iter().copied().collect();
    let mut capped = resources.clone();
    for (name, lot, value) in resources.iter() {
        let ResourceValue::Scalar(available) = value else {
            continue;
        };
        let Some(allowance) = kind_of(name).and_then(|kind| allowance.get_mut(&kind)) else {
            continue;
        };
        if !is_unreserved(lot) {
            continue;
        }
        let available = u128::from(available.thousandths());
        let portion = if available <= *allowance {
            available
        } else if lot.is_unchoppable() {
            0
        } else {
            *allowance
        };
        *allowance -= portion;
        if portion < available {
            capped = capped.with(
                name.clone(),
                lot.clone(),
                ResourceValue::Scalar(fixed(portion)),
            );
        }
    }
    capped
}

/// Rule 5: takes as many bundles of the demand as fit, and returns them with their number. `None`
/// if none fits.
fn take_demand_bundles(resources: &Resources, demand: &ActiveDemand) -> Option<(Resources, u32)> {
    let bundle = &demand.demand.bundle;
    let n = bundle
        .iter()
        .map(|(name, amount)| bundles_in(resources, name, *amount))
        .min()?
        .min(u128::from(demand.remaining));
    let n = u32::try_from(n).ok().filter(|n| *n > 0)?;
    let mut filled = Resources::EMPTY;
    for (name, amount) in bundle {
        let mut wanted = u128::from(amount.thousandths()) * u128::from(n);
        for (lot, value) in lots_in_demand_order(resources, name) {
            if wanted == 0 {
                break;
            }
            let (portion, amount) = take_up_to(value, wanted);
            wanted = wanted.saturating_sub(amount);
            filled = filled.with(name.clone(), lot.clone(), portion);
        }
    }
    Some((filled, n))
}

/// Whether the resources contain one bundle.
pub(crate) fn contains_bundle(resources: &Resources, bundle: &Amounts) -> bool {
    bundle
        .iter()
        .all(|(name, amount)| bundles_in(resources, name, *amount) > 0)
}

/// How many times `amount` of a resource fits into the divisible lots.
fn bundles_in(resources: &Resources, name: &ResourceName, amount: Fixed) -> u128 {
    divisible_amount(resources, name) / u128::from(amount.thousandths()).max(1)
}

/// The amount of a resource in divisible lots, in thousandths. Each port counts as 1000.
pub(crate) fn divisible_amount(resources: &Resources, name: &ResourceName) -> u128 {
    lots_in_demand_order(resources, name)
        .iter()
        .map(|(_, value)| match value {
            ResourceValue::Scalar(amount) => u128::from(amount.thousandths()),
            ResourceValue::Ranges(ranges) => u128::from(ranges.count()) * 1000,
            ResourceValue::Set(_) => 0,
        })
        .sum()
}

/// The lots of a name in the order in which demands take from them.
fn lots_in_demand_order<'a>(
    resources: &'a Resources,
    name: &ResourceName,
) -> Vec<(&'a Lot, &'a ResourceValue)> {
    let is_ports = *name == ResourceName::PORTS;
    let mut lots: Vec<(&Lot, &ResourceValue)> = resources
        .iter()
        .filter(|(found, lot, _)| *found == name && lot.disk().is_none())
        .map(|(_, lot, value)| (lot, value))
        .filter(|(_, value)| matches!(value, ResourceValue::Ranges(_)) == is_ports)
        .collect();
    lots.sort_by_key(|(lot, _)| (lot.is_revocable(), Reverse(lot.reservations().len())));
    lots
}

/// Takes up to `wanted` thousandths of a value, rounded up to whole ports. Returns the part taken
/// and its amount.
fn take_up_to(value: &ResourceValue, wanted: u128) -> (ResourceValue, u128) {
    match value {
        ResourceValue::Scalar(available) => {
            let portion = wanted.min(u128::from(available.thousandths()));
            (ResourceValue::Scalar(fixed(portion)), portion)
        }
        ResourceValue::Ranges(ranges) => {
            let ports = wanted.div_ceil(1000);
            let (portion, n) = lowest_numbers(ranges, ports);
            (ResourceValue::Ranges(portion), n * 1000)
        }
        ResourceValue::Set(_) => (ResourceValue::Set(std::collections::BTreeSet::new()), 0),
    }
}

/// The lowest `n` numbers of the ranges (or all, if there are fewer), and their count.
fn lowest_numbers(ranges: &Ranges, n: u128) -> (Ranges, u128) {
    let mut remaining = n;
    let mut selected = Vec::new();
    for (begin, end) in ranges.iter() {
        if remaining == 0 {
            break;
        }
        let range_len = u128::from(end - begin) + 1;
        let n_selected = range_len.min(remaining);
        let last = u128::from(begin) + n_selected - 1;
        selected.push((begin, u64::try_from(last).unwrap_or(end)));
        remaining -= n_selected;
    }
    (Ranges::new(selected), n - remaining)
}
