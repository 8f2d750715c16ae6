//! Requests that change state.

use allotment_types::Timestamp;
use serde_json::{Map, Value, json};

use crate::core::answer::{Answer, Problems, Warning};
use crate::core::app::App;
use crate::core::change::Target;
use crate::core::id::{AppId, GroupId, InstanceId, Version};
use crate::core::instance::Goal;
use crate::core::request::{KillHow, Request, app_id, objects};
use crate::core::{Core, Link, group, parse};

impl Core {
    pub(in crate::core) fn on_request(&mut self, now: Timestamp, request: Request) -> Answer {
        if request.is_write()
            && let Link::Away { reason } = &self.link
        {
            return Answer::refuse(
                503,
                format!(
                    "no master is reachable at {} ({reason}), so changes are rejected; try again \
                     when a master is available",
                    self.settings.master
                ),
            );
        }
        let answer = match request {
            Request::CreateApp { body, force } => self.create(now, &body, force),
            Request::PutApps {
                body,
                force,
                partial,
                must_exist,
            } => self.put_all(now, &body, force, partial, must_exist),
            Request::PutApp {
                id,
                body,
                force,
                partial,
                must_exist,
            } => self.put_one(now, &id, &body, force, partial, must_exist),
            Request::DeleteApp { id, force } => self.remove(now, &id, force),
            Request::Restart { id, force } => self.restart(now, &id, force),
            Request::KillAppTasks { id, host, how } => {
                self.kill_app_tasks(now, &id, host.as_deref(), how)
            }
            Request::KillTask { id, task, how } => self.kill_one(now, &id, &task, how),
            Request::DeleteTasks { ids, how } => self.kill_listed(now, &ids, how),
            Request::CancelDeployment { id, force } => self.cancel_deployment(now, &id, force),
            Request::ResetDelay { id } => self.reset_delay(&id),
            Request::Pod { id, asked } => self.on_pod(now, &id, asked),
            Request::Group(request) => self.on_group(now, request),
            Request::DryRun { request, changes } => {
                self.rehearses = Some(changes);
                let answer = self.on_request(now, *request);
                self.rehearses = None;
                Ok(answer)
            }
            Request::By { request, caller } => {
                self.caller = Some(caller);
                let answer = self.on_request(now, *request);
                self.caller = None;
                Ok(answer)
            }
            other => Ok(self.on_read(now, other)),
        };
        answer.unwrap_or_else(|refusal| refusal)
    }

    fn create(&mut self, now: Timestamp, body: &Value, force: bool) -> Result<Answer, Answer> {
        let (mut app, mut warnings) = parse::app(body, None, &self.settings.role)?;
        let id = app.id.clone();
        self.check_kind(&id, "app")?;
        if self.apps.contains_key(&id) {
            return Err(Answer::refuse(
                409,
                format!("An app with id [{id}] already exists."),
            ));
        }
        self.check_path(&id)?;
        self.admit(&mut app, self.enforces_role(&id))?;
        let begun = self.change(now, vec![(id.clone(), Target::be(app))], force)?;
        let mut answer = Answer::json(201, self.created_view(&id, &begun.id));
        answer.deployment = Some(begun.id);
        answer.location = Some(format!("/v2/apps{id}"));
        warnings.extend(self.warnings_about([&id].into_iter()));
        Ok(answer.warning(&warnings))
    }

    /// Apps and groups share one tree: an app may not be below another app, or have a group's path.
    pub(in crate::core) fn check_path(&self, id: &AppId) -> Result<(), Answer> {
        let mut above = id.group().and_above();
        let above = above.find(|path| self.apps.contains_key(path.as_str()));
        let here = GroupId::parse(id.as_str()).ok();
        let here = here.filter(|path| self.has_group(path));
        let Some(other) = above.or(here) else {
            return Ok(());
        };
        let below = self.apps_below(&other).next();
        let other = below.map_or(other.as_str(), AppId::as_str);
        Err(Answer::invalid("/id", group::clash(id.as_str(), other)))
    }

