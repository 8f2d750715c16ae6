//! Applies changes of apps: locks, versions, service ports and the new deployment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_types::Timestamp;
use serde_json::{Value, json};

use super::supersede::Inherited;
use crate::core::app::AppDefinition;
use crate::core::dependencies::{Dependencies, Layers};
use crate::core::deployment::{self, Deployment, DeploymentAppChange};
use crate::core::group::GroupChanges;
use crate::core::id::{self, AppId, AppVersion, GroupId};
use crate::core::instance::InstanceGoal;
use crate::core::record::{STORED_MAX, instance_len};
use crate::core::response::{ServicesResponse, Warning};
use crate::core::{AppState, ServicesCore};

/// The desired state of one app.
#[derive(Debug, Clone)]
pub(in crate::core) enum AppTarget {
    /// The app has this definition. With `restart`, all instances are replaced even if it is the
    /// current one.
    Defined {
        app: Box<AppDefinition>,
        restart: bool,
    },
    /// The app is deleted.
    Deleted,
}

impl AppTarget {
    pub(in crate::core) fn defined(app: AppDefinition) -> Self {
        Self::Defined {
            app: Box::new(app),
            restart: false,
        }
    }
}

/// A deployment that was started, or had nothing to do.
#[derive(Debug, Clone)]
pub(in crate::core) struct StartedDeployment {
    pub(in crate::core) id: String,
    pub(in crate::core) version: AppVersion,
}

impl StartedDeployment {
    /// The response `{"version": …, "deploymentId": …}`, with the deployment header.
    pub(in crate::core) fn response(&self, status: u16) -> ServicesResponse {
        let body = json!({ "version": self.version, "deploymentId": self.id });
        let mut answer = ServicesResponse::json(status, body);
        answer.deployment = Some(self.id.clone());
        answer
    }
}

/// The service ports that a change asks for or assigns.
#[derive(Default)]
struct ServicePorts {
    /// The number of definitions that use each port.
    uses: BTreeMap<u16, u32>,
    /// No port below this one is free.
    lowest: u16,
}

impl ServicePorts {
    fn add_uses(&mut self, ports: Vec<u16>) {
        for port in ports {
            *self.uses.entry(port).or_insert(0) += 1;
        }
    }
}

impl ServicesCore {
    /// Starts a deployment that changes apps to their targets, and changes no group.
    ///
    /// # Errors
    /// As for [`ServicesCore::deploy_with_groups`].
    pub(in crate::core) fn deploy(
        &mut self,
        now: Timestamp,
        targets: Vec<(AppId, AppTarget)>,
        force: bool,
    ) -> Result<StartedDeployment, ServicesResponse> {
        self.deploy_with_groups(now, targets, GroupChanges::new(), force)
    }

    /// The targets that differ from the current state, with their service ports assigned.
    fn effective_changes(
        &self,
        targets: Vec<(AppId, AppTarget)>,
    ) -> Result<Vec<(AppId, AppTarget)>, ServicesResponse> {
        let mut effective = Vec::new();
        let mut ports = ServicePorts::default();
        for (_, target) in &targets {
            if let AppTarget::Defined { app, .. } = target {
                ports.add_uses(app.service_ports());
            }
        }
        for (id, target) in targets {
            let current = self.apps.get(&id).map(|state| &state.spec);
            let target = match target {
                AppTarget::Deleted if current.is_none() => continue,
                AppTarget::Deleted => AppTarget::Deleted,
                AppTarget::Defined { mut app, restart } => {
                    let restart = restart || self.needs_secret_restart(&app);
                    self.keep_managed_count(&mut app);
                    super::tags::reuse_image_port(&mut app, current.map(Arc::as_ref));
                    self.assign_ports(&mut app, &mut ports)?;
                    let same = current.is_some_and(|current| app.same_as(current));
                    if same && !restart {
                        continue;
                    }
                    AppTarget::Defined { app, restart }
                }
            };
            effective.push((id, target));
        }
        effective.sort_by(|(a, _), (b, _)| a.cmp(b));
        Ok(effective)
    }

