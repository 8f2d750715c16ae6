//! The cost of placing a task on an agent, for the master's planner and the SDK alike
//! (`docs/design/packing.md`).
//!
//! A [`Packer`] estimates how much of an agent's free room a mix of tasks will never use. A
//! placement costs the increase of that estimate. Only exactly rounded floating-point operations are
//! used, so every machine makes the same choice.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use crate::gpus::{DEVICE, FreeGpus, is_fraction};
use crate::{Fixed, ResourceName, Resources};

/// The most sizes of fractions, and of tasks with several GPUs, that a packer considers.
const SIZES_MAX: usize = 32;
/// For each fraction that arrives, the odds that a shared device gets no further one.
const CLOSING_ODDS: f64 = 0.01;
/// The range in which a shortage of cores or memory is uncertain, in GPUs, for one free GPU. It
/// grows with the square root of the free GPUs, like the deviation of a sum of random tasks.
const UNCERTAINTY: f64 = 0.9;
/// How much a whole GPU counts as stranded if only tasks with several GPUs cannot use it.
const LARGE_TASK_WEIGHT: f64 = 0.15;
/// The GPUs that count as stranded when an agent stops holding the mix's largest tasks, if every
/// agent with a free GPU could take its place. It grows as such agents become scarce.
const SCARCITY_WEIGHT: f64 = 0.05;
/// The most lists of agents that [`Packer::scarcities`] considers.
pub const AGENT_LISTS_MAX: usize = 32;

/// The amounts of a task that packing considers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct TaskSize {
    cpus: Fixed,
    mem: Fixed,
    gpus: Fixed,
}

impl TaskSize {
    /// The size of a task with these resources.
    pub fn of(resources: &Resources) -> Self {
        let mut size = Self::default();
        for (name, amount) in resources.scalars() {
            let sum = if *name == ResourceName::CPUS {
                &mut size.cpus
            } else if *name == ResourceName::MEM {
                &mut size.mem
            } else if *name == ResourceName::GPUS {
                &mut size.gpus
            } else {
                continue;
            };
            *sum = sum.saturating_add(amount);
        }
        size
    }
}

/// The cost of one placement; lower is better.
///
/// It compares the GPUs that the placement strands, then the cores that it strands, and then prefers
/// the agent with the least left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct PackingCost {
    stranded_gpus: i64,
    stranded_cpus: i64,
    gpus_left: u64,
    cpus_left: Fixed,
}

impl PackingCost {
    /// The thousandths of a GPU that the placement is expected to leave unusable. It is negative if
    /// the task uses what was stranded, and 0 on an agent without free GPUs.
    pub const fn stranded_gpus(self) -> i64 {
        self.stranded_gpus
    }
}

/// How hard an agent is to replace for the tasks with the most GPUs. The default has no cost.
#[derive(Debug, Clone, Copy, Default)]
pub struct AgentScarcity(f64);

/// An agent's free room, with the GPUs in whole units.
#[derive(Debug, Clone, Copy)]
struct FreeRoom {
    cpus: f64,
    mem: f64,
    whole_gpus: f64,
    /// What is free of the shared devices, and the part of it that is expected to stay unused.
    shared_gpus: f64,
    shared_waste: f64,
}

impl FreeRoom {
    fn holds(self, task: TaskSize) -> bool {
        task.gpus.as_f64() <= self.whole_gpus
            && task.cpus.as_f64() <= self.cpus
            && task.mem.as_f64() <= self.mem
    }
}

/// Ranks placements for a mix of tasks. The default knows no mix, and only avoids GPUs and packs
/// tightly.
#[derive(Debug, Clone, Default)]
pub struct Packer {
    /// The memory that comes with one core, over all tasks.
    mem_per_cpu: f64,
    /// The cores and memory that come with one GPU; `None` without GPU tasks.
    per_gpu: Option<(f64, f64)>,
    /// The sizes with several GPUs, and their parts of the demand for GPUs.
    large: Vec<(TaskSize, f64)>,
    /// The expected final waste of a shared device, by its free thousandths. Empty without fractions.
    waste: Vec<f64>,
}

