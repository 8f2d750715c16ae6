//! A round, and the resources of an agent that a client may be granted (contract: "A round",
//! "Bundles").

use std::collections::{BTreeMap, BTreeSet};

use allotment_allocator::constraint::AgentProperties;
use allotment_allocator::{Allocation, Amounts, Demand, InverseAllocation, Placement, Round};
use allotment_types::{
    AgentId, Fixed, Lot, Ranges, ResourceName, ResourceValue, Resources, Role, Timestamp,
};

use super::accumulation::contains_bundle;
use super::quota::{is_unreserved_amount, sum};
use super::ratio::ReferenceRatio;
use super::{ReferenceAgent, ReferenceAllocator, ReferenceClient};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReferencePhase {
    Guarantees,
    FairShare,
}

/// What happened in this round so far.
#[derive(Debug, Default)]
pub(super) struct ReferenceRoundState {
    allocations: Vec<Allocation>,
    shared: BTreeSet<(AgentId, ResourceName, Lot)>,
    /// Whether an accumulation ended, which makes its resources available to others.
    accumulation_ended: bool,
}

/// The resources granted to a client on an agent, and the number of demand bundles in them.
#[derive(Debug)]
pub(super) struct ReferenceOffer {
    resources: Resources,
    of_demand: u32,
}

impl ReferenceAllocator {
    pub(super) fn round(&mut self, now: Timestamp) -> Round {
        self.rounds += 1;
        self.expire(now);
        if self.paused {
            return Round::default();
        }
        let order = self.candidates();
        let mut progress = ReferenceRoundState::default();
        loop {
            progress.accumulation_ended = false;
            if self.any_guarantee_unsatisfied() {
                self.phase(now, ReferencePhase::Guarantees, &order, &mut progress);
            }
            self.phase(now, ReferencePhase::FairShare, &order, &mut progress);
            if !progress.accumulation_ended {
                break;
            }
        }
        Round {
            allocations: progress.allocations,
            inverse: self.inverse(now),
            ..Round::default()
        }
    }

    /// The agents to visit, as indexes into `agents`.
    fn candidates(&self) -> Vec<usize> {
        let mut candidates: Vec<usize> = (0..self.agents.len())
            .filter(|at| self.agents[*at].active && !self.agents[*at].free().is_empty())
            .collect();
        let agent = |at: &usize| &self.agents[*at];
        match self.settings.placement {
            Placement::Rotate => {
                candidates.sort_by_key(|at| agent(at).registration < self.next_registration)
            }
            Placement::Spread => {
                candidates.sort_by(|a, b| utilization(agent(a)).cmp(utilization(agent(b))))
            }
            Placement::Pack => {
                candidates.sort_by(|a, b| utilization(agent(b)).cmp(utilization(agent(a))))
            }
            Placement::Random => candidates.sort_by_key(|at| {
                mix(self.settings.seed ^ mix(self.rounds ^ mix(agent(at).registration)))
            }),
        }
        candidates
    }

    fn phase(
        &mut self,
        now: Timestamp,
        phase: ReferencePhase,
        order: &[usize],
        progress: &mut ReferenceRoundState,
    ) {
        let mut clients = self.clients_in_order();
        for at in order {
            if phase == ReferencePhase::FairShare {
                self.begin_review(now, *at, progress);
            }
            while let Some((client, bundle)) = self.next_grant(now, phase, *at, &clients, progress)
            {
                if phase == ReferencePhase::FairShare
                    && self.try_accumulate_for_other(now, *at, &client, &bundle.resources)
                {
                    self.under_review = None;
                    continue;
                }
                let is_kept = |(_, lot, value)| is_unreserved_amount(lot, value);
                if bundle.resources.iter().any(is_kept) {
                    self.under_review = None;
                }
                self.grant(*at, &client, bundle, progress);
                // Only a grant changes the order.
                clients = self.clients_in_order();
            }
            self.end_review(now, *at);
        }
    }

    fn next_grant(
        &self,
        now: Timestamp,
        phase: ReferencePhase,
        at: usize,
        clients: &[ReferenceClient],
        progress: &ReferenceRoundState,
    ) -> Option<(ReferenceClient, ReferenceOffer)> {
        let agent = &self.agents[at];
        let mut last = None;
        for client in clients {
            let Some(bundle) = self.bundle(now, phase, agent, client, progress) else {
                continue;
            };
            if !self.is_deprioritised(client, &bundle.resources) {
                return Some((client.clone(), bundle));
            }
            last = last.or_else(|| Some((client.clone(), bundle)));
        }
        last
    }

