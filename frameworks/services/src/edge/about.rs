//! The endpoints that each process answers itself: its identity, the leader, its settings and its
//! API description.

use allotment_framework_sdk::leader;
use allotment_framework_sdk::runtime::{Status, host_and_port};
use axum::extract::State;
use serde_json::{Value, json};

use super::ServicesEdge;
use super::http::ServicesProcessState;
use crate::core::response::ServicesResponse;

type ServicesProcess = allotment_framework_sdk::runtime::Process<ServicesEdge>;

/// How long a browser waits for the leading master to be found.
const FIND_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// The Marathon version whose API this framework implements. Clients read it to detect features.
const MARATHON_VERSION: &str = "1.11.24";

/// The API description, in RAML.
pub(super) const API: &str = include_str!("api.raml");

/// Redirects a browser to the web UI, which the masters serve.
pub(super) async fn redirect_to_ui(process: &ServicesProcess) -> ServicesResponse {
    let masters = &process.config.subscription.masters;
    let master = match tokio::time::timeout(FIND_TIMEOUT, leader::find(masters)).await {
        Ok(Ok(leader)) => leader.url,
        _ => masters.first().cloned().unwrap_or_default(),
    };
    let scheme = if process.config.credentials.are_there() {
        "https"
    } else {
        "http"
    };
    let address = host_and_port(&master).trim_end_matches('/');
    ServicesResponse {
        location: Some(format!("{scheme}://{address}/ui/#/apps")),
        ..ServicesResponse::empty(302)
    }
}

pub(super) async fn info(State(process): ServicesProcessState) -> ServicesResponse {
    let leading = process.leading();
    let framework = match &leading {
        Some(leader) => {
            let id = leader
                .handle
                .peek(|core| core.framework().map(ToString::to_string));
            id.await.unwrap_or_default()
        }
        None => None,
    };
    let port = process
        .url
        .rsplit(':')
        .next()
        .and_then(|p| p.parse::<u16>().ok());
    let settings = &process.service.settings;
    ServicesResponse::ok(json!({
        "name": settings.name,
        "version": MARATHON_VERSION,
        "buildref": format!("allotment-{}", env!("CARGO_PKG_VERSION")),
        "elected": leading.is_some(),
        "leader": leader_address(&process),
        "frameworkId": framework,
        "marathon_config": config(&process),
        "zookeeper_config": {},
        "http_config": { "http_port": port, "https_port": Value::Null },
    }))
}

/// The `host:port` of the leading process.
fn leader_address(process: &ServicesProcess) -> Option<String> {
    match &*process.status().borrow() {
        Status::Leading => Some(host_and_port(&process.url).to_owned()),
        Status::Standby(leader) => Some(host_and_port(leader).to_owned()),
        Status::Waiting(_) | Status::Stopped(_) => None,
    }
}

pub(super) async fn leader(State(process): ServicesProcessState) -> ServicesResponse {
    match leader_address(&process) {
        Some(leader) => ServicesResponse::ok(json!({ "leader": leader })),
        None => ServicesResponse::error(404, "There is no leader"),
    }
}

/// The effective settings, under Marathon's names.
pub(super) fn config(process: &ServicesProcess) -> Value {
    let settings = &process.service.settings;
    let (min, max) = settings.service_ports;
    let mut features = vec!["external_volumes", "gpu_resources", "task_killing"];
    features.push("secrets");
    json!({
        "master": settings.master,
        "framework_name": settings.name,
        "mesos_role": process.role().as_str(),
        "ha": true,
        "local_port_min": min,
        "local_port_max": max,
        "decline_offer_duration": u64::try_from(settings.decline_for.as_millis()).ok(),
        "reconciliation_interval": u64::try_from(settings.reconcile_interval.as_millis()).ok(),
        "task_launch_timeout": u64::try_from(settings.launch_timeout.as_millis()).ok(),
        "features": features,
    })
}
