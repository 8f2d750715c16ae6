//! Divides what a job of Slurm's commands asks for among unequal machines.
//!
//! A job gets the fewest nodes that hold it, and the smallest of those. Its tasks and GPUs are spread
//! as evenly as the nodes allow.

use allotment_proto::internal::allot::node_sizing::Memory;
use allotment_proto::internal::allot::{JobParallel, JobSpec, NodeSizing, ProcRun};
use allotment_types::{ResourceName, Resources};
use serde::{Deserialize, Serialize};

use crate::internal::core::NODES_MAX;

/// Slurm's default `MaxTasksPerNode`.
pub const TASKS_PER_NODE_MAX: u32 = 512;
/// The attribute that is true in the requirements of a job whose nodes the queue chooses.
pub const SIZED_AT_START: &str = "SizedAtStart";

/// The memory of each node, in MiB.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemoryRequest {
    /// All that its machine has.
    #[default]
    All,
    /// `--mem`.
    PerNode(u64),
    /// `--mem-per-cpu`.
    PerCpu(u64),
    /// `--mem-per-gpu`.
    PerGpu(u64),
}

/// The options that decide a job's nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeRequest {
    /// The least and the most nodes.
    pub nodes: (u32, u32),
    /// It takes the most nodes that have room, as with `--nodes=MIN-MAX`.
    pub prefers_most: bool,
    /// `--ntasks`.
    pub tasks: Option<u32>,
    /// `--ntasks-per-node`.
    pub tasks_per_node: Option<u32>,
    /// `--ntasks-per-gpu`.
    pub tasks_per_gpu: Option<u32>,
    /// `--cpus-per-task`.
    pub cpus_per_task: Option<u32>,
    /// `--cpus-per-gpu`.
    pub cpus_per_gpu: Option<u32>,
    /// `--mincpus`.
    pub cpus_min: Option<u32>,
    /// `--gpus`.
    pub gpus: Option<u32>,
    /// `--gpus-per-node`.
    pub gpus_per_node: Option<u32>,
    /// `--gpus-per-task`.
    pub gpus_per_task: Option<u32>,
    /// The memory of each node.
    pub memory: MemoryRequest,
    /// `--overcommit`.
    pub overcommits: bool,
    /// `--exclusive`.
    pub is_exclusive: bool,
}

impl From<NodeSizing> for NodeRequest {
    fn from(it: NodeSizing) -> Self {
        Self {
            nodes: (it.nodes_min, it.nodes_max),
            memory: match it.memory {
                None => MemoryRequest::All,
                Some(Memory::MibPerNode(mib)) => MemoryRequest::PerNode(mib),
                Some(Memory::MibPerCpu(mib)) => MemoryRequest::PerCpu(mib),
                Some(Memory::MibPerGpu(mib)) => MemoryRequest::PerGpu(mib),
            },
            prefers_most: it.prefers_most,
            tasks: it.tasks,
            tasks_per_node: it.tasks_per_node,
            tasks_per_gpu: it.tasks_per_gpu,
            cpus_per_task: it.cpus_per_task,
            cpus_per_gpu: it.cpus_per_gpu,
            cpus_min: it.cpus_min,
            gpus: it.gpus,
            gpus_per_node: it.gpus_per_node,
            gpus_per_task: it.gpus_per_task,
            overcommits: it.overcommits,
            is_exclusive: it.is_exclusive,
        }
    }
}

impl From<NodeRequest> for NodeSizing {
    fn from(it: NodeRequest) -> Self {
        Self {
            nodes_min: it.nodes.0,
            nodes_max: it.nodes.1,
            memory: match it.memory {
                MemoryRequest::All => None,
                MemoryRequest::PerNode(mib) => Some(Memory::MibPerNode(mib)),
                MemoryRequest::PerCpu(mib) => Some(Memory::MibPerCpu(mib)),
                MemoryRequest::PerGpu(mib) => Some(Memory::MibPerGpu(mib)),
            },
            prefers_most: it.prefers_most,
            tasks: it.tasks,
            tasks_per_node: it.tasks_per_node,
            tasks_per_gpu: it.tasks_per_gpu,
            cpus_per_task: it.cpus_per_task,
            cpus_per_gpu: it.cpus_per_gpu,
            cpus_min: it.cpus_min,
            gpus: it.gpus,
            gpus_per_node: it.gpus_per_node,
            gpus_per_task: it.gpus_per_task,
            overcommits: it.overcommits,
            is_exclusive: it.is_exclusive,
        }
    }
}