    /// Contract: "Deprioritisation".
    fn is_deprioritised(&self, client: &ReferenceClient, bundle: &Resources) -> bool {
        let amounts = super::scalars(bundle);
        self.client(client).is_some_and(|state| {
            let mut returned = state.declined.iter();
            state.decline_streak >= self.settings.decline_patience
                && returned.any(|(returned, _)| super::contains_amounts(returned, &amounts))
        })
    }

    fn grant(
        &mut self,
        at: usize,
        client: &ReferenceClient,
        bundle: ReferenceOffer,
        progress: &mut ReferenceRoundState,
    ) {
        let agent = &mut self.agents[at];
        let is_granted = |kept: &super::ReferenceAccumulation| {
            kept.client == *client
                && kept.agent == agent.id
                && contains_bundle(&bundle.resources, &kept.bundle)
        };
        let before = self.accumulations.len();
        let granted = self.accumulations.iter().find(|kept| is_granted(kept));
        if let Some(size) = granted.map(|kept| kept.bundle.clone()) {
            self.accumulations.retain(|kept| !is_granted(kept));
            agent.granted_accumulation = Some((client.clone(), size));
            agent.accumulation_backoff.1 = 0;
        } else if agent
            .granted_accumulation
            .as_ref()
            .is_some_and(|(whose, _)| whose == client)
        {
            agent.granted_accumulation = None;
        }
        agent.hold(client, &bundle.resources);
        let id = agent.id.clone();
        self.next_registration = agent.registration + 1;
        for (name, lot, _) in bundle
            .resources
            .iter()
            .filter(|(_, lot, _)| lot.is_shared())
        {
            progress
                .shared
                .insert((id.clone(), name.clone(), lot.clone()));
        }
        if let Some(state) = self.client_mut(client) {
            state.grants += 1;
            if let Some(demand) = &mut state.demand {
                demand.count -= bundle.of_demand;
            }
        }
        for role in client.1.path() {
            self.nodes.entry(role).or_default().subtree += 1;
        }
        self.nodes.entry(client.1.clone()).or_default().itself += 1;
        self.end_accumulations();
        progress.accumulation_ended |= self.accumulations.len() < before;
        progress.allocations.push(Allocation {
            framework: client.0.clone(),
            role: client.1.clone(),
            agent: id,
            resources: bundle.resources,
        });
    }

    /// Rules 1 to 7; the numbers are the contract's.
    pub(super) fn bundle(
        &self,
        now: Timestamp,
        phase: ReferencePhase,
        agent: &ReferenceAgent,
        client: &ReferenceClient,
        progress: &ReferenceRoundState,
    ) -> Option<ReferenceOffer> {
        let (shared, mut some): (Resources, Resources) = {
            let open = self.open_to(client, agent, &agent.free())?;
            (
                open.filter(|_, lot| lot.is_shared()),
                open.filter(|_, lot| !lot.is_shared()),
            )
        };
        some = self.cut(phase, agent, client, &some);
        let state = self.client(client)?;
        let mut kept = self
            .accumulations
            .iter()
            .chain(self.under_review.iter().map(|(_, kept)| kept));
        let kept = kept.find(|kept| kept.client == *client && kept.agent == agent.id);
        let kept = kept.filter(|_| phase == ReferencePhase::FairShare);
        if kept.is_some_and(|kept| !contains_bundle(&some, &kept.bundle)) {
            return None;
        }
        if phase == ReferencePhase::FairShare
            && kept.is_none()
            && self.under_review.is_some()
            && self.needs_more(now, state, &some)
        {
            some = without_unreserved(&some);
        }
        let mut of_demand = 0;
        if let Some(demand) = &state.demand {
            of_demand = bundles_in(&some, demand);
            some = taken_of(&some, &demand.bundle, of_demand);
        }
        if phase == ReferencePhase::Guarantees && !self.serves_a_guarantee(&client.1, &some) {
            return None;
        }
        let min = &self.settings.common.min_allocatable;
        let min = state.spec.min_allocatable.as_ref().unwrap_or(min);
        if some.is_empty() || !(min.is_empty() || min.iter().any(|min| has(&some, min))) {
            return None;
        }
        let filters = self.filters.iter();
        let mut ours = filters.filter(|f| f.client == *client && f.agent == agent.id);
        if ours.any(|filter| filter.refused.contains(&some)) {
            return None;
        }
        if state.demand.is_none() {
            some.add(&shared.filter(|name, lot| {
                let given = (agent.id.clone(), name.clone(), lot.clone());
                !progress.shared.contains(&given)
            }));
        }
        Some(ReferenceOffer {
            resources: some,
            of_demand,
        })
    }

