//! The contents of `/metrics`.

use allotment_client::disk::DiskHealth;
use axum::response::{IntoResponse, Response};
use http::header;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// One value, named without the framework's prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metric {
    /// Its name.
    pub name: &'static str,
    /// Its description.
    pub help: &'static str,
    /// Its current value.
    pub value: u64,
    /// Whether it is a counter or a gauge.
    pub is_counter: bool,
}

impl Metric {
    /// A value that can go up and down.
    pub fn gauge(name: &'static str, help: &'static str, value: impl TryInto<u64>) -> Self {
        Self {
            name,
            help,
            value: value.try_into().unwrap_or(0),
            is_counter: false,
        }
    }

    /// A value that only goes up. Its name gets the suffix `_total`.
    pub fn counter(name: &'static str, help: &'static str, value: u64) -> Self {
        Self {
            is_counter: true,
            ..Self::gauge(name, help, value)
        }
    }
}

/// All metrics of a process. As a response, they are OpenMetrics text.
#[derive(Debug, Clone)]
pub struct Metrics {
    /// The framework's prefix.
    pub prefix: &'static str,
    /// The framework's values and the runtime's.
    pub values: Vec<Metric>,
}

impl IntoResponse for Metrics {
    fn into_response(self) -> Response {
        self.with_disks(&[])
    }
}

impl Metrics {
    /// The response, with a series for each fault.
    pub(super) fn with_disks(self, disks: &[DiskHealth]) -> Response {
        let mut registry = Registry::with_prefix(self.prefix);
        if !disks.is_empty() {
            let faults = Family::<Vec<(&str, String)>, Gauge>::default();
            for disk in disks {
                faults
                    .get_or_create(&disk.labels())
                    .set(disk.is_active.into());
            }
            registry.register(DiskHealth::METRIC, DiskHealth::METRIC_HELP, faults);
        }
        for Metric {
            name,
            help,
            value,
            is_counter,
        } in self.values
        {
            if is_counter {
                registry.register(name, help, ConstCounter::new(value));
            } else {
                let value = i64::try_from(value).unwrap_or(i64::MAX);
                registry.register(name, help, ConstGauge::new(value));
            }
        }
        let mut text = String::new();
        let _infallible = encode(&mut text, &registry);
        ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response()
    }
}

/// The runtime's counters, which every framework has.
#[derive(Debug, Clone, Default)]
pub(super) struct RuntimeCounters {
    pub(super) requests: Counter,
    pub(super) refusals: Counter,
    pub(super) commits: Counter,
    pub(super) records: Counter,
    pub(super) rejections: Counter,
}

impl RuntimeCounters {
    pub(super) fn values(&self, leads: bool) -> [Metric; 6] {
        let counter = |name, help, counter: &Counter| Metric::counter(name, help, counter.get());
        [
            Metric::gauge("leading", "1 while this process is the leader", leads),
            counter(
                "http_requests",
                "HTTP and gRPC requests answered",
                &self.requests,
            ),
            counter(
                "http_refusals",
                "HTTP responses with status 400 and above",
                &self.refusals,
            ),
            counter(
                "store_commits",
                "Group commits of the framework's state",
                &self.commits,
            ),
            counter("store_records", "Records in those commits", &self.records),
            counter(
                "store_rejections",
                "Changes that exceeded a limit of the store, after which the state was reloaded",
                &self.rejections,
            ),
        ]
    }
}
