//! The agent's handling of tasks from launch to the last acknowledgement. [`super::task`] has the
//! state changes of one task; this module applies them to the agent's state.

use std::collections::BTreeSet;
use std::net::IpAddr;

use allotment_client::mesos::semantics;
use allotment_projects::task::{MANIFEST_FILE, RESULTS_FILE};
use allotment_proto::internal::allot;
use allotment_proto::mesos;
use allotment_types::{ExecutorId, FrameworkId, TaskId, Timestamp};

use super::executor::{self, AgentExecutorKey, AgentExecutorKind};
use super::executors::{ExecutorTaskGrouping, TaskLaunchContext};
use super::task::{self, AgentTask, TaskHost, TaskKillRequest};
use super::{
    AgentCore, AgentEffect, AgentStep, AgentTaskKey, CheckKind, CheckProbeResult, ContainerId,
    ContainerOutcome, Record, SandboxId, SandboxOwner, launch,
};

impl AgentCore {
    /// Handles a launch from the master. Each task is rejected, or started as a command task, in a
    /// group of the default executor, or in a custom executor.
    pub(super) fn on_launch(
        &mut self,
        now: Timestamp,
        mut launch: allot::Launch,
        step: &mut AgentStep,
    ) {
        // The master drops these tasks when the agent unregisters. Until then they keep their
        // resources, whereas rejection would have them offered and launched here again.
        if self.shutdown_phase != super::ShutdownPhase::Running {
            return;
        }
        let Some(agent) = self.agent.clone() else {
            return;
        };
        let id = launch.framework.id.as_ref().map(FrameworkId::try_from);
        let Some(Ok(framework)) = id else {
            step.then.push(AgentEffect::Warn(
                "ignoring a launch from the master without a valid framework id".to_owned(),
            ));
            return;
        };
        let has_mesos_semantics = semantics::take_mark(&mut launch.framework);
        self.remember_framework(&framework, &launch.framework, step);
        let mut tasks = Vec::with_capacity(launch.tasks.len());
        for info in launch.tasks {
            let id = match TaskId::try_from(&info.task_id) {
                Ok(id) => id,
                Err(error) => {
                    step.then.push(AgentEffect::Warn(format!(
                        "ignoring a task from the master with an invalid id: {error}"
                    )));
                    continue;
                }
            };
            if let Some(existing) = self.tasks.get(&(framework.clone(), id.clone())) {
                // A task is started at most once. The framework receives the updates of the
                // existing task.
                step.then.push(AgentEffect::Warn(format!(
                    "framework {framework} launched task {id} again, which is {} on this agent; \
                     ids must not be reused before the terminal update is acknowledged",
                    existing.state().as_str_name()
                )));
                continue;
            }
            tasks.push((id, info));
        }
        let context = TaskLaunchContext {
            agent,
            framework: framework.clone(),
            info: &launch.framework,
            has_mesos_semantics,
            expected_executors: &launch.running_executors,
        };
        let executors = tasks
            .iter()
            .filter_map(|(_, task)| task.executor.as_deref());
        let new_executors: BTreeSet<ExecutorId> = executors
            .chain(launch.group_executor.as_deref())
            .filter(|executor_info| {
                !launch
                    .running_executors
                    .contains(&executor_info.executor_id)
            })
            .filter_map(|executor_info| ExecutorId::try_from(&executor_info.executor_id).ok())
            .collect();
        if let Err(rejection) =
            self.check_writers(&context, launch.group_executor.as_deref(), &tasks)
        {
            for task in std::mem::take(&mut tasks) {
                self.reject_task(now, &context, task, &rejection, step);
            }
        }
        match launch.group_executor.as_deref() {
            Some(_) if tasks.is_empty() => {}
            Some(executor) if executor::is_default(executor) => {
                self.launch_group(now, &context, executor, tasks, step);
            }
            Some(executor) => {
                let grouping = ExecutorTaskGrouping::Group;
                self.launch_in_executor(now, &context, executor, tasks, grouping, step);
            }
            None => {
                for (id, info) in tasks {
                    match info.executor.clone() {
                        None => self.launch_command_task(now, &context, (id, info), step),
                        Some(executor) => {
                            let tasks = vec![(id, info)];
                            let grouping = ExecutorTaskGrouping::Individual;
                            self.launch_in_executor(
                                now, &context, &executor, tasks, grouping, step,
                            );
                        }
                    }
                }
            }
        }
        // The master has allocated these executors, even if all their tasks were rejected.
        for key in new_executors.into_iter().map(|id| (framework.clone(), id)) {
            if !self.executors.contains_key(&key) {
                self.report_executor_ended(&key, None, step);
            }
        }
        if self
            .frameworks
            .get(&framework)
            .is_some_and(|framework_state| framework_state.n_users == 0)
        {
            self.frameworks.remove(&framework);
        }
    }

