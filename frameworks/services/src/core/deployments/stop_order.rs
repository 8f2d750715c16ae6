//! The order in which apps stop, as under Compose: a deleted app after its deleted dependents, and the
//! old version of a writer before the step that migrates its data.

use crate::core::app::AppDefinition;
use crate::core::deployment::{Deployment, DeploymentAppChange};
use crate::core::id::AppId;
use crate::core::instance::{AppInstance, InstanceGoal};
use crate::core::{HeldApp, ServicesCore};

impl ServicesCore {
    fn deployment_of(&self, app: &AppId) -> Option<&Deployment> {
        self.deployments.values().find(|it| it.locks(app))
    }

    fn is_running(&self, app: &AppId) -> bool {
        self.instances_of(app)
            .any(AppInstance::is_launched_and_reachable)
    }

    /// Whether an app that was deleted with this one depends on it, and still runs.
    pub(super) fn has_stopping_dependent(&self, app: &AppId) -> bool {
        let mut changes = self
            .deployment_of(app)
            .into_iter()
            .flat_map(|it| &it.changes);
        changes.any(|change| {
            let mut needed = change.from.iter().flat_map(|it| &it.dependencies);
            change.to.is_none()
                && needed.any(|it| it == app.as_str())
                && self.is_running(&change.app)
        })
    }

    /// Lets the deleted dependencies of a deleted app stop, once that has.
    pub(super) fn release_dependencies(&mut self, app: &AppId) {
        let deployment = self.deployment_of(app).filter(|_| !self.is_running(app));
        let change = deployment.and_then(|it| DeploymentAppChange::find(&it.changes, app));
        let needed = change
            .into_iter()
            .flat_map(|it| &it.from)
            .flat_map(|it| &it.dependencies);
        let waiting = needed
            .filter_map(|it| self.instances.get_key_value(it.as_str()))
            .filter(|(id, all)| {
                !self.apps.contains_key(*id) && all.values().any(|it| it.goal == InstanceGoal::Run)
            });
        let waiting = Vec::from_iter(waiting.map(|(id, _)| id.clone()));
        self.dirty.extend(waiting);
    }

    /// Whether `step` migrates the data of a held app that is about to be replaced.
    fn migrates_data_of(&self, step: &AppDefinition, app: &AppId) -> bool {
        let (Some(HeldApp::Runs(old)), Some(new)) = (self.held_apps.get(app), self.apps.get(app))
        else {
            return false;
        };
        step.is_step()
            && !step.is_scheduled()
            && old.is_labelled_exclusive()
            && !old.is_step()
            && old.version_info.last_config_change_at != new.spec.version_info.last_config_change_at
            && (step.written_sources().iter())
                .any(|own| old.written_sources().iter().any(|it| it.overlaps(own)))
    }

    /// Whether a held app makes way for a step. It stays stopped if that fails, as under Compose.
    pub(in crate::core) fn awaits_migration(&self, app: &AppId) -> bool {
        let deployment = self
            .held_apps
            .get(app)
            .and_then(|_| self.deployment_of(app));
        let actions = deployment.into_iter().flat_map(Deployment::current);
        let mut steps = actions.filter_map(|it| self.apps.get(&it.app));
        steps.any(|it| self.migrates_data_of(&it.spec, app))
    }

    /// The app whose old version must end before this step starts.
    pub(in crate::core) fn writer_before(&self, step: &AppDefinition) -> Option<&AppId> {
        let deployment = self
            .deployment_of(&step.id)
            .filter(|it| it.current_action(&step.id).is_some())?;
        let is_due = self.n_unfinished(step) > 0 && self.step_failure(step).is_none();
        let mut apps = deployment.changes.iter().map(|it| &it.app);
        apps.find(|app| {
            is_due
                && self.migrates_data_of(step, app)
                && self.instances_of(app).any(|it| it.task.is_some())
        })
    }

    /// Lets the steps of a held app's deployment see that one of its instances has ended.
    pub(super) fn on_instance_removed(&mut self, app: &AppId) {
        let deployment = self
            .held_apps
            .get(app)
            .and_then(|_| self.deployment_of(app));
        let current = deployment
            .into_iter()
            .flat_map(Deployment::current)
            .map(|it| &it.app);
        let steps = current.filter(|id| self.apps.get(*id).is_some_and(|it| it.spec.is_step()));
        let steps = Vec::from_iter(steps.cloned());
        self.dirty.extend(steps);
    }
}
