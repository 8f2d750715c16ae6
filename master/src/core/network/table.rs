//! The endpoint table, and which of its rows subscribers have not received yet.

use std::collections::{BTreeMap, BTreeSet};

use allotment_proto::allot::{
    NetworkEndpoint, NetworkPeer, NetworkRecord, NetworkService, NetworkUpdate,
};
use allotment_types::AgentId;
use prost::Message;

/// A message ends after the row that takes its size past this limit. Each agent's stream keeps a
/// buffer as large as its largest message, so the limit is small.
const CHUNK_LEN: usize = 32 * 1024;

#[derive(Debug, Default)]
struct TrackedRows<T> {
    rows: BTreeMap<String, T>,
    /// Keys that were set or removed since the last batch.
    dirty: BTreeSet<String>,
}

impl<T: PartialEq> TrackedRows<T> {
    /// Returns whether the row changed. Changes are tracked only if `is_watched`.
    fn set(&mut self, key: &str, row: Option<T>, is_watched: bool) -> bool {
        if self.rows.get(key) == row.as_ref() {
            return false;
        }
        match row {
            Some(row) => self.rows.insert(key.to_owned(), row),
            None => self.rows.remove(key),
        };
        if is_watched {
            self.dirty.insert(key.to_owned());
        }
        true
    }

    fn removed(&self) -> impl Iterator<Item = &String> {
        self.dirty
            .iter()
            .filter(|key| !self.rows.contains_key(*key))
    }

    fn changed(&self) -> impl Iterator<Item = &T> {
        self.dirty.iter().filter_map(|key| self.rows.get(key))
    }
}

#[derive(Debug, Default)]
pub(super) struct MasterEndpointTable {
    peers: TrackedRows<NetworkPeer>,
    endpoints: TrackedRows<NetworkEndpoint>,
    services: TrackedRows<NetworkService>,
    records: TrackedRows<NetworkRecord>,
    /// Removed endpoints that wait for the next batch of plain tasks.
    lazy_removals: BTreeSet<String>,
    /// Until the table is complete: the agents whose stale rows a subscriber can drop.
    departed: BTreeSet<String>,
    is_complete: bool,
    has_become_complete: bool,
    is_watched: bool,
}

impl MasterEndpointTable {
    /// Starts or stops tracking changes.
    pub(super) fn watch(&mut self, is_watched: bool) {
        self.is_watched = is_watched;
        if !is_watched {
            self.lazy_removals.clear();
            self.clear_changes();
        }
    }

    pub(super) const fn is_watched(&self) -> bool {
        self.is_watched
    }

    /// Marks the table as complete: no more agents are awaited after the failover.
    pub(super) fn mark_complete(&mut self) {
        self.is_complete = true;
        self.has_become_complete = self.is_watched;
        self.departed.clear();
    }

    pub(super) fn peer(&self, id: &AgentId) -> Option<&NetworkPeer> {
        self.peers.rows.get(id.as_str())
    }

    pub(super) fn set_peer(&mut self, row: NetworkPeer) {
        let key = row.agent_id.clone();
        self.departed.remove(&key);
        self.peers.set(&key, Some(row), self.is_watched);
    }

    /// Also announces the removal of a peer that only an earlier leader had.
    pub(super) fn remove_peer(&mut self, id: &AgentId) {
        self.peers.rows.remove(id.as_str());
        if self.is_watched {
            self.peers.dirty.insert(id.to_string());
        }
        if !self.is_complete {
            self.departed.insert(id.to_string());
        }
    }

    pub(super) fn endpoint(&self, id: &str) -> Option<&NetworkEndpoint> {
        self.endpoints.rows.get(id)
    }

    pub(super) fn endpoints(&self) -> impl Iterator<Item = &NetworkEndpoint> {
        self.endpoints.rows.values()
    }

    /// The ids that were set or removed since the last batch.
    pub(super) fn changed_endpoints(&self) -> impl Iterator<Item = &str> {
        self.endpoints.dirty.iter().map(String::as_str)
    }

    pub(super) fn n_endpoints(&self) -> usize {
        self.endpoints.rows.len()
    }

    pub(super) fn set_endpoint(&mut self, id: &str, row: Option<NetworkEndpoint>) {
        self.endpoints.set(id, row, self.is_watched);
    }

    /// Removes an endpoint without a batch of its own. Returns whether
    /// [`Self::flush_lazy_removals`] is needed.
    pub(super) fn remove_endpoint_lazily(&mut self, id: &str) -> bool {
        self.endpoints.set(id, None, false)
            && self.is_watched
            && self.lazy_removals.insert(id.to_owned())
    }

    /// Adds the lazy removals to the next batch.
    pub(super) fn flush_lazy_removals(&mut self) {
        self.endpoints
            .dirty
            .extend(std::mem::take(&mut self.lazy_removals));
    }

