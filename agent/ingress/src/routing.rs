//! The state that requests read. `proxy` changes it one route at a time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use allotment_routes::internal::table::RouteTable;
use allotment_routes::internal::wire::{IngressSettings, PublishedRoutes, Route};
use allotment_routes::settings::parse_network;
use allotment_security::Credentials;
use ipnet::IpNet;

use crate::access_log::AccessLog;
use crate::balance::Balancer;
use crate::counters::RouteCounters;

/// What all threads share.
#[derive(Debug)]
pub(crate) struct SharedState {
    pub(crate) routing: RwLock<Routing>,
    pub(crate) log: AccessLog,
    /// Trusts the cluster's CAs, and has no identity.
    pub(crate) cluster_trust: RwLock<Credentials>,
    pub(crate) n_unrouted: AtomicU64,
    /// The process exits once its connections have ended.
    pub(crate) is_draining: AtomicBool,
}

#[derive(Debug, Default)]
pub(crate) struct Routing {
    pub(crate) policy: Arc<RequestPolicy>,
    pub(crate) by_host: RouteTable<Arc<ActiveRoute>>,
    pub(crate) by_port: BTreeMap<u16, Arc<ActiveRoute>>,
    /// ACME's key authorizations, by token.
    pub(crate) challenges: BTreeMap<String, String>,
}

/// The operator's settings that concern each request.
#[derive(Debug, Default)]
pub(crate) struct RequestPolicy {
    pub(crate) https_port: u32,
    pub(crate) trusted_proxies: Vec<IpNet>,
    pub(crate) body_bytes_max: u64,
    pub(crate) response_timeout: Duration,
    pub(crate) idle_timeout: Duration,
    pub(crate) has_access_log: bool,
}

impl RequestPolicy {
    pub(crate) fn new(settings: &IngressSettings) -> Self {
        let proxies = settings.trusted_proxies.iter();
        Self {
            https_port: settings.https_port,
            trusted_proxies: proxies.filter_map(|text| parse_network(text)).collect(),
            body_bytes_max: settings.body_bytes_max,
            response_timeout: Duration::from_secs(settings.response_timeout_seconds.into()),
            idle_timeout: Duration::from_secs(settings.idle_timeout_seconds.into()),
            has_access_log: settings.has_access_log,
        }
    }
}

/// A route with its backends. Requests in progress keep it after it is replaced.
#[derive(Debug)]
pub(crate) struct ActiveRoute {
    pub(crate) spec: Route,
    pub(crate) response_timeout: Option<Duration>,
    pub(crate) balancer: Balancer,
    pub(crate) counters: Arc<RouteCounters>,
    /// Its members of an access log's line.
    pub(crate) log_fields: String,
}

impl ActiveRoute {
    pub(crate) fn new(owner: &PublishedRoutes, spec: Route, counters: Arc<RouteCounters>) -> Self {
        let text = |text: &str| serde_json::Value::from(text);
        let log_fields = format!(
            ",\"team\":{},\"workload\":{},\"route\":{}",
            text(&owner.team),
            text(&owner.name),
            text(&spec.name())
        );
        Self {
            response_timeout: spec.response_timeout(),
            spec,
            balancer: Balancer::new(owner.canary.as_ref().and_then(|canary| canary.percent)),
            counters,
            log_fields,
        }
    }
}
