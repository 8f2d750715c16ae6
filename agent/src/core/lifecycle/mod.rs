//! Groups whose tasks have a `Lifecycle`: which task starts, restarts or stops next.
//!
//! - `spec`: the validated settings. `probes`: their schedule and thresholds.
//! - `attempt`: a lifecycle's changes to a launch. `join`: seeing another task's processes.
//! - The state of one task is in `task::supervised`.
//!
//! A group has no state of its own. Whenever one of its tasks changes,
//! [`AgentCore::advance_groups`] derives the next steps from the live tasks, so recovery needs no
//! separate path.
//!
//! Each task has a *stage*. INIT and SIDECAR tasks start in order, before the MAIN tasks. Sidecars
//! stop last, in reverse order. An *attempt* is one container of a task that may be restarted.

mod attempt;
mod error;
mod join;
mod probes;
mod spec;

use allotment_proto::allot;
use allotment_proto::allot::lifecycle::Stage;
use allotment_types::{Resources, Timestamp};

pub(super) use attempt::first_attempt;
pub(super) use probes::{LifecycleProber, ProbeEvaluation};
pub use probes::{ProbeProtocol, ProbeRequest};
pub(super) use spec::{HookAction, LifecycleSpec, add_default_lifecycles, lifecycle_of};

use super::executor::AgentExecutorKey;
use super::task::{AgentTask, TaskKillReason};
use super::{
    AgentCore, AgentEffect, AgentStep, AgentTaskKey, ContainerId, ContainerOutcome, Record,
    ShutdownPhase,
};

/// An executor and the number of one of its groups.
pub(super) type GroupKey = (AgentExecutorKey, u64);

impl AgentCore {
    /// Acts on every group in which a task has changed.
    pub(super) fn advance_groups(&mut self, now: Timestamp, step: &mut AgentStep) {
        // An action that changes a task adds its group to `changed_groups` again.
        while let Some(group) = self.changed_groups.pop_first() {
            let members = self.group_members(&group);
            if self.end_idle_tasks(now, &members, step) {
                continue;
            }
            self.stop_in_order(now, &members, step);
            self.share_address(&members);
            self.start_in_order(now, &members, step);
            // A terminated task may kill the others, which should not report twice.
            if self.changed_groups.contains(&group) {
                continue;
            }
            for key in &members {
                let reports_killing = self.reports_killing(&key.0);
                if let Some(task) = self.tasks.get_mut(key)
                    && task.report(now, reports_killing, &mut self.random)
                {
                    self.advance_task(now, key, step);
                }
            }
        }
    }

    /// The live tasks of a group, in the order of its launch.
    fn group_members(&self, group: &GroupKey) -> Vec<AgentTaskKey> {
        let executor = self.executors.get(&group.0);
        let ids = executor.into_iter().flat_map(|executor| &executor.tasks);
        let mut members: Vec<(u32, AgentTaskKey)> = ids
            .filter_map(|id| {
                let key = (group.0.0.clone(), id.clone());
                let (number, position) = self.tasks.get(&key)?.group_position()?;
                (number == group.1).then_some((position, key))
            })
            .collect();
        members.sort();
        members.into_iter().map(|(_, key)| key).collect()
    }

