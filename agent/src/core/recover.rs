//! Recovers an agent's state from an earlier run.
//!
//! Every unfinished task is recovered. For each container, the containerizer later reports that it
//! is running, that it exited and how, that it never started, or that it is lost. Until then the
//! agent keeps reporting the task's last known state.

use std::net::IpAddr;

use allotment_proto::allot;
use allotment_proto::mesos::TaskState;
use allotment_proto::mesos::task_status::Reason;
use allotment_types::{Resources, Shortfall, Timestamp};

use super::checkpoint::{Checkpoint, CheckpointParts, SavedExecutor, agent_record};
use super::executor::{AgentExecutor, AgentExecutorKey, AgentExecutorKind, CustomExecutorPhase};
use super::launch;
use super::sandbox::{ContainerId, SandboxId, SandboxOwner};
use super::task::{AgentTask, TaskHost, TaskVerdict};
use super::{
    AgentCore, AgentCoreSettings, AgentEffect, AgentFramework, AgentStep, AgentTaskKey,
    ContainerOutcome, Record, ShutdownPhase,
};

/// Recovery is impossible because the agent's resources have shrunk below what is in use.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{holders} on this agent hold {held}, but its settings offer {offered} ({}); offer at least \
     what they hold, or remove them first: {remedy}",
    join_shortfalls(shortfalls)
)]
pub struct ResourcesShrunkError {
    /// The holders of the missing resources.
    pub holders: &'static str,
    /// How to release the resources.
    pub remedy: &'static str,
    /// The resources that they hold.
    pub held: Resources,
    /// The resources that the settings offer now.
    pub offered: Resources,
    /// The missing amounts.
    pub shortfalls: Vec<Shortfall>,
}

fn join_shortfalls(shortfalls: &[Shortfall]) -> String {
    let shortfalls: Vec<String> = shortfalls.iter().map(ToString::to_string).collect();
    shortfalls.join(", ")
}

impl AgentCore {
    /// Recovers an agent from `checkpoint`; an empty one gives a new agent. `seed` feeds ids and
    /// jitter, and must differ between runs.
    ///
    /// # Errors
    /// [`ResourcesShrunkError`] if live tasks hold more resources than the agent now has.
    pub fn recover(
        mut settings: AgentCoreSettings,
        checkpoint: Checkpoint,
        seed: u64,
        now: Timestamp,
    ) -> Result<(Self, AgentStep), ResourcesShrunkError> {
        if let Some(saved_total) = checkpoint.resources() {
            match saved_total.reapplied_to(&settings.resources) {
                Ok(total) => settings.resources = total,
                Err(held) => {
                    let offered = settings.resources;
                    return Err(ResourcesShrunkError {
                        holders: "the reservations and volumes",
                        remedy: "start the agent with its former resources and unreserve them",
                        shortfalls: offered.shortfalls(&held),
                        held,
                        offered,
                    });
                }
            }
        }
        if settings.tasks_outlive_agent {
            let held = checkpoint.held().without_revocable_cpus();
            let shortfalls = settings.resources.shortfalls(&held);
            if !shortfalls.is_empty() {
                let offered = settings.resources;
                return Err(ResourcesShrunkError {
                    holders: "the tasks",
                    remedy: "start the agent with its former resources and send it SIGUSR1",
                    held,
                    offered,
                    shortfalls,
                });
            }
        }
        let rebooted = checkpoint.boot_id() != settings.boot_id;
        let mut core = Self::new(settings, checkpoint.agent().cloned(), seed, now);
        let mut step = AgentStep::none();
        step.persist.push(core.agent_record());
        let CheckpointParts {
            frameworks,
            executors,
            tasks,
            nested,
        } = checkpoint.into_parts();
        for (id, info) in frameworks {
            core.frameworks
                .insert(id, AgentFramework { info, n_users: 0 });
        }
        for (key, saved) in executors {
            let resources = saved.resources();
            let resources = resources.naming_volumes_of(&core.settings.resources);
            core.free.subtract(&resources.unshared());
            let (framework, id) = key.clone();
            let executor = AgentExecutor::recovered(saved, framework, id, resources, rebooted);
            core.executor_containers
                .insert(executor.container.clone(), key.clone());
            core.executors.insert(key.clone(), executor);
            core.retain_framework(&key.0);
        }
        for (key, saved) in tasks {
            let resources = saved.resources();
            let resources = resources.naming_volumes_of(&core.settings.resources);
            core.free.subtract(&resources.unshared());
            let supervised = saved.position.map(|index| (index, saved.progress.clone()));
            let mut task = AgentTask::recovered(saved, resources, rebooted);
            if let Some((position, progress)) = supervised {
                let is_lost = rebooted || !core.settings.tasks_outlive_agent;
                task.recover_lifecycle((position, &progress), is_lost);
            }
            core.recover_task(key, task, &mut step);
        }
        core.recover_nested(nested, &mut step);
        if !core.settings.tasks_outlive_agent {
            core.lose_all(now, &mut step);
        }
        core.recover_executors(now, &mut step);
        core.meter_recovered(now);
        let allowed = core.settings.capacity().revocable_cpus();
        let cause = "the agent restarted with fewer cpus or without --oversubscribe";
        core.evict_unless_within(now, allowed, cause, &mut step);
        core.advance_all_tasks(now, &mut step);
        core.advance_groups(now, &mut step);
        Ok((core, step))
    }

