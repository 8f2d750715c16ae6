//! The requests of each route since the last report.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use allotment_routes::LATENCY_BOUNDS;
use allotment_routes::internal::wire::RouteTraffic;

use crate::lock;

/// The counters that have changed, so that a report takes no time for idle routes.
#[derive(Debug, Default)]
pub(crate) struct ChangedCounters(Mutex<Vec<Arc<RouteCounters>>>);

#[derive(Debug, Default)]
pub(crate) struct RouteCounters {
    entry: String,
    route: String,
    canary_id: u64,
    changed: Weak<ChangedCounters>,
    is_listed: AtomicBool,
    responses: [AtomicU64; 5],
    latencies: [AtomicU64; LATENCY_BOUNDS.len() + 1],
    latency_micros: AtomicU64,
    response_bytes: AtomicU64,
    retries: AtomicU64,
    canary_requests: AtomicU64,
    canary_errors: AtomicU64,
    last_error: Mutex<String>,
}

impl ChangedCounters {
    pub(crate) fn new_counters(
        self: &Arc<Self>,
        entry: &str,
        route: String,
        canary_id: u64,
    ) -> Arc<RouteCounters> {
        Arc::new(RouteCounters {
            entry: entry.to_owned(),
            route,
            canary_id,
            changed: Arc::downgrade(self),
            ..RouteCounters::default()
        })
    }

    /// Reads and resets the counters that have changed.
    pub(crate) fn take(&self) -> Vec<RouteTraffic> {
        let changed = std::mem::take(&mut *lock(&self.0));
        changed.iter().map(|counters| counters.take()).collect()
    }
}

impl RouteCounters {
    pub(crate) fn count_response(self: &Arc<Self>, status: u16, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        let class = usize::from(status / 100).clamp(1, 5) - 1;
        let bucket = LATENCY_BOUNDS.partition_point(|bound| *bound < micros);
        self.responses[class].fetch_add(1, Relaxed);
        self.latencies[bucket].fetch_add(1, Relaxed);
        self.latency_micros.fetch_add(micros, Relaxed);
        self.list();
    }

    pub(crate) fn count_bytes(self: &Arc<Self>, n_bytes: u64) {
        self.response_bytes.fetch_add(n_bytes, Relaxed);
        self.list();
    }

    pub(crate) fn count_retry(&self) {
        self.retries.fetch_add(1, Relaxed);
    }

    /// Counts one attempt on a canary, so that a retry elsewhere does not hide its failure.
    pub(crate) fn count_canary(&self, is_error: bool) {
        self.canary_requests.fetch_add(1, Relaxed);
        self.canary_errors.fetch_add(is_error.into(), Relaxed);
    }

    pub(crate) fn set_last_error(&self, cause: String) {
        *lock(&self.last_error) = cause;
    }

    fn list(self: &Arc<Self>) {
        if !self.is_listed.load(Relaxed)
            && !self.is_listed.swap(true, Relaxed)
            && let Some(changed) = self.changed.upgrade()
        {
            lock(&changed.0).push(Arc::clone(self));
        }
    }

    fn take(&self) -> RouteTraffic {
        self.is_listed.store(false, Relaxed);
        let take = |counter: &AtomicU64| counter.swap(0, Relaxed);
        RouteTraffic {
            entry: self.entry.clone(),
            route: self.route.clone(),
            responses: self.responses.iter().map(take).collect(),
            latencies: self.latencies.iter().map(take).collect(),
            latency_micros: take(&self.latency_micros),
            response_bytes: take(&self.response_bytes),
            retries: take(&self.retries),
            canary_id: self.canary_id,
            canary_errors: take(&self.canary_errors),
            canary_requests: take(&self.canary_requests),
            last_error: std::mem::take(&mut *lock(&self.last_error)),
        }
    }
}
