//! Reconciles the desired and the running instances: new instances, kills, and the progress of
//! deployments.
//!
//! Everything is derived from the current state, so a restarted process continues where the
//! previous one stopped.

use std::sync::Arc;

use allotment_framework_sdk::Call;
use allotment_framework_sdk::api::TaskState;
use allotment_framework_sdk::scheduling::Workload as _;
use allotment_types::Timestamp;

use crate::core::app::AppDefinition;
use crate::core::deployment::{Deployment, DeploymentActionKind};
use crate::core::id::{self, AppId, AppVersion, InstanceId};
use crate::core::instance::{AppInstance, InstanceGoal};
use crate::core::options::DATA_ABANDON;
use crate::core::rolling::{self, RestartCounts};
use crate::core::spread;
use crate::core::{AppState, HeldApp, MasterConnectionState, ServicesCore};

/// A shorter grace period may be less than the agent's default, which a running task already has.
const FIRST_GRACE_SECONDS_MIN: u64 = 10;

impl ServicesCore {
    /// Converges all changed apps, and tells the master whether offers are needed.
    pub(in crate::core) fn converge_changed_apps(&mut self, now: Timestamp) {
        self.advance_time(now);
        loop {
            while let Some(app) = self.dirty.pop_first() {
                // A new instance gets traffic before the one that it replaces loses it.
                self.report_readiness(now, &app);
                self.watch_update(now, &app);
                self.apply_policies(now, &app);
                self.converge(now, &app);
                self.record_locations(&app);
                self.app_demands.remove(&app);
                self.reconsider_followers(&app);
                self.update_budget(&app);
                self.apps_to_publish.insert(app);
            }
            if !self.advance_deployments() {
                break;
            }
        }
        self.resolve_tags();
        self.report_to_master(now);
    }

    /// Adds and stops instances of one app, so that they approach its current definition.
    pub(in crate::core) fn converge(&mut self, now: Timestamp, app: &AppId) {
        self.age_unreachable(now, app);
        if matches!(self.held_apps.get(app), Some(HeldApp::NotStarted)) {
            return;
        }
        let Some(spec) = (self.current_definition(app)).filter(|_| !self.awaits_migration(app))
        else {
            let is_needed = !self.apps.contains_key(app) && self.has_stopping_dependent(app);
            let to_stop = self
                .instances_of(app)
                .filter(|it| !is_needed || !it.is_launched_and_reachable());
            for id in Vec::from_iter(to_stop.map(|it| it.id.clone())) {
                self.stop_instance(now, app, &id);
            }
            return self.release_dependencies(app);
        };
        let spec = self.without_ended(spec);
        self.expunge_replaced(&spec);
        self.expunge_abandoned(&spec);
        self.advance_move(now, &spec);
        if let Some(state) = self.apps.get(app).filter(|_| self.trial(app).is_some()) {
            self.converge_canary(now, &Arc::clone(&state.spec));
        } else {
            self.stop_surplus_slots(now, app);
            self.match_waiting_to_volumes(&spec);
            if !self.converge_by_policy(now, &spec) {
                self.converge_plainly(now, &spec);
            }
            self.refresh_waiting(&spec);
        }
        let waits = self.instances_of(app).any(|i| i.task.is_none());
        if let Some(state) = self.apps.get_mut(app) {
            if waits {
                state.offer_stats.begin(now);
            } else {
                state.offer_stats.end();
                state.fit_explanation = None;
            }
        }
    }

    fn converge_plainly(&mut self, now: Timestamp, spec: &Arc<AppDefinition>) {
        if spec.must_stop_first() {
            self.converge_resident(now, spec);
        } else if self.is_restarting(&spec.id) || self.has_vacating_instances(&spec.id) {
            self.converge_rolling(now, spec);
        } else {
            self.converge_steady(now, spec);
        }
    }

    pub(in crate::core) fn is_restarting(&self, app: &AppId) -> bool {
        self.deployments
            .values()
            .any(|deployment| deployment.current_action(app) == Some(DeploymentActionKind::Restart))
    }

    pub(in crate::core) fn is_deploying(&self, app: &AppId) -> bool {
        self.deployments.values().any(|it| it.locks(app))
    }

    /// Whether any instance is on an agent that is being vacated.
    pub(in crate::core) fn has_vacating_instances(&self, app: &AppId) -> bool {
        self.scheduler.is_vacating_any()
            && self.instances_of(app).any(|i| self.is_on_vacating_agent(i))
    }

    /// Whether an instance must leave an agent that is being vacated. A step finishes there, and a
    /// global app or an instance with local data stays to the end.
    fn is_on_vacating_agent(&self, instance: &AppInstance) -> bool {
        let task = instance.task.as_ref();
        task.is_some_and(|task| {
            self.scheduler.vacating(&task.agent).is_some()
                && !instance.app.is_tied_to(&task.agent_fields)
        }) && !instance.app.is_step()
            && !instance.app.is_global()
    }

