//! Requests that change state.

use allotment_types::Timestamp;
use serde_json::{Map, Value, json};

use crate::core::app::AppDefinition;
use crate::core::change::AppTarget;
use crate::core::id::{AppId, AppVersion, GroupId, InstanceId};
use crate::core::instance::InstanceGoal;
use crate::core::request::{KillOptions, ServicesRequest, app_id, objects};
use crate::core::response::{ServicesResponse, ValidationProblems, Warning};
use crate::core::{DryRunDetail, MasterConnectionState, ServicesCore, group, parse};

/// Rejects a number of instances for a running app whose number the framework chooses.
fn check_scalable(app: &AppDefinition) -> Result<(), ServicesResponse> {
    let fix = match app.is_global() {
        _ if !app.has_managed_count() || app.instances == 0 => return Ok(()),
        true => "has one instance on every agent; change its constraints",
        false => "is autoscaled; change ALLOT_AUTOSCALE_MIN and ALLOT_AUTOSCALE_MAX",
    };
    let message = format!("{} {fix}, or scale it to 0 to suspend it", app.id);
    Err(ServicesResponse::invalid("/instances", message))
}

impl ServicesCore {
    /// The entry point for every REST request. Reads go to `on_read`. Writes are rejected with 503
    /// while no master is connected.
    pub(in crate::core) fn on_request(
        &mut self,
        now: Timestamp,
        request: ServicesRequest,
    ) -> ServicesResponse {
        if request.is_write()
            && let MasterConnectionState::Disconnected { reason } = &self.connection
        {
            return ServicesResponse::error(
                503,
                format!(
                    "no master is reachable at {} ({reason}), so changes are rejected; try again \
                     when a master is available",
                    self.settings.master
                ),
            );
        }
        self.data_warnings = Some(Vec::new());
        let answer = match request {
            ServicesRequest::CreateApp { body, force } => self.create(now, &body, force),
            ServicesRequest::PutApps {
                body,
                force,
                partial,
                must_exist,
            } => self.put_all(now, &body, force, partial, must_exist),
            ServicesRequest::PutApp {
                id,
                body,
                force,
                partial,
                must_exist,
            } => self.put_one(now, &id, &body, force, partial, must_exist),
            ServicesRequest::DeleteApp { id, force } => self.remove(now, &id, force),
            ServicesRequest::Promote { id } => self.promote(&id),
            ServicesRequest::Restart { id, force } => self.restart(now, &id, force),
            ServicesRequest::KillAppTasks { id, host, options } => {
                self.kill_app_tasks(now, &id, host.as_deref(), options)
            }
            ServicesRequest::KillTask { id, task, options } => {
                self.kill_one(now, &id, &task, options)
            }
            ServicesRequest::DeleteTasks { ids, options } => self.kill_listed(now, &ids, options),
            ServicesRequest::CancelDeployment { id, force } => {
                self.cancel_deployment(now, &id, force)
            }
            ServicesRequest::ResetDelay { id } => self.reset_delay(&id),
            ServicesRequest::Pod { id, operation } => self.on_pod(now, &id, operation),
            ServicesRequest::Group(request) => self.on_group(now, request),
            ServicesRequest::DryRun { request, changes } => {
                self.dry_run = Some(if changes {
                    DryRunDetail::StepsAndChanges
                } else {
                    DryRunDetail::Steps
                });
                let answer = self.on_request(now, *request);
                self.dry_run = None;
                Ok(answer)
            }
            ServicesRequest::Authenticated { request, caller } => {
                self.caller = Some(caller);
                let answer = self.on_request(now, *request);
                self.caller = None;
                Ok(answer)
            }
            other => Ok(self.on_read(now, other)),
        };
        let warnings = self.data_warnings.take().unwrap_or_default();
        answer
            .unwrap_or_else(|refusal| refusal)
            .and_earlier_warnings(&warnings)
    }

    /// Handles `POST /v2/apps`: deploys an app whose id is not in use.
    fn create(
        &mut self,
        now: Timestamp,
        body: &Value,
        force: bool,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let (mut app, mut warnings) = parse::app(body, None, &self.settings.role)?;
        let id = app.id.clone();
        self.check_kind(&id, "app")?;
        if self.apps.contains_key(&id) {
            return Err(ServicesResponse::error(
                409,
                format!("An app with id [{id}] already exists."),
            ));
        }
        self.check_path(&id)?;
        self.admit(&mut app, self.enforces_role(&id))?;
        let started = self
            .deploy(now, vec![(id.clone(), AppTarget::defined(app))], force)
            .map_err(|it| it.and_earlier_warnings(&warnings))?;
        let mut answer = ServicesResponse::json(201, self.created_view(&id, &started.id));
        answer.deployment = Some(started.id);
        answer.location = Some(format!("/v2/apps{id}"));
        warnings.extend(self.warnings_about([&id].into_iter()));
        Ok(answer.with_warnings(&warnings))
    }

