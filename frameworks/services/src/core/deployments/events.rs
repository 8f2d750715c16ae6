//! Handles the master's events, probe results and deadlines.

use std::net::IpAddr;

use allotment_framework_sdk::api::{Call, TaskState, Update};
use allotment_types::{AgentId, FrameworkId, TaskId, Timestamp};
use serde_json::json;

use crate::core::definitions::policies::RestartCondition;
use crate::core::health::listening;
use crate::core::id::{AppId, InstanceId, iso};
use crate::core::instance::{AppInstance, InstanceGoal};
use crate::core::record::LastTaskFailure;
use crate::core::{MasterConnectionState, ServicesCore, ServicesEffect, probes};

impl ServicesCore {
    /// Persists a new framework id, and resumes launch timeouts, kills and progress deadlines.
    pub(in crate::core) fn on_subscribed(&mut self, now: Timestamp, framework: FrameworkId) {
        self.connection = MasterConnectionState::Connected;
        let body = json!({ "frameworkId": framework.as_str(), "master": self.settings.master });
        if self.framework.as_ref() == Some(&framework) {
            self.publish_event("scheduler_reregistered_event", Vec::new(), body);
        } else {
            self.framework = Some(framework);
            self.save_framework();
            self.publish_event("scheduler_registered_event", Vec::new(), body);
        }
        let (timeout, by_app) = (self.settings.launch_timeout, self.instances.values_mut());
        for instance in by_app.flat_map(|instances| instances.values_mut()) {
            if let Some(task) = instance.task.as_mut().filter(|task| !task.has_update) {
                // The master gets time to answer the reconciliation.
                task.give_up_at = Some((task.staged_at + timeout).max(now + timeout / 10));
            }
        }
        let dying = self.tasks_where(|i| {
            i.task
                .as_ref()
                .is_some_and(crate::core::instance::InstanceTask::is_dying)
        });
        for (app, id) in dying {
            self.resume_kill(now, &app, &id);
        }
        // The offers for these volumes were requested in an earlier session, if at all.
        self.has_new_volumes_to_destroy |= !self.volumes_to_destroy.is_empty();
        self.restart_deadlines(now);
        // Their policies rest without a master.
        let with_labels = self
            .apps
            .iter()
            .filter(|(_, it)| !it.spec.labels.is_empty());
        self.dirty.extend(with_labels.map(|(app, _)| app.clone()));
        self.publisher.on_subscribed();
    }

    /// Handles an agent that starts or stops being vacated.
    pub(in crate::core) fn on_vacating_change(&mut self, agent: &AgentId) {
        let is_on_agent =
            |i: &AppInstance| i.task.as_ref().is_some_and(|task| task.agent == *agent);
        let apps = self
            .tasks_where(is_on_agent)
            .into_iter()
            .map(|(app, _)| app);
        self.dirty.extend(apps);
        self.app_demands.clear();
        self.reconsider_global_apps();
        self.save_maintenance_window(agent);
    }

    /// Forgets the framework id and all tasks, after the master has removed the framework.
    pub(in crate::core) fn on_removed(&mut self) {
        self.framework = None;
        self.save_framework();
        let launched = self.tasks_where(|instance| instance.task.is_some());
        for (app, id) in launched {
            let Some(instance) = self.instance_mut(&app, &id) else {
                continue;
            };
            instance.task = None;
            instance.incarnation = instance.incarnation.saturating_add(1);
            if instance.goal == InstanceGoal::Stop {
                self.remove_instance(&app, &id);
            } else {
                self.save_instance(&app, &id);
            }
            self.dirty.insert(app);
        }
    }

    fn tasks_where(&self, predicate: impl Fn(&AppInstance) -> bool) -> Vec<(AppId, InstanceId)> {
        let all = self.instances.iter();
        all.flat_map(|(app, instances)| instances.values().map(move |i| (app, i)))
            .filter(|(_, instance)| predicate(instance))
            .map(|(app, instance)| (app.clone(), instance.id.clone()))
            .collect()
    }

