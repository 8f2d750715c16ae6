//! Deprioritisation: a client that declines repeatedly is served last for a while, for offers like
//! those it declined.
//!
//! A client is deprioritised for a bundle if a bundle that it recently declined is at least as
//! large. Larger bundles are offered to it in the normal order. An idle client therefore delays no
//! others, and a client whose tasks are too large for fragments loses only fragments.

use std::collections::BTreeSet;

use allotment_types::Timestamp;
use fixedbitset::FixedBitSet;

use super::bundle::InternedBundle;
use super::clients::ClientSubscription;
use super::eligibility::EligibleResources;
use super::slab::SlabSlot;
use super::state::AllocatorState;
use super::sums::{ResourceKind, Scalars, amount, contains_amounts};

/// The maximum number of declined bundles remembered per client.
const DECLINED_MAX: usize = 16;

/// The clients that are deprioritised for some bundle.
#[derive(Debug, Default)]
pub(crate) struct DeprioritisedClients {
    clients: FixedBitSet,
    /// The latest expiry of each client's declined bundles, including clients still below the
    /// decline threshold.
    expiries: BTreeSet<(Timestamp, SlabSlot)>,
    /// A cached bundle for which all of them are deprioritised, and the time until which it is
    /// valid. `None` if not computed.
    common: Option<(Timestamp, Vec<(ResourceKind, u128)>)>,
}

impl DeprioritisedClients {
    /// Whether the client is deprioritised for some bundle.
    pub(crate) fn contains(&self, client: SlabSlot) -> bool {
        self.clients.contains(client as usize)
    }

    /// All deprioritised clients.
    pub(crate) const fn clients(&self) -> &FixedBitSet {
        &self.clients
    }

    fn insert(&mut self, client: SlabSlot, until: Timestamp, is_deprioritised: bool) {
        self.expiries.insert((until, client));
        if is_deprioritised {
            self.clients.grow_and_insert(client as usize);
            self.common = None;
        }
    }

    fn remove(&mut self, client: SlabSlot, until: Timestamp) {
        self.expiries.remove(&(until, client));
        if self.contains(client) {
            self.clients.set(client as usize, false);
            self.common = None;
        }
    }
}

impl ClientSubscription {
    /// The latest expiry among the declined bundles that contain these amounts. `None` if there is
    /// none at `now`.
    fn covered_until(&self, now: Timestamp, scalars: &Scalars) -> Option<Timestamp> {
        let declined_bundles = self.declined.iter();
        declined_bundles
            .filter(|(bundle, until)| now < *until && contains_amounts(bundle.scalars(), scalars))
            .map(|(_, until)| *until)
            .max()
    }

    /// The latest expiry among its declined bundles.
    pub(crate) fn deprioritised_until(&self) -> Option<Timestamp> {
        self.declined.iter().map(|(_, until)| *until).max()
    }

    /// Records a declined bundle, unless a stored one contains it and lasts as long. Drops the
    /// stored ones that it supersedes.
    ///
    /// Above the maximum count, the entry that expires first is evicted, the oldest among ties.
    fn record_declined(&mut self, declined: &InternedBundle, until: Timestamp) {
        let covered = |(bundle, end): &(InternedBundle, Timestamp)| {
            until <= *end && contains_amounts(bundle.scalars(), declined.scalars())
        };
        if declined.scalars().is_empty() || self.declined.iter().any(covered) {
            return;
        }
        self.declined.retain(|(bundle, end)| {
            *end > until || !contains_amounts(declined.scalars(), bundle.scalars())
        });
        self.declined.push((InternedBundle::clone(declined), until));
        if self.declined.len() > DECLINED_MAX {
            let first =
                (0..self.declined.len()).min_by_key(|index| (self.declined[*index].1, *index));
            if let Some(index) = first {
                self.declined.remove(index);
            }
        }
    }
}

impl AllocatorState {
    /// Records a declined offer. Unused offers extend the streak at most once between two rounds.
    pub(crate) fn record_decline(
        &mut self,
        now: Timestamp,
        client: SlabSlot,
        declined: &InternedBundle,
        used_some: bool,
    ) {
        if used_some {
            self.reset_decline_streak(client);
            return;
        }
        self.remove_deprioritised(client);
        let round = self.rounds;
        let until = now + self.settings.aside_for;
        let Some(subscription) = &mut self.clients[client].subscription else {
            return;
        };
        subscription.record_declined(declined, until);
        if subscription.last_decline_round != Some(round) {
            subscription.last_decline_round = Some(round);
            subscription.decline_streak = subscription.decline_streak.saturating_add(1);
        }
        let is_deprioritised = subscription.decline_streak >= self.settings.decline_patience;
        if let Some(until) = subscription.deprioritised_until() {
            self.deprioritised.insert(client, until, is_deprioritised);
        }
    }

