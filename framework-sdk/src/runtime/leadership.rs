//! The lifecycle of a process between standby and leader.
//!
//! A term starts by taking over the storage and loading the core. It ends by dropping both, at any
//! point: no response was sent for anything that was not durable.

use std::sync::Arc;
use std::time::Duration;

use allotment_types::ExponentialBackoff;
use anyhow::Context as _;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::driver::{LeaderTermEnd, RuntimeDriver};
use super::election_thread::ElectionThread;
use super::framework::{Framework, Start};
use super::handle::{Handle, RuntimeMessage};
use super::process::{Leader, Process, Status};
use super::replication::{ReplicatedDirectory, ReplicationTerm, TermRefusal};
use super::running::stop_requested;
use super::service::{Service, Term};
use super::storage::{Storage, StorageContext, StorageError, exceeded_limit};
use crate::clock::wall_clock;
use crate::election::ElectionVeto;
use crate::{Election, ElectionConfig, LeaderState, default_role};

/// How long a process with a locked storage waits for the election before the lock alone decides.
const ELECTION_RESULT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a lock that another process holds is tried.
const LOCK_RETRY: Duration = Duration::from_millis(200);
/// How long a process with a locked storage waits after it stepped down, so that others can take
/// over.
const LOCK_STEP_DOWN_PAUSE: Duration = Duration::from_secs(1);
/// The first and the longest pause before the state is loaded again after it could not be written.
const RELOAD: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// After a term has lasted this long, an earlier write failure counts as resolved.
const STABLE_AFTER: Duration = Duration::from_secs(5);

type LocationOf<S> = <<S as Service>::Storage as Storage>::Location;

/// Leads when elected and stands by otherwise, until it is stopped.
///
/// # Errors
/// The reason why no process of this framework can continue.
pub(super) async fn run<S: Service>(
    process: &Arc<Process<S>>,
    location: &LocationOf<S>,
    stop: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let config = &process.config;
    let (key, mut replication) = match process.service.directory() {
        None => (config.election_key.clone(), JoinSet::new()),
        Some(directory) => {
            let on_wait = |reason: &str| process.set_blocked(reason);
            tokio::select! {
                started = directory.start((config, &process.url), &process.store, &on_wait) => started?,
                () = stop_requested(stop.clone()) => return Ok(()),
            }
        }
    };
    let election_config = ElectionConfig {
        key,
        lease: config.leader_lease,
        url: process.url.clone(),
        alone: config.alone,
    };
    let directory = process.service.directory().cloned();
    let veto = directory.map(|it| Arc::new(move || it.abandon_if_sick()) as ElectionVeto);
    // Only a replicated directory holds enough state for one step to outlast the lease.
    let (_thread, mut election) = if process.service.directory().is_some() && !config.alone {
        let started = ElectionThread::start(&process.store, election_config, veto);
        let (thread, election) = started.context("cannot start the election's thread")?;
        (Some(thread), election)
    } else {
        (
            None,
            Election::start_with_veto(process.store.clone(), election_config, veto),
        )
    };
    let result = tokio::select! {
        result = participate(process, location, &mut election, &stop) => result,
        Some(failed) = replication.join_next() => Err(failed.map_or_else(Into::into, Into::into)),
    };
    election.leave().await;
    result
}

/// Whether the storage's lock alone excludes other processes. It does not exclude other replicas.
fn is_exclusive<S: Service>(process: &Process<S>) -> bool {
    let directory = process.service.directory();
    S::Storage::IS_LOCKED && !directory.is_some_and(ReplicatedDirectory::has_peers)
}

