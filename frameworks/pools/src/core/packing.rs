//! Packs waiting tasks onto the pools: first onto machines that are coming, then onto new ones.
//!
//! This is a function of its arguments. It is repeated for every view of the cluster, and keeps
//! nothing in between.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_framework_sdk::proto::allot::pool_fit::Verdict;
use allotment_framework_sdk::proto::{allot, convert};
use allotment_framework_sdk::{Fixed, ResourceName, Resources};

/// Thousandths by name. Ports are counted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PackingAmounts(BTreeMap<ResourceName, u64>);

impl PackingAmounts {
    pub(super) fn of(resources: &Resources, further_ports: u32) -> Self {
        let mut amounts = BTreeMap::new();
        for (name, amount) in resources.scalars() {
            *amounts.entry(name.clone()).or_default() += amount.thousandths();
        }
        let ports = resources.ports().count() + u64::from(further_ports);
        amounts.insert(ResourceName::PORTS, Fixed::units(ports).thousandths());
        Self(amounts)
    }

    fn get(&self, name: &ResourceName) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    /// Subtracts up to `wanted` tasks, and returns how many fitted.
    fn take(&mut self, task: &Self, wanted: u32) -> u32 {
        let needs = task.0.iter();
        let room = needs.filter_map(|(name, need)| self.get(name).checked_div(*need));
        let n = room.fold(u64::from(wanted), u64::min);
        for (name, left) in &mut self.0 {
            *left -= n * task.get(name);
        }
        u32::try_from(n).unwrap_or(wanted)
    }
}

/// Kinds of room, in the order of their use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PackingTier {
    /// An agent that frameworks may not have seen yet.
    Agent,
    /// A machine that is requested or planned.
    Coming,
    /// A machine that is not planned yet.
    New,
    /// A request that has waited long, so that another pool may be faster.
    Overdue,
}

/// The room on one machine.
#[derive(Debug, Clone)]
pub(super) struct Bin {
    /// `None`: the machine is only planned.
    pub(super) machine: Option<u64>,
    pub(super) tier: PackingTier,
    pub(super) room: PackingAmounts,
    /// The rest of a running agent's lifetime.
    pub(super) remaining: Option<Duration>,
}

/// The existing and potential capacity of one pool.
#[derive(Debug, Clone)]
pub(super) struct Supply {
    pub(super) name: String,
    pub(super) priority: i32,
    pub(super) overflow: bool,
    pub(super) size: PackingAmounts,
    pub(super) bins: Vec<Bin>,
    /// How many more machines may be planned.
    pub(super) n_more: u32,
}

impl Supply {
    /// Plans a machine, if the pool may grow.
    pub(super) fn open(&mut self) -> Option<&mut Bin> {
        self.n_more = self.n_more.checked_sub(1)?;
        self.bins.push(Bin {
            machine: None,
            tier: PackingTier::Coming,
            room: self.size.clone(),
            remaining: None,
        });
        self.bins.last_mut()
    }

    /// GPUs, then memory: what makes a pool too good for ordinary work.
    fn class(&self) -> (u64, u64) {
        (
            self.size.get(&ResourceName::GPUS),
            self.size.get(&ResourceName::MEM),
        )
    }

    /// Places up to `wanted` tasks in one tier, and returns how many.
    fn place(
        &mut self,
        tier: PackingTier,
        task: &PackingTask,
        wanted: u32,
        used: &mut BTreeSet<usize>,
    ) -> u32 {
        let mut placed = 0;
        if tier == PackingTier::New {
            while placed < wanted
                && self.size.clone().take(&task.size, 1) == 1
                && let Some(bin) = self.open()
            {
                placed += bin.room.take(&task.size, wanted - placed);
                used.insert(self.bins.len() - 1);
            }
            return placed;
        }
        for (at, bin) in self.bins.iter_mut().enumerate() {
            if placed == wanted {
                break;
            }
            let stays = bin
                .remaining
                .zip(task.time)
                .is_none_or(|(available, needs)| available >= needs);
            if bin.tier == tier && stays {
                let n = bin.room.take(&task.size, wanted - placed);
                used.extend((n > 0).then_some(at));
                placed += n;
            }
        }
        placed
    }
}

/// Pools in the order of preference.
pub(super) fn sort(supplies: &mut [Supply]) {
    supplies.sort_by_cached_key(|it| {
        (
            Reverse(it.priority),
            it.class(),
            it.size.get(&ResourceName::CPUS),
            it.name.clone(),
        )
    });
}

