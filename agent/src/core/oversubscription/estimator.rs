//! Turns CPU samples into an estimate of unused cores and a choice of container to evict.
//!
//! This is Mesos' resource estimator and QoS controller in one. The estimate has no safety margin,
//! because the kernel protects the owners: an estimate that is too high only slows revocable tasks.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_types::{Fixed, Timestamp};

use super::super::ContainerId;
use super::{CpuSample, CpuTarget};

/// A container's use is its peak over this many sampling intervals. A younger container counts as
/// fully used, so short tasks lend nothing.
const WINDOW: usize = 5;
/// Estimates are rounded to this many thousandths of a core, so that noise sends no updates.
const STEP_MILLI: u64 = 100;
/// A nonzero estimate grows at most this often. Every change makes the allocator sort again.
const GROWTH_INTERVAL: Duration = Duration::from_secs(10);
/// A runnable container is starved below one part in this many of its request.
const STARVED_DIVISOR: u64 = 4;

/// The recent CPU use of every running container.
#[derive(Debug)]
pub(in super::super) struct OversubscriptionEstimator {
    evict_after: Duration,
    containers: BTreeMap<ContainerId, CpuHistory>,
    estimate: Fixed,
    changed_at: Timestamp,
    /// Nothing is offered before this time. Load from outside the cluster can starve tasks too, and
    /// an evicted task would otherwise be restarted here at once.
    paused_until: Timestamp,
}

#[derive(Debug)]
struct CpuHistory {
    target: CpuTarget,
    first_seen: Timestamp,
    sampled_at: Timestamp,
    cpu_time: Duration,
    /// Thousandths of a core used in each of the latest intervals.
    used_milli: VecDeque<u64>,
    starved_since: Option<Timestamp>,
}

impl OversubscriptionEstimator {
    pub(in super::super) const fn new(evict_after: Duration) -> Self {
        Self {
            evict_after,
            containers: BTreeMap::new(),
            estimate: Fixed::ZERO,
            changed_at: Timestamp::ZERO,
            paused_until: Timestamp::ZERO,
        }
    }

    /// The cores that revocable tasks may hold in total.
    pub(super) const fn estimate(&self) -> Fixed {
        self.estimate
    }

    /// Takes one sample of every running container, and returns a container to evict. It returns
    /// one at a time, because the others may recover once that one is gone.
    pub(super) fn observe(
        &mut self,
        at: Timestamp,
        samples: Vec<CpuSample>,
    ) -> Option<ContainerId> {
        let mut earlier = std::mem::take(&mut self.containers);
        for sample in samples {
            let id = sample.target.container.clone();
            let history = match earlier.remove(&id) {
                Some(history) => history.extended(at, sample),
                None => CpuHistory::new(at, sample),
            };
            self.containers.insert(id, history);
        }
        let victim = self.victim(at);
        if victim.is_some() {
            self.paused_until = at + self.evict_after;
        }
        let unused = if at < self.paused_until {
            Fixed::ZERO
        } else {
            self.unused()
        };
        let may_grow = self.estimate.is_zero() || at.since(self.changed_at) >= GROWTH_INTERVAL;
        if unused < self.estimate || (unused > self.estimate && may_grow) {
            self.estimate = unused;
            self.changed_at = at;
        }
        victim
    }

    /// Allocated minus used, over ordinary containers. Use beyond a request counts against the rest.
    fn unused(&self) -> Fixed {
        let owners = self.containers.values().filter(|c| !c.target.revocable);
        let allocated: u64 = owners.clone().map(|c| c.target.cpus.thousandths()).sum();
        let unused = owners
            .map(CpuHistory::peak_milli)
            .fold(allocated, u64::saturating_sub);
        let rounded = (unused + STEP_MILLI / 2) / STEP_MILLI * STEP_MILLI;
        Fixed::from_thousandths(rounded.min(allocated))
    }

    /// The youngest container that has been starved for too long: it loses the least work.
    fn victim(&self, at: Timestamp) -> Option<ContainerId> {
        let is_overdue = |since| at.since(since) >= self.evict_after;
        self.containers
            .values()
            .filter(|c| c.starved_since.is_some_and(is_overdue))
            .max_by_key(|c| c.first_seen)
            .map(|c| c.target.container.clone())
    }
}

impl CpuHistory {
    fn new(at: Timestamp, sample: CpuSample) -> Self {
        Self {
            target: sample.target,
            first_seen: at,
            sampled_at: at,
            cpu_time: sample.cpu_time,
            used_milli: VecDeque::new(),
            starved_since: None,
        }
    }

    fn extended(mut self, at: Timestamp, sample: CpuSample) -> Self {
        // The counter drops when a process exits and no parent collects its times.
        let used = sample.cpu_time.saturating_sub(self.cpu_time);
        let Some(milli) = used
            .as_micros()
            .checked_div(at.since(self.sampled_at).as_millis())
        else {
            return self;
        };
        let milli = u64::try_from(milli).unwrap_or(u64::MAX);
        if self.used_milli.len() == WINDOW {
            self.used_milli.pop_front();
        }
        self.used_milli.push_back(milli);
        // A single thread cannot use more than one core, whatever its task requested.
        let expected = sample.target.cpus.min(Fixed::units(1)).thousandths();
        let starved =
            sample.target.revocable && sample.runnable && milli < expected / STARVED_DIVISOR;
        self.starved_since = starved.then_some(self.starved_since.unwrap_or(at));
        self.target = sample.target;
        self.sampled_at = at;
        self.cpu_time = sample.cpu_time;
        self
    }

    fn peak_milli(&self) -> u64 {
        let peak = self.used_milli.iter().copied().max().unwrap_or(0);
        if self.used_milli.len() < WINDOW {
            peak.max(self.target.cpus.thousandths())
        } else {
            peak
        }
    }
}
