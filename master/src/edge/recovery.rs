//! Brings back a master that has stopped, or cannot start, because of its disk.
//!
//! Meanwhile its port only names the fault. When the disk works again, the master starts with its
//! log if that can be trusted, and otherwise joins as a new member and takes a snapshot.

use std::error::Error;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use allotment_allocator::Allocator;
use allotment_client::disk::{DiskFaultKind, DiskMonitor};
use allotment_raft::MemberError;
use allotment_raft::store::RaftStoreError;
use allotment_security::{Credentials, Incoming};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use axum::{Json, Router};
use futures_util::future::BoxFuture;
use prometheus_client::registry::Registry;
use tracing::warn;

use super::data_dir::{MasterDataDir, RegistryError};
use super::replica::MasterTransport;
use super::{
    JoinError, MasterRunError, MasterStartError, RunningMaster, WebUiMount, health_metrics, http,
    join, scrub, spare_copy,
};
use crate::config::MasterConfig;

const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A master's disk, which outlasts the restarts that its faults cause.
#[derive(Debug, Clone)]
pub struct MasterDisk {
    config: MasterConfig,
    monitor: DiskMonitor,
}

impl MasterDisk {
    /// For the master with these settings.
    pub fn new(config: MasterConfig) -> Self {
        let monitor = monitor_of(&config);
        Self { config, monitor }
    }

    /// As [`start_with_page`](super::start_with_page).
    ///
    /// # Errors
    /// See [`start`](super::start).
    pub async fn start(
        &self,
        make_allocator: Box<dyn Fn() -> Box<dyn Allocator> + Send + Sync>,
        page: impl FnOnce(WebUiMount) -> Router,
    ) -> Result<RunningMaster, MasterStartError> {
        let (config, monitor) = (self.config.clone(), self.monitor.clone());
        let (mount, serve) = super::prepare_boxed(config, monitor, make_allocator).await?;
        serve(page(mount)).await
    }

