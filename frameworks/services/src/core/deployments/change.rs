//! Applies changes of apps: locks, versions, service ports and the new deployment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_types::Timestamp;
use serde_json::{Value, json};

use super::supersede::Inherited;
use crate::core::answer::{Answer, Warning};
use crate::core::app::App;
use crate::core::dependencies::{Dependencies, Layers};
use crate::core::deployment::{self, Change, Deployment};
use crate::core::group::Groups;
use crate::core::id::{self, AppId, GroupId, Version};
use crate::core::instance::Goal;
use crate::core::record::{STORED_MAX, instance_len};
use crate::core::{AppState, Core};

/// The desired state of one app.
#[derive(Debug, Clone)]
pub(in crate::core) enum Target {
    /// The app has this definition. With `restart`, all instances are replaced even if it is the
    /// current one.
    Be { app: Box<App>, restart: bool },
    /// The app is deleted.
    Gone,
}

impl Target {
    pub(in crate::core) fn be(app: App) -> Self {
        Self::Be {
            app: Box::new(app),
            restart: false,
        }
    }
}

/// A deployment that was started, or had nothing to do.
#[derive(Debug, Clone)]
pub(in crate::core) struct Begun {
    pub(in crate::core) id: String,
    pub(in crate::core) version: Version,
}

impl Begun {
    /// The response `{"version": …, "deploymentId": …}`, with the deployment header.
    pub(in crate::core) fn answer(&self, status: u16) -> Answer {
        let body = json!({ "version": self.version, "deploymentId": self.id });
        let mut answer = Answer::json(status, body);
        answer.deployment = Some(self.id.clone());
        answer
    }
}

/// The service ports that apps have or are about to get.
#[derive(Default)]
struct ServicePorts {
    /// The number of definitions that use each port.
    uses: BTreeMap<u16, u32>,
    /// No port below this one is free.
    lowest: u16,
}

impl ServicePorts {
    fn count(&mut self, ports: Vec<u16>) {
        for port in ports {
            *self.uses.entry(port).or_insert(0) += 1;
        }
    }
}

impl Core {
    /// Changes apps to their targets, as [`Core::change_all`] does.
    ///
    /// # Errors
    /// The same.
    pub(in crate::core) fn change(
        &mut self,
        now: Timestamp,
        targets: Vec<(AppId, Target)>,
        force: bool,
    ) -> Result<Begun, Answer> {
        self.change_all(now, targets, Groups::new(), force)
    }

    /// The targets that differ from the current state, with their service ports assigned.
    fn real(&self, targets: Vec<(AppId, Target)>) -> Result<Vec<(AppId, Target)>, Answer> {
        let mut real = Vec::new();
        let mut ports = ServicePorts::default();
        let present = self.apps.values().map(|state| &*state.spec);
        present.for_each(|app| ports.count(app.service_ports()));
        for (_, target) in &targets {
            if let Target::Be { app, .. } = target {
                ports.count(app.service_ports());
            }
        }
        for (id, target) in targets {
            let present = self.apps.get(&id).map(|state| &state.spec);
            let target = match target {
                Target::Gone if present.is_none() => continue,
                Target::Gone => Target::Gone,
                Target::Be { mut app, restart } => {
                    self.assign_ports(&mut app, &mut ports)?;
                    let same = present.is_some_and(|present| app.same_as(present));
                    if same && !restart {
                        continue;
                    }
                    Target::Be { app, restart }
                }
            };
            real.push((id, target));
        }
        real.sort_by(|(a, _), (b, _)| a.cmp(b));
        Ok(real)
    }

