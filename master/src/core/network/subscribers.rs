//! The agents that get the table: whether all of it, and which revisions they have applied.

use std::collections::{BTreeMap, BTreeSet};

use allotment_proto::allot::NetworkInterest;
use allotment_proto::partial_table::{TOPICS_MAX, Topic};
use allotment_types::AgentId;

use super::super::io::ConnId;
use super::partial::PartialTables;
use super::table::MasterEndpointTable;

#[derive(Debug, Default)]
pub(super) struct Subscribers {
    pub(super) all: BTreeMap<AgentId, Subscriber>,
    pub(super) with_whole_table: BTreeSet<AgentId>,
    pub(super) partial: PartialTables,
    interests: BTreeMap<AgentId, Interest>,
    pub(super) awaiting_snapshot: BTreeSet<AgentId>,
    /// Those whose new topics are not confirmed yet.
    pub(super) awaiting_topics: BTreeSet<AgentId>,
    /// The subscribers by their [`Subscriber::owed`].
    by_owed: BTreeSet<(u64, AgentId)>,
}

#[derive(Debug)]
pub(super) struct Subscriber {
    pub(super) conn: ConnId,
    pub(super) sent: u64,
    /// The first revision that it needs and has not acknowledged. 0 stands for its snapshot.
    pub(super) owed: Option<u64>,
}

/// What an agent has asked for in this session.
#[derive(Debug, Default)]
struct Interest {
    whole_table_max: usize,
    /// It no longer changes once it has more than [`TOPICS_MAX`].
    topics: BTreeSet<Topic>,
}

impl Subscribers {
    /// Returns whether the agent is new.
    pub(super) fn add(&mut self, id: &AgentId, conn: ConnId) -> bool {
        if self.all.contains_key(id) {
            return false;
        }
        let (sent, owed) = (0, None);
        self.all.insert(id.clone(), Subscriber { conn, sent, owed });
        self.start_over(id);
        true
    }

    pub(super) fn remove(&mut self, id: &AgentId) {
        self.set_owed(id, None);
        self.all.remove(id);
        self.with_whole_table.remove(id);
        self.partial.remove(id);
        self.interests.remove(id);
        self.awaiting_snapshot.remove(id);
        self.awaiting_topics.remove(id);
    }

    /// Schedules a snapshot of the agent's kind of table, if it has subscribed.
    fn start_over(&mut self, id: &AgentId) {
        let Some(subscriber) = self.all.get_mut(id) else {
            return;
        };
        subscriber.sent = 0;
        match self.partial.contains(id) {
            true => self.with_whole_table.remove(id),
            false => self.with_whole_table.insert(id.clone()),
        };
        self.awaiting_topics.remove(id);
        self.awaiting_snapshot.insert(id.clone());
        self.set_owed(id, Some(0));
    }

    pub(super) fn make_whole(&mut self, id: &AgentId) {
        if self.partial.contains(id) {
            self.partial.remove(id);
            self.start_over(id);
        }
    }

    /// Makes a subscriber's table partial, if it has asked for that in a cluster of this size.
    pub(super) fn try_partial(
        &mut self,
        id: &AgentId,
        n_agents: usize,
        table: &MasterEndpointTable,
    ) {
        if let Some(interest) = self.interests.get(id)
            && n_agents > interest.whole_table_max
            && interest.topics.len() <= TOPICS_MAX
            && self.with_whole_table.contains(id)
        {
            self.partial.add(id, table);
            self.partial.follow(id, &interest.topics);
            self.start_over(id);
        }
    }

    /// The message may come before the subscription.
    pub(super) fn on_interest(&mut self, id: &AgentId, change: &NetworkInterest) {
        let Interest {
            whole_table_max,
            topics,
        } = self.interests.entry(id.clone()).or_default();
        if topics.len() > TOPICS_MAX {
            return;
        }
        *whole_table_max = change.whole_table_max as usize;
        let removed = change.removed.iter().copied().map(Topic::from);
        let removed = BTreeSet::from_iter(removed.filter(|topic| topics.remove(topic)));
        let added = change.added.iter().copied().map(Topic::from);
        let added = added.filter(|topic| topics.insert(*topic));
        let added = BTreeSet::from_iter(added.take(TOPICS_MAX + 1));
        if topics.len() > TOPICS_MAX {
            return self.make_whole(id);
        }
        self.partial.unfollow(id, &removed);
        self.partial.follow(id, &added);
        if self.partial.contains(id) && !self.awaiting_snapshot.contains(id) {
            self.awaiting_topics.insert(id.clone());
        }
    }

    pub(super) fn on_sent(&mut self, id: &AgentId, revision: u64) {
        if let Some(subscriber) = self.all.get_mut(id) {
            subscriber.sent = revision;
            if subscriber.owed.is_none() {
                self.set_owed(id, Some(revision));
            }
        }
    }

    pub(super) fn on_applied(&mut self, id: &AgentId, revision: u64) {
        if let Some(subscriber) = self.all.get(id).filter(|it| it.sent > 0)
            && subscriber.owed.is_some_and(|owed| owed <= revision)
        {
            self.set_owed(id, (revision < subscriber.sent).then(|| revision + 1));
        }
    }

    fn set_owed(&mut self, id: &AgentId, owed: Option<u64>) {
        let Some(subscriber) = self.all.get_mut(id) else {
            return;
        };
        if let Some(before) = std::mem::replace(&mut subscriber.owed, owed) {
            self.by_owed.remove(&(before, id.clone()));
        }
        self.by_owed.extend(owed.map(|owed| (owed, id.clone())));
    }

    /// Whether an agent has yet to acknowledge this revision or an earlier one.
    pub(super) fn is_owed(&self, revision: u64) -> bool {
        self.by_owed
            .first()
            .is_some_and(|(owed, _)| *owed <= revision)
    }
}
