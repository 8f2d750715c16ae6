//! Sends the table to subscribed agents, and delays kills until those have applied a withdrawal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_proto::allot;
use allotment_types::{AgentId, FrameworkId, TaskId, Timestamp};
use prost::Message as _;

use super::super::io::ConnId;
use super::super::tables::ClusterTables;
use super::MasterNetworkState;
use super::table::MasterEndpointTable;
use super::{NetworkAction, NetworkTaskKey, range_to_wire};

/// The minimum interval between two batches. A change after an idle period is sent immediately.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum time that a kill waits for agents. A slow agent must not block a deployment.
const KILL_DELAY_MAX: Duration = Duration::from_secs(1);
/// The bytes of snapshots after which further new subscribers wait for the next batch.
const SNAPSHOT_BUDGET: usize = 4 * 1024 * 1024;

#[derive(Debug, Default)]
pub(super) struct NetworkTableFeed {
    revision: u64,
    flushed_at: Timestamp,
    subscribers: BTreeMap<AgentId, Subscriber>,
    /// The subscribers by their applied revision.
    progress: BTreeSet<(u64, AgentId)>,
    /// Subscribers that wait for their snapshot.
    awaiting_snapshot: BTreeSet<AgentId>,
    /// Subscribers whose settings have changed.
    reconfigured: BTreeSet<AgentId>,
    /// Delayed kills by revision and time limit, which grow together.
    kills: BTreeSet<(u64, Timestamp, NetworkTaskKey)>,
}

#[derive(Debug)]
struct Subscriber {
    conn: ConnId,
    sent: u64,
    applied: u64,
}

impl NetworkTableFeed {
    /// Returns whether the agent is new.
    pub(super) fn subscribe(&mut self, id: &AgentId, conn: ConnId) -> bool {
        if self.subscribers.contains_key(id) {
            return false;
        }
        let (sent, applied) = (0, 0);
        self.subscribers.insert(
            id.clone(),
            Subscriber {
                conn,
                sent,
                applied,
            },
        );
        self.progress.insert((applied, id.clone()));
        self.awaiting_snapshot.insert(id.clone())
    }

    pub(super) fn unsubscribe(&mut self, id: &AgentId) {
        if let Some(subscriber) = self.subscribers.remove(id) {
            self.progress.remove(&(subscriber.applied, id.clone()));
            self.awaiting_snapshot.remove(id);
            self.reconfigured.remove(id);
        }
    }

    pub(super) fn reconfigure(&mut self, id: &AgentId) {
        if self.subscribers.contains_key(id) {
            self.reconfigured.insert(id.clone());
        }
    }

    pub(super) fn reconfigure_all(&mut self) {
        self.reconfigured.extend(self.subscribers.keys().cloned());
    }

    pub(super) fn n_subscribers(&self) -> usize {
        self.subscribers.len()
    }

    /// Whether an agent has applied all updates. `None` if it is not subscribed.
    pub(super) fn is_current(&self, id: &AgentId) -> Option<bool> {
        let subscriber = self.subscribers.get(id)?;
        Some(subscriber.sent > 0 && subscriber.applied == subscriber.sent)
    }

    /// The revision that will carry a change made `now`, and how long a kill waits for it.
    pub(super) fn withdrawal(&self, now: Timestamp) -> (u64, Timestamp) {
        (self.revision + 1, now + KILL_DELAY_MAX)
    }

    fn is_pending(&self, (revision, until): (u64, Timestamp), now: Timestamp) -> bool {
        now < until
            && self
                .progress
                .first()
                .is_some_and(|(applied, _)| *applied < revision)
    }

    pub(super) fn next_flush(&self, table: &MasterEndpointTable) -> Option<Timestamp> {
        let has_work = table.has_changes()
            || !self.awaiting_snapshot.is_empty()
            || !self.reconfigured.is_empty();
        has_work.then(|| self.flushed_at + BATCH_INTERVAL)
    }