    fn tasks_by_keys<'a>(
        &'a self,
        keys: &'a [AgentTaskKey],
    ) -> impl DoubleEndedIterator<Item = (&'a AgentTaskKey, &'a AgentTask)> {
        keys.iter()
            .filter_map(|key| Some((key, self.tasks.get(key)?)))
    }

    /// Ends the tasks that have no container and will get none. Returns whether there were any.
    fn end_idle_tasks(
        &mut self,
        now: Timestamp,
        members: &[AgentTaskKey],
        step: &mut AgentStep,
    ) -> bool {
        let ended: Vec<(ContainerId, ContainerOutcome)> = self
            .tasks_by_keys(members)
            .filter_map(|(_, task)| Some((task.container().clone(), task.idle_outcome()?)))
            .collect();
        let is_any = !ended.is_empty();
        for (container, outcome) in ended {
            let sandbox = allot::SandboxSummary::default();
            self.on_ended(now, container, (outcome, sandbox), step);
        }
        is_any
    }

    /// Stops the tasks that outlive the MAIN tasks, and signals each stopping task whose turn has
    /// come.
    fn stop_in_order(&mut self, now: Timestamp, members: &[AgentTaskKey], step: &mut AgentStep) {
        let has_stage = |stage| {
            self.tasks_by_keys(members)
                .any(|(_, task)| task.stage() == stage)
        };
        let (has_main, has_init) = (has_stage(Stage::Main), has_stage(Stage::Init));
        if !has_main {
            let rest = self
                .tasks_by_keys(members)
                .filter(|(_, task)| !task.is_terminating());
            let rest: Vec<AgentTaskKey> = rest.map(|(key, _)| key.clone()).collect();
            self.kill_each(now, &rest, TaskKillReason::MainTasksEnded, step);
        }
        let last_sidecar = self
            .tasks_by_keys(members)
            .rfind(|(_, task)| task.stage() == Stage::Sidecar)
            .map(|(key, _)| key.clone())
            .filter(|_| !has_main && !has_init);
        for key in members {
            let is_next_sidecar = last_sidecar.as_ref() == Some(key);
            if let Some(task) = self.tasks.get_mut(key)
                && task.signal_if_due(now, is_next_sidecar, &mut step.then)
            {
                self.advance_task(now, key, step);
            }
        }
    }

    /// Gives the address of the group's network to the tasks that will join it.
    fn share_address(&mut self, members: &[AgentTaskKey]) {
        let group_address = self
            .tasks_by_keys(members)
            .find_map(|(_, task)| task.group_address());
        let Some(address) = group_address else {
            return;
        };
        for key in members {
            if let Some(task) = self.tasks.get_mut(key) {
                task.learn_group_address(address);
            }
        }
    }

    /// Starts the tasks that are due: restarts, then INIT and SIDECAR tasks in order, and the MAIN
    /// tasks once no task blocks them.
    fn start_in_order(&mut self, now: Timestamp, members: &[AgentTaskKey], step: &mut AgentStep) {
        let (mut due, mut mains, mut is_blocked) = (Vec::new(), Vec::new(), false);
        for (key, task) in self.tasks_by_keys(members) {
            let is_due = task.is_due_to_restart() || task.is_waiting();
            match task.stage() {
                _ if is_due && task.is_blocked() => {}
                _ if task.is_due_to_restart() => due.push(key.clone()),
                _ if !task.is_waiting() => {}
                Stage::Main => mains.push(key.clone()),
                Stage::Init | Stage::Sidecar if !is_blocked => due.push(key.clone()),
                Stage::Init | Stage::Sidecar => {}
            }
            is_blocked |= task.blocks_later_tasks();
        }
        if !is_blocked {
            due.extend(mains);
        }
        if due.is_empty()
            || self.shutdown_phase != ShutdownPhase::Running
            || self.is_any_recovering(members)
        {
            return;
        }
        for key in due {
            self.start_attempt(now, &key, step);
        }
    }

    /// Whether a member's container has not been reported since the agent restarted. A new
    /// container must wait for that, because the shared namespaces are recovered through the
    /// running ones.
    fn is_any_recovering(&self, members: &[AgentTaskKey]) -> bool {
        self.tasks_by_keys(members)
            .any(|(_, task)| task.is_recovering())
    }

    /// Starts the next container of a task with a lifecycle.
    fn start_attempt(&mut self, now: Timestamp, key: &AgentTaskKey, step: &mut AgentStep) {
        if let Some(task) = self.tasks.get_mut(key)
            && task.apply_next_run()
        {
            // The first record resets the progress.
            step.persist.push(Record::Task(task.checkpoint()));
            step.persist.push(Record::Progress(task.progress()));
        }
        let Some(task) = self.tasks.get(key) else {
            return;
        };
        let planned = self.replan_member(key, task, task.sandbox_container());
        let borrowed = task
            .resources()
            .is_empty()
            .then(|| self.borrowable_resources(key));
        let Some(task) = self.tasks.get_mut(key) else {
            return;
        };
        self.containers.remove(task.container());
        task.begin_attempt(&mut self.random);
        let container = task.container().clone();
        self.containers.insert(container.clone(), key.clone());
        match planned {
            Ok(mut launch) => {
                task.adapt_launch(&mut launch);
                if let Some(borrowed) = borrowed {
                    attempt::borrow_resources(&mut launch, &borrowed);
                }
                step.then.push(AgentEffect::Start(Box::new(launch)));
                self.advance_task(now, key, step);
            }
            // The agent's settings have changed since the group was accepted.
            Err(rejection) => {
                let outcome = ContainerOutcome::NotStarted {
                    step: allot::LaunchStep::Other,
                    message: rejection.message,
                };
                self.on_ended(now, container, (outcome, Default::default()), step);
            }
        }
    }

    /// The resources of a task's executor and of the MAIN tasks of its group.
    fn borrowable_resources(&self, key: &AgentTaskKey) -> Resources {
        let Some(group) = self.tasks.get(key).and_then(AgentTask::supervised_group) else {
            return Resources::EMPTY;
        };
        let executor_resources = self.executors.get(&group.0).map(|e| e.resources.clone());
        let members = self.group_members(&group);
        let mains = self
            .tasks_by_keys(&members)
            .filter(|(_, task)| task.stage() == Stage::Main);
        mains.fold(executor_resources.unwrap_or_default(), |sum, (_, task)| {
            sum.plus(task.resources())
        })
    }

    /// Handles the termination of a container. Returns whether its task will be restarted in
    /// another.
    pub(super) fn restart_later(
        &mut self,
        now: Timestamp,
        container: &ContainerId,
        outcome: &ContainerOutcome,
        step: &mut AgentStep,
    ) -> bool {
        let Some(key) = self.containers.get(container).cloned() else {
            return false;
        };
        let task = self.tasks.get_mut(&key);
        if !task.is_some_and(|task| task.end_attempt(now, outcome)) {
            return false;
        }
        self.metering.restart_task(now, &key);
        self.kill_nested_in(container, step);
        step.then.push(AgentEffect::Release(container.clone()));
        self.advance_task(now, &key, step);
        true
    }

    /// Releases a group's network after one of its tasks has ended, unless another task of the
    /// executor could still start a container.
    pub(super) fn release_network(&self, key: &AgentTaskKey, step: &mut AgentStep) {
        let group = self.tasks.get(key).and_then(AgentTask::supervised_group);
        let Some(executor) = group.and_then(|group| self.executors.get(&group.0)) else {
            return;
        };
        let is_needed = executor.tasks.iter().any(|id| {
            let other = self.tasks.get(&(key.0.clone(), id.clone()));
            other.is_some_and(|other| other.has_lifecycle() && !other.is_ended())
        });
        if !is_needed {
            let run = executor.container.clone();
            step.then.push(AgentEffect::ReleaseNetwork(run));
        }
    }

    pub(super) fn on_exit_message(&mut self, container: &ContainerId, message: String) {
        let key = self.containers.get(container);
        if let Some(task) = key.and_then(|key| self.tasks.get_mut(key)) {
            task.set_exit_message(message);
        }
    }

    pub(super) fn on_image_resolved(&mut self, container: &ContainerId, image_id: String) {
        let key = self.containers.get(container);
        if let Some(task) = key.and_then(|key| self.tasks.get_mut(key)) {
            task.set_image_id(image_id);
        }
    }

    /// The first process of a task's container, and the task's address.
    pub fn probe_target(&self, container: &ContainerId) -> (Option<i32>, Option<std::net::IpAddr>) {
        let key = self.containers.get(container);
        let task = key.and_then(|key| self.tasks.get(key));
        task.map_or((None, None), |task| (task.pid(), task.address()))
    }
}