impl Packer {
    /// A packer for tasks of these sizes, each with its number.
    pub fn new(mix: impl IntoIterator<Item = (TaskSize, u32)>) -> Self {
        let (mut all, mut with_gpus, mut gpus) = ((0.0, 0.0), (0.0, 0.0), 0.0);
        let mut large: BTreeMap<TaskSize, f64> = BTreeMap::new();
        let mut fractions: BTreeMap<usize, f64> = BTreeMap::new();
        for (size, count) in mix.into_iter().filter(|(_, count)| *count > 0) {
            let count = f64::from(count);
            let (cpus, mem) = (size.cpus.as_f64() * count, size.mem.as_f64() * count);
            all = (all.0 + cpus, all.1 + mem);
            if size.gpus.is_zero() {
                continue;
            }
            with_gpus = (with_gpus.0 + cpus, with_gpus.1 + mem);
            gpus += size.gpus.as_f64() * count;
            if is_fraction(size.gpus) {
                *fractions.entry(index(size.gpus)).or_default() += count;
            } else if size.gpus.whole() > 1 {
                *large.entry(size).or_default() += size.gpus.as_f64() * count;
            }
        }
        let large = heaviest(large).into_iter();
        Self {
            mem_per_cpu: if all.0 > 0.0 { all.1 / all.0 } else { 0.0 },
            per_gpu: (gpus > 0.0).then(|| (with_gpus.0 / gpus, with_gpus.1 / gpus)),
            large: large.map(|(size, demand)| (size, demand / gpus)).collect(),
            waste: expected_waste(&heaviest(fractions)),
        }
    }

    /// The scarcity of each of these agents, given by its free resources and devices.
    ///
    /// Some GPU tasks may use only the agents of a list, such as those with one model. Large tasks
    /// are too rare for the mix to show which lists they name, so any of them may. An agent is as
    /// scarce as the agents that can still hold one are in the shortest of its lists.
    /// `is_listed` takes the indexes of a list and an agent. Without lists the result is empty.
    pub fn scarcities<'a, Gpus: Borrow<FreeGpus>>(
        &self,
        agents: impl Iterator<Item = (&'a Resources, Gpus)>,
        n_lists: usize,
        is_listed: impl Fn(usize, usize) -> bool,
    ) -> Vec<AgentScarcity> {
        if n_lists == 0 || self.large.is_empty() {
            return Vec::new();
        }
        let rooms = agents.map(|(free, gpus)| self.room(TaskSize::of(free), gpus.borrow()));
        let rooms = Vec::from_iter(rooms);
        let n_with_gpus = rooms.iter().filter(|room| room.whole_gpus > 0.0).count();
        let holds_largest = |at: &usize| self.largest().any(|task| rooms[*at].holds(task));
        let able = Vec::from_iter((0..rooms.len()).filter(holds_largest));
        let mut n_alike = vec![able.len().max(1); rooms.len()];
        for list in 0..n_lists.min(AGENT_LISTS_MAX) {
            let listed = Vec::from_iter(able.iter().filter(|at| is_listed(list, **at)));
            for at in &listed {
                n_alike[**at] = n_alike[**at].min(listed.len());
            }
        }
        let scarcity = |n: usize| AgentScarcity(SCARCITY_WEIGHT * n_with_gpus as f64 / n as f64);
        n_alike.into_iter().map(scarcity).collect()
    }

    /// The sizes with the most GPUs, if those are several.
    fn largest(&self) -> impl Iterator<Item = TaskSize> {
        let sizes = self.large.iter().map(|(size, _)| *size);
        let most = sizes.clone().map(|size| size.gpus).max();
        sizes.filter(move |size| Some(size.gpus) == most)
    }

    fn room(&self, free: TaskSize, gpus: &FreeGpus) -> FreeRoom {
        FreeRoom {
            cpus: free.cpus.as_f64(),
            mem: free.mem.as_f64(),
            whole_gpus: Fixed::units(gpus.whole()).as_f64(),
            shared_gpus: gpus.shared().iter().map(|free| free.as_f64()).sum(),
            shared_waste: gpus.shared().iter().map(|free| self.waste_of(*free)).sum(),
        }
    }

    /// The cost of placing `task` on an agent with these free resources and devices, which hold it.
    pub fn cost(&self, free: &Resources, gpus: &FreeGpus, task: TaskSize) -> PackingCost {
        self.cost_with_scarcity(free, gpus, task, AgentScarcity::default())
    }

