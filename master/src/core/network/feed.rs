//! Sends the table to subscribed agents, and delays kills until those have applied a withdrawal.
//!
//! A *batch* has the changes since the previous one, and goes to every subscriber whose table it
//! changes. A *flush* sends it to a limited number of them, so a large cluster takes several flushes,
//! and gets fewer and larger batches.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use allotment_proto::allot;
use allotment_types::{AgentId, FrameworkId, TaskId, Timestamp};

use super::super::output::SharedNetworkUpdate;
use super::super::tables::ClusterTables;
use super::MasterNetworkState;
use super::subscribers::Subscribers;
use super::table::MasterEndpointTable;
use super::{NetworkAction, NetworkTaskKey, range_to_wire};

/// The minimum interval between two flushes. A change after an idle period is sent immediately.
const FLUSH_INTERVAL: Duration = Duration::from_millis(10);
/// The most agents that one flush sends a batch to: 10,000 messages a second.
const RECIPIENTS_MAX: usize = 100;
/// A ping that takes longer than this shows that messages queue up. Launches wait in the same queues,
/// so a flush then has fewer recipients.
const CONGESTED_ROUND_TRIP: Duration = Duration::from_millis(10);
const CONGESTED_RECIPIENTS_MAX: usize = 25;
/// The bytes after which a flush sends to no further agent. Batches, snapshots and new topics each
/// have this budget.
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
    is_congested: bool,
    pub(super) subscribers: Subscribers,
    /// Subscribers whose settings have changed.
    reconfigured: BTreeSet<AgentId>,
    /// The batch that some subscribers have not been sent yet.
    batch: Option<UnsentBatch>,
    /// The table as it was at some time since the latest batch was taken. It is kept while
    /// subscribers wait for it.
    snapshot: Option<SharedParts>,
    in_flight: VecDeque<SentBytes>,
    /// Delayed kills by revision and time limit, which grow together.
    kills: BTreeSet<(u64, Timestamp, NetworkTaskKey)>,
}

#[derive(Debug)]
struct UnsentBatch {
    parts: SharedParts,
    reconfigured: BTreeSet<AgentId>,
    recipients: BTreeSet<AgentId>,
}

/// The bytes of one flush. Its last recipient's acknowledgement stands for all of them.
#[derive(Debug)]
struct SentBytes {
    at: Timestamp,
    len: usize,
    last: AgentId,
    revision: u64,
}

/// The messages of one revision that several agents get.
#[derive(Debug, Default)]
struct SharedParts {
    whole: Vec<Arc<SharedNetworkUpdate>>,
    /// Those for partial tables, which follow each agent's own.
    common: Vec<Arc<SharedNetworkUpdate>>,
}

fn share(
    updates: Vec<allot::NetworkUpdate>,
    encode: fn(allot::NetworkUpdate) -> SharedNetworkUpdate,
) -> Vec<Arc<SharedNetworkUpdate>> {
    updates.into_iter().map(encode).map(Arc::new).collect()
}

impl NetworkTableFeed {
    pub(super) fn unsubscribe(&mut self, id: &AgentId) {
        self.subscribers.remove(id);
        self.reconfigured.remove(id);
        // Without subscribers the table tracks no changes.
        if self.subscribers.all.is_empty() {
            (self.batch, self.snapshot) = (None, None);
        }
    }

    /// See [`Subscribers::try_partial`].
    pub(super) fn try_partial(
        &mut self,
        id: &AgentId,
        n_agents: usize,
        table: &MasterEndpointTable,
    ) {
        // A new index would not know the rows of an older snapshot.
        if let Some(snapshot) = &mut self.snapshot
            && self.subscribers.partial.len() == 0
        {
            snapshot.common.clear();
        }
        self.subscribers.try_partial(id, n_agents, table);
    }

    pub(super) fn reconfigure(&mut self, id: &AgentId) {
        if self.subscribers.all.contains_key(id) {
            self.reconfigured.insert(id.clone());
        }
    }

    pub(super) fn reconfigure_all(&mut self) {
        self.reconfigured
            .extend(self.subscribers.all.keys().cloned());
    }

    pub(super) fn n_subscribers(&self) -> usize {
        self.subscribers.all.len()
    }

