//! Renders state as Marathon's JSON.

use std::net::IpAddr;

use allotment_types::{ResourceValue, Timestamp};
use serde_json::{Map, Value, json};

use crate::core::app::AppDefinition;
use crate::core::deployment::{Deployment, DeploymentAction, DeploymentAppChange};
use crate::core::health::CheckState;
use crate::core::id::{AppId, InstanceId, iso};
use crate::core::instance::{AppInstance, InstanceTask};
use crate::core::request::Embed;
use crate::core::task_stats::AppTaskCounts;
use crate::core::{AppState, STATUS_FIELD, ServicesCore};

/// A definition, with the legacy `ports` that old clients read. An app with its own network has
/// neither `ports` nor `portDefinitions`.
pub(in crate::core) fn definition(app: &AppDefinition) -> Map<String, Value> {
    if let Some(pod) = &app.pod {
        return pod.definition(app);
    }
    let mut map = match serde_json::to_value(app) {
        Ok(Value::Object(map)) => map,
        _ => Map::new(),
    };
    map.remove("imageDigest");
    map.remove("hostUser");
    map.remove("closed");
    if app.has_own_network() {
        map.remove("portDefinitions");
    } else {
        map.insert("ports".to_owned(), json!(app.service_ports()));
    }
    map.entry("dependencies").or_insert_with(|| json!([]));
    map
}

impl ServicesCore {
    /// An app as list and single-app responses show it.
    pub(in crate::core) fn app_view(&self, state: &AppState, embed: Embed) -> Value {
        let app = &state.spec;
        let mut map = definition(app);
        let AppTaskCounts {
            staged,
            running,
            healthy,
            unhealthy,
        } = AppTaskCounts::of(
            self.instances_of(&app.id)
                .filter_map(|i| i.task.as_ref())
                .filter(|task| !self.is_suspect(task)),
        );
        let mut set = |key: &str, value: Value| map.insert(key.to_owned(), value);
        set("tasksStaged", json!(staged));
        set("tasksRunning", json!(running));
        set("tasksHealthy", json!(healthy));
        set("tasksUnhealthy", json!(unhealthy));
        let n_suspect = self.suspect_tasks(&app.id).len();
        if n_suspect > 0 {
            set("tasksSuspect", json!(n_suspect));
        }
        if let Some(status) = self.policy_status(app) {
            set(STATUS_FIELD, status);
        }
        let deployments: Vec<Value> = self
            .deployments
            .values()
            .filter(|d| d.locks(&app.id))
            .map(|d| json!({ "id": d.id }))
            .collect();
        set("deployments", json!(deployments));
        let starts = self.readiness_results(&app.id);
        if embed.readiness && !starts.is_empty() {
            set("readinessCheckResults", json!(starts));
        }
        if embed.tasks {
            set("tasks", self.tasks_of(&app.id).into());
        }
        if embed.task_stats {
            set("taskStats", self.task_stats(app));
        }
        if embed.last_failure
            && let Some(failure) = &state.last_failure
        {
            set("lastTaskFailure", json!(failure));
        }
        Value::Object(map)
    }

    /// The results of readiness checks. The reasons why starting tasks wait are added in the same
    /// form, because clients already understand it.
    fn readiness_results(&self, app: &AppId) -> Vec<Value> {
        let result = |name: &str, task: &str, ready: bool, message: Option<(u16, &String)>| {
            let mut result = json!({ "name": name, "taskId": task, "ready": ready });
            if let Some((status, message)) = message {
                let answer =
                    json!({ "status": status, "contentType": "text/plain", "body": message });
                result["lastResponse"] = answer;
            }
            result
        };
        let mut results = Vec::new();
        for instance in self.instances_of(app) {
            let Some(task) = &instance.task else {
                continue;
            };
            if let Some(message) = &task.starting_message {
                results.push(result(
                    "start",
                    task.id.as_str(),
                    false,
                    Some((102, message)),
                ));
            }
            let wait = task.traffic.port_wait.as_ref();
            if let Some(cause) = wait.and_then(|wait| wait.cause.as_ref()) {
                let message = format!("waiting until it listens ({cause})");
                results.push(result(
                    "port",
                    task.id.as_str(),
                    false,
                    Some((102, &message)),
                ));
            }
            for (check, state) in instance.app.readiness_checks.iter().zip(&task.readiness) {
                let message = state.last_status.zip(state.last_failure_cause.as_ref());
                let message = message.filter(|_| !state.alive);
                results.push(result(&check.name, task.id.as_str(), state.alive, message));
            }
        }
        if let Some(state) = self
            .apps
            .get(app)
            .filter(|state| state.offer_stats.since.is_some())
            && let Some(failure) = &state.last_failure
            && (failure.state.as_str(), failure.version) == ("TASK_ERROR", state.spec.version)
        {
            results.push(result(
                "launch",
                &failure.task_id,
                false,
                Some((422, &failure.message)),
            ));
        }
        results
    }

