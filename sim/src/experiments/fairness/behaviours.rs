//! How frameworks behave.

use std::time::Duration;

use allotment_allocator::constraint::{Constraint, Constraints, Predicate, Selector};
use allotment_allocator::{Amounts, Demand};
use allotment_types::{Attribute, AttributeValue, Fixed, Resources, Timestamp};
use fastrand::Rng;

use crate::rng;

/// A bursty framework wants something during the first part of each period.
const PERIOD: Duration = Duration::from_secs(1200);
/// The length of that first part; see [`PERIOD`].
const BURST: Duration = Duration::from_secs(300);
/// The most tasks that a bursty framework runs at once.
const BURST_TASKS: u32 = 120;

/// The demand, in tasks, of a framework that always wants more.
const UNBOUNDED_DEMAND: u32 = 100_000;

/// The attributes of a machine.
pub(super) fn attributes(on_rack: bool) -> Vec<Attribute> {
    vec![Attribute {
        name: "rack".to_owned(),
        value: AttributeValue::Text(if on_rack { "wanted" } else { "other" }.to_owned()),
    }]
}

/// The resources of a machine.
pub(super) fn machine() -> Resources {
    Resources::cpus_mem(Fixed::units(16), Fixed::units(65_536))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BehaviourKind {
    Greedy,
    Picky,
    Bursty,
    Idle,
}

/// One framework's behaviour.
#[derive(Debug)]
pub(super) struct FrameworkBehaviour {
    kind: BehaviourKind,
    pub(super) task: Resources,
    mean_duration: Duration,
    /// When it subscribes.
    pub(super) arrives: Duration,
    /// The weight of its role.
    pub(super) weight: u64,
    running: u32,
    rng: Rng,
}

impl FrameworkBehaviour {
    /// A framework whose tasks have this size and run for `secs` seconds on average.
    pub(super) fn new(rng: Rng, kind: BehaviourKind, (cpus, mem): (u64, u64), secs: u64) -> Self {
        Self {
            kind,
            task: Resources::cpus_mem(Fixed::units(cpus), Fixed::units(mem)),
            mean_duration: Duration::from_secs(secs),
            arrives: Duration::ZERO,
            weight: 1,
            running: 0,
            rng,
        }
    }

    /// All frameworks of the experiment, by name.
    pub(super) fn all(seed: u64) -> Vec<(&'static str, Self)> {
        let behaviour = |name: &'static str, kind, cpus, mem, secs| {
            let rng = rng::stream(seed, name);
            (name, Self::new(rng, kind, (cpus, mem), secs))
        };
        vec![
            behaviour("bursty-1", BehaviourKind::Bursty, 1, 2048, 60),
            behaviour("bursty-2", BehaviourKind::Bursty, 2, 1024, 40),
            behaviour("greedy-1", BehaviourKind::Greedy, 1, 4096, 300),
            behaviour("greedy-2", BehaviourKind::Greedy, 2, 2048, 200),
            behaviour("idle-1", BehaviourKind::Idle, 1, 1, 1),
            behaviour("idle-2", BehaviourKind::Idle, 1, 1, 1),
            behaviour("picky", BehaviourKind::Picky, 8, 16_384, 120),
        ]
    }

    /// How many tasks it would start now, if it could.
    pub(super) fn tasks_wanted(&self, now: Timestamp) -> u32 {
        match self.kind {
            BehaviourKind::Greedy | BehaviourKind::Picky => UNBOUNDED_DEMAND,
            BehaviourKind::Bursty if now.as_nanos() % nanos(PERIOD) < nanos(BURST) => {
                BURST_TASKS.saturating_sub(self.running)
            }
            BehaviourKind::Bursty | BehaviourKind::Idle => 0,
        }
    }

    /// The demand for `count` tasks.
    pub(super) fn demand(&self, count: u32) -> Demand {
        let bundle: Amounts = self
            .task
            .scalars()
            .map(|(name, amount)| (name.clone(), amount))
            .collect();
        Demand {
            bundle,
            count,
            hole: true,
        }
    }

    /// The framework's agent constraints, used if it reports its demand.
    pub(super) fn constraints(&self) -> Option<Constraints> {
        matches!(self.kind, BehaviourKind::Picky).then(|| Constraints {
            groups: vec![vec![Constraint {
                selector: Selector::Attribute("rack".to_owned()),
                predicate: Predicate::Equals("wanted".to_owned()),
            }]],
        })
    }

    /// Whether it would run a task there now, if it had these resources.
    pub(super) fn wants(&self, now: Timestamp, on_rack: bool, resources: &Resources) -> bool {
        let is_acceptable = on_rack || !matches!(self.kind, BehaviourKind::Picky);
        is_acceptable && self.tasks_wanted(now) > 0 && resources.contains(&self.task)
    }

    /// Starts a task, and returns its resources and duration.
    pub(super) fn launch(&mut self) -> (Resources, Duration) {
        self.running += 1;
        let duration = rng::exponential(&mut self.rng, self.mean_duration);
        (self.task.clone(), duration.max(Duration::from_secs(1)))
    }

    /// A task ended.
    pub(super) fn ended(&mut self) {
        self.running = self.running.saturating_sub(1);
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