    /// Restores the addresses of recovered containers, which the checkpoint does not hold. The first
    /// registration needs them, and may come before the launcher has reported the containers.
    pub fn recover_addresses(&mut self, address_of: impl Fn(&ContainerId) -> Option<IpAddr>) {
        let tasks = self.tasks.values_mut();
        for task in tasks.filter(|task| task.is_running() || task.is_killing()) {
            task.set_address(address_of(task.container()).or(self.settings.ip));
        }
        for executor in self.executors.values_mut() {
            let address = address_of(&executor.container);
            if let Some(custom) = executor.custom_state_mut() {
                custom.address = address;
            }
        }
    }

    /// Resumes executors with their tasks, and repeats any pending shutdown.
    fn recover_executors(&mut self, now: Timestamp, step: &mut AgentStep) {
        let lost = self.tasks_without_executor();
        for (key, state) in lost {
            if let Some(task) = self.tasks.get_mut(&key) {
                let status = TaskVerdict::new(
                    state,
                    Some(Reason::AgentRestarted),
                    "The agent's checkpoint of its executor was lost".to_owned(),
                );
                self.free.add(&task.resources().unshared());
                task.end_hosted(now, &status, &mut self.random);
            }
        }
        let keys: Vec<AgentExecutorKey> = self.executors.keys().cloned().collect();
        for key in keys {
            let Some(executor) = self.executors.get_mut(&key) else {
                continue;
            };
            let (empty, container) = (executor.tasks.is_empty(), executor.container.clone());
            match &executor.kind {
                // Its last task terminated at the same moment as the agent.
                AgentExecutorKind::Default if empty => {
                    self.forget_executor(now, &key, Some(0), step)
                }
                AgentExecutorKind::Default => {}
                AgentExecutorKind::Custom(custom) => {
                    if let CustomExecutorPhase::ShuttingDown { destroy_at } = custom.phase {
                        step.then.push(match destroy_at {
                            Some(_) => AgentEffect::Terminate(container),
                            None => AgentEffect::Destroy(container),
                        });
                    }
                    self.advance_executor(now, &key, step);
                }
            }
        }
    }

    /// The live tasks whose custom executor's record is lost, each with the state to report.
    fn tasks_without_executor(&self) -> Vec<(AgentTaskKey, TaskState)> {
        let lost = self.tasks.iter().filter(|(key, task)| {
            let TaskHost::CustomExecutor(hosted) = task.host() else {
                return false;
            };
            let executor = (key.0.clone(), hosted.executor.clone());
            !task.is_ended() && !self.executors.contains_key(&executor)
        });
        lost.map(|(key, _)| {
            (
                key.clone(),
                self.lost_task_state(&key.0, TaskState::TaskGone),
            )
        })
        .collect()
    }

    fn recover_task(&mut self, key: AgentTaskKey, mut task: AgentTask, step: &mut AgentStep) {
        task.assume_address(self.settings.ip);
        if !task.is_ended() {
            if !matches!(task.host(), TaskHost::CustomExecutor(_)) {
                self.containers
                    .insert(task.container().clone(), key.clone());
            }
            task.repeat_kill(&mut step.then);
            self.rejoin_executor(&key, &task);
        }
        self.retain_framework(&key.0);
        self.tasks.insert(key, task);
    }

    /// Adds a recovered live task to its executor again.
    fn rejoin_executor(&mut self, key: &AgentTaskKey, task: &AgentTask) {
        let Some(id) = task.executor() else {
            return;
        };
        let executor_key = (key.0.clone(), id.clone());
        if let TaskHost::Group { parent, .. } = task.host()
            && !self.executors.contains_key(&executor_key)
            && let Some(info) = task.info().executor.clone()
        {
            // The executor's record was lost, so rebuild it from the task.
            let saved = SavedExecutor {
                agent: task.agent().clone(),
                info: *info,
                container: parent.clone(),
                token: None,
                progress: None,
            };
            let resources = saved.resources();
            self.free.subtract(&resources.unshared());
            let (framework, id) = executor_key.clone();
            let executor = AgentExecutor::recovered(saved, framework, id, resources, false);
            self.executor_containers
                .insert(parent.clone(), executor_key.clone());
            self.executors.insert(executor_key.clone(), executor);
            self.retain_framework(&key.0);
        }
        let Some(executor) = self.executors.get_mut(&executor_key) else {
            return;
        };
        executor.tasks.insert(key.1.clone());
        let group = match task.host() {
            TaskHost::Group { group, .. } => Some(*group),
            TaskHost::CustomExecutor(hosted) => hosted.group,
            TaskHost::CommandExecutor => None,
        };
        executor.next_group = executor.next_group.max(group.unwrap_or(0));
        if let (TaskHost::CustomExecutor(hosted), Some(custom)) =
            (task.host(), executor.custom_state_mut())
            && !hosted.sent
        {
            custom.queue.push_back(key.1.clone());
        }
    }

