//! Automatic rollback: watches the new instances of an update, and restores the previous definition
//! when they fail.
//!
//! Only the rollback is stored. After a failover, the deadline and the count of crashes start again.
//!
//! A new instance is *stable* once it has been ready for `STABLE_FOR`.

use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::api::{TaskState, Update};
use allotment_types::Timestamp;
use serde::{Deserialize, Serialize};

use super::canary::CanaryTrial;
use crate::core::app::AppDefinition;
use crate::core::change::AppTarget;
use crate::core::deployment::{Deployment, DeploymentActionKind, DeploymentAppChange};
use crate::core::id::{AppId, AppVersion, iso};
use crate::core::instance::{AppInstance, InstanceTask};
use crate::core::{MasterConnectionState, ServicesCore, ServicesEffect, why};

/// A new instance replaces an old one after it has been ready for this long, as with Docker Swarm's
/// default `update-monitor`. Otherwise an instance that crashes at once would still get the old one
/// killed.
const STABLE_FOR: Duration = Duration::from_secs(5);
/// The number of crashes of new instances at which an update fails. A single crash may be the
/// agent's fault.
const CRASHES_MAX: u32 = 3;

/// The latest automatic rollback of an app. It is kept until the app's next update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(in crate::core) struct Rollback {
    /// The deployment that failed.
    pub(in crate::core) deployment_id: String,
    pub(in crate::core) failed_version: AppVersion,
    pub(in crate::core) restored_version: AppVersion,
    /// When the rollback started.
    pub(in crate::core) timestamp: AppVersion,
    pub(in crate::core) reason: String,
}

/// An update that has canaries, or is rolled back if it fails.
#[derive(Debug)]
pub(in crate::core) struct RollbackWatch {
    /// The new configuration.
    pub(in crate::core) config: AppVersion,
    pub(in crate::core) previous: Arc<AppDefinition>,
    /// Present until its canaries are promoted.
    pub(in crate::core) trial: Option<CanaryTrial>,
    progress_at: Timestamp,
    /// The highest number of new instances that were stable at once.
    n_stable: usize,
    n_stopping: usize,
    n_crashes: u32,
    pub(in crate::core) failure: Option<String>,
    /// Why the previous definition is no longer accepted.
    rejection: Option<String>,
    /// When the update must be examined again.
    pub(in crate::core) wake_at: Option<Timestamp>,
}

impl ServicesCore {
    /// Whether an instance is ready, and has been for long enough if its update is watched.
    pub(in crate::core) fn is_stable(&self, instance: &AppInstance) -> bool {
        let watch = self.rollback_watches.get(&instance.app.id);
        instance.is_ready()
            && (watch.is_none_or(|watch| watch.config != instance.config())
                || stable_at(instance).is_some_and(|at| at <= self.now))
    }

    /// Starts, continues or ends the monitoring of an app's update, and rolls it back if it has
    /// failed.
    pub(in crate::core) fn watch_update(&mut self, now: Timestamp, app: &AppId) {
        let watch = self.rollback_watches.remove(app);
        let Some(spec) = self.apps.get(app).map(|state| Arc::clone(&state.spec)) else {
            return;
        };
        let (deadline, plan) = (spec.progress_deadline(), self.pending_canary(&spec));
        if deadline.is_none() && plan.is_none() || spec.is_step() || !self.is_restarting(app) {
            return;
        }
        let config = spec.version_info.last_config_change_at;
        let watch = watch.filter(|watch| watch.config == config);
        let Some(mut watch) = watch.or_else(|| self.new_watch(now, &spec)) else {
            return;
        };
        // An app that had no instances has nothing to compare with.
        let plan = plan.filter(|_| watch.previous.instances > 0);
        if watch.trial.is_some() && plan.is_none() {
            watch.progress_at = now;
        }
        watch.trial = plan.map(|plan| {
            let mut trial = watch.trial.take().unwrap_or_else(|| CanaryTrial::new(plan));
            trial.plan = plan;
            trial
        });
        let n_stable = self.check_progress(now, &spec, deadline, &mut watch);
        if self.judge_trial(now, app, &mut watch, n_stable) {
            self.save_promotion(app, Some(config));
            (watch.trial, watch.progress_at) = (None, now);
            self.dirty.insert(app.clone());
        }
        let is_automatic = deadline.is_some() || plan.is_some_and(|plan| plan.errors_max.is_some());
        watch.failure.take_if(|_| !is_automatic);
        if let Some(reason) = watch.failure.clone().filter(|_| {
            self.connection == MasterConnectionState::Connected && watch.rejection.is_none()
        }) {
            match self.roll_back(now, &spec, &watch.previous, reason) {
                Ok(()) => return,
                Err(rejection) => watch.rejection = Some(rejection),
            }
        }
        self.rollback_watches.insert(app.clone(), watch);
    }