struct PackingTask {
    size: PackingAmounts,
    time: Option<Duration>,
}

/// Why a pool takes none of an entry's tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PoolObstacle {
    /// The master's verdict.
    Unfit(Verdict),
    /// The entry's framework left an agent of this pool unused.
    Unused,
    /// It is meant for larger work, and this pool fits.
    Oversized(String),
    /// A placement constraint allows no more there.
    Spread,
    /// It cannot add machines.
    Exhausted,
    /// The tasks start together, and the pools cannot hold them all.
    Incomplete,
}

/// The result of packing one entry, by the index of each supply.
#[derive(Debug, Default)]
pub(super) struct Packed {
    /// The indexes of the bins that hold its tasks.
    pub(super) used: BTreeMap<usize, BTreeSet<usize>>,
    pub(super) obstacles: BTreeMap<usize, PoolObstacle>,
    /// Whether some of its tasks found no room.
    pub(super) is_short: bool,
}

/// Places the missing tasks of one entry. `is_barred` names the pools that it left unused.
pub(super) fn pack(
    supplies: &mut Vec<Supply>,
    entry: &allot::PoolDemand,
    is_barred: impl Fn(&str) -> bool,
) -> Packed {
    let before = entry.together().then(|| supplies.clone());
    let mut packed = Packed::default();
    for shape in entry.shapes.iter().filter(|shape| shape.missing > 0) {
        let resources = convert::resources_from_wire(&shape.resources).unwrap_or_default();
        let task = PackingTask {
            size: PackingAmounts::of(&resources, shape.any_ports()),
            time: (entry.needs_seconds).and_then(|it| Duration::try_from_secs_f64(it).ok()),
        };
        let mut candidates = candidates(supplies, shape, &is_barred, &mut packed.obstacles);
        let mut missing = shape.missing;
        for tier in [
            PackingTier::Agent,
            PackingTier::Coming,
            PackingTier::New,
            PackingTier::Overdue,
        ] {
            for (at, capacity) in &mut candidates {
                let used = packed.used.entry(*at).or_default();
                let placed = supplies[*at].place(tier, &task, missing.min(*capacity), used);
                (missing, *capacity) = (missing - placed, *capacity - placed);
            }
        }
        for (at, capacity) in candidates.into_iter().filter(|_| missing > 0) {
            let obstacle = match capacity {
                0 => PoolObstacle::Spread,
                _ => PoolObstacle::Exhausted,
            };
            packed.obstacles.insert(at, obstacle);
        }
        packed.is_short |= missing > 0;
    }
    packed.used.retain(|_, bins| !bins.is_empty());
    if let Some(before) = before.filter(|_| packed.is_short) {
        *supplies = before;
        let partial = std::mem::take(&mut packed.used).into_keys();
        packed
            .obstacles
            .extend(partial.map(|at| (at, PoolObstacle::Incomplete)));
    }
    packed
}

/// The pools that may take a shape, each with the most tasks that constraints allow there.
fn candidates(
    supplies: &[Supply],
    shape: &allot::PoolShape,
    is_barred: impl Fn(&str) -> bool,
    obstacles: &mut BTreeMap<usize, PoolObstacle>,
) -> Vec<(usize, u32)> {
    let mut candidates: Vec<(usize, u32)> = Vec::new();
    for (at, supply) in supplies.iter().enumerate() {
        // The master has not seen a pool that was just added.
        let Some(fit) = shape.pools.iter().find(|fit| fit.pool == supply.name) else {
            continue;
        };
        // All earlier pools have at least the same priority.
        let mut earlier = candidates.iter().map(|(at, _)| &supplies[*at]);
        let smaller = earlier.find(|other| other.class() < supply.class() && !supply.overflow);
        let obstacle = match (fit.verdict(), smaller) {
            (Verdict::Fits, _) if is_barred(&supply.name) => PoolObstacle::Unused,
            (Verdict::Fits, Some(smaller)) => PoolObstacle::Oversized(smaller.name.clone()),
            (Verdict::Fits, None) => {
                candidates.push((at, fit.capacity.unwrap_or(u32::MAX)));
                continue;
            }
            (verdict, _) => PoolObstacle::Unfit(verdict),
        };
        obstacles.insert(at, obstacle);
    }
    candidates
}