    /// The same for an agent with this result of [`Self::scarcities`].
    pub fn cost_with_scarcity(
        &self,
        free: &Resources,
        gpus: &FreeGpus,
        task: TaskSize,
        AgentScarcity(scarcity): AgentScarcity,
    ) -> PackingCost {
        let free = TaskSize::of(free);
        let before = self.room(free, gpus);
        let after = self.place(before, gpus, task);
        let gpus_left = after.whole_gpus + after.shared_gpus;
        let stranded = match self.per_gpu {
            Some(per_gpu) => {
                self.stranded_gpus(after, per_gpu) - self.stranded_gpus(before, per_gpu)
            }
            // Until GPU tasks are known, each GPU is assumed to need its part of the agent.
            None if task.gpus.is_zero() => {
                let part = |after: f64, before: f64| 1.0 - supply(after, before).min(1.0);
                gpus_left * part(after.cpus, before.cpus).max(part(after.mem, before.mem))
            }
            None => 0.0,
        };
        let is_lost =
            scarcity > 0.0 && (self.largest()).any(|task| before.holds(task) && !after.holds(task));
        let stranded = stranded + if is_lost { scarcity } else { 0.0 };
        PackingCost {
            stranded_gpus: rounded(stranded * 1000.0),
            stranded_cpus: rounded(self.stranded_cpus(after) - self.stranded_cpus(before)),
            gpus_left: rounded(gpus_left * 1000.0).unsigned_abs(),
            cpus_left: free.cpus.saturating_sub(task.cpus),
        }
    }

    /// The room that remains after a task.
    fn place(&self, mut room: FreeRoom, gpus: &FreeGpus, task: TaskSize) -> FreeRoom {
        room.cpus = (room.cpus - task.cpus.as_f64()).max(0.0);
        room.mem = (room.mem - task.mem.as_f64()).max(0.0);
        if !is_fraction(task.gpus) {
            room.whole_gpus = (room.whole_gpus - task.gpus.as_f64()).max(0.0);
            return room;
        }
        let device = match gpus
            .tightest(task.gpus)
            .and_then(|at| gpus.shared().get(at))
        {
            Some(free) => {
                room.shared_gpus -= free.as_f64();
                room.shared_waste -= self.waste_of(*free);
                *free
            }
            None => {
                room.whole_gpus = (room.whole_gpus - 1.0).max(0.0);
                Fixed::units(1)
            }
        };
        let rest = device.saturating_sub(task.gpus);
        room.shared_gpus += rest.as_f64();
        room.shared_waste += self.waste_of(rest);
        room
    }

    fn waste_of(&self, free: Fixed) -> f64 {
        self.waste
            .get(index(free))
            .copied()
            .unwrap_or(free.as_f64())
    }

    /// The free GPUs that the mix is expected to leave unused: remainders that no fraction fits, GPUs
    /// without cores or memory, and GPUs that are too few for large tasks.
    fn stranded_gpus(&self, room: FreeRoom, (cpus, mem): (f64, f64)) -> f64 {
        let usable = room.whole_gpus + room.shared_gpus - room.shared_waste;
        let unsupplied = if usable > 0.0 {
            let supplied = supply(room.cpus, cpus).min(supply(room.mem, mem));
            smooth_excess(usable - supplied, UNCERTAINTY * usable.sqrt()).min(usable)
        } else {
            0.0
        };
        let excluded = self.large.iter().filter(|(size, _)| !room.holds(*size));
        let excluded: f64 = excluded.map(|(_, part)| part).sum();
        room.shared_waste + unsupplied + LARGE_TASK_WEIGHT * excluded * room.whole_gpus
    }

    /// The free cores for which the agent lacks the memory.
    fn stranded_cpus(&self, room: FreeRoom) -> f64 {
        (room.cpus - supply(room.mem, self.mem_per_cpu)).max(0.0)
    }
}

/// For how many units `free` is enough, if each needs `each`.
fn supply(free: f64, each: f64) -> f64 {
    if each > 0.0 {
        free / each
    } else {
        f64::INFINITY
    }
}

/// `max(excess, 0)`, with its corner rounded between `-width` and `width`.
fn smooth_excess(excess: f64, width: f64) -> f64 {
    if excess.abs() >= width {
        excess.max(0.0)
    } else {
        (excess + width) * (excess + width) / (4.0 * width)
    }
}

/// The expected final waste of a shared device for each free amount, if it takes only those of the
/// arriving fractions that lower it.
fn expected_waste(fractions: &[(usize, f64)]) -> Vec<f64> {
    if fractions.is_empty() {
        return Vec::new();
    }
    let total: f64 = fractions.iter().map(|(_, count)| count).sum();
    let (mut waste, mut outcomes) = (Vec::<f64>::new(), Vec::new());
    for free in (0..DEVICE).map(Fixed::from_thousandths) {
        outcomes.clear();
        outcomes.extend(fractions.iter().filter_map(|(size, count)| {
            Some((*waste.get(index(free).checked_sub(*size)?)?, count / total))
        }));
        outcomes.sort_by(|a, b| a.0.total_cmp(&b.0));
        let (mut sum, mut odds) = (CLOSING_ODDS * free.as_f64(), CLOSING_ODDS);
        for (outcome, chance) in &outcomes {
            if *outcome < sum / odds {
                (sum, odds) = (sum + outcome * chance, odds + chance);
            }
        }
        waste.push(sum / odds);
    }
    waste
}