    /// Whether an agent has applied all updates. `None` if it is not subscribed.
    pub(super) fn is_current(&self, id: &AgentId) -> Option<bool> {
        let is_awaiting = self
            .batch
            .as_ref()
            .is_some_and(|it| it.recipients.contains(id));
        Some(self.subscribers.all.get(id)?.owed.is_none() && !is_awaiting)
    }

    /// The revision that will carry a change made `now`, and how long a kill waits for it.
    pub(super) fn withdrawal(&self, now: Timestamp) -> (u64, Timestamp) {
        // The batch that is being sent comes first.
        let n_flushes = 2 * (self.n_subscribers().saturating_sub(1) / CONGESTED_RECIPIENTS_MAX);
        let sending = FLUSH_INTERVAL * u32::try_from(n_flushes).unwrap_or(u32::MAX);
        (self.revision + 1, now + sending + KILL_DELAY_MAX)
    }

    fn is_pending(&self, (revision, until): (u64, Timestamp), now: Timestamp) -> bool {
        let is_unsent = revision + u64::from(self.batch.is_some()) > self.revision;
        now < until && self.n_subscribers() > 0 && (is_unsent || self.subscribers.is_owed(revision))
    }

    pub(super) fn next_flush(&self, table: &MasterEndpointTable) -> Option<Timestamp> {
        let has_work = table.has_changes()
            || self.batch.is_some()
            || !self.subscribers.awaiting_snapshot.is_empty()
            || !self.subscribers.awaiting_topics.is_empty()
            || !self.reconfigured.is_empty();
        has_work.then(|| self.flushed_at + FLUSH_INTERVAL)
    }

    pub(super) fn next_kill(&self) -> Option<Timestamp> {
        self.kills.first().map(|(_, until, _)| *until)
    }

    /// Whether agents keep up with what they were sent.
    fn may_send(&mut self, now: Timestamp) -> bool {
        self.in_flight.retain(|sent| {
            let owed = self.subscribers.all.get(&sent.last).and_then(|it| it.owed);
            now < sent.at + IN_FLIGHT_FOR && owed.is_some_and(|owed| owed <= sent.revision)
        });
        self.in_flight.iter().map(|sent| sent.len).sum::<usize>() < IN_FLIGHT_MAX
    }

    /// Takes the table's changes as the next batch, unless one is still being sent.
    fn start_batch(&mut self, table: &mut MasterEndpointTable) {
        let is_needed =
            table.has_changes() || !self.reconfigured.is_empty() || self.snapshot.is_none();
        if self.batch.is_some() || !is_needed {
            return;
        }
        self.revision += 1;
        self.snapshot = None;
        let (subscribers, mut parts) = (&mut self.subscribers, SharedParts::default());
        let mut recipients = self.reconfigured.clone();
        if table.has_changes() && !subscribers.with_whole_table.is_empty() {
            parts.whole = share(
                table.changes(self.revision, &|_| true),
                SharedNetworkUpdate::new,
            );
            recipients.append(&mut subscribers.with_whole_table.clone());
        }
        if subscribers.partial.len() > 0 {
            let (mut affected, common) = subscribers.partial.note_changes(table);
            if table.has_changes_besides_endpoints() || !common.is_empty() {
                let updates = table.changes(self.revision, &|id| common.contains(id));
                parts.common = share(updates, SharedNetworkUpdate::compressed);
                affected = subscribers.all.keys().cloned().collect();
            }
            recipients.append(&mut affected);
        }
        table.clear_changes();
        let reconfigured = std::mem::take(&mut self.reconfigured);
        self.batch = Some(UnsentBatch {
            parts,
            reconfigured,
            recipients,
        });
    }
}

impl MasterNetworkState {
    /// Takes note of the time that an agent needed to answer a ping.
    pub(in super::super) fn on_round_trip(&mut self, time: Duration) {
        self.feed.is_congested = time > CONGESTED_ROUND_TRIP;
    }