    /// The target configuration, while an app is being restarted.
    pub(in crate::core) fn restart_config(&self, spec: &AppDefinition) -> Option<AppVersion> {
        let config = spec.version_info.last_config_change_at;
        self.is_restarting(&spec.id).then_some(config)
    }

    /// Whether an instance must be replaced: in a restart if its configuration is not
    /// `restart_config`, and always if its agent is being vacated.
    pub(in crate::core) fn is_outgoing(
        &self,
        instance: &AppInstance,
        restart_config: Option<AppVersion>,
    ) -> bool {
        restart_config.is_some_and(|restart_config| instance.config() != restart_config)
            || self.is_on_vacating_agent(instance)
    }

    /// Scales to the desired number of instances, regardless of their configuration.
    pub(in crate::core) fn converge_steady(&mut self, now: Timestamp, spec: &Arc<AppDefinition>) {
        let active: Vec<&AppInstance> = self
            .instances_of(&spec.id)
            .filter(|i| i.goal == InstanceGoal::Run && !i.is_inactive())
            .collect();
        let outgoing = self.apps.get(&spec.id).and_then(|it| it.balance.outgoing());
        let wanted = spec.instances as usize + usize::from(outgoing.is_some());
        if active.len() < wanted {
            let missing = wanted - active.len();
            self.add_instances(spec, missing);
            return;
        }
        let surplus = active.len() - wanted;
        if surplus == 0 {
            return;
        }
        // Without a deployment, the surplus is a replacement that is no longer needed. A ready
        // instance must not make way for it, however evenly that would spread the app.
        let is_deploying = self.is_deploying(&spec.id);
        let (first, rest): (Vec<_>, Vec<_>) =
            (active.into_iter()).partition(|it| !is_deploying && !it.is_ready());
        let mut to_stop = spread::surplus(spec, first, surplus);
        to_stop.extend(self.surplus_instances(spec, rest, surplus - to_stop.len()));
        for id in to_stop {
            self.stop_instance(now, &spec.id, &id);
        }
    }

    /// Replaces outgoing instances as fast as the upgrade strategy allows.
    fn converge_rolling(&mut self, now: Timestamp, spec: &Arc<AppDefinition>) {
        let (to_stop, launch) =
            self.rolling_moves(spec, self.restart_config(spec), spec.instances, &|_| true);
        for id in to_stop {
            self.stop_instance(now, &spec.id, &id);
        }
        self.add_instances(spec, launch);
    }

    /// The instances to stop and the number to add, so that those for which `is_counted` holds
    /// approach `target` instances that are not outgoing.
    pub(in crate::core) fn rolling_moves(
        &self,
        spec: &AppDefinition,
        restart_config: Option<AppVersion>,
        target: u32,
        is_counted: &dyn Fn(&AppInstance) -> bool,
    ) -> (Vec<InstanceId>, usize) {
        let mut counts = RestartCounts::default();
        let (mut unready, mut ready, mut replacements) = (Vec::new(), Vec::new(), Vec::new());
        let mut never_launched = Vec::new();
        for instance in self.instances_of(&spec.id).filter(|it| is_counted(it)) {
            let dying = instance.goal == InstanceGoal::Stop;
            let is_outgoing = self.is_outgoing(instance, restart_config);
            if dying {
                counts.dying += 1;
            } else if is_outgoing && instance.task.is_none() {
                never_launched.push(instance.id.clone());
            } else if is_outgoing && instance.is_ready() {
                counts.old_ready += 1;
                ready.push(instance);
            } else if is_outgoing {
                counts.old_unready += 1;
                unready.push(instance);
            } else if !instance.is_inactive() {
                counts.new_all += 1;
                counts.new_ready += u32::from(self.is_stable(instance));
                replacements.push(instance);
            }
        }
        let mut strategy = spec.upgrade_strategy;
        // A drain frees no room for replacements, so they start first wherever the app allows it.
        if restart_config.is_none()
            && strategy.maximum_over_capacity > 0.0
            && self.draining_tasks(spec).next().is_some()
        {
            strategy.minimum_health_capacity = 1.0;
        }
        let moves = rolling::next_actions(&strategy, target, counts);
        let mut to_stop = never_launched;
        for (list, count) in [
            (unready, moves.kill_unready),
            (ready, moves.kill_ready),
            (replacements, moves.stop_surplus),
        ] {
            let count = usize::try_from(count).unwrap_or(usize::MAX);
            to_stop.extend(spread::surplus(spec, list, count));
        }
        (to_stop, usize::try_from(moves.launch).unwrap_or(usize::MAX))
    }

