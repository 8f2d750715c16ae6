//! The status of pods, their instances and their containers, as Marathon prints it.

use allotment_framework_sdk::api::{TaskState, Update};
use allotment_types::Timestamp;
use serde_json::{Value, json};

use super::{PodContainer, PodContainerTask, without_nulls};
use crate::core::app::AppDefinition;
use crate::core::check::MarathonCheckAction;
use crate::core::events::condition;
use crate::core::id::{InstanceId, iso};
use crate::core::instance::{AppInstance, InstanceGoal, InstanceTask};
use crate::core::{AppState, ServicesCore, ports, view};

/// The number of terminated instances in a pod's status.
const TERMINATIONS_MAX: usize = 10;

impl AppState {
    /// Records the termination of a pod's instance for its status. Does nothing for an app.
    pub(in crate::core) fn note_termination(
        &mut self,
        now: Timestamp,
        id: &InstanceId,
        task: &InstanceTask,
        update: &Update,
    ) {
        if task.containers.is_empty() {
            return;
        }
        let containers = task.containers.iter().map(|container_task| {
            json!({
                "containerId": container_task.id.as_str(),
                "lastKnownState": container_task.state.as_str_name(),
                "termination": termination(container_task),
            })
        });
        let ended = json!({
            "instanceID": id.as_str(),
            "startedAt": iso(task.started_at.unwrap_or(task.staged_at)),
            "terminatedAt": iso(now),
            "message": update.message.as_deref().unwrap_or_default(),
            "containers": containers.collect::<Value>(),
        });
        self.terminations.insert(0, ended);
        self.terminations.truncate(TERMINATIONS_MAX);
    }
}

impl ServicesCore {
    pub(in crate::core) fn pod_status(&self, state: &AppState) -> Value {
        let pod = &state.spec;
        let n_stable = self
            .instances_of(&pod.id)
            .filter(|i| self.is_known_ready(i))
            .count();
        let is_stable = n_stable >= pod.instances as usize
            && self.instances_of(&pod.id).all(AppInstance::is_ready);
        let since = self
            .instances_of(&pod.id)
            .map(last_changed_at)
            .max()
            .unwrap_or(pod.version.0);
        let status = json!({
            "id": pod.id,
            "spec": view::definition(pod),
            "status": if is_stable { "STABLE" } else { "DEGRADED" },
            "terminationHistory": state.terminations,
        });
        let mut status = self.with_timestamps(status, since);
        status["instances"] = self
            .instances_of(&pod.id)
            .map(|i| self.instance_status(i))
            .collect();
        status
    }

    fn instance_status(&self, instance: &AppInstance) -> Value {
        let (pod, task) = (&instance.app, instance.task.as_ref());
        let is_suspect = task.is_some_and(|task| self.is_suspect(task));
        let addresses = task
            .map(|task| view::addresses(instance, task))
            .unwrap_or_default();
        let networks = pod
            .networks
            .iter()
            .map(|network| without_nulls(json!({ "name": network.name, "addresses": addresses })));
        let containers = task.into_iter().flat_map(|task| {
            let each = pod.containers().iter().zip(&task.containers);
            each.map(|(container, container_task)| {
                self.container_status(instance, task, container, container_task)
            })
        });
        let status = json!({
            "id": instance.id.as_str(),
            "status": if is_suspect { "DEGRADED" } else { status_name(instance) },
            "suspect": is_suspect.then_some(true),
            "message": task.and_then(|task| task.starting_message.as_ref()),
            "conditions": [],
            "agentHostname": task.map(|task| &task.host),
            "agentId": task.map(|task| task.agent.as_str()),
            "agentRegion": task.and_then(|task| task.agent_fields.get("@region")),
            "agentZone": task.and_then(|task| task.agent_fields.get("@zone")),
            "resources": pod.amounts(),
            "networks": networks.collect::<Value>(),
            "containers": containers.collect::<Value>(),
            "specReference": format!("/v2/pods{}::versions/{}", pod.id, pod.version),
            "localVolumes": view::volumes_view(&self.settings.name, instance),
            "role": self.role_of(pod).as_str(),
        });
        self.with_timestamps(status, last_changed_at(instance))
    }

