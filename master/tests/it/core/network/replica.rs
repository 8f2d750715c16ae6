//! An agent's copy of the table, written from the comments in `network.proto` alone.

use std::collections::{BTreeMap, BTreeSet};

use allotment_proto::allot::{
    NetworkEndpoint, NetworkPeer, NetworkService, NetworkSettings, NetworkUpdate,
};

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct EndpointTableRows {
    pub(super) peers: BTreeMap<String, NetworkPeer>,
    pub(super) endpoints: BTreeMap<String, NetworkEndpoint>,
    pub(super) services: BTreeMap<String, NetworkService>,
    pub(super) records: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, Default)]
pub(super) struct EndpointTableCopy {
    pub(super) rows: EndpointTableRows,
    pub(super) settings: NetworkSettings,
    /// Every message received so far.
    pub(super) received: Vec<NetworkUpdate>,
    n_applied: usize,
    stale_peers: BTreeSet<String>,
    stale_endpoints: BTreeSet<String>,
}

impl EndpointTableCopy {
    /// Returns the revision to acknowledge, unless more follows.
    pub(super) fn on_update(&mut self, update: NetworkUpdate) -> Option<u64> {
        let more = update.more();
        self.received.push(update);
        if more {
            return None;
        }
        let mut whole = NetworkUpdate::default();
        for part in &self.received[self.n_applied..] {
            prost::Message::merge(&mut whole, &*prost::Message::encode_to_vec(part)).unwrap();
        }
        self.n_applied = self.received.len();
        let revision = whole.revision;
        self.apply(whole);
        Some(revision)
    }

    fn apply(&mut self, update: NetworkUpdate) {
        let (rows, is_complete) = (&mut self.rows, update.complete());
        if update.reset() {
            rows.services.clear();
            rows.records.clear();
            self.stale_peers = rows.peers.keys().cloned().collect();
            self.stale_endpoints = rows.endpoints.keys().cloned().collect();
        }
        if let Some(settings) = update.settings {
            self.settings = settings;
        }
        rows.peers
            .retain(|id, _| !update.removed_peers.contains(id));
        rows.endpoints
            .retain(|id, _| !update.removed_endpoints.contains(id));
        rows.services
            .retain(|name, _| !update.removed_services.contains(name));
        rows.records
            .retain(|name, _| !update.removed_records.contains(name));
        let mut known = update.removed_peers;
        for peer in update.peers {
            known.push(peer.agent_id.clone());
            self.stale_peers.remove(&peer.agent_id);
            rows.peers.insert(peer.agent_id.clone(), peer);
        }
        for mut row in update.endpoints {
            let had = rows
                .endpoints
                .get(&row.id)
                .is_some_and(NetworkEndpoint::ready);
            row.ready.get_or_insert(had);
            self.stale_endpoints.remove(&row.id);
            rows.endpoints.insert(row.id.clone(), row);
        }
        rows.services
            .extend(update.services.into_iter().map(|s| (s.name.clone(), s)));
        rows.records
            .extend(update.records.into_iter().map(|r| (r.name, r.hosts)));
        rows.peers
            .retain(|id, _| !(is_complete && self.stale_peers.contains(id)));
        rows.endpoints.retain(|id, row| {
            !(self.stale_endpoints.contains(id) && (is_complete || known.contains(&row.agent_id)))
        });
    }
}

impl EndpointTableRows {
    pub(super) fn endpoint(&self, task: &str) -> Option<&NetworkEndpoint> {
        let suffix = format!("/{task}");
        self.endpoints
            .values()
            .find(|row| row.id.ends_with(&suffix))
    }

    /// The ids of the ready tasks, sorted.
    pub(super) fn ready(&self) -> Vec<&str> {
        let ready = self.endpoints.values().filter(|row| row.ready());
        let ids = ready.map(|row| row.id.rsplit('/').next().unwrap());
        BTreeSet::from_iter(ids).into_iter().collect()
    }

    /// The services whose virtual IPs a name resolves to.
    pub(super) fn resolve(&self, name: &str) -> Vec<&str> {
        let named = self
            .services
            .values()
            .filter(|s| s.names.iter().any(|n| n == name));
        named.map(|service| service.name.as_str()).collect()
    }
}
