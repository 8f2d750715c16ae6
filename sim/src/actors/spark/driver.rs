//! A model of Spark's driver with dynamic allocation. It requests 1, 2, 4, … more executors for
//! each second of backlog, releases idle ones, and learns of pods only from the framework.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_types::Timestamp;
use serde_json::Value;

/// The time from process start until an executor accepts tasks.
const EXECUTOR_START_TIME: Duration = Duration::from_secs(4);
/// The value that `allot spark conf` sets.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_EVERY: Duration = Duration::from_secs(30);

/// An application with a single stage.
#[derive(Debug, Clone)]
pub(crate) struct SimSparkJob {
    pub(crate) at: Timestamp,
    pub(crate) tasks: Vec<Duration>,
    pub(crate) executors_max: usize,
    pub(crate) mem_mib: u64,
    /// Whether its driver crashes without cleaning up after the last task.
    pub(crate) dies: bool,
}

/// A driver's request to the framework. Executors are identified by number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SparkDriverRequest {
    Watch,
    List,
    Create { executor: u64, mem_mib: u64 },
    Delete(u64),
    Stop,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SimExecutorState {
    /// Requested, but its pod has not been observed yet.
    Requested,
    Pending,
    /// Running, and free from the given time. Until then it is starting, or running a task of the
    /// given length.
    Up(Timestamp, Option<Duration>),
}

#[derive(Debug)]
pub(super) struct SparkDriverModel {
    /// The job, whose `tasks` are those still waiting.
    pub(super) job: SimSparkJob,
    executors: BTreeMap<u64, SimExecutorState>,
    n_requested: u64,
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

impl SparkDriverModel {
    pub(super) fn new(job: SimSparkJob) -> Self {
        Self {
            polled: job.at,
            job,
            executors: BTreeMap::new(),
            n_requested: 0,
            step: 1,
        }
    }

    /// Returns the driver's requests for this second, or `None` when its job is done.
    pub(super) fn on_second(&mut self, now: Timestamp) -> Option<Vec<SparkDriverRequest>> {
        let mut requests = Vec::new();
        let mut n_busy = 0;
        self.executors.retain(|number, executor| {
            if let SimExecutorState::Up(free, task) = executor {
                if *free <= now {
                    *task = self.job.tasks.pop();
                    *free = task.map_or(*free, |length| now + length);
                }
                n_busy += usize::from(task.is_some());
            }
            let is_needed = match executor {
                SimExecutorState::Up(free, _) => now.since(*free) < IDLE_TIMEOUT,
                SimExecutorState::Requested | SimExecutorState::Pending => {
                    !self.job.tasks.is_empty()
                }
            };
            requests.extend((!is_needed).then_some(SparkDriverRequest::Delete(*number)));
            is_needed
        });
        let wanted = (n_busy + self.job.tasks.len()).min(self.job.executors_max);
        let more = wanted.saturating_sub(self.executors.len()).min(self.step);
        self.step = (more * 2).max(1);
        for _ in 0..more {
            self.n_requested += 1;
            self.executors
                .insert(self.n_requested, SimExecutorState::Requested);
            requests.push(SparkDriverRequest::Create {
                executor: self.n_requested,
                mem_mib: self.job.mem_mib,
            });
        }
        if now.since(self.polled) >= POLL_EVERY {
            self.polled = now;
            requests.push(SparkDriverRequest::List);
        }
        (wanted > 0).then_some(requests)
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
            (Some("Pending" | "Running"), SimExecutorState::Up(..)) => {}
            (Some("Pending"), _) => *executor = SimExecutorState::Pending,
            (Some("Running"), _) => {
                *executor = SimExecutorState::Up(now + EXECUTOR_START_TIME, None)
            }
            _ => self.lose(number),
        }
    }

    pub(super) fn on_list(&mut self, pods: &[Value]) {
        let listed: BTreeSet<u64> = pods.iter().filter_map(number).collect();
        let missing = self.executors.iter().filter(|(n, executor)| {
            **executor != SimExecutorState::Requested && !listed.contains(n)
        });
        for number in missing.map(|(n, _)| *n).collect::<Vec<_>>() {
            self.lose(number);
        }
    }

    fn lose(&mut self, number: u64) {
        if let Some(SimExecutorState::Up(_, task)) = self.executors.remove(&number) {
            self.job.tasks.extend(task);
        }
    }
}
