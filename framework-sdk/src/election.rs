//! Leader election among the processes of a framework.
//!
//! Each process runs an [`Election`] on one key of the masters' store. The process that creates the
//! key is the leader, and renews the key's lease. The others watch until the key is deleted. The
//! key's value holds the leader's address, so they also know the leader.
//!
//! **This provides only liveness.** A process that stalls for longer than its lease may continue
//! briefly before it notices that it is no longer the leader. Fence any action that two processes
//! must not both perform where it takes effect: with the version of a key that every commit to the
//! store expects, with the master's single subscription per framework id, or with a database lock.

mod process;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use allotment_proto::allot;
use allotment_types::ExponentialBackoff;
use allotment_types::Timestamp;
use bytes::Bytes;
use prost::Message as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tracing::{debug, warn};

use crate::clock::SdkClock;
use crate::store::{Expected, Store, StoreError, StoreKeyEntry, StoreOp, WatchEvent};

/// The delays between attempts to reach a master.
const RETRY: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// How often a leader on the same machine is checked, so that its death is detected long before its
/// lease expires.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a process that stepped down waits before it competes again, so that others can win.
const STEP_DOWN_PAUSE: Duration = Duration::from_secs(1);
/// The timeout for deleting the key. After it, the key is left to expire with its lease.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often an [`ElectionVeto`] is asked.
const VETO_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the reason why this process must not lead now. It must not block.
pub(crate) type ElectionVeto = Arc<dyn Fn() -> Option<String> + Send + Sync>;

/// How long a call waits for a master at least, however short the lease is.
const CALL_TIMEOUT_MIN: Duration = Duration::from_secs(3);

/// The shortest and the longest leader lease.
const LEASE_MIN: Duration = Duration::from_millis(500);
const LEASE_MAX: Duration = Duration::from_secs(3600);

/// A lease too short to renew, or too long to be of use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "leader_lease is {} ms but must be between {} and {} ms: the lease is renewed three times \
     per period, and there is no leader for that long when a machine fails",
    lease.as_millis(), LEASE_MIN.as_millis(), LEASE_MAX.as_millis()
)]
pub struct LeaseError {
    lease: Duration,
}

/// Checks whether a lease is valid for an election. Use it to validate settings in advance.
///
/// # Errors
/// [`LeaseError`], which states the valid range.
pub fn check_lease(lease: Duration) -> Result<(), LeaseError> {
    if (LEASE_MIN..=LEASE_MAX).contains(&lease) {
        Ok(())
    } else {
        Err(LeaseError { lease })
    }
}

/// The former name of [`ElectionConfig`].
pub use self::ElectionConfig as Terms;

/// The settings of one process in an [`Election`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ElectionConfig {
    /// The store key that holds the leader's lease. All candidates use the same key.
    pub key: String,
    /// How long a leader keeps its lease without renewing it. This bounds the time without a
    /// leader after a machine fails. 10 s outlast a master failover.
    pub lease: Duration,
    /// The URL of this process, which standbys get while it leads.
    pub url: String,
    /// Takes the lease from its holder at once. Set it only if something else, such as a lock,
    /// guarantees that no other candidate runs.
    pub alone: bool,
}

/// The process that is the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// Its URL, `http://host:port`.
    pub url: String,
    /// Identifies one run of one process.
    pub process: String,
}

/// The former name of [`LeaderState`].
pub use self::LeaderState as Standing;

/// The state of an [`Election`], as this process sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaderState {
    /// No leader is known, for the given reason. This is also the state after losing leadership.
    Unknown(String),
    /// Another process is the leader.
    Follows(Candidate),
    /// This process is the leader.
    Leads,
}

enum ElectionCommand {
    /// Steps down. The response is whether this process was the leader.
    Abdicate(oneshot::Sender<bool>),
    /// Leaves the election.
    Leave(oneshot::Sender<()>),
}

/// One process' participation in an election. It competes until it leaves or is dropped.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use allotment_framework_sdk::{Election, LeaderState, Store, ElectionConfig};
///
/// let store = Store::new(&["127.0.0.1:5050".to_owned()], "counter")?;
/// let mut election = Election::start(store, ElectionConfig {
///     key: "leader".to_owned(),
///     lease: Duration::from_secs(10),
///     url: "http://127.0.0.1:7000".to_owned(),
///     alone: false,
/// });
/// loop {
///     match election.changed().await {
///         LeaderState::Leads => println!("begin to count"),
///         LeaderState::Follows(leader) => println!("{} counts", leader.url),
///         LeaderState::Unknown(reason) => println!("stop: {reason}"),
///     }
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Election {
    leader_state: watch::Receiver<LeaderState>,
    is_stuck: Arc<AtomicBool>,
    commands: mpsc::Sender<ElectionCommand>,
    task: JoinHandle<()>,
}

