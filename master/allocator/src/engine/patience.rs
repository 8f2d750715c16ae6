//! Deprioritization: a client that declines repeatedly is served last for a while, for offers like
//! those it declined.
//!
//! A client is deprioritized for a bundle if a bundle that it recently declined is at least as
//! large. Larger bundles are offered to it in the normal order. An idle client therefore delays no
//! others, and a client whose tasks are too large for fragments loses only fragments.

use std::collections::BTreeSet;

use allotment_types::Timestamp;
use fixedbitset::FixedBitSet;

use super::books::Books;
use super::bundle::Bundle;
use super::clients::ClientState;
use super::eligible::Offer;
use super::slab::Slot;
use super::sums::{Kind, Scalars, amount, holds};

/// The maximum number of declined bundles remembered per client.
const RETURNED_MAX: usize = 16;

/// The clients that are deprioritized for some bundle.
#[derive(Debug, Default)]
pub(crate) struct Deprioritised {
    clients: FixedBitSet,
    /// The latest expiry of each client's declined bundles, including clients still below the
    /// decline threshold.
    ends: BTreeSet<(Timestamp, Slot)>,
    /// A cached bundle for which all of them are deprioritized, and the time until which it is
    /// valid. `None` if not computed.
    common: Option<(Timestamp, Vec<(Kind, u128)>)>,
}

impl Deprioritised {
    /// Whether the client is deprioritized for some bundle.
    pub(crate) fn contains(&self, client: Slot) -> bool {
        self.clients.contains(client as usize)
    }

    /// All deprioritized clients.
    pub(crate) const fn clients(&self) -> &FixedBitSet {
        &self.clients
    }

    fn list(&mut self, client: Slot, until: Timestamp, steps: bool) {
        self.ends.insert((until, client));
        if steps {
            self.clients.grow_and_insert(client as usize);
            self.common = None;
        }
    }

    fn unlist(&mut self, client: Slot, until: Timestamp) {
        self.ends.remove(&(until, client));
        if self.contains(client) {
            self.clients.set(client as usize, false);
            self.common = None;
        }
    }
}

impl ClientState {
    /// The latest expiry among the declined bundles that contain these amounts. `None` if there is
    /// none at `now`.
    fn covered_until(&self, now: Timestamp, scalars: &Scalars) -> Option<Timestamp> {
        let returned = self.returned.iter();
        returned
            .filter(|(bundle, until)| now < *until && holds(bundle.scalars(), scalars))
            .map(|(_, until)| *until)
            .max()
    }

    /// The latest expiry among its declined bundles.
    pub(crate) fn deprioritised_until(&self) -> Option<Timestamp> {
        self.returned.iter().map(|(_, until)| *until).max()
    }

    /// Records a declined bundle, unless a stored one contains it and lasts as long. Drops the
    /// stored ones that it supersedes.
    ///
    /// Above the maximum count, the entry that expires first is evicted, the oldest among ties.
    fn remember(&mut self, back: &Bundle, until: Timestamp) {
        let covered = |(bundle, end): &(Bundle, Timestamp)| {
            until <= *end && holds(bundle.scalars(), back.scalars())
        };
        if back.scalars().is_empty() || self.returned.iter().any(covered) {
            return;
        }
        self.returned
            .retain(|(bundle, end)| *end > until || !holds(back.scalars(), bundle.scalars()));
        self.returned.push((Bundle::clone(back), until));
        if self.returned.len() > RETURNED_MAX {
            let first = (0..self.returned.len()).min_by_key(|at| (self.returned[*at].1, *at));
            if let Some(at) = first {
                self.returned.remove(at);
            }
        }
    }
}

