//! *Stale* instances: a secret that they were given has changed since.
//!
//! The core knows only *versions* of secrets, which grow with each change. A task records those of its
//! launch.

use std::collections::{BTreeMap, BTreeSet};

use allotment_types::{TaskId, Timestamp};

use crate::core::app::AppDefinition;
use crate::core::change::AppTarget;
use crate::core::id::{AppId, InstanceId};
use crate::core::instance::{AppInstance, InstanceGoal};
use crate::core::response::Warning;
use crate::core::{MasterConnectionState, ServicesCore};

/// Versions by the source of their secret.
pub type SecretVersions = BTreeMap<String, u64>;

impl AppDefinition {
    /// The secrets whose values its instances get. A registry's login is used only for the pull.
    fn secret_sources(&self) -> impl Iterator<Item = &String> {
        let of_pod = self
            .containers()
            .iter()
            .filter_map(|it| Some(it.image.as_ref()?.pull_config.as_ref()?.secret.as_str()));
        let docker = self.container.iter().filter_map(|it| it.docker.as_ref());
        let logins = docker
            .filter_map(|it| Some(it.pull_config.as_ref()?.secret.as_str()))
            .chain(of_pod);
        let given = self
            .secrets
            .iter()
            .filter(move |(name, _)| logins.clone().all(|login| login != *name));
        given.map(|(_, secret)| &secret.source)
    }
}

impl ServicesCore {
    /// The sources of all secrets that apps give to their instances.
    pub fn watched_secrets(&self) -> BTreeSet<String> {
        let specs = self
            .apps
            .values()
            .flat_map(|state| state.spec.secret_sources());
        specs.cloned().collect()
    }

    /// The sources of the secrets that a task gets.
    pub fn secrets_of(&self, task: &TaskId) -> impl Iterator<Item = &String> {
        let ids = InstanceId::parse_task_id(task.as_str());
        let instance = ids.and_then(|(app, id, _)| self.instances.get(&app)?.get(&id));
        instance.into_iter().flat_map(|it| it.app.secret_sources())
    }

    /// Records current versions, which the tasks in `launched` have just been given.
    pub(in crate::core) fn on_secret_versions(
        &mut self,
        versions: SecretVersions,
        launched: &[TaskId],
    ) {
        let launched = launched
            .iter()
            .filter_map(|task| InstanceId::parse_task_id(task.as_str()));
        for (app, id, _) in launched {
            self.record_versions(&app, &id, &versions, true);
        }
        let is_newer =
            |(source, version): (&String, &u64)| self.secret_versions.get(source) < Some(version);
        let changed = versions.iter().filter(|it| is_newer(*it));
        let changed: SecretVersions = changed
            .map(|(source, version)| (source.clone(), *version))
            .collect();
        if changed.is_empty() {
            return;
        }
        let users = self
            .apps
            .iter()
            .filter(|(_, it)| it.spec.secret_sources().any(|it| changed.contains_key(it)));
        for app in Vec::from_iter(users.map(|(app, _)| app.clone())) {
            // Tasks that an earlier release launched are assumed to be current.
            for id in Vec::from_iter(self.instances_of(&app).map(|it| it.id.clone())) {
                self.record_versions(&app, &id, &changed, false);
            }
            self.dirty.insert(app);
        }
        self.secret_versions.extend(changed);
    }

    fn record_versions(
        &mut self,
        app: &AppId,
        id: &InstanceId,
        versions: &SecretVersions,
        overwrites: bool,
    ) -> Option<()> {
        let instance = self.instance_mut(app, id)?;
        let (recorded, mut has_changed) = (&mut instance.task.as_mut()?.secret_versions, false);
        for (source, version) in instance
            .app
            .secret_sources()
            .filter_map(|it| versions.get_key_value(it))
        {
            if overwrites || !recorded.contains_key(source) {
                has_changed |= recorded.insert(source.clone(), *version) != Some(*version);
            }
        }
        if has_changed {
            self.save_instance(app, id);
        }
        Some(())
    }

    /// The secrets of which an instance has an old value.
    pub(in crate::core) fn stale_secrets<'a>(
        &'a self,
        instance: &'a AppInstance,
    ) -> impl Iterator<Item = &'a String> {
        let task = instance
            .task
            .as_ref()
            .filter(|_| instance.goal == InstanceGoal::Run && !instance.app.is_step());
        let recorded = task.into_iter().flat_map(|task| &task.secret_versions);
        let stale =
            recorded.filter(|(source, version)| self.secret_versions.get(*source) > Some(version));
        stale.map(|(source, _)| source)
    }

    pub(in crate::core) fn stale_instances(
        &self,
        app: &AppId,
    ) -> impl Iterator<Item = &AppInstance> {
        self.instances_of(app)
            .filter(|it| self.stale_secrets(it).next().is_some())
    }

    /// Whether a definition asks for a restart, given the instances of its app. A deployment in
    /// progress comes first.
    pub(in crate::core) fn needs_secret_restart(&self, spec: &AppDefinition) -> bool {
        spec.restarts_on_secret_change()
            && !self.is_deploying(&spec.id)
            && self.stale_instances(&spec.id).next().is_some()
    }

    pub(super) fn restart_if_stale(&mut self, now: Timestamp, app: &AppId) -> Option<()> {
        let state = self.apps.get(app)?;
        if self.connection != MasterConnectionState::Connected
            || !self.needs_secret_restart(&state.spec)
        {
            return None;
        }
        let target = AppTarget::defined(AppDefinition::clone(&state.spec));
        if self
            .deploy(now, vec![(app.clone(), target)], false)
            .is_err()
        {
            self.wake_app_at(app, now + super::autoscale::EVALUATION_INTERVAL);
        }
        Some(())
    }

    /// Says which secrets have changed, unless a restart replaces the stale instances.
    pub(in crate::core) fn stale_warning(&self, spec: &AppDefinition) -> Option<Warning> {
        let (app, config) = (&spec.id, spec.version_info.last_config_change_at);
        let staying = self
            .stale_instances(app)
            .filter(|it| it.config() == config || !self.is_deploying(app));
        let staying = Vec::from_iter(staying);
        let secrets = BTreeSet::from_iter(
            staying
                .iter()
                .flat_map(|it| self.stale_secrets(it))
                .map(String::as_str),
        );
        (!staying.is_empty()).then(|| Warning {
            path: app.to_string(),
            message: format!(
                "{} instances have an old value of {}; replace them with `allot app restart {app}`",
                staying.len(),
                Vec::from_iter(secrets).join(", ")
            ),
        })
    }
}