impl Election {
    /// Starts competing for a key of `store`.
    pub fn start(store: Store, config: ElectionConfig) -> Self {
        Self::start_with_veto(store, config, None)
    }

    /// While `veto` gives a reason, this process gives up its lease and only follows.
    pub(crate) fn start_with_veto(
        store: Store,
        config: ElectionConfig,
        veto: Option<ElectionVeto>,
    ) -> Self {
        let unknown = LeaderState::Unknown("the masters have not been contacted yet".to_owned());
        let (publish, state) = watch::channel(unknown);
        let (commands, received) = mpsc::channel(1);
        let local_candidate = process::local_candidate(config.url.clone());
        let election_task = ElectionTask {
            // The lease then survives the loss of the leading master's machine.
            store: store.with_call_timeout((config.lease / 3).max(CALL_TIMEOUT_MIN)),
            value: local_candidate.encode_to_vec().into(),
            local_candidate,
            config,
            clock: SdkClock::start(),
            state: publish,
            is_stuck: Arc::default(),
            veto,
        };
        Self {
            leader_state: state,
            is_stuck: Arc::clone(&election_task.is_stuck),
            commands,
            task: tokio::spawn(election_task.run(received)),
        }
    }

    /// This process' current view of the election. *Standing* is the former name of `LeaderState`.
    pub fn standing(&self) -> LeaderState {
        self.leader_state.borrow().clone()
    }

    /// Whether the latest attempt to lead failed in a way that only an operator can repair: a
    /// missing permission, a full store or an invalid leader record. [`LeaderState::Unknown`] has
    /// the reason.
    pub fn is_stuck(&self) -> bool {
        self.is_stuck.load(Ordering::Relaxed)
    }

    /// Whether this process leads now.
    pub fn leads(&self) -> bool {
        *self.leader_state.borrow() == LeaderState::Leads
    }

    /// Waits until the state differs from that at the last call, and returns it.
    pub async fn changed(&mut self) -> LeaderState {
        if self.leader_state.changed().await.is_err() {
            return std::future::pending().await;
        }
        self.leader_state.borrow_and_update().clone()
    }

    /// Waits until this process is not the leader, and returns the reason. Returns immediately if
    /// it is not the leader now.
    pub async fn lost(&mut self) -> String {
        match self
            .leader_state
            .wait_for(|s| *s != LeaderState::Leads)
            .await
        {
            Ok(state) => match &*state {
                LeaderState::Unknown(reason) => reason.clone(),
                LeaderState::Follows(leader) => {
                    format!("the process at {} is now the leader", leader.url)
                }
                LeaderState::Leads => String::new(),
            },
            Err(_) => "the election has stopped".to_owned(),
        }
    }

    /// Waits until another process is the leader, and returns it. Returns immediately if one
    /// already is.
    pub async fn follows(&mut self) -> Candidate {
        let follows = |s: &LeaderState| matches!(s, LeaderState::Follows(_));
        let leader = match self.leader_state.wait_for(follows).await.as_deref() {
            Ok(LeaderState::Follows(leader)) => Some(leader.clone()),
            Ok(_) | Err(_) => None,
        };
        match leader {
            Some(leader) => leader,
            None => std::future::pending().await,
        }
    }

    /// Steps down immediately, gives others time to win, and then competes again. Returns false if
    /// this process was not the leader.
    pub async fn abdicate(&self) -> bool {
        let (done, answer) = oneshot::channel();
        let sent = self.commands.send(ElectionCommand::Abdicate(done)).await;
        sent.is_ok() && answer.await.unwrap_or(false)
    }

    /// Gives up any leadership immediately and leaves the election.
    pub async fn leave(self) {
        let (done, answer) = oneshot::channel();
        if self
            .commands
            .send(ElectionCommand::Leave(done))
            .await
            .is_ok()
        {
            let _ = answer.await;
        }
    }
}

