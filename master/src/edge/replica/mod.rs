//! The loop that owns this master's replica of the registry. It handles Raft messages and the log
//! writer, and sends events to the loop that owns the core.
//!
//! It has its own thread, so that neither a long iteration of the core's loop nor many connections
//! cause a missed heartbeat or an election.
//!
//! A *claim* is a report from another cluster that it lists this master as a member. It usually
//! means that this master lost its data directory and bootstrapped a new cluster.

pub(super) mod frames;
mod peers;
mod requests;
mod thread;
mod writer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use allotment_raft::store::RaftStoreError;
use allotment_raft::{ChangeError, MemberError, MembershipChange, RaftMemberInput};
use allotment_types::Timestamp;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{info, warn};

use super::MasterRunError;
use super::access::PublishedAccessTable;
use super::claims::MembershipClaim;
use super::clock::MasterClock;
use super::data_dir::{MasterDataDir, MemberDiskState, RegistryError};
use crate::access::{AccessControl, KEY, NAMESPACE};
use crate::internal::core::REREGISTRATIONS_PER_SEC;
use crate::internal::core::registry::{MasterRegistry, RegistryRecord};
use crate::internal::replica::{RegistryReplica, ReplicaEffect, ReplicaInput, entry};
pub(super) use peers::{
    ADDRESS, ANSWERS, CLUSTER, FROM, MasterCredentials, MasterTransport, SECRET, TO, connect,
};
use peers::{RaftPeers, RaftResponseSender};
use requests::PendingMembershipRequest;
pub(super) use requests::{JoinOutcome, ReplicaOverview};
pub(super) use thread::RaftThread;
use writer::RaftLogWriter;

/// The capacity of the input queue. Senders wait when it is full.
const QUEUE_MAX: usize = 4096;
/// The maximum number of inputs processed in one batch.
const BATCH_MAX: usize = 256;
/// The election timeout in ticks. A tick is the finest useful timer resolution.
pub(crate) const ELECTION_TICKS: u32 = 12;
/// A log longer than this is replaced by a snapshot.
const COMPACT_BYTES: usize = 16 * 1024 * 1024;
/// How much of the log is kept in memory for masters that lag slightly.
const KEEP_BYTES: usize = 4 * 1024 * 1024;
/// How long a removed master keeps running, so that the others learn of its removal.
const REMOVAL_GRACE: Duration = Duration::from_secs(1);
/// How long a new, empty cluster waits before serving, in case another cluster claims this master
/// as its member. Such claims arrive at least every half second.
const BOOTSTRAP_QUIET_PERIOD: Duration = Duration::from_millis(1500);

/// An input of the replica loop.
#[derive(Debug)]
pub(super) enum ToReplica {
    /// An input for the Raft member.
    Raft(RaftMemberInput),
    /// Records that the core proposes.
    Propose {
        epoch: u64,
        sequence: u64,
        records: Vec<RegistryRecord>,
    },
    /// The log cannot be written.
    DiskFailed(RaftStoreError),
    /// The stored log is damaged, and is to be written again from memory.
    Damaged,
    /// Another master reports that this one was removed.
    Removed,
    /// Another cluster counts this master as its member.
    Claimed(MembershipClaim),
    /// A member opened a stream.
    PeerConnected {
        from: u64,
        /// The address that the member advertises.
        address: Option<String>,
        /// The channel for responses to the messages of this stream.
        answers: Option<RaftResponseSender>,
    },
    /// A master requests membership, or has a new address.
    Join {
        id: u64,
        address: String,
        answer: oneshot::Sender<Result<JoinOutcome, ChangeError>>,
    },
    /// An operator changes the membership.
    Change(MembershipChange, oneshot::Sender<Result<(), ChangeError>>),
    /// Requests the replica's status.
    Inspect(oneshot::Sender<ReplicaOverview>),
    /// Requests a backup of the registry.
    Backup(oneshot::Sender<Vec<u8>>),
    /// Transfers leadership to another master, if one can take it.
    Resign,
    /// Stops the loop. Acknowledged when all writes are complete.
    Stop(oneshot::Sender<()>),
}

