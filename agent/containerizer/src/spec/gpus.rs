//! The GPUs of a container, which its environment names.

use allotment_types::ResourceName;

use super::{ContainerLaunch, SandboxOwner};

/// The GPUs that CUDA uses, by their position among the devices that a task can open.
pub const CUDA_DEVICES: &str = "CUDA_VISIBLE_DEVICES";

/// The variables that hold the GPU numbers. The first is read to find the GPUs of other tasks.
pub const VARIABLES: [&str; 2] = [CUDA_DEVICES, "NVIDIA_VISIBLE_DEVICES"];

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

/// The numbers in the value of one of the [`VARIABLES`].
pub fn parse_gpu_numbers(text: &str) -> impl Iterator<Item = usize> + '_ {
    text.split(',').filter_map(|number| number.parse().ok())
}