/// Whole amounts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct NodeAmounts {
    /// GPUs.
    pub gpus: u32,
    /// Cores.
    pub cpus: u64,
    /// MiB.
    pub memory: u64,
}

impl NodeAmounts {
    /// These amounts.
    pub const fn new(cpus: u64, memory: u64, gpus: u32) -> Self {
        Self { gpus, cpus, memory }
    }

    /// Whether it has no less of anything.
    pub const fn holds(self, other: Self) -> bool {
        self.cpus >= other.cpus && self.memory >= other.memory && self.gpus >= other.gpus
    }
}

impl From<&Resources> for NodeAmounts {
    fn from(resources: &Resources) -> Self {
        let firm = resources.filter(|_, lot| !lot.is_revocable());
        let gpus = u32::try_from(firm.scalar(&ResourceName::GPUS).whole());
        Self::new(
            firm.cpus().whole(),
            firm.mem().whole(),
            gpus.unwrap_or(u32::MAX),
        )
    }
}

/// A machine that can take one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeMachine {
    /// What the job can get now.
    pub free: NodeAmounts,
    /// What it has when empty.
    pub total: NodeAmounts,
}

impl NodeMachine {
    /// A machine with this much room.
    pub const fn new(free: NodeAmounts, total: NodeAmounts) -> Self {
        Self { free, total }
    }
}

/// One node of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlacedNode {
    /// The index of its machine.
    pub machine: usize,
    /// The number of its tasks.
    pub tasks: u32,
    /// Its resources.
    pub size: NodeAmounts,
}

const TASKS: usize = 0;
const GPUS: usize = 1;

/// A machine with the most [`TASKS`] that it can take, and the most of the [`GPUS`] that are divided.
#[derive(Debug, Clone, Copy)]
struct Candidate {
    machine: usize,
    limits: [u32; 2],
}

/// The largest number from `least` to `most` that fits. Smaller numbers must fit too.
fn largest(least: u32, most: u32, fits: impl Fn(u32) -> bool) -> Option<u32> {
    let (mut low, mut high) = (least, most);
    while low < high {
        match high - (high - low) / 2 {
            middle if fits(middle) => low = middle,
            middle => high = middle - 1,
        }
    }
    (least <= most && fits(low)).then_some(low)
}

/// Divides a total into equal parts, as far as the limits allow. The first parts get the remainder.
pub fn spread(total: u32, limits: &[u32]) -> Vec<u32> {
    let sum = |level: u32| {
        limits
            .iter()
            .map(|it| u64::from(level.min(*it)))
            .sum::<u64>()
    };
    let level = largest(0, total, |level| sum(level) <= total.into()).unwrap_or(0);
    let mut remainder = u64::from(total) - sum(level);
    let part = |limit: &u32| {
        let gets_more = *limit > level && remainder > 0;
        remainder -= u64::from(gets_more);
        level.min(*limit) + u32::from(gets_more)
    };
    limits.iter().map(part).collect()
}

/// The smallest `n` of the ascending candidates whose limits add up to what is needed.
fn smallest_sufficient(order: &[Candidate], n: usize, needed: [u32; 2]) -> Option<Vec<Candidate>> {
    let first = order.len().checked_sub(n)?;
    let mut chosen = order[first..].to_vec();
    let spare = |kind: usize| {
        let sum: u64 = chosen.iter().map(|it| u64::from(it.limits[kind])).sum();
        sum.checked_sub(needed[kind].into())
    };
    let (mut spare, mut next) = ([spare(TASKS)?, spare(GPUS)?], 0);
    for (slot, position) in chosen.iter_mut().zip(first..) {
        let replaced = |index: usize| {
            let left = |kind: usize| {
                (spare[kind] + u64::from(order[index].limits[kind]))
                    .checked_sub(slot.limits[kind].into())
            };
            Some((index, [left(TASKS)?, left(GPUS)?]))
        };
        (next, spare) = (next..=position).find_map(replaced)?;
        (*slot, next) = (order[next], next + 1);
    }
    Some(chosen)
}