    fn put_all(
        &mut self,
        now: Timestamp,
        body: &Value,
        force: bool,
        partial: bool,
        must_exist: bool,
    ) -> Result<Answer, Answer> {
        let mut targets: Vec<(AppId, Target)> = Vec::new();
        let mut named = std::collections::BTreeSet::new();
        let (mut problems, mut warnings) = (Problems::default(), Vec::new());
        for (i, map) in objects(body)?.into_iter().enumerate() {
            let text = map.get("id").and_then(Value::as_str).unwrap_or_default();
            let read = AppId::parse(text)
                .map_err(|e| Answer::invalid("/id", e.to_string()))
                .and_then(|id| {
                    if !named.insert(id.clone()) {
                        return Err(Answer::invalid("/id", format!("{id} is listed twice")));
                    }
                    Ok((self.target(&id, map, partial, must_exist)?, id))
                });
            match read {
                Ok(((target, ignored), id)) => {
                    targets.push((id, target));
                    warnings.extend(ignored.into_iter().map(|warning| Warning {
                        path: format!("/({i}){}", warning.path),
                        ..warning
                    }));
                }
                Err(refusal) => refusal.problems_at(&format!("/({i})"), &mut problems)?,
            }
        }
        if !problems.is_empty() {
            return Err(problems.answer());
        }
        let apps: Vec<AppId> = targets.iter().map(|(id, _)| id.clone()).collect();
        let begun = self.change(now, targets, force)?;
        warnings.extend(self.warnings_about(apps.iter()));
        Ok(begun.answer(200).warning(&warnings))
    }

    fn put_one(
        &mut self,
        now: Timestamp,
        id: &str,
        body: &Value,
        force: bool,
        partial: bool,
        must_exist: bool,
    ) -> Result<Answer, Answer> {
        let id = match AppId::parse(id) {
            Ok(id) => id,
            Err(_) if must_exist => return Err(Answer::no_app(id)),
            Err(error) => return Err(Answer::invalid("/id", error.to_string())),
        };
        let existed = self.apps.contains_key(&id);
        let empty = Map::new();
        let (target, mut warnings) = match body {
            Value::Object(map) => self.target(&id, map, partial, must_exist)?,
            // The parser rejects this with its message for a value that is not an object.
            other => {
                parse::app(other, Some(&id), &self.settings.role)?;
                self.target(&id, &empty, partial, must_exist)?
            }
        };
        let begun = self.change(now, vec![(id.clone(), target)], force)?;
        let mut answer = begun.answer(if existed { 200 } else { 201 });
        if !existed {
            answer.location = Some(format!("/v2/apps{id}"));
        }
        warnings.extend(self.warnings_about([&id].into_iter()));
        Ok(answer.warning(&warnings))
    }

    /// The target state that a complete or partial definition gives an app, with warnings about
    /// ignored fields.
    fn target(
        &self,
        id: &AppId,
        map: &Map<String, Value>,
        partial: bool,
        must_exist: bool,
    ) -> Result<(Target, Vec<Warning>), Answer> {
        let present = self.apps.get(id).map(|state| &state.spec);
        self.check_kind(id, "app")?;
        if present.is_none() {
            if must_exist {
                return Err(Answer::no_app(id.as_str()));
            }
            self.check_path(id)?;
        }
        if let Some(version) = map.get("version").filter(|v| !v.is_null()) {
            let alone = map
                .iter()
                .all(|(key, value)| matches!(key.as_str(), "version" | "id") || value.is_null());
            if !alone {
                return Err(Answer::invalid(
                    "/version",
                    "The 'version' field may only be combined with the 'id' field.",
                ));
            }
            return Ok((self.rollback(id, version)?, Vec::new()));
        }
        let whole = match present {
            Some(present) if partial => parse::patched(present, map),
            _ => Value::Object(map.clone()),
        };
        let (mut app, warnings) = parse::app(&whole, Some(id), &self.settings.role)?;
        self.admit(&mut app, self.enforces_role(id))?;
        Ok((Target::be(app), warnings))
    }