/// An event that the replica loop sends to the core's loop.
#[derive(Debug)]
pub(super) enum ReplicaEvent {
    /// This master became the leader: create a core.
    Lead {
        epoch: u64,
        term: u64,
        registry: Box<MasterRegistry>,
        /// The Raft group's time, and the local time at the same moment.
        time: (Timestamp, Timestamp),
    },
    /// This master lost its leadership: drop the core.
    Follow,
    /// A proposal is committed, and so is durable.
    Committed { epoch: u64, sequence: u64 },
    /// The `host:port` of each master. Sent only on the leader.
    Masters(Vec<String>),
    /// The lease had expired and is valid again.
    LeaseRenewed,
}

/// The time until which this master is certain to be the leader, and the epoch of that leadership.
/// Shared with all code that must check it at any moment.
#[derive(Debug, Clone, Default)]
pub(super) struct LeaderLease {
    epoch: Arc<AtomicU64>,
    until: Arc<AtomicU64>,
}

impl LeaderLease {
    /// Whether the leadership with this epoch may act now. A past epoch may not, even if the master
    /// is the leader again.
    pub(super) fn is_valid(&self, epoch: u64, now: Timestamp) -> bool {
        self.epoch.load(Ordering::Acquire) == epoch
            && now.as_nanos() < self.until.load(Ordering::Acquire)
    }

    fn is_expired(&self, now: Timestamp) -> bool {
        now.as_nanos() >= self.until.load(Ordering::Acquire)
    }

    fn start_epoch(&self, epoch: u64) {
        self.epoch.store(epoch, Ordering::Release);
    }

    fn set(&self, until: Timestamp) {
        self.until.store(until.as_nanos(), Ordering::Release);
    }
}

/// The published state of the cluster: its leader and its size.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LeadershipView {
    /// This master is the leader, and its core accepts calls.
    pub(super) leading: bool,
    /// This master is the only voter.
    pub(super) is_sole_voter: bool,
    /// The leader's `host:port`.
    pub(super) leader: Option<String>,
    /// The `host:port` of the master that is next in line for leadership.
    pub(super) successor: Option<String>,
    pub(super) term: u64,
    /// The number of agents in the registry, used to spread their reregistration.
    pub(super) n_agents: usize,
    /// The ids of removed masters.
    pub(super) removed: Vec<u64>,
    /// The `host:port` of every master.
    pub(super) masters: Vec<String>,
}

impl LeadershipView {
    /// The leader as reported to clients of the master at `own_address`. If that master was just
    /// elected, it counts as the leader only once it has caught up.
    pub(super) fn leader_seen_from<'a>(&'a self, own_address: &'a str) -> Option<&'a str> {
        if self.leading {
            return Some(own_address);
        }
        self.leader
            .as_deref()
            .filter(|leader| *leader != own_address)
    }

    /// The number of seconds over which agents spread their reregistration after a leader change.
    pub(super) fn spread_seconds(&self) -> f64 {
        #[expect(clippy::cast_precision_loss, reason = "agents stay far below 2^53")]
        let n_agents = self.n_agents as f64;
        n_agents / f64::from(REREGISTRATIONS_PER_SEC)
    }
}

/// The inputs for creating the replica loop.
#[derive(Debug)]
pub(super) struct ReplicaLoopParts {
    pub(super) clock: MasterClock,
    pub(super) directory: MasterDataDir,
    pub(super) disk_state: MemberDiskState,
    pub(super) credentials: MasterCredentials,
    pub(super) election_timeout: Duration,
    /// This master may have been a member of another cluster.
    pub(super) may_have_other_cluster: bool,
}

