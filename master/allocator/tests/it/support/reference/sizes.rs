//! The task sizes that clients wait for (contract: "What is kept", "Which size").

use std::collections::BTreeMap;

use allotment_allocator::{Amounts, PendingTasks};
use allotment_types::{Fixed, ResourceName, Resources, Timestamp};

use super::accumulation::contains_bundle;
use super::ratio::ReferenceRatio;
use super::{
    ReferenceAgent, ReferenceAllocator, ReferenceClient, ReferenceSubscription, contains_amounts,
};

/// The task sizes inferred for a client that reports none.
#[derive(Debug, Clone, Default)]
pub(super) struct ReferenceInferredSizes {
    pub(super) ended: Vec<ThousandthsByName>,
    next_guess: Option<ThousandthsByName>,
    pub(super) n_declined_accumulations: u32,
}

/// Thousandths by name.
type ThousandthsByName = BTreeMap<ResourceName, u128>;

/// Merges pending tasks of equal size and drops empty ones.
pub(super) fn merged(pending: Vec<PendingTasks>) -> Vec<PendingTasks> {
    let mut merged: Vec<PendingTasks> = Vec::new();
    for mut tasks in pending {
        tasks.bundle.retain(|_, amount| !amount.is_zero());
        if tasks.count == 0 || tasks.bundle.is_empty() {
            continue;
        }
        match merged.iter_mut().find(|known| known.bundle == tasks.bundle) {
            Some(known) => known.count = known.count.saturating_add(tasks.count),
            None => merged.push(tasks),
        }
    }
    merged
}

/// The scalars of a size.
pub(super) fn measured(bundle: &Amounts) -> ThousandthsByName {
    let scalars = bundle
        .iter()
        .filter(|(name, _)| **name != ResourceName::PORTS);
    scalars
        .map(|(name, amount)| (name.clone(), amount.thousandths().into()))
        .collect()
}

fn amounts(size: &ThousandthsByName) -> Amounts {
    let amount =
        |amount: &u128| Fixed::from_thousandths(u64::try_from(*amount).unwrap_or(u64::MAX));
    size.iter()
        .map(|(name, n)| (name.clone(), amount(n)))
        .collect()
}

impl ReferenceSubscription {
    /// The pending tasks that it reported, as sizes with counts. `None` if it reports nothing.
    pub(super) fn reported_sizes(&self) -> Option<Vec<(Amounts, u32)>> {
        if let Some(demand) = &self.demand {
            let mut bundle = demand.bundle.clone();
            bundle.retain(|_, amount| !amount.is_zero());
            let waits = demand.hole && demand.count > 0 && !bundle.is_empty();
            return Some(
                waits
                    .then_some((bundle, demand.count))
                    .into_iter()
                    .collect(),
            );
        }
        let pending = self.pending.as_ref()?.iter();
        Some(
            pending
                .map(|tasks| (tasks.bundle.clone(), tasks.count))
                .collect(),
        )
    }

    /// Whether it may wait for something.
    pub(super) fn may_wait(&self) -> bool {
        match self.reported_sizes() {
            Some(said) => !said.is_empty(),
            None => {
                !self.inferred_sizes.ended.is_empty() || self.inferred_sizes.next_guess.is_some()
            }
        }
    }
}

impl ReferenceAllocator {
    /// The size of the task that the client would launch on the agent.
    pub(super) fn awaited_size(
        &self,
        now: Timestamp,
        client: &ReferenceClient,
        agent: &ReferenceAgent,
    ) -> Option<Amounts> {
        let state = self.client(client)?;
        if state.cooldown_until.is_some_and(|until| now < until) {
            return None;
        }
        let total = super::scalars(&agent.spec.total);
        let ours = self
            .accumulations
            .iter()
            .filter(|kept| kept.client == *client);
        if let Some(said) = state.reported_sizes() {
            let room = |(bundle, count): &(Amounts, u32)| {
                let kept = ours.clone().filter(|kept| kept.bundle == *bundle).count();
                contains_amounts(&total, &measured(bundle))
                    && kept < usize::try_from(*count).expect("64 bits")
            };
            return said.into_iter().find(room).map(|(bundle, _)| bundle);
        }
        let size = self.inferred_size(now, state)?;
        let tries = state.inferred_sizes.ended.is_empty();
        (contains_amounts(&total, size) && (!tries || ours.count() == 0)).then(|| amounts(size))
    }

