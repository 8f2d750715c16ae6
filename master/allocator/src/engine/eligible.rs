//! The eligibility rules, which determine the resources of an agent that a client may be granted.
//! See "Bundles" in `docs/design/allocation.md`.
//!
//! The same code decides and explains: each rejection names the rule that caused it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use allotment_types::{Fixed, Lot, Name, Ranges, Resources, Role, Timestamp, Value};

use super::agents::Agent;
use super::books::Books;
use super::bundle::is_unreserved;
use super::clients::{Asked, Client, ClientState};
use super::roles::Appetite;
use super::slab::Slot;
use super::sums::{Kind, Scalars, amount, fixed};
use crate::{Amounts, Capabilities};

/// The phase of a round in which a client is evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Guarantees,
    FairShare,
}

/// The resources that a client may be granted.
#[derive(Debug)]
pub(crate) enum Offer {
    /// All free resources, apart from shared lots.
    Whole,
    /// A part of the free resources, and the number of demand bundles in it.
    Part(Resources, u32),
}

/// The rule that rejected a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum No {
    Constraints,
    Gpus,
    Region,
    /// All free resources are in lots that the client may not use.
    Lots,
    /// A limit of its role or an ancestor is reached.
    Limit,
    /// The resources are needed for other roles' guarantees.
    Headroom,
    /// The resources are being accumulated for another client.
    Accumulation,
    /// The client's own accumulation is not complete yet.
    Accumulating,
    /// No bundle of its demand fits.
    Demand,
    /// The resources are below its minimum offer size.
    TooSmall,
    Filtered(Timestamp),
    /// In the guarantee phase, none of the resources count towards an unsatisfied guarantee.
    NotGuaranteed,
}

/// The quota rules that reduced an offer during one evaluation.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Cut {
    pub(crate) by_limit: bool,
    pub(crate) by_headroom: bool,
}

/// One client being evaluated on one agent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Case<'a> {
    pub(crate) now: Timestamp,
    pub(crate) phase: Phase,
    pub(crate) agent_slot: Slot,
    pub(crate) agent: &'a Agent,
    pub(crate) client_slot: Slot,
    pub(crate) client: &'a Client,
    pub(crate) wants: &'a ClientState,
    pub(crate) role: &'a Role,
    pub(crate) capabilities: Capabilities,
}

