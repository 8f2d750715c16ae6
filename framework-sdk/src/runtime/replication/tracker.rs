//! The leader's decisions: when a write is committed, and which replicas are in sync. Pure.
//!
//! A *barrier* is a numbered point in the stream of changes. It is committed when every replica
//! that the masters' record calls in sync, or may soon call so, has acknowledged it.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_types::Timestamp;

use super::group::{GroupMember, ReplicaGroup};

/// How long a follower may hold up commits without progress. A disk sync takes milliseconds, and a
/// follower that is dropped too early only has to catch up again.
pub(super) const LAG_MAX: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct SyncTracker {
    /// The record as the masters last confirmed it.
    group: ReplicaGroup,
    /// A change that the masters may or may not have applied.
    proposal: Option<ReplicaGroup>,
    sent: u64,
    committed: u64,
    /// The connected followers.
    followers: BTreeMap<String, FollowerProgress>,
}

#[derive(Debug)]
struct FollowerProgress {
    url: String,
    host: String,
    /// `None` until it has a complete copy.
    acknowledged: Option<u64>,
    behind_since: Option<Timestamp>,
}

impl SyncTracker {
    /// Starts the term of `group.leader`.
    pub(super) const fn new(group: ReplicaGroup) -> Self {
        Self {
            group,
            proposal: None,
            sent: 0,
            committed: 0,
            followers: BTreeMap::new(),
        }
    }

    pub(super) const fn group(&self) -> &ReplicaGroup {
        &self.group
    }

    pub(super) const fn committed(&self) -> u64 {
        self.committed
    }

    /// Whether no other replica is known.
    pub(super) fn is_alone(&self) -> bool {
        self.group.members.len() == 1 && self.proposal.is_none() && self.followers.is_empty()
    }

    /// Whether the follower is in sync and receives the current stream.
    pub(super) fn is_current(&self, id: &str) -> bool {
        self.group.is_in_sync(id) && self.acknowledged(id).is_some()
    }

    /// The members that `barrier` waits for.
    pub(super) fn awaited(&self, barrier: u64) -> Vec<&GroupMember> {
        let is_awaited = |id: &str| {
            id != self.group.leader
                && self.group.is_in_sync(id)
                && self.acknowledged(id) < Some(barrier)
        };
        let members = self.group.members.iter();
        members
            .filter(|(id, _)| is_awaited(id))
            .map(|(_, member)| member)
            .collect()
    }

    pub(super) fn next_barrier(&mut self) -> u64 {
        self.sent += 1;
        self.advance();
        self.sent
    }

    pub(super) fn on_connected(&mut self, id: String, url: String, host: String) {
        let progress = FollowerProgress {
            url,
            host,
            acknowledged: None,
            behind_since: None,
        };
        self.followers.insert(id, progress);
        self.advance();
    }

    pub(super) fn on_disconnected(&mut self, id: &str) {
        self.followers.remove(id);
        self.advance();
    }

    pub(super) fn on_acknowledged(&mut self, id: &str, barrier: u64) {
        if let Some(follower) = self.followers.get_mut(id) {
            follower.acknowledged = Some(barrier.min(self.sent));
            follower.behind_since = None;
        }
        self.advance();
    }

    /// The masters have this record, and no earlier proposal can still be applied.
    pub(super) fn on_recorded(&mut self, group: ReplicaGroup) {
        self.group = group;
        self.proposal = None;
        self.advance();
    }

    /// The followers to disconnect, because they have held up commits for [`LAG_MAX`].
    ///
    /// An in-sync follower is measured against the fastest one, so a large commit drops nobody,
    /// and neither does a pause of the leader.
    pub(super) fn lagging(&mut self, now: Timestamp) -> Vec<String> {
        let fastest = self
            .followers
            .values()
            .filter_map(|it| it.acknowledged)
            .max();
        let mut lagging = Vec::new();
        for (id, follower) in &mut self.followers {
            let expected = match self.group.is_in_sync(id) {
                true => fastest,
                false => Some(self.sent),
            };
            if follower.acknowledged.is_none() || follower.acknowledged >= expected {
                follower.behind_since = None;
            } else if now.since(*follower.behind_since.get_or_insert(now)) >= LAG_MAX {
                lagging.push(id.clone());
            }
        }
        lagging
    }

    /// The next record to write to the masters, if it must change. Until [`Self::on_recorded`],
    /// commits wait for the in-sync members of both records.
    pub(super) fn propose(&mut self) -> Option<ReplicaGroup> {
        if self.proposal.is_some() {
            return None;
        }
        let mut next = self.group.clone();
        for (id, follower) in &self.followers {
            let member = GroupMember {
                url: follower.url.clone(),
                host: follower.host.clone(),
                in_sync: next.is_in_sync(id) || follower.acknowledged >= Some(self.committed),
            };
            next.members.insert(id.clone(), member);
        }
        let is_current = |id: &String| next.is_in_sync(id) && self.acknowledged(id).is_some();
        let current: Vec<String> = self
            .followers
            .keys()
            .filter(|id| is_current(id))
            .cloned()
            .collect();
        // Without a second copy, commits wait for the missing members instead.
        if !current.is_empty() {
            let leader = &self.group.leader;
            for (id, member) in &mut next.members {
                member.in_sync = id == leader || current.contains(id);
            }
            let in_sync = next.members.values().filter(|member| member.in_sync);
            let urls: Vec<String> = in_sync.map(|member| member.url.clone()).collect();
            // A machine that returns with an empty disk replaces its earlier entry.
            next.members.retain(|id, member| {
                member.in_sync || self.followers.contains_key(id) || !urls.contains(&member.url)
            });
        }
        self.proposal = Some(next).filter(|next| *next != self.group);
        self.proposal.clone()
    }

    fn acknowledged(&self, id: &str) -> Option<u64> {
        self.followers.get(id)?.acknowledged
    }

    fn advance(&mut self) {
        let records = std::iter::once(&self.group).chain(&self.proposal);
        let in_sync = records
            .flat_map(|group| &group.members)
            .filter(|(id, member)| member.in_sync && **id != self.group.leader)
            .map(|(id, _)| self.acknowledged(id).unwrap_or(0));
        // Commits also wait for a follower with a complete copy, or it might never catch up.
        let joining = self.followers.values().filter_map(|it| it.acknowledged);
        let slowest = in_sync.chain(joining).min().unwrap_or(self.sent);
        self.committed = self.committed.max(slowest);
    }
}