    /// Apps and groups share one tree: an app may not be below another app, or have a group's path.
    pub(in crate::core) fn check_path(&self, id: &AppId) -> Result<(), ServicesResponse> {
        let mut above = id.group().ancestors();
        let above = above.find(|path| self.apps.contains_key(path.as_str()));
        let same_path_group = GroupId::parse(id.as_str()).ok();
        let same_path_group = same_path_group.filter(|path| self.has_group(path));
        let Some(other) = above.or(same_path_group) else {
            return Ok(());
        };
        let below = self.apps_below(&other).next();
        let other = below.map_or(other.as_str(), AppId::as_str);
        Err(ServicesResponse::invalid(
            "/id",
            group::path_conflict_message(id.as_str(), other),
        ))
    }

    fn put_all(
        &mut self,
        now: Timestamp,
        body: &Value,
        force: bool,
        partial: bool,
        must_exist: bool,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let mut targets: Vec<(AppId, AppTarget)> = Vec::new();
        let mut listed_ids = std::collections::BTreeSet::new();
        let (mut problems, mut warnings) = (ValidationProblems::default(), Vec::new());
        for (i, map) in objects(body)?.into_iter().enumerate() {
            let text = map.get("id").and_then(Value::as_str).unwrap_or_default();
            let parsed = AppId::parse(text)
                .map_err(|e| ServicesResponse::invalid("/id", e.to_string()))
                .and_then(|id| {
                    if !listed_ids.insert(id.clone()) {
                        return Err(ServicesResponse::invalid(
                            "/id",
                            format!("{id} is listed twice"),
                        ));
                    }
                    Ok((self.app_target(&id, map, partial, must_exist)?, id))
                });
            match parsed {
                Ok(((target, ignored), id)) => {
                    targets.push((id, target));
                    warnings.extend(ignored.into_iter().map(|warning| Warning {
                        path: format!("/({i}){}", warning.path),
                        ..warning
                    }));
                }
                Err(refusal) => refusal.collect_problems(&format!("/({i})"), &mut problems)?,
            }
        }
        if !problems.is_empty() {
            return Err(problems.into_response());
        }
        let apps: Vec<AppId> = targets.iter().map(|(id, _)| id.clone()).collect();
        let started = self
            .deploy(now, targets, force)
            .map_err(|it| it.and_earlier_warnings(&warnings))?;
        warnings.extend(self.warnings_about(apps.iter()));
        Ok(started.response(200).with_warnings(&warnings))
    }

    fn put_one(
        &mut self,
        now: Timestamp,
        id: &str,
        body: &Value,
        force: bool,
        partial: bool,
        must_exist: bool,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let id = match AppId::parse(id) {
            Ok(id) => id,
            Err(_) if must_exist => return Err(ServicesResponse::no_app(id)),
            Err(error) => return Err(ServicesResponse::invalid("/id", error.to_string())),
        };
        let existed = self.apps.contains_key(&id);
        let empty = Map::new();
        let (target, mut warnings) = match body {
            Value::Object(map) => self.app_target(&id, map, partial, must_exist)?,
            // The parser rejects this with its message for a value that is not an object.
            other => {
                parse::app(other, Some(&id), &self.settings.role)?;
                self.app_target(&id, &empty, partial, must_exist)?
            }
        };
        let started = self
            .deploy(now, vec![(id.clone(), target)], force)
            .map_err(|it| it.and_earlier_warnings(&warnings))?;
        let mut answer = started.response(if existed { 200 } else { 201 });
        if !existed {
            answer.location = Some(format!("/v2/apps{id}"));
        }
        warnings.extend(self.warnings_about([&id].into_iter()));
        Ok(answer.with_warnings(&warnings))
    }

