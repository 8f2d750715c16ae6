//! The events of Marathon's event stream, independent of HTTP.

use allotment_framework_sdk::api::{ExecutorEvent, TaskState, Update};
use allotment_types::{AgentId, ExecutorId, TaskId};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use crate::core::deployment::{Deployment, DeploymentAppChange};
use crate::core::id::{AppId, AppVersion, GroupId, InstanceId};
use crate::core::instance::{AppInstance, InstanceTask};
use crate::core::response::ServicesResponse;
use crate::core::view::steps_view;
use crate::core::{ServicesCore, ServicesEffect};

/// One event, without its timestamp.
#[derive(Debug, Clone, PartialEq)]
pub struct MarathonEvent {
    /// Marathon's name for it, such as `status_update_event`.
    pub kind: &'static str,
    /// The apps that the event concerns. Empty if it concerns the framework.
    pub apps: Vec<AppId>,
    /// Its fields.
    pub body: Value,
}

/// Marathon's name for the state of an instance.
pub(in crate::core) fn condition(state: TaskState) -> &'static str {
    match state {
        TaskState::TaskStaging => "Staging",
        TaskState::TaskStarting => "Starting",
        TaskState::TaskRunning => "Running",
        TaskState::TaskKilling => "Killing",
        TaskState::TaskFinished => "Finished",
        TaskState::TaskFailed => "Failed",
        TaskState::TaskKilled => "Killed",
        TaskState::TaskError => "Error",
        TaskState::TaskDropped => "Dropped",
        TaskState::TaskUnreachable => "Unreachable",
        TaskState::TaskLost | TaskState::TaskGone | TaskState::TaskGoneByOperator => "Gone",
        TaskState::TaskUnknown => "Unknown",
    }
}

/// Whether an update changes the known state. Repeats from reconciliation do not, nor does a late
/// `TASK_STAGING` or `TASK_STARTING` for a running task.
fn is_state_change(has_update: bool, known: TaskState, reported: TaskState) -> bool {
    use TaskState as S;
    let is_late = known == S::TaskRunning && matches!(reported, S::TaskStaging | S::TaskStarting);
    !(is_late || (has_update && known == reported))
}

/// Whether [`ServicesCore::publish_shown_state`] publishes this state instead, earlier or later
/// than the master reports it.
fn is_published_separately(task: &InstanceTask, state: TaskState) -> bool {
    (state == TaskState::TaskRunning && task.traffic.is_hidden)
        || (state == TaskState::TaskKilling && task.traffic.is_withdrawn)
}

fn status(
    instance: &AppInstance,
    task: &InstanceTask,
    id: &TaskId,
    state: TaskState,
    message: &str,
) -> Value {
    json!({
        "slaveId": task.agent.as_str(),
        "taskId": id.as_str(),
        "taskStatus": state.as_str_name(),
        "message": message,
        "appId": instance.app.id,
        "host": task.host,
        "ipAddresses": crate::core::view::addresses_view(instance, task),
        "ports": task.ports,
        "version": instance.app.version,
    })
}

fn instance_changed(instance: &AppInstance, task: &InstanceTask, state: TaskState) -> Value {
    json!({
        "instanceId": instance.id.as_str(),
        "condition": condition(state),
        "runSpecId": instance.app.id,
        "agentId": task.agent.as_str(),
        "host": task.host,
        "runSpecVersion": instance.app.version,
    })
}

impl ServicesCore {
    pub(in crate::core) fn publish_event(
        &mut self,
        kind: &'static str,
        apps: Vec<AppId>,
        body: Value,
    ) {
        let event = MarathonEvent { kind, apps, body };
        self.out.then.push(ServicesEffect::Publish(event));
    }