    /// Acknowledges a status update and applies it to its task's instance.
    pub(in crate::core) fn on_update(&mut self, now: Timestamp, update: &Update) {
        let known = InstanceId::parse_task_id(update.task.as_str()).filter(|(app, id, _)| {
            let instance = self
                .instances
                .get(app)
                .and_then(|instances| instances.get(id));
            let task = instance.and_then(|i| i.task.as_ref());
            task.is_some_and(|task| task.has_id(&update.task))
        });
        let Some((app, id, _)) = known else {
            // The task was expunged while it was unreachable, or has been replaced.
            self.scheduler.discard_orphan(update, None);
            self.publish_unknown_termination(update);
            return;
        };
        self.scheduler.acknowledge(update);
        self.publish_status(&app, &id, update);
        let task_update = update;
        let Some(update) = &self.instance_update(now, &app, &id, task_update) else {
            return;
        };
        self.publish_condition(&app, &id, update.state);
        use TaskState as S;
        match update.state {
            S::TaskStaging | S::TaskStarting | S::TaskRunning | S::TaskKilling => {
                self.on_alive(now, &app, &id, update.state);
                self.on_waiting(&app, &id, update);
                self.on_agent_health_result(now, &app, &id, task_update);
            }
            S::TaskUnreachable => self.on_unreachable(now, &app, &id),
            // The master does not know the task. If it never had an update, it is not running.
            // Otherwise it may run on an agent that has not reregistered yet.
            S::TaskUnknown => {
                let known_task = self.instance_mut(&app, &id).and_then(|i| i.task.as_ref());
                if known_task.is_some_and(|task| task.has_update) {
                    self.on_unreachable(now, &app, &id);
                } else {
                    self.on_ended(now, &app, &id, update);
                }
            }
            S::TaskFinished
            | S::TaskFailed
            | S::TaskKilled
            | S::TaskError
            | S::TaskLost
            | S::TaskDropped
            | S::TaskGone
            | S::TaskGoneByOperator => self.on_ended(now, &app, &id, update),
        }
    }

    /// Records that a task is staging, starting, running or being killed. Probes start once it
    /// runs.
    fn on_alive(&mut self, now: Timestamp, app: &AppId, id: &InstanceId, state: TaskState) {
        let Some(instance) = self.instance_mut(app, id) else {
            return;
        };
        let spec = std::sync::Arc::clone(&instance.app);
        let Some(task) = instance.task.as_mut() else {
            return;
        };
        let previous = (task.state, task.has_update, task.unreachable_since);
        task.has_update = true;
        task.give_up_at = None;
        task.unreachable_since = None;
        (task.inactive, task.is_overdue) = (false, false);
        // A late STAGING after RUNNING comes from reconciliation and is ignored.
        let was_running = previous.0 == TaskState::TaskRunning && state != TaskState::TaskKilling;
        if !was_running {
            task.state = state;
        }
        if task.state == TaskState::TaskRunning && (!was_running || task.started_at.is_none()) {
            task.started_at.get_or_insert(now);

            for (i, check) in task.health.iter_mut().enumerate() {
                if !spec.is_agent_check(i) {
                    check.begin(now);
                }
            }
            for check in task.readiness.iter_mut().filter(|check| !check.alive) {
                check.begin(now);
            }
            if let Some(wait) = &mut task.traffic.port_wait {
                wait.due = Some(now);
            }
        }
        let (has_changed, is_dying) = (previous != (task.state, true, None), task.is_dying());
        // It was stopped while it was unreachable.
        if instance.goal == InstanceGoal::Stop && !is_dying {
            self.kill_task(now, app, id);
        }
        if has_changed {
            self.save_instance(app, id);
            self.dirty.insert(app.clone());
        }
    }

    /// Records what a starting task waits for, such as an image that is being pulled.
    fn on_waiting(&mut self, app: &AppId, id: &InstanceId, update: &Update) {
        let task = self
            .instance_mut(app, id)
            .and_then(|instance| instance.task.as_mut());
        let Some(task) = task else {
            return;
        };
        task.starting_message = None;
        if task.state == TaskState::TaskStarting {
            let message = update.message.as_ref();
            task.starting_message = message.filter(|message| !message.is_empty()).cloned();
        }
    }

    /// Records the addresses of a task with its own network.
    pub(in crate::core) fn on_addresses(&mut self, task_id: &TaskId, addresses: Vec<IpAddr>) {
        let Some((app, id, _)) = InstanceId::parse_task_id(task_id.as_str()) else {
            return;
        };
        let instance = self.instance_mut(&app, &id);
        let instance = instance.filter(|instance| instance.app.has_own_network());
        let task = instance.and_then(|instance| instance.task.as_mut());
        let Some(task) = task.filter(|task| task.has_id(task_id)) else {
            return;
        };
        if task.own_addresses != addresses {
            task.own_addresses = addresses;
            self.save_instance(&app, &id);
        }
    }

