//! The endpoints that this host uses, which are all that it gets in a large cluster.
//!
//! A DNS query, a packet to a virtual IP and a closed container each count as a use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use allotment_proto::allot::NetworkInterest;
use allotment_proto::partial_table::{self, TOPICS_MAX, Topic};
use tokio::sync::watch;

use super::ClusterNetworkState;
use super::table::LocalEndpointTable;
use crate::networks::{NetworkManager, lock};

/// How often the kernel is asked for the virtual IPs in use. TCP repeats a SYN after a second.
const TICK: Duration = Duration::from_millis(250);
const TICKS_PER_MINUTE: u64 = 240;
/// A host with a whole table first learns what its running clients use.
const LEARNING_TICKS: u64 = TICKS_PER_MINUTE / 2;
const UNUSED_TICKS_MAX: u64 = 60 * TICKS_PER_MINUTE;

static WHOLE_TABLE_MAX: AtomicU32 = AtomicU32::new(partial_table::WHOLE_TABLE_MAX);

/// Sets the largest cluster in which this process's agents keep the whole endpoint table. Call it
/// before they start. It is not in [`crate::ClusterSettings`], because that type is released.
pub fn set_whole_table_max(n_agents: u32) {
    WHOLE_TABLE_MAX.store(n_agents, Ordering::Relaxed);
}

/// Whether a host with this table must notice what it uses.
pub(super) fn is_tracked(table: &LocalEndpointTable) -> bool {
    table.is_partial() || table.peers.len() > WHOLE_TABLE_MAX.load(Ordering::Relaxed) as usize
}

/// The last use of each topic. Pure.
#[derive(Debug, Default)]
struct TopicUses {
    tick: u64,
    last: BTreeMap<Topic, u64>,
}

impl TopicUses {
    /// Returns the new ones. One past the limit is enough to get the whole table.
    fn note(&mut self, topics: &[Topic]) -> Vec<Topic> {
        let is_new = |topic: &Topic| {
            let has_room = self.last.len() <= TOPICS_MAX || self.last.contains_key(topic);
            has_room && self.last.insert(*topic, self.tick).is_none()
        };
        topics.iter().copied().filter(is_new).collect()
    }

    /// Returns whether the master should get the topics anew.
    fn advance(&mut self) -> bool {
        self.tick += 1;
        let n_before = self.last.len();
        if self.tick.is_multiple_of(TICKS_PER_MINUTE) {
            self.last
                .retain(|_, used| self.tick - *used < UNUSED_TICKS_MAX);
        }
        self.tick == LEARNING_TICKS || self.last.len() < n_before
    }
}

#[derive(Debug)]
pub(crate) struct HostInterest {
    uses: Mutex<TopicUses>,
    /// `None` while the host wants the whole table.
    wanted: watch::Sender<Option<BTreeSet<Topic>>>,
    /// The topics that the host's rules reflect. `None` if it has the whole table.
    installed: watch::Sender<Option<BTreeSet<Topic>>>,
    is_tracked: watch::Sender<bool>,
}

impl HostInterest {
    /// Continues with the topics of an earlier agent's table.
    pub(super) fn new(table: &LocalEndpointTable) -> Self {
        let mut uses = TopicUses::default();
        uses.note(&Vec::from_iter(table.topics.iter().copied()));
        let may_be_partial = table.is_partial() || table.settings.is_none();
        Self {
            uses: Mutex::new(uses),
            wanted: watch::Sender::new(may_be_partial.then(|| table.topics.clone())),
            installed: watch::Sender::new(table.is_partial().then(|| table.topics.clone())),
            is_tracked: watch::Sender::new(is_tracked(table)),
        }
    }

    pub(super) fn on_installed(&self, table: &LocalEndpointTable) {
        let topics = table.is_partial().then_some(&table.topics);
        if self.installed.borrow().as_ref() != topics {
            self.installed.send_replace(topics.cloned());
        }
        let (is_tracked, mut uses) = (is_tracked(table), lock(&self.uses));
        (self.is_tracked).send_if_modified(|was| std::mem::replace(was, is_tracked) != is_tracked);
        if !is_tracked {
            *uses = TopicUses::default();
            self.wanted
                .send_if_modified(|wanted| wanted.take().is_some());
        } else if topics.is_some() && self.wanted.borrow().is_none() {
            self.publish(&uses);
        }
    }