impl NodeRequest {
    /// Whether the size of a node depends on that of its machine.
    pub fn fills_machines(&self) -> bool {
        self.is_exclusive || self.memory == MemoryRequest::All
    }

    /// The number of tasks, if it does not depend on the number of nodes.
    pub fn fixed_tasks(&self) -> Option<u32> {
        let by_gpus = || match self.tasks_per_gpu {
            Some(each) => Some(self.gpus?.saturating_mul(each)),
            None => self.gpus?.checked_div(self.gpus_per_task?),
        };
        self.tasks
            .or_else(|| by_gpus().filter(|_| self.tasks_per_node.is_none()))
    }

    /// The tasks of each node, if their total is not fixed.
    fn tasks_of_each(&self) -> u32 {
        let by_gpus = || Some(self.gpus_per_node?.saturating_mul(self.tasks_per_gpu?));
        self.tasks_per_node.or_else(by_gpus).unwrap_or(1)
    }

    /// The GPUs that are divided among the nodes, because no other option fixes their parts.
    fn divided_gpus(&self) -> Option<u32> {
        self.gpus
            .filter(|_| self.gpus_per_task.or(self.gpus_per_node).is_none())
    }

    /// A node with these tasks and this part of the divided GPUs, on a machine of this size.
    pub fn size(&self, tasks: u32, gpus: u32, machine: NodeAmounts) -> NodeAmounts {
        let of_tasks = self.gpus_per_task.map(|each| each.saturating_mul(tasks));
        let mut gpus = of_tasks.or(self.gpus_per_node).unwrap_or(gpus);
        let busy = if self.overcommits { 1 } else { tasks };
        let mut cpus = (u64::from(busy) * u64::from(self.cpus_per_task.unwrap_or(1)))
            .max(u64::from(gpus) * u64::from(self.cpus_per_gpu.unwrap_or(0)))
            .max(self.cpus_min.unwrap_or(0).max(1).into());
        if self.is_exclusive {
            (cpus, gpus) = (cpus.max(machine.cpus), gpus.max(machine.gpus));
        }
        let memory = match self.memory {
            MemoryRequest::All => machine.memory,
            MemoryRequest::PerNode(size) => size,
            MemoryRequest::PerCpu(size) => size.saturating_mul(cpus),
            MemoryRequest::PerGpu(size) => size.saturating_mul(gpus.max(1).into()),
        };
        NodeAmounts::new(cpus, memory.max(1), gpus)
    }

    /// `None` if the machine cannot hold even the smallest node.
    fn limits(&self, machine: NodeMachine) -> Option<[u32; 2]> {
        let fits = |tasks, gpus| machine.free.holds(self.size(tasks, gpus, machine.total));
        let (least, most) = match self.fixed_tasks() {
            Some(all) => (
                1,
                all.min(self.tasks_per_node.unwrap_or(TASKS_PER_NODE_MAX)),
            ),
            None => (self.tasks_of_each(), self.tasks_of_each()),
        };
        let Some(all_gpus) = self.divided_gpus() else {
            return Some([largest(least, most, |tasks| fits(tasks, 0))?, 0]);
        };
        let least_gpus = u32::from(all_gpus >= self.nodes.0);
        let tasks = largest(least, most, |tasks| fits(tasks, least_gpus))?;
        let by_tasks = self.tasks_per_gpu.and_then(|each| tasks.checked_div(each));
        let most_gpus = all_gpus.min(by_tasks.unwrap_or(u32::MAX));
        Some([
            tasks,
            largest(least_gpus, most_gpus, |gpus| fits(least, gpus))?,
        ])
    }

    /// Whether a machine can be one of the job's nodes.
    pub fn can_use(&self, machine: NodeMachine) -> bool {
        self.limits(machine).is_some()
    }

    /// The [`TASKS`] and the divided [`GPUS`] of `n` nodes.
    fn needed(&self, n: u32) -> [u32; 2] {
        let tasks = self.fixed_tasks();
        let tasks = tasks.unwrap_or_else(|| self.tasks_of_each().saturating_mul(n));
        [tasks.max(n), self.divided_gpus().unwrap_or(0)]
    }

