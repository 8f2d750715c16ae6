//! The assignment of an agent's GPUs to tasks.
//!
//! Resources only count GPUs, and the master's label says which fractions share one. A task gets their numbers in the variables that NVIDIA's libraries
//! read. The GPUs of other tasks are read from their descriptions, which are checkpointed anyway.

use std::collections::{BTreeMap, BTreeSet};

use allotment_containerizer::spec::gpus::{CUDA_DEVICES, VARIABLES, parse_gpu_numbers};
use allotment_proto::gpus::shared_device;
use allotment_proto::internal::allot::AgentFeature;
use allotment_proto::mesos;
use allotment_types::gpus::is_fraction;
use allotment_types::{Fixed, ResourceName};

use super::AgentCore;

/// The variable with a task's fraction of its GPU, such as `0.25`.
const SHARE: &str = "ALLOT_GPU_SHARE";

fn requested(info: &mesos::TaskInfo) -> Fixed {
    let gpus = info
        .resources
        .iter()
        .filter(|r| r.name == ResourceName::GPUS.as_str());
    let amounts = gpus.filter_map(|resource| Fixed::from_f64(resource.scalar.as_ref()?.value).ok());
    amounts.fold(Fixed::ZERO, Fixed::saturating_add)
}

/// The number of devices that a task uses.
fn n_requested(info: &mesos::TaskInfo) -> usize {
    usize::try_from(requested(info).thousandths().div_ceil(1000)).unwrap_or(usize::MAX)
}

/// The master's number for the device of a fraction.
pub(super) fn sharing_key(info: &mesos::TaskInfo) -> Option<u32> {
    shared_device(info).filter(|_| is_fraction(requested(info)))
}

pub(super) fn assigned_numbers(info: &mesos::TaskInfo) -> impl Iterator<Item = usize> + '_ {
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
    /// The numbers of the GPU features for `AgentInfo.features`.
    pub(super) fn gpu_features(&self) -> Vec<i32> {
        let between_teams = self
            .settings
            .shares_gpus_between_teams
            .then_some(AgentFeature::GpuSharesBetweenTeams);
        let has_gpus = !self
            .settings
            .resources
            .scalar(&ResourceName::GPUS)
            .is_zero();
        let all = std::iter::once(AgentFeature::GpuShares).chain(between_teams);
        all.filter(|_| has_gpus).map(i32::from).collect()
    }

    /// Assigns each task that requests GPUs the lowest free numbers, and last those on which tasks have
    /// failed. A fraction joins the tasks with which the master has put it.
    pub(super) fn assign_gpus<'a>(&self, tasks: impl Iterator<Item = &'a mut mesos::TaskInfo>) {
        let mut tasks = tasks.filter(|info| n_requested(info) > 0).peekable();
        if tasks.peek().is_none() {
            return;
        }
        let live = self.framework_tasks().filter(|task| !task.is_ended());
        let live = live.map(|task| task.info());
        let in_use: BTreeSet<usize> = live.clone().flat_map(assigned_numbers).collect();
        let shared: BTreeMap<u32, usize> = live
            .filter_map(|info| sharing_key(info).zip(assigned_numbers(info).next()))
            .collect();
        let health = &self.gpu_health;
        let mut numbers = Vec::from_iter(0..self.n_gpus());
        numbers.sort_by_key(|number| (health.is_withdrawn(*number), health.n_failures(*number)));
        let mut free = numbers
            .into_iter()
            .filter(|number| !in_use.contains(number));
        for info in tasks {
            let numbers: Vec<String> = match sharing_key(info).and_then(|key| shared.get(&key)) {
                Some(number) => vec![number.to_string()],
                None => {
                    let own = BTreeSet::from_iter(free.by_ref().take(n_requested(info)));
                    own.iter().map(usize::to_string).collect()
                }
            };
            let amount = requested(info);
            let share = is_fraction(amount).then(|| (SHARE, amount.to_string()));
            let Some(command) = &mut info.command else {
                continue;
            };
            let environment = command.environment.get_or_insert_default();
            for (name, value) in VARIABLES
                .map(|name| (name, numbers.join(",")))
                .into_iter()
                .chain(share)
            {
                environment
                    .variables
                    .retain(|variable| variable.name != name);
                environment.variables.push(mesos::environment::Variable {
                    name: name.to_owned(),
                    value: Some(value),
                    ..Default::default()
                });
            }
        }
    }
}
