//! The loop that owns this master's replica of the registry. It handles Raft messages and the log
//! writer, and sends events to the loop that owns the core.
//!
//! It has its own thread, so that neither a long iteration of the core's loop nor many connections
//! cause a missed heartbeat or an election.

pub(super) mod frames;
mod peers;
mod requests;
mod thread;
mod writer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use allotment_raft::store::StoreError;
use allotment_raft::{Change, ChangeError, Input as RaftInput, MemberError};
use allotment_types::Timestamp;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{info, warn};

use super::RunError;
use super::access::Published;
use super::claims::Claim;
use super::clock::Clock;
use super::folder::{Folder, Home, RegistryError};
use crate::access::{Access, KEY, NAMESPACE};
use crate::core::registry::{Record, Registry};
use crate::replica::{Effect, Input, Replica, entry};
pub(super) use peers::{ADDRESS, ANSWERS, CLUSTER, Credentials, FROM, Line, SECRET, TO, connect};
use peers::{Answers, Peers};
use requests::Goal;
pub(super) use requests::{Joined, Overview};
pub(super) use thread::RaftThread;
use writer::Writer;

/// The capacity of the input queue. Senders wait when it is full.
const QUEUE_MAX: usize = 4096;
/// The maximum number of inputs processed in one batch.
const BATCH: usize = 256;
/// The election timeout in ticks. A tick is the finest useful timer resolution.
pub(crate) const ELECTION_TICKS: u32 = 12;
/// A log longer than this is replaced by a snapshot.
const COMPACT_BYTES: usize = 16 * 1024 * 1024;
/// How much of the log is kept in memory for masters that lag slightly.
const KEEP_BYTES: usize = 4 * 1024 * 1024;
/// The number of agents that can reregister per second after a leader change without delaying each
/// other.
pub(super) const RETURNS_PER_SEC: u32 = 10_000;
/// How long a removed master keeps running, so that the others learn of its removal.
const FAREWELL: Duration = Duration::from_secs(1);
/// How long a new, empty cluster waits before serving, in case another cluster claims this master
/// as its member. Such claims arrive at least every half second.
const QUIET: Duration = Duration::from_millis(1500);

/// An input of the replica loop.
#[derive(Debug)]
pub(super) enum ToReplica {
    /// An input for the Raft member.
    Raft(RaftInput),
    /// Records that the core proposes.
    Propose {
        epoch: u64,
        sequence: u64,
        records: Vec<Record>,
    },
    /// The log cannot be written.
    DiskFailed(StoreError),
    /// Another master reports that this one was removed.
    Expelled,
    /// Another cluster counts this master as its member.
    Claimed(Claim),
    /// A member opened a stream.
    Heard {
        from: u64,
        /// The address that the member advertises.
        address: Option<String>,
        /// The channel for responses to the messages of this stream.
        answers: Option<Answers>,
    },
    /// A master requests membership, or has a new address.
    Join {
        id: u64,
        address: String,
        answer: oneshot::Sender<Result<Joined, ChangeError>>,
    },
    /// An operator changes the membership.
    Change(Change, oneshot::Sender<Result<(), ChangeError>>),
    /// Requests the replica's status.
    Inspect(oneshot::Sender<Overview>),
    /// Requests a backup of the registry.
    Backup(oneshot::Sender<Vec<u8>>),
    /// Transfers leadership to another master, if one can take it.
    Resign,
    /// Stops the loop. Acknowledged when all writes are complete.
    Stop(oneshot::Sender<()>),
}

/// An event that the replica loop sends to the core's loop.
#[derive(Debug)]
pub(super) enum News {
    /// This master became the leader: create a core.
    Lead {
        epoch: u64,
        term: u64,
        registry: Box<Registry>,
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
    Lease,
}

/// The time until which this master is certain to be the leader, and the epoch of that leadership.
/// Shared with all code that must check it at any moment.
#[derive(Debug, Clone, Default)]
pub(super) struct Lease {
    epoch: Arc<AtomicU64>,
    until: Arc<AtomicU64>,
}

impl Lease {
    /// Whether the leadership with this epoch may act now. A past epoch may not, even if the master
    /// is the leader again.
    pub(super) fn is_valid(&self, epoch: u64, now: Timestamp) -> bool {
        self.epoch.load(Ordering::Acquire) == epoch
            && now.as_nanos() < self.until.load(Ordering::Acquire)
    }

    fn is_over(&self, now: Timestamp) -> bool {
        now.as_nanos() >= self.until.load(Ordering::Acquire)
    }

