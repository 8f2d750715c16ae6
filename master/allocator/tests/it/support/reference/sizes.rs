//! The task sizes that clients wait for (contract: "What is kept", "Which size").

use std::collections::BTreeMap;

use allotment_allocator::{Amounts, Pending};
use allotment_types::{Fixed, Name, Resources, Timestamp};

use super::accumulation::holds_bundle;
use super::ratio::Ratio;
use super::{Agent, Client, ClientState, Reference, holds};

/// The task sizes inferred for a client that reports none.
#[derive(Debug, Clone, Default)]
pub(super) struct Learned {
    pub(super) ended: Vec<Sizes>,
    next: Option<Sizes>,
    pub(super) vain: u32,
}

/// Thousandths by name.
type Sizes = BTreeMap<Name, u128>;

/// Merges pending tasks of equal size and drops empty ones.
pub(super) fn merged(pending: Vec<Pending>) -> Vec<Pending> {
    let mut merged: Vec<Pending> = Vec::new();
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
pub(super) fn measured(bundle: &Amounts) -> Sizes {
    let scalars = bundle.iter().filter(|(name, _)| **name != Name::PORTS);
    scalars
        .map(|(name, amount)| (name.clone(), amount.thousandths().into()))
        .collect()
}

fn amounts(size: &Sizes) -> Amounts {
    let amount =
        |amount: &u128| Fixed::from_thousandths(u64::try_from(*amount).unwrap_or(u64::MAX));
    size.iter()
        .map(|(name, n)| (name.clone(), amount(n)))
        .collect()
}

impl ClientState {
    /// The pending tasks that it reported, as sizes with counts. `None` if it reports nothing.
    pub(super) fn said(&self) -> Option<Vec<(Amounts, u32)>> {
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
        match self.said() {
            Some(said) => !said.is_empty(),
            None => !self.learned.ended.is_empty() || self.learned.next.is_some(),
        }
    }
}

impl Reference {
    /// The size of the task that the client would launch on the agent.
    pub(super) fn waits_for(
        &self,
        now: Timestamp,
        client: &Client,
        agent: &Agent,
    ) -> Option<Amounts> {
        let state = self.client(client)?;
        if state.cooling_until.is_some_and(|until| now < until) {
            return None;
        }
        let total = super::scalars(&agent.spec.total);
        let ours = self
            .accumulations
            .iter()
            .filter(|kept| kept.client == *client);
        if let Some(said) = state.said() {
            let room = |(bundle, count): &(Amounts, u32)| {
                let kept = ours.clone().filter(|kept| kept.bundle == *bundle).count();
                holds(&total, &measured(bundle)) && kept < usize::try_from(*count).expect("64 bits")
            };
            return said.into_iter().find(room).map(|(bundle, _)| bundle);
        }
        let size = self.seems_to_need(now, state)?;
        let tries = state.learned.ended.is_empty();
        (holds(&total, size) && (!tries || ours.count() == 0)).then(|| amounts(size))
    }

    /// The inferred task size of a client that reports none.
    fn seems_to_need<'a>(&self, now: Timestamp, state: &'a ClientState) -> Option<&'a Sizes> {
        if state.said().is_some() {
            return None;
        }
        let learned = &state.learned;
        if learned.ended.is_empty() {
            return learned.next.as_ref();
        }
        let mut smallest: Option<(Ratio, &Sizes)> = None;
        for size in &learned.ended {
            let mut declined = state.returned.iter().filter(|(_, until)| now < *until);
            if declined.any(|(returned, _)| holds(returned, size)) {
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
    pub(super) fn needs_more(&self, now: Timestamp, state: &ClientState, some: &Resources) -> bool {
        if let Some(pending) = &state.pending {
            let mut pending = pending.iter();
            return !pending.any(|tasks| holds_bundle(some, &tasks.bundle));
        }
        let size = self.seems_to_need(now, state);
        size.is_some_and(|size| !holds_bundle(some, &amounts(size)))
    }

    pub(super) fn learn_ended(&mut self, client: &Client, back: Sizes) {
        let Some(state) = self.client_mut(client) else {
            return;
        };
        let learned = &mut state.learned;
        if back.is_empty() || learned.ended.contains(&back) {
            return;
        }
        learned.ended.push(back);
        if learned.ended.len() > 4 {
            learned.ended.remove(0);
        }
        learned.next = None;
    }

    /// Learns from an unused offer. `kept` is true if the offer was an accumulation for this
    /// client.
    pub(super) fn learn_declined(
        &mut self,
        now: Timestamp,
        client: &Client,
        (back, total): (&Sizes, &Sizes),
        kept: bool,
    ) {
        let timeout = self.settings.hole_timeout;
        let Some(state) = self.active_client_mut(client).filter(|_| !back.is_empty()) else {
            return;
        };
        let says = state.said().is_some();
        let learned = &mut state.learned;
        let mut in_vain = kept;
        if !says && learned.ended.is_empty() {
            let tried = learned.next.as_ref().is_none_or(|next| {
                holds(back, next) || !back.keys().all(|name| next.contains_key(name))
            });
            if tried {
                let twice = back.iter().map(|(name, amount)| {
                    let half = total.get(name).copied().unwrap_or(0) / 2;
                    (name.clone(), (2 * amount).min(half))
                });
                let twice: Sizes = twice.filter(|(_, amount)| *amount > 0).collect();
                learned.next = (!holds(back, &twice)).then_some(twice);
            }
            in_vain = kept && learned.next.is_none();
        }
        if in_vain && state.cooling_until.is_none_or(|until| until <= now) {
            let times = 1_u32.checked_shl(learned.vain).unwrap_or(u32::MAX);
            learned.vain += 1;
            state.cooling_until = Some(now + timeout.saturating_mul(times));
            self.accumulations.retain(|kept| kept.client != *client);
        }
    }

    pub(super) fn learn_used(&mut self, client: &Client, held: Sizes, was_kept: bool) {
        let Some(state) = self.active_client_mut(client) else {
            return;
        };
        state.learned.vain = 0;
        if was_kept && state.learned.ended.is_empty() {
            self.learn_ended(client, held);
        }
    }
}
