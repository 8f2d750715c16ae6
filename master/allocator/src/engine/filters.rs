//! Offer filters: resources that a client declined on an agent are not offered to it again for a
//! while.
//!
//! Each agent stores its filters sorted by client, at sixteen bytes each. With many filters, a bit
//! mask records the clients whose filter covers all the agent's free resources, so a round checks
//! an agent that every client declined by reading a few words.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use allotment_types::{Resources, Timestamp};
use fixedbitset::FixedBitSet;

use super::bundle::InternedBundle;
use super::slab::SlabSlot;

/// The maximum number of filters per client and agent.
const PER_CLIENT_MAX: usize = 16;

/// Below this many filters, a scan is as fast as a mask.
const MASK_THRESHOLD: usize = 16;

/// The filters on one agent.
#[derive(Debug, Default)]
pub(crate) struct AgentFilters {
    /// By client, and then by age, the oldest first.
    entries: Vec<FilterEntry>,
    /// The distinct declined bundles, each with its number of filters.
    refused: Vec<(InternedBundle, u32)>,
    mask: Option<Box<FilterMask>>,
}

#[derive(Debug, Clone, Copy)]
struct FilterEntry {
    until: Timestamp,
    client: SlabSlot,
    /// Index into `refused`.
    refused: u32,
}

/// The clients that have a filter covering `what`.
#[derive(Debug)]
struct FilterMask {
    bundle: InternedBundle,
    clients: FixedBitSet,
}

impl AgentFilters {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    fn for_client(&self, client: SlabSlot) -> &[FilterEntry] {
        let begin = self.entries.partition_point(|e| e.client < client);
        let rest = &self.entries[begin..];
        let n = rest.iter().take_while(|e| e.client == client).count();
        &rest[..n]
    }

    /// Whether the client has a filter here.
    fn contains_client(&self, client: SlabSlot) -> bool {
        !self.for_client(client).is_empty()
    }

    /// Whether the client has a filter here that ends at `until`.
    pub(crate) fn has_expiry(&self, client: SlabSlot, until: Timestamp) -> bool {
        self.for_client(client)
            .iter()
            .any(|entry| entry.until == until)
    }

    /// The latest expiry among the client's filters that cover `offered` at `now`.
    pub(crate) fn blocked_until(
        &self,
        now: Timestamp,
        client: SlabSlot,
        offered: &Resources,
    ) -> Option<Timestamp> {
        let own_filters = self.for_client(client).iter();
        own_filters
            .filter(|e| now < e.until)
            .filter(|e| self.refused[e.refused as usize].0.contains(offered))
            .map(|e| e.until)
            .max()
    }

    /// Whether, according to the mask, the client declined all free resources.
    pub(crate) fn masks(&self, client: SlabSlot) -> bool {
        let mask = self.mask.as_ref();
        mask.is_some_and(|mask| mask.clients.contains(client as usize))
    }

    /// Whether every one of `clients` declined everything that is free.
    pub(crate) fn masks_all(&self, clients: &FixedBitSet) -> bool {
        let mask = self.mask.as_ref();
        mask.is_some_and(|mask| clients.is_subset(&mask.clients))
    }

    /// Whether every one of `clients` that is not among `but` declined everything that is free.
    pub(crate) fn masks_all_but(&self, clients: &FixedBitSet, but: &FixedBitSet) -> bool {
        let masked = |at| {
            let mask = self.mask.as_ref();
            mask.is_some_and(|mask| mask.clients.contains(at))
        };
        clients.difference(but).all(masked)
    }

    /// Builds the mask for `offered`. `n_clients` bounds the client slots. Expired filters must
    /// already have been removed.
    pub(crate) fn prepare_mask(&mut self, offered: &InternedBundle, n_clients: usize) {
        // A mask must not cost more than the filters themselves.
        if self.entries.len() < MASK_THRESHOLD || self.entries.len() * 64 < n_clients {
            self.mask = None;
            return;
        }
        if self
            .mask
            .as_ref()
            .is_some_and(|mask| Arc::ptr_eq(&mask.bundle, offered))
        {
            return;
        }
        let mut clients = FixedBitSet::with_capacity(n_clients);
        let covers: Vec<bool> = self
            .refused
            .iter()
            .map(|(b, _)| covers(b, offered))
            .collect();
        for entry in &self.entries {
            if covers[entry.refused as usize] {
                clients.grow_and_insert(entry.client as usize);
            }
        }
        self.mask = Some(Box::new(FilterMask {
            bundle: Arc::clone(offered),
            clients,
        }));
    }

