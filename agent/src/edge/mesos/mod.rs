//! Mesos' agent APIs over HTTP.
//!
//! - `api`: `POST /api/v1`. `containers`: its container calls, with `sessions` for the containers
//!   they launch and `input` for their input.
//! - `legacy`: the older endpoints, with `state` for `/state` and `files` for `/files/…`.
//! - Both use `view` (the state visible to the caller), `statistics`, `metrics`, `flags` and
//!   `sandboxes`.
//! - `executor`: `POST /api/v1/executor`. `tokenless`: executors that send no token.

mod api;
mod containers;
pub(super) mod executor;
mod files;
pub(super) mod flags;
mod input;
mod legacy;
mod metrics;
mod sandboxes;
pub(super) mod sessions;
mod state;
mod statistics;
mod tokenless;
mod view;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use allotment_client::mesos::{Failure, endpoint};
use allotment_containerizer::{Fetcher, OutcomeCounters};
use allotment_images::ImagePuller;
use allotment_proto::mesos::Flag;
use allotment_types::Timestamp;
use axum::Router;
use axum::http::StatusCode;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::query::AgentQuery;
use sessions::MesosSessions;

/// The name of Mesos' agent process, which can precede every path.
const PREFIXES: [&str; 2] = ["/slave(1)", "/slave%281%29"];

/// Information about this agent process for the operator API, independent of its tasks.
#[derive(Debug)]
pub(super) struct AgentProcessInfo {
    pub(super) work_dir: PathBuf,
    pub(super) flags: Vec<Flag>,
    /// `host:port`.
    pub(super) endpoint: String,
    pub(super) started: Timestamp,
    pub(super) recovery_time: Duration,
    /// Parts of the checkpoint that could not be read.
    pub(super) recovery_errors: usize,
    pub(super) fetcher: Fetcher,
    pub(super) sandbox_removals: OutcomeCounters,
    /// The outcomes of removing containers' root file systems.
    pub(super) root_removals: OutcomeCounters,
    pub(super) log_counters: super::log_forwarding::ForwardingCounters,
}

/// The state of the operator API and the older endpoints.
#[derive(Debug)]
pub(super) struct AgentOperatorApi {
    process: AgentProcessInfo,
    queries: mpsc::Sender<AgentQuery>,
    sessions: MesosSessions,
    images: ImagePuller,
    /// Listings are made one at a time, because the event loop answers queries before anything else.
    listing: Arc<Semaphore>,
}

impl AgentOperatorApi {
    pub(super) fn new(
        process: AgentProcessInfo,
        queries: mpsc::Sender<AgentQuery>,
        sessions: MesosSessions,
        images: ImagePuller,
    ) -> Self {
        Self {
            process,
            queries,
            sessions,
            images,
            listing: Arc::new(Semaphore::new(1)),
        }
    }

    /// The routes, under the paths that [`route_of`] returns.
    pub(super) fn router(self) -> Router {
        let routes = api::routes().merge(legacy::routes()).merge(files::routes());
        routes.with_state(Arc::new(self))
    }
}

/// The route that serves a path. Mesos has several spellings for each.
pub(super) fn route_of(path: &str) -> &str {
    match endpoint(path, &PREFIXES) {
        "/api/v1/scheduler" => "/api/v1",
        // These are not Mesos', and a task id in them can end in `.json`.
        native
            if native.is_empty()
                || native.starts_with("/usage/")
                || native.starts_with("/allot.") =>
        {
            path
        }
        route => route,
    }
}

/// Sends a query to the event loop and waits for the answer.
async fn query_event_loop<T>(
    queries: &mpsc::Sender<AgentQuery>,
    query: impl FnOnce(oneshot::Sender<T>) -> AgentQuery,
) -> Result<T, Failure> {
    let (reply, answer) = oneshot::channel();
    let _ = queries.send(query(reply)).await;
    answer.await.map_err(|_| {
        let message = "the agent is stopping; try again after it restarts";
        Failure::new(StatusCode::SERVICE_UNAVAILABLE, message)
    })
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|join_error| Err(internal(join_error)))
}

fn internal(error: impl ToString) -> Failure {
    Failure::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}

/// A field that the call's type requires.
fn required<T>(field: Option<T>, name: &str) -> Result<T, Failure> {
    field.ok_or_else(|| Failure::missing(name))
}