    /// Whether a change can close a cycle or needs an order. Finding out reads every app.
    fn needs_layers(
        &self,
        named: &BTreeSet<AppId>,
        effective: &[(AppId, AppTarget)],
        groups: &GroupChanges,
    ) -> bool {
        let mut new = effective.iter().filter_map(|(_, target)| match target {
            AppTarget::Defined { app, .. } => Some(app),
            AppTarget::Deleted => None,
        });
        let has_dependencies = self.app_index.has_dependencies()
            || new.clone().any(|app| !app.dependencies.is_empty())
            || self.groups.values().any(|it| !it.dependencies.is_empty());
        let keeps_graph = new.all(|app| {
            self.apps
                .get(&app.id)
                .is_some_and(|it| it.spec.dependencies == app.dependencies)
        });
        let is_alone = named.len() == 1 && self.deployments_on(named.iter()).is_empty();
        !groups.is_empty() || has_dependencies && !(keeps_graph && is_alone)
    }

    /// The dependency layers of the apps once these changes are applied.
    fn dependency_layers(
        &self,
        effective: &[(AppId, AppTarget)],
        groups: &GroupChanges,
    ) -> Result<Layers, ServicesResponse> {
        let mut declared = Dependencies::default();
        for (id, state) in self.apps.iter() {
            declared.apps.insert(id, &state.spec.dependencies);
        }
        for (id, target) in effective {
            match target {
                AppTarget::Deleted => declared.apps.remove(id),
                AppTarget::Defined { app, .. } => declared.apps.insert(id, &app.dependencies),
            };
        }
        let unchanged = self
            .groups
            .iter()
            .filter(|(id, _)| !groups.contains_key(*id));
        let new = groups
            .iter()
            .filter_map(|(id, group)| Some((id, group.as_ref()?)));
        let dependent_groups = unchanged
            .chain(new)
            .filter(|(_, group)| !group.dependencies.is_empty());
        declared.groups = dependent_groups
            .map(|(id, group)| (id, group.dependencies.as_slice()))
            .collect();
        declared.layers().map_err(|cycle| {
            let first = cycle.first().cloned().unwrap_or_default();
            ServicesResponse::invalid(
                "/dependencies",
                format!(
                    "Dependency graph has cyclic dependencies: {} needs {first} again; remove \
                     one of these dependencies from an app or an enclosing group",
                    cycle.join(" needs ")
                ),
            )
        })
    }