    /// The target state that a complete or partial definition gives an app, with warnings about
    /// ignored fields.
    fn app_target(
        &self,
        id: &AppId,
        map: &Map<String, Value>,
        partial: bool,
        must_exist: bool,
    ) -> Result<(AppTarget, Vec<Warning>), ServicesResponse> {
        let current = self.apps.get(id).map(|state| &state.spec);
        self.check_kind(id, "app")?;
        if current.is_none() {
            if must_exist {
                return Err(ServicesResponse::no_app(id.as_str()));
            }
            self.check_path(id)?;
        }
        if let Some(version) = map.get("version").filter(|v| !v.is_null()) {
            let has_only_version = map
                .iter()
                .all(|(key, value)| matches!(key.as_str(), "version" | "id") || value.is_null());
            if !has_only_version {
                return Err(ServicesResponse::invalid(
                    "/version",
                    "The 'version' field may only be combined with the 'id' field.",
                ));
            }
            return Ok((self.rollback(id, version)?, Vec::new()));
        }
        let is_scaling = map
            .keys()
            .all(|key| matches!(key.as_str(), "id" | "instances"));
        if let Some(current) = current.filter(|_| partial && is_scaling)
            && map.get("instances").is_some_and(|count| *count != 0)
        {
            check_scalable(current)?;
        }
        let full_definition = match current {
            Some(current) if partial => parse::patched(current, map),
            _ => Value::Object(map.clone()),
        };
        let (mut app, warnings) = parse::app(&full_definition, Some(id), &self.settings.role)?;
        self.admit(&mut app, self.enforces_role(id))?;
        Ok((AppTarget::defined(app), warnings))
    }

    fn rollback(&self, id: &AppId, version: &Value) -> Result<AppTarget, ServicesResponse> {
        let text = version.as_str().unwrap_or_default();
        let Some(wanted) = AppVersion::parse(text) else {
            return Err(ServicesResponse::invalid(
                "/version",
                format!(
                    "{version} is not a valid ISO-8601 timestamp, such as \
                     2026-01-31T12:00:00.000Z"
                ),
            ));
        };
        let found = self.history.get(id).and_then(|all| all.get(&wanted));
        match found.filter(|_| self.apps.contains_key(id)) {
            Some(app) => Ok(AppTarget::defined(AppDefinition::clone(app))),
            None if self.apps.contains_key(id) => Err(ServicesResponse::invalid(
                "/version",
                format!("App '{id}' does not exist in version {wanted}"),
            )),
            None => Err(ServicesResponse::no_app(id.as_str())),
        }
    }

    fn remove(
        &mut self,
        now: Timestamp,
        id: &str,
        force: bool,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let id = self.existing_app(id)?;
        Ok(self
            .deploy(now, vec![(id, AppTarget::Deleted)], force)?
            .response(200))
    }

    fn restart(
        &mut self,
        now: Timestamp,
        id: &str,
        force: bool,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let id = self.existing_app(id)?;
        let Some(state) = self.apps.get(&id) else {
            return Err(ServicesResponse::no_app(id.as_str()));
        };
        let is_scheduled = state.spec.is_scheduled();
        let target = AppTarget::Defined {
            app: Box::new(AppDefinition::clone(&state.spec)),
            restart: true,
        };
        let started = self.deploy(now, vec![(id.clone(), target)], force)?;
        if is_scheduled {
            self.run_step_now(now, &id);
        }
        Ok(started.response(200))
    }

    /// The id of an app that exists.
    pub(in crate::core) fn existing_app(&self, text: &str) -> Result<AppId, ServicesResponse> {
        let id = app_id(text)?;
        if self
            .apps
            .get(&id)
            .is_some_and(|state| state.spec.pod.is_none())
        {
            Ok(id)
        } else {
            Err(ServicesResponse::no_app(id.as_str()))
        }
    }

    fn kill_app_tasks(
        &mut self,
        now: Timestamp,
        id: &str,
        host: Option<&str>,
        options: KillOptions,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let app = self.existing_app(id)?;
        let to_kill: Vec<InstanceId> = self
            .instances_of(&app)
            .filter(|i| i.goal == InstanceGoal::Run)
            .filter(|i| {
                let task_host = i.task.as_ref().map(|task| task.host.as_str());
                task_host.is_some()
                    && host.is_none_or(|host| host == "*" || task_host == Some(host))
            })
            .map(|i| i.id.clone())
            .collect();
        let views = self.task_views(&app, &to_kill);
        let to_kill = to_kill.into_iter().map(|id| (app.clone(), id)).collect();
        match self.kill(now, to_kill, options)? {
            Some(answer) => Ok(answer),
            None => Ok(ServicesResponse::ok(json!({ "tasks": views }))),
        }
    }

    fn kill_one(
        &mut self,
        now: Timestamp,
        id: &str,
        task: &str,
        options: KillOptions,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let app = self.existing_app(id)?;
        let found = self
            .find_task(task)
            .filter(|(task_app, _)| *task_app == app)
            .ok_or_else(|| {
                let truncated: String = task.chars().take(300).collect();
                ServicesResponse::error(404, format!("Task '{truncated}' does not exist"))
            })?;
        let truncated = self.task_views(&app, std::slice::from_ref(&found.1));
        match self.kill(now, vec![found], options)? {
            Some(answer) => Ok(answer),
            None => Ok(ServicesResponse::ok(
                json!({ "task": truncated.into_iter().next() }),
            )),
        }
    }

