//! Sends the table to subscribed agents, and delays kills until those have applied a withdrawal.
//!
//! A *batch* has the changes since the previous one, and goes to every subscriber. A *flush* sends it
//! to a limited number of them, so a large cluster takes several flushes, and gets fewer and larger
//! batches.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use allotment_proto::allot;
use allotment_types::{AgentId, FrameworkId, TaskId, Timestamp};

use super::super::io::ConnId;
use super::super::output::SharedNetworkUpdate;
use super::super::tables::ClusterTables;
use super::MasterNetworkState;
use super::table::MasterEndpointTable;
use super::{NetworkAction, NetworkTaskKey, range_to_wire};

/// The minimum interval between two flushes. A change after an idle period is sent immediately.
const FLUSH_INTERVAL: Duration = Duration::from_millis(10);
/// The most agents that one flush sends a batch to: 10,000 messages a second.
const RECIPIENTS_MAX: usize = 100;
/// The bytes after which a flush sends to no further agent. Batches and snapshots each have this
/// budget.
const FLUSH_BUDGET: usize = 4 * 1024 * 1024;
/// Flushes pause while agents have not acknowledged this many bytes, which bounds the leader's
/// queues. Bytes count for at most the given time, so that a stuck agent does not stop the others.
const IN_FLIGHT_MAX: usize = 64 * 1024 * 1024;
const IN_FLIGHT_FOR: Duration = Duration::from_secs(1);
/// The maximum time that a kill waits for agents to apply a withdrawal that they have been sent. A
/// slow agent must not block a deployment.
const KILL_DELAY_MAX: Duration = Duration::from_secs(1);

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
    /// The batch that some subscribers have not been sent yet.
    batch: Option<UnsentBatch>,
    /// The table as it was at some time since the latest batch was taken. It is kept while
    /// subscribers wait for it.
    snapshot: Option<SharedUpdates>,
    in_flight: VecDeque<SentBytes>,
    /// Delayed kills by revision and time limit, which grow together.
    kills: BTreeSet<(u64, Timestamp, NetworkTaskKey)>,
}

#[derive(Debug)]
struct Subscriber {
    conn: ConnId,
    sent: u64,
    applied: u64,
}

#[derive(Debug)]
struct UnsentBatch {
    updates: SharedUpdates,
    /// Otherwise it has no changes, and only carries the settings of the `reconfigured`.
    is_for_all: bool,
    reconfigured: BTreeSet<AgentId>,
    /// The last subscriber that a flush has passed.
    after: Bound<AgentId>,
}

/// The bytes of one flush. Its last recipient's acknowledgement stands for all of them.
#[derive(Debug)]
struct SentBytes {
    at: Timestamp,
    len: usize,
    last: AgentId,
    revision: u64,
}

/// An agent that a flush sends to, and whether it gets its settings too.
type Recipient = (AgentId, ConnId, bool);

/// The messages of one revision, and their bytes.
#[derive(Debug)]
struct SharedUpdates {
    parts: Vec<Arc<SharedNetworkUpdate>>,
    len: usize,
}

impl SharedUpdates {
    fn new(updates: Vec<allot::NetworkUpdate>) -> Self {
        let parts = updates.into_iter().map(SharedNetworkUpdate::new);
        let parts = Vec::from_iter(parts.map(Arc::new));
        let len = parts.iter().map(|part| part.encoded.len()).sum();
        Self { parts, len }
    }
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
        // Without subscribers the table tracks no changes.
        if self.subscribers.is_empty() {
            (self.batch, self.snapshot) = (None, None);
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
        let is_for_all = self.batch.as_ref().is_some_and(|batch| batch.is_for_all);
        let needed = if is_for_all { self.revision } else { 1 };
        Some(subscriber.sent >= needed && subscriber.applied == subscriber.sent)
    }

    /// The revision that will carry a change made `now`, and how long a kill waits for it.
    pub(super) fn withdrawal(&self, now: Timestamp) -> (u64, Timestamp) {
        // The batch that is being sent comes first.
        let n_flushes = 2 * (self.subscribers.len().saturating_sub(1) / RECIPIENTS_MAX);
        let sending = FLUSH_INTERVAL * u32::try_from(n_flushes).unwrap_or(u32::MAX);
        (self.revision + 1, now + sending + KILL_DELAY_MAX)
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
            || self.batch.is_some()
            || !self.awaiting_snapshot.is_empty()
            || !self.reconfigured.is_empty();
        has_work.then(|| self.flushed_at + FLUSH_INTERVAL)
    }

    pub(super) fn next_kill(&self) -> Option<Timestamp> {
        self.kills.first().map(|(_, until, _)| *until)
    }

