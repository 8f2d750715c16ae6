//! What the keys that a file lacks mean. That depends on whether it is meant for Compose or for Swarm.

use serde_json::Value;

use super::fields::ComposeWarnings;
use super::service::ComposeService;
use super::{Project, label};
use crate::core::options;

/// The time between a container's stop signal and SIGKILL, under both.
pub(super) const GRACE_SECONDS: u64 = 10;
/// Compose ignores these keys of `deploy`.
const SWARM_KEYS: [&str; 5] = [
    "endpoint_mode",
    "labels",
    "placement",
    "rollback_config",
    "update_config",
];

/// Swarm ignores these keys of a service.
const COMPOSE_KEYS: [&str; 4] = ["build", "container_name", "depends_on", "restart"];

/// The program that a file is written for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    Compose,
    Swarm,
}

impl Dialect {
    /// Decides by the keys that only Swarm uses, and says so.
    pub(super) fn of(file: &Value, notes: &ComposeWarnings) -> Self {
        let entries = |key: &str| file[key].as_object().into_iter().flatten();
        let is_for_compose =
            entries("services").any(|(_, it)| COMPOSE_KEYS.iter().any(|key| has_values(&it[key])));
        let of_services = entries("services").find_map(|(name, service)| {
            let deploy = &service["deploy"];
            let has_mode = deploy["mode"].as_str().is_some_and(|it| it != "replicated");
            // The manual advises users of Compose to pin their services.
            let is_pin =
                |key: &str| is_for_compose && key == "placement" && is_only_host(&deploy[key]);
            let key = SWARM_KEYS
                .into_iter()
                .find(|it| has_values(&deploy[it]) && !is_pin(it));
            let key = key.or_else(|| has_mode.then_some("mode"))?;
            Some(format!("services.{name}.deploy.{key}"))
        });
        let overlay = entries("networks").find(|(_, it)| it["driver"] == "overlay");
        let Some(key) = of_services.or_else(|| Some(format!("networks.{}.driver", overlay?.0)))
        else {
            notes.add(
                "the defaults are Docker Compose's: a service without `restart` stays down after it exits, and an \
                 unhealthy one keeps running; unlike there, that one gets no connections, and a restart resets the \
                 files outside volumes",
            );
            return Self::Compose;
        };
        notes.add(format!(
            "the defaults are Swarm's, because of {key}: a service restarts after it exits or becomes unhealthy, and \
             with empty anonymous volumes"
        ));
        Self::Swarm
    }
}

/// Whether a `placement` has only constraints on the host's name.
fn is_only_host(placement: &Value) -> bool {
    let names_host = |it: &Value| {
        it.as_str()
            .is_some_and(|it| it.trim_start().starts_with("node.hostname"))
    };
    let mut entries = placement.as_object().into_iter().flatten();
    entries.all(|(key, value)| match value.as_array() {
        Some(all) if key == "constraints" => all.iter().all(names_host),
        _ => !has_values(value),
    })
}

/// `docker compose config` writes an empty `placement` into every `deploy`.
fn has_values(value: &Value) -> bool {
    match value {
        Value::Object(all) => all.values().any(has_values),
        Value::Array(all) => !all.is_empty(),
        other => !other.is_null(),
    }
}

impl ComposeService {
    /// Whether a label of the file asks for something that depends on restarts.
    fn needs_restarts(&self) -> bool {
        let own = [
            options::AUTOSCALE_MAX,
            options::AUTO_ROLLBACK,
            options::RESTART_ATTEMPTS,
        ];
        self.is_global() || self.asks_for_overlap() || own.iter().any(|it| self.label(it).is_some())
    }
}

/// Completes a service, once it is known whether it is a step.
pub(super) fn apply(service: &mut ComposeService, project: &Project<'_>, notes: &ComposeWarnings) {
    let present = project.present.apps.get(&label(&service.name));
    if present.is_some_and(|it| it.has_tasks && !it.has_grace_period) && !service.is_step() {
        notes.add(format!(
            "services.{} restarts, because an earlier release has imported it with other defaults",
            service.name
        ));
    }
    if project.dialect == Dialect::Swarm || service.is_step() && !service.runs_at_each_import {
        return;
    }
    if !service.needs_restarts() && !service.is_step() {
        if let Some(check) = service.app.pointer_mut("/healthChecks/0") {
            check["maxConsecutiveFailures"] = 0.into();
        }
        if !service.has_restart_key {
            service.default_label(options::RESTART, "never");
        }
    }
    // `docker compose up` starts the containers that have stopped.
    if let Some(time) = present.and_then(|it| it.ended_until.as_deref()) {
        service.default_label(options::RESTART_ENDED, time);
    }
}

/// Names the running services that Compose would stop before a step, and that the framework does not.
pub(super) fn note_overlaps(
    services: &[ComposeService],
    project: &Project<'_>,
    notes: &ComposeWarnings,
) {
    let is_running = |it: &&ComposeService| {
        project
            .present
            .apps
            .get(&label(&it.name))
            .is_some_and(|it| it.has_tasks)
    };
    for service in services
        .iter()
        .filter(|it| !it.awaited_steps.is_empty() && !it.is_step())
        .filter(is_running)
    {
        let shares_data = |step: &ComposeService| {
            !service.asks_for_overlap()
                && step
                    .written_sources()
                    .any(|it| service.written_sources().any(|own| own.overlaps(&it)))
        };
        let mut steps = services
            .iter()
            .filter(|it| service.awaited_steps.contains(&label(&it.name)));
        if let Some(step) = steps.find(|it| !shares_data(it)) {
            notes.add(format!(
                "services.{}: unlike under Compose, its old version keeps running while {} runs, and if that fails",
                service.name, step.name
            ));
        }
    }
}