impl Drop for Election {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The lease on the key that this process wrote.
struct HeldLease {
    version: u64,
    /// The time at which this process stops leading, regardless of the masters' state.
    until: Timestamp,
    /// When the lease is to be renewed.
    renew_at: Timestamp,
}

/// The outcome of one attempt to become the leader.
enum ElectionAttempt {
    Won(HeldLease),
    /// Another process is the leader.
    HeldByOther(allot::Candidate),
    /// Another process was faster, or a response was lost: read the key again.
    Retry,
    /// No master answered, or one rejected the attempt.
    Failed(StoreError),
    /// The key's value is not a candidate record.
    InvalidRecord,
    /// The key is free, but this process must not take it, for this reason.
    Vetoed(String),
}

/// The reason why this process is no longer the leader.
enum LeadershipEnd {
    Lost(String),
    Abdicated,
    Left(oneshot::Sender<()>),
}

struct ElectionTask {
    store: Store,
    config: ElectionConfig,
    local_candidate: allot::Candidate,
    value: Bytes,
    clock: SdkClock,
    state: watch::Sender<LeaderState>,
    is_stuck: Arc<AtomicBool>,
    veto: Option<ElectionVeto>,
}

type ElectionCommands = mpsc::Receiver<ElectionCommand>;
/// The sender that confirms a request to leave. `None` if the election was dropped.
type LeaveConfirmation = Option<oneshot::Sender<()>>;

impl ElectionTask {
    async fn run(self, mut commands: ElectionCommands) {
        loop {
            let held_lease = match self.compete(&mut commands).await {
                Ok(held_lease) => held_lease,
                Err(done) => {
                    self.release_key().await;
                    let _ = done.map(|done| done.send(()));
                    return;
                }
            };
            match self.lead(held_lease, &mut commands).await {
                LeadershipEnd::Lost(reason) => {
                    warn!(reason, "leadership lost");
                    self.state.send_replace(LeaderState::Unknown(reason));
                }
                LeadershipEnd::Abdicated => {
                    if let Err(done) = pause(STEP_DOWN_PAUSE, &mut commands).await {
                        let _ = done.map(|done| done.send(()));
                        return;
                    }
                }
                LeadershipEnd::Left(done) => {
                    self.release_key().await;
                    let _ = done.send(());
                    return;
                }
            }
        }
    }

    /// Competes until this process is the leader or must leave.
    async fn compete(
        &self,
        commands: &mut ElectionCommands,
    ) -> Result<HeldLease, LeaveConfirmation> {
        let mut retry = RETRY.first;
        loop {
            let attempt = tokio::select! {
                attempt = self.attempt() => attempt,
                command = wait_for_leave(commands) => return Err(command),
            };
            let is_stuck = match &attempt {
                ElectionAttempt::Failed(error) => !error.is_temporary(),
                ElectionAttempt::InvalidRecord => true,
                ElectionAttempt::Won(_)
                | ElectionAttempt::HeldByOther(_)
                | ElectionAttempt::Retry
                | ElectionAttempt::Vetoed(_) => false,
            };
            self.is_stuck.store(is_stuck, Ordering::Relaxed);
            match attempt {
                ElectionAttempt::Won(held_lease) => return Ok(held_lease),
                ElectionAttempt::Retry => {}
                ElectionAttempt::Vetoed(reason) => {
                    self.publish(LeaderState::Unknown(reason));
                    self.release_key().await;
                    pause(VETO_INTERVAL, commands).await?;
                }
                ElectionAttempt::HeldByOther(leader) => {
                    retry = RETRY.first;
                    self.follow(&leader);
                    let problem = tokio::select! {
                        problem = self.wait_for_leader_loss(&leader) => problem,
                        command = wait_for_leave(commands) => return Err(command),
                    };
                    if let Some(problem) = problem {
                        debug!(problem, "restarting the watch on the leader key");
                        pause(retry, commands).await?;
                    }
                }
                ElectionAttempt::Failed(error) => {
                    // The last known leader is probably still the leader.
                    if !matches!(*self.state.borrow(), LeaderState::Follows(_)) {
                        self.publish(LeaderState::Unknown(error.to_string()));
                    }
                    pause(retry, commands).await?;
                    retry = RETRY.after(retry);
                }
                ElectionAttempt::InvalidRecord => {
                    let (namespace, key) = (self.store.namespace(), &self.config.key);
                    self.publish(LeaderState::Unknown(format!(
                        "the key {key:?} in the masters' store is not a valid leader record; \
                         delete it with `allot store rm {namespace} {key}`"
                    )));
                    pause(RETRY.max, commands).await?;
                }
            }
        }
    }

    fn follow(&self, leader: &allot::Candidate) {
        self.publish(LeaderState::Follows(Candidate {
            url: leader.url.clone(),
            process: leader.process.clone(),
        }));
    }