    /// Adds a filter. Returns the increase in the client's filter count, which is 0 if an old one
    /// was evicted.
    fn add(&mut self, client: SlabSlot, refused: &InternedBundle, until: Timestamp) -> u32 {
        let refused_at = self.intern(refused);
        let own_filters = self.for_client(client).len();
        let end = self.entries.partition_point(|e| e.client <= client);
        if self.entries.len() == self.entries.capacity() {
            // Doubling would leave up to half of the largest table unused.
            self.entries.reserve_exact(4 + self.entries.len() / 4);
        }
        let entry = FilterEntry {
            until,
            client,
            refused: refused_at,
        };
        self.entries.insert(end, entry);
        if let Some(mask) = &mut self.mask
            && covers(refused, &mask.bundle)
        {
            mask.clients.grow_and_insert(client as usize);
        }
        if own_filters < PER_CLIENT_MAX {
            return 1;
        }
        let first_to_end =
            (end - own_filters..=end).min_by_key(|at| (self.entries[*at].until, *at));
        if let Some(at) = first_to_end {
            self.remove_at(at);
        }
        0
    }

    fn intern(&mut self, refused: &InternedBundle) -> u32 {
        let found = self
            .refused
            .iter()
            .position(|(b, _)| Arc::ptr_eq(b, refused));
        let at = found
            .or_else(|| self.refused.iter().position(|(_, n)| *n == 0))
            .unwrap_or(self.refused.len());
        if at == self.refused.len() {
            self.refused.push((Arc::clone(refused), 0));
        }
        let slot = &mut self.refused[at];
        if slot.1 == 0 {
            slot.0 = Arc::clone(refused);
        }
        slot.1 += 1;
        u32::try_from(at).unwrap_or(u32::MAX)
    }

    fn remove_at(&mut self, at: usize) {
        let entry = self.entries.remove(at);
        self.refused[entry.refused as usize].1 -= 1;
        self.refresh_mask(entry.client);
    }

    fn refresh_mask(&mut self, client: SlabSlot) {
        if let Some(mask) = &self.mask {
            let own_filters = self.for_client(client).iter();
            let masked = own_filters
                .map(|e| &self.refused[e.refused as usize].0)
                .any(|refused| covers(refused, &mask.bundle));
            if let Some(mask) = &mut self.mask {
                mask.clients.grow(client as usize + 1);
                mask.clients.set(client as usize, masked);
            }
        }
    }

    /// Removes the client's filters that expired by `now` and returns their number.
    fn expire(&mut self, now: Timestamp, client: SlabSlot) -> u32 {
        self.drop_where(client, |entry| entry.until <= now)
    }

    /// Removes all of the client's filters and returns their number.
    fn remove_client(&mut self, client: SlabSlot) -> u32 {
        self.drop_where(client, |_| true)
    }

    fn drop_where(&mut self, client: SlabSlot, ended: impl Fn(&FilterEntry) -> bool) -> u32 {
        let begin = self.entries.partition_point(|e| e.client < client);
        let mut at = begin;
        let mut n = 0;
        while self.entries.get(at).is_some_and(|e| e.client == client) {
            if ended(&self.entries[at]) {
                let entry = self.entries.remove(at);
                self.refused[entry.refused as usize].1 -= 1;
                n += 1;
            } else {
                at += 1;
            }
        }
        if n > 0 {
            self.refresh_mask(client);
        }
        if self.entries.is_empty() {
            *self = Self::default();
        }
        n
    }

    /// The client of each filter on this agent; a client appears once per filter.
    fn clients(&self) -> impl Iterator<Item = SlabSlot> + '_ {
        self.entries.iter().map(|e| e.client)
    }
}

/// A filter covers whatever is contained in what was declined.
fn covers(refused: &InternedBundle, offered: &InternedBundle) -> bool {
    Arc::ptr_eq(refused, offered) || refused.contains(&offered.resources)
}