/// The channels through which other tasks use the replica loop.
#[derive(Debug, Clone)]
pub(super) struct ReplicaHandle {
    pub(super) inbox: mpsc::Sender<ToReplica>,
    pub(super) view: watch::Receiver<LeadershipView>,
    /// The access table.
    pub(super) table: watch::Receiver<Arc<PublishedAccessTable>>,
    pub(super) lease: LeaderLease,
}

/// The state of the replica loop.
#[derive(Debug)]
pub(super) struct ReplicaLoop {
    clock: MasterClock,
    replica: RegistryReplica,
    credentials: MasterCredentials,
    /// Peers from the data directory, which the log may not list yet.
    seeds: BTreeMap<u64, String>,
    /// The peers' addresses according to the log.
    logged_addresses: BTreeMap<u64, String>,
    /// Addresses that peers have advertised since. The log may be unable to advance until a peer
    /// that moved is reached.
    advertised_addresses: BTreeMap<u64, String>,
    inbox: mpsc::Receiver<ToReplica>,
    sender: mpsc::Sender<ToReplica>,
    events: mpsc::UnboundedSender<ReplicaEvent>,
    view: watch::Sender<LeadershipView>,
    table: watch::Sender<Arc<PublishedAccessTable>>,
    /// The core's loop has been instructed to lead. Leadership is not published before that,
    /// because the first call would find no core.
    is_core_leading: bool,
    lease: LeaderLease,
    writer: Option<RaftLogWriter>,
    peers: RaftPeers,
    membership_requests: Vec<PendingMembershipRequest>,
    /// The time at which this master exits, if it was removed.
    exit_at: Option<Timestamp>,
    /// This master's leadership is not published before this time.
    quiet_until: Option<Timestamp>,
    /// The clusters whose claims on this master were ignored.
    claimed_by: Vec<String>,
    /// The leader that was asked to record this master's new address.
    announced_to: Option<String>,
    failure: Option<MasterRunError>,
}

pub(super) fn member_config(
    id: u64,
    election_timeout: Duration,
) -> allotment_raft::RaftMemberConfig {
    let (low, high) = uuid::Uuid::new_v4().as_u64_pair();
    allotment_raft::RaftMemberConfig {
        id,
        tick: election_timeout / ELECTION_TICKS,
        election_ticks: ELECTION_TICKS,
        seed: low ^ high,
        compact_bytes: COMPACT_BYTES,
        keep_bytes: KEEP_BYTES,
    }
}

/// Creates the loop and performs its initial effects.
pub(super) fn prepare(
    parts: ReplicaLoopParts,
) -> Result<
    (
        ReplicaLoop,
        ReplicaHandle,
        mpsc::UnboundedReceiver<ReplicaEvent>,
    ),
    RegistryError,
> {
    let ReplicaLoopParts {
        clock,
        directory,
        disk_state,
        credentials,
        election_timeout,
        may_have_other_cluster,
    } = parts;
    let (sender, inbox) = mpsc::channel(QUEUE_MAX);
    // Unbounded, but never longer than the number of proposals that the core's loop has in flight.
    let (events, event_receiver) = mpsc::unbounded_channel();
    let (view, watcher) = watch::channel(LeadershipView::default());
    let (table, table_watcher) = watch::channel(Arc::default());
    let config = member_config(disk_state.identity.id(), election_timeout);
    let seeds = disk_state.identity.others();
    let created = RegistryReplica::new(config, clock.now(), disk_state.recovered);
    let (replica, effects) = created.map_err(|error| RegistryError::Member { source: error })?;
    let writer = RaftLogWriter::start(directory, disk_state.store, sender.clone())
        .map_err(|source| RegistryError::Thread { source })?;
    let lease = LeaderLease::default();
    let mut created = ReplicaLoop {
        clock,
        replica,
        seeds,
        logged_addresses: BTreeMap::new(),
        advertised_addresses: BTreeMap::new(),
        peers: RaftPeers::new(credentials.clone(), sender.clone()),
        credentials,
        inbox,
        sender: sender.clone(),
        events,
        view,
        table,
        is_core_leading: false,
        lease: lease.clone(),
        writer: Some(writer),
        membership_requests: Vec::new(),
        exit_at: None,
        quiet_until: None,
        claimed_by: Vec::new(),
        announced_to: None,
        failure: None,
    };
    if may_have_other_cluster && created.is_empty_cluster() {
        created.quiet_until = Some(created.clock.now() + BOOTSTRAP_QUIET_PERIOD);
    }
    created.publish_view();
    created.perform(effects);
    created.publish_table();
    let handle = ReplicaHandle {
        inbox: sender,
        view: watcher,
        table: table_watcher,
        lease,
    };
    Ok((created, handle, event_receiver))
}