impl Books {
    /// Records a declined offer. Unused offers extend the streak at most once between two rounds.
    pub(crate) fn note_return(
        &mut self,
        now: Timestamp,
        client: Slot,
        back: &Bundle,
        used_some: bool,
    ) {
        if used_some {
            self.end_row(client);
            return;
        }
        self.unlist_deprioritised(client);
        let round = self.rounds;
        let until = now + self.settings.aside_for;
        let Some(wants) = &mut self.clients[client].wants else {
            return;
        };
        wants.remember(back, until);
        if wants.row_round != Some(round) {
            wants.row_round = Some(round);
            wants.row = wants.row.saturating_add(1);
        }
        let steps = wants.row >= self.settings.decline_patience;
        if let Some(until) = wants.deprioritised_until() {
            self.deprioritised.list(client, until, steps);
        }
    }

    /// Resets the client's decline streak, which ends its deprioritization.
    pub(crate) fn end_row(&mut self, client: Slot) {
        self.forget_returned(client);
        if let Some(wants) = &mut self.clients[client].wants {
            wants.row = 0;
        }
    }

    fn unlist_deprioritised(&mut self, client: Slot) {
        let wants = self.clients[client].wants.as_ref();
        if let Some(until) = wants.and_then(|wants| wants.deprioritised_until()) {
            self.deprioritised.unlist(client, until);
        }
    }

    fn forget_returned(&mut self, client: Slot) {
        self.unlist_deprioritised(client);
        if let Some(wants) = &mut self.clients[client].wants {
            wants.returned.clear();
        }
    }

    /// Clears all declined bundles when an agent registers, since it may differ from the declined
    /// agents.
    pub(crate) fn forget_all_returned(&mut self) {
        while let Some((_, client)) = self.deprioritised.ends.first().copied() {
            self.forget_returned(client);
        }
    }

    pub(crate) fn end_deprioritised(&mut self, now: Timestamp) {
        while let Some((until, client)) = self.deprioritised.ends.first().copied()
            && until <= now
        {
            self.forget_returned(client);
        }
    }

    /// The time until which the client is deprioritized for these amounts, if it is.
    pub(crate) fn deprioritised_from(
        &self,
        now: Timestamp,
        client: Slot,
        scalars: &Scalars,
    ) -> Option<Timestamp> {
        if !self.deprioritised.contains(client) {
            return None;
        }
        let wants = self.clients[client].wants.as_ref()?;
        wants.covered_until(now, scalars)
    }

    /// The time until which the client is deprioritized for this offer on the agent, if it is.
    pub(crate) fn deprioritised_from_offer(
        &self,
        now: Timestamp,
        agent: Slot,
        client: Slot,
        offer: &Offer,
    ) -> Option<Timestamp> {
        match offer {
            Offer::Whole => self.deprioritised_from(now, client, self.agents[agent].free.scalars()),
            Offer::Part(what, _) => self.deprioritised_from(now, client, &self.scalars_of(what)),
        }
    }

    /// Whether all deprioritized clients are deprioritized for these amounts. May return a false
    /// negative.
    pub(crate) fn all_deprioritised_from(&mut self, now: Timestamp, scalars: &Scalars) -> bool {
        let known = self
            .deprioritised
            .common
            .take()
            .filter(|(until, _)| now < *until);
        let common = known.unwrap_or_else(|| self.common_deprioritised());
        let all = now < common.0 && holds(&common.1, scalars);
        self.deprioritised.common = Some(common);
        all
    }

    /// The per-kind minimum of each client's most recently declined bundle, with the earliest
    /// expiry.
    fn common_deprioritised(&self) -> (Timestamp, Vec<(Kind, u128)>) {
        let mut common: Option<(Timestamp, Vec<(Kind, u128)>)> = None;
        for at in self.deprioritised.clients.ones() {
            let wants = self.clients[super::news::slot(at)].wants.as_ref();
            let Some((bundle, until)) = wants.and_then(|wants| wants.returned.last()) else {
                continue;
            };
            match &mut common {
                None => common = Some((*until, bundle.scalars().to_vec())),
                Some((least_until, least)) => {
                    *least_until = (*until).min(*least_until);
                    for (kind, most) in least.iter_mut() {
                        *most = amount(bundle.scalars(), *kind).min(*most);
                    }
                }
            }
        }
        common.unwrap_or_default()
    }
}
