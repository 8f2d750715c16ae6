//! Which of a step's GPUs each of its tasks sees: `--gpu-bind`, and the options that imply it.

use allotment_batch::internal::job_options::slurm::NodeLaunch;

use crate::args::Options;
use crate::node::ledger::StepPlan;
use crate::{SlurmError, values};

const SYNTAX: &str = "none, closest, single:N, per_task:N, map_gpu:LIST or mask_gpu:LIST";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum GpuBinding {
    All,
    /// This many tasks in a row share one GPU.
    Single(u32),
    PerTask(u32),
    /// The GPUs of each task as bits, and how many tasks in a row have them. The list repeats.
    Masks(Vec<(u64, u32)>),
}

/// A task would get a GPU that its step does not have. Slurm gives it the first one instead, which
/// another task is using.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "--gpu-bind names a GPU for task {rank} that is not among the {count} of its step on {host}"
)]
pub(super) struct UnboundTask {
    rank: u32,
    count: usize,
    host: String,
}

fn number(text: &str) -> Option<u64> {
    match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16).ok(),
        None => text.parse().ok(),
    }
}

impl GpuBinding {
    fn parse(text: &str) -> Option<Self> {
        let text = text.strip_prefix("verbose,").unwrap_or(text);
        let (kind, rest) = text.split_once(':').unwrap_or((text, ""));
        let masks = |mask: fn(&str) -> Option<u64>| {
            let items = rest.split(',').map(|item| {
                let (item, count) = item.split_once('*').unwrap_or((item, "1"));
                Some((mask(item).filter(|it| *it > 0)?, values::count(count)?))
            });
            items.collect::<Option<_>>().map(Self::Masks)
        };
        match kind {
            // Agents report no topology, so all GPUs are equally close.
            "none" | "closest" | "verbose" if rest.is_empty() => Some(Self::All),
            "single" => values::count(rest).map(Self::Single),
            "per_task" => values::count(rest).map(Self::PerTask),
            "map_gpu" => masks(|item| 1_u64.checked_shl(u32::try_from(number(item)?).ok()?)),
            "mask_gpu" => masks(|item| u64::from_str_radix(item.trim_start_matches("0x"), 16).ok()),
            _ => None,
        }
    }

    /// The binding that a command's own options ask for.
    pub(crate) fn read(options: &Options) -> Result<Option<Self>, SlurmError> {
        let by_tasks = options.count("ntasks-per-gpu")?.map(Self::Single);
        Ok(options.value("gpu-bind", SYNTAX, Self::parse)?.or(by_tasks))
    }

    /// The binding of a step, which inherits that of its job.
    pub(super) fn of_step(
        options: &Options,
        launch: &NodeLaunch,
        plan: &StepPlan,
    ) -> Result<Self, SlurmError> {
        let label = |name| launch.job.labels.get(name);
        let inherited = label("gpu-bind").and_then(|it| Self::parse(it));
        let by_tasks = || values::count(label("ntasks-per-gpu")?).map(Self::Single);
        let binding = Self::read(options)?
            .or(inherited)
            .or_else(|| plan.gpus_per_task.map(Self::PerTask));
        Ok(binding.or_else(by_tasks).unwrap_or(Self::All))
    }

    /// The GPUs of a node's task `local_id`, among those of its step there.
    fn select(&self, gpus: &[u32], local_id: usize) -> Option<Vec<u32>> {
        match self {
            _ if gpus.is_empty() => Some(Vec::new()),
            Self::All => Some(gpus.to_vec()),
            Self::Single(tasks) => Some(vec![gpus[local_id / *tasks as usize % gpus.len()]]),
            Self::PerTask(each) => {
                let own = gpus.chunks_exact(*each as usize).nth(local_id);
                own.map(<[u32]>::to_vec)
            }
            Self::Masks(masks) => {
                let all = masks
                    .iter()
                    .flat_map(|(mask, n)| std::iter::repeat_n(*mask, *n as usize));
                let mask = all.cycle().nth(local_id)?;
                let bits = (0..u64::BITS as usize).filter(|bit| mask >> bit & 1 == 1);
                bits.map(|bit| gpus.get(bit).copied()).collect()
            }
        }
    }

    /// The GPUs of each task on each node of a step, by their positions among the node's.
    pub(super) fn assign(
        &self,
        launch: &NodeLaunch,
        plan: &StepPlan,
    ) -> Result<Vec<Vec<Vec<u32>>>, UnboundTask> {
        let nodes = plan.nodes.iter().map(|part| {
            let node = &launch.nodes[part.node];
            let gpus = match part.gpus.is_empty() && !plan.has_no_gpus {
                true => (0..node.gpus).collect(),
                false => part.gpus.clone(),
            };
            let tasks = part.ranks.iter().enumerate().map(|(local_id, rank)| {
                self.select(&gpus, local_id).ok_or_else(|| UnboundTask {
                    rank: *rank,
                    count: gpus.len(),
                    host: node.name.clone(),
                })
            });
            tasks.collect::<Result<Vec<_>, _>>()
        });
        nodes.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binding_selects_among_the_gpus_of_its_step() {
        let select = |text, local_id| GpuBinding::parse(text)?.select(&[4, 5, 6], local_id);
        assert_eq!(select("single:2", 7), Some(vec![4]));
        assert_eq!(select("verbose,map_gpu:2*2,0x1", 5), Some(vec![5]));
        assert_eq!(select("mask_gpu:1,6", 1), Some(vec![5, 6]));
        for (text, local_id) in [("per_task:2", 1), ("map_gpu:3", 0), ("mask_gpu:9", 0)] {
            assert_eq!(select(text, local_id), None, "{text}");
        }
        for text in [
            "",
            "single",
            "single:0",
            "map_gpu:",
            "map_gpu:64",
            "mask_gpu:0",
            "none:1",
        ] {
            assert_eq!(GpuBinding::parse(text), None, "{text}");
        }
    }
}