impl ReplicaLoop {
    /// Runs until it is stopped, or until the master cannot continue.
    pub(super) async fn run(mut self) -> Result<(), MasterRunError> {
        let mut batch = Vec::with_capacity(BATCH_MAX);
        loop {
            let due = self.replica.next_deadline().since(self.clock.now());
            let has_timers = self.replica.member().needs_ticks()
                || self.quiet_until.is_some()
                || self.exit_at.is_some();
            tokio::select! {
                n = self.inbox.recv_many(&mut batch, BATCH_MAX) => {
                    if n == 0 {
                        return Ok(());
                    }
                }
                () = tokio::time::sleep(due), if has_timers => {}
            }
            for message in batch.drain(..) {
                if let ToReplica::Stop(done) = message {
                    self.stop(done).await;
                    return Ok(());
                }
                self.on_message(message);
            }
            let now = self.clock.now();
            if self.replica.next_deadline() <= now {
                self.step(ReplicaInput::Raft(RaftMemberInput::Tick));
            }
            self.publish_table();
            if self.quiet_until.is_some_and(|at| at <= now) {
                self.quiet_until = None;
                self.publish_view();
            }
            if self.exit_at.is_some_and(|at| at <= now) {
                return Err(MasterRunError::Removed);
            }
            if let Some(error) = self.failure.take() {
                if matches!(error, MasterRunError::Claimed { .. }) {
                    self.undo_bootstrap().await;
                }
                return Err(error);
            }
        }
    }

    /// Publishes the access table if it has changed. Every master does so, not only the leader.
    fn publish_table(&self) {
        let store = &self.replica.registry().store;
        let entry = store.get(NAMESPACE).and_then(|space| space.get(KEY));
        let version = entry.map_or(0, |entry| entry.version);
        if self.table.borrow().version == version {
            return;
        }
        let decoded = entry.map(|entry| AccessControl::decode(entry.value.clone()));
        match decoded.transpose() {
            Ok(access) => {
                let access = access.unwrap_or_default();
                let fingerprints = access.fingerprints();
                self.table.send_replace(Arc::new(PublishedAccessTable {
                    access,
                    version,
                    fingerprints,
                }));
            }
            // The previous table stays in force, so the error grants no permissions.
            Err(error) => warn!(%error, "cannot read the permission table"),
        }
    }

    /// Whether this master is the only voter.
    fn is_sole_voter(&self) -> bool {
        let status = self.replica.member().status();
        let mut voters = status.peers.iter().filter(|peer| peer.voter);
        voters.next().is_some_and(|v| v.id == self.credentials.id) && voters.next().is_none()
    }

    /// Whether no agent and no other master has joined this master's cluster, so that it holds
    /// nothing of value.
    fn is_empty_cluster(&self) -> bool {
        self.is_sole_voter() && self.replica.registry().agents.is_empty()
    }

    /// Removes a log that was bootstrapped by mistake, so that the next start does not use it.
    async fn undo_bootstrap(&mut self) {
        let Some(writer) = self.writer.take() else {
            return;
        };
        let directory = tokio::task::spawn_blocking(|| writer.finish()).await;
        if let Some(Err(error)) = directory
            .ok()
            .flatten()
            .map(|directory| directory.discard_bootstrap())
        {
            warn!(%error, "cannot remove the log that was bootstrapped by mistake");
        }
    }

