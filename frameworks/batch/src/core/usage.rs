//! Resource usage of running jobs, for `MemoryUsage` and the CPU times in their ads.

use std::sync::Arc;
use std::time::Duration;

use allotment_types::{TaskId, Timestamp};

use super::QueueCore;
use super::event_log::JobLogEvent;
use super::job::{BatchJob, RunExit};

/// Shorter runs are not measured. Their usage comes with their exit.
const FIRST_SAMPLE_DELAY: Duration = Duration::from_secs(5);
/// The maximum sampling interval for jobs without periodic policies.
///
/// The interval starts at the run's age and therefore doubles, because most programs allocate their
/// memory soon after they start.
const INTERVAL_MAX: Duration = Duration::from_secs(300);
/// The maximum sampling interval for jobs with periodic policies.
const POLICY_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// A run's resource usage so far.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunUsageSample {
    /// The run.
    pub task: TaskId,
    /// User and system time.
    pub cpu: Duration,
    /// The peak memory that its agent has observed.
    pub memory_bytes: u64,
}

impl QueueCore {
    /// The runs that are due to be measured, with the URLs of their agents.
    pub fn to_measure(&self, now: Timestamp) -> Vec<(TaskId, Arc<str>)> {
        let due = self.tasks.iter().filter_map(|(task, key)| {
            let running = self.jobs.get(key)?.running()?;
            let longest = match self.has_periodic_policies(key.cluster) {
                true => POLICY_INTERVAL_MAX,
                false => INTERVAL_MAX,
            };
            let since = running.usage.map_or(running.run.launched, |(_, at)| at);
            let interval = since
                .since(running.run.launched)
                .clamp(FIRST_SAMPLE_DELAY, longest);
            let runs = running.run.task == *task && running.ending.is_none();
            (runs && now.since(since) >= interval)
                .then(|| (task.clone(), Arc::clone(&running.run.agent_url)))
        });
        due.collect()
    }

    pub(super) fn on_measured(&mut self, now: Timestamp, sample: &RunUsageSample) {
        let Some(key) = self.tasks.get(&sample.task).copied() else {
            return;
        };
        let running = self.jobs.get_mut(&key).and_then(BatchJob::running_mut);
        let Some(running) = running.filter(|running| running.ending.is_none()) else {
            return;
        };
        let before = running.usage.map_or(0, |(usage, _)| usage.max_rss_bytes);
        let peak = before.max(sample.memory_bytes);
        let usage = RunExit {
            user_cpu_ns: u64::try_from(sample.cpu.as_nanos()).unwrap_or(u64::MAX),
            max_rss_bytes: peak,
            ..RunExit::default()
        };
        running.usage = Some((usage, now));
        if peak.div_ceil(1 << 20) > before.div_ceil(1 << 20) && running.eviction.is_none() {
            self.log(now, key, JobLogEvent::Memory { peak });
        }
        self.apply_periodic_policies(now, key);
    }
}
