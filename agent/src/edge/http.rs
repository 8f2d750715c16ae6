//! The agent's port: the Sandbox, Containers, Tasks, Images, Volumes and Executor services, Mesos' APIs,
//! `/metrics` and `/health`.

use std::path::PathBuf;

use allotment_client::host;
use allotment_containerizer::clock;
use allotment_containerizer::internal::DestroyedVolume;
use allotment_proto::MESSAGE_LEN_MAX;
use allotment_proto::allot::HostReport;
use allotment_proto::allot::containers_server::ContainersServer;
use allotment_proto::allot::executor_server::ExecutorServer;
use allotment_proto::allot::images_server::ImagesServer;
use allotment_proto::allot::sandbox_server::SandboxServer;
use allotment_proto::allot::tasks_server::TasksServer;
use allotment_proto::internal::allot::volumes_server::VolumesServer;
use allotment_security::Credentials;
use allotment_types::{ResourceName, Resources, Timestamp};
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tokio::sync::mpsc;

use super::exec::ExecService;
use super::executors::{CALL_LEN_MAX, ExecutorService};
use super::files::SandboxService;
use super::images::ImageService;
use super::mesos::sessions::MesosSessions;
use super::mesos::{AgentOperatorApi, AgentProcessInfo};
use super::query::{AgentQuery, ask};
use super::volumes::VolumeService;
use crate::internal::core::AgentOverview;

#[derive(Debug, Clone)]
struct AgentHttpState {
    queries: mpsc::Sender<AgentQuery>,
    started: Timestamp,
    instance: String,
    work_dir: PathBuf,
    credentials: Credentials,
    log_counters: super::log_forwarding::ForwardingCounters,
}

/// The header of `/health` by which a master recognizes this process; see `master::relay`.
const INSTANCE: &str = "allot-instance";

/// The routes of all services.
pub(super) fn router(
    files: SandboxService,
    exec: ExecService,
    executors: ExecutorService,
    (images, volumes): (ImageService, VolumeService),
    process: AgentProcessInfo,
    instance: &str,
    credentials: Credentials,
) -> Router {
    let state = AgentHttpState {
        queries: files.queries.clone(),
        started: clock::now(),
        instance: instance.to_owned(),
        work_dir: files.work_dir.clone(),
        credentials,
        log_counters: process.log_counters.clone(),
    };
    let usage = super::usage::router(files.queries.clone());
    let (queries, sessions) = (files.queries.clone(), MesosSessions::new(exec.clone()));
    let operator = AgentOperatorApi::new(process, queries.clone(), sessions, images.images.clone());
    let steps = super::step_containers::router(queries.clone(), exec.nested.clone());
    let service = SandboxServer::new(files).max_decoding_message_size(MESSAGE_LEN_MAX);
    let tasks = TasksServer::new(exec.clone());
    let containers = ContainersServer::new(exec).max_decoding_message_size(MESSAGE_LEN_MAX);
    let calls = ExecutorServer::new(executors.clone()).max_decoding_message_size(CALL_LEN_MAX);
    tonic::service::Routes::new(service)
        .add_service(containers)
        .add_service(tasks)
        .add_service(calls)
        .add_service(ImagesServer::new(images))
        .add_service(VolumesServer::new(volumes))
        .into_axum_router()
        .merge(
            Router::new()
                .route("/metrics", get(metrics))
                .route("/health", get(health))
                .with_state(state),
        )
        .merge(operator.router())
        .merge(usage)
        .merge(steps)
        .merge(super::gpus::router(queries.clone()))
        .merge(super::time_limit::router(queries.clone()))
        .merge(super::mesos::executor::router(executors, queries))
        .fallback(not_found)
}

async fn not_found(request: axum::extract::Request) -> Response {
    let kind = request.headers().get(header::CONTENT_TYPE);
    if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        let message = format!(
            "this agent does not implement the method {}",
            request.uri().path()
        );
        return tonic::Status::unimplemented(message).into_http();
    }
    let text = "the agent serves /metrics, /health, /state, /files, /api/v1, /api/v1/executor \
                and its gRPC services here\n";
    (StatusCode::NOT_FOUND, text).into_response()
}

impl AgentHttpState {
    async fn overview(&self) -> Option<AgentOverview> {
        ask(&self.queries, AgentQuery::Overview).await
    }
}

const STOPPING: (StatusCode, &str) = (StatusCode::SERVICE_UNAVAILABLE, "the agent is stopping");

async fn health(State(state): State<AgentHttpState>) -> Response {
    let Some(overview) = state.overview().await else {
        return STOPPING.into_response();
    };
    let body = axum::Json(serde_json::json!({
        "healthy": true,
        "registered": overview.registered,
        "agent_id": overview.agent.map(|agent| agent.to_string()),
    }));
    ([(INSTANCE, state.instance)], body).into_response()
}

async fn metrics(State(state): State<AgentHttpState>) -> Response {
    let Some(overview) = state.overview().await else {
        return STOPPING.into_response();
    };
    let uptime = clock::now().since(state.started).as_secs_f64();
    let mut registry = registry(&overview, uptime);
    state.log_counters.register(&mut registry);
    let gpus = ask(&state.queries, AgentQuery::Gpus)
        .await
        .unwrap_or_default();
    let n_deactivated = gpus.iter().filter(|gpu| gpu.withdrawal.is_some()).count();
    registry.register(
        "slave_gpus_deactivated",
        "GPUs that get no tasks, because of an operator, a check or repeated failures",
        ConstGauge::new(i64::try_from(n_deactivated).unwrap_or(i64::MAX)),
    );
    let on_disk = tokio::task::spawn_blocking(move || {
        let n_destroyed = DestroyedVolume::list(&state.work_dir).len();
        (
            host::report(&state.work_dir, &state.credentials),
            n_destroyed,
        )
    });
    let (report, n_destroyed) = on_disk.await.unwrap_or_default();
    register_host(&mut registry, &report);
    registry.register(
        "slave_volumes_destroyed",
        "Destroyed volumes whose files are still kept",
        ConstGauge::new(i64::try_from(n_destroyed).unwrap_or(i64::MAX)),
    );
    let mut text = String::new();
    if encode(&mut text, &registry).is_err() {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    }
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(header::CONTENT_TYPE, kind)], text).into_response()
}