    /// Starts a command task: one that names no executor and runs in its own container.
    fn launch_command_task(
        &mut self,
        now: Timestamp,
        context: &TaskLaunchContext<'_>,
        (id, mut info): (TaskId, mesos::TaskInfo),
        step: &mut AgentStep,
    ) {
        self.assign_gpus(std::iter::once(&mut info));
        let container = self.random.container_id();
        self.add_step_token(&mut info, &container);
        let planned = launch::plan_launch(
            &self.settings,
            &context.agent,
            context.info,
            (&context.framework, &id, &container),
            &info,
            &self.free,
            None,
        );
        let launch = match planned {
            Ok(launch) => launch,
            Err(rejection) => return self.reject_task(now, context, (id, info), &rejection, step),
        };
        let key = (context.framework.clone(), id);
        // Shared volumes stay available to other tasks.
        self.free.subtract(&launch.resources.unshared());
        self.containers.insert(container.clone(), key.clone());
        let resources = launch.resources.clone();
        let mut task = AgentTask::starting(
            &context.agent,
            &context.framework,
            info,
            container,
            resources,
        );
        self.report_start(now, context, &mut task, step);
        step.then.push(AgentEffect::Start(Box::new(launch)));
        self.add_task(now, key, task, step);
    }

    /// Logs the ignored Docker parameters of an admitted task, and queues the TASK_STARTING that
    /// Mesos' built-in executors send. Native frameworks are spared that acknowledged update, and
    /// a task with a lifecycle reports its own states.
    pub(super) fn report_start(
        &mut self,
        now: Timestamp,
        context: &TaskLaunchContext<'_>,
        task: &mut AgentTask,
        step: &mut AgentStep,
    ) {
        let warning = super::docker::ignored_parameters_warning(task.info().container.as_deref());
        if let Some(warning) = &warning {
            let (id, framework) = (&task.info().task_id.value, &context.framework);
            let text = format!("task {id} of framework {framework}: {warning}");
            step.then.push(AgentEffect::Warn(text));
        }
        if context.has_mesos_semantics && !task.has_lifecycle() {
            task.assume_address(self.settings.ip);
            task.report_starting(now, warning, &mut self.random);
        }
    }

    /// Rejects a task with a terminal update that gives the reason.
    pub(super) fn reject_task(
        &mut self,
        now: Timestamp,
        context: &TaskLaunchContext<'_>,
        (id, info): (TaskId, mesos::TaskInfo),
        rejection: &launch::LaunchRejection,
        step: &mut AgentStep,
    ) {
        self.counts.other += 1;
        self.counts.error += u64::from(rejection.state == mesos::TaskState::TaskError);
        let container = self.random.container_id();
        let owner = (&context.agent, &context.framework);
        let task = AgentTask::rejected(now, owner, info, container, rejection, &mut self.random);
        self.add_task(now, (context.framework.clone(), id), task, step);
    }

    /// Adds a task to the agent's state and checkpoints it.
    pub(super) fn add_task(
        &mut self,
        now: Timestamp,
        key: AgentTaskKey,
        mut task: AgentTask,
        step: &mut AgentStep,
    ) {
        task.assume_address(self.settings.ip);
        step.persist.push(Record::Task(task.checkpoint()));
        self.note_gpu_launch(now, &key, &task);
        self.tasks.insert(key.clone(), task);
        self.retain_framework(&key.0);
        self.meter_launched(now, &key);
        self.advance_task(now, &key, step);
    }

    /// Handles the start of a container's program: an executor's, a nested container's or a task's.
    pub(super) fn on_started(
        &mut self,
        now: Timestamp,
        container: &ContainerId,
        (pid, address): (i32, Option<IpAddr>),
        step: &mut AgentStep,
    ) {
        if let Some(key) = self.executor_containers.get(container).cloned() {
            return self.on_executor_started(now, &key, (pid, address), step);
        }
        if self.on_nested_started(container, pid) {
            return;
        }
        let Some(key) = self.containers.get(container).cloned() else {
            return;
        };
        if let Some(task) = self.tasks.get_mut(&key) {
            task.on_started(now, (pid, address), &self.settings, &mut self.random);
            if matches!(task.host(), TaskHost::Group { .. }) {
                self.on_group_task_started(now, &key, step);
            }
        }
        self.advance_task(now, &key, step);
    }

    /// Reports the preparation progress of a task that has not started.
    pub(super) fn on_preparing(
        &mut self,
        now: Timestamp,
        container: &ContainerId,
        message: String,
        step: &mut AgentStep,
    ) {
        let Some(key) = self.containers.get(container).cloned() else {
            return;
        };
        if let Some(task) = self.tasks.get_mut(&key) {
            task.on_preparing(now, message, &mut self.random);
        }
        self.advance_task(now, &key, step);
    }

