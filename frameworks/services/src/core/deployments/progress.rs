//! What a client that waits for a deployment needs to know: each exit, and when to give up.
//!
//! A deployment that has *failed* goes on, as in Marathon, because an operator may remove the cause.

use std::time::Duration;

use allotment_framework_sdk::api::{TaskState, Update};
use allotment_types::{TaskId, Timestamp};
use serde_json::{Map, Value, json};

use crate::core::deployment::Deployment;
use crate::core::id::AppId;
use crate::core::instance::InstanceTask;
use crate::core::{AppState, ServicesCore, why};

/// The number of exits that an app keeps.
const EXITS_MAX: usize = 16;
/// A deployment has failed after this many exits of one app.
const EXITS_TO_FAIL: usize = 3;
/// Before this time, a database that an app needs may still start, or an agent may return.
const PATIENCE: Duration = Duration::from_secs(30);

/// The end of a task that should have kept running.
#[derive(Debug)]
pub(in crate::core) struct InstanceExit {
    at: Timestamp,
    task: TaskId,
    host: String,
    cause: String,
    /// The task is invalid, so another attempt would fail in the same way.
    is_rejection: bool,
}

impl InstanceExit {
    pub(in crate::core) fn view(&self, app: &AppId) -> Value {
        json!({ "appId": app, "taskId": self.task.as_str(), "host": self.host, "cause": self.cause })
    }
}

impl AppState {
    pub(super) fn note_exit(&mut self, at: Timestamp, task: &InstanceTask, update: &Update) {
        if self.exits.len() == EXITS_MAX {
            self.exits.pop_front();
        }
        let has_run = update
            .exit
            .as_ref()
            .is_some_and(|it| it.code.or(it.signal).is_some());
        let cause = match update.message.as_deref().filter(|it| !it.is_empty()) {
            Some(message) if !has_run && update.state != TaskState::TaskKilled => {
                format!("failed: {message:.500}")
            }
            _ => format!("{:.500}", why::describe_termination(update)),
        };
        let (task, host, is_rejection) = (
            update.task.clone(),
            task.host.clone(),
            update.state == TaskState::TaskError,
        );
        self.exits.push_back(InstanceExit {
            at,
            task,
            host,
            cause,
            is_rejection,
        });
    }

    pub(in crate::core) fn exits_since(
        &self,
        since: Timestamp,
    ) -> impl Iterator<Item = &InstanceExit> {
        self.exits.iter().filter(move |it| it.at >= since)
    }
}

impl ServicesCore {
    /// The value of `allotStatus` for a deployment; `None` if there is nothing to say.
    pub(in crate::core) fn deployment_status(&self, deployment: &Deployment) -> Option<Value> {
        let since = Timestamp::from_millis(deployment.version.0);
        let apps = deployment
            .current()
            .iter()
            .filter_map(|it| self.apps.get(&it.app));
        let exits =
            (apps.clone()).flat_map(|app| app.exits_since(since).map(|it| it.view(&app.spec.id)));
        let exits = Vec::from_iter(exits);
        let mut status = Map::new();
        let mut set =
            |key: &str, value: Option<Value>| status.extend(value.map(|it| (key.to_owned(), it)));
        set("stopped", self.stop_message(deployment).map(Value::from));
        set("exits", (!exits.is_empty()).then(|| exits.into()));
        // A crashing app may only be waiting for another one, without saying so.
        let is_starting = |app: &AppState| {
            app.exits_since(since).next().is_none()
                && self
                    .instances_of(&app.spec.id)
                    .any(|it| it.is_launched_and_reachable() && !it.is_ready())
        };
        let is_any_starting = apps.clone().any(is_starting);
        let mut unwatched = apps.filter(|app| !self.will_roll_back(&app.spec));
        set(
            "failed",
            unwatched
                .find_map(|app| self.failure_of(app, since, is_any_starting))
                .map(Value::from),
        );
        (!status.is_empty()).then(|| status.into())
    }

    /// Why an app's part of a deployment cannot succeed.
    fn failure_of(
        &self,
        state: &AppState,
        since: Timestamp,
        is_any_starting: bool,
    ) -> Option<String> {
        let (app, id) = (&state.spec, &state.spec.id);
        let exits = Vec::from_iter(state.exits_since(since));
        let is_overdue = |from: Timestamp| self.now >= from.max(since) + PATIENCE;
        let waiting_since = state.offer_stats.since;
        if let Some(last) = exits.last().filter(|_| waiting_since.is_some()) {
            let is_lasting = state
                .crashes
                .as_ref()
                .is_some_and(|it| last.at >= it.since.max(since) + PATIENCE);
            if last.is_rejection || (exits.len() >= EXITS_TO_FAIL && is_lasting && !is_any_starting)
            {
                return Some(format!(
                    "{id} does not start: its last instance {}",
                    last.cause
                ));
            }
        }
        let waiting_since = waiting_since?;
        let cause = match is_overdue(waiting_since) {
            true => self.size_warning(app).map(|it| it.message),
            false => self
                .host_refusal(app)
                .filter(|_| self.data_hosts(app).is_empty()),
        };
        cause.map(|it| format!("{id} cannot start: {it}"))
    }
}