    /// The dependency layers of the apps once these changes are applied.
    fn layers(&self, real: &[(AppId, Target)], groups: &Groups) -> Result<Layers, Answer> {
        let mut all = Dependencies::default();
        for (id, state) in &self.apps {
            all.apps.insert(id, &state.spec.dependencies);
        }
        for (id, target) in real {
            match target {
                Target::Gone => all.apps.remove(id),
                Target::Be { app, .. } => all.apps.insert(id, &app.dependencies),
            };
        }
        let kept = self
            .groups
            .iter()
            .filter(|(id, _)| !groups.contains_key(*id));
        let new = groups
            .iter()
            .filter_map(|(id, group)| Some((id, group.as_ref()?)));
        let depend = kept
            .chain(new)
            .filter(|(_, group)| !group.dependencies.is_empty());
        all.groups = depend
            .map(|(id, group)| (id, group.dependencies.as_slice()))
            .collect();
        all.layers().map_err(|circle| {
            let first = circle.first().cloned().unwrap_or_default();
            Answer::invalid(
                "/dependencies",
                format!(
                    "Dependency graph has cyclic dependencies: {} needs {first} again; remove \
                     one of these dependencies from an app or an enclosing group",
                    circle.join(" needs ")
                ),
            )
        })
    }

    /// Warnings about dependencies that do not exist, and are therefore not waited for.
    pub(in crate::core) fn unknown_dependencies<'a>(
        &self,
        apps: impl Iterator<Item = &'a AppId>,
    ) -> Vec<Warning> {
        let states = apps.filter_map(|app| self.apps.get(app));
        let all =
            states.flat_map(|state| state.spec.dependencies.iter().map(move |on| (state, on)));
        let unknown = all.filter(|(_, on)| {
            let group = GroupId::parse(on);
            !self.apps.contains_key(on.as_str()) && !group.is_ok_and(|id| self.has_group(&id))
        });
        let warnings = unknown.map(|(state, on)| Warning {
            path: "/dependencies".to_owned(),
            message: format!(
                "app or group {on} does not exist, so {} does not wait for it",
                state.spec.id
            ),
        });
        warnings.collect()
    }

    /// Changes apps and groups to their targets atomically, with one new version and one
    /// deployment.
    ///
    /// # Errors
    /// 409 if an app is locked and `force` is not set, 403 above the limit on deployments, 422 if
    /// no service port is free or the dependencies form a cycle, and 507 if the store is full. A
    /// dry run also returns its response as the error.
    pub(in crate::core) fn change_all(
        &mut self,
        now: Timestamp,
        targets: Vec<(AppId, Target)>,
        groups: Groups,
        force: bool,
    ) -> Result<Begun, Answer> {
        let targets = self.with_closed(targets, &groups);
        let named: BTreeSet<AppId> = targets.iter().map(|(id, _)| id.clone()).collect();
        let real = self.real(targets)?;
        self.check_together(&real)?;
        self.check_published(&real)?;
        let layers = self.layers(&real, &groups)?;
        let Inherited {
            conflicts,
            joined,
            separate,
        } = self.inherited(&named, &real, &layers, force);
        if let Some(changes) = self.rehearses {
            return Err(self.rehearsal(now, real, joined, &layers, changes));
        }
        let mut begun = self.new_deployment(now);
        if real.is_empty() && joined.is_empty() {
            self.put_groups(groups, &[], begun.version);
            // A repeated request is complete when the original is.
            let open = self.deployments_on(named.iter()).pop();
            match open.and_then(|number| self.deployments.get(&number)) {
                Some(open) => begun.id.clone_from(&open.id),
                None => self.complete_at_once(&begun),
            }
            return Ok(begun);
        }
        let way = self
            .check_way(&conflicts, force)
            .and_then(|()| self.check_space(&real));
        let apps = real.iter().map(|(id, _)| id.clone()).collect();
        self.tell_groups(apps, begun.version, way.as_ref().err());
        way?;
        let superseded = conflicts.into_iter().flat_map(|number| self.fail(number));
        let superseded: Vec<AppId> = superseded.collect();
        let mut changes: Vec<Change> = real
            .into_iter()
            .map(|(id, target)| self.put_target(id, target, begun.version))
            .collect();
        let gone = changes.iter().filter(|change| change.to.is_none());
        let gone: Vec<AppId> = gone.map(|change| change.app.clone()).collect();
        let before = groups
            .keys()
            .map(|id| (id.clone(), self.groups.get(id).cloned()))
            .collect();
        self.put_groups(groups, &gone, begun.version);
        changes.iter().for_each(|change| self.tell_checks(change));
        changes.extend(joined);
        changes.sort_by(|a, b| a.app.cmp(&b.app));
        for (version, changes) in separate {
            let id = id::uuid(&mut self.random);
            self.begin(&Begun { id, version }, changes, Groups::new(), &layers);
        }
        self.begin(&begun, changes, before, &layers);
        self.release(superseded);
        Ok(begun)
    }

    /// The id and the version of the next deployment.
    pub(in crate::core) fn new_deployment(&mut self, now: Timestamp) -> Begun {
        Begun {
            id: id::uuid(&mut self.random),
            version: self.next_version(now),
        }
    }

    /// Reports success for a deployment without steps, because clients wait for the id they got.
    pub(in crate::core) fn complete_at_once(&mut self, begun: &Begun) {
        let nothing = Deployment {
            id: begun.id.clone(),
            version: begun.version,
            changes: Vec::new(),
            steps: Vec::new(),
            step: 0,
            groups: Groups::new(),
        };
        self.tell_deployment("deployment_success", &nothing);
    }

    /// Rejects a deployment that conflicts with others, or exceeds the limit on concurrent ones.
    fn check_way(&self, conflicts: &[u64], force: bool) -> Result<(), Answer> {
        if !conflicts.is_empty() && !force {
            return Err(self.locked(conflicts));
        }
        let (n, most) = (self.deployments.len(), self.settings.deployments_max);
        if n - conflicts.len() < most {
            return Ok(());
        }
        Err(Answer::refuse(
            403,
            format!(
                "{n} deployments are running, and the limit is {most}; wait for one to finish, \
                 or cancel one"
            ),
        ))
    }

    /// Rejects a change that would overfill the store and thereby block all others. It counts the
    /// definitions and the peak number of instances.
    fn check_space(&self, real: &[(AppId, Target)]) -> Result<(), Answer> {
        let (mut definitions, mut instances, mut before) = (0, 0, 0);
        for (id, target) in real {
            before += self.stored_instances(id);
            let Target::Be { app, restart } = target else {
                continue;
            };
            definitions += serde_json::to_vec(app).map_or(0, |bytes| bytes.len());
            let present = self.apps.get(id).map(|state| &state.spec);
            let restarts = present.is_some_and(|present| *restart || !app.same_config(present));
            let most = if restarts {
                app.upgrade_strategy.capacity_max(app.instances)
            } else {
                app.instances
            };
            let most = usize::try_from(most).unwrap_or(usize::MAX);
            instances += most.saturating_mul(instance_len(app));
        }
        let others = self.stored - before;
        let grows = definitions + instances > before;
        if !grows || others + definitions + instances <= STORED_MAX {
            return Ok(());
        }
        Err(Answer::refuse(
            507,
            format!(
                "this change needs {definitions} bytes for definitions and {instances} for the \
                 peak number of instances, but {others} of this framework's {STORED_MAX} bytes \
                 in the masters' store are in use; make definitions smaller, reduce instances or \
                 maximumOverCapacity, or remove apps"
            ),
        ))
    }

    fn put_target(&mut self, id: AppId, target: Target, version: Version) -> Change {
        let from = self.apps.get(&id).map(|state| Arc::clone(&state.spec));
        let meanwhile = self.current(&id);
        let Target::Be { mut app, restart } = target else {
            self.apps.remove(&id);
            self.delete_app(&id);
            self.forget_parked(&id);
            self.dirty.insert(id.clone());
            return Change {
                app: id,
                from,
                to: None,
                meanwhile,
            };
        };
        self.keep_digest(&mut app, from.as_deref(), restart);
        let goes_back = self.date(&mut app, from.as_deref(), restart, version);
        self.save_app(&app);
        if let Some(role) = self.own_role(&app) {
            self.take_on_role(role);
        }
        let app = Arc::new(*app);
        let versions = self.history.entry(id.clone()).or_default();
        versions.insert(version, Arc::clone(&app));
        match self.apps.get_mut(&id) {
            Some(state) => {
                let renewed = state.spec.version_info.last_config_change_at
                    != app.version_info.last_config_change_at;
                if renewed {
                    state.backoff.reset();
                    state.crashes = None;
                    state.no_room = None;
                }
                state.spec = Arc::clone(&app);
            }
            None => {
                self.apps
                    .insert(id.clone(), AppState::new(Arc::clone(&app)));
            }
        }
        let config = |app: &App| app.version_info.last_config_change_at;
        if from
            .as_ref()
            .is_some_and(|from| config(from) != config(&app))
        {
            self.save_rollback(&id, None);
        }
        self.untagged.insert(id.clone());
        if goes_back {
            self.count_as_present(&id);
        }
        Change {
            app: id,
            from,
            to: Some(app),
            meanwhile,
        }
    }

    /// Sets a definition's version and `versionInfo`. Returns whether it reverts to a configuration
    /// that some instances still run.
    pub(in crate::core) fn date(
        &self,
        app: &mut App,
        from: Option<&App>,
        restart: bool,
        version: Version,
    ) -> bool {
        app.version = version;
        app.version_info.last_config_change_at = version;
        app.version_info.last_scaling_at = version;
        let Some(present) = from else {
            return false;
        };
        let info = present.version_info;
        let mut goes_back = false;
        if !restart && app.same_config(present) {
            app.version_info.last_config_change_at = info.last_config_change_at;
        } else if !restart && let Some(config) = self.running_config(app) {
            // Reverting to a configuration that some instances still run keeps those instances.
            app.version_info.last_config_change_at = config;
            goes_back = true;
        }
        if app.instances == present.instances {
            app.version_info.last_scaling_at = info.last_scaling_at;
        }
        goes_back
    }

    /// Among the running configurations that equal `app`'s, the one with the most instances.
    fn running_config(&self, app: &App) -> Option<Version> {
        let mut configs: BTreeMap<Version, (bool, usize)> = BTreeMap::new();
        let launched = self.fleet(&app.id);
        for instance in launched.filter(|i| i.goal == Goal::Run && i.task.is_some()) {
            let of = configs.entry(instance.config());
            let (_, count) = of.or_insert_with(|| (instance.app.same_config(app), 0));
            *count += 1;
        }
        let same = configs.into_iter().filter(|(_, (same, _))| *same);
        same.max_by_key(|(_, (_, count))| *count).map(|(at, _)| at)
    }

    /// Marks instances as current if they differ from the definition only by a cancelled restart,
    /// so that no later change continues that restart.
    pub(in crate::core) fn count_as_present(&mut self, id: &AppId) {
        let Some(spec) = self.apps.get(id).map(|state| Arc::clone(&state.spec)) else {
            return;
        };
        let mut judged: BTreeMap<Version, bool> = BTreeMap::new();
        judged.insert(spec.version_info.last_config_change_at, false);
        let mut present = Vec::new();
        for instance in self
            .fleets
            .get_mut(id)
            .into_iter()
            .flat_map(BTreeMap::values_mut)
        {
            let same = judged.entry(instance.config());
            if *same.or_insert_with(|| instance.app.same_config(&spec)) {
                instance.app = Arc::clone(&spec);
                present.push(instance.id.clone());
            }
        }
        for instance in present {
            self.save_instance(id, &instance);
        }
    }

    fn begin(&mut self, begun: &Begun, changes: Vec<Change>, groups: Groups, layers: &Layers) {
        let steps = deployment::plan(&changes, |app| self.has_stale(app), layers);
        let number = self.next_deployment;
        self.next_deployment += 1;
        let apps: Vec<AppId> = changes.iter().map(|c| c.app.clone()).collect();
        self.deployments.insert(
            number,
            Deployment {
                id: begun.id.clone(),
                version: begun.version,
                changes,
                steps,
                step: 0,
                groups,
            },
        );
        self.save_deployment(number);
        self.hold();
        if let Some(deployment) = self.deployments.get(&number).cloned() {
            self.tell_deployment("deployment_info", &deployment);
        }
        for app in apps {
            self.collect_versions(&app);
            self.dirty.insert(app);
        }
    }

    /// The deployments that lock any of these apps.
    pub(in crate::core) fn deployments_on<'a>(
        &self,
        apps: impl Iterator<Item = &'a AppId>,
    ) -> Vec<u64> {
        let apps: BTreeSet<&AppId> = apps.collect();
        self.deployments
            .iter()
            .filter(|(_, d)| d.changes.iter().any(|c| apps.contains(&c.app)))
            .map(|(number, _)| *number)
            .collect()
    }

    fn locked(&self, numbers: &[u64]) -> Answer {
        let ids: Vec<Value> = numbers
            .iter()
            .filter_map(|number| self.deployments.get(number))
            .map(|deployment| json!({ "id": deployment.id }))
            .collect();
        Answer::json(
            409,
            json!({
                "message": "App is locked by one or more deployments. Override with the option \
                            '?force=true'. View details at '/v2/deployments/<DEPLOYMENT_ID>'.",
                "deployments": ids,
            }),
        )
    }

    /// Cancels a deployment without rolling it back.
    pub(in crate::core) fn cancel(&mut self, number: u64) {
        let apps = self.fail(number);
        self.release(apps);
    }

    /// Removes a deployment and returns its apps. They stay held and keep their versions until
    /// [`Core::release`], because a successor may need both.
    fn fail(&mut self, number: u64) -> Vec<AppId> {
        let Some(deployment) = self.deployments.remove(&number) else {
            return Vec::new();
        };
        self.save_deployment(number);
        self.tell_deployment("deployment_step_failure", &deployment);
        self.tell_deployment("deployment_failed", &deployment);
        deployment.changes.into_iter().map(|c| c.app).collect()
    }

    fn release(&mut self, apps: Vec<AppId>) {
        self.hold();
        for app in apps {
            self.collect_versions(&app);
            self.dirty.insert(app);
        }
    }

    /// The targets that undo a deployment: each app as it was before.
    pub(in crate::core) fn undoing(&self, number: u64) -> Vec<(AppId, Target)> {
        let changes = self.deployments.get(&number).map(|d| d.changes.as_slice());
        changes
            .unwrap_or_default()
            .iter()
            .map(|change| {
                let target = match &change.from {
                    None => Target::Gone,
                    Some(app) => Target::be(App::clone(app)),
                };
                (change.app.clone(), target)
            })
            .collect()
    }

    /// Replaces each service port 0 with a port that no other app has, preferring the one
    /// previously at that index. With `requirePorts` the ports are host ports, and 0 still means
    /// any.
    fn assign_ports(&self, app: &mut App, taken: &mut ServicePorts) -> Result<(), Answer> {
        if app.require_ports || !app.service_ports().contains(&0) {
            return Ok(());
        }
        let (min, max) = self.settings.service_ports;
        let before = self.apps.get(&app.id);
        let before = before.map(|state| state.spec.service_ports());
        let before = before.unwrap_or_default();
        let list = match app.has_own_network() {
            true => "/container/portMappings",
            false => "/portDefinitions",
        };

        for (i, service_port) in app.service_ports_mut().enumerate() {
            if *service_port != 0 {
                continue;
            }
            let kept = before.get(i).filter(|port| (min..=max).contains(port));
            let port = kept
                .copied()
                .filter(|port| taken.uses.get(port) == Some(&1))
                .or_else(|| {
                    taken.lowest = (taken.lowest.max(min)..=max)
                        .find(|port| !taken.uses.contains_key(port))?;
                    Some(taken.lowest)
                });
            let Some(port) = port else {
                return Err(Answer::invalid(
                    &format!("{list}({i})"),
                    format!(
                        "no service port between {min} and {max} is free; specify a port or \
                         remove apps"
                    ),
                ));
            };
            taken.count(vec![port]);
            *service_port = port;
        }
        Ok(())
    }
}
