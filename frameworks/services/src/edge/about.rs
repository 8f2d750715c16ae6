//! What each process answers by itself: who it is, who leads, its settings, its API.

use allotment_framework_sdk::leader;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::http::{Phase, START_PATIENCE, Service};
use super::{Message, proxy};

use crate::core::answer::Answer;

/// Marathon's version, whose API this is: clients read it to know what they may use.
const MARATHON_VERSION: &str = "1.11.24";

/// What is served, in RAML.
pub(super) const API: &str = include_str!("api.raml");

/// Sends a browser to the page, which the masters serve.
pub(super) async fn to_page(service: &Service) -> Answer {
    let masters: Vec<String> = service
        .settings
        .master
        .split(',')
        .map(str::to_owned)
        .collect();
    let found = tokio::time::timeout(START_PATIENCE, leader::find(&masters)).await;
    let master = match found {
        Ok(Ok(leader)) => leader.url,
        _ => masters.into_iter().next().unwrap_or_default(),
    };
    let scheme = if service.is_secured { "https" } else { "http" };
    let place = proxy::place(&master).trim_end_matches('/');
    Answer {
        location: Some(format!("{scheme}://{place}/ui/#/apps")),
        ..Answer::empty(302)
    }
}

pub(super) async fn info(service: &Service) -> Answer {
    let framework = {
        let serving = *service.phase.borrow() == Phase::Serving;
        let (reply, answer) = oneshot::channel();
        let sent = serving && service.messages.send(Message::Stats(reply)).await.is_ok();
        if sent {
            answer.await.ok().and_then(|s| s.framework)
        } else {
            None
        }
    };
    let port = service
        .address
        .rsplit(':')
        .next()
        .and_then(|p| p.parse::<u16>().ok());
    let settings = &service.settings;
    Answer::ok(json!({
        "name": settings.name,
        "version": MARATHON_VERSION,
        "buildref": format!("allotment-{}", env!("CARGO_PKG_VERSION")),
        "elected": *service.phase.borrow() == Phase::Serving,
        "leader": leader_place(service),
        "frameworkId": framework,
        "marathon_config": config(service),
        "zookeeper_config": {},
        "http_config": { "http_port": port, "https_port": Value::Null },
    }))
}

/// `host:port` of the process that leads.
fn leader_place(service: &Service) -> Option<String> {
    match &*service.phase.borrow() {
        Phase::Serving => Some(service.address.clone()),
        Phase::Standby(leader) => Some(proxy::place(leader).to_owned()),
        Phase::Waiting(_) | Phase::Dead(_) => None,
    }
}

pub(super) fn leader(service: &Service) -> Answer {
    match leader_place(service) {
        Some(leader) => Answer::ok(json!({ "leader": leader })),
        None => Answer::refuse(404, "There is no leader"),
    }
}

/// The settings that are in force, by Marathon's names.
pub(super) fn config(service: &Service) -> Value {
    let settings = &service.settings;
    let (min, max) = settings.service_ports;
    let mut features = vec!["external_volumes", "gpu_resources", "task_killing"];
    features.push("secrets");
    json!({
        "master": settings.master,
        "framework_name": settings.name,
        "mesos_role": service.role.get().as_str(),
        "ha": true,
        "local_port_min": min,
        "local_port_max": max,
        "decline_offer_duration": u64::try_from(settings.decline_for.as_millis()).ok(),
        "reconciliation_interval": u64::try_from(settings.reconcile_interval.as_millis()).ok(),
        "task_launch_timeout": u64::try_from(settings.launch_timeout.as_millis()).ok(),
        "features": features,
    })
}