    /// Handles another running cluster that counts this master as a member: the master lost its
    /// data directory and bootstrapped a new cluster.
    ///
    /// Once agents have registered here, an operator must decide which cluster is the right one.
    fn on_claimed(&mut self, claim: MembershipClaim) {
        let local_cluster = self.credentials.cluster_id.clone();
        if self.is_empty_cluster() {
            self.failure = Some(MasterRunError::Claimed {
                ours: local_cluster,
                here: claim.address,
                theirs: claim.cluster,
                leader: claim.leader,
                masters: claim.masters,
            });
        } else if !self.claimed_by.contains(&claim.cluster) {
            warn!(
                ours = %local_cluster,
                theirs = %claim.cluster,
                masters = %claim.masters,
                "the masters of another cluster list this master as a member; stop them, or \
                 remove this master from that cluster with `allot master rm`"
            );
            self.claimed_by.push(claim.cluster);
        }
    }

    async fn stop(mut self, done: oneshot::Sender<()>) {
        if let Some(writer) = self.writer.take() {
            // A panic in the writer would already have been reported.
            let _ = tokio::task::spawn_blocking(|| writer.finish()).await;
        }
        // The receiver may have stopped waiting.
        let _ = done.send(());
    }

    fn on_message(&mut self, message: ToReplica) {
        match message {
            ToReplica::Raft(input) => self.step(ReplicaInput::Raft(input)),
            ToReplica::Propose {
                epoch,
                sequence,
                records,
            } => self.step(ReplicaInput::Propose {
                epoch,
                sequence,
                records,
            }),
            ToReplica::DiskFailed(source) => {
                self.failure = Some(MasterRunError::Log(source));
            }
            ToReplica::PeerConnected {
                from,
                address,
                answers,
            } => {
                if let Some(answers) = answers {
                    self.peers.set_response_sender(from, answers);
                }
                let Some(address) = address else {
                    return;
                };
                let previous = self.advertised_addresses.insert(from, address.clone());
                if previous.as_ref() != Some(&address) {
                    self.publish_view();
                }
            }
            ToReplica::Damaged => {
                let effects = self.replica.rewrite_store(self.clock.now());
                self.perform(effects);
            }
            ToReplica::Removed => self.failure = Some(MasterRunError::Removed),
            ToReplica::Claimed(claim) => self.on_claimed(claim),
            ToReplica::Resign => self.step(ReplicaInput::Raft(RaftMemberInput::Resign)),
            ToReplica::Join {
                id,
                address,
                answer,
            } => self.on_join(id, address, answer),
            ToReplica::Change(change, answer) => self.on_change(change, answer),
            ToReplica::Inspect(answer) => {
                // The requester may have disconnected.
                let _ = answer.send(self.overview());
            }
            ToReplica::Backup(answer) => self.on_backup(answer),
            // Handled by the caller.
            ToReplica::Stop(_) => {}
        }
    }

    fn step(&mut self, input: ReplicaInput) {
        let effects = self.replica.step(self.clock.now(), input);
        self.perform(effects);
    }

