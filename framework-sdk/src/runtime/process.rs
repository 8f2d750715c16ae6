//! The state that the request handlers of one process share, including the current leader.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use allotment_types::Role;
use axum::extract::FromRequestParts;
use http::StatusCode;
use http::request::Parts;
use tokio::sync::watch;
use tracing::{info, warn};

use super::config::{Config, StartError};
use super::failure::Failure;
use super::forward::Forwarder;
use super::handle::Handle;
use super::metrics::{Metric, Metrics, RuntimeCounters};
use super::service::Service;
use crate::default_role::DefaultRole;
use crate::security::Guard;
use crate::{Cluster, Store};

/// How long a request waits for a leader. A takeover needs milliseconds, and a client should get an
/// error soon if there is no master.
const LEADER_WAIT: Duration = Duration::from_secs(2);

/// The state of one process in the election.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Status {
    /// No process is known to serve, for this reason.
    Waiting(String),
    /// The process at this URL leads.
    Standby(String),
    /// This process leads and serves.
    Leading,
    /// This process has stopped or failed, for this reason.
    Stopped(String),
}

/// One framework process. Handlers extract it as `State<Arc<Process<S>>>`.
pub struct Process<S: Service> {
    /// The framework's edge.
    pub service: Arc<S>,
    /// The settings.
    pub config: Config,
    /// The URL at which others reach this process, as `http://host:port`.
    pub url: String,
    /// Lists the cluster's agents and shares.
    pub cluster: Cluster,
    /// The framework's namespace in the masters' store.
    pub store: Store,
    /// Authenticates callers.
    pub guard: Guard,
    pub(super) role: DefaultRole,
    pub(super) counters: RuntimeCounters,
    pub(super) forwarder: Forwarder,
    status: watch::Sender<Status>,
    leader: Mutex<Option<Leader<S>>>,
    /// The reason why this process cannot lead until an operator acts.
    obstacle: watch::Sender<Option<String>>,
}

/// The current term of this process. Handlers of the leader's routes extract it.
pub struct Leader<S: Service> {
    /// The handle to the core.
    pub handle: Handle<S::Framework>,
    /// The state that [`Service::lead`] prepared.
    pub state: Arc<S::State>,
}

/// The location of the leader.
#[derive(Debug)]
pub enum Location<S: Service> {
    /// In this process.
    Here(Leader<S>),
    /// At this URL.
    There(String),
}

impl<S: Service> Process<S> {
    pub(super) fn new(service: S, config: Config, url: String) -> Result<Self, StartError> {
        let crate::Config {
            masters,
            name,
            roles,
            ..
        } = &config.subscription;
        let role = roles.first().cloned().unwrap_or_else(Role::star);
        let waiting = Status::Waiting("the process is starting".to_owned());
        let mut store = Store::within(config.cluster.clone(), masters, name)?;
        store.runtime_keys.election.clone_from(&config.election_key);
        Ok(Self {
            service: Arc::new(service),
            cluster: Cluster::new(masters)?,
            store,
            guard: Guard::new(config.credentials.clone()),
            role: DefaultRole::new(role, config.role_if_new.clone()),
            counters: RuntimeCounters::default(),
            forwarder: Forwarder::new(&config, &url, S::VIA),
            status: watch::Sender::new(waiting),
            leader: Mutex::default(),
            obstacle: watch::Sender::default(),
            config,
            url,
        })
    }

    /// The framework's own role.
    pub fn role(&self) -> &Role {
        self.role.get()
    }

