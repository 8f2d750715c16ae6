//! `/metrics/snapshot` and GET_METRICS: the metrics of Mesos that this master measures too.

use std::collections::BTreeMap;

use allotment_client::mesos::Failure;
use allotment_client::mesos::process::{self, Metrics};
use allotment_proto::allot::RoleView;
use allotment_proto::scheduler::call::Type;

use super::super::access::gate::AuthenticatedCall;
use super::super::driver::{CoreLoopEvent, query_loop};
use super::super::grpc::reply_mismatch;
use super::super::http::number;
use super::super::masters::not_leading;
use super::super::replica::ToReplica;
use super::super::timings::Statistics;
use super::super::{clock, data_dir};
use super::{MesosApi, failure, messages};
use crate::internal::core::{self, ActivityCounts, MasterReply, MasterRequest};

/// Mesos' names for the counts of calls.
const CALLS: [(&str, Type); 12] = [
    ("unregister_framework", Type::Teardown),
    ("launch_tasks", Type::Accept),
    ("decline_offers", Type::Decline),
    ("revive_offers", Type::Revive),
    ("suppress_offers", Type::Suppress),
    ("kill_task", Type::Kill),
    ("status_update_acknowledgement", Type::Acknowledge),
    (
        "operation_status_update_acknowledgement",
        Type::AcknowledgeOperationStatus,
    ),
    ("reconcile_tasks", Type::Reconcile),
    ("reconcile_operations", Type::ReconcileOperations),
    ("framework_to_executor", Type::Message),
    ("resource_request", Type::Request),
];

/// Collects all metrics. As in Mesos, a follower reports zero for everything that only the leader
/// knows.
pub(super) async fn read(api: &MesosApi, caller: &AuthenticatedCall) -> Result<Metrics, Failure> {
    let is_leader = api.core().leader_elsewhere().is_none();
    let uptime = clock::now().since(api.started_at).as_secs_f64();
    let mut metrics = process::system_metrics();
    metrics.push(("master/elected".to_owned(), u8::from(is_leader).into()));
    metrics.push(("master/uptime_secs".to_owned(), uptime));
    let events = &api.core().events;
    let queued = (events.max_capacity() - events.capacity()) as u64;
    metrics.push(("master/event_queue_messages".to_owned(), number(queued)));
    let (mut reading, mut statistics) = (Box::default(), Statistics::default());
    if is_leader {
        reading = match api
            .core()
            .request(MasterRequest::Metrics)
            .await
            .map_err(failure)?
        {
            MasterReply::Metrics(reading) => reading,
            _ => return Err(reply_mismatch().into()),
        };
        let reply = query_loop(events, CoreLoopEvent::Statistics).await;
        statistics = reply.ok_or_else(|| failure(not_leading(None)))?;
        let roles = api.roles(caller).await?;
        for role in &roles {
            add_role_metrics(role, &roles, &mut metrics);
        }
    }
    add_count_metrics(&reading, &mut metrics);
    add_activity_metrics(&reading, &statistics.activity, &mut metrics);
    add_resource_metrics(&reading, &statistics, &mut metrics);
    let timings = &statistics.timings;
    metrics.extend(timings.round.metrics("allocator/mesos/allocation_run_ms"));
    metrics.extend((timings.round_wait).metrics("allocator/mesos/allocation_run_latency_ms"));
    add_registrar_metrics(api, &statistics, &mut metrics).await;
    metrics.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(metrics)
}

/// The Raft log is reported as Mesos' registrar.
async fn add_registrar_metrics(api: &MesosApi, statistics: &Statistics, out: &mut Metrics) {
    let data_dir = api.data_dir.clone();
    let bytes = tokio::task::spawn_blocking(move || data_dir::registry_bytes(&data_dir));
    let members = query_loop(&api.replica, ToReplica::Inspect).await;
    let voters = members.map(|overview| {
        overview
            .status
            .peers
            .iter()
            .filter(|peer| peer.voter)
            .count()
    });
    let recovery = statistics.timings.recovery.as_secs_f64() * 1e3;
    let values = [
        // A master serves only after it has read its log.
        ("log/recovered", Some(1.0)),
        ("log/ensemble_size", voters.map(|n| number(n as u64))),
        ("registry_size_bytes", bytes.await.ok().map(number)),
        (
            "queued_operations",
            Some(number(statistics.proposals_queued)),
        ),
        ("state_fetch_ms", Some(recovery)),
    ];
    for (name, value) in values {
        out.extend(value.map(|value| (format!("registrar/{name}"), value)));
    }
    out.extend(
        statistics
            .timings
            .commit
            .metrics("registrar/state_store_ms"),
    );
}