    fn publish(&self, new: LeaderState) {
        self.state.send_if_modified(|state| {
            let is_changed = *state != new;
            if is_changed {
                *state = new;
            }
            is_changed
        });
    }

    fn is_own(&self, entry: &StoreKeyEntry) -> bool {
        allot::Candidate::decode(&*entry.value)
            .is_ok_and(|candidate| candidate.process == self.local_candidate.process)
    }

    async fn read_leader_key(&self) -> Result<Option<StoreKeyEntry>, StoreError> {
        let entries = self.store.list(&self.config.key).await?;
        Ok(entries.into_iter().find(|e| e.key == self.config.key))
    }

    async fn attempt(&self) -> ElectionAttempt {
        let leader_entry = match self.read_leader_key().await {
            Ok(leader_entry) => leader_entry,
            Err(error) => return ElectionAttempt::Failed(error),
        };
        let expected = match leader_entry {
            None => Expected::Absent,
            Some(entry) if self.config.alone || self.is_own(&entry) => {
                Expected::Version(entry.version)
            }
            Some(entry) => match decode_candidate(&entry) {
                Some(other) if process::is_dead(&self.local_candidate, &other) => {
                    Expected::Version(entry.version)
                }
                Some(other) => return ElectionAttempt::HeldByOther(other),
                None => return ElectionAttempt::InvalidRecord,
            },
        };
        if let Some(reason) = self.veto.as_ref().and_then(|veto| veto()) {
            return ElectionAttempt::Vetoed(reason);
        }
        match self.write_lease(expected).await {
            Ok(held_lease) => ElectionAttempt::Won(held_lease),
            Err(StoreError::Conflict { .. }) => ElectionAttempt::Retry,
            Err(error) => ElectionAttempt::Failed(error),
        }
    }

    /// Writes the key. The lease counts from before the request, and is shortened by a tenth for
    /// clock drift.
    async fn write_lease(&self, expected: Expected) -> Result<HeldLease, StoreError> {
        let requested_at = self.clock.now();
        let op = StoreOp::put(self.config.key.as_str(), self.value.clone())
            .expecting(expected)
            .leased(self.config.lease);
        let version = self.store.commit(&[op]).await?;
        Ok(HeldLease {
            version,
            until: requested_at + self.config.lease * 9 / 10,
            renew_at: requested_at + self.config.lease / 3,
        })
    }

    /// Returns once `leader` is no longer the leader, or with an error message if the watch fails.
    async fn wait_for_leader_loss(&self, leader: &allot::Candidate) -> Option<String> {
        let mut watch = match self.store.watch(&self.config.key).await {
            Ok(watch) => watch,
            Err(error) => return Some(error.to_string()),
        };
        let is_on_same_machine = process::shares_pid_space(&self.local_candidate, leader);
        let (mut has_seen_key, mut caught_up) = (false, false);
        loop {
            let event = tokio::select! {
                event = watch.next() => event,
                () = tokio::time::sleep(LIVENESS_CHECK_INTERVAL), if is_on_same_machine => {
                    if process::is_dead(&self.local_candidate, leader) {
                        return None;
                    }
                    continue;
                }
            };
            match event {
                Err(error) => {
                    self.store.disconnect().await;
                    return Some(error.to_string());
                }
                Ok(WatchEvent::Put(entry)) if entry.key == self.config.key => {
                    has_seen_key = true;
                    if decode_candidate(&entry)
                        .is_none_or(|current| current.process != leader.process)
                    {
                        return None;
                    }
                }
                Ok(WatchEvent::Deleted { key, .. }) if key == self.config.key => return None,
                Ok(WatchEvent::Put(_) | WatchEvent::Deleted { .. }) => {}
                Ok(WatchEvent::CaughtUp) => caught_up = true,
            }
            if caught_up && !has_seen_key {
                return None;
            }
        }
    }