impl Books {
    /// Builds the candidate for a client on an agent. `None` if the client has no subscription.
    pub(crate) fn case(
        &self,
        now: Timestamp,
        phase: Phase,
        agent_slot: Slot,
        client_slot: Slot,
    ) -> Option<Case<'_>> {
        let client = &self.clients[client_slot];
        Some(Case {
            now,
            phase,
            agent_slot,
            agent: &self.agents[agent_slot],
            client_slot,
            client,
            wants: client.wants.as_deref()?,
            role: self.roles.node(client.role).role.as_ref()?,
            capabilities: self.frameworks[client.framework].capabilities,
        })
    }

    /// Applies the rules and returns what the client may be granted on the agent, or the rule that
    /// rejected it.
    pub(crate) fn judge(&self, case: &Case<'_>, cut: &mut Cut) -> Result<Offer, No> {
        self.is_for(case)?;
        let free = &case.agent.free;
        let withheld = self.restrictions.agents.get(&case.agent.id);
        let whole = free.plain
            && withheld.is_none()
            && !self.roles.any_quota()
            && case.agent.accumulation.is_none()
            && !self.is_under_review()
            && case.wants.demand.is_none();
        if whole {
            self.settle(case, &free.resources, free.scalars())?;
            return Ok(Offer::Whole);
        }
        let (mut rest, mut why) = (free.resources.clone(), No::TooSmall);
        if !free.plain {
            rest = rest.filter(|_, lot| is_open(lot, case));
            if rest.is_empty() {
                return Err(No::Lots);
            }
        }
        if let Some(withheld) = withheld {
            rest.subtract(withheld);
            why = No::Accumulation;
        }
        if let Some(allowed) = self.allowed(case, &rest, cut) {
            rest = chop(&rest, &allowed, |name| self.bundles.kinds.find(name));
            why = if cut.by_limit {
                No::Limit
            } else {
                No::Headroom
            };
        }
        // Guarantees take precedence over accumulations.
        if case.phase == Phase::FairShare {
            if let Some(size) = self.size_kept_for(case.agent_slot, case.client_slot) {
                if !holds_bundle(&rest, &size.amounts) {
                    return Err(No::Accumulating);
                }
            } else if case.agent.accumulation.is_some()
                || self.is_under_review() && self.needs_more(case, &rest)
            {
                rest = unreserved_left_out(&rest);
                why = No::Accumulation;
            }
        }
        if rest.is_empty() {
            return Err(why);
        }
        let mut bundles = 0;
        if let Some(asked) = &case.wants.demand {
            let before = rest;
            (rest, bundles) = fill(&before, asked).ok_or(match why {
                No::TooSmall => No::Demand,
                other => other,
            })?;
        }
        let sums;
        let scalars = if rest.is_same(&free.resources) {
            free.scalars()
        } else {
            sums = self.sum_where(&rest, |_| true);
            &sums
        };
        self.settle(case, &rest, scalars)
            .map_err(|no| if no == No::TooSmall { why } else { no })?;
        if case.phase == Phase::Guarantees && !self.is_guaranteed(case, &rest) {
            return Err(No::NotGuaranteed);
        }
        Ok(Offer::Part(rest, bundles))
    }

    /// Whether the client's known task sizes suggest that it would decline these resources.
    fn needs_more(&self, case: &Case<'_>, resources: &Resources) -> bool {
        if let Some(pending) = &case.wants.pending {
            let mut sizes = pending.iter().map(|(size, _)| size);
            return !sizes.any(|size| holds_bundle(resources, &size.amounts));
        }
        let size = self.seems_to_need(case.now, case.wants);
        size.is_some_and(|size| !holds_bundle(resources, &size.amounts))
    }

    /// Rule 1: the agent passes the client's constraints and the GPU and region checks.
    pub(crate) fn is_for(&self, case: &Case<'_>) -> Result<(), No> {
        let common = &self.settings.common;
        if let Some(constraints) = &case.wants.constraints
            && !constraints.wants(case.agent_slot, case.agent)
        {
            return Err(No::Constraints);
        }
        if common.filter_gpus && case.agent.total.gpus && !case.capabilities.gpu {
            return Err(No::Gpus);
        }
        if let (Some(here), Some(there)) = (&common.domain, &case.agent.about.domain)
            && here.region != there.region
            && !case.capabilities.region_aware
        {
            return Err(No::Region);
        }
        Ok(())
    }

    /// Rules 6 and 7: the offer meets the minimum size and is not filtered.
    fn settle(&self, case: &Case<'_>, what: &Resources, scalars: &Scalars) -> Result<(), No> {
        if !is_enough(&case.wants.least, scalars) {
            return Err(No::TooSmall);
        }
        let filters = &case.agent.filters;
        if filters.is_empty() {
            return Ok(());
        }
        match filters.blocked_until(case.now, case.client_slot, what) {
            Some(until) => Err(No::Filtered(until)),
            None => Ok(()),
        }
    }

    /// Rule 3: the amount that quotas permit of each unreserved kind, where that is less than is
    /// free.
    fn allowed(
        &self,
        case: &Case<'_>,
        open: &Resources,
        cut: &mut Cut,
    ) -> Option<Vec<(Kind, u128)>> {
        if !self.roles.any_quota() {
            return None;
        }
        let role = case.client.role;
        let mut allowed = Vec::new();
        for (kind, there) in self.unreserved_of(case, open) {
            let room = self.limit_room(role, kind).unwrap_or(u128::MAX);
            let headroom = self.headroom(case, kind);
            cut.by_limit |= room < there;
            cut.by_headroom |= headroom < there;
            if room.min(headroom) < there {
                allowed.push((kind, room.min(headroom)));
            }
        }
        (!allowed.is_empty()).then_some(allowed)
    }

    /// The amount of a kind that may be granted without using the headroom for guarantees.
    fn headroom(&self, case: &Case<'_>, kind: Kind) -> u128 {
        if self.roles.n_guaranteed == 0 {
            return u128::MAX;
        }
        let spare = self.spare_for(case, kind);
        match case.phase {
            Phase::FairShare => spare,
            Phase::Guarantees => spare.max(self.roles.promised(case.client.role, kind)),
        }
    }

    /// The unreserved amounts of `open`, a part of the agent's free resources.
    ///
    /// Every client may use unreserved lots, so these equal the agent's unreserved free amounts
    /// unless some unreserved lot is revocable or shared.
    fn unreserved_of(&self, case: &Case<'_>, open: &Resources) -> Vec<(Kind, u128)> {
        if open.is_same(&case.agent.free.resources) {
            return case.agent.free.unreserved().to_vec();
        }
        self.sum_where(open, is_unreserved)
    }

    /// The scalars of a part of an agent's resources.
    pub(crate) fn scalars_of(&self, resources: &Resources) -> Vec<(Kind, u128)> {
        self.sum_where(resources, |_| true)
    }

    fn sum_where(&self, resources: &Resources, counts: impl Fn(&Lot) -> bool) -> Vec<(Kind, u128)> {
        let mut sums: BTreeMap<Kind, u128> = BTreeMap::new();
        for (name, lot, value) in resources.iter() {
            if let Value::Scalar(amount) = value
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
    fn is_guaranteed(&self, case: &Case<'_>, what: &Resources) -> bool {
        self.sum_where(what, is_unreserved)
            .iter()
            .any(|(kind, held)| *held > 0 && self.roles.promised(case.client.role, *kind) > 0)
    }

    /// The part of the given resources that the client may use (rules 1 and 2) and that can be
    /// accumulated.
    pub(crate) fn kept_for_accumulation(&self, case: &Case<'_>, of: &Resources) -> Resources {
        of.filter(|_, lot| is_open(lot, case) && lot.disk().is_none() && !lot.is_revocable())
    }

    /// The given resources with the unreserved part reduced to what the role's limits allow.
    pub(crate) fn within_limits(&self, case: &Case<'_>, of: &Resources) -> Resources {
        let cut: Vec<(Kind, u128)> = self
            .sum_where(of, is_unreserved)
            .into_iter()
            .filter_map(|(kind, there)| {
                let room = self.roles.room(case.client.role, kind)?;
                (room < there).then_some((kind, room))
            })
            .collect();
        if cut.is_empty() {
            return of.clone();
        }
        chop(of, &cut, |name| self.bundles.kinds.find(name))
    }
}

/// Rule 2: whether the client may have this lot.
pub(crate) fn is_open(lot: &Lot, case: &Case<'_>) -> bool {
    lot.is_plain()
        || lot.is_open_to(case.role)
            && (lot.reservations().len() < 2 || case.capabilities.reservation_refinement)
            && (!lot.is_revocable() || case.capabilities.revocable)
            && (!lot.is_shared() || case.capabilities.shared)
}

/// Rule 6: whether the amounts satisfy at least one alternative of the minimum request.
pub(crate) fn is_enough(least: &Appetite, scalars: &Scalars) -> bool {
    least.is_empty()
        || least.iter().any(|amounts| {
            amounts
                .iter()
                .all(|(kind, least)| amount(scalars, *kind) >= *least)
        })
}

/// Rule 4: removes unreserved amounts and unreserved non-scalars.
fn unreserved_left_out(resources: &Resources) -> Resources {
    let mut left = Resources::EMPTY;
    for (name, lot, value) in resources.iter() {
        let is_amount = matches!(value, Value::Scalar(_));
        if !lot.reservations().is_empty() || (is_amount && lot.is_revocable()) {
            left = left.with(name.clone(), lot.clone(), value.clone());
        }
    }
    left
}

/// Reduces unreserved amounts to `allowed`, name by name. Lots are taken in order until the
/// allowance is used up; an indivisible lot is taken whole or skipped.
fn chop(
    resources: &Resources,
    allowed: &[(Kind, u128)],
    kind_of: impl Fn(&Name) -> Option<Kind>,
) -> Resources {
    let mut left: BTreeMap<Kind, u128> = allowed.iter().copied().collect();
    let mut chopped = resources.clone();
    for (name, lot, value) in resources.iter() {
        let Value::Scalar(there) = value else {
            continue;
        };
        let Some(left) = kind_of(name).and_then(|kind| left.get_mut(&kind)) else {
            continue;
        };
        if !is_unreserved(lot) {
            continue;
        }
        let there = u128::from(there.thousandths());
        let taken = if there <= *left {
            there
        } else if lot.is_unchoppable() {
            0
        } else {
            *left
        };
        *left -= taken;
        if taken < there {
            chopped = chopped.with(name.clone(), lot.clone(), Value::Scalar(fixed(taken)));
        }
    }
    chopped
}

/// Rule 5: takes as many bundles of the demand as fit, and returns them with their number. `None`
/// if none fits.
fn fill(resources: &Resources, asked: &Asked) -> Option<(Resources, u32)> {
    let bundle = &asked.demand.bundle;
    let n = bundle
        .iter()
        .map(|(name, amount)| bundles_in(resources, name, *amount))
        .min()?
        .min(u128::from(asked.left));
    let n = u32::try_from(n).ok().filter(|n| *n > 0)?;
    let mut filled = Resources::EMPTY;
    for (name, amount) in bundle {
        let mut wanted = u128::from(amount.thousandths()) * u128::from(n);
        for (lot, value) in lots_in_turn(resources, name) {
            if wanted == 0 {
                break;
            }
            let (taken, amount) = take(value, wanted);
            wanted = wanted.saturating_sub(amount);
            filled = filled.with(name.clone(), lot.clone(), taken);
        }
    }
    Some((filled, n))
}

/// Whether the resources contain one bundle.
pub(crate) fn holds_bundle(resources: &Resources, bundle: &Amounts) -> bool {
    bundle
        .iter()
        .all(|(name, amount)| bundles_in(resources, name, *amount) > 0)
}

/// How many times `amount` of a resource fits into the divisible lots.
fn bundles_in(resources: &Resources, name: &Name, amount: Fixed) -> u128 {
    measure(resources, name) / u128::from(amount.thousandths()).max(1)
}

/// The amount of a resource in divisible lots, in thousandths. Each port counts as 1000.
pub(crate) fn measure(resources: &Resources, name: &Name) -> u128 {
    lots_in_turn(resources, name)
        .iter()
        .map(|(_, value)| match value {
            Value::Scalar(amount) => u128::from(amount.thousandths()),
            Value::Ranges(ranges) => u128::from(ranges.count()) * 1000,
            Value::Set(_) => 0,
        })
        .sum()
}

/// The lots of a name in the order in which demands take from them.
fn lots_in_turn<'a>(resources: &'a Resources, name: &Name) -> Vec<(&'a Lot, &'a Value)> {
    let is_ports = *name == Name::PORTS;
    let mut lots: Vec<(&Lot, &Value)> = resources
        .iter()
        .filter(|(found, lot, _)| *found == name && lot.disk().is_none())
        .map(|(_, lot, value)| (lot, value))
        .filter(|(_, value)| matches!(value, Value::Ranges(_)) == is_ports)
        .collect();
    lots.sort_by_key(|(lot, _)| (lot.is_revocable(), Reverse(lot.reservations().len())));
    lots
}

/// Takes up to `wanted` thousandths of a value, rounded up to whole ports. Returns the part taken
/// and its amount.
fn take(value: &Value, wanted: u128) -> (Value, u128) {
    match value {
        Value::Scalar(there) => {
            let taken = wanted.min(u128::from(there.thousandths()));
            (Value::Scalar(fixed(taken)), taken)
        }
        Value::Ranges(ranges) => {
            let ports = wanted.div_ceil(1000);
            let (taken, n) = lowest(ranges, ports);
            (Value::Ranges(taken), n * 1000)
        }
        Value::Set(_) => (Value::Set(std::collections::BTreeSet::new()), 0),
    }
}

/// The lowest `n` numbers of the ranges (or all, if there are fewer), and their count.
fn lowest(ranges: &Ranges, n: u128) -> (Ranges, u128) {
    let mut left = n;
    let mut taken = Vec::new();
    for (begin, end) in ranges.iter() {
        if left == 0 {
            break;
        }
        let here = u128::from(end - begin) + 1;
        let cut = here.min(left);
        let last = u128::from(begin) + cut - 1;
        taken.push((begin, u64::try_from(last).unwrap_or(end)));
        left -= cut;
    }
    (Ranges::new(taken), n - left)
}