    /// Rules 1 and 2: the part of `resources` that the client may use. `None` if the agent is
    /// excluded.
    pub(super) fn open_to(
        &self,
        client: &ReferenceClient,
        agent: &ReferenceAgent,
        resources: &Resources,
    ) -> Option<Resources> {
        let framework = self.frameworks.get(&client.0)?;
        let can = framework.capabilities;
        let described = AgentProperties {
            hostname: &agent.spec.hostname,
            attributes: &agent.spec.attributes,
            domain: agent.spec.domain.as_ref(),
        };
        let constraints = &framework.clients.get(&client.1)?.spec.constraints;
        if let Some(constraints) = constraints
            && constraints.failing(described).is_some()
        {
            return None;
        }
        let gpus = !agent.spec.total.scalar(&ResourceName::GPUS).is_zero();
        if gpus && !can.gpu && self.settings.common.filter_gpus {
            return None;
        }
        if let (Some(ours), Some(theirs)) = (&self.settings.common.domain, &agent.spec.domain)
            && ours.region != theirs.region
            && !can.region_aware
        {
            return None;
        }
        Some(resources.filter(|_, lot| {
            lot.is_open_to(&client.1)
                && (lot.reservations().len() < 2 || can.reservation_refinement)
                && (!lot.is_revocable() || can.revocable)
                && (!lot.is_shared() || can.shared)
        }))
    }

    /// Whether the bundle counts towards an unsatisfied guarantee, as phase 1 requires.
    fn serves_a_guarantee(&self, role: &Role, bundle: &Resources) -> bool {
        let unreserved = bundle
            .iter()
            .filter(|(_, lot, value)| is_unreserved_amount(lot, value));
        unreserved
            .map(|(name, _, _)| self.unmet_guarantee(role, name))
            .any(|promised| promised > 0)
    }

    /// Rules 3 and 4.
    pub(super) fn cut(
        &self,
        phase: ReferencePhase,
        agent: &ReferenceAgent,
        client: &ReferenceClient,
        some: &Resources,
    ) -> Resources {
        let kept_for_another = |accumulation: &super::ReferenceAccumulation| {
            phase == ReferencePhase::FairShare
                && accumulation.agent == agent.id
                && accumulation.client != *client
        };
        if self.accumulations.iter().any(kept_for_another) {
            return without_unreserved(some);
        }
        let mut left = collect(
            some.iter()
                .filter(|(_, lot, value)| !is_unreserved_amount(lot, value)),
        );
        let names: BTreeSet<&ResourceName> = some.iter().map(|(name, _, _)| name).collect();
        for name in names {
            let spare = self.spare(name);
            let permitted = match phase {
                ReferencePhase::Guarantees => spare.max(self.unmet_guarantee(&client.1, name)),
                ReferencePhase::FairShare => spare,
            };
            let room = self.limit_room(&client.1, name).unwrap_or(u128::MAX);
            let unreserved = some
                .iter()
                .filter(|(n, lot, value)| *n == name && is_unreserved_amount(lot, value));
            left.add(&fill(unreserved, permitted.min(room)));
        }
        left
    }

    fn inverse(&mut self, now: Timestamp) -> Vec<InverseAllocation> {
        let mut inverse = Vec::new();
        for agent in &mut self.agents {
            let Some(unavailability) = agent.unavailability else {
                continue;
            };
            let holders: BTreeSet<_> = agent.held.keys().map(|(f, _)| f.clone()).collect();
            for framework in holders {
                let active = self.frameworks.get(&framework).is_some_and(|f| f.active);
                let due = match agent.inverse_offers.get(&framework) {
                    None => true,
                    Some(None) => false,
                    Some(Some(again)) => now >= *again,
                };
                if active && due {
                    agent.inverse_offers.insert(framework.clone(), None);
                    inverse.push(InverseAllocation {
                        framework,
                        agent: agent.id.clone(),
                        unavailability,
                    });
                }
            }
        }
        inverse
    }
}

/// The remainder when unreserved amounts and non-scalars are accumulated for another client.
fn without_unreserved(some: &Resources) -> Resources {
    collect(some.iter().filter(|(_, lot, value)| {
        !is_unreserved_amount(lot, value)
            && (matches!(value, ResourceValue::Scalar(_)) || !lot.reservations().is_empty())
    }))
}

fn collect<'a>(
    parts: impl Iterator<Item = (&'a ResourceName, &'a Lot, &'a ResourceValue)>,
) -> Resources {
    parts.fold(Resources::EMPTY, |sum, (name, lot, value)| {
        sum.with(name.clone(), lot.clone(), value.clone())
    })
}

