//! Read-only requests.

use std::collections::BTreeSet;

use allotment_types::Timestamp;
use serde_json::{Value, json};

use crate::core::id::AppVersion;
use crate::core::label::AppLabelSelector;
use crate::core::request::{Embed, ServicesRequest, app_id};
use crate::core::response::ServicesResponse;
use crate::core::{ServicesCore, view};

impl ServicesCore {
    /// Answers a request that changes no definition, instance or deployment.
    pub(in crate::core) fn on_read(
        &mut self,
        now: Timestamp,
        request: ServicesRequest,
    ) -> ServicesResponse {
        let answer = match request {
            ServicesRequest::ListApps {
                cmd,
                id,
                label,
                embed,
            } => self.list(cmd.as_deref(), id.as_deref(), label.as_deref(), embed),
            ServicesRequest::GroupApps { group, embed } => Ok(self.group_apps(&group, embed)),
            ServicesRequest::GetApp { id, embed } => self.get(&id, embed),
            ServicesRequest::AppTasks { id } => self.app_tasks(&id),
            ServicesRequest::Versions { id } => self.versions(&id),
            ServicesRequest::GetVersion { id, version } => self.version(&id, &version),
            ServicesRequest::Why { id } => self.why_or_app(now, &id),
            ServicesRequest::Attention => Ok(self.attention(now)),
            ServicesRequest::Tasks { status } => Ok(self.tasks(&status)),
            ServicesRequest::Deployments => {
                let list = self.deployments.values().map(|d| self.deployment_view(d));
                Ok(ServicesResponse::ok(Value::Array(list.collect())))
            }
            ServicesRequest::Queue { unused_offers } => {
                let entries = self
                    .apps
                    .values()
                    .filter_map(|s| self.queue_view(now, s, unused_offers));
                let entries: Vec<Value> = entries.collect();
                Ok(ServicesResponse::ok(json!({ "queue": entries })))
            }
            // Writes were dispatched earlier.
            ServicesRequest::CreateApp { .. }
            | ServicesRequest::PutApps { .. }
            | ServicesRequest::PutApp { .. }
            | ServicesRequest::DeleteApp { .. }
            | ServicesRequest::Restart { .. }
            | ServicesRequest::Promote { .. }
            | ServicesRequest::KillAppTasks { .. }
            | ServicesRequest::KillTask { .. }
            | ServicesRequest::DeleteTasks { .. }
            | ServicesRequest::CancelDeployment { .. }
            | ServicesRequest::ResetDelay { .. }
            | ServicesRequest::Group(_)
            | ServicesRequest::Pod { .. }
            | ServicesRequest::Authenticated { .. }
            | ServicesRequest::DryRun { .. } => Ok(ServicesResponse::empty(405)),
        };
        answer.unwrap_or_else(|refusal| refusal)
    }

    fn list(
        &self,
        cmd: Option<&str>,
        id: Option<&str>,
        label: Option<&str>,
        embed: Embed,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let selector = label
            .map(AppLabelSelector::parse)
            .transpose()
            .map_err(|error| ServicesResponse::error(422, error.to_string()))?;
        let contains = |part: Option<&str>, text: &str| {
            part.is_none_or(|part| text.to_lowercase().contains(&part.to_lowercase()))
        };
        let apps: Vec<Value> = self
            .apps
            .values()
            .filter(|state| {
                let spec = &state.spec;
                spec.pod.is_none()
                    && contains(cmd, spec.cmd.as_deref().unwrap_or_default())
                    && contains(id, spec.id.as_str())
                    && selector.as_ref().is_none_or(|s| s.matches(&spec.labels))
            })
            .map(|state| self.app_view(state, embed))
            .collect();
        Ok(ServicesResponse::named("apps", apps))
    }

    fn group_apps(&self, group: &str, embed: Embed) -> ServicesResponse {
        let below = self
            .apps
            .values()
            .filter(|s| s.spec.id.is_below(group) && s.spec.pod.is_none());
        let apps: Vec<Value> = below.map(|state| self.app_view(state, embed)).collect();
        ServicesResponse::named("*", apps)
    }

    fn get(&self, id: &str, embed: Embed) -> Result<ServicesResponse, ServicesResponse> {
        let id = self.existing_app(id)?;
        let state = self
            .apps
            .get(&id)
            .ok_or_else(|| ServicesResponse::no_app(id.as_str()))?;
        let all = Embed {
            tasks: true,
            last_failure: true,
            readiness: true,
            ..embed
        };
        Ok(ServicesResponse::named("app", self.app_view(state, all)))
    }

    fn app_tasks(&self, id: &str) -> Result<ServicesResponse, ServicesResponse> {
        if let Some(group) = id.strip_suffix("/*") {
            let group = if group.is_empty() { "/" } else { group };
            let below = self.apps.keys().filter(|app| app.is_below(group));
            let tasks: Vec<Value> = below.flat_map(|app| self.tasks_of(app)).collect();
            return Ok(ServicesResponse::named("tasks", tasks));
        }
        let id = self.existing_app(id)?;
        Ok(ServicesResponse::ok(json!({ "tasks": self.tasks_of(&id) })))
    }

    fn versions(&self, id: &str) -> Result<ServicesResponse, ServicesResponse> {
        let id = self.existing_app(id)?;
        let versions = self
            .history
            .get(&id)
            .into_iter()
            .flat_map(|all| all.keys().rev());
        let versions: Vec<&AppVersion> = versions.collect();
        Ok(ServicesResponse::ok(json!({ "versions": versions })))
    }

    fn version(&self, id: &str, version: &str) -> Result<ServicesResponse, ServicesResponse> {
        let id = self.existing_app(id)?;
        let Some(wanted) = AppVersion::parse(version) else {
            let truncated: String = version.chars().take(60).collect();
            return Err(ServicesResponse::error(
                400,
                format!(
                    "{truncated:?} is not a valid ISO-8601 timestamp, such as \
                     2026-01-31T12:00:00.000Z"
                ),
            ));
        };
        let found = self.history.get(&id).and_then(|all| all.get(&wanted));
        match found {
            Some(app) => Ok(ServicesResponse::ok(Value::Object(view::definition(app)))),
            None => Err(ServicesResponse::error(
                404,
                format!("App '{id}' does not exist in version {wanted}"),
            )),
        }
    }

    fn tasks(&self, status: &BTreeSet<String>) -> ServicesResponse {
        let wanted = |state: &str| {
            status.is_empty()
                || (status.contains("running") && state == "TASK_RUNNING")
                || (status.contains("staging") && matches!(state, "TASK_STAGING" | "TASK_STARTING"))
        };
        let tasks: Vec<Value> = self
            .instances
            .keys()
            .flat_map(|app| self.tasks_of(app))
            .filter(|task| {
                wanted(
                    task.get("state")
                        .and_then(Value::as_str)
                        .unwrap_or_default(),
                )
            })
            .collect();
        ServicesResponse::named("tasks", tasks)
    }

    /// Serves `ID/why`. If an app is itself called `why`, its definition is returned instead.
    fn why_or_app(
        &mut self,
        now: Timestamp,
        id: &str,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let app = format!("{id}/why");
        if self.existing_app(&app).is_ok() {
            return self.get(&app, Embed::default());
        }
        let id = app_id(id)?;
        self.explain(now, &id)
    }
}
