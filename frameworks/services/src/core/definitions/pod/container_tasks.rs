//! The tasks of a pod's instance, one for each container, and the instance state derived from them.

use allotment_framework_sdk::api::{Reason, TaskState, Update};
use allotment_proto::allot::TaskExit;
use allotment_proto::convert::is_terminal;
use allotment_types::{TaskId, Timestamp};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::check::MarathonCheckResult;
use crate::core::id::{AppId, InstanceId};
use crate::core::instance::AppInstance;

/// The maximum stored length of a container's termination message, in characters.
const MESSAGE_LEN_MAX: usize = 500;

/// The task of one container.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PodContainerTask {
    /// The task's id.
    #[serde(serialize_with = "write_id", deserialize_with = "read_id")]
    pub id: TaskId,
    /// The latest reported state.
    #[serde(serialize_with = "write_state", deserialize_with = "read_state")]
    pub state: TaskState,
    /// The time of the last state change, in milliseconds.
    pub since: u64,
    /// The latest result of the container's check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub found: Option<MarathonCheckResult>,
    /// The termination message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// The exit code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reason: Option<i32>,
}

impl PodContainerTask {
    /// The tasks with which a pod's instance is launched. Empty for an app.
    pub(in crate::core) fn for_instance(
        spec: &AppDefinition,
        instance: &AppInstance,
        now: Timestamp,
    ) -> Vec<Self> {
        let ids = spec
            .containers()
            .iter()
            .filter_map(|c| instance.id.container_task(&c.name, instance.incarnation));
        let staged = |id| Self {
            id,
            state: TaskState::TaskStaging,
            since: now.as_millis(),
            found: None,
            message: None,
            exit_code: None,
            reason: None,
        };
        ids.map(staged).collect()
    }

    /// Whether the task is terminal.
    pub fn is_terminal(&self) -> bool {
        is_terminal(self.state)
    }

    /// Applies an update, and returns whether it changed the state.
    fn on_update(&mut self, now: Timestamp, update: &Update) -> bool {
        use TaskState as S;
        let state = match (self.state, update.state) {
            (S::TaskRunning, S::TaskStaging | S::TaskStarting) => S::TaskRunning,
            (_, S::TaskUnknown) => S::TaskUnreachable,
            (_, reported) => reported,
        };
        if state == self.state {
            return false;
        }
        (self.state, self.since) = (state, now.as_millis());
        if self.is_terminal() {
            self.message = update
                .message
                .as_ref()
                .map(|reported| reported.chars().take(MESSAGE_LEN_MAX).collect());
            self.exit_code = update.exit.as_ref().and_then(|exit| exit.code);
            self.reason = update.reason.map(Into::into);
        }
        true
    }
}

/// The state of an instance that has at least one non-terminal container.
fn combined_state(container_tasks: &[PodContainerTask]) -> TaskState {
    use TaskState as S;
    let any = |state| {
        container_tasks
            .iter()
            .any(|container_task| container_task.state == state)
    };
    // When a container ends other than by finishing, the agent kills the others.
    let is_ending = container_tasks.iter().any(|container_task| {
        container_task.is_terminal() && container_task.state != S::TaskFinished
    });
    let order = [
        S::TaskUnreachable,
        S::TaskKilling,
        S::TaskStarting,
        S::TaskStaging,
    ];
    let found = order
        .into_iter()
        .find(|state| any(*state) || (is_ending && *state == S::TaskKilling));
    found.unwrap_or(S::TaskRunning)
}

/// Among containers that are all terminal, the one whose termination caused the others'.
fn root_cause(container_tasks: &[PodContainerTask]) -> Option<&PodContainerTask> {
    container_tasks.iter().min_by_key(|container_task| {
        (
            container_task.state == TaskState::TaskFinished,
            container_task.state == TaskState::TaskKilled,
            container_task.since,
        )
    })
}

impl AppInstance {
    /// The index of the health check whose result the agent reports in this task's updates.
    pub(in crate::core) fn health_check_index(&self, task: &TaskId) -> Option<usize> {
        if self.app.pod.is_none() {
            return self.app.agent_check_index();
        }
        let all = self
            .app
            .containers()
            .iter()
            .zip(&self.task.as_ref()?.containers);
        all.filter(|(container, _)| container.health_check.is_some())
            .position(|(_, container_task)| container_task.id == *task)
    }
}

impl ServicesCore {
    /// Converts a task's update to one for the whole instance. For an app it is unchanged. `None`
    /// if the update has no effect.
    pub(in crate::core) fn instance_update(
        &mut self,
        now: Timestamp,
        app: &AppId,
        id: &InstanceId,
        update: &Update,
    ) -> Option<Update> {
        let instance = self.instance_mut(app, id)?;
        let check = instance.health_check_index(&update.task);
        let task = instance.task.as_mut()?;
        let mut combined = update.clone();
        let Some(container_task) = task
            .containers
            .iter_mut()
            .find(|container_task| container_task.id == update.task)
        else {
            return Some(combined);
        };
        if container_task.is_terminal() {
            return None;
        }
        let has_changed = container_task.on_update(now, update);
        if update.state == TaskState::TaskFinished
            && let Some(check) = check.and_then(|check| task.health.get_mut(check))
        {
            // A finished container is no longer checked, and must not keep the instance from being
            // healthy.
            check.on_agent_result(now, Ok(()), true);
        }
        if task.containers.iter().all(PodContainerTask::is_terminal) {
            let container_task = root_cause(&task.containers)?;
            combined = Update {
                task: container_task.id.clone(),
                state: container_task.state,
                message: container_task.message.clone(),
                reason: container_task
                    .reason
                    .and_then(|reason| Reason::try_from(reason).ok()),
                exit: Some(TaskExit {
                    code: container_task.exit_code,
                    ..TaskExit::default()
                }),
                ..combined
            };
        } else if update.state != TaskState::TaskUnknown {
            combined.state = combined_state(&task.containers);
        }
        if has_changed {
            self.save_instance(app, id);
            self.dirty.insert(app.clone());
        }
        Some(combined)
    }
}

fn write_id<S: Serializer>(id: &TaskId, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(id.as_str())
}

fn read_id<'de, D: Deserializer<'de>>(from: D) -> Result<TaskId, D::Error> {
    TaskId::parse(&String::deserialize(from)?).map_err(D::Error::custom)
}

fn write_state<S: Serializer>(state: &TaskState, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_i32((*state).into())
}

fn read_state<'de, D: Deserializer<'de>>(from: D) -> Result<TaskState, D::Error> {
    TaskState::try_from(i32::deserialize(from)?).map_err(D::Error::custom)
}