    /// Marks a task as unreachable. An instance that should stop is removed at once, unless it is
    /// the only writer of some data.
    fn on_unreachable(&mut self, now: Timestamp, app: &AppId, id: &InstanceId) {
        let is_awaited = self.is_end_awaited(app, id);
        let Some(instance) = self.instance_mut(app, id) else {
            return;
        };
        if instance.goal == InstanceGoal::Stop && !is_awaited {
            self.remove_instance(app, id);
            return;
        }
        if let Some(task) = &mut instance.task {
            task.state = TaskState::TaskUnreachable;
            task.has_update = true;
            task.give_up_at = None;
            task.kill_again_at = None;
            (task.traffic.is_withdrawn, task.traffic.is_signalled) = (false, false);
            task.unreachable_since.get_or_insert(now);
        }
        self.save_instance(app, id);
        self.dirty.insert(app.clone());
    }

    /// Handles a terminal task. Its instance waits for an offer again, or is removed if it should
    /// stop. A failure extends the app's launch delay.
    fn on_ended(&mut self, now: Timestamp, app: &AppId, id: &InstanceId, update: &Update) {
        use TaskState as S;
        // The task may have started in this very step, which has not been converged yet.
        let task = self.instance_mut(app, id).and_then(|it| it.task.as_ref());
        if task.is_some_and(|task| task.started_at == Some(now)) {
            self.record_locations(app);
        }
        let Some(instance) = self.instance_mut(app, id) else {
            return;
        };
        let Some(task) = instance.task.take() else {
            return;
        };
        let (goal, spec) = (instance.goal, std::sync::Arc::clone(&instance.app));
        let failed = matches!(
            update.state,
            S::TaskFailed | S::TaskFinished | S::TaskError | S::TaskDropped
        ) && goal == InstanceGoal::Run
            && !task.is_dying();
        // A step that finishes during its kill has still done its work.
        let has_completed =
            spec.is_step() && goal == InstanceGoal::Run && update.state == S::TaskFinished;
        let may_complete = update.state == S::TaskFinished
            && spec
                .restart_policy()
                .is_ok_and(|it| it.is_some_and(|it| it.condition != RestartCondition::Always));
        let has_exited = failed || has_completed;
        let failed = failed && !may_complete;
        instance.incarnation = instance.incarnation.saturating_add(1);
        self.may_have_vacated = true;
        if goal == InstanceGoal::Stop {
            self.remove_instance(app, id);
        } else {
            self.save_instance(app, id);
            self.dirty.insert(app.clone());
            self.scheduler.wake();
        }
        // A remaining executor would keep its resources forever.
        if let Some(executor) = crate::core::launch::custom_executor_id(&spec, &task.id) {
            self.call(Call::ShutdownExecutor {
                agent: task.agent.clone(),
                executor,
            });
        }
        self.counters.ended += u64::from(failed);
        let Some(state) = self.apps.get_mut(app) else {
            return;
        };
        state.note_termination(now, id, &task, update);
        // A launch that failed because its offer was rescinded is not the app's fault.
        let is_invalid_offer =
            update.reason == Some(allotment_framework_sdk::api::Reason::InvalidOffers);
        let config = state.spec.version_info.last_config_change_at;
        if failed && !is_invalid_offer && spec.version_info.last_config_change_at == config {
            let current = std::sync::Arc::clone(&state.spec);
            state.backoff.on_failure(now, &current);
        }
        let was_unhealthy = goal == InstanceGoal::Run
            && update.state == S::TaskKilled
            && (task.failed_check().is_some() || update.healthy == Some(false));
        if (failed || was_unhealthy)
            && !is_invalid_offer
            && spec.version_info.last_config_change_at == config
        {
            state.on_crash(now, &task, update);
            state.note_exit(now, &task, update);
            self.on_new_instance_failed(app, &task, update);
            self.on_paced_failure(now, app, id, update);
        }
        if has_exited || was_unhealthy {
            self.on_exit(now, (app, id), &task, update);
        }
        let is_reportable_failure = goal == InstanceGoal::Run
            && matches!(
                update.state,
                S::TaskFailed
                    | S::TaskError
                    | S::TaskLost
                    | S::TaskDropped
                    | S::TaskGone
                    | S::TaskGoneByOperator
            );
        if is_reportable_failure {
            let failure = LastTaskFailure {
                app_id: app.clone(),
                host: task.host,
                message: update.message.clone().unwrap_or_default(),
                state: update.state.as_str_name().to_owned(),
                task_id: update.task.as_str().to_owned(),
                timestamp: iso(now),
                version: spec.version,
                slave_id: task.agent.as_str().to_owned(),
            };
            self.save_failure(&failure);
            if let Some(state) = self.apps.get_mut(app) {
                state.last_failure = Some(failure);
            }
        }
    }