    /// Adds instances that wait for offers. Parked instances return before new ones are created.
    pub(in crate::core) fn add_instances(&mut self, spec: &Arc<AppDefinition>, count: usize) {
        for _ in 0..count {
            if self.recall_stopping_resident(spec) {
                continue;
            }
            let returning = spec.is_resident().then(|| self.unpark(&spec.id));
            let (id, parked) = match returning.flatten() {
                Some((id, parked)) => (id, Some(parked)),
                None => {
                    let uuid = id::uuid(&mut self.random);
                    (InstanceId::new(&spec.id, &uuid), None)
                }
            };
            let instance = AppInstance {
                id: id.clone(),
                app: Arc::clone(spec),
                incarnation: parked.as_ref().map_or(1, |parked| parked.incarnation),
                goal: InstanceGoal::Run,
                task: None,
                restarts: Vec::new(),
                volume_location: parked.map(|parked| parked.volume_location),
            };
            let has_volumes = instance.volume_location.is_some();
            let instances = self.instances.entry(spec.id.clone()).or_default();
            instances.insert(id.clone(), instance);
            if has_volumes {
                self.save_instance(&spec.id, &id);
            }
            self.scheduler.wake();
        }
    }

    /// Updates waiting instances to the current definition.
    pub(in crate::core) fn refresh_waiting(&mut self, spec: &Arc<AppDefinition>) {
        for instance in self
            .instances
            .get_mut(&spec.id)
            .into_iter()
            .flat_map(|instances| instances.values_mut())
        {
            if instance.task.is_none() && instance.app.version != spec.version {
                if instance.config() != spec.version_info.last_config_change_at {
                    instance.restarts.clear();
                }
                instance.app = Arc::clone(spec);
                self.scheduler.wake();
            }
        }
    }

    /// Stops an instance permanently, by killing its task.
    ///
    /// An instance without a task, or with an unreachable one, is removed immediately. Should that
    /// task return, it is unknown and gets killed. The only writer of some data stays until its end
    /// is confirmed.
    pub(in crate::core) fn stop_instance(&mut self, now: Timestamp, app: &AppId, id: &InstanceId) {
        let is_awaited = self.is_end_awaited(app, id);
        let Some(instance) = self.instance_mut(app, id) else {
            return;
        };
        match &instance.task {
            Some(task) if task.state != TaskState::TaskUnreachable => {
                if instance.goal == InstanceGoal::Run {
                    instance.goal = InstanceGoal::Stop;
                    self.withdraw_and_kill(now, app, id);
                    self.dirty.insert(app.clone());
                    self.save_instance(app, id);
                }
            }
            Some(_) if is_awaited => {
                instance.goal = InstanceGoal::Stop;
                self.save_instance(app, id);
            }
            _ => self.remove_instance(app, id),
        }
    }

    /// Whether an unreachable instance that should stop is kept, because it is the only writer of some
    /// data. After its app is deleted, that holds while the app's locations are known.
    pub(super) fn is_end_awaited(&self, app: &AppId, id: &InstanceId) -> bool {
        let instance = self.instances.get(app).and_then(|all| all.get(id));
        instance.is_some_and(|instance| {
            let is_abandoned = |state: &AppState| {
                (instance.task.iter()).any(|task| {
                    state
                        .spec
                        .label_items(DATA_ABANDON)
                        .any(|it| it == task.host)
                })
            };
            let is_wanted = (self.apps.get(app)).map_or_else(
                || self.data_records.contains_key(app),
                |it| !is_abandoned(it),
            );
            is_wanted && instance.app.has_one_writer()
        })
    }

    /// Removes an instance from the state and the store. One with volumes is parked if its app
    /// still exists.
    pub(in crate::core) fn remove_instance(&mut self, app: &AppId, id: &InstanceId) {
        if let Some(instances) = self.instances.get_mut(app) {
            let removed = instances.remove(id);
            if instances.is_empty() {
                self.instances.remove(app);
                if !self.apps.contains_key(app) {
                    let body = serde_json::json!({ "appId": app });
                    self.publish_event("app_terminated_event", vec![app.clone()], body);
                }
            }
            if let Some(instance) = removed {
                self.park(app, instance);
            }
        }
        self.save_instance(app, id);
        self.dirty.insert(app.clone());
        self.on_instance_removed(app);
        self.scheduler.wake();
        self.may_have_vacated = true;
    }