    fn begin(&self, epoch: u64) {
        self.epoch.store(epoch, Ordering::Release);
    }

    fn set(&self, until: Timestamp) {
        self.until.store(until.as_nanos(), Ordering::Release);
    }
}

/// The published state of the cluster: its leader and its size.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct View {
    /// This master is the leader, and its core accepts calls.
    pub(super) leading: bool,
    /// This master is the only voter.
    pub(super) alone: bool,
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

impl View {
    /// The leader as reported to clients of the master at `me`. If that master was just elected, it
    /// counts as the leader only once it has caught up.
    pub(super) fn leader_seen_from<'a>(&'a self, me: &'a str) -> Option<&'a str> {
        if self.leading {
            return Some(me);
        }
        self.leader.as_deref().filter(|leader| *leader != me)
    }

    /// The number of seconds over which agents spread their reregistration after a leader change.
    pub(super) fn spread_seconds(&self) -> f64 {
        #[expect(clippy::cast_precision_loss, reason = "agents stay far below 2^53")]
        let n_agents = self.n_agents as f64;
        n_agents / f64::from(RETURNS_PER_SEC)
    }
}

/// The inputs for creating the replica loop.
#[derive(Debug)]
pub(super) struct Parts {
    pub(super) clock: Clock,
    pub(super) folder: Folder,
    pub(super) home: Home,
    pub(super) credentials: Credentials,
    pub(super) election_timeout: Duration,
    /// This master may have been a member of another cluster.
    pub(super) beside_others: bool,
}

/// The channels through which other tasks use the replica loop.
#[derive(Debug, Clone)]
pub(super) struct Handle {
    pub(super) inbox: mpsc::Sender<ToReplica>,
    pub(super) view: watch::Receiver<View>,
    /// The access table.
    pub(super) table: watch::Receiver<Arc<Published>>,
    pub(super) lease: Lease,
}

/// The state of the replica loop.
#[derive(Debug)]
pub(super) struct ReplicaLoop {
    clock: Clock,
    replica: Replica,
    credentials: Credentials,
    /// Peers from the data directory, which the log may not list yet.
    seeds: BTreeMap<u64, String>,
    /// The peers' addresses according to the log.
    known: BTreeMap<u64, String>,
    /// Addresses that peers have advertised since. The log may be unable to advance until a peer
    /// that moved is reached.
    heard: BTreeMap<u64, String>,
    inbox: mpsc::Receiver<ToReplica>,
    sender: mpsc::Sender<ToReplica>,
    news: mpsc::UnboundedSender<News>,
    view: watch::Sender<View>,
    table: watch::Sender<Arc<Published>>,
    /// The core's loop has been instructed to lead. Leadership is not published before that,
    /// because the first call would find no core.
    leads: bool,
    lease: Lease,
    writer: Option<Writer>,
    peers: Peers,
    goals: Vec<Goal>,
    /// The time at which this master exits, if it was removed.
    farewell: Option<Timestamp>,
    /// This master's leadership is not published before this time.
    quiet_until: Option<Timestamp>,
    /// The clusters whose claims on this master were ignored.
    claimed_by: Vec<String>,
    /// The leader that was asked to record this master's new address.
    announced_to: Option<String>,
    failed: Option<RunError>,
}

/// Creates the loop and performs its initial effects.
pub(super) fn prepare(
    parts: Parts,
) -> Result<(ReplicaLoop, Handle, mpsc::UnboundedReceiver<News>), RegistryError> {
    let Parts {
        clock,
        folder,
        home,
        credentials,
        election_timeout,
        beside_others,
    } = parts;
    let (sender, inbox) = mpsc::channel(QUEUE_MAX);
    // Unbounded, but never longer than the number of proposals that the core's loop has in flight.
    let (news, hears) = mpsc::unbounded_channel();
    let (view, watcher) = watch::channel(View::default());
    let (table, table_watcher) = watch::channel(Arc::default());
    let id = home.identity.id();
    let (low, high) = uuid::Uuid::new_v4().as_u64_pair();
    let config = allotment_raft::Config {
        id,
        tick: election_timeout / ELECTION_TICKS,
        election_ticks: ELECTION_TICKS,
        seed: low ^ high,
        compact_bytes: COMPACT_BYTES,
        keep_bytes: KEEP_BYTES,
    };
    let seeds = home.identity.others();
    let made = Replica::new(config, clock.now(), home.recovered);
    let (replica, effects) = made.map_err(|error| RegistryError::Member { source: error })?;
    let writer = Writer::start(folder, home.store, sender.clone())
        .map_err(|source| RegistryError::Thread { source })?;
    let lease = Lease::default();
    let mut made = ReplicaLoop {
        clock,
        replica,
        seeds,
        known: BTreeMap::new(),
        heard: BTreeMap::new(),
        peers: Peers::new(credentials.clone(), sender.clone()),
        credentials,
        inbox,
        sender: sender.clone(),
        news,
        view,
        table,
        leads: false,
        lease: lease.clone(),
        writer: Some(writer),
        goals: Vec::new(),
        farewell: None,
        quiet_until: None,
        claimed_by: Vec::new(),
        announced_to: None,
        failed: None,
    };
    if beside_others && made.is_young() {
        made.quiet_until = Some(made.clock.now() + QUIET);
    }
    made.on_changed();
    made.perform(effects);
    made.publish_table();
    let handle = Handle {
        inbox: sender,
        view: watcher,
        table: table_watcher,
        lease,
    };
    Ok((made, handle, hears))
}

impl ReplicaLoop {
    /// Runs until it is stopped, or until the master cannot continue.
    pub(super) async fn run(mut self) -> Result<(), RunError> {
        let mut batch = Vec::with_capacity(BATCH);
        loop {
            let due = self.replica.next_deadline().since(self.clock.now());
            tokio::select! {
                n = self.inbox.recv_many(&mut batch, BATCH) => {
                    if n == 0 {
                        return Ok(());
                    }
                }
                () = tokio::time::sleep(due) => {}
            }
            for message in batch.drain(..) {
                if let ToReplica::Stop(done) = message {
                    self.stop(done).await;
                    return Ok(());
                }
                self.take_in(message);
            }
            let now = self.clock.now();
            if self.replica.next_deadline() <= now {
                self.step(Input::Raft(RaftInput::Tick));
            }
            self.publish_table();
            if self.quiet_until.is_some_and(|at| at <= now) {
                self.quiet_until = None;
                self.on_changed();
            }
            if self.farewell.is_some_and(|at| at <= now) {
                return Err(RunError::Removed);
            }
            if let Some(error) = self.failed.take() {
                if matches!(error, RunError::Claimed { .. }) {
                    self.unbegin().await;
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
        let read = entry.map(|entry| Access::decode(entry.value.clone()));
        match read.transpose() {
            Ok(access) => {
                let access = access.unwrap_or_default();
                let fingerprints = access.fingerprints();
                self.table.send_replace(Arc::new(Published {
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
    fn is_alone(&self) -> bool {
        let standing = self.replica.member().standing();
        let mut voters = standing.peers.iter().filter(|peer| peer.voter);
        voters.next().is_some_and(|v| v.id == self.credentials.id) && voters.next().is_none()
    }

    /// Whether no agent and no other master has joined this master's cluster, so that it holds
    /// nothing of value.
    fn is_young(&self) -> bool {
        self.is_alone() && self.replica.registry().agents.is_empty()
    }

    /// Removes a log that was bootstrapped by mistake, so that the next start does not use it.
    async fn unbegin(&mut self) {
        let Some(writer) = self.writer.take() else {
            return;
        };
        let folder = tokio::task::spawn_blocking(|| writer.finish()).await;
        if let Some(Err(error)) = folder.ok().flatten().map(|folder| folder.unbegin()) {
            warn!(%error, "cannot remove the log that was bootstrapped by mistake");
        }
    }

    /// Handles another running cluster that counts this master as a member: the master lost its
    /// data directory and bootstrapped a new cluster.
    ///
    /// Once agents have registered here, an operator must decide which cluster is the right one.
    fn on_claimed(&mut self, claim: Claim) {
        let ours = self.credentials.cluster_id.clone();
        if self.is_young() {
            self.failed = Some(RunError::Claimed {
                ours,
                here: claim.here,
                theirs: claim.cluster,
                leader: claim.leader,
                masters: claim.masters,
            });
        } else if !self.claimed_by.contains(&claim.cluster) {
            warn!(
                %ours,
                theirs = %claim.cluster,
                masters = %claim.masters,
                "the masters of another cluster list this master as a member; stop them, or \
                 remove this master from that cluster with `allot master remove`"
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

    fn take_in(&mut self, message: ToReplica) {
        match message {
            ToReplica::Raft(input) => self.step(Input::Raft(input)),
            ToReplica::Propose {
                epoch,
                sequence,
                records,
            } => self.step(Input::Propose {
                epoch,
                sequence,
                records,
            }),
            ToReplica::DiskFailed(source) => {
                self.failed = Some(RunError::Log(source));
            }
            ToReplica::Heard {
                from,
                address,
                answers,
            } => {
                if let Some(answers) = answers {
                    self.peers.answer_by(from, answers);
                }
                let Some(address) = address else {
                    return;
                };
                let news = self.heard.insert(from, address.clone());
                if news.as_ref() != Some(&address) {
                    self.on_changed();
                }
            }
            ToReplica::Expelled => self.failed = Some(RunError::Removed),
            ToReplica::Claimed(claim) => self.on_claimed(claim),
            ToReplica::Resign => self.step(Input::Raft(RaftInput::Resign)),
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

    fn step(&mut self, input: Input) {
        let effects = self.replica.step(self.clock.now(), input);
        self.perform(effects);
    }

    fn perform(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send(message) => self.peers.send(*message),
                Effect::Write(write) => {
                    if let Some(writer) = &self.writer {
                        writer.write(write);
                    }
                }
                Effect::Encode(registry, time) => self.encode(*registry, time),
                Effect::Lead {
                    epoch,
                    term,
                    registry,
                    time,
                } => {
                    info!(term, "this master is now the leader");
                    self.lease.begin(epoch);
                    self.tell(News::Lead {
                        epoch,
                        term,
                        registry,
                        time: (time, self.clock.now()),
                    });
                    self.leads = true;
                    self.on_changed();
                }
                Effect::Follow => {
                    info!("this master is no longer the leader");
                    self.lease.set(Timestamp::ZERO);
                    self.tell(News::Follow);
                    self.leads = false;
                    self.on_changed();
                }
                Effect::Committed { epoch, sequence } => {
                    self.tell(News::Committed { epoch, sequence });
                }
                Effect::Lease(until) => {
                    let was_over = self.lease.is_over(self.clock.now());
                    self.lease.set(until);
                    if was_over {
                        self.tell(News::Lease);
                    }
                }
                Effect::Changed => self.on_changed(),
                Effect::Refused(reason) => warn!(%reason, "rejected a message from another master"),
                Effect::Failed(error) => self.on_failed(error),
            }
        }
    }

    fn tell(&self, news: News) {
        // The core's loop ends only when the master stops.
        let _ = self.news.send(news);
    }

    fn on_failed(&mut self, error: MemberError) {
        self.failed = Some(RunError::Member(error));
    }

    /// Encodes a snapshot outside the loop.
    fn encode(&self, registry: Registry, time: Timestamp) {
        let sender = self.sender.clone();
        tokio::task::spawn_blocking(move || {
            let state = entry::encode_registry(registry, time);
            let made = ToReplica::Raft(RaftInput::SnapshotMade(state));
            // The replica loop ends only when the master stops.
            let _ = sender.blocking_send(made);
        });
    }

    /// Publishes the current leader and membership.
    fn on_changed(&mut self) {
        let standing = self.replica.member().standing();
        let members = self.replica.member().members();
        let me = self.credentials.id;
        let mut others: BTreeMap<u64, String> = members
            .members
            .iter()
            .filter(|(id, _)| **id != me)
            .map(|(id, member)| (*id, member.address.clone()))
            .collect();
        if members.members.is_empty() {
            others.clone_from(&self.seeds);
        }
        // Drops advertised addresses that the log has changed since.
        self.heard
            .retain(|id, _| self.known.get(id) == others.get(id));
        self.known.clone_from(&others);
        for (id, address) in &mut others {
            if let Some(heard) = self.heard.get(id) {
                address.clone_from(heard);
            }
        }
        self.peers.set(&others);
        let address_of = |id: u64| {
            if id == me {
                Some(self.credentials.address.clone())
            } else {
                others.get(&id).cloned()
            }
        };
        let leader = standing.leader.and_then(address_of);
        let quiet = self.quiet_until.is_some();
        let view = View {
            leading: self.leads && self.replica.is_leading() && !quiet,
            alone: self.is_alone(),
            leader: leader.clone().filter(|_| !quiet),
            successor: standing.successor().and_then(address_of),
            term: standing.term,
            n_agents: self.replica.registry().agents.len(),
            removed: members.removed.clone(),
            masters: std::iter::once(&self.credentials.address)
                .chain(others.values())
                .cloned()
                .collect(),
        };
        if self.leads {
            self.tell(News::Masters(view.masters.clone()));
        }
        if members.removed.contains(&me) && self.farewell.is_none() {
            info!("this master was removed from the cluster");
            self.farewell = Some(self.clock.now() + FAREWELL);
        }
        self.view.send_if_modified(|old| {
            let changed = *old != view;
            *old = view;
            changed
        });
        self.announce_address(leader);
        self.settle_goals();
    }
}