    /// Performs the work that is due: revivals, probes, kills, rebalancing, and the replacement of
    /// unreachable instances.
    pub(in crate::core) fn on_tick(&mut self, now: Timestamp) {
        let due = |key: Option<Timestamp>| key.is_some_and(|key| key <= now);
        let is_connected = self.connection == MasterConnectionState::Connected;
        if due(self.revive_at) {
            self.revive_at = None;
            self.scheduler.wake();
        }
        let watched = self
            .rollback_watches
            .iter()
            .filter(|(_, watch)| due(watch.wake_at));
        self.dirty.extend(watched.map(|(app, _)| app.clone()));
        let due_apps = self.due_apps(now);
        let mut has_delay_ended = false;
        let mut probes = Vec::new();
        let mut kills = Vec::new();
        let mut no_longer_waiting = Vec::new();
        for app in &due_apps {
            if let Some(state) = self.apps.get_mut(app) {
                self.dirty
                    .extend(due(state.policy.wake_at).then(|| app.clone()));
                has_delay_ended |= state.backoff.take_end(now);
            }
            let instances = self.instances.get_mut(app).into_iter();
            for instance in instances.flat_map(|it| it.values_mut()) {
                let key = || (app.clone(), instance.id.clone());
                if due(instance.inactive_at()) || due(instance.overdue_at()) {
                    self.dirty.insert(app.clone());
                }
                let spec = &instance.app;
                let Some(task) = &mut instance.task else {
                    continue;
                };
                if due(task.kill_again_at) {
                    kills.push(key());
                }
                if due(task.give_up_at) && is_connected {
                    task.give_up_at = None;
                    kills.push(key());
                }
                if task.state != TaskState::TaskRunning {
                    continue;
                }
                if listening::expire(spec, task, now) {
                    no_longer_waiting.push(key());
                }
                probes.extend(probes::due_probes(spec, task, now));
            }
        }
        self.out
            .then
            .extend(probes.into_iter().map(ServicesEffect::Probe));
        for (app, id) in no_longer_waiting {
            self.save_instance(&app, &id);
            self.dirty.insert(app);
        }
        for (app, id) in kills {
            self.kill_task(now, &app, &id);
        }
        self.check_balances(now, &due_apps);
        // When a launch delay ends, offers must be revived past any filters.
        if has_delay_ended {
            self.scheduler.wake();
        }
    }

    /// When [`crate::core::ServicesInput::Tick`] is due next.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let is_connected = self.connection == MasterConnectionState::Connected;
        let of_master = [self.revive_at, self.cleanup_offers_until]
            .into_iter()
            .filter(|_| is_connected);
        let watches = self.rollback_watches.values().map(|watch| watch.wake_at);
        let others = [self.scheduler.next_deadline(), self.first_app_deadline()];
        of_master.chain(watches).chain(others).flatten().min()
    }

    /// When one app or its instances need a tick.
    pub(in crate::core) fn deadline_of(&self, app: &AppId) -> Option<Timestamp> {
        let is_connected = self.connection == MasterConnectionState::Connected;
        let mut next = None;
        let mut include = |deadline: Option<Timestamp>| {
            next = [next, deadline].into_iter().flatten().min();
        };
        if let Some(state) = self.apps.get(app) {
            include(state.balance.check_at);
            include(state.policy.wake_at);
            if state.offer_stats.since.is_some() {
                include(state.backoff.pending_end());
            }
        }
        for instance in self.instances_of(app) {
            let Some(task) = &instance.task else {
                continue;
            };
            if is_connected {
                include(task.kill_again_at);
                include(task.give_up_at);
            }
            if task.unreachable_since.is_some() {
                include(instance.overdue_at());
                include(instance.inactive_at());
            }
            if task.state == TaskState::TaskRunning {
                for check in task.health.iter().chain(&task.readiness) {
                    include(check.due);
                }
                include(task.traffic.port_wait.as_ref().and_then(|wait| wait.due));
            }
        }
        next
    }
}
