//! The assignment of an agent's GPUs to tasks.
//!
//! Resources only count GPUs. A task gets their numbers in the variables that NVIDIA's libraries
//! read. The GPUs of other tasks are read from their descriptions, which are checkpointed anyway.

use std::collections::BTreeSet;

use allotment_proto::mesos;
use allotment_types::ResourceName;

use super::{AgentCore, ContainerLaunch, SandboxOwner};

/// The GPUs that CUDA uses, by their position among the devices that a task can open.
pub(crate) const CUDA_DEVICES: &str = "CUDA_VISIBLE_DEVICES";

/// The variables that hold the GPU numbers. The first is read to find the GPUs of other tasks.
pub(crate) const VARIABLES: [&str; 2] = [CUDA_DEVICES, "NVIDIA_VISIBLE_DEVICES"];

/// The GPUs that a container can use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum AssignedGpus {
    /// These, by their numbers on the agent.
    Numbers(Vec<usize>),
    /// A custom executor distributes GPUs among its tasks itself.
    All,
}

impl ContainerLaunch {
    /// The GPUs that were assigned to it; `None` if it holds none, regardless of its variables.
    pub(crate) fn gpus(&self) -> Option<AssignedGpus> {
        if self.nested.is_some() || self.resources.scalar(&ResourceName::GPUS).is_zero() {
            return None;
        }
        if matches!(self.sandbox.owner, SandboxOwner::Executor(_)) {
            return Some(AssignedGpus::All);
        }
        let (_, text) = (self.environment.iter()).rfind(|(name, _)| name == CUDA_DEVICES)?;
        Some(AssignedGpus::Numbers(parse_gpu_numbers(text).collect()))
    }
}

fn parse_gpu_numbers(text: &str) -> impl Iterator<Item = usize> + '_ {
    text.split(',').filter_map(|number| number.parse().ok())
}

fn n_requested(info: &mesos::TaskInfo) -> usize {
    let gpus = info
        .resources
        .iter()
        .filter(|r| r.name == ResourceName::GPUS.as_str());
    let amounts = gpus.filter_map(|resource| resource.scalar.as_ref());
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "whole and few, which was checked"
    )]
    amounts.map(|scalar| scalar.value as usize).sum()
}

fn assigned_numbers(info: &mesos::TaskInfo) -> impl Iterator<Item = usize> + '_ {
    let command = info.command.as_ref().filter(|_| n_requested(info) > 0);
    let variables = command.and_then(|command| command.environment.as_ref());
    let mut variables = variables
        .into_iter()
        .flat_map(|environment| &environment.variables)
        .rev();
    let variable = variables.find(|variable| variable.name == CUDA_DEVICES);
    parse_gpu_numbers(
        variable
            .and_then(|v| v.value.as_deref())
            .unwrap_or_default(),
    )
}

impl AgentCore {
    /// Assigns each task that requests GPUs the lowest numbers that no other task has.
    pub(super) fn assign_gpus<'a>(&self, tasks: impl Iterator<Item = &'a mut mesos::TaskInfo>) {
        let mut tasks = tasks.filter(|info| n_requested(info) > 0).peekable();
        if tasks.peek().is_none() {
            return;
        }
        let live = self.tasks.values().filter(|task| !task.is_completed());
        let in_use: BTreeSet<usize> = live
            .flat_map(|task| assigned_numbers(task.info()))
            .collect();
        let mut free = (0..).filter(|number| !in_use.contains(number));
        for info in tasks {
            let numbers = free.by_ref().take(n_requested(info));
            let numbers: Vec<String> = numbers.map(|number| number.to_string()).collect();
            let Some(command) = &mut info.command else {
                continue;
            };
            let environment = command.environment.get_or_insert_default();
            for name in VARIABLES {
                environment
                    .variables
                    .retain(|variable| variable.name != name);
                environment.variables.push(mesos::environment::Variable {
                    name: name.to_owned(),
                    value: Some(numbers.join(",")),
                    ..Default::default()
                });
            }
        }
    }
}
