//! Apps that are more than a fixed number of instances which always run. Their labels are read in
//! `definitions::policies`.
//!
//! - `ended`: instances that do not start again, and steps. `recurring`: steps on a schedule.
//! - `global`: one instance on every agent. [`autoscale`]: a number that follows the load.
//! - `pacing`: updates as in Swarm. [`stale`]: instances whose secrets have changed.
//! - `status`: all this in the API and in `allot why`.
//!
//! The number of instances of a global or autoscaled app changes without a version or a deployment.

pub mod autoscale;
pub(super) mod ended;
mod global;
mod pacing;
mod recurring;
pub mod stale;
pub(super) mod status;

pub(super) use global::HEAD_START_REFUSAL;

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_types::Timestamp;
use serde::{Deserialize, Serialize};

use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::id::AppId;

/// The part of an app's [`PolicyState`] that is stored under one key.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::core) struct StoredPolicyState {
    scaled: Option<autoscale::ScaleDecision>,
    pause: Option<pacing::UpdatePause>,
    schedule: Option<recurring::StepSchedule>,
}

#[derive(Debug, Default)]
pub(in crate::core) struct PolicyState {
    pub(in crate::core) stored: StoredPolicyState,
    /// By the id of their last task.
    pub(in crate::core) ended: BTreeMap<String, ended::EndedInstance>,
    global: global::GlobalPlacement,
    load: autoscale::LoadHistory,
    pace: pacing::UpdateProgress,
    /// When the app must be converged again.
    pub(in crate::core) wake_at: Option<Timestamp>,
}

impl ServicesCore {
    fn policy_state(&self, app: &AppId) -> Option<&PolicyState> {
        Some(&self.apps.get(app)?.policy)
    }

    fn policy_state_mut(&mut self, app: &AppId) -> Option<&mut PolicyState> {
        Some(&mut self.apps.get_mut(app)?.policy)
    }

    /// Changes the stored state, and persists it if it differs.
    fn change_stored(&mut self, app: &AppId, change: impl FnOnce(&mut StoredPolicyState)) {
        let Some(state) = self.policy_state_mut(app) else {
            return;
        };
        let before = state.stored.clone();
        change(&mut state.stored);
        if state.stored != before {
            self.save_policy_state(app);
        }
    }

    fn wake_app_at(&mut self, app: &AppId, at: Timestamp) {
        if let Some(state) = self.policy_state_mut(app) {
            state.wake_at = Some(state.wake_at.map_or(at, |earlier| earlier.min(at)));
        }
    }

    /// Sets the number of instances in an app's current definition, but not in its stored versions.
    fn resize(&mut self, app: &AppId, instances: u32) {
        if let Some(state) = self
            .apps
            .get_mut(app)
            .filter(|it| it.spec.instances != instances)
        {
            Arc::make_mut(&mut state.spec).instances = instances;
        }
    }

    /// Gives a new definition the number of instances that the framework has chosen.
    pub(in crate::core) fn keep_managed_count(&self, app: &mut AppDefinition) {
        if !app.has_managed_count() || app.instances == 0 {
            return;
        }
        let current = self.apps.get(&app.id).map(|state| state.spec.instances);
        let current = current.filter(|count| *count > 0);
        app.instances = match app.autoscale_policy() {
            Ok(Some(policy)) => current
                .unwrap_or(app.instances)
                .clamp(policy.min, policy.max),
            _ => current.unwrap_or(1),
        };
    }

    /// Applies the policies that change an app's definition or start a deployment. It comes before
    /// the app is converged.
    pub(in crate::core) fn apply_policies(&mut self, now: Timestamp, app: &AppId) {
        let Some(state) = self.apps.get_mut(app) else {
            return;
        };
        state.policy.wake_at = None;
        let spec = Arc::clone(&state.spec);
        self.autoscale(now, &spec);
        self.advance_schedule(now, &spec);
        self.judge_update(now, &spec);
        self.restart_if_stale(now, app);
    }

    /// Converges an app if one of its policies decides how. Returns whether one did.
    pub(in crate::core) fn converge_by_policy(
        &mut self,
        now: Timestamp,
        spec: &Arc<AppDefinition>,
    ) -> bool {
        if spec.is_global() && spec.instances > 0 {
            self.converge_global(now, spec);
        } else if spec.has_claimed_volumes() {
            return false;
        } else if spec.is_step() {
            if self.clear_way_for_step(now, spec) {
                self.converge_steady(now, spec);
            } else {
                self.set_waiting(now, spec, 0);
            }
        } else if let Some(pacing) = self.current_pacing(spec) {
            let n_waiting = self.pace(now, spec, &pacing, spec.instances as usize);
            self.set_waiting(now, spec, n_waiting);
        } else {
            return false;
        }
        true
    }

    /// Adds or removes instances without a task until there are `count`.
    fn set_waiting(&mut self, now: Timestamp, spec: &Arc<AppDefinition>, count: usize) {
        let waiting = self.instances_of(&spec.id).filter(|it| it.task.is_none());
        let mut waiting = Vec::from_iter(waiting.map(|it| (it.restarts.is_empty(), it.id.clone())));
        waiting.sort();
        self.add_instances(spec, count.saturating_sub(waiting.len()));
        for (_, id) in waiting.iter().skip(count) {
            self.stop_instance(now, &spec.id, id);
        }
    }

    /// Whether a deployment's action on an app is complete, if one of its policies decides that.
    pub(in crate::core) fn is_done_by_policy(&self, spec: &AppDefinition) -> Option<bool> {
        if spec.instances == 0 {
            None
        } else if spec.is_scheduled() {
            Some(true)
        } else if spec.is_step() {
            let is_over = self.instances_of(&spec.id).next().is_none() && !self.has_vacancies(spec);
            let has_run = spec.is_global() || self.n_unfinished(spec) == 0;
            Some(is_over && has_run && self.step_failure(spec).is_none())
        } else if let Some(pacing) = self.current_pacing(spec) {
            Some(self.is_paced_update_done(spec, &pacing))
        } else if spec.is_global() {
            let mut instances = self.instances_of(&spec.id);
            Some(
                instances.all(|it| it.is_ready() || global::is_unreachable(it))
                    && !self.has_vacancies(spec),
            )
        } else {
            None
        }
    }
}