    /// The largest of `n` equal nodes, on machines of unknown size.
    pub fn even_size(&self, n: u32) -> NodeAmounts {
        let [tasks, gpus] = self.needed(n).map(|all| all.div_ceil(n.max(1)));
        self.size(tasks, gpus, NodeAmounts::default())
    }

    /// `n` machines. `orders` has the candidates by their GPUs, and by their tasks.
    fn choose(&self, n: u32, orders: &[Vec<Candidate>; 2]) -> Option<Vec<Candidate>> {
        let (needed, count) = (self.needed(n), n as usize);
        let sufficient = || {
            orders
                .iter()
                .find_map(|it| smallest_sufficient(it, count, needed))
        };
        if self.is_exclusive {
            return sufficient();
        }
        let holds_even_part = |it: &&Candidate| {
            [TASKS, GPUS]
                .iter()
                .all(|kind| it.limits[*kind] >= needed[*kind].div_ceil(n))
        };
        let even = Vec::from_iter(
            orders[0]
                .iter()
                .filter(holds_even_part)
                .take(count)
                .copied(),
        );
        (even.len() == count).then_some(even).or_else(sufficient)
    }

    /// The job's nodes, in the order of their machines. `None` if the machines cannot hold it.
    pub fn lay_out(&self, machines: &[NodeMachine]) -> Option<Vec<PlacedNode>> {
        let candidates = machines.iter().enumerate().filter_map(|(machine, it)| {
            let limits = self.limits(*it)?;
            Some(Candidate { machine, limits })
        });
        let candidates = Vec::from_iter(candidates);
        let orders = [[GPUS, TASKS], [TASKS, GPUS]].map(|kinds| {
            let mut order = candidates.clone();
            order.sort_by_key(|it| (kinds.map(|kind| it.limits[kind]), machines[it.machine].free));
            order
        });
        let n_usable = u32::try_from(candidates.len()).unwrap_or(u32::MAX);
        // Each node has one of the GPUs, unless more nodes were asked for.
        let by_gpus = self
            .divided_gpus()
            .map_or(NODES_MAX, |n| n.max(self.nodes.0).min(NODES_MAX));
        let mut counts = self.nodes.0.max(1)..=self.nodes.1.min(by_gpus).min(n_usable);
        let choose = |n| Some((self.needed(n), self.choose(n, &orders)?));
        let (needed, mut chosen) = match self.prefers_most {
            true => counts.rev().find_map(choose)?,
            false => counts.find_map(choose)?,
        };
        chosen.sort_unstable_by_key(|it| it.machine);
        let limits = |kind: usize| Vec::from_iter(chosen.iter().map(|it| it.limits[kind]));
        let (gpus, task_limits) = (spread(needed[GPUS], &limits(GPUS)), limits(TASKS));
        // Programs expect each GPU to have the same number of tasks.
        let each = needed[TASKS].checked_div(needed[GPUS]).unwrap_or(0);
        let by_gpus = Vec::from_iter(gpus.iter().map(|n| n * each));
        let follows_gpus = by_gpus.iter().sum::<u32>() == needed[TASKS]
            && by_gpus
                .iter()
                .zip(&task_limits)
                .all(|(n, most)| (1..=*most).contains(n));
        let tasks = if follows_gpus {
            by_gpus
        } else {
            spread(needed[TASKS], &task_limits)
        };
        let nodes = chosen
            .iter()
            .zip(tasks)
            .zip(gpus)
            .map(|((it, tasks), gpus)| PlacedNode {
                machine: it.machine,
                tasks,
                size: self.size(tasks, gpus, machines[it.machine].total),
            });
        Some(nodes.collect())
    }
}

