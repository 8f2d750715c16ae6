//! A model of Spark's driver with dynamic allocation. It requests 1, 2, 4, … more executors for
//! each second of backlog, releases idle ones, and learns of pods only from the framework.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_types::Timestamp;
use serde_json::Value;

/// The time from process start until an executor accepts tasks.
const START: Duration = Duration::from_secs(4);
/// The value that `allot spark conf` sets.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_EVERY: Duration = Duration::from_secs(30);

/// An application with a single stage.
#[derive(Debug, Clone)]
pub(crate) struct Job {
    pub(crate) at: Timestamp,
    pub(crate) tasks: Vec<Duration>,
    pub(crate) executors_max: usize,
    pub(crate) mem_mib: u64,
    /// Whether its driver crashes without cleaning up after the last task.
    pub(crate) dies: bool,
}

/// A driver's request to the framework. Executors are identified by number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ask {
    Watch,
    List,
    Create { executor: u64, mem_mib: u64 },
    Delete(u64),
    Stop,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Executor {
    /// Requested, but its pod has not been observed yet.
    Asked,
    Pending,
    /// Running, and free from the given time. Until then it is starting, or running a task of the
    /// given length.
    Up(Timestamp, Option<Duration>),
}

#[derive(Debug)]
pub(super) struct Driver {
    /// The job, whose `tasks` are those still waiting.
    pub(super) job: Job,
    executors: BTreeMap<u64, Executor>,
    n_asked: u64,
    step: usize,
    polled: Timestamp,
}

/// The executor number of a pod.
fn number(pod: &Value) -> Option<u64> {
    pod["metadata"]["name"]
        .as_str()?
        .rsplit('-')
        .next()?
        .parse()
        .ok()
}

impl Driver {
    pub(super) fn new(job: Job) -> Self {
        Self {
            polled: job.at,
            job,
            executors: BTreeMap::new(),
            n_asked: 0,
            step: 1,
        }
    }

    /// Returns the driver's requests for this second, or `None` when its job is done.
    pub(super) fn on_second(&mut self, now: Timestamp) -> Option<Vec<Ask>> {
        let mut asks = Vec::new();
        let mut n_busy = 0;
        self.executors.retain(|number, executor| {
            if let Executor::Up(free, task) = executor {
                if *free <= now {
                    *task = self.job.tasks.pop();
                    *free = task.map_or(*free, |length| now + length);
                }
                n_busy += usize::from(task.is_some());
            }
            let is_needed = match executor {
                Executor::Up(free, _) => now.since(*free) < IDLE_TIMEOUT,
                Executor::Asked | Executor::Pending => !self.job.tasks.is_empty(),
            };
            asks.extend((!is_needed).then_some(Ask::Delete(*number)));
            is_needed
        });
        let wanted = (n_busy + self.job.tasks.len()).min(self.job.executors_max);
        let more = wanted.saturating_sub(self.executors.len()).min(self.step);
        self.step = (more * 2).max(1);
        for _ in 0..more {
            self.n_asked += 1;
            self.executors.insert(self.n_asked, Executor::Asked);
            asks.push(Ask::Create {
                executor: self.n_asked,
                mem_mib: self.job.mem_mib,
            });
        }
        if now.since(self.polled) >= POLL_EVERY {
            self.polled = now;
            asks.push(Ask::List);
        }
        (wanted > 0).then_some(asks)
    }

    pub(super) fn on_pod(&mut self, now: Timestamp, pod: &Value, is_deleted: bool) {
        let Some(number) = number(pod) else { return };
        let Some(executor) = self.executors.get_mut(&number) else {
            return;
        };
        match (
            pod["status"]["phase"].as_str().filter(|_| !is_deleted),
            *executor,
        ) {
            (Some("Pending" | "Running"), Executor::Up(..)) => {}
            (Some("Pending"), _) => *executor = Executor::Pending,
            (Some("Running"), _) => *executor = Executor::Up(now + START, None),
            _ => self.lose(number),
        }
    }

    pub(super) fn on_list(&mut self, pods: &[Value]) {
        let there: BTreeSet<u64> = pods.iter().filter_map(number).collect();
        let missing = self
            .executors
            .iter()
            .filter(|(n, executor)| **executor != Executor::Asked && !there.contains(n));
        for number in missing.map(|(n, _)| *n).collect::<Vec<_>>() {
            self.lose(number);
        }
    }

    fn lose(&mut self, number: u64) {
        if let Some(Executor::Up(_, task)) = self.executors.remove(&number) {
            self.job.tasks.extend(task);
        }
    }
}