/// Follows the election: runs a term whenever this process may lead, and decides when to retry
/// after the term ends.
async fn participate<S: Service>(
    process: &Arc<Process<S>>,
    location: &LocationOf<S>,
    election: &mut Election,
    stop: &watch::Receiver<bool>,
) -> anyhow::Result<()> {
    // A standby must not touch a locked storage, so it first waits for the election's result.
    let mut retry = S::Storage::IS_LOCKED.then_some(ELECTION_RESULT_TIMEOUT);
    // Why this replica last left the election to others.
    let mut yielded: Option<String> = None;
    let (mut is_unwritable, mut reload_pause) = (false, RELOAD.first);
    loop {
        tokio::select! {
            _ = election.changed() => {}
            () = tokio::time::sleep(retry.unwrap_or_default()), if retry.is_some() => {}
            () = stop_requested(stop.clone()) => return Ok(()),
        }
        retry = None;
        match election.standing() {
            LeaderState::Follows(leader) => {
                yielded = None;
                if !S::Storage::IS_LOCKED {
                    learn_role(process).await;
                }
                process.set_obstacle(None);
                process.set_status(Status::Standby(leader.url));
            }
            LeaderState::Unknown(reason) if !is_exclusive(process) => {
                process.set_obstacle(election.is_stuck().then(|| reason.clone()));
                process.set_blocked(yielded.as_ref().unwrap_or(&reason));
                (is_unwritable, reload_pause) = (false, RELOAD.first);
            }
            LeaderState::Leads | LeaderState::Unknown(_) => {
                if !std::mem::take(&mut is_unwritable) {
                    process.set_obstacle(None);
                }
                let end = lead(process, location, election, stop).await;
                yielded = None;
                if let Some(directory) = process.service.directory() {
                    directory.check_not_rescued().await?;
                }
                // Another replica takes over after an error that a sick disk explains.
                let sickness = (process.service.directory()).and_then(|it| it.abandon_if_sick());
                let end = match (end, sickness) {
                    (Err(error) | Ok(LeaderTermEnd::Failed(error)), Some(reason)) => {
                        warn!(error = format!("{error:#}"), "the term has ended");
                        Ok(LeaderTermEnd::Yielded(reason))
                    }
                    (end, _) => end,
                };
                let end = end.or_else(|error| {
                    exceeded_limit(&error)
                        .map(LeaderTermEnd::Unwritable)
                        .ok_or(error)
                });
                let reply = match end? {
                    // This process stays elected: a standby would fail in the same way.
                    LeaderTermEnd::RequestRejected(error) => {
                        warn!(%error, "a request does not fit the store; loading the state again");
                        retry = Some(Duration::ZERO);
                        continue;
                    }
                    LeaderTermEnd::Unwritable(limit) => {
                        reload_pause = match process.obstacle() {
                            Some(_) => RELOAD.after(reload_pause),
                            None => RELOAD.first,
                        };
                        report_unwritable(process, &limit, reload_pause);
                        (is_unwritable, retry) = (true, Some(reload_pause));
                        continue;
                    }
                    LeaderTermEnd::Stopped => return Ok(()),
                    LeaderTermEnd::Locked(reason) => {
                        process.set_blocked(&reason);
                        retry = Some(LOCK_RETRY);
                        continue;
                    }
                    LeaderTermEnd::Lost(reason) => {
                        warn!(reason, "leadership lost");
                        None
                    }
                    LeaderTermEnd::Yielded(reason) => {
                        process.set_blocked(&reason);
                        yielded = Some(reason);
                        None
                    }
                    LeaderTermEnd::Failed(error) => return Err(error),
                    LeaderTermEnd::Abdicated(reply) => Some(reply),
                };
                let is_locked = is_exclusive(process);
                // Another process may have taken the storage without being elected.
                let was_elected = election.abdicate().await;
                if let Some(reply) = reply {
                    let _gone = reply.send(Ok(()));
                }
                if is_locked && !matches!(election.standing(), LeaderState::Follows(_)) {
                    tokio::time::sleep(LOCK_STEP_DOWN_PAUSE).await;
                }
                // Otherwise the election changed during the term, and it reports each change only
                // once.
                if is_locked || !was_elected {
                    retry = Some(Duration::ZERO);
                }
            }
        }
    }
}

/// Reports that the state exceeds a limit. The key is only logged, because `/health` needs no
/// permission.
fn report_unwritable<S: Service>(process: &Process<S>, limit: &str, pause: Duration) {
    let reason = format!(
        "the state exceeds a limit of the masters' store; see this process's log and `allot store \
         list {}`",
        process.store.namespace()
    );
    warn!(
        limit,
        ?pause,
        "cannot write the state; loading it again after a pause"
    );
    process.set_obstacle(Some(reason.clone()));
    process.set_status(Status::Waiting(reason));
}

/// Reads the framework's role from the store, so that a standby can report it too.
async fn learn_role<S: Service>(process: &Process<S>) {
    if let Ok(entries) = process.store.list(default_role::KEY).await
        && let Some(entry) = entries.first()
    {
        process.role.choose(Some(&entry.value), false);
    }
}