    /// Warnings about dependencies that do not exist, and are therefore not waited for.
    pub(in crate::core) fn unknown_dependencies<'a>(
        &self,
        apps: impl Iterator<Item = &'a AppDefinition> + Clone,
    ) -> Vec<Warning> {
        // In a dry run, the apps of the same change do not exist yet.
        let paths = apps.clone().flat_map(|it| {
            it.id
                .group()
                .ancestors()
                .map(|group| group.to_string())
                .chain([it.id.to_string()])
        });
        let listed = BTreeSet::from_iter(paths);
        let edges = apps.flat_map(|app| app.dependencies.iter().map(move |it| (app, it)));
        let unknown = edges.filter(|(_, dependency)| {
            let group = GroupId::parse(dependency);
            !listed.contains(*dependency)
                && !self.apps.contains_key(dependency.as_str())
                && !group.is_ok_and(|id| self.has_group(&id))
        });
        let warnings = unknown.map(|(app, dependency)| Warning {
            path: "/dependencies".to_owned(),
            message: format!(
                "app or group {dependency} does not exist, so {} does not wait for it",
                app.id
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
    pub(in crate::core) fn deploy_with_groups(
        &mut self,
        now: Timestamp,
        targets: Vec<(AppId, AppTarget)>,
        groups: GroupChanges,
        force: bool,
    ) -> Result<StartedDeployment, ServicesResponse> {
        let targets = self.with_closed(targets, &groups);
        let named: BTreeSet<AppId> = targets.iter().map(|(id, _)| id.clone()).collect();
        let force = force || self.corrects_stopped(&named);
        let effective = self.effective_changes(targets)?;
        self.check_combined_changes(&effective)?;
        self.check_published(&effective)?;
        // A rollback is not admitted again, so only this place sees every new definition.
        for (_, target) in &effective {
            if let AppTarget::Defined { app, .. } = target {
                self.check_dropped_data(app)?;
            }
        }
        let layers = match self.needs_layers(&named, &effective, &groups) {
            true => self.dependency_layers(&effective, &groups)?,
            false => Layers::new(),
        };
        let Inherited {
            conflicts,
            joined,
            separate,
        } = self.inherited_work(&named, &effective, &layers, force);
        if let Some(mut warnings) = self.data_warnings.take() {
            warnings.extend(
                effective
                    .iter()
                    .flat_map(|(id, it)| self.data_warnings_for(id, it)),
            );
            warnings.extend(self.failed_step_warnings(&effective));
            self.data_warnings = Some(warnings);
        }
        if let Some(detail) = self.dry_run {
            let refusal = self
                .check_conflicts(&conflicts, force)
                .and_then(|()| self.check_space(&effective));
            let refusal = refusal
                .err()
                .filter(|_| !effective.is_empty())
                .map(|it| Warning {
                    path: "/".to_owned(),
                    message: format!("would be refused now: {}", it.message()),
                });
            let answer = self.dry_run_response(now, effective, joined, &layers, detail);
            return Err(answer.and_earlier_warnings(refusal.as_slice()));
        }
        let mut started = self.new_deployment(now);
        if effective.is_empty() && joined.is_empty() {
            self.put_groups(groups, &[], started.version);
            // A repeated request is complete when the original is.
            let in_progress = self.deployments_on(named.iter()).pop();
            match in_progress.and_then(|number| self.deployments.get(&number)) {
                Some(in_progress) => started.id.clone_from(&in_progress.id),
                None => self.complete_at_once(&started),
            }
            return Ok(started);
        }
        let admission = self
            .check_conflicts(&conflicts, force)
            .and_then(|()| self.check_space(&effective));
        let apps = effective.iter().map(|(id, _)| id.clone()).collect();
        self.publish_group_change(apps, started.version, admission.as_ref().err());
        admission?;
        let superseded = conflicts
            .into_iter()
            .flat_map(|number| self.fail_deployment(number));
        let superseded: Vec<AppId> = superseded.collect();
        let mut changes: Vec<DeploymentAppChange> = effective
            .into_iter()
            .map(|(id, target)| self.put_target(id, target, started.version))
            .collect();
        let deleted = changes.iter().filter(|change| change.to.is_none());
        let deleted: Vec<AppId> = deleted.map(|change| change.app.clone()).collect();
        let previous_groups = groups
            .keys()
            .map(|id| (id.clone(), self.groups.get(id).cloned()))
            .collect();
        self.put_groups(groups, &deleted, started.version);
        changes
            .iter()
            .for_each(|change| self.publish_check_changes(change));
        changes.extend(joined);
        changes.sort_by(|a, b| a.app.cmp(&b.app));
        for (version, changes) in separate {
            let id = id::uuid(&mut self.random);
            self.begin_deployment(
                &StartedDeployment { id, version },
                changes,
                GroupChanges::new(),
                &layers,
            );
        }
        self.begin_deployment(&started, changes, previous_groups, &layers);
        self.release_apps(superseded);
        Ok(started)
    }

    /// The id and the version of the next deployment.
    pub(in crate::core) fn new_deployment(&mut self, now: Timestamp) -> StartedDeployment {
        StartedDeployment {
            id: id::uuid(&mut self.random),
            version: self.next_version(now),
        }
    }

    /// Reports success for a deployment without steps, because clients wait for the id they got.
    pub(in crate::core) fn complete_at_once(&mut self, started: &StartedDeployment) {
        let empty = Deployment {
            id: started.id.clone(),
            version: started.version,
            changes: Vec::new(),
            steps: Vec::new(),
            step: 0,
            groups: GroupChanges::new(),
        };
        self.publish_deployment("deployment_success", &empty);
    }

    /// Rejects a deployment that conflicts with others, or exceeds the limit on concurrent ones.
    fn check_conflicts(&self, conflicts: &[u64], force: bool) -> Result<(), ServicesResponse> {
        if !conflicts.is_empty() && !force {
            return Err(self.locked_response(conflicts));
        }
        let (n, max) = (self.deployments.len(), self.settings.deployments_max);
        if n - conflicts.len() < max {
            return Ok(());
        }
        Err(ServicesResponse::error(
            403,
            format!(
                "{n} deployments are running, and the limit is {max}; wait for one to finish, \
                 or cancel one"
            ),
        ))
    }

    /// Rejects a change that would overfill the store and thereby block all others. It counts the
    /// definitions and the peak number of instances.
    fn check_space(&self, effective: &[(AppId, AppTarget)]) -> Result<(), ServicesResponse> {
        let (mut definitions, mut instances, mut before) = (0, 0, 0);
        for (id, target) in effective {
            before += self.stored_instances(id);
            let AppTarget::Defined { app, restart } = target else {
                continue;
            };
            definitions += serde_json::to_vec(app).map_or(0, |bytes| bytes.len());
            let current = self.apps.get(id).map(|state| &state.spec);
            let restarts = current.is_some_and(|current| *restart || !app.same_config(current));
            let max = if restarts {
                app.upgrade_strategy.capacity_max(app.instances)
            } else {
                app.instances
            };
            let max = usize::try_from(max).unwrap_or(usize::MAX);
            instances += max.saturating_mul(instance_len(app));
        }
        let others = self.stored_len - before;
        let grows = definitions + instances > before;
        if !grows || others + definitions + instances <= STORED_MAX {
            return Ok(());
        }
        Err(ServicesResponse::error(
            507,
            format!(
                "this change needs {definitions} bytes for definitions and {instances} for the \
                 peak number of instances, but {others} of this framework's {STORED_MAX} bytes \
                 in the masters' store are in use; make definitions smaller, reduce instances or \
                 maximumOverCapacity, or remove apps"
            ),
        ))
    }

    /// Makes a target the app's current state and persists it. Returns the change for the
    /// deployment.
    fn put_target(
        &mut self,
        id: AppId,
        target: AppTarget,
        version: AppVersion,
    ) -> DeploymentAppChange {
        let from = self.apps.get(&id).map(|state| Arc::clone(&state.spec));
        let interim_definition = self.current_definition(&id);
        if let Some(from) = &from {
            self.app_index.remove(from);
        }
        let AppTarget::Defined { mut app, restart } = target else {
            self.retire_locations(self.now, &id);
            self.delete_app(&id);
            self.apps.remove(&id);
            self.forget_parked(&id);
            self.dirty.insert(id.clone());
            return DeploymentAppChange {
                app: id,
                from,
                to: None,
                interim_definition,
            };
        };
        self.reuse_digest(&mut app, from.as_deref(), restart);
        let reverts = self.assign_version(&mut app, from.as_deref(), restart, version);
        self.save_app(&app);
        self.app_index.add(&app);
        if let Some(role) = self.own_role(&app) {
            self.subscribe_to_role(role);
        }
        let app = Arc::new(*app);
        let versions = self.history.entry(id.clone()).or_default();
        versions.insert(version, Arc::clone(&app));
        match self.apps.get_mut(&id) {
            Some(state) => {
                let has_new_config = state.spec.version_info.last_config_change_at
                    != app.version_info.last_config_change_at;
                if has_new_config {
                    state.backoff.reset();
                    state.crashes = None;
                    state.fit_explanation = None;
                }
                state.spec = Arc::clone(&app);
            }
            None => {
                self.apps
                    .insert(id.clone(), AppState::new(Arc::clone(&app)));
            }
        }
        let config = |app: &AppDefinition| app.version_info.last_config_change_at;
        if from
            .as_ref()
            .is_some_and(|from| config(from) != config(&app))
        {
            self.save_rollback(&id, None);
        }
        self.apps_to_resolve.insert(id.clone());
        if reverts {
            self.mark_as_current(&id);
        }
        DeploymentAppChange {
            app: id,
            from,
            to: Some(app),
            interim_definition,
        }
    }

    /// Sets a definition's version and `versionInfo`. Returns whether it reverts to a configuration
    /// that some instances still run.
    pub(in crate::core) fn assign_version(
        &self,
        app: &mut AppDefinition,
        from: Option<&AppDefinition>,
        restart: bool,
        version: AppVersion,
    ) -> bool {
        app.version = version;
        app.version_info.last_config_change_at = version;
        app.version_info.last_scaling_at = version;
        let Some(current) = from else {
            return false;
        };
        let info = current.version_info;
        let mut reverts = false;
        if !restart && app.same_config(current) {
            app.version_info.last_config_change_at = info.last_config_change_at;
        } else if !restart && let Some(config) = self.running_config(app) {
            // Reverting to a configuration that some instances still run keeps those instances.
            app.version_info.last_config_change_at = config;
            reverts = true;
        }
        if app.instances == current.instances {
            app.version_info.last_scaling_at = info.last_scaling_at;
        }
        reverts
    }

    /// Among the running configurations that equal `app`'s, the one with the most instances.
    fn running_config(&self, app: &AppDefinition) -> Option<AppVersion> {
        let mut configs: BTreeMap<AppVersion, (bool, usize)> = BTreeMap::new();
        let launched = self.instances_of(&app.id);
        for instance in launched.filter(|i| i.goal == InstanceGoal::Run && i.task.is_some()) {
            let entry = configs.entry(instance.config());
            let (_, count) = entry.or_insert_with(|| (instance.app.same_config(app), 0));
            *count += 1;
        }
        let same = configs.into_iter().filter(|(_, (same, _))| *same);
        same.max_by_key(|(_, (_, count))| *count)
            .map(|(version, _)| version)
            .or_else(|| self.ended_config(app))
    }

    /// Marks instances as current if they differ from the definition only by a cancelled restart,
    /// so that no later change continues that restart.
    pub(in crate::core) fn mark_as_current(&mut self, id: &AppId) {
        let Some(spec) = self.apps.get(id).map(|state| Arc::clone(&state.spec)) else {
            return;
        };
        let mut is_same_by_config: BTreeMap<AppVersion, bool> = BTreeMap::new();
        is_same_by_config.insert(spec.version_info.last_config_change_at, false);
        let mut updated = Vec::new();
        for instance in self
            .instances
            .get_mut(id)
            .into_iter()
            .flat_map(BTreeMap::values_mut)
        {
            let same = is_same_by_config.entry(instance.config());
            if *same.or_insert_with(|| instance.app.same_config(&spec)) {
                instance.app = Arc::clone(&spec);
                updated.push(instance.id.clone());
            }
        }
        for instance in updated {
            self.save_instance(id, &instance);
        }
    }

    /// Plans the steps of a deployment, persists it, and marks its apps for convergence.
    fn begin_deployment(
        &mut self,
        started: &StartedDeployment,
        changes: Vec<DeploymentAppChange>,
        groups: GroupChanges,
        layers: &Layers,
    ) {
        let steps = deployment::plan_steps(&changes, |app| self.has_stale_instances(app), layers);
        let number = self.next_deployment;
        self.next_deployment += 1;
        let apps: Vec<AppId> = changes.iter().map(|c| c.app.clone()).collect();
        self.deployments.insert(
            number,
            Deployment {
                id: started.id.clone(),
                version: started.version,
                changes,
                steps,
                step: 0,
                groups,
            },
        );
        self.save_deployment(number);
        self.update_held_apps();
        if let Some(deployment) = self.deployments.get(&number).cloned() {
            self.publish_deployment("deployment_info", &deployment);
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

    /// The 409 response for a request that conflicts with these deployments.
    fn locked_response(&self, numbers: &[u64]) -> ServicesResponse {
        let ids: Vec<Value> = numbers
            .iter()
            .filter_map(|number| self.deployments.get(number))
            .map(|deployment| match self.stop_message(deployment) {
                Some(message) => json!({ "id": deployment.id, "allotStopped": message }),
                None => json!({ "id": deployment.id }),
            })
            .collect();
        ServicesResponse::json(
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
        let apps = self.fail_deployment(number);
        self.release_apps(apps);
    }

    /// Removes a deployment and returns its apps. They stay held and keep their versions until
    /// [`ServicesCore::release_apps`], because a successor may need both.
    fn fail_deployment(&mut self, number: u64) -> Vec<AppId> {
        let Some(deployment) = self.deployments.remove(&number) else {
            return Vec::new();
        };
        self.save_deployment(number);
        self.publish_deployment("deployment_step_failure", &deployment);
        self.publish_deployment("deployment_failed", &deployment);
        deployment.changes.into_iter().map(|c| c.app).collect()
    }

    /// Recomputes the held apps after deployments were removed. Collects the unneeded versions of
    /// their `apps`, and marks those for convergence.
    fn release_apps(&mut self, apps: Vec<AppId>) {
        self.update_held_apps();
        for app in apps {
            self.collect_versions(&app);
            self.dirty.insert(app);
        }
    }

    /// The targets that undo a deployment: each app as it was before.
    pub(in crate::core) fn undo_targets(&self, number: u64) -> Vec<(AppId, AppTarget)> {
        let changes = self.deployments.get(&number).map(|d| d.changes.as_slice());
        changes
            .unwrap_or_default()
            .iter()
            .map(|change| {
                let target = match &change.from {
                    None => AppTarget::Deleted,
                    Some(app) => AppTarget::defined(AppDefinition::clone(app)),
                };
                (change.app.clone(), target)
            })
            .collect()
    }

    /// Replaces each service port 0 with a port that no other app has, preferring the one
    /// previously at that index. With `requirePorts` the ports are host ports, and 0 still means
    /// any.
    fn assign_ports(
        &self,
        app: &mut AppDefinition,
        used_ports: &mut ServicePorts,
    ) -> Result<(), ServicesResponse> {
        if app.require_ports || !app.service_ports().contains(&0) {
            return Ok(());
        }
        let (min, max) = self.settings.service_ports;
        let previous_ports = self.apps.get(&app.id);
        let previous_ports = previous_ports.map(|state| state.spec.service_ports());
        let previous_ports = previous_ports.unwrap_or_default();
        let list = match app.has_own_network() {
            true => "/container/portMappings",
            false => "/portDefinitions",
        };

        let n_uses = |new: &ServicePorts, port: u16| {
            self.app_index.n_uses(port) + new.uses.get(&port).unwrap_or(&0)
        };
        for (i, service_port) in app.service_ports_mut().enumerate() {
            if *service_port != 0 {
                continue;
            }
            let previous_port = previous_ports
                .get(i)
                .filter(|port| (min..=max).contains(port));
            let port = previous_port
                .copied()
                .filter(|port| n_uses(used_ports, *port) == 1)
                .or_else(|| {
                    used_ports.lowest = (used_ports.lowest.max(min)..=max)
                        .find(|port| n_uses(used_ports, *port) == 0)?;
                    Some(used_ports.lowest)
                });
            let Some(port) = port else {
                return Err(ServicesResponse::invalid(
                    &format!("{list}({i})"),
                    format!(
                        "no service port between {min} and {max} is free; specify a port or \
                         remove apps"
                    ),
                ));
            };
            used_ports.add_uses(vec![port]);
            *service_port = port;
        }
        Ok(())
    }
}