    fn container_status(
        &self,
        instance: &AppInstance,
        task: &InstanceTask,
        container: &PodContainer,
        container_task: &PodContainerTask,
    ) -> Value {
        let health = instance
            .health_check_index(&container_task.id)
            .and_then(|i| task.health.get(i));
        let health = health.filter(|check| check.is_known());
        let checked = match container.health_check.as_ref().map(|check| &check.question) {
            Some(MarathonCheckAction::Http(at) | MarathonCheckAction::Tcp(at)) => {
                at.endpoint.as_ref()
            }
            _ => None,
        };
        let endpoints = container.endpoints.iter().map(|endpoint| {
            let health = health.filter(|_| checked == Some(&endpoint.name));
            without_nulls(json!({
                "name": endpoint.name,
                "allocatedHostPort": host_port(&instance.app, task, &endpoint.name),
                "healthy": health.map(|check| check.alive),
            }))
        });
        let conditions = health.map(|check| {
            let at = check
                .last_success
                .max(check.last_failure)
                .unwrap_or(container_task.since);
            json!({
                "name": "healthy",
                "value": check.alive.to_string(),
                "reason": "health-reported-by-mesos",
                "lastChanged": iso(Timestamp::from_millis(at)),
                "lastUpdated": iso(self.now),
            })
        });
        let status = json!({
            "name": container.name,
            "status": container_task.state.as_str_name(),
            "message": container_task.message,
            "containerId": container_task.id.as_str(),
            "conditions": conditions.as_slice(),
            "endpoints": endpoints.collect::<Value>(),
            "resources": container.resources,
            "checkResult": container_task.found,
            "termination": container_task.is_terminal().then(|| termination(container_task)),
        });
        self.with_timestamps(status, container_task.since)
    }

    /// Adds the three timestamps that every status has.
    fn with_timestamps(&self, mut status: Value, changed: u64) -> Value {
        let changed = Timestamp::from_millis(changed);
        for (key, at) in [
            ("statusSince", changed),
            ("lastChanged", changed),
            ("lastUpdated", self.now),
        ] {
            status[key] = iso(at).into();
        }
        without_nulls(status).into()
    }
}

fn status_name(instance: &AppInstance) -> &'static str {
    let Some(task) = &instance.task else {
        return "PENDING";
    };
    match task.state {
        _ if instance.is_ready() => "STABLE",
        _ if instance.goal == InstanceGoal::Stop || task.is_dying() => "TERMINAL",
        TaskState::TaskKilling => "TERMINAL",
        TaskState::TaskStaging | TaskState::TaskStarting => "STAGING",
        _ => "DEGRADED",
    }
}

/// When one of the instance's containers last changed its state, in milliseconds.
fn last_changed_at(instance: &AppInstance) -> u64 {
    let container_tasks = instance.task.iter().flat_map(|task| &task.containers);
    container_tasks
        .map(|container_task| container_task.since)
        .max()
        .unwrap_or(instance.app.version.0)
}

fn termination(container_task: &PodContainerTask) -> Value {
    without_nulls(
        json!({ "exitCode": container_task.exit_code, "message": container_task.message }),
    )
    .into()
}

fn host_port(pod: &AppDefinition, task: &InstanceTask, endpoint: &str) -> Option<u16> {
    ports::instance_ports(pod, &task.ports)
        .iter()
        .find(|port| port.name == Some(endpoint))?
        .host
}

/// A launched instance as the response to its kill shows it.
pub(super) fn kill_response(instance: &AppInstance) -> Option<Value> {
    let (pod, task) = (&instance.app, instance.task.as_ref()?);
    let tasks = pod
        .containers()
        .iter()
        .zip(&task.containers)
        .map(|(container, container_task)| {
            let ports = container
                .endpoints
                .iter()
                .filter_map(|e| host_port(pod, task, &e.name));
            let status = json!({
                "stagedAt": iso(task.staged_at),
                "startedAt": task.started_at.map(iso),
                "condition": { "str": condition(container_task.state) },
                "networkInfo": {
                    "hostName": task.host,
                    "hostPorts": ports.collect::<Value>(),
                    "ipAddresses": view::addresses_view(instance, task),
                },
            });
            let id = container_task.id.as_str();
            (
                id,
                json!({ "taskId": id, "runSpecVersion": pod.version, "status": without_nulls(status) }),
            )
        });
    // Ids and conditions as objects: clients of all ages read these.
    Some(json!({
        "instanceId": { "idString": instance.id.as_str() },
        "agentInfo": { "host": task.host, "agentId": task.agent.as_str(), "attributes": [] },
        "tasksMap": tasks.collect::<Value>(),
        "runSpecVersion": pod.version,
        "state": {
            "condition": { "str": condition(task.state) },
            "since": iso(Timestamp::from_millis(last_changed_at(instance))),
            "activeSince": iso(task.staged_at),
            "goal": if instance.goal == InstanceGoal::Run { "Running" } else { "Decommissioned" },
        },
        "unreachableStrategy": pod.unreachable_strategy,
    }))
}