    fn rollback(&self, id: &AppId, version: &Value) -> Result<Target, Answer> {
        let text = version.as_str().unwrap_or_default();
        let Some(wanted) = Version::parse(text) else {
            return Err(Answer::invalid(
                "/version",
                format!(
                    "{version} is not a valid ISO-8601 timestamp, such as \
                     2026-01-31T12:00:00.000Z"
                ),
            ));
        };
        let found = self.history.get(id).and_then(|all| all.get(&wanted));
        match found.filter(|_| self.apps.contains_key(id)) {
            Some(app) => Ok(Target::be(App::clone(app))),
            None if self.apps.contains_key(id) => Err(Answer::invalid(
                "/version",
                format!("App '{id}' does not exist in version {wanted}"),
            )),
            None => Err(Answer::no_app(id.as_str())),
        }
    }

    fn remove(&mut self, now: Timestamp, id: &str, force: bool) -> Result<Answer, Answer> {
        let id = self.existing(id)?;
        Ok(self
            .change(now, vec![(id, Target::Gone)], force)?
            .answer(200))
    }

    fn restart(&mut self, now: Timestamp, id: &str, force: bool) -> Result<Answer, Answer> {
        let id = self.existing(id)?;
        let Some(state) = self.apps.get(&id) else {
            return Err(Answer::no_app(id.as_str()));
        };
        let target = Target::Be {
            app: Box::new(App::clone(&state.spec)),
            restart: true,
        };
        Ok(self.change(now, vec![(id, target)], force)?.answer(200))
    }

    /// The id of an app that exists.
    pub(in crate::core) fn existing(&self, text: &str) -> Result<AppId, Answer> {
        let id = app_id(text)?;
        if self
            .apps
            .get(&id)
            .is_some_and(|state| state.spec.pod.is_none())
        {
            Ok(id)
        } else {
            Err(Answer::no_app(id.as_str()))
        }
    }

    fn kill_app_tasks(
        &mut self,
        now: Timestamp,
        id: &str,
        host: Option<&str>,
        how: KillHow,
    ) -> Result<Answer, Answer> {
        let app = self.existing(id)?;
        let to_kill: Vec<InstanceId> = self
            .fleet(&app)
            .filter(|i| i.goal == Goal::Run)
            .filter(|i| {
                let on = i.task.as_ref().map(|task| task.host.as_str());
                on.is_some() && host.is_none_or(|host| host == "*" || on == Some(host))
            })
            .map(|i| i.id.clone())
            .collect();
        let shown = self.task_views(&app, &to_kill);
        let to_kill = to_kill.into_iter().map(|id| (app.clone(), id)).collect();
        match self.kill(now, to_kill, how)? {
            Some(answer) => Ok(answer),
            None => Ok(Answer::ok(json!({ "tasks": shown }))),
        }
    }

    fn kill_one(
        &mut self,
        now: Timestamp,
        id: &str,
        task: &str,
        how: KillHow,
    ) -> Result<Answer, Answer> {
        let app = self.existing(id)?;
        let found = self
            .find_task(task)
            .filter(|(of, _)| *of == app)
            .ok_or_else(|| {
                let shown: String = task.chars().take(300).collect();
                Answer::refuse(404, format!("Task '{shown}' does not exist"))
            })?;
        let shown = self.task_views(&app, std::slice::from_ref(&found.1));
        match self.kill(now, vec![found], how)? {
            Some(answer) => Ok(answer),
            None => Ok(Answer::ok(json!({ "task": shown.into_iter().next() }))),
        }
    }

