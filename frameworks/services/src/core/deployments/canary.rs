//! Canaries: an update runs a few new instances beside the old ones, until it is promoted or rolled
//! back. Its deployment simply stays at its step meanwhile.
//!
//! Only the promotion is stored. After a failover, the trial's time and counts start again.

use std::sync::Arc;

use allotment_routes::internal::wire::DefinitionTraffic;
use allotment_types::Timestamp;
use serde_json::{Value, json};

use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::change::StartedDeployment;
use crate::core::definitions::canary::CanaryPlan;
use crate::core::id::{AppId, iso};
use crate::core::instance::{AppInstance, InstanceGoal};
use crate::core::response::ServicesResponse;
use crate::core::rollback::RollbackWatch;

/// A trial fails early only after this many requests, so that one error does not decide.
const REQUESTS_MIN: u64 = 20;

#[derive(Debug)]
pub(in crate::core) struct CanaryTrial {
    pub(in crate::core) plan: CanaryPlan,
    /// Since when all canaries have been stable.
    pub(in crate::core) paused_since: Option<Timestamp>,
    n_requests: u64,
    n_errors: u64,
    /// The waiting instances replace old ones, and so get the previous definition.
    pub(in crate::core) launches_previous: bool,
}

impl CanaryTrial {
    pub(in crate::core) const fn new(plan: CanaryPlan) -> Self {
        Self {
            plan,
            paused_since: None,
            n_requests: 0,
            n_errors: 0,
            launches_previous: false,
        }
    }

    fn promote_at(&self) -> Option<Timestamp> {
        Some(self.paused_since? + self.plan.duration?)
    }

    /// Why its error rate fails it.
    fn failure(&self) -> Option<String> {
        let (limit, n_requests, n_errors) = (self.plan.errors_max?, self.n_requests, self.n_errors);
        let number = |count: u64| f64::from(u32::try_from(count).unwrap_or(u32::MAX));
        (number(n_errors) * 100.0 > limit * number(n_requests))
            .then(|| format!("{n_errors} of {n_requests} requests to its canaries failed, and the limit is {limit}%"))
    }
}

impl ServicesCore {
    /// The trial that an app's update must pass first.
    pub(in crate::core) fn pending_canary(&self, spec: &AppDefinition) -> Option<CanaryPlan> {
        let is_promoted =
            self.apps.get(&spec.id)?.promoted == Some(spec.version_info.last_config_change_at);
        spec.canary_plan()
            .ok()?
            .filter(|_| !is_promoted && !spec.must_stop_first())
    }

    pub(in crate::core) fn trial(&self, app: &AppId) -> Option<(&RollbackWatch, &CanaryTrial)> {
        let watch = self.rollback_watches.get(app)?;
        Some((watch, watch.trial.as_ref()?))
    }