/// The agents on which a client has filters.
#[derive(Debug, Default)]
pub(crate) struct ClientFilters {
    n: u32,
    /// May contain duplicates, and agents whose filters have since expired.
    agents: Vec<SlabSlot>,
    /// The length at which duplicates are removed: twice the length after the last pass, so that a
    /// long list of expired filters is not sorted for every new one.
    dedup_at: usize,
}

/// The expiry times of all filters.
#[derive(Debug, Default)]
pub(crate) struct FilterExpiries {
    /// May contain entries for filters that were already removed.
    heap: BinaryHeap<Reverse<FilterExpiry>>,
    /// The number of live filters.
    n: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FilterExpiry {
    until: Timestamp,
    agent: SlabSlot,
    client: SlabSlot,
}

impl FilterExpiries {
    /// The earliest queued expiry. No filter expires before it.
    pub(crate) fn next(&self) -> Option<Timestamp> {
        self.heap.peek().map(|Reverse(expiry)| expiry.until)
    }

    /// Adds a filter.
    pub(crate) fn add(
        &mut self,
        (agent, agent_filters): (SlabSlot, &mut AgentFilters),
        (client, client_filters): (SlabSlot, &mut ClientFilters),
        refused: &InternedBundle,
        until: Timestamp,
    ) {
        let had_filter = agent_filters.contains_client(client);
        let added = agent_filters.add(client, refused, until);
        client_filters.n += added;
        self.n += added as usize;
        if !had_filter {
            if client_filters.agents.len() >= client_filters.dedup_at.max(64) {
                client_filters.agents.sort_unstable();
                client_filters.agents.dedup();
                client_filters.dedup_at = 2 * client_filters.agents.len();
            }
            client_filters.agents.push(agent);
        }
        self.heap.push(Reverse(FilterExpiry {
            until,
            agent,
            client,
        }));
    }

    /// Whether any expiry due by `now` is unprocessed.
    pub(crate) fn any_due(&self, now: Timestamp) -> bool {
        self.next().is_some_and(|until| until <= now)
    }

    /// Pops up to `max` expiries due by `now` and returns their distinct (agent, client) pairs.
    pub(crate) fn due(&mut self, now: Timestamp, max: u64) -> Vec<(SlabSlot, SlabSlot)> {
        let mut due = Vec::new();
        while let Some(Reverse(expiry)) = self.heap.peek()
            && expiry.until <= now
            && (due.len() as u64) < max
        {
            due.push((expiry.agent, expiry.client));
            self.heap.pop();
        }
        due.sort_unstable();
        due.dedup();
        due
    }

    /// Removes the client's filters on the agent that expired by `now`. Returns whether there were
    /// any.
    pub(crate) fn expire(
        &mut self,
        now: Timestamp,
        agent_filters: &mut AgentFilters,
        (client, client_filters): (SlabSlot, &mut ClientFilters),
    ) -> bool {
        let n = agent_filters.expire(now, client);
        client_filters.n -= n;
        self.n -= n as usize;
        n > 0
    }

    /// Removes all of a client's filters on one agent. Returns whether there were any.
    pub(crate) fn remove_client(
        &mut self,
        agent_filters: &mut AgentFilters,
        (client, client_filters): (SlabSlot, &mut ClientFilters),
    ) -> bool {
        let n = agent_filters.remove_client(client);
        client_filters.n -= n;
        self.n -= n as usize;
        n > 0
    }

    /// Removes all filters of an agent that is being removed, and calls `each` with the client of
    /// each filter.
    pub(crate) fn remove_agent(
        &mut self,
        agent_filters: &mut AgentFilters,
        mut each: impl FnMut(SlabSlot),
    ) {
        self.n -= agent_filters.len();
        agent_filters.clients().for_each(&mut each);
        *agent_filters = AgentFilters::default();
    }

    /// Drops the expiries of removed filters when they reach the top of the heap or make up most of
    /// it. `agent_filters` looks up an agent's filters.
    pub(crate) fn sweep<'a>(
        &mut self,
        agent_filters: impl Fn(SlabSlot) -> Option<&'a AgentFilters>,
    ) {
        let alive = |e: &FilterExpiry| {
            agent_filters(e.agent).is_some_and(|f| f.has_expiry(e.client, e.until))
        };
        if self.heap.len() > 1024 && self.heap.len() > 2 * self.n {
            self.heap.retain(|Reverse(expiry)| alive(expiry));
        }
        while let Some(Reverse(top)) = self.heap.peek()
            && !alive(top)
        {
            self.heap.pop();
        }
    }
}