/// Writes the sizes of a job's nodes into its description. It is a parallel job if it has several, or
/// a [`NodeRequest`].
pub fn set_nodes(spec: &mut JobSpec, nodes: &[PlacedNode]) {
    let has_gpus = spec.gpus.is_some() || nodes.iter().any(|node| node.size.gpus > 0);
    let resize = |spec: &mut JobSpec, size: NodeAmounts| {
        spec.cpus_milli = Some(size.cpus.saturating_mul(1000));
        spec.memory_mib = Some(size.memory);
        spec.gpus = has_gpus.then_some(size.gpus);
    };
    let Some(first) = nodes.first() else { return };
    resize(spec, first.size);
    let runs = nodes.chunk_by(|a, b| a.size == b.size).map(|run| {
        let mut changes = JobSpec::default();
        resize(&mut changes, run[0].size);
        ProcRun {
            count: u32::try_from(run.len()).unwrap_or(u32::MAX),
            changes: (run[0].size != first.size).then_some(changes),
        }
    });
    let is_parallel = nodes.len() > 1 || super::of(spec).node_sizing.is_some();
    spec.parallel = is_parallel.then(|| JobParallel {
        nodes: runs.collect(),
        wait_for_all: None,
    });
}

#[cfg(test)]
mod tests {
    use allotment_types::Random;

    use super::*;

    /// The fewest machines that hold the tasks and GPUs, by trying every set of them.
    fn fewest(machines: &[NodeMachine], tasks: u32, cpus_each: u64, gpus: u32) -> Option<usize> {
        let sets = (1..1_u32 << machines.len()).filter_map(|bits| {
            let set = (0..machines.len())
                .filter(|n| bits >> n & 1 == 1)
                .map(|n| machines[n].free);
            let set = Vec::from_iter(set);
            let is_enough = set
                .iter()
                .all(|it| it.cpus >= cpus_each && it.gpus >= gpus.min(1))
                && set.iter().map(|it| it.cpus / cpus_each).sum::<u64>() >= tasks.into()
                && set.iter().map(|it| it.gpus).sum::<u32>() >= gpus;
            let most = if gpus > 0 { tasks.min(gpus) } else { tasks };
            (is_enough && set.len() <= most as usize).then_some(set.len())
        });
        sets.min()
    }

    #[test]
    fn a_layout_has_the_whole_request_on_the_fewest_machines() {
        let mut random = Random::new(1);
        let mut below = |n: u32| u32::try_from(random.next_u64() % u64::from(n)).unwrap();
        let (mut n_placed, mut n_missed) = (0, 0);
        for _ in 0..3000 {
            let machines = Vec::from_iter((0..=below(6)).map(|_| {
                let size = NodeAmounts::new((1 + below(16)).into(), 100, below(5));
                NodeMachine::new(size, size)
            }));
            let (tasks, cpus_each, gpus) = (1 + below(24), 1 + below(3), below(2) * below(10));
            let request = NodeRequest {
                nodes: (1, tasks),
                tasks: Some(tasks),
                cpus_per_task: Some(cpus_each),
                gpus: (gpus > 0).then_some(gpus),
                memory: MemoryRequest::PerNode(1),
                ..NodeRequest::default()
            };
            let (nodes, expected) = (
                request.lay_out(&machines),
                fewest(&machines, tasks, cpus_each.into(), gpus),
            );
            if nodes.as_ref().map(Vec::len) != expected {
                // With two resources the choice is a knapsack problem, which is solved greedily.
                assert!(gpus > 0 && expected.is_some(), "{request:?} {machines:?}");
                n_missed += 1;
            }
            let Some(nodes) = nodes else { continue };
            assert!(
                nodes
                    .iter()
                    .all(|it| it.tasks > 0 && machines[it.machine].free.holds(it.size))
            );
            assert!(nodes.is_sorted_by(|a, b| a.machine < b.machine));
            assert_eq!(nodes.iter().map(|it| it.tasks).sum::<u32>(), tasks);
            assert_eq!(nodes.iter().map(|it| it.size.gpus).sum::<u32>(), gpus);
            // The master cuts its offers to these sizes.
            let cut = Vec::from_iter(
                nodes
                    .iter()
                    .map(|it| NodeMachine::new(it.size, machines[it.machine].total)),
            );
            assert!(request.lay_out(&cut).is_some(), "{request:?} {cut:?}");
            n_placed += 1;
        }
        assert!(n_placed > 1000 && n_missed < 30, "{n_placed} {n_missed}");
    }
}