    /// Sends the current batch, new topics and the snapshot to their next recipients, if that is due.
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
        self.send_batch(now);
        self.send_within_budget(now, usize::MAX, |this| {
            let id = this.feed.subscribers.awaiting_topics.pop_first()?;
            let revision = this.feed.subscribers.all.get(&id)?.sent;
            Some((
                this.send_update(&id, revision, &SharedParts::default(), false),
                id,
            ))
        });
        self.send_snapshots(now);
    }

    fn send_batch(&mut self, now: Timestamp) {
        let (Some(mut batch), revision) = (self.feed.batch.take(), self.feed.revision) else {
            return;
        };
        let n_max = if self.feed.is_congested {
            CONGESTED_RECIPIENTS_MAX
        } else {
            RECIPIENTS_MAX
        };
        self.send_within_budget(now, n_max, |this| {
            let subscribers = &this.feed.subscribers.all;
            // A snapshot includes the batch.
            let is_behind = |id: &AgentId| {
                subscribers
                    .get(id)
                    .is_some_and(|it| (1..revision).contains(&it.sent))
            };
            let id = std::iter::from_fn(|| batch.recipients.pop_first()).find(is_behind)?;
            let configure = batch.reconfigured.contains(&id);
            Some((this.send_update(&id, revision, &batch.parts, configure), id))
        });
        self.feed.batch = Some(batch).filter(|batch| !batch.recipients.is_empty());
    }

    fn send_snapshots(&mut self, now: Timestamp) {
        let (mut parts, revision) = (
            self.feed.snapshot.take().unwrap_or_default(),
            self.feed.revision,
        );
        self.send_within_budget(now, usize::MAX, |this| {
            let id = this.feed.subscribers.awaiting_snapshot.pop_first()?;
            let (partial, table) = (&this.feed.subscribers.partial, &this.table);
            if partial.contains(&id) && parts.common.is_empty() {
                let updates = table.snapshot(revision, false, &|id| partial.is_common(id));
                parts.common = share(updates, SharedNetworkUpdate::compressed);
            } else if !partial.contains(&id) && parts.whole.is_empty() {
                parts.whole = share(
                    table.snapshot(revision, true, &|_| true),
                    SharedNetworkUpdate::new,
                );
            }
            Some((this.send_update(&id, revision, &parts, true), id))
        });
        self.feed.snapshot = (!self.feed.subscribers.awaiting_snapshot.is_empty()).then_some(parts);
    }

    /// Calls `send_next` at most `n_max` times. It returns the bytes that it sent, and their recipient.
    fn send_within_budget(
        &mut self,
        at: Timestamp,
        n_max: usize,
        mut send_next: impl FnMut(&mut Self) -> Option<(usize, AgentId)>,
    ) {
        let (mut n, mut len, mut last) = (0, 0, None);
        while n < n_max
            && len <= FLUSH_BUDGET
            && let Some((sent, id)) = send_next(self)
        {
            (n, len, last) = (n + 1, len + sent, Some(id));
        }
        let revision = self.feed.revision;
        (self.feed.in_flight).extend(last.map(|last| SentBytes {
            at,
            len,
            last,
            revision,
        }));
    }

    /// Sends an agent its own changes and its kind of the `shared` ones. Returns the bytes.
    fn send_update(
        &mut self,
        id: &AgentId,
        revision: u64,
        shared: &SharedParts,
        configure: bool,
    ) -> usize {
        let mut settings = configure.then(|| Box::new(self.settings_for(id)));
        let subscribers = &mut self.feed.subscribers;
        let Some((conn, sent)) = subscribers.all.get(id).map(|it| (it.conn, it.sent)) else {
            return 0;
        };
        let shared = match subscribers.partial.contains(id) {
            true => &shared.common,
            false => &shared.whole,
        };
        let mut own = subscribers
            .partial
            .take_own(id, &self.table, revision, sent == 0);
        match (own.last_mut(), shared.is_empty()) {
            (Some(last), false) => last.more = Some(true),
            (None, true) => own.push(allot::NetworkUpdate {
                revision,
                ..Default::default()
            }),
            _ => {}
        }
        subscribers.awaiting_topics.remove(id);
        subscribers.on_sent(id, revision);
        let mut len = 0;
        for part in share(own, SharedNetworkUpdate::new).iter().chain(shared) {
            len += part.encoded.len();
            let send = NetworkAction::SendUpdate(conn, Arc::clone(part), settings.take());
            self.actions.push_back(send);
        }
        len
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
        self.feed.subscribers.on_applied(id, revision);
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
