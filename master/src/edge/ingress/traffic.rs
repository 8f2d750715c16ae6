//! The requests of each route on all nodes, since this master became the leader, and their metrics.

use std::collections::BTreeMap;

use allotment_routes::internal::wire::RouteTraffic;
use allotment_routes::{LATENCY_BOUNDS, team_of};
use allotment_security::Caller;
use allotment_types::Timestamp;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::super::http::number;
use super::super::role_metrics::{Labelled, label};
use super::hub::IngressHub;
use super::view::can_view;
use crate::internal::core::network::ingress::stored::StoredRoutes;

#[derive(Debug, Default)]
pub(super) struct TrafficTotals {
    /// By entry key and route name.
    routes: BTreeMap<String, BTreeMap<String, RouteTotals>>,
    pub(super) n_unrouted: u64,
    pub(super) n_dropped_log_lines: u64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct RouteTotals {
    pub(super) responses: [u64; 5],
    latencies: [u64; LATENCY_BOUNDS.len() + 1],
    latency_micros: u64,
    response_bytes: u64,
    retries: u64,
    pub(super) last_error: Option<(String, Timestamp)>,
}

impl TrafficTotals {
    pub(super) fn add(&mut self, now: Timestamp, counts: RouteTraffic) {
        let totals = self
            .routes
            .entry(counts.entry)
            .or_default()
            .entry(counts.route)
            .or_default();
        let responses = totals.responses.iter_mut().zip(counts.responses);
        let latencies = totals.latencies.iter_mut().zip(counts.latencies);
        let others = [
            (&mut totals.latency_micros, counts.latency_micros),
            (&mut totals.response_bytes, counts.response_bytes),
            (&mut totals.retries, counts.retries),
        ];
        for (total, count) in responses.chain(latencies).chain(others) {
            *total = total.wrapping_add(count);
        }
        if !counts.last_error.is_empty() {
            totals.last_error = Some((counts.last_error, now));
        }
    }

    pub(super) fn get(&self, key: &str, route: &str) -> Option<&RouteTotals> {
        self.routes.get(key)?.get(route)
    }

    /// Forgets the routes that a definition no longer has.
    pub(super) fn retain(&mut self, key: &str, stored: Option<&StoredRoutes>) {
        match (self.routes.get_mut(key), stored) {
            (Some(totals), Some(stored)) => {
                totals.retain(|name, _| {
                    stored
                        .definition
                        .routes
                        .iter()
                        .any(|route| route.name() == *name)
                });
            }
            _ => drop(self.routes.remove(key)),
        }
    }
}

type Labels = Vec<(&'static str, String)>;

#[derive(Debug)]
struct RouteMetrics(Vec<(Labels, RouteTotals)>);

impl Collector for RouteMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let help = "Requests and TCP connections of a route, by the class of their status";
        let mut family =
            encoder.encode_descriptor("ingress_requests", help, None, MetricType::Counter)?;
        for (labels, totals) in &self.0 {
            for (class, count) in (1..).zip(totals.responses) {
                let labels = [&labels[..], &[label("code", &format!("{class}xx"))]].concat();
                family
                    .encode_family(&labels)?
                    .encode_counter::<NoLabelSet, _, u64>(&count, None)?;
            }
        }
        let bytes: fn(&RouteTotals) -> u64 = |it| it.response_bytes;
        let counters = [
            ("ingress_response_bytes", "Bytes of response bodies", bytes),
            (
                "ingress_retries",
                "Attempts after the first, on any backend",
                |it| it.retries,
            ),
        ];
        for (name, help, value_of) in counters {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (labels, totals) in &self.0 {
                family
                    .encode_family(labels)?
                    .encode_counter::<NoLabelSet, _, u64>(&value_of(totals), None)?;
            }
        }
        let help = "The time from a request's head to its response's";
        let mut family = encoder.encode_descriptor(
            "ingress_response_seconds",
            help,
            None,
            MetricType::Histogram,
        )?;
        for (labels, totals) in &self.0 {
            let bounds = LATENCY_BOUNDS
                .iter()
                .map(|micros| number(*micros) / 1e6)
                .chain([f64::MAX]);
            let buckets = Vec::from_iter(bounds.zip(totals.latencies));
            let (sum, count) = (
                number(totals.latency_micros) / 1e6,
                totals.latencies.iter().sum(),
            );
            family
                .encode_family(labels)?
                .encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
        }
        Ok(())
    }
}

pub(super) fn register(registry: &mut Registry, hub: &IngressHub, caller: &Caller) {
    let (mut routes, expiries, mut n_unpublished) = (Vec::new(), Labelled::default(), 0_u32);
    for (key, stored) in hub
        .routes
        .iter()
        .filter(|(_, it)| can_view(caller, &it.definition))
    {
        let definition = &stored.definition;
        for (name, totals) in hub.traffic.routes.get(key).into_iter().flatten() {
            let labels = vec![
                label("team", team_of(&definition.role)),
                label("workload", &definition.key),
                label("route", name),
            ];
            routes.push((labels, totals.clone()));
        }
        for (route, problem) in stored.routes() {
            n_unpublished += u32::from(problem.is_some() || !route.blocked.is_empty());
            if let Some(certificate) = hub
                .certificates
                .view(&route.host)
                .filter(|_| problem.is_none())
            {
                expiries
                    .get_or_create(&vec![label("host", &route.host)])
                    .set(number(certificate.expires_at));
            }
        }
    }
    registry.register_collector(Box::new(RouteMetrics(routes)));
    let help = "When the certificate of a host expires, in Unix time";
    registry.register(
        "ingress_certificate_expiry_timestamp_seconds",
        help,
        expiries,
    );
    let reports = || hub.feed.streams.values().map(|stream| &stream.report);
    for (name, help, value) in [
        (
            "ingress_nodes",
            "Agents that are picked for the ingress",
            hub.nodes.len() as u64,
        ),
        (
            "ingress_nodes_serving",
            "Those that are connected and listen",
            reports().filter(|it| it.is_serving).count() as u64,
        ),
        (
            "ingress_connections",
            "Open connections of clients",
            reports().map(|it| it.connections).sum(),
        ),
        (
            "ingress_routes_unpublished",
            "Routes that are not published",
            n_unpublished.into(),
        ),
    ] {
        registry.register(name, help, ConstGauge::new(number(value)));
    }
    for (name, help, value) in [
        (
            "ingress_unrouted_requests",
            "Requests that took no route",
            hub.traffic.n_unrouted,
        ),
        (
            "ingress_log_lines_dropped",
            "Lines that nodes could not write to the access log",
            hub.traffic.n_dropped_log_lines,
        ),
    ] {
        registry.register(name, help, ConstCounter::new(value));
    }
}