    /// The response to the creation of an app.
    pub(in crate::core) fn created_view(&self, id: &AppId, deployment: &str) -> Value {
        let Some(state) = self.apps.get(id) else {
            return Value::Null;
        };
        let mut map = definition(&state.spec);
        for key in [
            "tasksStaged",
            "tasksRunning",
            "tasksHealthy",
            "tasksUnhealthy",
        ] {
            map.insert(key.to_owned(), json!(0));
        }
        map.insert("tasks".to_owned(), json!([]));
        map.insert("deployments".to_owned(), json!([{ "id": deployment }]));
        Value::Object(map)
    }

    /// The launched tasks of an app.
    pub(in crate::core) fn tasks_of(&self, app: &AppId) -> Vec<Value> {
        let launched = self.instances_of(app).filter(|i| i.app.pod.is_none());
        let views = launched.filter_map(|instance| {
            let mut view = task_view(&self.settings.name, instance, instance.task.as_ref()?);
            let stale = Vec::from_iter(self.stale_secrets(instance));
            if !stale.is_empty() {
                view[STATUS_FIELD] = json!({ "staleSecrets": stale });
            }
            Some(view)
        });
        views.collect()
    }

    /// The tasks of some instances of an app.
    pub(in crate::core) fn task_views(&self, app: &AppId, ids: &[InstanceId]) -> Vec<Value> {
        let instances = self.instances.get(app);
        ids.iter()
            .filter_map(|id| instances?.get(id))
            .filter_map(|i| Some(task_view(&self.settings.name, i, i.task.as_ref()?)))
            .collect()
    }

    /// A deployment as Marathon prints it.
    pub(in crate::core) fn deployment_view(&self, deployment: &Deployment) -> Value {
        let [apps, pods] = [false, true].map(|is_pod| {
            let changes = deployment.changes.iter().filter(|c| c.is_pod() == is_pod);
            changes.map(|c| &c.app).collect::<Vec<_>>()
        });
        let current = deployment.current().iter().map(|a| {
            let mut view = action_view(a, &deployment.changes);
            view["readinessCheckResults"] = json!(self.readiness_results(&a.app));
            view
        });
        let mut view = json!({
            "id": deployment.id,
            "version": deployment.version,
            "affectedApps": apps,
            "affectedPods": pods,
            "steps": steps_view(&deployment.steps, &deployment.changes),
            "currentActions": current.collect::<Vec<_>>(),
            "currentStep": deployment.step + 1,
            "totalSteps": deployment.steps.len(),
        });
        if let Some(status) = self.deployment_status(deployment) {
            view[STATUS_FIELD] = status;
        }
        view
    }

    /// One entry of the queue.
    pub(in crate::core) fn queue_view(
        &self,
        now: Timestamp,
        state: &AppState,
        with_offers: bool,
    ) -> Option<Value> {
        let since = state.offer_stats.since?;
        let count = self
            .instances_of(&state.spec.id)
            .filter(|i| i.task.is_none())
            .count();
        let until = state.backoff.until(now);
        // Rounded up, so that a remaining delay is never shown as 0.
        let seconds_left = until.map_or(0, |at| at.since(now).as_millis().div_ceil(1000));
        let mut entry = json!({
            "count": count,
            "delay": { "timeLeftSeconds": u64::try_from(seconds_left).unwrap_or(u64::MAX), "overdue": until.is_none() },
            "since": iso(since),
            "processedOffersSummary": state.offer_stats.summary(),
            (state.spec.kind()): definition(&state.spec),
        });
        if with_offers {
            entry["lastUnusedOffers"] = self.unused_offers(state).into();
        }
        Some(entry)
    }

    /// The remaining resources of each agent's latest offer that an app could not use.
    fn unused_offers(&self, state: &AppState) -> Vec<Value> {
        let offers = state.offer_stats.unused().filter_map(|(agent, reason)| {
            let agent_state = self.agents.get(agent)?;
            let resources = agent_state.unused.iter().map(|(name, lot, amount)| {
                let role = lot.reserved_for().map_or("*", |role| role.as_str());
                let mut view =
                    json!({ "name": name.as_str(), "role": role, "ranges": [], "set": [] });
                match amount {
                    ResourceValue::Scalar(n) => view["scalar"] = json!(n.as_f64()),
                    ResourceValue::Ranges(all) => {
                        view["ranges"] = all
                            .iter()
                            .map(|(begin, end)| json!({ "begin": begin, "end": end }))
                            .collect()
                    }
                    ResourceValue::Set(all) => {
                        view["set"] = all.iter().map(|item| item.to_string()).collect()
                    }
                }
                view
            });
            let attributes = agent_state
                .fields
                .fields()
                .filter(|(name, _)| *name != "hostname" && !name.starts_with('@'));
            let attributes = attributes.map(|(name, text)| json!({ "name": name, "text": text }));
            let offer = json!({
                "id": agent_state.offer.as_str(),
                "agentId": agent.as_str(),
                "hostname": agent_state.fields.get("hostname"),
                "resources": resources.collect::<Value>(),
                "attributes": attributes.collect::<Value>(),
            });
            Some(json!({ "offer": offer, "reason": [reason.name()], "timestamp": iso(agent_state.at) }))
        });
        offers.collect()
    }
}