    /// Asks the master to kill an instance's task, and schedules retries until it is terminal.
    pub(in crate::core) fn kill_task(&mut self, now: Timestamp, app: &AppId, id: &InstanceId) {
        let retry = self.settings.kill_retry;
        let is_connected = self.connection == MasterConnectionState::Connected;
        let current = self
            .apps
            .get(app)
            .and_then(|it| it.spec.task_kill_grace_period_seconds);
        let Some(instance) = self.instance_mut(app, id) else {
            return;
        };
        // The update that gives an app its first grace period must not cut off a last save.
        let has_own = instance.app.task_kill_grace_period_seconds.is_some();
        let grace = current
            .filter(|it| !has_own && *it >= FIRST_GRACE_SECONDS_MIN)
            .map(std::time::Duration::from_secs);
        let Some(task) = &mut instance.task else {
            return;
        };
        // `resume_kill` continues once the withdrawal can be sent to the master.
        if task.is_lingering() && !is_connected {
            return;
        }
        let is_first_attempt = !task.is_dying() || task.is_lingering();
        task.traffic.is_signalled = true;
        task.kill_again_at = Some(now + retry);
        let live: Vec<_> = task.live().collect();
        self.counters.killed += u64::from(is_first_attempt);
        if is_connected {
            for (task, agent) in live {
                self.call(Call::Kill { task, agent, grace });
            }
        }
        self.dirty.insert(app.clone());
    }

    /// Advances the deployments whose current step is done. Returns whether any advanced.
    fn advance_deployments(&mut self) -> bool {
        let done: Vec<u64> = self
            .deployments
            .iter()
            .filter(|(_, d)| {
                d.current()
                    .iter()
                    .all(|a| self.is_action_done(a.kind, &a.app))
            })
            .map(|(number, _)| *number)
            .collect();
        for number in &done {
            let Some(deployment) = self.deployments.get_mut(number) else {
                continue;
            };
            let before = deployment.clone();
            deployment.step += 1;
            let after = deployment.clone();
            let apps: Vec<AppId> = deployment.changes.iter().map(|c| c.app.clone()).collect();
            if deployment.step >= deployment.steps.len() {
                self.deployments.remove(number);
            }
            self.save_deployment(*number);
            self.publish_deployment("deployment_step_success", &before);
            let next = if after.step < after.steps.len() {
                "deployment_info"
            } else {
                "deployment_success"
            };
            self.publish_deployment(next, &after);
            for app in apps {
                self.collect_versions(&app);
                self.dirty.insert(app);
            }
        }
        if !done.is_empty() {
            self.update_held_apps();
        }
        !done.is_empty()
    }

    /// Recomputes which apps wait for their dependencies.
    pub(in crate::core) fn update_held_apps(&mut self) {
        let held = self.deployments.values().flat_map(Deployment::held);
        self.held_apps = held
            .map(|change| {
                let state = match &change.interim_definition {
                    Some(definition) => HeldApp::Runs(Arc::clone(definition)),
                    None => HeldApp::NotStarted,
                };
                (change.app.clone(), state)
            })
            .collect();
    }

    /// Whether a deployment's action on an app is complete.
    fn is_action_done(&self, kind: DeploymentActionKind, app: &AppId) -> bool {
        if kind == DeploymentActionKind::Start {
            return true;
        }
        let Some(state) = self
            .apps
            .get(app)
            .filter(|_| kind != DeploymentActionKind::Stop)
        else {
            let is_unreachable =
                |it: &AppInstance| it.task.is_some() && !it.is_launched_and_reachable();
            return (self.instances_of(app))
                .all(|it| it.goal == InstanceGoal::Stop && is_unreachable(it));
        };
        if self.trial(app).is_some() {
            return false;
        }
        if let Some(is_done) = self.is_done_by_policy(&state.spec) {
            return is_done;
        }
        let (config, wanted) = (
            state.spec.version_info.last_config_change_at,
            self.n_unfinished(&state.spec),
        );
        // The replacement of an instance on an agent that is being vacated may wait for a long
        // time.
        let is_vacating = self.has_vacating_instances(app);
        let mut ready = 0;
        for instance in self.instances_of(app) {
            if instance.is_inactive() || (is_vacating && instance.task.is_none()) {
                continue;
            }
            let has_target_config =
                kind != DeploymentActionKind::Restart || instance.config() == config;
            if !has_target_config || !self.is_stable(instance) {
                return false;
            }
            ready += 1;
        }
        ready == wanted || (is_vacating && ready > wanted)
    }

    /// Whether an app has instances that were launched with an outdated configuration.
    pub(in crate::core) fn has_stale_instances(&self, app: &AppId) -> bool {
        self.apps.get(app).is_some_and(|state| {
            let config = state.spec.version_info.last_config_change_at;
            self.instances_of(app)
                .any(|i| i.goal == InstanceGoal::Run && i.task.is_some() && i.config() != config)
        })
    }
}
