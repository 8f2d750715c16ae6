//! The plain HTTP endpoints `/metrics` and `/redirect`, and the routing to Mesos' APIs.
//!
//! A master that is not the leader serves these two itself, and the endpoints about its own
//! process, such as `/health`. It redirects the other Mesos paths to the leader as Mesos does:
//! 307 with a `Location` that has no scheme.

use std::convert::Infallible;
use std::sync::Arc;

use allotment_proto::allot::limits_server::LimitsServer;
use allotment_proto::allot::provisioning_server::ProvisioningServer;
use allotment_proto::allot::secrets_server::SecretsServer;
use allotment_security::{Object, Right};
use axum::Router;
use axum::extract::{Request as HttpRequest, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use http::{StatusCode, Uri, header};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::access::{AccessService, sign_in};
use super::driver::CoreLoopEvent;
use super::driver::query_loop;
use super::grpc::CoreService;
use super::health_metrics::HealthMetrics;
use super::masters::MastersService;
use super::schedulers::Schedulers;
use super::{HttpVisitor, mesos, role_metrics};
use crate::internal::core::{MasterCounters, MasterMetrics, MasterReply, MasterRequest};

pub(super) fn router(
    schedulers: Schedulers,
    masters: MastersService,
    access: AccessService,
    api: mesos::MesosApi,
    health: HealthMetrics,
) -> Router {
    let service = access.core.clone();
    let grpc = service.clone().routes(masters);
    let grpc = grpc.add_service(schedulers.server());
    let grpc = grpc.add_service(LimitsServer::new(service.clone()));
    let grpc = grpc.add_service(SecretsServer::new(access.clone()));
    let grpc = grpc.add_service(ProvisioningServer::new(access.clone()));
    let grpc = grpc.add_service(access.clone().server());
    let grpc = grpc.into_axum_router().merge(sign_in::router(access));
    let pages = Router::new()
        .route("/metrics", get(metrics).with_state(health))
        .route("/redirect", any(redirect))
        .with_state(service.clone());
    // The gRPC services reject calls themselves, with the leader's address in the status.
    let to_leader = axum::middleware::from_fn_with_state(service, redirect_unless_leader);
    // Mesos' paths have prefixes and aliases, which a router cannot express.
    let mesos = axum::middleware::from_fn_with_state(Arc::new(api), mesos::serve);
    let rest = any(not_found)
        .layer::<_, Infallible>(to_leader)
        .layer(mesos);
    grpc.merge(pages).fallback_service(rest)
}

pub(super) fn is_grpc(request: &HttpRequest) -> bool {
    let kind = request.headers().get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

async fn redirect_unless_leader(
    State(service): State<CoreService>,
    request: HttpRequest,
    next: Next,
) -> Response {
    if is_grpc(&request) {
        return next.run(request).await;
    }
    match service.leader_elsewhere() {
        None => next.run(request).await,
        Some(leader) => leader_redirect(leader.as_deref(), request.uri()),
    }
}

pub(super) fn leader_redirect(leader: Option<&str>, uri: &Uri) -> Response {
    let Some(leader) = leader else {
        let message = "this master is not the leader, and no leader is currently known\n";
        return (StatusCode::SERVICE_UNAVAILABLE, message).into_response();
    };
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let location = format!("//{leader}{path}");
    (
        StatusCode::TEMPORARY_REDIRECT,
        [(header::LOCATION, location)],
    )
        .into_response()
}

/// Mesos' `/redirect`: a follower redirects to the leader. The leader answers 200, with its own
/// address in `Location`.
async fn redirect(State(service): State<CoreService>) -> Response {
    match service.leader_elsewhere() {
        Some(leader) => leader_redirect(leader.as_deref(), &Uri::from_static("/")),
        None => {
            let location = [(header::LOCATION, format!("//{}/", service.address))];
            (location, "this master is the leader\n").into_response()
        }
    }
}

async fn not_found(request: HttpRequest) -> Response {
    if is_grpc(&request) {
        let message = format!(
            "this master does not implement the method {}",
            request.uri().path()
        );
        return tonic::Status::unimplemented(message).into_http();
    }
    let message = "the master serves /metrics, /health, /version, /redirect, /api/v1, /state and its gRPC services here\n";
    (StatusCode::NOT_FOUND, message).into_response()
}

async fn metrics(State(health): State<HealthMetrics>, visitor: HttpVisitor) -> Response {
    let service = &health.core;
    let mut registry = Registry::default();
    health.register_process(&mut registry).await;
    if service.leader_elsewhere().is_some() {
        let help = "Whether this master is the leader";
        registry.register("master_elected", help, ConstGauge::new(0.0));
        return metrics_response(&registry);
    }
    let snapshot = match service.request(MasterRequest::Metrics).await {
        Ok(MasterReply::Metrics(snapshot)) => snapshot,
        Ok(_) => return StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        Err(status) => {
            let message = status.message().to_owned();
            return (StatusCode::SERVICE_UNAVAILABLE, message).into_response();
        }
    };
    let mut roles = match service.request(MasterRequest::ListRoles).await {
        Ok(MasterReply::Roles(roles)) => roles,
        _ => Vec::new(),
    };
    roles.retain(|role| visitor.caller.can(Right::View, Object::Role(&role.name)));
    // These use Mesos' names with `_` in place of `/`. Counters end in `_total`, as the text format
    // requires.
    role_metrics::register(&mut registry, &roles);
    register_cluster_gauges(&mut registry, &snapshot);
    if let Some(statistics) = query_loop(&service.events, CoreLoopEvent::Statistics).await {
        let help = "Agents that receive only the endpoints that they use";
        registry.register(
            "master_network_agents_partial",
            help,
            ConstGauge::new(number(statistics.partial_tables)),
        );
    }
    register_resource_gauges(&mut registry, &snapshot);
    register_counters(&mut registry, &snapshot.counters);
    health.register_cluster(&mut registry).await;
    health
        .ingress
        .register_metrics(&mut registry, &visitor.caller);
    metrics_response(&registry)
}

pub(super) fn metrics_response(registry: &Registry) -> Response {
    let mut text = String::new();
    match encode(&mut text, registry) {
        Ok(()) => {
            let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
            ([(header::CONTENT_TYPE, kind)], text).into_response()
        }
        Err(std::fmt::Error) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

/// Registers the master's uptime and the numbers of agents, frameworks, offers, services and tasks.
fn register_cluster_gauges(registry: &mut Registry, metrics: &MasterMetrics) {
    let mut gauge = |name: String, help: &str, value: f64| {
        registry.register(name, help, ConstGauge::new(value));
    };
    gauge(
        "master_elected".to_owned(),
        "Whether this master is the leader",
        1.0,
    );
    gauge(
        "master_uptime_secs".to_owned(),
        "Seconds since the master started",
        metrics.uptime_secs,
    );
    let counts = [
        (
            "master_slaves_active",
            "Connected agents",
            metrics.agents_active,
        ),
        (
            "master_slaves_inactive",
            "Disconnected agents that are not yet marked unreachable",
            metrics.agents_inactive,
        ),
        (
            "master_slaves_unreachable",
            "Unreachable agents",
            metrics.agents_unreachable,
        ),
        (
            "master_frameworks_active",
            "Connected frameworks",
            metrics.frameworks_active,
        ),
        (
            "master_frameworks_inactive",
            "Disconnected frameworks that are not yet removed",
            metrics.frameworks_inactive,
        ),
        (
            "master_outstanding_offers",
            "Offers waiting for a response",
            metrics.outstanding_offers,
        ),
        (
            "master_network_agents",
            "Agents that receive the endpoint table",
            metrics.network.agents,
        ),
        (
            "master_rooms_kept",
            "Ended service tasks whose room is kept for their restart",
            metrics.rooms_kept,
        ),
        (
            "master_tasks_asked_to_yield",
            "Movable tasks that are asked to end for waiting work",
            metrics.tasks_asked_to_yield,
        ),
        (
            "master_gpus_shared",
            "GPU devices on which tasks with fractions run",
            metrics.gpus_shared,
        ),
        (
            "master_network_endpoints",
            "Running tasks in the endpoint table",
            metrics.network.endpoints,
        ),
        (
            "master_network_services",
            "Services that have tasks",
            metrics.network.services,
        ),
        (
            "master_network_services_unready",
            "Services that have tasks, but no ready backend",
            metrics.network.services_unready,
        ),
    ];
    for (name, help, value) in counts {
        gauge(name.to_owned(), help, number(value));
    }
    for (state, count) in &metrics.tasks {
        gauge(
            format!("master_tasks_{state}"),
            "Active tasks in this state",
            number(*count),
        );
    }
}

/// Registers the total, allocated amount and allocated fraction of each resource.
fn register_resource_gauges(registry: &mut Registry, metrics: &MasterMetrics) {
    let mut gauge = |name: String, help: &str, value: f64| {
        registry.register(name, help, ConstGauge::new(value));
    };
    for (name, total, used) in &metrics.resources {
        let name: String = name
            .chars()
            .map(|c| if c.is_ascii_alphanumeric() { c } else { '_' })
            .collect();
        gauge(
            format!("master_{name}_total"),
            "Total amount of this resource on all agents",
            *total,
        );
        gauge(
            format!("master_{name}_used"),
            "Amount of this resource allocated to tasks",
            *used,
        );
        let share = if *total > 0.0 { used / total } else { 0.0 };
        gauge(
            format!("master_{name}_percent"),
            "Allocated fraction of the total, 0 to 1",
            share,
        );
    }
}

/// Registers the counters. The pattern is exhaustive, so that a new counter cannot be forgotten.
fn register_counters(registry: &mut Registry, counters: &MasterCounters) {
    let MasterCounters {
        tasks_launched,
        tasks_finished,
        tasks_failed,
        tasks_killed,
        tasks_error,
        tasks_lost,
        tasks_dropped,
        tasks_gone,
        calls,
        calls_rejected,
        agent_messages,
        updates_received,
        updates_invalid,
        updates_sent,
        acknowledgements,
        offers_sent,
        offers_expired,
        allocation_runs,
        allocation_runs_unfinished,
        allocation_evaluations,
        agent_registrations,
        agent_reregistrations,
        agents_unreachable,
        // Only in `/metrics/snapshot`.
        agents_removed: _,
        tasks_gone_by_operator: _,
        calls_by_type: _,
    } = *counters;
    let counters = [
        ("master_tasks_launched", "Tasks launched", tasks_launched),
        ("master_tasks_finished", "Tasks finished", tasks_finished),
        ("master_tasks_failed", "Tasks failed", tasks_failed),
        ("master_tasks_killed", "Tasks killed", tasks_killed),
        (
            "master_tasks_error",
            "Tasks rejected as invalid",
            tasks_error,
        ),
        ("master_tasks_lost", "Tasks lost", tasks_lost),
        ("master_tasks_dropped", "Tasks dropped", tasks_dropped),
        ("master_tasks_gone", "Tasks gone", tasks_gone),
        ("master_calls", "Calls from frameworks", calls),
        ("master_calls_rejected", "Calls rejected", calls_rejected),
        (
            "master_agent_messages",
            "Messages from agents",
            agent_messages,
        ),
        (
            "master_messages_status_update",
            "Status updates from agents",
            updates_received,
        ),
        (
            "master_invalid_status_updates",
            "Invalid status updates",
            updates_invalid,
        ),
        (
            "master_status_updates_sent",
            "Status updates sent to frameworks",
            updates_sent,
        ),
        (
            "master_messages_status_update_acknowledgement",
            "Acknowledgements forwarded to agents",
            acknowledgements,
        ),
        ("master_offers_sent", "Offers sent", offers_sent),
        (
            "master_offers_expired",
            "Offers rescinded after the offer timeout",
            offers_expired,
        ),
        (
            "allocator_mesos_allocation_runs",
            "Allocation rounds",
            allocation_runs,
        ),
        (
            "allocator_allocation_runs_unfinished",
            "Allocation rounds that reached the round_looks limit and continued immediately",
            allocation_runs_unfinished,
        ),
        (
            "allocator_looks",
            "Framework-agent evaluations by the allocator",
            allocation_evaluations,
        ),
        (
            "master_slave_registrations",
            "Agent registrations",
            agent_registrations,
        ),
        (
            "master_slave_reregistrations",
            "Agent re-registrations",
            agent_reregistrations,
        ),
        (
            "master_slave_unreachable_completed",
            "Agents marked unreachable",
            agents_unreachable,
        ),
    ];
    for (name, help, value) in counters {
        registry.register(name, help, ConstCounter::new(value));
    }
}

#[expect(clippy::cast_precision_loss, reason = "counts stay far below 2^53")]
pub(super) fn number(count: u64) -> f64 {
    count as f64
}