fn add_activity_metrics(reading: &core::MasterMetrics, counts: &ActivityCounts, out: &mut Metrics) {
    let calls = |kind: Type| reading.counters.calls_by_type[kind as usize];
    let (to, from) = (counts.to_executors, counts.from_executors);
    // The two readings are not taken at the same instant.
    let subscriptions = calls(Type::Subscribe).saturating_sub(counts.resubscriptions);
    let values = [
        ("messages_register_framework", subscriptions),
        ("messages_reregister_framework", counts.resubscriptions),
        ("messages_executor_to_framework", from.valid + from.invalid),
        ("messages_exited_executor", counts.executor_exits),
        ("messages_unregister_slave", counts.agent_unregistrations),
        ("messages_update_slave", counts.agent_updates),
        ("valid_framework_to_executor_messages", to.valid),
        ("invalid_framework_to_executor_messages", to.invalid),
        ("valid_executor_to_framework_messages", from.valid),
        ("invalid_executor_to_framework_messages", from.invalid),
        (
            "invalid_status_update_acknowledgements",
            calls(Type::Acknowledge).saturating_sub(reading.counters.acknowledgements),
        ),
        ("slave_unreachable_scheduled", counts.agent_timeouts_started),
        ("slave_unreachable_canceled", counts.agent_timeouts_canceled),
        ("recovery_slave_removals", counts.agents_not_recovered),
    ];
    out.extend(values.map(|(name, count)| (format!("master/{name}"), number(count))));
    for ((state, source, reason), count) in &counts.task_ends {
        let parts = [
            state.as_str_name(),
            source.as_str_name(),
            reason.as_str_name(),
        ];
        // Mesos' metrics use the names of its older protocol.
        let name = parts.join("/").to_lowercase().replace("agent", "slave");
        out.push((format!("master/{name}"), number(*count)));
    }
}

fn add_count_metrics(reading: &core::MasterMetrics, out: &mut Metrics) {
    let counters = &reading.counters;
    let active = reading.agents_active - reading.agents_deactivated;
    let valid_updates = counters.updates_received - counters.updates_invalid;
    let values = [
        ("slaves_connected", reading.agents_active),
        ("slaves_disconnected", reading.agents_inactive),
        ("slaves_active", active),
        (
            "slaves_inactive",
            reading.agents_inactive + reading.agents_deactivated,
        ),
        ("slaves_unreachable", reading.agents_unreachable),
        ("slave_registrations", counters.agent_registrations),
        ("slave_reregistrations", counters.agent_reregistrations),
        (
            "slave_removals",
            counters.agents_removed + counters.agents_unreachable,
        ),
        (
            "slave_removals/reason_unhealthy",
            counters.agents_unreachable,
        ),
        (
            "slave_removals/reason_unregistered",
            counters.agents_removed,
        ),
        ("slave_unreachable_completed", counters.agents_unreachable),
        ("frameworks_connected", reading.frameworks_active),
        ("frameworks_disconnected", reading.frameworks_inactive),
        ("frameworks_active", reading.frameworks_active),
        ("frameworks_inactive", reading.frameworks_inactive),
        ("outstanding_offers", reading.outstanding_offers),
        ("operations/total", reading.operations),
        ("tasks_finished", counters.tasks_finished),
        ("tasks_failed", counters.tasks_failed),
        ("tasks_killed", counters.tasks_killed),
        ("tasks_error", counters.tasks_error),
        ("tasks_lost", counters.tasks_lost),
        ("tasks_dropped", counters.tasks_dropped),
        (
            "tasks_gone",
            counters.tasks_gone - counters.tasks_gone_by_operator,
        ),
        ("tasks_gone_by_operator", counters.tasks_gone_by_operator),
        ("dropped_messages", counters.calls_rejected),
        ("messages_register_slave", counters.agent_registrations),
        ("messages_reregister_slave", counters.agent_reregistrations),
        ("messages_status_update", counters.updates_received),
        ("valid_status_updates", valid_updates),
        ("invalid_status_updates", counters.updates_invalid),
        (
            "valid_status_update_acknowledgements",
            counters.acknowledgements,
        ),
    ];
    out.extend(values.map(|(name, count)| (format!("master/{name}"), number(count))));
    for state in ["staging", "starting", "running", "killing", "unreachable"] {
        let found = reading.tasks.iter().find(|(name, _)| *name == state);
        let count = found.map_or(0, |(_, count)| *count);
        out.push((format!("master/tasks_{state}"), number(count)));
    }
    for (name, kind) in CALLS {
        let count = counters.calls_by_type[kind as usize];
        out.push((format!("master/messages_{name}"), number(count)));
    }
    let runs = number(counters.allocation_runs);
    out.push(("allocator/mesos/allocation_runs".to_owned(), runs));
}