    pub(in crate::core) fn current_restart(
        &self,
        app: &AppId,
    ) -> Option<(&Deployment, &DeploymentAppChange)> {
        let mut deployments = self.deployments.values();
        let deployment =
            deployments.find(|d| d.current_action(app) == Some(DeploymentActionKind::Restart))?;
        Some((
            deployment,
            DeploymentAppChange::find(&deployment.changes, app)?,
        ))
    }

    /// Starts monitoring an app's update. `None` if there is nothing to roll back to, or the
    /// deployment is itself a rollback.
    fn new_watch(&self, now: Timestamp, spec: &AppDefinition) -> Option<RollbackWatch> {
        if self.apps.get(&spec.id)?.rollback.is_some() {
            return None;
        }
        let config = spec.version_info.last_config_change_at;
        let from = self.current_restart(&spec.id)?.1.from.as_ref()?;
        // The update reverts to a configuration that still runs.
        if config < from.version_info.last_config_change_at {
            return None;
        }
        // After a forced change, `from` may be an update that never worked.
        let serving = || {
            self.instances_of(&spec.id)
                .filter(|i| i.is_ready() && i.config() != config)
        };
        let from_config = from.version_info.last_config_change_at;
        // Canaries that were never promoted do not count as having worked.
        let has_worked =
            self.pending_canary(from).is_none() && serving().any(|i| i.config() == from_config);
        let previous = serving()
            .find(|i| !has_worked && i.config() != from_config)
            .map_or(from, |instance| &instance.app);
        let comparable = AppDefinition {
            closed: spec.closed,
            ..AppDefinition::clone(previous)
        };
        (!comparable.same_config(spec)).then(|| RollbackWatch {
            config,
            previous: Arc::clone(previous),
            trial: None,
            progress_at: now,
            n_stable: 0,
            n_stopping: 0,
            n_crashes: 0,
            failure: None,
            rejection: None,
            wake_at: None,
        })
    }

    /// Records an update's progress, and marks it as failed if it has made none within `deadline`.
    /// Returns the number of stable new instances.
    fn check_progress(
        &self,
        now: Timestamp,
        spec: &AppDefinition,
        deadline: Option<Duration>,
        watch: &mut RollbackWatch,
    ) -> usize {
        let new = || {
            self.instances_of(&spec.id)
                .filter(|i| i.config() == watch.config)
        };
        let (stable, maturing): (Vec<_>, Vec<_>) =
            new().filter_map(stable_at).partition(|at| *at <= now);
        let cause = new()
            .find_map(|i| i.task.as_ref()?.unready_cause())
            .map(|cause| format!(": {cause}"));
        let n_stopping = self
            .instances_of(&spec.id)
            .filter(|i| {
                i.task.as_ref().is_some_and(InstanceTask::is_dying) && i.config() != watch.config
            })
            .count();
        if stable.len() > watch.n_stable || n_stopping < watch.n_stopping {
            watch.progress_at = now;
        }
        (watch.n_stable, watch.n_stopping) = (watch.n_stable.max(stable.len()), n_stopping);
        watch.wake_at = maturing.into_iter().min();
        let trial = watch.trial.as_ref();
        let n_wanted =
            trial.map_or_else(|| self.n_unfinished(spec), |it| it.plan.instances) as usize;
        // The time of a pause does not count.
        if trial.is_some_and(|trial| trial.paused_since.is_some()) {
            watch.progress_at = now;
        }
        let is_overdue_possible =
            watch.wake_at.is_none() && n_stopping == 0 && stable.len() < n_wanted;
        let is_connected = self.connection == MasterConnectionState::Connected;
        let Some(deadline) = deadline.filter(|_| is_overdue_possible && is_connected) else {
            return stable.len();
        };
        if now < watch.progress_at + deadline {
            watch.wake_at = Some(watch.progress_at + deadline);
        } else {
            watch.failure.get_or_insert_with(|| {
                format!(
                    "no new instance became ready within {} s{}",
                    deadline.as_secs_f64(),
                    cause.unwrap_or_default()
                )
            });
        }
        stable.len()
    }

    /// Restarts all progress deadlines, because time without a master does not count towards them.
    pub(in crate::core) fn restart_deadlines(&mut self, now: Timestamp) {
        for (app, watch) in &mut self.rollback_watches {
            watch.progress_at = now;
            self.dirty.insert(app.clone());
        }
    }

