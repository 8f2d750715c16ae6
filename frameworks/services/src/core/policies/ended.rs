//! Instances that have *ended*: their restart policy does not start them again. Each leaves a
//! record, which takes its place in the app until the next configuration or scheduled run.
//!
//! Only an exit of the program counts. After a kill, a preemption or the loss of its agent, an
//! instance always starts again.

use std::sync::Arc;

use allotment_framework_sdk::api::{Reason, TaskState, Update};
use allotment_types::Timestamp;
use serde::{Deserialize, Serialize};

use crate::core::app::AppDefinition;
use crate::core::definitions::policies::RestartCondition;
use crate::core::id::{AppId, AppVersion, InstanceId};
use crate::core::instance::{InstanceGoal, InstanceTask};
use crate::core::options::UPDATE_PREFIX;
use crate::core::{ServicesCore, why};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::core) struct EndedInstance {
    pub(in crate::core) config: AppVersion,
    /// For a scheduled step, the number of its run.
    pub(super) run: Option<u64>,
    pub(super) agent: String,
    pub(super) host: String,
    pub(super) at: AppVersion,
    /// How it failed.
    pub(super) failure: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    slot: Option<u32>,
}

impl ServicesCore {
    /// Applies the restart policy to an instance whose program has exited or was killed as unhealthy.
    pub(in crate::core) fn on_exit(
        &mut self,
        now: Timestamp,
        (app, id): (&AppId, &InstanceId),
        task: &InstanceTask,
        update: &Update,
    ) {
        let (run, slot) = (self.current_run(app), self.slot_of(id));
        let is_never = |it: &AppDefinition| matches!(it.restart_policy(), Ok(Some(it)) if it.condition == RestartCondition::Never);
        let is_incoming = (self.apps.get(app))
            .is_some_and(|it| is_never(&it.spec) && !it.spec.is_step())
            && self.has_predecessor(app, id);
        let Some(instance) = self.instance_mut(app, id) else {
            return;
        };
        let is_launch_error =
            update.state == TaskState::TaskDropped || update.reason == Some(Reason::InvalidOffers);
        let (Ok(Some(policy)), false) = (instance.app.restart_policy(), is_launch_error) else {
            return;
        };
        let has_failed = update.state != TaskState::TaskFinished;
        let is_counted = |at: &AppVersion| {
            (policy.window).is_none_or(|window| now < Timestamp::from_millis(at.0) + window)
        };
        instance.restarts.retain(is_counted);
        let is_wanted = match policy.condition {
            RestartCondition::Always => true,
            RestartCondition::OnFailure => has_failed,
            // Another agent may be able to start it, and a failing update must not end the old
            // instances. Steps and paced updates have their own rules for failures.
            RestartCondition::Never => {
                has_failed
                    && (task.started_at.is_none() || is_incoming)
                    && !instance.app.is_step()
                    && matches!(instance.app.pacing(UPDATE_PREFIX), Ok(None))
            }
        };
        if is_wanted && (policy.attempts_max).is_none_or(|max| instance.restarts.len() < max) {
            let at = policy.attempts_max.map(|_| AppVersion(now.as_millis()));
            instance.restarts.extend(at);
            return self.save_instance(app, id);
        }
        let ended = EndedInstance {
            config: instance.config(),
            run,
            slot,
            agent: task.agent.to_string(),
            host: task.host.clone(),
            at: AppVersion(now.as_millis()),
            failure: has_failed.then(|| format!("{:.300}", why::describe_termination(update))),
        };
        self.save_ended(app, task.id.as_str(), Some(ended));
        self.remove_instance(app, id);
    }

    /// Whether an instance of an earlier configuration still runs.
    fn has_predecessor(&self, app: &AppId, id: &InstanceId) -> bool {
        let config = self
            .instances_of(app)
            .find(|it| it.id == *id)
            .map(|it| it.config());
        self.instances_of(app).any(|it| {
            Some(it.config()) < config && it.task.as_ref().is_some_and(|it| !it.is_dying())
        })
    }