    fn kill_listed(
        &mut self,
        now: Timestamp,
        ids: &[String],
        how: KillHow,
    ) -> Result<Answer, Answer> {
        let mut to_kill: Vec<(AppId, InstanceId)> =
            ids.iter().filter_map(|id| self.find_task(id)).collect();
        to_kill.sort();
        to_kill.dedup();
        let mut shown = Vec::new();
        for (app, id) in &to_kill {
            shown.extend(self.task_views(app, std::slice::from_ref(id)));
        }
        match self.kill(now, to_kill, how)? {
            Some(answer) => Ok(answer),
            None => Ok(Answer::ok(json!({ "tasks": shown }))),
        }
    }

    /// The instance with a live task that a task id or an instance id names.
    fn find_task(&self, text: &str) -> Option<(AppId, InstanceId)> {
        let by_task = InstanceId::of_task(text);
        let id = by_task.as_ref().map(|(_, id, _)| id.clone());
        let id = id.or_else(|| InstanceId::parse(text))?;
        let (app, instance) = self
            .fleets
            .iter()
            .find_map(|(app, fleet)| Some((app, fleet.get(&id)?)))?;
        let task = instance
            .task
            .as_ref()
            .filter(|task| task.parts.is_empty())?;
        let right = by_task.is_none() || task.id.as_str() == text;
        right.then(|| (app.clone(), id))
    }

    /// Kills instances. With `scale`, returns the response for the resulting deployment.
    pub(in crate::core) fn kill(
        &mut self,
        now: Timestamp,
        to_kill: Vec<(AppId, InstanceId)>,
        how: KillHow,
    ) -> Result<Option<Answer>, Answer> {
        if how.scale {
            let mut targets: Vec<(AppId, Target)> = Vec::new();
            for (app, _) in &to_kill {
                if targets.iter().any(|(id, _)| id == app) {
                    continue;
                }
                let Some(state) = self.apps.get(app) else {
                    continue;
                };
                let n = to_kill.iter().filter(|(id, _)| id == app).count();
                let n = u32::try_from(n).unwrap_or(u32::MAX);
                let mut spec = App::clone(&state.spec);
                spec.instances = spec.instances.saturating_sub(n);
                targets.push((app.clone(), Target::be(spec)));
            }
            let begun = self.change(now, targets, how.force)?;
            for (app, id) in to_kill {
                self.stop_instance(now, &app, &id);
            }
            return Ok(Some(begun.answer(200)));
        }
        for (app, id) in to_kill {
            if how.wipe {
                self.leave_home(&app, &id);
                self.stop_instance(now, &app, &id);
            } else {
                self.retire(now, &app, &id);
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
    ) -> Result<Answer, Answer> {
        let number = self
            .deployments
            .iter()
            .find(|(_, deployment)| deployment.id == id)
            .map(|(number, _)| *number);
        let Some(number) = number else {
            let shown: String = id.chars().take(100).collect();
            return Err(Answer::refuse(
                404,
                format!("DeploymentPlan {shown} does not exist"),
            ));
        };
        if force {
            self.cancel(number);
            return Ok(Answer::empty(202));
        }
        let undoing = self.undoing(number);
        let apps: Vec<AppId> = undoing.iter().map(|(app, _)| app.clone()).collect();
        let groups = self.groups_before(number);
        let mut begun = self.change_all(now, undoing, groups, true)?;
        // Undoing a deployment that changed nothing starts no deployment that would replace it.
        self.cancel(number);
        if begun.id == id {
            begun = self.new_deployment(now);
            self.complete_at_once(&begun);
        }
        for app in apps {
            self.count_as_present(&app);
        }
        Ok(begun.answer(200))
    }

    fn reset_delay(&mut self, id: &str) -> Result<Answer, Answer> {
        let known = app_id(id)
            .ok()
            .filter(|app| self.fleet(app).any(|i| i.task.is_none()));
        let state = known.as_ref().and_then(|app| self.apps.get_mut(app));
        let Some(state) = state else {
            return Err(Answer::refuse(
                404,
                format!("Application {id} not found in tasks queue."),
            ));
        };
        state.backoff.reset();
        self.scheduler.wake();
        Ok(Answer::empty(204))
    }
}
