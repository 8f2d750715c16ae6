//! The routes below `/ui/`.
//!
//! - `assets`: the files of `web/`. `guard`: the middleware around every request.
//! - `caches`: the master's lists, fetched once for all browsers through `cached`.
//! - `cluster`: the routes served from those lists. `changes`: the routes that change the cluster.
//! - `remote`: requests to agents and frameworks on the visitor's behalf. `sandbox`, `shell`: a
//!   task on its agent. `apps`, `jobs`: the frameworks. `concerns`: waiting or failing work in all
//!   of them.
//! - `accounting`: usage over a period. `spark`: Spark applications. `pools`: agent pools.
//! - `workloads`: functions, schedules and pods. `app_logs`, `network`, `replicas`, `stacks`,
//!   `volumes`: the screens of those names.
//! - `problem`: error responses.

mod accounting;
mod app_logs;
mod apps;
mod assets;
mod cached;
mod caches;
mod changes;
mod cluster;
mod concerns;
mod guard;
mod jobs;
mod network;
mod pools;
mod problem;
mod remote;
mod replicas;
mod sandbox;
mod shell;
mod spark;
mod stacks;
mod volumes;
mod workloads;

use std::sync::Arc;

use allotment_master::{HttpVisitor, WebUiMount};
use axum::Router;
use axum::extract::FromRequestParts;
use axum::middleware::from_fn_with_state;
use axum::response::Redirect;
use axum::routing::{any, get, post};
use http::StatusCode;
use http::request::Parts;
use serde_json::Value;
use tokio::sync::Semaphore;

use crate::model::replay::Simulator;

/// The web UI's settings, supplied by its master.
#[derive(Debug, Clone)]
pub struct WebUiSettings {
    /// The host names under which browsers may open the UI without TLS, in addition to IP addresses
    /// and `localhost`.
    pub hosts: Vec<String>,
    /// The allocation module, for replays.
    pub allocator: String,
    /// The allocation module's settings.
    pub allocator_config: Value,
}

/// The state shared by all requests.
#[derive(Debug)]
struct WebUiState {
    master: WebUiMount,
    settings: WebUiSettings,
    caches: caches::WebUiCaches,
    shells: shell::WebShells,
    simulator: Option<Simulator>,
    /// Allows one replay at a time, since a replay occupies a core of the master's machine.
    replay_permits: Arc<Semaphore>,
}

/// The context of one request: the shared state and the caller.
#[derive(Debug)]
struct WebUiRequest {
    page: Arc<WebUiState>,
    visitor: HttpVisitor,
}

impl FromRequestParts<Arc<WebUiState>> for WebUiRequest {
    type Rejection = StatusCode;

    async fn from_request_parts(
        parts: &mut Parts,
        page: &Arc<WebUiState>,
    ) -> Result<Self, StatusCode> {
        Ok(Self {
            page: Arc::clone(page),
            visitor: HttpVisitor::from_request_parts(parts, page).await?,
        })
    }
}

/// The web UI without what-if replays, for [`allotment_master::start_with_page`].
pub fn router(master: WebUiMount, settings: WebUiSettings) -> Router {
    routes(master, settings, None)
}

/// The whole web UI, for [`allotment_master::start_with_page`].
pub fn router_with_simulator(
    master: WebUiMount,
    settings: WebUiSettings,
    simulator: Simulator,
) -> Router {
    routes(master, settings, Some(simulator))
}

fn routes(master: WebUiMount, settings: WebUiSettings, simulator: Option<Simulator>) -> Router {
    let page = Arc::new(WebUiState {
        master,
        settings,
        caches: caches::WebUiCaches::default(),
        shells: shell::WebShells::default(),
        simulator,
        replay_permits: Arc::new(Semaphore::new(1)),
    });
    tokio::spawn(Arc::clone(&page).record_history());
    let redirect_to_ui = get(async || Redirect::temporary("/ui/"));
    Router::new()
        .route("/", redirect_to_ui.clone())
        .route("/ui", redirect_to_ui)
        .route("/ui/", get(assets::file))
        .route("/ui/{*file}", get(assets::file))
        .route("/ui/api/cluster", get(cluster::overview))
        .route("/ui/api/history", get(cluster::history))
        .route("/ui/api/attention", get(concerns::all))
        .route("/ui/api/map", get(cluster::map))
        .route("/ui/api/occupancy", get(cluster::occupancy))
        .route("/ui/api/agents", get(cluster::agents))
        .route("/ui/api/agent", get(cluster::agent).post(changes::agent))
        .route("/ui/api/tasks", get(cluster::tasks))
        .route("/ui/api/task", get(cluster::task).delete(changes::kill))
        .route("/ui/api/events", get(cluster::events))
        .route("/ui/api/why", get(cluster::why))
        .route("/ui/api/role", post(changes::role))
        .route("/ui/api/replay", post(cluster::replay))
        .route("/ui/api/usage", get(sandbox::usage))
        .route("/ui/api/usage-history", get(sandbox::usage_history))
        .route("/ui/api/accounting", get(accounting::list))
        .route("/ui/api/accounting.csv", get(accounting::csv))
        .route("/ui/api/files", get(sandbox::files))
        .route("/ui/api/tail", get(sandbox::tail))
        .route("/ui/api/download", get(sandbox::download))
        .route("/ui/api/shell", post(shell::open))
        .route(
            "/ui/api/shell/{id}",
            get(shell::screen).post(shell::input).delete(shell::close),
        )
        .route("/ui/api/apps", get(apps::list))
        .route("/ui/api/v2/{*route}", any(apps::marathon))
        .route("/ui/api/groups", get(apps::groups))
        .route("/ui/api/deployments", get(apps::deployments))
        .route("/ui/api/app-logs", get(app_logs::merged))
        .route("/ui/api/functions", get(workloads::functions))
        .route("/ui/api/function-why", get(workloads::function_why))
        .route("/ui/api/schedules", get(workloads::schedules))
        .route("/ui/api/pods", get(workloads::pods))
        .route("/ui/api/v1/{*route}", any(workloads::proxy))
        .route("/ui/api/stacks", get(stacks::list))
        .route("/ui/api/stack", get(stacks::show))
        .route("/ui/api/routes", get(network::routes))
        .route("/ui/api/services", get(network::services))
        .route("/ui/api/volumes", get(volumes::list))
        .route("/ui/api/replicas", get(replicas::list))
        .route("/ui/api/spark", get(spark::list))
        .route("/ui/api/spark-app", get(spark::show).delete(spark::kill))
        .route("/ui/api/pools", get(pools::list))
        .route("/ui/api/pool", get(pools::show))
        .route("/ui/api/clusters", get(jobs::clusters))
        .route("/ui/api/jobs", get(jobs::list).post(jobs::act))
        .route("/ui/api/job", get(jobs::job))
        .route("/ui/api/dag", get(jobs::dag))
        .route("/ui/api/job-output", get(jobs::output))
        .route_layer(from_fn_with_state(Arc::clone(&page), guard::guard))
        .with_state(page)
}