    fn counts_for(&self, spec: &AppDefinition, ended: &EndedInstance) -> bool {
        match spec.is_scheduled() {
            true => ended.run.is_some() && ended.run == self.current_run(&spec.id),
            false => {
                ended.config == spec.version_info.last_config_change_at
                    && !matches!(spec.restarts_ended_until(), Ok(Some(at)) if ended.at.0 <= at)
            }
        }
    }

    /// When the last of the instances that do not start again has ended.
    pub(in crate::core) fn last_end(&self, spec: &AppDefinition) -> Option<AppVersion> {
        self.ended_of(spec).map(|it| it.at).max()
    }

    /// The ended instances that belong to this definition.
    pub(super) fn ended_of<'a>(
        &'a self,
        spec: &'a AppDefinition,
    ) -> impl Iterator<Item = &'a EndedInstance> {
        let all = self
            .policy_state(&spec.id)
            .into_iter()
            .flat_map(|it| it.ended.values());
        all.filter(|ended| self.counts_for(spec, ended))
    }

    /// The slots whose instances do not start again.
    pub(in crate::core) fn finished_slots(&self, spec: &AppDefinition) -> Vec<u32> {
        self.ended_of(spec).filter_map(|it| it.slot).collect()
    }

    /// Deletes the records for which `is_needless` holds.
    pub(super) fn forget_ended(
        &mut self,
        app: &AppId,
        is_needless: impl Fn(&Self, &EndedInstance) -> bool,
    ) {
        let all = self.policy_state(app).into_iter().flat_map(|it| &it.ended);
        let needless = all.filter(|(_, ended)| is_needless(self, ended));
        for task in Vec::from_iter(needless.map(|(task, _)| task.clone())) {
            self.save_ended(app, &task, None);
        }
    }

    /// The number of instances that should exist now.
    pub(in crate::core) fn n_unfinished(&self, spec: &AppDefinition) -> u32 {
        if spec.is_scheduled() && self.current_run(&spec.id).is_none() {
            return 0;
        }
        let n_ended = u32::try_from(self.ended_of(spec).count()).unwrap_or(u32::MAX);
        spec.instances.saturating_sub(n_ended)
    }

    /// The definition with that number, after the records of other configurations are deleted.
    pub(in crate::core) fn without_ended(
        &mut self,
        mut spec: Arc<AppDefinition>,
    ) -> Arc<AppDefinition> {
        if !spec.is_scheduled() {
            self.forget_ended(&spec.id, |core, ended| !core.counts_for(&spec, ended));
        }
        let count = self.n_unfinished(&spec);
        // A global app takes its count from the agents.
        if count != spec.instances && !spec.is_global() {
            Arc::make_mut(&mut spec).instances = count;
        }
        spec
    }

    /// The configuration of ended instances, if it equals `app`'s. A step that returns to it need not
    /// run again.
    pub(in crate::core) fn ended_config(&self, app: &AppDefinition) -> Option<AppVersion> {
        let config = self.policy_state(&app.id)?.ended.values().next()?.config;
        let mut versions = self.history.get(&app.id)?.values();
        let same = versions.find(|it| it.version_info.last_config_change_at == config)?;
        same.same_config(app).then_some(config)
    }

    /// How an instance of a step has failed.
    pub(in crate::core) fn step_failure(&self, spec: &AppDefinition) -> Option<String> {
        let mut ended = self.ended_of(spec).filter(|_| spec.is_step());
        ended.find_map(|it| Some(format!("{} on {}", it.failure.as_ref()?, it.host)))
    }

    /// Stops the instances of a step's earlier configurations. Returns whether all are gone, because
    /// two versions of a migration must not run at once, nor one beside the old writer of its data.
    pub(super) fn clear_way_for_step(&mut self, now: Timestamp, spec: &AppDefinition) -> bool {
        let config = spec.version_info.last_config_change_at;
        let launched = self.instances_of(&spec.id).filter(|it| it.task.is_some());
        let outdated = launched.filter(|it| it.config() != config && !spec.is_scheduled());
        for id in Vec::from_iter(outdated.map(|it| it.id.clone())) {
            self.stop_instance(now, &spec.id, &id);
        }
        self.instances_of(&spec.id)
            .all(|it| it.goal == InstanceGoal::Run)
            && self.writer_before(spec).is_none()
    }
}