    /// Applies the result of a check, probe or hook, which may kill the task.
    pub(super) fn on_probed(
        &mut self,
        now: Timestamp,
        container: &ContainerId,
        check_kind: CheckKind,
        result: &CheckProbeResult,
        step: &mut AgentStep,
    ) {
        let Some(key) = self.containers.get(container).cloned() else {
            return;
        };
        let request = TaskKillRequest {
            grace: self.settings.kill_grace,
            reason: task::TaskKillReason::Unhealthy,
            reports_killing: self.reports_killing(&key.0),
        };
        if let Some(task) = self.tasks.get_mut(&key) {
            let request = TaskKillRequest {
                grace: task.kill_policy_grace().unwrap_or(request.grace),
                ..request
            };
            task.on_probed(
                now,
                check_kind,
                result,
                &request,
                (&mut self.random, &mut step.then),
            );
        }
        self.advance_task(now, &key, step);
    }

    /// Handles a kill from the master. The grace period is the kill's, or else the task's, or else
    /// the agent's default.
    pub(super) fn on_kill(&mut self, now: Timestamp, kill: &allot::Kill, step: &mut AgentStep) {
        let (Ok(framework), Ok(id)) = (
            FrameworkId::try_from(&kill.framework_id),
            TaskId::try_from(&kill.task_id),
        ) else {
            return;
        };
        let reports_killing = self.reports_killing(&framework);
        let Some(task) = self.tasks.get_mut(&(framework.clone(), id.clone())) else {
            // The master answers frameworks about tasks that it does not find here.
            step.then.push(AgentEffect::Warn(format!(
                "the master asked to kill task {id} of framework {framework}, which is not on \
                 this agent"
            )));
            return;
        };
        let grace = task::grace(kill.kill_policy.as_ref())
            .or_else(|| task.kill_policy_grace())
            .unwrap_or(self.settings.kill_grace);
        let request = TaskKillRequest {
            grace,
            reason: task::TaskKillReason::Requested,
            reports_killing,
        };
        task.kill(now, &request, &mut self.random, &mut step.then);
        let key = (framework, id);
        self.kill_hosted(now, &key, kill.kill_policy, step);
        self.advance_task(now, &key, step);
    }

    /// Whether the framework has the capability to receive `TASK_KILLING`.
    pub(super) fn reports_killing(&self, framework: &FrameworkId) -> bool {
        use mesos::framework_info::capability::Type;
        self.frameworks
            .get(framework)
            .is_some_and(|framework_state| framework_state.has_capability(Type::TaskKillingState))
    }

    /// Handles the end of a container. Unless its task is restarted or relaunched, this frees the
    /// task's resources and queues its terminal update.
    ///
    /// Nested containers and executors have their own handlers.
    pub(super) fn on_ended(
        &mut self,
        now: Timestamp,
        container: ContainerId,
        (outcome, summary): (ContainerOutcome, allot::SandboxSummary),
        step: &mut AgentStep,
    ) {
        self.meter_exit(&container, &outcome);
        if self.on_nested_ended(&container, &outcome, step) {
            return;
        }
        if self.restart_later(now, &container, &outcome, step) {
            return;
        }
        if outcome == ContainerOutcome::NeverStarted && self.relaunch(now, &container, step) {
            return;
        }
        if let Some(key) = self.executor_containers.get(&container).cloned() {
            self.kill_nested_in(&container, step);
            step.then.push(AgentEffect::Release(container));
            return self.on_executor_ended(now, &key, outcome, step);
        }
        let Some(key) = self.containers.remove(&container) else {
            return;
        };
        self.kill_nested_in(&container, step);
        self.kill_step_containers(&container, step);
        step.then.push(AgentEffect::Release(container.clone()));
        let lost_state = self.lost_task_state(&key.0, mesos::TaskState::TaskGone);
        if (summary.files.iter())
            .any(|it| [MANIFEST_FILE, RESULTS_FILE].contains(&it.name.as_str()))
        {
            (self.unclaimed_results).insert(container.clone(), now + self.settings.gc_delay);
        }
        let mut group_state = None;
        let (mut is_command_task, mut verdict, mut is_step) = (true, None, false);
        if let Some(task) = self.tasks.get_mut(&key) {
            // Only a failure to start is of interest to anyone.
            is_step = task.enclosing().is_some()
                && !matches!(outcome, ContainerOutcome::NotStarted { .. });
            self.free.add(&task.resources().unshared());
            let may_blame_gpu = Self::may_blame_gpu(task, &outcome);
            let state = task.on_ended(now, lost_state, (outcome, summary), &mut self.random);
            verdict = Some((state, may_blame_gpu));
            is_command_task = matches!(task.host(), TaskHost::CommandExecutor);
            if !task.is_standalone() {
                self.counts.add(state);
                self.counts.executors_terminated += u64::from(is_command_task);
            }
            group_state = (!is_command_task).then_some(state);
        }
        if let Some(verdict) = verdict {
            self.on_gpu_task_ended(now, &key, verdict, step);
        }
        if let Some(agent) = self.agent.clone().filter(|_| is_command_task) {
            let (framework, task) = key.clone();
            let sandbox = SandboxId {
                framework,
                owner: SandboxOwner::Task(task),
                container,
            };
            let at = now + self.settings.gc_delay;
            self.sandbox_deletions.insert((at, sandbox), agent);
        }
        if let Some(state) = group_state {
            self.on_group_task_terminated(now, &key, state, step);
        }
        match is_step {
            true => self.forget_standalone(now, &key, step),
            false => self.advance_task(now, &key, step),
        }
    }