    /// Takes a [`MasterStartError`] or a [`MasterRunError`], after the master was dropped. Returns
    /// true when the master can be started again. Returns false at once if the disk is not the
    /// cause, or if no other master is known.
    pub fn recover<'a>(&'a self, error: &(dyn Error + 'static)) -> BoxFuture<'a, bool> {
        let fault = fault_of(error);
        Box::pin(async move {
            let disk = self.clone();
            let read = tokio::task::spawn_blocking(move || disk.read_peers()).await;
            let Some(((kind, detail), (others, certificates))) = fault.zip(read.ok()) else {
                return false;
            };
            if others.is_empty() {
                return false;
            }
            self.monitor.report(kind, &detail);
            self.repair(&others, certificates).await
        })
    }

    /// The other masters' addresses, and this one's certificate. Blocks.
    fn read_peers(&self) -> (Vec<String>, Credentials) {
        let config = &self.config;
        let certificates = super::read_certificates(config);
        let own = self.address(config.listen);
        let others = spare_copy::other_masters(&config.data_dir).unwrap_or_else(|| {
            let listed = certificates.material().map(|it| it.masters);
            let listed = listed.into_iter().flatten().chain(config.join.clone());
            listed.filter(|it| *it != own).collect()
        });
        (others, certificates)
    }

    fn address(&self, bound: std::net::SocketAddr) -> String {
        format!(
            "{}:{}",
            super::advertised_host(&self.config, bound),
            bound.port()
        )
    }

    async fn repair(&self, others: &[String], certificates: Credentials) -> bool {
        // The server of the stopped master may still be closing its port.
        let mut listener = super::listen(self.config.listen);
        if listener.is_err() {
            tokio::time::sleep(RETRY_PAUSE).await;
            listener = super::listen(self.config.listen);
        }
        let Ok((bound, listener)) = listener.and_then(|it| Ok((it.local_addr()?, it))) else {
            return false;
        };
        let sick = SickMaster {
            disk: self.monitor.clone(),
            outlook: Arc::default(),
        };
        let transport = MasterTransport {
            allows_plaintext: Arc::new(AtomicBool::new(!certificates.are_there())),
            certificates: certificates.clone(),
        };
        // Clients must not keep their connections, which would go on naming the fault.
        let (_repairing, repaired) = tokio::sync::oneshot::channel::<()>();
        let stop = Box::pin(async move { repaired.await.unwrap_or_default() });
        let router = Router::new().fallback(answer).with_state(sick.clone());
        let server = tokio::spawn(Incoming::new(listener, certificates).serve(router, stop));
        while let Some(fault) = self.monitor.fault() {
            if !fault.kind.needs_repair() {
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
            let Err(error) = self
                .rejoin(others, &self.address(bound), transport.clone())
                .await
            else {
                self.monitor.on_repaired();
                break;
            };
            let outlook = match (&error, join::most_recent(others, &transport).await) {
                (JoinError::Unreachable { .. }, Some(best)) => format!(
                    "it takes a new copy when the other masters have a leader; if a majority are \
                     sick, the best copy is on {best}: stop that master, and restore the registry \
                     from `allot master backup FILE --data DIR`"
                ),
                _ => error.to_string(),
            };
            warn!(outlook, "cannot repair this master's registry yet");
            *sick.outlook.lock().unwrap_or_else(PoisonError::into_inner) = Some(outlook);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        drop(_repairing);
        let _slow_client = tokio::time::timeout(super::STOP_GRACE, server).await;
        true
    }

    async fn rejoin(
        &self,
        others: &[String],
        address: &str,
        transport: MasterTransport,
    ) -> Result<(), JoinError> {
        let (config, disk) = (self.config.clone(), self.monitor.clone());
        let open = move || {
            let directory = MasterDataDir::lock(&config.data_dir)?;
            scrub::repair_small_files(&config.data_dir, &disk);
            Ok::<_, RegistryError>((directory.secret(config.secret.as_deref())?, directory))
        };
        let opened = tokio::task::spawn_blocking(open).await;
        let reason = |error: tokio::task::JoinError| error.to_string();
        let (secret, directory) =
            opened.map_err(|it| JoinError::Unreachable { reason: reason(it) })??;
        join::replace_member(&directory, others, (address, secret), transport).await
    }
}

pub(super) fn monitor_of(config: &MasterConfig) -> DiskMonitor {
    let monitor = DiskMonitor::new(&config.data_dir);
    if let Err(error) = monitor.start_probing() {
        warn!(%error, "cannot start the thread that tests the disk");
    }
    monitor
}

/// The fault behind a master's error, with its detail.
fn fault_of(error: &(dyn Error + 'static)) -> Option<(DiskFaultKind, String)> {
    let of_store = |error: &RaftStoreError| {
        let kind = match error {
            RaftStoreError::Io {
                source,
                action: "read",
                ..
            } if DiskFaultKind::of(source) != Some(DiskFaultKind::ReadOnly) => {
                DiskFaultKind::Damaged
            }
            RaftStoreError::Io { source, .. } => DiskFaultKind::of(source)?,
            RaftStoreError::Damaged { .. } => DiskFaultKind::Damaged,
        };
        Some((kind, scrub::detail_of(error)))
    };
    match (error.downcast_ref(), error.downcast_ref()) {
        (Some(MasterRunError::Log(error)), _) => of_store(error),
        (Some(MasterRunError::Member(MemberError::LostEntries { last, had })), _) => {
            let detail = format!("its log ends at entry {last}, and it had stored entry {had}");
            Some((DiskFaultKind::Reverted, detail))
        }
        (
            _,
            Some(
                MasterStartError::Registry(error)
                | MasterStartError::Join(JoinError::Folder(error)),
            ),
        ) => match error {
            RegistryError::Store { source, .. } => of_store(source),
            RegistryError::Folder { source, .. } => {
                Some((DiskFaultKind::of(source)?, source.to_string()))
            }
            RegistryError::Identity { what, .. } => {
                Some((DiskFaultKind::Damaged, format!("member.json: {what}")))
            }
            _ => None,
        },
        _ => None,
    }
}

/// What the port of a stopped master says.
#[derive(Clone)]
struct SickMaster {
    disk: DiskMonitor,
    /// Why it cannot repair itself.
    outlook: Arc<Mutex<Option<String>>>,
}

async fn answer(State(sick): State<SickMaster>, request: Request) -> Response {
    if request.uri().path() == "/metrics" {
        let mut registry = Registry::default();
        health_metrics::register_disk_fault(&mut registry, &sick.disk);
        return http::metrics_response(&registry);
    }
    let outlook = sick
        .outlook
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .clone();
    let health = sick.disk.health();
    let message = health.as_ref().map_or_else(String::new, |health| {
        let advice = outlook
            .as_deref()
            .unwrap_or_else(|| health.fault.kind.advice());
        format!("{}; {advice}", health.fault)
    });
    if http::is_grpc(&request) {
        let mut status = tonic::Status::unavailable(message);
        health.inspect(|health| health.add_to(status.metadata_mut()));
        return status.into_http();
    }
    let body = serde_json::json!({ "healthy": false, "message": message, "disk": health });
    (StatusCode::SERVICE_UNAVAILABLE, Json(body)).into_response()
}

/// Makes a running master's `/health` fail while its disk is sick.
pub(super) async fn check_health(
    State(disk): State<DiskMonitor>,
    request: Request,
    next: Next,
) -> Response {
    if !matches!(request.uri().path(), "/health" | "/master/health") || disk.fault().is_none() {
        return next.run(request).await;
    }
    let outlook = Arc::default();
    answer(State(SickMaster { disk, outlook }), request).await
}