    /// Publishes a task's new state, before the update is applied.
    pub(in crate::core) fn publish_status(
        &mut self,
        app: &AppId,
        id: &InstanceId,
        update: &Update,
    ) {
        let instance = self
            .instances
            .get(app)
            .and_then(|instances| instances.get(id));
        let current = instance.and_then(|i| Some((i, i.task.as_ref()?)));
        let Some((instance, task)) = current else {
            return;
        };
        let part = task.containers.iter().find(|part| part.id == update.task);
        let current = part.map_or(task.state, |part| part.state);
        if !is_state_change(task.has_update, current, update.state)
            || is_published_separately(task, update.state)
        {
            return;
        }
        let message = update.message.as_deref().unwrap_or_default();
        let body = status(instance, task, &update.task, update.state, message);
        self.publish_event("status_update_event", vec![app.clone()], body);
    }

    /// Publishes a state that this framework has given a task: it was withdrawn, or has become
    /// ready.
    pub(in crate::core) fn publish_shown_state(
        &mut self,
        app: &AppId,
        id: &InstanceId,
        message: &str,
    ) {
        let instance = self
            .instances
            .get(app)
            .and_then(|instances| instances.get(id));
        let Some((instance, task)) = instance.and_then(|i| Some((i, i.task.as_ref()?))) else {
            return;
        };
        let state = task.api_state();
        let statuses: Vec<Value> = task
            .live()
            .map(|(part, _)| status(instance, task, &part, state, message))
            .collect();
        let changed = instance_changed(instance, task, state);
        for body in statuses {
            self.publish_event("status_update_event", vec![app.clone()], body);
        }
        self.publish_event("instance_changed_event", vec![app.clone()], changed);
    }

    /// Publishes the new state of an instance as a whole.
    pub(in crate::core) fn publish_condition(
        &mut self,
        app: &AppId,
        id: &InstanceId,
        state: TaskState,
    ) {
        let instance = self
            .instances
            .get(app)
            .and_then(|instances| instances.get(id));
        let known = instance.and_then(|i| Some((i, i.task.as_ref()?)));
        let Some((instance, task)) = known.filter(|(_, task)| {
            is_state_change(task.has_update, task.state, state)
                && !is_published_separately(task, state)
        }) else {
            return;
        };
        let changed = instance_changed(instance, task, state);
        self.publish_event("instance_changed_event", vec![app.clone()], changed);
    }

    /// Publishes the termination of a task whose instance is no longer known.
    pub(in crate::core) fn publish_unknown_termination(&mut self, update: &Update) {
        let named =
            InstanceId::parse_task_id(update.task.as_str()).filter(|_| update.is_terminal());
        if let Some((app, id, _)) = named
            && self.instance_mut(&app, &id).is_none()
        {
            let body = json!({
                "instanceId": id.as_str(),
                "runSpecId": app,
                "condition": condition(update.state),
            });
            self.publish_event("unknown_instance_terminated_event", vec![app], body);
        }
    }

    /// Publishes a message from an app's custom executor.
    pub(in crate::core) fn publish_executor_message(
        &mut self,
        agent: &AgentId,
        executor: &ExecutorId,
        event: &ExecutorEvent,
    ) {
        let task = executor
            .as_str()
            .strip_prefix("marathon-")
            .and_then(InstanceId::parse_task_id);
        if let (ExecutorEvent::Message(data), Some((app, ..))) = (event, task) {
            let body = json!({
                "executorId": executor.as_str(),
                "slaveId": agent.as_str(),
                "message": BASE64_STANDARD.encode(data),
            });
            self.publish_event("framework_message_event", vec![app], body);
        }
    }

    /// Publishes the health checks that a change removes from an app and adds to it.
    pub(in crate::core) fn publish_check_changes(&mut self, change: &DeploymentAppChange) {
        let [before, after] = [&change.from, &change.to]
            .map(|app| app.as_ref().map_or(&[][..], |app| &app.health_checks));
        if before == after || change.is_pod() {
            return;
        }
        let (app, version) = (&change.app, change.to.as_ref().map(|app| app.version));
        for _ in before {
            self.publish_event(
                "remove_health_check_event",
                vec![app.clone()],
                json!({ "appId": app }),
            );
        }
        for check in after {
            let body = json!({ "appId": app, "version": version, "healthCheck": check });
            self.publish_event("add_health_check_event", vec![app.clone()], body);
        }
    }