    pub(super) fn next_kill(&self) -> Option<Timestamp> {
        self.kills.first().map(|(_, until, _)| *until)
    }
}

impl MasterNetworkState {
    /// Sends a batch of changes and the waiting snapshots, if that is due.
    pub(in super::super) fn flush_network(&mut self, cluster: ClusterTables<'_>) {
        let now = cluster.now;
        let (feed, table) = (&mut self.feed, &mut self.table);
        if feed.next_flush(table).is_none_or(|at| at > now) {
            return;
        }
        feed.flushed_at = now;
        feed.revision += 1;
        let revision = feed.revision;
        let config = &self.config;
        let mut send = |id: &AgentId,
                        recipient: &mut Subscriber,
                        updates: &[allot::NetworkUpdate],
                        configure: bool| {
            let mut settings = configure.then(|| allot::NetworkSettings {
                zones: self.declared.names().cloned().collect(),
                agent_id: id.to_string(),
                subnet: self.subnets.assigned(id).map(range_to_wire),
                vip_ranges: (config.vip_ranges().chain(self.declared.ranges()))
                    .map(range_to_wire)
                    .collect(),
                tunnel_port: config.tunnel_port.into(),
            });
            for update in updates {
                let mut update = update.clone();
                update.settings = settings.take();
                self.actions
                    .push_back(NetworkAction::SendUpdate(recipient.conn, Box::new(update)));
            }
            recipient.sent = revision;
        };
        let is_for_all = table.has_changes();
        let changes = table.take_changes(revision);
        let reconfigured = std::mem::take(&mut feed.reconfigured);
        for (id, subscriber) in &mut feed.subscribers {
            let configure = reconfigured.contains(id);
            if subscriber.sent > 0 && (is_for_all || configure) {
                send(id, subscriber, &changes, configure);
            }
        }
        if feed.awaiting_snapshot.is_empty() {
            return;
        }
        let snapshot = table.snapshot(revision);
        let len: usize = snapshot.iter().map(|update| update.encoded_len()).sum();
        let served = std::iter::from_fn(|| feed.awaiting_snapshot.pop_first());
        for id in served.take(1 + SNAPSHOT_BUDGET / len.max(1)) {
            if let Some(subscriber) = feed.subscribers.get_mut(&id) {
                send(&id, subscriber, &snapshot, true);
            }
        }
    }

    pub(in super::super) fn on_network_applied(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &AgentId,
        revision: u64,
    ) {
        let feed = &mut self.feed;
        let Some(subscriber) = feed.subscribers.get_mut(id) else {
            return;
        };
        feed.progress.remove(&(subscriber.applied, id.clone()));
        subscriber.applied = revision.clamp(subscriber.applied, subscriber.sent);
        feed.progress.insert((subscriber.applied, id.clone()));
        self.send_due_kills(cluster);
    }

    /// Withdraws a task that has a pending kill. Returns whether the kill has to wait.
    pub(in super::super) fn withdraw_before_kill(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        task: &TaskId,
    ) -> bool {
        self.refresh_endpoint(cluster, id, task);
        let withdrawal = self
            .members
            .get(id, task)
            .and_then(|member| member.withdrawal);
        let feed = &mut self.feed;
        let Some((revision, until)) = withdrawal.filter(|w| feed.is_pending(*w, cluster.now))
        else {
            return false;
        };
        feed.kills
            .insert((revision, until, (id.clone(), task.clone())));
        true
    }

    pub(in super::super) fn send_due_kills(&mut self, cluster: ClusterTables<'_>) {
        while let Some((revision, until, _)) = self.feed.kills.first()
            && !self.feed.is_pending((*revision, *until), cluster.now)
            && let Some((.., (framework, task))) = self.feed.kills.pop_first()
        {
            let found = cluster.task(&framework, &task);
            if found.is_some_and(|task| !task.is_terminal()) {
                self.actions
                    .push_back(NetworkAction::SendKill(framework, task));
            }
        }
    }
}
