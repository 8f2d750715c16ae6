//! The events of Marathon's event stream, independent of HTTP.

use allotment_framework_sdk::api::{ExecutorEvent, TaskState, Update};
use allotment_types::{AgentId, ExecutorId, TaskId};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use crate::core::answer::Answer;
use crate::core::deployment::{Change, Deployment};
use crate::core::id::{AppId, GroupId, InstanceId, Version};
use crate::core::instance::{Instance, Task};
use crate::core::view::steps_view;
use crate::core::{Core, Effect};

/// One event, without its timestamp.
#[derive(Debug, Clone, PartialEq)]
pub struct Told {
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

/// Whether an update changes the known state. Repeats from reconciliation do not.
fn is_news(heard: bool, known: TaskState, said: TaskState) -> bool {
    use TaskState as S;
    let is_late = known == S::TaskRunning && matches!(said, S::TaskStaging | S::TaskStarting);
    !(is_late || (heard && known == said))
}

/// Whether [`Core::tell_shown_state`] publishes this state instead, earlier or later than the
/// master reports it.
fn is_told_separately(task: &Task, state: TaskState) -> bool {
    (state == TaskState::TaskRunning && task.traffic.is_hidden)
        || (state == TaskState::TaskKilling && task.traffic.is_withdrawn)
}

fn status(instance: &Instance, task: &Task, id: &TaskId, state: TaskState, message: &str) -> Value {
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

fn instance_changed(instance: &Instance, task: &Task, state: TaskState) -> Value {
    json!({
        "instanceId": instance.id.as_str(),
        "condition": condition(state),
        "runSpecId": instance.app.id,
        "agentId": task.agent.as_str(),
        "host": task.host,
        "runSpecVersion": instance.app.version,
    })
}

impl Core {
    pub(in crate::core) fn tell(&mut self, kind: &'static str, apps: Vec<AppId>, body: Value) {
        let told = Told { kind, apps, body };
        self.out.then.push(Effect::Tell(told));
    }

    /// Publishes a task's new state, before the update is applied.
    pub(in crate::core) fn tell_status(&mut self, app: &AppId, id: &InstanceId, update: &Update) {
        let instance = self.fleets.get(app).and_then(|fleet| fleet.get(id));
        let known = instance.and_then(|i| Some((i, i.task.as_ref()?)));
        let Some((instance, task)) = known else {
            return;
        };
        let part = task.parts.iter().find(|part| part.id == update.task);
        let known = part.map_or(task.state, |part| part.state);
        if !is_news(task.heard, known, update.state) || is_told_separately(task, update.state) {
            return;
        }
        let message = update.message.as_deref().unwrap_or_default();
        let body = status(instance, task, &update.task, update.state, message);
        self.tell("status_update_event", vec![app.clone()], body);
    }

    /// Publishes a state that this framework has given a task: it was withdrawn, or has become
    /// ready.
    pub(in crate::core) fn tell_shown_state(
        &mut self,
        app: &AppId,
        id: &InstanceId,
        message: &str,
    ) {
        let instance = self.fleets.get(app).and_then(|fleet| fleet.get(id));
        let Some((instance, task)) = instance.and_then(|i| Some((i, i.task.as_ref()?))) else {
            return;
        };
        let state = task.shown_state();
        let statuses: Vec<Value> = task
            .live()
            .map(|(part, _)| status(instance, task, &part, state, message))
            .collect();
        let changed = instance_changed(instance, task, state);
        for body in statuses {
            self.tell("status_update_event", vec![app.clone()], body);
        }
        self.tell("instance_changed_event", vec![app.clone()], changed);
    }

    /// Publishes the new state of an instance as a whole.
    pub(in crate::core) fn tell_condition(
        &mut self,
        app: &AppId,
        id: &InstanceId,
        state: TaskState,
    ) {
        let instance = self.fleets.get(app).and_then(|fleet| fleet.get(id));
        let known = instance.and_then(|i| Some((i, i.task.as_ref()?)));
        let Some((instance, task)) = known.filter(|(_, task)| {
            is_news(task.heard, task.state, state) && !is_told_separately(task, state)
        }) else {
            return;
        };
        let changed = instance_changed(instance, task, state);
        self.tell("instance_changed_event", vec![app.clone()], changed);
    }

    /// Publishes the termination of a task whose instance is no longer known.
    pub(in crate::core) fn tell_stranger(&mut self, update: &Update) {
        let named = InstanceId::of_task(update.task.as_str()).filter(|_| update.is_terminal());
        if let Some((app, id, _)) = named
            && self.instance_mut(&app, &id).is_none()
        {
            let body = json!({
                "instanceId": id.as_str(),
                "runSpecId": app,
                "condition": condition(update.state),
            });
            self.tell("unknown_instance_terminated_event", vec![app], body);
        }
    }

    /// Publishes a message from an app's custom executor.
    pub(in crate::core) fn tell_executor(
        &mut self,
        agent: &AgentId,
        executor: &ExecutorId,
        news: &ExecutorEvent,
    ) {
        let task = executor
            .as_str()
            .strip_prefix("marathon-")
            .and_then(InstanceId::of_task);
        if let (ExecutorEvent::Message(data), Some((app, ..))) = (news, task) {
            let body = json!({
                "executorId": executor.as_str(),
                "slaveId": agent.as_str(),
                "message": BASE64_STANDARD.encode(data),
            });
            self.tell("framework_message_event", vec![app], body);
        }
    }

    /// Publishes the health checks that a change removes from an app and adds to it.
    pub(in crate::core) fn tell_checks(&mut self, change: &Change) {
        let [before, after] = [&change.from, &change.to]
            .map(|app| app.as_ref().map_or(&[][..], |app| &app.health_checks));
        if before == after || change.is_pod() {
            return;
        }
        let (app, version) = (&change.app, change.to.as_ref().map(|app| app.version));
        for _ in before {
            self.tell(
                "remove_health_check_event",
                vec![app.clone()],
                json!({ "appId": app }),
            );
        }
        for check in after {
            let body = json!({ "appId": app, "version": version, "healthCheck": check });
            self.tell("add_health_check_event", vec![app.clone()], body);
        }
    }

    /// Publishes that an instance became healthy or unhealthy.
    pub(in crate::core) fn tell_health(&mut self, app: &AppId, id: &InstanceId, alive: bool) {
        let instance = self.fleets.get(app).and_then(|fleet| fleet.get(id));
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
        self.tell("health_status_changed_event", vec![app.clone()], body);
        self.tell("instance_health_changed_event", vec![app.clone()], changed);
    }

    /// Publishes that an instance is killed because it is unhealthy.
    pub(in crate::core) fn tell_unhealthy_kill(&mut self, app: &AppId, id: &InstanceId) {
        let instance = self.fleets.get(app).and_then(|fleet| fleet.get(id));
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
        self.tell("unhealthy_instance_kill_event", vec![app.clone()], body);
    }

    /// Publishes that a deployment has started a step, completed one, or ended.
    pub(in crate::core) fn tell_deployment(&mut self, kind: &'static str, deployment: &Deployment) {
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
        self.tell(kind, apps.collect(), body);
    }

    /// Publishes that apps were changed, or why the change failed. The event names their common
    /// group, or else the root.
    pub(in crate::core) fn tell_groups(
        &mut self,
        apps: Vec<AppId>,
        version: Version,
        refusal: Option<&Answer>,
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
            Some(said) => {
                body["reason"] = said["message"].clone();
                self.tell("group_change_failed", apps, body);
            }
            None => self.tell("group_change_success", apps, body),
        }
    }
}