    /// Leads until the lease cannot be renewed in time or this process steps down.
    async fn lead(
        &self,
        mut held_lease: HeldLease,
        commands: &mut ElectionCommands,
    ) -> LeadershipEnd {
        let mut problem = "the masters responded too late".to_owned();
        // A response that took as long as the lease grants no leadership.
        if self.clock.now() < held_lease.until {
            self.state.send_replace(LeaderState::Leads);
        }
        let mut vetoed = std::pin::pin!(self.wait_for_veto());
        loop {
            let renewed = tokio::select! {
                biased;
                reason = &mut vetoed => return LeadershipEnd::Lost(reason),
                () = tokio::time::sleep_until(self.clock.instant(held_lease.until)) => {
                    return LeadershipEnd::Lost(format!("the lease could not be renewed in time: {problem}"));
                }
                Some(command) = commands.recv() => match command {
                    ElectionCommand::Abdicate(done) => {
                        let reason = "this process stepped down".to_owned();
                        self.state.send_replace(LeaderState::Unknown(reason));
                        self.release_key().await;
                        let _ = done.send(true);
                        return LeadershipEnd::Abdicated;
                    }
                    ElectionCommand::Leave(done) => return LeadershipEnd::Left(done),
                },
                renewed = self.renew(&held_lease) => renewed,
            };
            match renewed {
                Ok(new) => held_lease = new,
                Err(StoreError::Conflict { .. }) => {
                    match self.after_conflict(&mut held_lease).await {
                        Ok(()) => {}
                        Err(reason) => return LeadershipEnd::Lost(reason),
                    }
                }
                Err(error) => {
                    debug!(%error, "the lease was not renewed");
                    problem = error.to_string();
                    held_lease.renew_at = self.clock.now() + RETRY.first;
                }
            }
        }
    }

    async fn wait_for_veto(&self) -> String {
        while let Some(veto) = &self.veto {
            tokio::time::sleep(VETO_INTERVAL).await;
            if let Some(reason) = veto() {
                return reason;
            }
        }
        std::future::pending().await
    }

    async fn renew(&self, held_lease: &HeldLease) -> Result<HeldLease, StoreError> {
        tokio::time::sleep_until(self.clock.instant(held_lease.renew_at)).await;
        self.write_lease(Expected::Version(held_lease.version))
            .await
    }

    /// Handles an unexpected version of the key: either this process wrote it and missed the
    /// response, or it lost the key.
    async fn after_conflict(&self, held_lease: &mut HeldLease) -> Result<(), String> {
        let remaining = held_lease.until.since(self.clock.now());
        let leader_entry = tokio::time::timeout(remaining, self.read_leader_key()).await;
        match leader_entry {
            // The start time of the unconfirmed write is unknown, so the expiry stays unchanged.
            Ok(Ok(Some(entry))) if self.is_own(&entry) => held_lease.version = entry.version,
            Ok(Ok(Some(_))) => return Err("another process is now the leader".to_owned()),
            Ok(Ok(None)) => return Err("the lease expired on the masters".to_owned()),
            Ok(Err(_)) | Err(_) => {}
        }
        held_lease.renew_at = self.clock.now() + RETRY.first;
        Ok(())
    }

    /// Deletes the key if this process holds it. On failure, the key is left to expire with its
    /// lease.
    async fn release_key(&self) {
        let release = async {
            loop {
                let version = match self.read_leader_key().await {
                    Ok(Some(entry)) if self.is_own(&entry) => entry.version,
                    Ok(_) => return,
                    Err(error) => {
                        debug!(%error, "leadership ends when the lease expires");
                        return;
                    }
                };
                let op = StoreOp::delete(self.config.key.as_str());
                let op = op.expecting(Expected::Version(version));
                match self.store.commit(&[op]).await {
                    Err(StoreError::Conflict { .. }) => {}
                    Ok(_) | Err(_) => return,
                }
            }
        };
        if tokio::time::timeout(RELEASE_TIMEOUT, release)
            .await
            .is_err()
        {
            debug!("no master responded; leadership ends when the lease expires");
        }
    }
}

/// Decodes a leader record. It must name a process, because Protobuf also accepts an empty value
/// and some plain text.
fn decode_candidate(entry: &StoreKeyEntry) -> Option<allot::Candidate> {
    let candidate = allot::Candidate::decode(&*entry.value).ok();
    candidate.filter(|candidate| !candidate.process.is_empty())
}

/// Sleeps, unless a command to leave arrives first.
async fn pause(pause: Duration, commands: &mut ElectionCommands) -> Result<(), LeaveConfirmation> {
    tokio::select! {
        () = tokio::time::sleep(pause) => Ok(()),
        command = wait_for_leave(commands) => Err(command),
    }
}

/// Waits for a command to leave. Commands to step down fail, because this process is not the
/// leader.
async fn wait_for_leave(commands: &mut ElectionCommands) -> LeaveConfirmation {
    loop {
        match commands.recv().await? {
            ElectionCommand::Abdicate(done) => {
                let _ = done.send(false);
            }
            ElectionCommand::Leave(done) => return Some(done),
        }
    }
}