    /// Returns whether the row changed.
    pub(super) fn set_service(&mut self, name: &str, row: Option<NetworkService>) -> bool {
        self.services.set(name, row, self.is_watched)
    }

    /// Removes the record if there are no hosts.
    pub(super) fn set_record(&mut self, name: &str, hosts: Vec<String>) {
        let row = (!hosts.is_empty()).then(|| NetworkRecord {
            alias_of: None,
            name: name.to_owned(),
            hosts,
        });
        self.records.set(name, row, self.is_watched);
    }

    /// Sets or removes a CNAME.
    pub(super) fn set_alias(&mut self, name: &str, alias_of: Option<String>) {
        let row = alias_of.is_some().then(|| NetworkRecord {
            alias_of,
            name: name.to_owned(),
            hosts: Vec::new(),
        });
        self.records.set(name, row, self.is_watched);
    }

    pub(super) fn has_changes(&self) -> bool {
        self.has_changes_besides_endpoints() || !self.endpoints.dirty.is_empty()
    }

    pub(super) fn has_changes_besides_endpoints(&self) -> bool {
        self.has_become_complete
            || !self.services.dirty.is_empty()
            || !self.peers.dirty.is_empty()
            || !self.records.dirty.is_empty()
    }

    /// The changes since [`Self::clear_changes`], with the chosen endpoints, in at least one message.
    pub(super) fn changes(
        &self,
        revision: u64,
        is_chosen: &dyn Fn(&str) -> bool,
    ) -> Vec<NetworkUpdate> {
        let mut chunks = NetworkUpdateChunker::new(revision, false);
        let removed = self.endpoints.removed().filter(|id| is_chosen(id));
        let changed = self.endpoints.changed().filter(|row| is_chosen(&row.id));
        chunks.add(self.peers.removed(), |u| &mut u.removed_peers);
        chunks.add(removed, |u| &mut u.removed_endpoints);
        chunks.add(self.services.removed(), |u| &mut u.removed_services);
        chunks.add(self.records.removed(), |u| &mut u.removed_records);
        chunks.add(self.peers.changed(), |u| &mut u.peers);
        chunks.add(changed, |u| &mut u.endpoints);
        chunks.add(self.services.changed(), |u| &mut u.services);
        chunks.add(self.records.changed(), |u| &mut u.records);
        chunks.finish(self.has_become_complete)
    }

    /// The table with the chosen endpoints, in at least one message.
    pub(super) fn snapshot(
        &self,
        revision: u64,
        resets: bool,
        is_chosen: &dyn Fn(&str) -> bool,
    ) -> Vec<NetworkUpdate> {
        let mut chunks = NetworkUpdateChunker::new(revision, resets);
        let endpoints = self.endpoints().filter(|row| is_chosen(&row.id));
        chunks.add(self.departed.iter(), |u| &mut u.removed_peers);
        chunks.add(self.peers.rows.values(), |u| &mut u.peers);
        chunks.add(endpoints, |u| &mut u.endpoints);
        chunks.add(self.services.rows.values(), |u| &mut u.services);
        chunks.add(self.records.rows.values(), |u| &mut u.records);
        chunks.finish(self.is_complete)
    }

    pub(super) fn clear_changes(&mut self) {
        self.has_become_complete = false;
        self.peers.dirty.clear();
        self.endpoints.dirty.clear();
        self.services.dirty.clear();
        self.records.dirty.clear();
    }
}

/// Splits one update into several messages.
pub(super) struct NetworkUpdateChunker {
    full: Vec<NetworkUpdate>,
    current: NetworkUpdate,
    len: usize,
}

impl NetworkUpdateChunker {
    pub(super) fn new(revision: u64, resets: bool) -> Self {
        Self {
            full: Vec::new(),
            current: NetworkUpdate {
                revision,
                reset: resets.then_some(true),
                ..Default::default()
            },
            len: 0,
        }
    }

    pub(super) fn add<'a, T: Message + Clone + 'a>(
        &mut self,
        rows: impl IntoIterator<Item = &'a T>,
        field: fn(&mut NetworkUpdate) -> &mut Vec<T>,
    ) {
        for row in rows {
            if self.len >= CHUNK_LEN {
                let next = Self::new(self.current.revision, false).current;
                self.current.more = Some(true);
                self.full.push(std::mem::replace(&mut self.current, next));
                self.len = 0;
            }
            self.len += row.encoded_len();
            field(&mut self.current).push(row.clone());
        }
    }

    pub(super) fn finish(mut self, is_complete: bool) -> Vec<NetworkUpdate> {
        self.current.complete = is_complete.then_some(true);
        self.full.push(self.current);
        self.full
    }
}
