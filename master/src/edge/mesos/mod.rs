//! Mesos' HTTP APIs. They only translate: the core makes every decision.
//!
//! - this file: routing, and which paths a follower serves itself.
//! - `scheduler`: `/api/v1/scheduler`. `calls`: the validation of its calls.
//! - `operator`: the reads of `/api/v1`. `changes`: its changes. `events`: its event stream.
//! - `state`: the state that a caller may see. `messages`: that state as v1 messages.
//! - `legacy`: the older endpoints. `legacy_state`: the JSON of `/state` and its parts.
//! - `metrics`, `flags`: this process' metrics and settings under Mesos' names.

mod calls;
mod changes;
mod events;
mod flags;
mod legacy;
mod legacy_state;
mod messages;
mod metrics;
mod operator;
mod scheduler;
mod state;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use allotment_client::mesos::{self as api, Failure};
use allotment_proto::mesos::{Flag, MasterInfo, master_info};
use allotment_proto::{MESOS_VERSION, mesos};
use allotment_security::Right;
use allotment_types::Timestamp;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use tokio::sync::{Semaphore, mpsc};

use super::access::gate::AuthenticatedCall;
use super::clock;
use super::grpc::CoreService;
use super::http::leader_redirect;
use super::replica::ToReplica;
use super::schedulers::Schedulers;
use crate::MasterConfig;
pub(super) use events::size_of_change;
use legacy::LegacyEndpoint;

/// How many requests may hold a copy of the state. Others wait.
const READERS_MAX: usize = 2;

/// Shared by all requests.
#[derive(Debug)]
pub(super) struct MesosApi {
    schedulers: Schedulers,
    replica: mpsc::Sender<ToReplica>,
    data_dir: PathBuf,
    streams: scheduler::SchedulerStreams,
    readers: Arc<Semaphore>,
    flags: Vec<Flag>,
    heartbeat_interval: Duration,
    started_at: Timestamp,
}

/// The endpoint that a path is routed to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MesosEndpoint {
    Scheduler,
    Operator,
    Legacy(LegacyEndpoint),
}

impl MesosEndpoint {
    pub(super) fn from_path(path: &str) -> Option<Self> {
        match api::endpoint(path, &["/master"]) {
            "/api/v1/scheduler" => Some(Self::Scheduler),
            "/api/v1" => Some(Self::Operator),
            path => LegacyEndpoint::from_path(path).map(Self::Legacy),
        }
    }

    /// The permission that a caller needs in some role to reach the handler.
    pub(super) const fn required_permission(self) -> Option<Right> {
        match self {
            Self::Scheduler => Some(Right::Run),
            Self::Legacy(
                LegacyEndpoint::Health | LegacyEndpoint::Version | LegacyEndpoint::Redirect,
            ) => None,
            Self::Operator | Self::Legacy(_) => Some(Right::View),
        }
    }

    const fn needs_leader(self) -> bool {
        !matches!(
            self,
            Self::Legacy(
                LegacyEndpoint::Health
                    | LegacyEndpoint::Version
                    | LegacyEndpoint::Redirect
                    | LegacyEndpoint::Flags
                    | LegacyEndpoint::Metrics
                    | LegacyEndpoint::Logging
            )
        )
    }
}

impl MesosApi {
    pub(super) fn new(
        schedulers: Schedulers,
        replica: mpsc::Sender<ToReplica>,
        config: &MasterConfig,
        address: (&str, SocketAddr),
    ) -> Self {
        Self {
            schedulers,
            replica,
            data_dir: config.data_dir.clone(),
            streams: scheduler::SchedulerStreams::default(),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
            flags: flags::from_config(config, address),
            heartbeat_interval: config.heartbeat_interval,
            started_at: clock::now(),
        }
    }

    const fn core(&self) -> &CoreService {
        self.schedulers.core()
    }
}

/// Serves a request for one of Mesos' paths, and forwards any other to the next handler.
pub(super) async fn serve(
    State(api): State<Arc<MesosApi>>,
    request: Request,
    next: Next,
) -> Response {
    let endpoint = MesosEndpoint::from_path(request.uri().path());
    let call = request
        .extensions()
        .get::<Arc<AuthenticatedCall>>()
        .cloned();
    let (Some(endpoint), Some(call)) = (endpoint, call) else {
        return next.run(request).await;
    };
    if endpoint.needs_leader() {
        if let Some(leader) = api.core().leader_elsewhere() {
            return leader_redirect(leader.as_deref(), request.uri());
        }
        if api.core().handover.has_begun() {
            return unavailable("the master is stopping; try again").into_response();
        }
    }
    let answer = match endpoint {
        MesosEndpoint::Scheduler => scheduler::serve(&api, call, request).await,
        // Boxed, so that the frequent calls above do not copy their large futures.
        MesosEndpoint::Operator => Box::pin(operator::serve(&api, call, request)).await,
        MesosEndpoint::Legacy(legacy) => Box::pin(legacy::serve(&api, call, legacy, request)).await,
    };
    answer.unwrap_or_else(Failure::into_response)
}

fn unavailable(message: &str) -> Failure {
    Failure::new(StatusCode::SERVICE_UNAVAILABLE, message)
}

/// The response to an error of the core. A master that has just lost its leadership reports a failed
/// precondition, which must not become a 409.
fn failure(status: tonic::Status) -> Failure {
    if status
        .message()
        .starts_with(allotment_proto::session::NOT_LEADING)
    {
        return unavailable(status.message());
    }
    status.into()
}

/// Sets the version and capabilities that Mesos' clients expect of a master.
fn set_mesos_version(info: &mut MasterInfo) {
    use master_info::capability::Type;
    info.version = Some(MESOS_VERSION.to_owned());
    let capability = |kind: Type| mesos::master_info::Capability {
        r#type: Some(kind.into()),
    };
    let all = [Type::AgentUpdate, Type::AgentDraining, Type::QuotaV2];
    info.capabilities = all.map(capability).into();
}