    fn perform(&mut self, effects: Vec<ReplicaEffect>) {
        for effect in effects {
            match effect {
                ReplicaEffect::Send(message) => self.peers.send(*message),
                ReplicaEffect::Write(write) => {
                    if let Some(writer) = &self.writer {
                        writer.write(write);
                    }
                }
                ReplicaEffect::Encode(registry, time) => self.encode_snapshot(*registry, time),
                ReplicaEffect::Lead {
                    epoch,
                    term,
                    registry,
                    time,
                } => {
                    info!(term, "this master is now the leader");
                    self.lease.start_epoch(epoch);
                    self.send_event(ReplicaEvent::Lead {
                        epoch,
                        term,
                        registry,
                        time: (time, self.clock.now()),
                    });
                    self.is_core_leading = true;
                    self.publish_view();
                }
                ReplicaEffect::Follow => {
                    info!("this master is no longer the leader");
                    self.lease.set(Timestamp::ZERO);
                    self.send_event(ReplicaEvent::Follow);
                    self.is_core_leading = false;
                    self.publish_view();
                }
                ReplicaEffect::Committed { epoch, sequence } => {
                    self.send_event(ReplicaEvent::Committed { epoch, sequence });
                }
                ReplicaEffect::Lease(until) => {
                    let was_expired = self.lease.is_expired(self.clock.now());
                    self.lease.set(until);
                    if was_expired {
                        self.send_event(ReplicaEvent::LeaseRenewed);
                    }
                }
                ReplicaEffect::Changed => self.publish_view(),
                ReplicaEffect::MessageRejected(reason) => {
                    warn!(%reason, "rejected a message from another master")
                }
                ReplicaEffect::Failed(error) => self.on_failed(error),
            }
        }
    }

    fn send_event(&self, event: ReplicaEvent) {
        // The core's loop ends only when the master stops.
        let _ = self.events.send(event);
    }

    fn on_failed(&mut self, error: MemberError) {
        self.failure = Some(MasterRunError::Member(error));
    }

    /// Encodes a snapshot outside the loop.
    fn encode_snapshot(&self, registry: MasterRegistry, time: Timestamp) {
        let sender = self.sender.clone();
        tokio::task::spawn_blocking(move || {
            let state = entry::encode_registry(registry, time);
            let snapshot_input = ToReplica::Raft(RaftMemberInput::SnapshotMade(state));
            // The replica loop ends only when the master stops.
            let _ = sender.blocking_send(snapshot_input);
        });
    }

    /// Publishes the current leader and membership.
    fn publish_view(&mut self) {
        let status = self.replica.member().status();
        let members = self.replica.member().members();
        let own_id = self.credentials.id;
        let mut peer_addresses: BTreeMap<u64, String> = members
            .members
            .iter()
            .filter(|(id, _)| **id != own_id)
            .map(|(id, member)| (*id, member.address.clone()))
            .collect();
        if members.members.is_empty() {
            peer_addresses.clone_from(&self.seeds);
        }
        // Drops advertised addresses that the log has changed since.
        self.advertised_addresses
            .retain(|id, _| self.logged_addresses.get(id) == peer_addresses.get(id));
        self.logged_addresses.clone_from(&peer_addresses);
        for (id, address) in &mut peer_addresses {
            if let Some(advertised) = self.advertised_addresses.get(id) {
                address.clone_from(advertised);
            }
        }
        self.peers.set_peers(&peer_addresses);
        let address_of = |id: u64| {
            if id == own_id {
                Some(self.credentials.address.clone())
            } else {
                peer_addresses.get(&id).cloned()
            }
        };
        let leader = status.leader.and_then(address_of);
        let quiet = self.quiet_until.is_some();
        let view = LeadershipView {
            leading: self.is_core_leading && self.replica.is_leading() && !quiet,
            is_sole_voter: self.is_sole_voter(),
            leader: leader.clone().filter(|_| !quiet),
            successor: status.successor().and_then(address_of),
            term: status.term,
            n_agents: self.replica.registry().agents.len(),
            removed: members.removed.clone(),
            masters: std::iter::once(&self.credentials.address)
                .chain(peer_addresses.values())
                .cloned()
                .collect(),
        };
        if self.is_core_leading {
            self.send_event(ReplicaEvent::Masters(view.masters.clone()));
        }
        if members.removed.contains(&own_id) && self.exit_at.is_none() {
            info!("this master was removed from the cluster");
            self.exit_at = Some(self.clock.now() + REMOVAL_GRACE);
        }
        self.view.send_if_modified(|old| {
            let changed = *old != view;
            *old = view;
            changed
        });
        self.announce_address(leader);
        self.resolve_membership_requests();
    }
}
