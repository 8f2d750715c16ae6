//! Which endpoints each partial table has, and which agents a changed endpoint must reach.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_proto::allot::{NetworkEndpoint, NetworkRecord, NetworkUpdate};
use allotment_proto::partial_table::{PARTIAL_RECORD, Topic, is_common};
use allotment_types::AgentId;

use super::table::{MasterEndpointTable, NetworkUpdateChunker};

type EndpointId = Arc<str>;

/// The index is empty while no table is partial. Otherwise it is as current as the latest batch.
#[derive(Debug, Default)]
pub(super) struct PartialTables {
    tables: BTreeMap<AgentId, PartialTable>,
    endpoints: BTreeMap<EndpointId, IndexedEndpoint>,
    by_topic: BTreeSet<(Topic, EndpointId)>,
    followers: BTreeMap<Topic, BTreeSet<AgentId>>,
}

#[derive(Debug, Default)]
struct PartialTable {
    topics: BTreeSet<Topic>,
    /// Its endpoints, except the common ones. One stays when it leaves a topic, because the agent
    /// would take a removal for the container's exit.
    held: BTreeSet<EndpointId>,
    /// What has changed since the agent's last update.
    unsent_topics: BTreeSet<Topic>,
    unsent_endpoints: BTreeSet<EndpointId>,
}

#[derive(Debug, Default)]
struct IndexedEndpoint {
    topics: Vec<Topic>,
    holders: BTreeSet<AgentId>,
    /// Every table has it until it is removed.
    is_common: bool,
}

impl PartialTables {
    pub(super) fn len(&self) -> usize {
        self.tables.len()
    }

    pub(super) fn contains(&self, agent: &AgentId) -> bool {
        self.tables.contains_key(agent)
    }

    pub(super) fn is_common(&self, endpoint: &str) -> bool {
        self.endpoints.get(endpoint).is_some_and(|it| it.is_common)
    }

    /// Adds a table that follows nothing yet.
    pub(super) fn add(&mut self, agent: &AgentId, whole: &MasterEndpointTable) {
        if self.tables.is_empty() {
            for row in whole.endpoints() {
                self.index(&row.id, Some(row), &mut BTreeSet::new());
            }
        }
        self.tables.entry(agent.clone()).or_default();
    }

    pub(super) fn remove(&mut self, agent: &AgentId) {
        let Some(table) = self.tables.get(agent) else {
            return;
        };
        self.unfollow(agent, &table.topics.clone());
        self.tables.remove(agent);
        if self.tables.is_empty() {
            *self = Self::default();
        }
    }

    pub(super) fn follow(&mut self, agent: &AgentId, topics: &BTreeSet<Topic>) {
        let Some(table) = self.tables.get_mut(agent) else {
            return;
        };
        for &topic in topics {
            table.topics.insert(topic);
            table.unsent_topics.insert(topic);
            self.followers
                .entry(topic)
                .or_default()
                .insert(agent.clone());
            let members = self.by_topic.range((topic, EndpointId::default())..);
            for (_, id) in members.take_while(|(other, _)| *other == topic) {
                if (self.endpoints.get_mut(id)).is_some_and(|it| it.holders.insert(agent.clone())) {
                    table.held.insert(id.clone());
                    table.unsent_endpoints.insert(id.clone());
                }
            }
        }
    }

    pub(super) fn unfollow(&mut self, agent: &AgentId, topics: &BTreeSet<Topic>) {
        let Some(table) = self.tables.get_mut(agent).filter(|_| !topics.is_empty()) else {
            return;
        };
        for topic in topics {
            table.topics.remove(topic);
            table.unsent_topics.insert(*topic);
            let followers = self.followers.entry(*topic).or_default();
            followers.remove(agent);
            if followers.is_empty() {
                self.followers.remove(topic);
            }
        }
        let is_dropped = |id: &EndpointId| {
            self.endpoints.get_mut(id).is_some_and(|endpoint| {
                let is_followed = endpoint.topics.iter().any(|it| table.topics.contains(it));
                !is_followed && endpoint.holders.remove(agent)
            })
        };
        (table.unsent_endpoints).extend(table.held.extract_if(.., is_dropped));
    }

    /// Reads the changes for the next batch. Returns the agents that have their own part in it, and
    /// the changed endpoints that all of them get.
    pub(super) fn note_changes<'a>(
        &mut self,
        whole: &'a MasterEndpointTable,
    ) -> (BTreeSet<AgentId>, BTreeSet<&'a str>) {
        let mut affected = BTreeSet::new();
        let changed = whole.changed_endpoints();
        let common = changed.filter(|id| self.index(id, whole.endpoint(id), &mut affected));
        let common = common.collect();
        (affected, common)
    }

    /// Records a new, changed or removed endpoint. Returns whether every table gets the change.
    fn index(
        &mut self,
        id: &str,
        row: Option<&NetworkEndpoint>,
        affected: &mut BTreeSet<AgentId>,
    ) -> bool {
        let known = self.endpoints.remove_entry(id);
        let (id, mut endpoint) = known.unwrap_or_else(|| (id.into(), IndexedEndpoint::default()));
        for topic in endpoint.topics.drain(..) {
            self.by_topic.remove(&(topic, id.clone()));
        }
        let is_common = endpoint.is_common || row.is_some_and(is_common);
        let followed = row.filter(|_| !is_common);
        for topic in followed.into_iter().flat_map(Topic::all_of) {
            self.by_topic.insert((topic, id.clone()));
            endpoint.topics.push(topic);
            let followers = self.followers.get(&topic).into_iter().flatten();
            endpoint.holders.extend(followers.cloned());
        }
        for agent in &endpoint.holders {
            let Some(table) = self.tables.get_mut(agent) else {
                continue;
            };
            match followed {
                Some(_) => table.held.insert(id.clone()),
                None => table.held.remove(&id),
            };
            table.unsent_endpoints.insert(id.clone());
            affected.insert(agent.clone());
        }
        endpoint.holders.retain(|_| !is_common);
        endpoint.is_common = is_common;
        self.endpoints.extend(row.map(|_| (id, endpoint)));
        is_common
    }

    /// The changes that only this agent gets, in no message if there are none.
    pub(super) fn take_own(
        &mut self,
        agent: &AgentId,
        whole: &MasterEndpointTable,
        revision: u64,
        is_snapshot: bool,
    ) -> Vec<NetworkUpdate> {
        let Some(table) = self.tables.get_mut(agent) else {
            return Vec::new();
        };
        let topics = std::mem::take(&mut table.unsent_topics);
        let endpoints = std::mem::take(&mut table.unsent_endpoints);
        if !is_snapshot && topics.is_empty() && endpoints.is_empty() {
            return Vec::new();
        }
        let mut chunks = NetworkUpdateChunker::new(revision, is_snapshot);
        let record = |name| NetworkRecord {
            name,
            ..NetworkRecord::default()
        };
        let marker = is_snapshot.then(|| record(PARTIAL_RECORD.to_owned()));
        chunks.add(&marker, |update| &mut update.records);
        for topic in topics {
            match table.topics.contains(&topic) {
                true => chunks.add([&record(topic.record())], |update| &mut update.records),
                false => chunks.add([&topic.record()], |update| &mut update.removed_records),
            }
        }
        for id in endpoints {
            match whole.endpoint(&id).filter(|_| table.held.contains(&id)) {
                Some(row) => chunks.add([row], |update| &mut update.endpoints),
                None if self.endpoints.get(&id).is_some_and(|it| it.is_common) => {}
                None => chunks.add([&id.to_string()], |update| &mut update.removed_endpoints),
            }
        }
        chunks.finish(false)
    }
}