    /// The inferred task size of a client that reports none.
    fn inferred_size<'a>(
        &self,
        now: Timestamp,
        state: &'a ReferenceSubscription,
    ) -> Option<&'a ThousandthsByName> {
        if state.reported_sizes().is_some() {
            return None;
        }
        let learned = &state.inferred_sizes;
        if learned.ended.is_empty() {
            return learned.next_guess.as_ref();
        }
        let mut smallest: Option<(ReferenceRatio, &ThousandthsByName)> = None;
        for size in &learned.ended {
            let mut declined = state.declined.iter().filter(|(_, until)| now < *until);
            if declined.any(|(returned, _)| contains_amounts(returned, size)) {
                continue;
            }
            let share = self.dominant(size);
            if smallest.is_none_or(|(least, _)| share.cmp(least).is_lt()) {
                smallest = Some((share, size));
            }
        }
        smallest.map(|(_, size)| size)
    }

    /// Whether the client seems to need more than this.
    pub(super) fn needs_more(
        &self,
        now: Timestamp,
        state: &ReferenceSubscription,
        some: &Resources,
    ) -> bool {
        if let Some(pending) = &state.pending {
            let mut pending = pending.iter();
            return !pending.any(|tasks| contains_bundle(some, &tasks.bundle));
        }
        let size = self.inferred_size(now, state);
        size.is_some_and(|size| !contains_bundle(some, &amounts(size)))
    }

    pub(super) fn learn_ended(&mut self, client: &ReferenceClient, released: ThousandthsByName) {
        let Some(state) = self.client_mut(client) else {
            return;
        };
        let learned = &mut state.inferred_sizes;
        if released.is_empty() || learned.ended.contains(&released) {
            return;
        }
        learned.ended.push(released);
        if learned.ended.len() > 4 {
            learned.ended.remove(0);
        }
        learned.next_guess = None;
    }

    /// Learns from an unused offer. `kept` is true if the offer was an accumulation for this
    /// client.
    pub(super) fn learn_declined(
        &mut self,
        now: Timestamp,
        client: &ReferenceClient,
        (released, total): (&ThousandthsByName, &ThousandthsByName),
        kept: bool,
    ) {
        let timeout = self.settings.hole_timeout;
        let Some(state) = self
            .active_client_mut(client)
            .filter(|_| !released.is_empty())
        else {
            return;
        };
        let says = state.reported_sizes().is_some();
        let learned = &mut state.inferred_sizes;
        let mut in_vain = kept;
        if !says && learned.ended.is_empty() {
            let tried = learned.next_guess.as_ref().is_none_or(|next| {
                contains_amounts(released, next)
                    || !released.keys().all(|name| next.contains_key(name))
            });
            if tried {
                let twice = released.iter().map(|(name, amount)| {
                    let half = total.get(name).copied().unwrap_or(0) / 2;
                    (name.clone(), (2 * amount).min(half))
                });
                let twice: ThousandthsByName = twice.filter(|(_, amount)| *amount > 0).collect();
                learned.next_guess = (!contains_amounts(released, &twice)).then_some(twice);
            }
            in_vain = kept && learned.next_guess.is_none();
        }
        if in_vain && state.cooldown_until.is_none_or(|until| until <= now) {
            let times = 1_u32
                .checked_shl(learned.n_declined_accumulations)
                .unwrap_or(u32::MAX);
            learned.n_declined_accumulations += 1;
            state.cooldown_until = Some(now + timeout.saturating_mul(times));
            self.accumulations.retain(|kept| kept.client != *client);
        }
    }

    pub(super) fn learn_used(
        &mut self,
        client: &ReferenceClient,
        held: ThousandthsByName,
        was_accumulated: bool,
    ) {
        let Some(state) = self.active_client_mut(client) else {
            return;
        };
        state.inferred_sizes.n_declined_accumulations = 0;
        if was_accumulated && state.inferred_sizes.ended.is_empty() {
            self.learn_ended(client, held);
        }
    }
}