    fn kill_listed(
        &mut self,
        now: Timestamp,
        ids: &[String],
        options: KillOptions,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let mut to_kill: Vec<(AppId, InstanceId)> =
            ids.iter().filter_map(|id| self.find_task(id)).collect();
        to_kill.sort();
        to_kill.dedup();
        let mut views = Vec::new();
        for (app, id) in &to_kill {
            views.extend(self.task_views(app, std::slice::from_ref(id)));
        }
        match self.kill(now, to_kill, options)? {
            Some(answer) => Ok(answer),
            None => Ok(ServicesResponse::ok(json!({ "tasks": views }))),
        }
    }

    /// The instance with a live task that a task id or an instance id names.
    fn find_task(&self, text: &str) -> Option<(AppId, InstanceId)> {
        let by_task = InstanceId::parse_task_id(text);
        let id = by_task.as_ref().map(|(_, id, _)| id.clone());
        let id = id.or_else(|| InstanceId::parse(text))?;
        let (app, instance) = self
            .instances
            .iter()
            .find_map(|(app, instances)| Some((app, instances.get(&id)?)))?;
        let task = instance
            .task
            .as_ref()
            .filter(|task| task.containers.is_empty())?;
        let is_current_task = by_task.is_none() || task.id.as_str() == text;
        is_current_task.then(|| (app.clone(), id))
    }

    /// Kills instances. With `scale`, returns the response for the resulting deployment.
    pub(in crate::core) fn kill(
        &mut self,
        now: Timestamp,
        to_kill: Vec<(AppId, InstanceId)>,
        options: KillOptions,
    ) -> Result<Option<ServicesResponse>, ServicesResponse> {
        if options.scale {
            let mut targets: Vec<(AppId, AppTarget)> = Vec::new();
            for (app, _) in &to_kill {
                if targets.iter().any(|(id, _)| id == app) {
                    continue;
                }
                let Some(state) = self.apps.get(app) else {
                    continue;
                };
                check_scalable(&state.spec)?;
                let n = to_kill.iter().filter(|(id, _)| id == app).count();
                let n = u32::try_from(n).unwrap_or(u32::MAX);
                let mut spec = AppDefinition::clone(&state.spec);
                spec.instances = spec.instances.saturating_sub(n);
                targets.push((app.clone(), AppTarget::defined(spec)));
            }
            let started = self.deploy(now, targets, options.force)?;
            for (app, id) in to_kill {
                self.stop_instance(now, &app, &id);
            }
            return Ok(Some(started.response(200)));
        }
        for (app, id) in to_kill {
            if options.wipe {
                let warning = self.destruction_warning(&app, |it| *it == id);
                self.data_warnings.get_or_insert_default().extend(warning);
                self.abandon_volumes(&app, &id);
                self.stop_instance(now, &app, &id);
            } else {
                self.withdraw_and_kill(now, &app, &id);
                self.save_instance(&app, &id);
            }
        }
        Ok(None)
    }

    fn cancel_deployment(
        &mut self,
        now: Timestamp,
        id: &str,
        force: bool,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let number = self
            .deployments
            .iter()
            .find(|(_, deployment)| deployment.id == id)
            .map(|(number, _)| *number);
        let Some(number) = number else {
            let truncated: String = id.chars().take(100).collect();
            return Err(ServicesResponse::error(
                404,
                format!("DeploymentPlan {truncated} does not exist"),
            ));
        };
        if force {
            self.cancel(number);
            return Ok(ServicesResponse::empty(202));
        }
        let undoing = self.undo_targets(number);
        let apps: Vec<AppId> = undoing.iter().map(|(app, _)| app.clone()).collect();
        let groups = self.groups_before(number);
        let mut started = self.deploy_with_groups(now, undoing, groups, true)?;
        // Undoing a deployment that changed nothing starts no deployment that would replace it.
        self.cancel(number);
        if started.id == id {
            started = self.new_deployment(now);
            self.complete_at_once(&started);
        }
        for app in apps {
            self.mark_as_current(&app);
        }
        Ok(started.response(200))
    }

    fn reset_delay(&mut self, id: &str) -> Result<ServicesResponse, ServicesResponse> {
        let known = app_id(id)
            .ok()
            .filter(|app| self.instances_of(app).any(|i| i.task.is_none()));
        let state = known.as_ref().and_then(|app| self.apps.get_mut(app));
        let Some(state) = state else {
            return Err(ServicesResponse::error(
                404,
                format!("Application {id} not found in tasks queue."),
            ));
        };
        state.backoff.reset();
        self.scheduler.wake();
        Ok(ServicesResponse::empty(204))
    }
}