    /// Publishes that an instance became healthy or unhealthy.
    pub(in crate::core) fn publish_health(&mut self, app: &AppId, id: &InstanceId, alive: bool) {
        let instance = self
            .instances
            .get(app)
            .and_then(|instances| instances.get(id));
        let task = instance.and_then(|instance| instance.task.as_ref());
        let is_healthy = task.map_or(alive, |task| task.all_alive());
        let version = instance.map(|instance| instance.app.version);
        let body = json!({
            "appId": app, "instanceId": id.as_str(), "version": version, "alive": alive,
        });
        let changed = json!({
            "instanceId": id.as_str(), "runSpecId": app, "runSpecVersion": version,
            "healthy": is_healthy,
        });
        self.publish_event("health_status_changed_event", vec![app.clone()], body);
        self.publish_event("instance_health_changed_event", vec![app.clone()], changed);
    }

    /// Publishes that an instance is killed because it is unhealthy.
    pub(in crate::core) fn publish_unhealthy_kill(&mut self, app: &AppId, id: &InstanceId) {
        let instance = self
            .instances
            .get(app)
            .and_then(|instances| instances.get(id));
        let Some((instance, task)) = instance.and_then(|i| Some((i, i.task.as_ref()?))) else {
            return;
        };
        let mut causes = task.health.iter().filter(|check| !check.alive);
        let cause = causes.find_map(|check| check.last_failure_cause.as_deref());
        let body = json!({
            "appId": app,
            "taskId": task.id.as_str(),
            "instanceId": id.as_str(),
            "version": instance.app.version,
            "reason": cause.unwrap_or_default(),
            "host": task.host,
            "slaveId": task.agent.as_str(),
        });
        self.publish_event("unhealthy_instance_kill_event", vec![app.clone()], body);
    }

    /// Publishes that a deployment has started a step, completed one, or ended.
    pub(in crate::core) fn publish_deployment(
        &mut self,
        kind: &'static str,
        deployment: &Deployment,
    ) {
        // Old clients require both fields, although Marathon has sent neither since 1.8.
        let plan = json!({
            "original": {},
            "target": {},
            "id": deployment.id,
            "version": deployment.version,
            "steps": steps_view(&deployment.steps, &deployment.changes),
        });
        let body = match kind {
            "deployment_success" | "deployment_failed" => {
                json!({ "id": deployment.id, "plan": plan })
            }
            _ => {
                let step = deployment.steps.get(deployment.step);
                let step = steps_view(step.map_or(&[], std::slice::from_ref), &deployment.changes);
                json!({ "plan": plan, "currentStep": step.first() })
            }
        };
        let apps = deployment.changes.iter().map(|change| change.app.clone());
        self.publish_event(kind, apps.collect(), body);
    }

    /// Publishes that apps were changed, or why the change failed. The event names their common
    /// group, or else the root.
    pub(in crate::core) fn publish_group_change(
        &mut self,
        apps: Vec<AppId>,
        version: AppVersion,
        refusal: Option<&ServicesResponse>,
    ) {
        let mut groups = apps.iter().map(AppId::group);
        let first = groups.next().unwrap_or_else(GroupId::root);
        let group = if groups.all(|group| group == first) {
            first
        } else {
            GroupId::root()
        };
        let mut body = json!({ "groupId": group.as_str(), "version": version });
        match refusal.and_then(|refusal| refusal.body.as_ref()) {
            Some(error) => {
                body["reason"] = error["message"].clone();
                self.publish_event("group_change_failed", apps, body);
            }
            None => self.publish_event("group_change_success", apps, body),
        }
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::MarathonEvent as Told;