    /// The launched instances of the configuration on trial.
    pub(in crate::core) fn canaries<'a>(
        &'a self,
        app: &AppId,
        watch: &'a RollbackWatch,
    ) -> impl Iterator<Item = &'a AppInstance> {
        self.instances_of(app)
            .filter(|it| it.task.is_some() && it.config() == watch.config)
    }

    /// Records whether a trial has paused or failed. Returns whether it has passed.
    pub(in crate::core) fn judge_trial(
        &self,
        now: Timestamp,
        app: &AppId,
        watch: &mut RollbackWatch,
        n_stable: usize,
    ) -> bool {
        let has_others = self
            .instances_of(app)
            .any(|it| it.goal == InstanceGoal::Run && it.config() != watch.config);
        let Some(trial) = &mut watch.trial else {
            return false;
        };
        // The old instances may take a moment to be replaced, so their absence does not end the pause.
        let is_paused = n_stable >= trial.plan.instances as usize
            && (has_others || trial.paused_since.is_some());
        trial.paused_since = is_paused.then(|| trial.paused_since.unwrap_or(now));
        let is_over = trial.promote_at().is_some_and(|at| at <= now);
        if let Some(failure) = trial
            .failure()
            .filter(|_| is_over || trial.n_requests >= REQUESTS_MIN)
        {
            watch.failure.get_or_insert(failure);
        }
        let promote_at = trial.promote_at().filter(|at| *at > now);
        watch.wake_at = watch.wake_at.into_iter().chain(promote_at).min();
        is_over && watch.failure.is_none()
    }

    /// Keeps the canaries and the old instances at their numbers.
    pub(in crate::core) fn converge_canary(&mut self, now: Timestamp, spec: &Arc<AppDefinition>) {
        let Some((watch, trial)) = self.trial(&spec.id) else {
            return;
        };
        let (config, previous, n_canaries) = (
            watch.config,
            Arc::clone(&watch.previous),
            trial.plan.instances,
        );
        // Canaries replace old instances only where the upgrade strategy has no room for both.
        let strategy = spec.upgrade_strategy;
        let n_stable = self
            .canaries(&spec.id, watch)
            .filter(|it| self.is_stable(it))
            .count();
        let n_spare = spec.instances - strategy.healthy_min(spec.instances).min(spec.instances);
        let n_excess =
            (spec.instances + n_canaries).saturating_sub(strategy.capacity_max(spec.instances));
        let n_replaced = n_excess.min(n_spare.saturating_add(u32::try_from(n_stable).unwrap_or(0)));
        let n_old = spec.instances.saturating_sub(n_replaced).max(1);
        let old_config = previous.version_info.last_config_change_at;
        let is_launched_as = |is_canary: bool| {
            move |it: &AppInstance| it.task.is_some() && (it.config() == config) == is_canary
        };
        let (mut to_stop, n_old_missing) =
            self.rolling_moves(spec, Some(old_config), n_old, &is_launched_as(false));
        let (surplus, n_canaries_missing) =
            self.rolling_moves(spec, Some(config), n_canaries, &is_launched_as(true));
        to_stop.extend(surplus);
        // An app is placed with one definition at a time, and the old instances have the traffic.
        let (launched, n_missing) = match n_old_missing {
            0 => (Arc::clone(spec), n_canaries_missing),
            n_missing => (previous, n_missing),
        };
        let waiting = self.instances_of(&spec.id).filter(|it| it.task.is_none());
        let waiting = Vec::from_iter(waiting.map(|it| it.id.clone()));
        to_stop.extend(waiting.iter().skip(n_missing).cloned());
        if let Some(trial) = self
            .rollback_watches
            .get_mut(&spec.id)
            .and_then(|it| it.trial.as_mut())
        {
            trial.launches_previous = n_old_missing > 0;
        }
        for id in to_stop {
            self.stop_instance(now, &spec.id, &id);
        }
        self.add_instances(&launched, n_missing.saturating_sub(waiting.len()));
        self.refresh_waiting(&launched);
    }

    /// Counts the requests that the ingress has sent to an app's canaries.
    pub(in crate::core) fn on_traffic(&mut self, counts: &DefinitionTraffic) {
        let Ok(app) = AppId::parse(&counts.key) else {
            return;
        };
        self.on_requests(&app, counts.requests);
        let watch = self
            .rollback_watches
            .get_mut(&app)
            .filter(|watch| watch.config.0 == counts.canary_id);
        if let Some(trial) = watch.and_then(|watch| watch.trial.as_mut()) {
            trial.n_requests += counts.canary_requests;
            trial.n_errors += counts.canary_errors;
            self.dirty.insert(app);
        }
    }

    /// `POST /v2/apps/{id}/promote`, for an app or a pod.
    pub(in crate::core) fn promote(
        &mut self,
        id: &str,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let state = AppId::parse(id).ok().and_then(|id| self.apps.get(&id));
        let spec = Arc::clone(&state.ok_or_else(|| ServicesResponse::no_app(id))?.spec);
        let can_go_on = self.resume_update(&spec) || self.trial(&spec.id).is_some();
        let deployment = self.deployments.values().find(|it| it.locks(&spec.id));
        let Some(deployment) = deployment.filter(|_| can_go_on) else {
            let message = format!(
                "{0} has no canaries to promote; see `allot why {0}`",
                spec.id
            );
            return Err(ServicesResponse::error(412, message));
        };
        let started = StartedDeployment {
            id: deployment.id.clone(),
            version: deployment.version,
        };
        self.save_promotion(&spec.id, Some(spec.version_info.last_config_change_at));
        self.dirty.insert(spec.id.clone());
        Ok(started.response(200))
    }

    /// An app's trial, for `/v2/why` and `/v2/apps/ID/why`.
    pub(in crate::core) fn canary_view(&self, app: &AppId) -> Option<Value> {
        let (watch, trial) = self.trial(app)?;
        let deployment = self.deployments.values().find(|it| it.locks(app));
        Some(json!({
            "deploymentId": deployment.map(|it| &it.id),
            "previousVersion": watch.previous.version,
            "instances": trial.plan.instances,
            "ready": self.canaries(app, watch).filter(|it| it.is_ready()).count(),
            "trafficPercent": trial.plan.traffic_percent,
            "requests": trial.n_requests,
            "errors": trial.n_errors,
            "paused": trial.paused_since.is_some(),
            "automatic": trial.plan.duration.is_some(),
            "promoteAt": trial.promote_at().map(iso),
        }))
    }

    /// The lines in `allot why` about an app's trial.
    pub(in crate::core) fn explain_canary(&self, app: &AppId) -> Vec<String> {
        let Some((watch, trial)) = self.trial(app) else {
            return Vec::new();
        };
        let n_ready = self.canaries(app, watch).filter(|it| it.is_ready()).count();
        let share = trial
            .plan
            .traffic_percent
            .map(|share| format!(", with {share}% of the ingress' requests"));
        let next = match (trial.promote_at(), trial.plan.duration) {
            (Some(at), _) => format!("they are promoted at {}", iso(at)),
            (None, Some(time)) => format!(
                "they are promoted once they have been ready for {} s",
                time.as_secs_f64()
            ),
            (None, None) => format!(
                "the update waits for `allot app promote {app}` or `allot app rollback {app}`"
            ),
        };
        vec![
            format!(
                "{n_ready} of {} canaries are ready{}",
                trial.plan.instances,
                share.unwrap_or_default()
            ),
            format!(
                "{} of their {} requests through the ingress have failed",
                trial.n_errors, trial.n_requests
            ),
            next,
        ]
    }
}