    /// Records that a task of the current configuration crashed, was rejected, or was killed as
    /// unhealthy.
    pub(in crate::core) fn on_new_instance_failed(
        &mut self,
        app: &AppId,
        task: &InstanceTask,
        update: &Update,
    ) {
        let Some(watch) = self.rollback_watches.get_mut(app) else {
            return;
        };
        watch.n_crashes += 1;
        let message = update.message.as_deref().unwrap_or_default();
        let reason = match update.state {
            TaskState::TaskKilled => format!(
                "a new instance failed its health check: {}",
                task.unready_cause().unwrap_or(message)
            ),
            TaskState::TaskError => format!("a new instance was rejected: {message}"),
            _ if watch.n_crashes < CRASHES_MAX => return,
            _ => format!(
                "new instances failed {CRASHES_MAX} times; the last one {}",
                why::describe_termination(update)
            ),
        };
        watch
            .failure
            .get_or_insert_with(|| format!("{reason:.500}"));
    }

    /// Restores an app, and the apps of its deployment that wait for it.
    pub(in crate::core) fn roll_back(
        &mut self,
        now: Timestamp,
        spec: &AppDefinition,
        previous: &AppDefinition,
        reason: String,
    ) -> Result<(), String> {
        let Some((deployment, change)) = self.current_restart(&spec.id) else {
            return Ok(());
        };
        let instances = change
            .from
            .as_ref()
            .filter(|from| !from.same_config(spec))
            .map_or(spec.instances, |from| from.instances);
        let restored = AppDefinition {
            instances,
            ..previous.clone()
        };
        let waiting = deployment
            .held()
            .into_iter()
            .filter_map(|change| change.from.as_deref());
        let targets = waiting
            .cloned()
            .chain([restored])
            .map(|app| (app.id.clone(), AppTarget::defined(app)));
        let (targets, deployment_id) = (targets.collect(), deployment.id.clone());
        let held = Vec::from_iter(deployment.held().into_iter().filter_map(|it| {
            let (from, to) = it.from.as_ref().zip(it.to.as_ref())?;
            (!from.same_config(to)).then(|| (it.app.clone(), to.version, from.version))
        }));
        let started = (self.deploy(now, targets, true)).map_err(|it| it.message().to_owned())?;
        for effect in &mut self.out.then {
            if let ServicesEffect::Publish(event) = effect
                && event.kind == "deployment_failed"
                && event.body["id"] == deployment_id.as_str()
            {
                event.body["reason"] = format!("{} is rolled back: {reason}", spec.id).into();
            }
        }
        let rollback = Rollback {
            deployment_id,
            failed_version: spec.version,
            restored_version: previous.version,
            timestamp: started.version,
            reason,
        };
        for (app, failed_version, restored_version) in held {
            let reason = format!("its dependency {} failed: {}", spec.id, rollback.reason);
            let rollback = Rollback {
                failed_version,
                restored_version,
                reason,
                ..rollback.clone()
            };
            self.save_rollback(&app, Some(rollback));
        }
        self.save_rollback(&spec.id, Some(rollback));
        Ok(())
    }

    /// Whether a failure of the app's update would be rolled back.
    pub(super) fn will_roll_back(&self, app: &AppDefinition) -> bool {
        let watch = self.rollback_watches.get(&app.id);
        watch.is_some_and(|it| it.rejection.is_none()) && app.progress_deadline().is_some()
    }

    /// The line in `allot why` about an app's rollback.
    pub(in crate::core) fn explain_rollback(&self, app: &AppId) -> Option<String> {
        let is_automatic = self.apps.get(app)?.spec.progress_deadline().is_some();
        if let Some(watch) = self.rollback_watches.get(app).filter(|_| is_automatic) {
            return Some(match (&watch.failure, &watch.rejection) {
                (Some(failure), Some(rejection)) => format!(
                    "the update has failed ({failure}), but it cannot be rolled back: {rejection}"
                ),
                _ => format!(
                    "if the update fails, it is rolled back to version {}; its latest progress was at {}",
                    watch.previous.version,
                    iso(watch.progress_at)
                ),
            });
        }
        let rollback = self.apps.get(app)?.rollback.as_ref()?;
        Some(format!(
            "version {} was rolled back to version {} at {}: {}",
            rollback.failed_version, rollback.restored_version, rollback.timestamp, rollback.reason
        ))
    }
}

/// When a ready instance counts as stable.
fn stable_at(instance: &AppInstance) -> Option<Timestamp> {
    Some(instance.task.as_ref()?.traffic.ready_since? + STABLE_FOR)
}