    /// Whether agents keep up with what they were sent.
    fn may_send(&mut self, now: Timestamp) -> bool {
        let subscribers = &self.subscribers;
        self.in_flight.retain(|sent| {
            let last = subscribers.get(&sent.last);
            now < sent.at + IN_FLIGHT_FOR && last.is_some_and(|it| it.applied < sent.revision)
        });
        self.in_flight.iter().map(|sent| sent.len).sum::<usize>() < IN_FLIGHT_MAX
    }

    /// Takes the table's changes as the next batch, unless one is still being sent.
    fn start_batch(&mut self, table: &mut MasterEndpointTable) {
        let is_for_all = table.has_changes();
        let is_needed = is_for_all || !self.reconfigured.is_empty() || self.snapshot.is_none();
        if self.batch.is_some() || !is_needed {
            return;
        }
        self.revision += 1;
        self.snapshot = None;
        self.batch = Some(UnsentBatch {
            updates: SharedUpdates::new(table.take_changes(self.revision)),
            is_for_all,
            reconfigured: std::mem::take(&mut self.reconfigured),
            after: Bound::Unbounded,
        });
    }

    /// The next recipients of the batch, and whether they are the last ones.
    fn batch_recipients(&self, batch: &UnsentBatch) -> (Vec<Recipient>, bool) {
        let remaining = (self.subscribers).range((batch.after.as_ref(), Bound::Unbounded));
        let mut remaining = remaining.filter_map(|(id, subscriber)| {
            let configure = batch.reconfigured.contains(id);
            let is_behind = (1..self.revision).contains(&subscriber.sent);
            (is_behind && (batch.is_for_all || configure))
                .then(|| (id.clone(), subscriber.conn, configure))
        });
        let n_recipients = RECIPIENTS_MAX.min(1 + FLUSH_BUDGET / batch.updates.len.max(1));
        let recipients = remaining.by_ref().take(n_recipients).collect();
        (recipients, remaining.next().is_none())
    }

    /// The next recipients of a snapshot of `len` bytes.
    fn snapshot_recipients(&mut self, len: usize) -> Vec<Recipient> {
        let waiting = std::iter::from_fn(|| self.awaiting_snapshot.pop_first());
        let served = waiting.take(1 + FLUSH_BUDGET / len.max(1));
        let recipient = |id| Some((self.subscribers.get(&id)?.conn, id));
        (served.filter_map(recipient))
            .map(|(conn, id)| (id, conn, true))
            .collect()
    }
}

impl MasterNetworkState {
    /// Sends the current batch and the snapshot to their next recipients, if that is due.
    pub(in super::super) fn flush_network(&mut self, cluster: ClusterTables<'_>) {
        let now = cluster.now;
        if self.feed.next_flush(&self.table).is_none_or(|at| at > now) {
            return;
        }
        self.feed.flushed_at = now;
        if !self.feed.may_send(now) {
            return;
        }
        self.feed.start_batch(&mut self.table);
        if let Some(mut batch) = self.feed.batch.take() {
            let (recipients, is_complete) = self.feed.batch_recipients(&batch);
            self.send_updates(now, &recipients, &batch.updates);
            if let Some((last, ..)) = recipients.last().filter(|_| !is_complete) {
                batch.after = Bound::Excluded(last.clone());
                self.feed.batch = Some(batch);
            }
        }
        let kept = self.feed.snapshot.take();
        if self.feed.awaiting_snapshot.is_empty() {
            return;
        }
        let updates =
            kept.unwrap_or_else(|| SharedUpdates::new(self.table.snapshot(self.feed.revision)));
        let recipients = self.feed.snapshot_recipients(updates.len);
        self.send_updates(now, &recipients, &updates);
        self.feed.snapshot = (!self.feed.awaiting_snapshot.is_empty()).then_some(updates);
    }

    /// Sends updates of the current revision to each recipient.
    fn send_updates(&mut self, now: Timestamp, recipients: &[Recipient], updates: &SharedUpdates) {
        let revision = self.feed.revision;
        for (id, conn, configure) in recipients {
            let mut settings = configure.then(|| Box::new(self.settings_for(id)));
            for part in &updates.parts {
                let send = NetworkAction::SendUpdate(*conn, Arc::clone(part), settings.take());
                self.actions.push_back(send);
            }
            if let Some(subscriber) = self.feed.subscribers.get_mut(id) {
                subscriber.sent = revision;
            }
        }
        let sent = recipients.last().map(|(last, ..)| SentBytes {
            at: now,
            len: updates.len * recipients.len(),
            last: last.clone(),
            revision,
        });
        self.feed.in_flight.extend(sent);
    }

    fn settings_for(&self, id: &AgentId) -> allot::NetworkSettings {
        let vip_ranges = self.config.vip_ranges().chain(self.declared.ranges());
        allot::NetworkSettings {
            zones: self.declared.names().cloned().collect(),
            agent_id: id.to_string(),
            subnet: self.subnets.assigned(id).map(range_to_wire),
            vip_ranges: vip_ranges.map(range_to_wire).collect(),
            tunnel_port: self.config.tunnel_port.into(),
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