    /// Handles a framework's acknowledgement of a status update, so that the next one can be sent.
    pub(super) fn on_acknowledge(
        &mut self,
        now: Timestamp,
        acknowledge: &allot::Acknowledge,
        step: &mut AgentStep,
    ) {
        let (Ok(framework), Ok(id)) = (
            FrameworkId::try_from(&acknowledge.framework_id),
            TaskId::try_from(&acknowledge.task_id),
        ) else {
            return;
        };
        let key = (framework, id);
        let Some(task) = self.tasks.get_mut(&key) else {
            return;
        };
        let is_accepted = task.on_acknowledged(&acknowledge.uuid);
        if task.is_completed() {
            self.unclaimed_results.remove(task.container());
        } else if is_accepted {
            step.persist
                .push(Record::Acknowledged(allot::TaskAcknowledged {
                    framework_id: (&key.0).into(),
                    task_id: (&key.1).into(),
                    uuid: acknowledge.uuid.clone(),
                }));
        }
        self.advance_task(now, &key, step);
    }

    /// Kills a framework's tasks without sending further updates, and shuts down its custom
    /// executors.
    pub(super) fn on_shutdown_framework(
        &mut self,
        now: Timestamp,
        shutdown: &allot::ShutdownFramework,
        step: &mut AgentStep,
    ) {
        let Ok(framework) = &FrameworkId::try_from(&shutdown.framework_id) else {
            return;
        };
        let keys: Vec<AgentTaskKey> = self.tasks.keys().cloned().collect();
        for key in keys.iter().filter(|key| key.0 == *framework) {
            if let Some(task) = self.tasks.get_mut(key) {
                task.forget(&mut step.then);
            }
            self.advance_task(now, key, step);
        }
        let executors: Vec<AgentExecutorKey> = self.executors.keys().cloned().collect();
        for key in executors.iter().filter(|key| key.0 == *framework) {
            if matches!(
                self.executors.get(key).map(|e| &e.kind),
                Some(AgentExecutorKind::Custom(_))
            ) {
                self.shut_down_executor(now, key, None, step);
            }
        }
    }

    /// Runs a changed task's due work and updates its deadline. Drops the task once it has
    /// terminated and has no pending updates.
    pub(super) fn advance_task(
        &mut self,
        now: Timestamp,
        key: &AgentTaskKey,
        step: &mut AgentStep,
    ) {
        let session = self.session.registered_session();
        let reports_killing = self.reports_killing(&key.0);
        let Some(task) = self.tasks.get_mut(key) else {
            return;
        };
        self.changed_groups.extend(task.supervised_group());
        let session = session.filter(|_| !task.is_standalone());
        if let Some(at) = task.indexed_deadline.take() {
            self.deadlines.remove(&(at, key.clone()));
        }
        task.run_due_work(
            now,
            session,
            &mut self.random,
            self.settings.kill_grace,
            reports_killing,
            &mut step.then,
        );
        if !task.is_standalone() {
            self.counts.add_updates(task.take_uncounted());
        }
        if task.is_ended() {
            self.metering.close_task(now, key);
        }
        let changed = task.take_changed() && !task.is_untouched();
        if task.is_completed() {
            step.persist.push(Record::Over(allot::TaskOver {
                framework_id: (&key.0).into(),
                task_id: (&key.1).into(),
            }));
            if let Some(task) = self.tasks.remove(key) {
                self.record_completed_task(&task);
            }
            self.release_framework(&key.0);
            return;
        }
        if changed {
            step.persist.push(Record::Progress(task.progress()));
        }
        if let Some(at) = task.next_deadline(session.is_some()) {
            task.indexed_deadline = Some(at);
            self.deadlines.insert((at, key.clone()));
        }
    }

    pub(super) fn advance_all_tasks(&mut self, now: Timestamp, step: &mut AgentStep) {
        let keys: Vec<AgentTaskKey> = self.tasks.keys().cloned().collect();
        for key in keys {
            self.advance_task(now, &key, step);
        }
    }
}