impl ClientFilters {
    pub(crate) const fn is_empty(&self) -> bool {
        self.n == 0
    }

    /// Decrements the count for a filter whose agent was removed.
    pub(crate) const fn decrement(&mut self) {
        self.n -= 1;
    }

    /// Takes the list of agents with filters of this client. It may include some without.
    pub(crate) fn take_agents(&mut self) -> Vec<SlabSlot> {
        let mut agents = std::mem::take(&mut self.agents);
        self.dedup_at = 0;
        agents.sort_unstable();
        agents.dedup();
        agents
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::bundle::BundleInterner;

    fn at(secs: u64) -> Timestamp {
        Timestamp::from_secs(secs)
    }

    struct FilterFixture {
        bundles: BundleInterner,
        expiries: FilterExpiries,
        agent: AgentFilters,
        clients: Vec<ClientFilters>,
    }

    impl FilterFixture {
        fn new(n: usize) -> Self {
            Self {
                bundles: BundleInterner::default(),
                expiries: FilterExpiries::default(),
                agent: AgentFilters::default(),
                clients: (0..n).map(|_| ClientFilters::default()).collect(),
            }
        }

        fn bundle(&mut self, text: &str) -> InternedBundle {
            self.bundles.intern(&text.parse().unwrap())
        }

        fn decline(&mut self, client: u32, text: &str, until: u64) {
            let refused = self.bundle(text);
            let client_filters = &mut self.clients[client as usize];
            let agent_filters = (0, &mut self.agent);
            self.expiries
                .add(agent_filters, (client, client_filters), &refused, at(until));
        }

        fn blocked(&mut self, now: u64, client: u32, text: &str) -> Option<Timestamp> {
            let what = self.bundle(text);
            self.agent.blocked_until(at(now), client, &what.resources)
        }
    }

    #[test]
    fn a_filter_blocks_what_it_contains_until_it_ends() {
        let mut w = FilterFixture::new(2);
        w.decline(0, "cpus:2", 5);
        assert_eq!(w.blocked(4, 0, "cpus:1"), Some(at(5)));
        assert_eq!(w.blocked(4, 0, "cpus:3"), None);
        assert_eq!(w.blocked(4, 1, "cpus:1"), None);
        assert_eq!(w.blocked(5, 0, "cpus:1"), None);
    }

    #[test]
    fn seventeenth_filter_evicts_the_earliest_expiry() {
        let mut w = FilterFixture::new(1);
        for i in 0..17 {
            w.decline(0, &format!("cpus:{}", i + 1), 100 - i);
        }
        assert_eq!(w.agent.len(), 16);
        assert_eq!(w.blocked(0, 0, "cpus:17"), None);
        assert_eq!(w.blocked(0, 0, "cpus:16"), Some(at(85)));
    }

    #[test]
    fn mask_tracks_clients_that_declined_all_free_resources() {
        let mut w = FilterFixture::new(40);
        let everyone: FixedBitSet = (0..40).collect();
        for client in 0..40 {
            w.decline(client, "cpus:2", 5 + u64::from(client));
        }
        let free = w.bundle("cpus:2");
        w.agent.prepare_mask(&free, 40);
        assert!(w.agent.masks_all(&everyone));
        for (agent, client) in w.expiries.due(at(5), u64::MAX) {
            assert_eq!(agent, 0);
            let client_filters = &mut w.clients[client as usize];
            assert!(
                w.expiries
                    .expire(at(5), &mut w.agent, (client, client_filters))
            );
        }
        assert!(!w.agent.masks_all(&everyone) && !w.agent.masks(0) && w.agent.masks(1));
        let more = w.bundle("cpus:3");
        w.agent.prepare_mask(&more, 40);
        assert!(!w.agent.masks(1));
    }

    #[test]
    fn expiries_of_removed_filters_are_swept() {
        let mut w = FilterFixture::new(1);
        for i in 0..3000 {
            w.decline(0, "cpus:1", 10 + i);
            w.expiries
                .remove_client(&mut w.agent, (0, &mut w.clients[0]));
        }
        let agent = &w.agent;
        w.expiries.sweep(|_| Some(agent));
        assert_eq!(w.expiries.next(), None);
    }
}