    /// The current status and its changes.
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.subscribe()
    }

    /// The current term, if this process leads.
    pub fn leading(&self) -> Option<Leader<S>> {
        let leader = self.leader.lock();
        leader.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Finds the leader, and waits briefly for one during a start or a takeover.
    ///
    /// # Errors
    /// 503 with the reason why no process leads.
    pub async fn locate(&self) -> Result<Location<S>, Failure> {
        if let Some(leader) = self.leading() {
            return Ok(Location::Here(leader));
        }
        let status = self.wait_until(|status| !matches!(status, Status::Waiting(_)));
        let reason = match (status.await, self.leading()) {
            (_, Some(leader)) => return Ok(Location::Here(leader)),
            (Status::Standby(url), None) => return Ok(Location::There(url)),
            (Status::Leading, None) => "this process has just stepped down".to_owned(),
            (Status::Waiting(reason) | Status::Stopped(reason), None) => reason,
        };
        Err(Failure::unavailable(format!(
            "no {} leader is known (masters: {}): {reason}",
            S::NAME,
            self.config.subscription.masters.join(",")
        )))
    }

    /// The status as soon as it is `wanted`, or after a short wait.
    pub(super) async fn wait_until(&self, wanted: impl FnMut(&Status) -> bool) -> Status {
        let mut status = self.status();
        drop(tokio::time::timeout(LEADER_WAIT, status.wait_for(wanted)).await);
        self.status.borrow().clone()
    }

    /// The framework's metrics and the runtime's.
    pub async fn metrics(&self) -> Metrics {
        let service = Arc::clone(&self.service);
        let core_metrics = match self.leading() {
            Some(leader) => {
                let read = leader.handle.peek(move |core| service.metrics(Some(core)));
                read.await.ok()
            }
            None => None,
        };
        let leads = core_metrics.is_some();
        let mut values = core_metrics.unwrap_or_else(|| self.service.metrics(None));
        values.extend(self.counters.values(leads));
        values.extend(
            self.service
                .directory()
                .into_iter()
                .flat_map(|it| it.metrics()),
        );
        if let Some(material) = self.config.credentials.material() {
            let help = "When this process's certificate expires, in seconds since the epoch";
            let expiry = material.valid.1.as_millis() / 1000;
            values.push(Metric::gauge(
                "certificate_expiry_timestamp_seconds",
                help,
                expiry,
            ));
        }
        let prefix = S::NAME;
        Metrics { prefix, values }
    }

    pub(super) fn start_serving(&self, leader: Leader<S>) {
        *self.leader.lock().unwrap_or_else(PoisonError::into_inner) = Some(leader);
        self.status.send_replace(Status::Leading);
    }

    /// Sets any status but [`Status::Leading`], and logs a change.
    pub(super) fn set_status(&self, status: Status) {
        if self.status.send_replace(status.clone()) != status {
            match status {
                Status::Waiting(reason) => info!(reason, "not serving"),
                Status::Standby(leader) => {
                    info!(leader, "another process is the leader; standing by")
                }
                Status::Leading | Status::Stopped(_) => {}
            }
        }
        *self.leader.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// The reason why `/health` fails although the process runs.
    pub(super) fn obstacle(&self) -> Option<String> {
        self.obstacle.borrow().clone()
    }

    pub(super) fn set_obstacle(&self, reason: Option<String>) {
        self.obstacle.send_replace(reason);
    }

    /// Reports an obstacle that an operator may have to remove.
    pub(super) fn set_blocked(&self, reason: &str) {
        let status = Status::Waiting(reason.to_owned());
        if self.status.send_replace(status.clone()) != status {
            warn!(reason, "waiting for a master or for the storage");
        }
    }
}

impl<S: Service> Clone for Leader<S> {
    fn clone(&self) -> Self {
        Self {
            handle: self.handle.clone(),
            state: Arc::clone(&self.state),
        }
    }
}

impl<S: Service, T: Sync> FromRequestParts<T> for Leader<S> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &T) -> Result<Self, Failure> {
        parts.extensions.get().cloned().ok_or_else(|| {
            let reason = "this route needs the leader: declare it with `route`, not `local`";
            Failure::new(StatusCode::INTERNAL_SERVER_ERROR, reason)
        })
    }
}

impl<S: Service> std::fmt::Debug for Leader<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Leader").finish_non_exhaustive()
    }
}

impl<S: Service> std::fmt::Debug for Process<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut process = f.debug_struct("Process");
        process.field("url", &self.url).finish_non_exhaustive()
    }
}