fn add_resource_metrics(reading: &core::MasterMetrics, statistics: &Statistics, out: &mut Metrics) {
    let mut add = |name: &str, (total, used): (f64, f64)| {
        let fraction = if total > 0.0 { used / total } else { 0.0 };
        for (suffix, value) in [("total", total), ("used", used), ("percent", fraction)] {
            out.push((format!("master/{name}_{suffix}"), value));
        }
    };
    let (_, revocable_used) = reading.revocable_cpus;
    for name in ["cpus", "gpus", "mem", "disk"] {
        let found = reading.resources.iter().find(|(known, ..)| known == name);
        let (total, used) = found.map_or((0.0, 0.0), |(_, total, used)| (*total, *used));
        // Only cores are oversubscribed.
        let (regular, revocable) = match name {
            "cpus" => (
                (total, (used - revocable_used).max(0.0)),
                reading.revocable_cpus,
            ),
            _ => ((total, used), (0.0, 0.0)),
        };
        add(name, regular);
        add(&format!("{name}_revocable"), revocable);
    }
    let mut usage_by_name = BTreeMap::from(["cpus", "mem", "disk"].map(|name| (name, (0.0, 0.0))));
    let known = reading.resources.iter();
    usage_by_name.extend(known.map(|(name, total, used)| (name.as_str(), (*total, *used))));
    for (name, (total, used)) in usage_by_name {
        let held = used + statistics.offered.get(name).unwrap_or(&0.0);
        let prefix = format!("allocator/mesos/resources/{name}");
        out.push((format!("{prefix}/total"), total));
        out.push((format!("{prefix}/offered_or_allocated"), held));
    }
}

fn add_role_metrics(role: &RoleView, roles: &[RoleView], out: &mut Metrics) {
    let name = &role.name;
    out.push((
        format!("allocator/mesos/roles/{name}/shares/dominant"),
        role.dominant_share,
    ));
    if !messages::has_quota(role) {
        return;
    }
    let children = format!("{name}/");
    let subtree = (roles.iter())
        .filter(|other_role| other_role.name == *name || other_role.name.starts_with(&children));
    let held = subtree.flat_map(|other_role| {
        other_role
            .allocated
            .scalars
            .iter()
            .chain(&other_role.offered.scalars)
    });
    let mut held = messages::amounts(held);
    for quota in role.guarantees.iter().chain(&role.limits) {
        held.entry(quota.name.clone()).or_default();
    }
    let kinds = [
        ("guarantee", messages::amounts(&role.guarantees)),
        ("limit", messages::amounts(&role.limits)),
        ("consumed", messages::amounts(&role.consumed)),
        ("offered_or_allocated", held),
    ];
    for (kind, amounts) in kinds {
        for (resource, amount) in amounts {
            let key = format!("allocator/mesos/quota/roles/{name}/resources/{resource}/{kind}");
            out.push((key, amount.value));
        }
    }
}
