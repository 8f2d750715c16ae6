//! The lifecycle of a process between standby and leader.
//!
//! A term starts by taking over the storage and loading the core. It ends by dropping both, at any
//! point: no response was sent for anything that was not durable.

use std::sync::Arc;
use std::time::Duration;

use allotment_types::ExponentialBackoff;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::driver::{LeaderTermEnd, RuntimeDriver};
use super::framework::{Framework, Start};
use super::handle::Handle;
use super::process::{Leader, Process, Status};
use super::running::stop_requested;
use super::service::{Service, Term};
use super::storage::{Storage, StorageContext, StorageError, exceeded_limit};
use crate::clock::wall_clock;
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
    let election_config = ElectionConfig {
        key: config.election_key.clone(),
        lease: config.leader_lease,
        url: process.url.clone(),
        alone: config.alone,
    };
    let mut election = Election::start(process.store.clone(), election_config);
    let result = participate(process, location, &mut election, &stop).await;
    election.leave().await;
    result
}

/// Follows the election: runs a term whenever this process may lead, and decides when to retry
/// after the term ends.
async fn participate<S: Service>(
    process: &Arc<Process<S>>,
    location: &LocationOf<S>,
    election: &mut Election,
    stop: &watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let is_locked = S::Storage::IS_LOCKED;
    // A standby must not touch a locked storage, so it first waits for the election's result.
    let mut retry = is_locked.then_some(ELECTION_RESULT_TIMEOUT);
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
                if !is_locked {
                    learn_role(process).await;
                }
                process.set_obstacle(None);
                process.set_status(Status::Standby(leader.url));
            }
            LeaderState::Unknown(reason) if !is_locked => {
                process.set_obstacle(election.is_stuck().then(|| reason.clone()));
                process.set_blocked(&reason);
                (is_unwritable, reload_pause) = (false, RELOAD.first);
            }
            LeaderState::Leads | LeaderState::Unknown(_) => {
                if !std::mem::take(&mut is_unwritable) {
                    process.set_obstacle(None);
                }
                let end = lead(process, location, election, stop).await;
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
                    LeaderTermEnd::Abdicated(reply) => Some(reply),
                };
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
async fn wait_until_deposed(election: &mut Election, is_locked: bool) -> String {
    if is_locked {
        format!(
            "the process at {} was elected",
            election.follows().await.url
        )
    } else {
        election.lost().await
    }
}

/// One term of leadership.
async fn lead<S: Service>(
    process: &Arc<Process<S>>,
    location: &LocationOf<S>,
    election: &mut Election,
    stop: &watch::Receiver<bool>,
) -> anyhow::Result<LeaderTermEnd> {
    let is_locked = S::Storage::IS_LOCKED;
    // While a lock is retried, `/health` keeps the reason.
    if !is_locked || matches!(*process.status().borrow(), Status::Standby(_)) {
        process.set_status(Status::Waiting("this process is taking over".to_owned()));
    }
    let mut interrupted = std::pin::pin!(async {
        tokio::select! {
            reason = wait_until_deposed(election, is_locked) => LeaderTermEnd::Lost(reason),
            () = stop_requested(stop.clone()) => LeaderTermEnd::Stopped,
        }
    });
    let driver = tokio::select! {
        end = &mut interrupted => return Ok(end),
        driver = load(process, location) => driver,
    };
    match driver {
        Ok(driver) => {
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
        Err(StorageError::Taken(reason)) if is_locked => Ok(LeaderTermEnd::Locked(reason)),
        Err(StorageError::Taken(reason)) => Ok(LeaderTermEnd::Lost(reason)),
        Err(StorageError::Fatal(error)) => Err(error),
    }
}

/// Takes over the storage, prepares the service, loads the core and starts subscribing.
async fn load<S: Service>(
    process: &Arc<Process<S>>,
    location: &LocationOf<S>,
) -> Result<RuntimeDriver<S>, StorageError> {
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
    let process = Arc::clone(process);
    Ok(RuntimeDriver::new(
        process,
        (core, storage, edge),
        (leader, messages),
        tasks,
    )?)
}