fn action_view(action: &DeploymentAction, changes: &[DeploymentAppChange]) -> Value {
    if DeploymentAppChange::find(changes, &action.app).is_some_and(DeploymentAppChange::is_pod) {
        let name = action.kind.name().replace("Application", "Pod");
        return json!({ "action": name, "pod": action.app });
    }
    json!({ "action": action.kind.name(), "app": action.app })
}

/// The steps of a deployment.
pub(in crate::core) fn steps_view(
    steps: &[Vec<DeploymentAction>],
    changes: &[DeploymentAppChange],
) -> Vec<Value> {
    let actions = |step: &Vec<DeploymentAction>| {
        step.iter()
            .map(|action| action_view(action, changes))
            .collect::<Vec<_>>()
    };
    let steps = steps.iter().map(|step| json!({ "actions": actions(step) }));
    steps.collect()
}

/// A task as Marathon prints it.
pub(in crate::core) fn task_view(
    framework: &str,
    instance: &AppInstance,
    task: &InstanceTask,
) -> Value {
    let app = &instance.app;
    let mut map = Map::new();
    let mut set = |key: &str, value: Value| map.insert(key.to_owned(), value);
    set("id", json!(task.id.as_str()));
    set("appId", json!(app.id));
    set("host", json!(task.host));
    set("ports", json!(task.ports));
    set("servicePorts", json!(app.service_ports()));
    set("ipAddresses", addresses_view(instance, task));
    for (key, value) in [
        ("region", task.agent_fields.get("@region")),
        ("zone", task.agent_fields.get("@zone")),
        ("role", app.role.as_deref()),
    ] {
        if let Some(value) = value {
            set(key, json!(value));
        }
    }
    if let Some(found) = task.check_result {
        set("checkResult", json!(found));
    }
    set("slaveId", json!(task.agent.as_str()));
    set("state", json!(task.api_state().as_str_name()));
    set("stagedAt", json!(iso(task.staged_at)));
    if let Some(at) = task.started_at {
        set("startedAt", json!(iso(at)));
    }
    set("version", json!(app.version));
    set("localVolumes", volumes_view(framework, instance));
    if !task.health.is_empty() {
        let known = task
            .health
            .iter()
            .filter(|c| c.last_success.is_some() || c.last_failure.is_some());
        let results: Vec<Value> = known.map(|check| check_view(instance, check)).collect();
        set("healthCheckResults", results.into());
    }
    Value::Object(map)
}

fn check_view(instance: &AppInstance, check: &CheckState) -> Value {
    let at = |ms: Option<u64>| ms.map(|ms| iso(Timestamp::from_millis(ms)));
    json!({
        "alive": check.alive,
        "consecutiveFailures": check.consecutive_failures,
        "firstSuccess": at(check.first_success),
        "lastSuccess": at(check.last_success),
        "lastFailure": at(check.last_failure),
        "lastFailureCause": check.last_failure_cause,
        "instanceId": instance.id.as_str(),
    })
}

/// The persistent volumes of an instance.
pub(in crate::core) fn volumes_view(framework: &str, instance: &AppInstance) -> Value {
    let volumes = instance.app.persistent_volumes().map(|(path, _)| {
        let id = crate::core::resident::volume_id(framework, &instance.id, path);
        json!({ "containerPath": path, "persistenceId": id })
    });
    volumes.collect()
}

/// A task's addresses: its own, or its agent's.
pub(in crate::core) fn addresses(instance: &AppInstance, task: &InstanceTask) -> Vec<IpAddr> {
    if instance.app.has_own_network() {
        task.own_addresses.clone()
    } else {
        task.address.parse().into_iter().collect()
    }
}

pub(in crate::core) fn addresses_view(instance: &AppInstance, task: &InstanceTask) -> Value {
    let view = |ip: IpAddr| {
        let protocol = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
        json!({ "ipAddress": ip, "protocol": protocol })
    };
    addresses(instance, task).into_iter().map(view).collect()
}
