//! The core for released inputs and effects.

use std::net::IpAddr;

use allotment_types::{Effects, ExecutorId, FrameworkId, TaskId, Timestamp};

use super::io::{AgentEffect, AgentInput};
use super::twin::convert;
use crate::internal::core::{
    self as current, AgentCoreSettings, AgentListing, AgentOverview, AttachableTask, Checkpoint,
    ContainerId, ContainerLaunch, CpuTarget, Departure, ExecCommand, ExecError, ListedContainer,
    NestedId, NestedView, Record, ResourcesShrunkError, TokenlessExecutor, UsagePoint,
};

type AgentStep = Effects<Record, AgentEffect>;

/// The whole state of one agent.
#[derive(Debug)]
pub struct AgentCore(current::AgentCore);

fn released(Effects { persist, then }: Effects<Record, current::AgentEffect>) -> AgentStep {
    let then = convert(then);
    Effects { persist, then }
}

impl AgentCore {
    /// Creates an agent from the checkpoint of its earlier run.
    ///
    /// # Errors
    /// The agent now has fewer resources than its recovered state needs.
    pub fn recover(
        settings: AgentCoreSettings,
        checkpoint: Checkpoint,
        seed: u64,
        now: Timestamp,
    ) -> Result<(Self, AgentStep), ResourcesShrunkError> {
        let (core, step) = current::AgentCore::recover(settings, checkpoint, seed, now)?;
        Ok((Self(core), released(step)))
    }

    /// Handles one input.
    pub fn step(&mut self, now: Timestamp, input: AgentInput) -> AgentStep {
        released(self.0.step(now, convert(input)))
    }

    /// Why this agent stops, if it decided that itself.
    pub fn departure(&self) -> Option<&Departure> {
        self.0.departure()
    }

    /// Whether its work directory is deleted when it exits.
    pub const fn is_ephemeral(&self) -> bool {
        self.0.is_ephemeral()
    }

    /// Plans the launch of `command` in the container of a task.
    pub fn plan_exec(
        &self,
        framework: &FrameworkId,
        task: &TaskId,
        command: ExecCommand,
    ) -> Result<ContainerLaunch, ExecError> {
        self.0.plan_exec(framework, task, command)
    }

    /// Plans the launch of `command` in a container.
    pub fn plan_exec_in_container(
        &self,
        container: &ContainerId,
        command: ExecCommand,
    ) -> Result<ContainerLaunch, ExecError> {
        self.0.plan_exec_in_container(container, command)
    }

    /// A task that was started with a terminal, and its container.
    pub fn terminal_of(
        &self,
        framework: &FrameworkId,
        task: &TaskId,
    ) -> Result<AttachableTask, ExecError> {
        self.0.terminal_of(framework, task)
    }

    /// The task with a terminal in the container with these ids, innermost first.
    pub fn terminal_in(&self, ids: &[String]) -> Result<AttachableTask, ExecError> {
        self.0.terminal_in(ids)
    }

    /// The custom executors that have not subscribed with their token.
    pub fn tokenless_executors(&self) -> Vec<TokenlessExecutor> {
        self.0.tokenless_executors()
    }

    /// Whether the HTTP probes of a container's task follow redirects.
    pub fn follows_redirects(&self, container: &ContainerId) -> bool {
        self.0.follows_redirects(container)
    }

    /// The first process of a task's container, and the task's address.
    pub fn probe_target(&self, container: &ContainerId) -> (Option<i32>, Option<IpAddr>) {
        self.0.probe_target(container)
    }

    /// The frameworks, executors and tasks, with the recently completed ones.
    pub fn listing(&self) -> AgentListing {
        self.0.listing()
    }

    /// All containers, each after its parent.
    pub fn listed_containers(&self) -> Vec<ListedContainer> {
        self.0.listed_containers()
    }

    /// The running containers and their first processes, for the edge to sample.
    pub fn metered_containers(&self) -> Vec<(ContainerId, i32)> {
        self.0.metered_containers()
    }

    /// The samples of a running or recently ended task, oldest first.
    pub fn usage_history(&self, framework: &FrameworkId, task: &TaskId) -> &[UsagePoint] {
        self.0.usage_history(framework, task)
    }

    /// The next time at which [`AgentInput::Tick`] has an effect.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.0.next_deadline()
    }

    /// A summary of the agent's state.
    pub fn overview(&self) -> AgentOverview {
        self.0.overview()
    }

    /// Whether a task is running here or is about to start.
    pub fn is_live(&self, framework: &FrameworkId, task: &TaskId) -> bool {
        self.0.is_live(framework, task)
    }

    /// The PID of the init of a task's own container, while it runs.
    pub fn init_of(&self, framework: &FrameworkId, task: &TaskId) -> Option<i32> {
        self.0.init_of(framework, task)
    }

    /// The custom executor of a task, as long as the task is known here.
    pub fn custom_executor_of(&self, framework: &FrameworkId, task: &TaskId) -> Option<ExecutorId> {
        self.0.custom_executor_of(framework, task)
    }

    /// The task of a container that is running or about to start.
    pub fn task_of(&self, container: &ContainerId) -> Option<(FrameworkId, TaskId)> {
        self.0.task_of(container)
    }

    /// The location and state of a nested container.
    pub fn nested(&self, id: &NestedId) -> Option<NestedView> {
        self.0.nested(id)
    }

    /// Plans the launch of `command` in the container with these ids, innermost first.
    pub fn plan_exec_by_ids(
        &self,
        ids: &[String],
        command: ExecCommand,
    ) -> Result<ContainerLaunch, ExecError> {
        self.0.plan_exec_by_ids(ids, command)
    }

    /// The containers to measure for the next [`AgentInput::CpuSampled`].
    pub fn cpu_targets(&self) -> Vec<CpuTarget> {
        self.0.cpu_targets()
    }

    /// Restores the addresses of recovered containers, which the checkpoint does not hold. The first
    /// registration needs them, and may come before the launcher has reported the containers.
    pub fn recover_addresses(&mut self, address_of: impl Fn(&ContainerId) -> Option<IpAddr>) {
        self.0.recover_addresses(address_of)
    }

    /// The checkpoint records of the complete current state.
    pub fn snapshot(&self) -> Vec<Record> {
        self.0.snapshot()
    }

    /// The master's explanation, if this agent stops because it was marked as gone.
    pub fn removal(&self) -> Option<&str> {
        self.0.removal()
    }

    /// The runs of the default executors that have shared volumes.
    pub fn runs_with_shared_volumes(&self) -> Vec<ContainerId> {
        self.0.runs_with_shared_volumes()
    }
}