/// Takes scalars in order up to `most`. An indivisible lot is taken whole or skipped.
fn fill<'a>(
    parts: impl Iterator<Item = (&'a ResourceName, &'a Lot, &'a ResourceValue)>,
    most: u128,
) -> Resources {
    let mut left = most;
    let mut filled = Resources::EMPTY;
    for (name, lot, value) in parts {
        let ResourceValue::Scalar(amount) = value else {
            continue;
        };
        let all = u128::from(amount.thousandths());
        let taken = if lot.is_unchoppable() && all > left {
            0
        } else {
            all.min(left)
        };
        left -= taken;
        filled = filled.with(
            name.clone(),
            lot.clone(),
            ResourceValue::Scalar(fixed(taken)),
        );
    }
    filled
}

fn fixed(thousandths: u128) -> Fixed {
    Fixed::from_thousandths(u64::try_from(thousandths).expect("no more than an agent has"))
}

fn has(resources: &Resources, min: &Amounts) -> bool {
    let mut min = min.iter();
    min.all(|(name, amount)| sum(resources, name, |_, _| true) >= u128::from(amount.thousandths()))
}

/// Lots that a demand is met from.
pub(super) fn counts_for_demand(lot: &Lot) -> bool {
    lot.disk().is_none()
}

/// How much of `name` there is for demands: thousandths of a scalar, or of ports.
pub(super) fn amount_for_demand(resources: &Resources, name: &ResourceName) -> u128 {
    let usable = resources.filter(|n, lot| n == name && counts_for_demand(lot));
    let scalars = sum(&usable, name, |_, _| true);
    let ports = if *name == ResourceName::PORTS {
        u128::from(usable.ports().count()) * 1000
    } else {
        0
    };
    scalars + ports
}

/// How many bundles of the demand fit, and no more than are left of it.
fn bundles_in(resources: &Resources, demand: &Demand) -> u32 {
    let asked = demand.bundle.iter().filter(|(_, each)| !each.is_zero());
    let fitting = asked
        .map(|(name, each)| amount_for_demand(resources, name) / u128::from(each.thousandths()));
    let most = fitting.min().unwrap_or(0).min(demand.count.into());
    u32::try_from(most).expect("no more than the count")
}

/// Takes `count` bundles from `resources`, which must contain them.
fn taken_of(resources: &Resources, bundle: &Amounts, count: u32) -> Resources {
    let mut taken = Resources::EMPTY;
    for (name, each) in bundle {
        let mut left = u128::from(each.thousandths()) * u128::from(count);
        let mut lots: Vec<(&Lot, &ResourceValue)> = resources
            .iter()
            .filter(|(n, lot, _)| *n == name && counts_for_demand(lot))
            .map(|(_, lot, value)| (lot, value))
            .collect();
        lots.sort_by_key(|(lot, _)| (lot.is_revocable(), usize::MAX - lot.reservations().len()));
        for (lot, value) in lots {
            let part = match value {
                ResourceValue::Scalar(amount) => {
                    let part = left.min(amount.thousandths().into());
                    left -= part;
                    ResourceValue::Scalar(fixed(part))
                }
                ResourceValue::Ranges(ranges) => {
                    let wanted = usize::try_from(left.div_ceil(1000)).expect("few ports");
                    let numbers: Vec<u64> = ranges.numbers().take(wanted).collect();
                    left = left.saturating_sub(numbers.len() as u128 * 1000);
                    ResourceValue::Ranges(Ranges::new(numbers.into_iter().map(|n| (n, n))))
                }
                ResourceValue::Set(_) => continue,
            };
            taken = taken.with(name.clone(), lot.clone(), part);
        }
    }
    taken
}

/// The agent's utilization: the largest allocated fraction of any scalar.
fn utilization(agent: &ReferenceAgent) -> ReferenceRatio {
    let free = agent.free();
    let mut totals: BTreeMap<&ResourceName, u128> = BTreeMap::new();
    for (name, amount) in agent.spec.total.scalars() {
        *totals.entry(name).or_default() += u128::from(amount.thousandths());
    }
    let parts = totals.into_iter().map(|(name, total)| ReferenceRatio {
        numerator: total - sum(&free, name, |_, _| true),
        denominator: total,
    });
    parts.fold(ReferenceRatio::ZERO, |most, part| {
        if part.cmp(most).is_gt() { part } else { most }
    })
}

/// splitmix64's finaliser.
fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