fn heaviest<K>(weights: BTreeMap<K, f64>) -> Vec<(K, f64)> {
    let mut weights: Vec<(K, f64)> = weights.into_iter().collect();
    weights.sort_by(|a, b| b.1.total_cmp(&a.1));
    weights.truncate(SIZES_MAX);
    weights
}

fn index(amount: Fixed) -> usize {
    usize::try_from(amount.thousandths()).unwrap_or(usize::MAX)
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "amounts are far below 2^63"
)]
fn rounded(value: f64) -> i64 {
    value.round() as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size(text: &str) -> TaskSize {
        TaskSize::of(&text.parse().unwrap())
    }

    /// The index of the cheapest of these agents, each given by its resources and devices.
    fn choice(mix: &[(&str, u32)], task: &str, agents: &[(&str, &str)]) -> usize {
        let packer = Packer::new(mix.iter().map(|(text, count)| (size(text), *count)));
        let cost = |at: &usize| {
            let (free, gpus) = agents[*at];
            packer.cost(&free.parse().unwrap(), &gpus.parse().unwrap(), size(task))
        };
        (0..agents.len()).min_by_key(cost).unwrap()
    }

    #[test]
    fn a_task_leaves_gpus_their_cores_and_memory() {
        let mix = [("cpus:8;mem:8000;gpus:1", 10)];
        let agents = [
            ("cpus:32;mem:99000", "4"),
            ("cpus:99;mem:32000", "4"),
            ("cpus:99;mem:99000", "2"),
        ];
        assert_eq!(choice(&mix, "cpus:24;mem:24000;gpus:1", &agents), 2);
        assert_eq!(choice(&mix, "cpus:24;mem:24000", &agents), 2);
        assert_eq!(choice(&mix, "cpus:1;mem:32000;gpus:1", &agents[..2]), 0);
    }

    #[test]
    fn a_fraction_leaves_a_remainder_that_the_mix_can_use() {
        let mix = [("cpus:1;gpus:0.5", 10), ("cpus:1;gpus:0.3", 1)];
        let agents = [("cpus:8", "0+0.5"), ("cpus:8", "0+0.8")];
        assert_eq!(choice(&mix, "cpus:1;gpus:0.3", &agents), 1);
    }

    #[test]
    fn a_small_task_leaves_an_empty_agent_to_large_ones() {
        let mix = [("cpus:1;gpus:8", 1), ("cpus:1;gpus:1", 8)];
        let agents = [("cpus:64", "8"), ("cpus:64", "9")];
        assert_eq!(choice(&mix, "cpus:1;gpus:1", &agents), 1);
    }

    #[test]
    fn the_last_empty_agent_of_a_list_is_left_to_large_tasks() {
        let packer = Packer::new([(size("cpus:64;gpus:8"), 1), (size("cpus:12;gpus:1"), 99)]);
        let agents = ["cpus:128", "cpus:96"];
        let mut free = Vec::from_iter(agents.map(|it| it.parse::<Resources>().unwrap()));
        free.resize(40, free[1].clone());
        let gpus: FreeGpus = "8".parse().unwrap();
        let choice = |n_lists| {
            let agents = free.iter().map(|it| (it, &gpus));
            let scarcities = packer.scarcities(agents, n_lists, |_, agent| agent == 0);
            (0..free.len()).min_by_key(|at| {
                let scarcity = scarcities.get(*at).copied().unwrap_or_default();
                packer.cost_with_scarcity(&free[*at], &gpus, size("cpus:24;gpus:1"), scarcity)
            })
        };
        assert_eq!([choice(0), choice(1)], [Some(0), Some(1)]);
    }

    #[test]
    fn without_gpu_tasks_agents_with_gpus_come_last() {
        let agents = [
            ("cpus:2;mem:999", "1"),
            ("cpus:64;mem:999", "0"),
            ("cpus:8;mem:999", "0"),
        ];
        assert_eq!(choice(&[], "cpus:1;mem:1", &agents), 2);
    }

    #[test]
    fn a_task_with_much_memory_does_not_strand_cores() {
        let mix = [("cpus:1;mem:1000", 100)];
        let agents = [("cpus:8;mem:8000", "0"), ("cpus:16;mem:64000", "0")];
        assert_eq!(choice(&mix, "cpus:1;mem:7000", &agents), 1);
        assert_eq!(choice(&mix, "cpus:1;mem:1000", &agents), 0);
    }
}