/// Registers the work directory's disk and the certificate's expiry, as far as they are known.
fn register_host(registry: &mut Registry, report: &HostReport) {
    let gauges = [
        (
            "slave_data_disk_bytes",
            "Size of the work directory's file system",
            report.disk_total_bytes,
        ),
        (
            "slave_data_disk_available_bytes",
            "Free space on the work directory's file system",
            report.disk_free_bytes,
        ),
        (
            "slave_data_disk_inodes",
            "Inodes of the work directory's file system",
            report.inodes_total,
        ),
        (
            "slave_data_disk_available_inodes",
            "Free inodes on the work directory's file system",
            report.inodes_free,
        ),
        (
            "slave_certificate_expiry_timestamp_seconds",
            "When this agent's certificate expires, in Unix time",
            report.certificate_expires_at,
        ),
    ];
    for (name, help, value) in gauges {
        if let Some(value) = value {
            #[expect(clippy::cast_precision_loss, reason = "metrics are doubles")]
            let value = value as f64;
            registry.register(name, help, ConstGauge::new(value));
        }
    }
}

/// Mesos' metric names with `_` for `/`; counters end in `_total`, as the text format requires.
fn registry(overview: &AgentOverview, uptime: f64) -> Registry {
    let mut registry = Registry::default();
    let mut gauge = |name: &str, help: &str, value: f64| {
        registry.register(name, help, ConstGauge::new(value));
    };
    #[expect(clippy::cast_precision_loss, reason = "metrics are doubles")]
    let count = |n: usize| n as f64;
    gauge(
        "slave_uptime_secs",
        "Seconds since the agent started",
        uptime,
    );
    let registered = if overview.registered { 1.0 } else { 0.0 };
    gauge(
        "slave_registered",
        "Whether this agent is registered with a master",
        registered,
    );
    gauge(
        "slave_tasks_starting",
        "Tasks being prepared",
        count(overview.tasks_starting),
    );
    gauge(
        "slave_tasks_running",
        "Running tasks",
        count(overview.tasks_running),
    );
    gauge(
        "slave_tasks_killing",
        "Tasks being killed",
        count(overview.tasks_killing),
    );
    gauge(
        "slave_tasks_recovering",
        "Tasks from before a restart whose containers are not recovered yet",
        count(overview.tasks_recovering),
    );
    gauge(
        "slave_executors",
        "Custom executors, and default executors with tasks",
        count(overview.executors),
    );
    gauge(
        "slave_executors_idle",
        "Custom executors that have no task",
        count(overview.idle_executors),
    );
    for name in [ResourceName::CPUS, ResourceName::MEM, ResourceName::DISK] {
        let held = overview.held_idle.scalar(&name).as_f64();
        let help = "Amount of this resource allocated to custom executors without a task";
        gauge(&format!("slave_executors_idle_{name}"), help, held);
    }
    gauge(
        "slave_status_updates_pending",
        "Status updates awaiting acknowledgement by a framework",
        count(overview.updates_pending),
    );
    gauge(
        "slave_sandboxes_kept",
        "Sandboxes of terminated tasks awaiting garbage collection",
        count(overview.sandboxes_kept),
    );
    gauge(
        "slave_persistent_volumes",
        "Persistent volumes on the agent",
        count(overview.total.volumes().count()),
    );
    gauge(
        "slave_cpus_revocable_total",
        "Allocated but unused cores that are offered as revocable",
        overview.revocable_cpus_total.as_f64(),
    );
    gauge(
        "slave_cpus_revocable_used",
        "Revocable cores allocated to tasks",
        overview.revocable_cpus_used.as_f64(),
    );
    let used = overview.total.minus(&overview.free);
    for name in [ResourceName::CPUS, ResourceName::MEM, ResourceName::DISK] {
        let amount = |resources: &Resources| resources.scalar(&name).as_f64();
        let (total, used) = (amount(&overview.total), amount(&used));
        gauge(
            &format!("slave_{name}_total"),
            "Total amount of this resource on the agent",
            total,
        );
        gauge(
            &format!("slave_{name}_used"),
            "Amount of this resource allocated to tasks",
            used,
        );
        let fraction = if total > 0.0 { used / total } else { 0.0 };
        let help = "Fraction of this resource allocated to tasks, from 0 to 1";
        gauge(&format!("slave_{name}_percent"), help, fraction);
    }
    let counts = overview.counts;
    for (name, help, value) in [
        (
            "slave_tasks_finished",
            "Tasks that finished",
            counts.finished,
        ),
        ("slave_tasks_failed", "Tasks that failed", counts.failed),
        (
            "slave_tasks_killed",
            "Tasks that were killed",
            counts.killed,
        ),
        (
            "slave_tasks_lost",
            "Tasks that reached any other terminal state",
            counts.other,
        ),
    ] {
        registry.register(name, help, ConstCounter::new(value));
    }
    registry
}
