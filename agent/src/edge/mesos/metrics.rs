//! The agent's metrics under Mesos' names, for `/metrics/snapshot` and `GET_METRICS`.

use allotment_client::mesos::Failure;
use allotment_client::mesos::process::{Metrics, system_metrics};
use allotment_containerizer::clock;
use allotment_types::ResourceName;

use super::super::query::AgentQuery;
use super::{AgentOperatorApi, query_event_loop};
use crate::internal::core::AgentOverview;

impl AgentOperatorApi {
    pub(super) async fn overview(&self) -> Result<AgentOverview, Failure> {
        query_event_loop(&self.queries, AgentQuery::Overview).await
    }

    #[expect(clippy::cast_precision_loss, reason = "metrics are doubles")]
    pub(super) async fn metrics(&self) -> Result<Metrics, Failure> {
        let (snapshot, process) = (self.overview().await?, &self.process);
        let counts = snapshot.counts;
        let durations = [
            ("uptime_secs", clock::now().since(process.started)),
            ("recovery_time_secs", process.recovery_time),
            (
                "executor_directory_max_allowed_age_secs",
                snapshot.sandbox_age_max,
            ),
        ];
        let gauges = [
            ("registered", usize::from(snapshot.registered)),
            ("recovery_errors", process.recovery_errors),
            ("frameworks_active", snapshot.frameworks),
            ("tasks_staging", snapshot.tasks_staging),
            (
                "tasks_starting",
                snapshot.tasks_starting - snapshot.tasks_staging,
            ),
            ("tasks_running", snapshot.tasks_running),
            ("tasks_killing", snapshot.tasks_killing),
            (
                "executors_registering",
                snapshot.executor_states.registering,
            ),
            ("executors_running", snapshot.executor_states.running),
            (
                "executors_terminating",
                snapshot.executor_states.terminating,
            ),
        ];
        let counters = [
            ("tasks_finished", counts.finished),
            ("tasks_failed", counts.failed),
            ("tasks_killed", counts.killed),
            ("tasks_gone", counts.gone),
            ("tasks_error", counts.error),
            ("tasks_lost", counts.other - counts.gone - counts.error),
            ("executors_terminated", counts.executors_terminated),
            ("executors_preempted", counts.preempted),
            ("container_launch_errors", counts.launch_errors),
            ("valid_status_updates", counts.valid_updates),
            ("invalid_status_updates", counts.invalid_updates),
            ("valid_framework_messages", counts.valid_messages),
            ("invalid_framework_messages", counts.invalid_messages),
        ];
        let values = durations
            .map(|(name, time)| (name, time.as_secs_f64()))
            .into_iter();
        let values = values.chain(gauges.map(|(name, n)| (name, n as f64)));
        let values = values.chain(counters.map(|(name, n)| (name, n as f64)));
        let mut metrics: Metrics = values
            .map(|(name, n)| (format!("slave/{name}"), n))
            .collect();
        let (fetches, removals) = (&process.fetcher.fetches, &process.sandbox_removals);
        let (cache_total, cache_used) = process.fetcher.cache_bytes();
        let others = [
            ("gc/path_removals_pending", snapshot.sandboxes_kept as u64),
            ("gc/path_removals_succeeded", removals.succeeded()),
            ("gc/path_removals_failed", removals.failed()),
            (
                "containerizer/fetcher/task_fetches_succeeded",
                fetches.succeeded(),
            ),
            (
                "containerizer/fetcher/task_fetches_failed",
                fetches.failed(),
            ),
            ("containerizer/fetcher/cache_size_total_bytes", cache_total),
            ("containerizer/fetcher/cache_size_used_bytes", cache_used),
            (
                "containerizer/mesos/filesystem/containers_new_rootfs",
                snapshot.containers_with_image as u64,
            ),
            (
                "containerizer/mesos/provisioner/remove_container_errors",
                process.root_removals.failed(),
            ),
        ];
        metrics.extend(others.map(|(name, n)| (name.to_owned(), n as f64)));
        add_resources(&snapshot, &mut metrics);
        metrics.extend(system_metrics());
        Ok(metrics)
    }
}

fn add_resources(snapshot: &AgentOverview, metrics: &mut Metrics) {
    let used = snapshot.total.minus(&snapshot.free);
    for name in [
        ResourceName::CPUS,
        ResourceName::MEM,
        ResourceName::DISK,
        ResourceName::GPUS,
    ] {
        let ordinary = [snapshot.total.scalar(&name), used.scalar(&name)].map(|n| n.as_f64());
        let revocable = if name == ResourceName::CPUS {
            [snapshot.revocable_cpus_total, snapshot.revocable_cpus_used].map(|n| n.as_f64())
        } else {
            [0.0; 2]
        };
        for (kind, [total, used]) in [("", ordinary), ("_revocable", revocable)] {
            // In Mesos, "percent" is a fraction.
            let fraction = if total > 0.0 { used / total } else { 0.0 };
            for (measure, value) in [("total", total), ("used", used), ("percent", fraction)] {
                metrics.push((format!("slave/{name}{kind}_{measure}"), value));
            }
        }
    }
}