/// Waits until this process must step down, and returns the reason.
async fn wait_until_deposed<S: Service>(process: &Process<S>, election: &mut Election) -> String {
    if is_exclusive(process) {
        let has_peers = async {
            match process.service.directory() {
                Some(directory) => directory.wait_for_peers().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            leader = election.follows() => return format!("the process at {} was elected", leader.url),
            () = has_peers => {}
        }
    }
    election.lost().await
}

impl From<TermRefusal> for LeaderTermEnd {
    fn from(refusal: TermRefusal) -> Self {
        match refusal {
            TermRefusal::Yield(reason) => Self::Yielded(reason),
            TermRefusal::Fatal(error) => Self::Failed(error.into()),
        }
    }
}

/// One term of leadership.
async fn lead<S: Service>(
    process: &Arc<Process<S>>,
    location: &LocationOf<S>,
    election: &mut Election,
    stop: &watch::Receiver<bool>,
) -> anyhow::Result<LeaderTermEnd> {
    let is_elected = election.leads();
    let mut interrupted = std::pin::pin!(async {
        tokio::select! {
            reason = wait_until_deposed(process, election) => LeaderTermEnd::Lost(reason),
            () = stop_requested(stop.clone()) => LeaderTermEnd::Stopped,
        }
    });
    // It outlives the driver, whose last commits need the replicas.
    let mut term = None;
    let driver = tokio::select! {
        end = &mut interrupted => return Ok(end),
        driver = take_over(process, location, is_elected, &mut term) => driver,
    };
    let driver = match driver {
        Ok(driver) => driver,
        Err(LeaderTermEnd::Failed(error)) => return Err(error),
        Err(end) => return Ok(end),
    };
    let interrupted = std::pin::pin!(async {
        let Some(term) = &mut term else {
            return interrupted.await;
        };
        tokio::select! {
            end = interrupted => end,
            refusal = term.ended() => refusal.into(),
        }
    });
    let stable = async {
        tokio::time::sleep(STABLE_AFTER).await;
        process.set_obstacle(None);
        std::future::pending().await
    };
    tokio::select! {
        end = driver.run(interrupted) => end,
        never = stable => never,
    }
}

/// Loads the state, and starts subscribing once the replicas agree on it.
async fn take_over<S: Service>(
    process: &Arc<Process<S>>,
    location: &LocationOf<S>,
    is_elected: bool,
    term: &mut Option<ReplicationTerm>,
) -> Result<RuntimeDriver<S>, LeaderTermEnd> {
    if let Some(directory) = process.service.directory() {
        *term = Some(directory.begin_term(is_elected).await?);
    }
    // While a lock is retried, `/health` keeps the reason.
    if !S::Storage::IS_LOCKED || matches!(*process.status().borrow(), Status::Standby(_)) {
        process.set_status(Status::Waiting("this process is taking over".to_owned()));
    }
    let (parts, channel, tasks) = match load(process, location).await {
        Ok(loaded) => loaded,
        Err(StorageError::Taken(reason)) if S::Storage::IS_LOCKED => {
            return Err(LeaderTermEnd::Locked(reason));
        }
        Err(StorageError::Taken(reason)) => return Err(LeaderTermEnd::Lost(reason)),
        Err(StorageError::Fatal(error)) => {
            return Err(match term.as_ref().filter(|_| S::Storage::IS_LOCKED) {
                Some(term) if term.report_damage(&error).await => {
                    LeaderTermEnd::Yielded(format!("{error:#}"))
                }
                _ => LeaderTermEnd::Failed(error),
            });
        }
    };
    if let Some(term) = term {
        term.activate(&|reason| process.set_blocked(reason)).await?;
    }
    RuntimeDriver::new(Arc::clone(process), parts, channel, tasks).map_err(LeaderTermEnd::Failed)
}

/// The arguments of [`RuntimeDriver::new`].
type LoadedTerm<S> = (
    (
        <S as Service>::Framework,
        <S as Service>::Storage,
        <S as Service>::Edge,
    ),
    (
        Leader<S>,
        mpsc::Receiver<RuntimeMessage<<S as Service>::Framework>>,
    ),
    JoinSet<()>,
);

/// Opens the storage, prepares the service and loads the core.
async fn load<S: Service>(
    process: &Arc<Process<S>>,
    location: &LocationOf<S>,
) -> Result<LoadedTerm<S>, StorageError> {
    let context = StorageContext {
        store: &process.store,
        role: &process.role,
        on_wait: &|reason| process.set_blocked(reason),
    };
    let (mut storage, mut stored) = S::Storage::open(location, context).await?;
    let (handle, messages) = Handle::new(process.config.response_timeout);
    let mut tasks = JoinSet::new();
    let term = Term {
        process,
        handle: handle.clone(),
        storage: &mut storage,
        stored: &mut stored,
        tasks: &mut tasks,
    };
    let prepared = process.service.lead(term).await;
    // A commit in `lead` can find the storage taken, too.
    let (settings, edge, state) =
        prepared.map_err(|error| error.downcast().unwrap_or_else(StorageError::Fatal))?;
    let start = Start {
        role: process.role().clone(),
        seed: uuid::Uuid::new_v4().as_u64_pair().0,
        now: wall_clock(),
    };
    let core = S::Framework::load(settings, start, stored)?;
    info!(framework = ?core.id(), "this process is the leader; state loaded");
    let state = Arc::new(state);
    let leader = Leader { handle, state };
    Ok(((core, storage, edge), (leader, messages), tasks))
}