    /// Terminates all recovered tasks, on an agent whose tasks do not survive it.
    fn lose_all(&mut self, now: Timestamp, step: &mut AgentStep) {
        step.then.clear();
        self.lose_nested(step);
        let tasks = self.containers.keys().cloned();
        let custom = self.executors.values().filter(|e| e.kind.is_custom());
        let executors = custom.map(|executor| executor.container.clone());
        let containers: Vec<ContainerId> = tasks.chain(executors).collect();
        for container in containers {
            let message = "The agent exited, which killed its tasks".to_owned();
            let outcome = ContainerOutcome::Restarted { message };
            let sandbox_summary = allot::SandboxSummary::default();
            self.on_ended(now, container, (outcome, sandbox_summary), step);
        }
        // All resources are free now, whatever the tasks held of the earlier total.
        self.free = self.settings.capacity();
    }

    /// The checkpoint records of the complete current state.
    pub fn snapshot(&self) -> Vec<Record> {
        let mut records = vec![self.agent_record()];
        for framework in self.frameworks.values() {
            records.push(framework.record());
        }
        for executor in self.executors.values() {
            records.push(Record::Executor(executor.checkpoint()));
            records.extend(executor.progress().map(Record::ExecutorProgress));
        }
        for task in self.tasks.values() {
            records.push(Record::Task(task.checkpoint()));
            if !task.is_untouched() {
                records.push(Record::Progress(task.progress()));
            }
        }
        records.extend(self.nested.snapshot());
        records
    }

    pub(super) fn agent_record(&self) -> Record {
        let (agent, settings) = (self.agent.as_ref(), &self.settings);
        agent_record(agent, &settings.boot_id, &settings.resources)
    }

    /// Launches a task in a new container because its first one never started. Returns false if the
    /// task must not be relaunched.
    pub(super) fn relaunch(
        &mut self,
        now: Timestamp,
        container: &ContainerId,
        step: &mut AgentStep,
    ) -> bool {
        let (Some(key), Some(agent)) =
            (self.containers.get(container).cloned(), self.agent.clone())
        else {
            return false;
        };
        let (Some(task), Some(framework)) = (self.tasks.get_mut(&key), self.frameworks.get(&key.0))
        else {
            return false;
        };
        if !task.may_relaunch() {
            return false;
        }
        let new_container = self.random.container_id();
        let available = task.available_with_own(&self.free);
        let run = task.group_run();
        let planned = launch::plan_launch(
            &self.settings,
            &agent,
            &framework.info,
            (&key.0, &key.1, &new_container),
            task.info(),
            &available,
            run.as_ref(),
        );
        let Ok(mut launch) = planned else {
            return false;
        };
        if launch.network.kind.is_none() {
            launch.set_container_ip(self.settings.ip);
        }
        if run.is_none() {
            let (framework, id) = key.clone();
            let former = SandboxId {
                framework,
                owner: SandboxOwner::Task(id),
                container: container.clone(),
            };
            let at = now + self.settings.gc_delay;
            self.sandbox_deletions
                .insert((at, former), task.agent().clone());
        }
        task.relaunch(&agent, new_container.clone());
        step.persist.push(Record::Task(task.checkpoint()));
        self.containers.remove(container);
        self.containers.insert(new_container, key.clone());
        step.then.push(AgentEffect::Release(container.clone()));
        step.then.push(AgentEffect::Start(Box::new(launch)));
        self.advance_task(now, &key, step);
        true
    }

    /// Whether a sandbox belongs to a container that is running or starting.
    pub(super) fn is_in_use(&self, sandbox: &SandboxId) -> bool {
        self.containers.contains_key(&sandbox.container)
            || self.executor_containers.contains_key(&sandbox.container)
    }

    /// Exits and leaves the tasks running for the next agent process.
    pub(super) fn on_leave(&mut self, now: Timestamp, step: &mut AgentStep) {
        if self.shutdown_phase != ShutdownPhase::Done {
            self.shutdown_phase = ShutdownPhase::Done;
            self.flush_usage(now, step);
            step.then.push(AgentEffect::Stopped);
        }
    }
}

impl AgentFramework {
    pub(super) fn record(&self) -> Record {
        Record::Framework(allot::FrameworkCheckpoint {
            framework: self.info.clone(),
        })
    }
}
