//! The record of a framework's replicas, and what it allows one of them to do. Pure.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::error::ReplicationError;

/// The replicas of one state, as the masters store them.
///
/// Every in-sync member has every acknowledged write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReplicaGroup {
    /// Identifies the state. It is the id of the replica that founded the group.
    pub id: String,
    /// Increases with every leader.
    pub term: u64,
    /// The id of the latest leader, which may have failed since.
    pub leader: String,
    /// The replicas, by id.
    pub members: BTreeMap<String, GroupMember>,
    /// The key of the group's election in the framework's namespace.
    pub election_key: String,
}

/// One replica of a [`ReplicaGroup`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupMember {
    /// The URL of its process, as `http://host:port`.
    pub url: String,
    /// Its machine's host name.
    pub host: String,
    /// Whether it has every acknowledged write.
    pub in_sync: bool,
}

/// What a data directory says about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LocalReplica {
    #[serde(skip)]
    pub(super) id: String,
    /// Whether it holds a state.
    #[serde(skip)]
    pub(super) has_data: bool,
    pub(super) group: Option<String>,
    /// The latest term in which it led or caught up.
    pub(super) term: u64,
    /// Whether the group may have other members. If not, it can lead without the masters.
    pub(super) has_peers: bool,
}

/// How a process was started.
#[derive(Debug, Clone, Copy)]
pub(super) struct StartPolicy {
    /// An empty directory copies the existing state.
    pub(super) joins: bool,
    /// The framework's records are in the directory, and not in the masters' store.
    pub(super) has_database: bool,
}

/// What a replica may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    /// Lead a new group.
    Found,
    /// Follow, or lead if it is elected.
    Candidate,
    /// Only follow.
    Follow,
    /// Nothing, because leading would lose the group's state, and following its own.
    Refuse,
}

impl LocalReplica {
    /// Only damage leaves a replica with peers but without a group.
    const fn has_lost_group(&self) -> bool {
        self.group.is_none() && self.has_peers
    }

    /// The id of the member at this process's address, if damage has destroyed its own.
    pub(super) fn lost_identity<'a>(
        &self,
        group: &'a ReplicaGroup,
        own: &GroupMember,
    ) -> Option<&'a str> {
        let is_lost = self.has_lost_group() && !group.members.contains_key(&self.id);
        let (id, _) = group.members.iter().find(|(_, it)| it.url == own.url)?;
        (is_lost && self.has_data && group.n_in_sync() > 1).then_some(id)
    }

    pub(super) fn admission(&self, group: Option<&ReplicaGroup>, policy: StartPolicy) -> Admission {
        let Some(group) = group else {
            return Admission::Found;
        };
        let is_listed = self.has_lost_group() && group.members.contains_key(&self.id);
        if self.group.as_ref() == Some(&group.id) || self.id == group.id || is_listed {
            // A copy of the directory from before the others joined.
            let is_outdated = !self.has_peers && group.n_in_sync() > 1;
            return match group.is_in_sync(&self.id) && !is_outdated {
                true => Admission::Candidate,
                false => Admission::Follow,
            };
        }
        if (policy.joins || self.has_lost_group()) && !self.has_data {
            Admission::Follow
        } else if !policy.joins && !policy.has_database && group.members.len() == 1 {
            // Such frameworks may have standbys with unrelated directories.
            Admission::Found
        } else {
            Admission::Refuse
        }
    }
}

impl ReplicaGroup {
    /// Reads the value of [`GROUP_KEY`](super::GROUP_KEY).
    ///
    /// # Errors
    /// [`ReplicationError::InvalidRecord`].
    pub fn decode(bytes: &[u8]) -> Result<Self, ReplicationError> {
        serde_json::from_slice(bytes).map_err(ReplicationError::InvalidRecord)
    }

    /// The number of members that have every acknowledged write.
    pub fn n_in_sync(&self) -> usize {
        self.members.values().filter(|it| it.in_sync).count()
    }

    pub(super) fn is_in_sync(&self, id: &str) -> bool {
        self.members.get(id).is_some_and(|member| member.in_sync)
    }

    /// A group with one member, before its first term.
    pub(super) fn founded_by(id: &str, member: GroupMember, election_key: &str) -> Self {
        Self {
            id: id.to_owned(),
            term: 0,
            leader: id.to_owned(),
            members: BTreeMap::from([(id.to_owned(), member)]),
            election_key: election_key.to_owned(),
        }
    }

    /// The record for the next term, which `local` leads. Its own term is the higher one if the
    /// masters' registry was restored.
    pub(super) fn claimed_by(mut self, local: &LocalReplica, member: GroupMember) -> Self {
        self.term = self.term.max(local.term) + 1;
        self.leader.clone_from(&local.id);
        self.members.insert(local.id.clone(), member);
        self
    }

    /// The record after an operator has removed a member.
    pub(super) fn without(mut self, id: &str) -> Result<Self, ReplicationError> {
        if self.members.remove(id).is_none() {
            return Err(ReplicationError::UnknownReplica(id.to_owned()));
        }
        // The leader's entry can go once a successor has claimed a term.
        if self.leader == id || self.n_in_sync() == 0 {
            return Err(ReplicationError::Indispensable(id.to_owned()));
        }
        Ok(self)
    }

    /// The in-sync members, for messages.
    pub(super) fn describe_in_sync(&self) -> String {
        let in_sync = self.members.values().filter(|member| member.in_sync);
        let names: Vec<String> = in_sync.map(GroupMember::describe).collect();
        names.join(", ")
    }
}

impl GroupMember {
    pub(super) fn describe(&self) -> String {
        format!("{} ({})", self.host, self.url)
    }
}
