//! The framework's own metrics, and Marathon's JSON form of `/metrics`.

use allotment_framework_sdk::runtime::{Metric, Metrics};
use serde_json::{Map, Value, json};

use crate::core::ServicesStats;

pub(super) fn from_stats(
    stats: &ServicesStats,
    n_waiting_for_data: u64,
    probes: u64,
) -> Vec<Metric> {
    vec![
        Metric::gauge("apps", "Apps", stats.apps),
        Metric::gauge("deployments", "Deployments in progress", stats.deployments),
        Metric::gauge(
            "instances_waiting",
            "Instances waiting for an offer",
            stats.waiting,
        ),
        Metric::gauge(
            "instances_waiting_for_data",
            "Waiting instances that may start only beside their data",
            n_waiting_for_data,
        ),
        Metric::gauge(
            "tasks_staged",
            "Tasks launched and not yet running",
            stats.staged,
        ),
        Metric::gauge("tasks_running", "Tasks running", stats.running),
        Metric::gauge(
            "tasks_unreachable",
            "Tasks on unreachable agents",
            stats.unreachable,
        ),
        Metric::gauge(
            "connected",
            "1 while a master is connected",
            stats.connected,
        ),
        Metric::gauge(
            "apps_concentrated",
            "Apps with too many instances on one agent, although others are eligible",
            stats.concentrated,
        ),
        Metric::counter(
            "instances_moved",
            "Instances moved to spread their app",
            stats.moved,
        ),
        Metric::gauge(
            "instances_stale",
            "Instances that have an old value of a secret",
            stats.stale,
        ),
        Metric::gauge(
            "deployments_stopped",
            "Deployments that a failed step or a paused update has stopped",
            stats.stopped,
        ),
        Metric::counter(
            "autoscale_changes",
            "Changes of an app's number of instances by autoscaling",
            stats.autoscaled,
        ),
        Metric::counter("probes", "Health probes performed", probes),
        Metric::counter("launches", "Tasks launched", stats.launched),
        Metric::counter("kills", "Kills requested", stats.killed),
        Metric::counter("failures", "Tasks that failed or finished", stats.ended),
    ]
}

pub(super) fn json(metrics: &Metrics) -> Value {
    let section = |is_counter: bool, field: &str| -> Map<String, Value> {
        let chosen = metrics
            .values
            .iter()
            .filter(|metric| metric.is_counter == is_counter);
        let entry = |metric: &Metric| {
            (
                format!("{}_{}", metrics.prefix, metric.name),
                json!({ field: metric.value }),
            )
        };
        chosen.map(entry).collect()
    };
    json!({
        "version": "3.0.0",
        "counters": section(true, "count"),
        "gauges": section(false, "value"),
        "histograms": {},
        "meters": {},
        "timers": {},
    })
}