    fn publish(&self, uses: &TopicUses) {
        self.wanted
            .send_replace(Some(uses.last.keys().copied().collect()));
    }

    fn note(&self, topics: &[Topic]) {
        let mut uses = lock(&self.uses);
        let new = uses.note(topics);
        self.wanted.send_if_modified(|wanted| {
            wanted.as_mut().is_some_and(|wanted| {
                wanted.extend(&new);
                !new.is_empty()
            })
        });
    }

    /// Notes a use. The future ends once the host has the endpoints, or with `false` when the agent
    /// stops.
    pub(super) fn fetch(&self, topics: Vec<Topic>) -> impl Future<Output = bool> + use<> {
        self.note(&topics);
        let mut installed = self.installed.subscribe();
        let has_all = move |all: &BTreeSet<Topic>| topics.iter().all(|it| all.contains(it));
        async move {
            installed
                .wait_for(|it| it.as_ref().is_none_or(&has_all))
                .await
                .is_ok()
        }
    }

    pub(crate) fn changes(&self) -> InterestChanges {
        let mut wanted = self.wanted.subscribe();
        wanted.mark_changed();
        InterestChanges {
            wanted,
            sent: BTreeSet::new(),
        }
    }
}

/// The messages that keep one master informed of the endpoints that this host uses.
#[derive(Debug)]
pub struct InterestChanges {
    wanted: watch::Receiver<Option<BTreeSet<Topic>>>,
    sent: BTreeSet<Topic>,
}

impl InterestChanges {
    /// Waits for the next message. Dropping the future loses none.
    pub async fn next(&mut self) -> Option<NetworkInterest> {
        loop {
            self.wanted.changed().await.ok()?;
            let Some(wanted) = self.wanted.borrow_and_update().clone() else {
                continue;
            };
            let mut interest = NetworkInterest::default();
            interest.whole_table_max = WHOLE_TABLE_MAX.load(Ordering::Relaxed);
            interest.added = wanted
                .difference(&self.sent)
                .map(|it| u64::from(*it))
                .collect();
            interest.removed = self
                .sent
                .difference(&wanted)
                .map(|it| u64::from(*it))
                .collect();
            self.sent = wanted;
            return Some(interest);
        }
    }
}

impl NetworkManager {
    /// Notes the uses that are not DNS queries, until the agent is dropped.
    pub(crate) async fn track_uses(agent: Weak<Self>) -> Option<()> {
        let mut is_tracked = (agent.upgrade()?.cluster.as_ref()?.interest.is_tracked).subscribe();
        let tick = |cluster: &ClusterNetworkState, agent: &Arc<Self>| {
            // The set is missing without a gateway, and until a flushed firewall is repaired.
            let vips = lock(&cluster.installed).netfilter.used_vips(&agent.names);
            let mut topics = Vec::from_iter(vips.into_iter().flatten().map(Topic::address));
            topics.extend(
                lock(&agent.assignments)
                    .closed()
                    .keys()
                    .map(|it| Topic::team(it)),
            );
            cluster.interest.note(&topics);
            let mut uses = lock(&cluster.interest.uses);
            if uses.advance() {
                cluster.interest.publish(&uses);
            }
        };
        loop {
            is_tracked.wait_for(|it| *it).await.ok()?;
            tokio::time::sleep(TICK).await;
            agent.upgrade()?.with_cluster(tick).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_is_dropped_an_hour_after_its_last_use() {
        let (mut uses, [once, hourly]) = (TopicUses::default(), ["a", "b"].map(Topic::name));
        assert_eq!(uses.note(&[once, hourly, once]), [once, hourly]);
        let mut announced = Vec::new();
        for tick in 1..3 * UNUSED_TICKS_MAX {
            announced.extend(uses.advance().then_some(tick));
            if tick % (UNUSED_TICKS_MAX - 1) == 0 {
                assert_eq!(uses.note(&[hourly]), []);
            }
        }
        assert_eq!(announced, [LEARNING_TICKS, UNUSED_TICKS_MAX]);
        assert_eq!(Vec::from_iter(uses.last.into_keys()), [hourly]);
    }

    #[test]
    fn endless_names_take_bounded_memory() {
        let topics = Vec::from_iter((0..50_000_u32).map(Topic::address));
        assert_eq!(TopicUses::default().note(&topics).len(), TOPICS_MAX + 1);
    }
}