    /// Resets the client's decline streak, which ends its deprioritisation.
    pub(crate) fn reset_decline_streak(&mut self, client: SlabSlot) {
        self.clear_declined(client);
        if let Some(subscription) = &mut self.clients[client].subscription {
            subscription.decline_streak = 0;
        }
    }

    fn remove_deprioritised(&mut self, client: SlabSlot) {
        let subscription = self.clients[client].subscription.as_ref();
        if let Some(until) =
            subscription.and_then(|subscription| subscription.deprioritised_until())
        {
            self.deprioritised.remove(client, until);
        }
    }

    fn clear_declined(&mut self, client: SlabSlot) {
        self.remove_deprioritised(client);
        if let Some(subscription) = &mut self.clients[client].subscription {
            subscription.declined.clear();
        }
    }

    /// Clears all declined bundles when an agent registers, since it may differ from the declined
    /// agents.
    pub(crate) fn clear_all_declined(&mut self) {
        while let Some((_, client)) = self.deprioritised.expiries.first().copied() {
            self.clear_declined(client);
        }
    }

    pub(crate) fn expire_deprioritised(&mut self, now: Timestamp) {
        while let Some((until, client)) = self.deprioritised.expiries.first().copied()
            && until <= now
        {
            self.clear_declined(client);
        }
    }

    /// The time until which the client is deprioritised for these amounts, if it is.
    pub(crate) fn deprioritised_for(
        &self,
        now: Timestamp,
        client: SlabSlot,
        scalars: &Scalars,
    ) -> Option<Timestamp> {
        if !self.deprioritised.contains(client) {
            return None;
        }
        let subscription = self.clients[client].subscription.as_ref()?;
        subscription.covered_until(now, scalars)
    }

    /// The time until which the client is deprioritised for this offer on the agent, if it is.
    pub(crate) fn deprioritised_for_offer(
        &self,
        now: Timestamp,
        agent: SlabSlot,
        client: SlabSlot,
        offer: &EligibleResources,
    ) -> Option<Timestamp> {
        match offer {
            EligibleResources::Whole => {
                self.deprioritised_for(now, client, self.agents[agent].free.scalars())
            }
            EligibleResources::Part { resources, .. } => {
                self.deprioritised_for(now, client, &self.scalars_of(resources))
            }
        }
    }

    /// Whether all deprioritised clients are deprioritised for these amounts. May return a false
    /// negative.
    pub(crate) fn all_deprioritised_for(&mut self, now: Timestamp, scalars: &Scalars) -> bool {
        let cached = self
            .deprioritised
            .common
            .take()
            .filter(|(until, _)| now < *until);
        let common = cached.unwrap_or_else(|| self.common_deprioritised());
        let covers_scalars = now < common.0 && contains_amounts(&common.1, scalars);
        self.deprioritised.common = Some(common);
        covers_scalars
    }

    /// The per-kind minimum of each client's most recently declined bundle, with the earliest
    /// expiry.
    fn common_deprioritised(&self) -> (Timestamp, Vec<(ResourceKind, u128)>) {
        let mut common: Option<(Timestamp, Vec<(ResourceKind, u128)>)> = None;
        for index in self.deprioritised.clients.ones() {
            let subscription = self.clients[super::changes::slot_from_index(index)]
                .subscription
                .as_ref();
            let Some((bundle, until)) =
                subscription.and_then(|subscription| subscription.declined.last())
            else {
                continue;
            };
            match &mut common {
                None => common = Some((*until, bundle.scalars().to_vec())),
                Some((earliest_expiry, minimum)) => {
                    *earliest_expiry = (*until).min(*earliest_expiry);
                    for (kind, common_amount) in minimum.iter_mut() {
                        *common_amount = amount(bundle.scalars(), *kind).min(*common_amount);
                    }
                }
            }
        }
        common.unwrap_or_default()
    }
}
