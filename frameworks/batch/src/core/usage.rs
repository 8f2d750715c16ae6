//! Resource usage of running jobs, for `MemoryUsage` and the CPU times in their ads.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use allotment_types::{TaskId, Timestamp};

use super::QueueCore;
use super::event_log::JobLogEvent;
use super::job::{BatchJob, JobKey, RunExit};

/// Shorter runs are not measured. Their usage comes with their exit.
const FIRST_SAMPLE_DELAY: Duration = Duration::from_secs(5);
/// The maximum sampling interval for jobs without periodic policies.
///
/// The interval starts at the run's age and therefore doubles, because most programs allocate their
/// memory soon after they start.
const INTERVAL_MAX: Duration = Duration::from_secs(300);
/// The same for jobs with periodic policies. Rounds begin every 5 s and a sample arrives during its
/// round, so every second round measures them.
const POLICY_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// The most runs without periodic policies that one round measures, and that it examines. The next
/// round continues after them, so a very large queue measures each run less often.
const MEASURED_MAX: usize = 2500;
const EXAMINED_MAX: usize = 100_000;

/// The runs that one round measures.
#[derive(Debug, Default)]
pub struct UsageRound {
    /// The runs, with the URLs of their agents.
    pub due: Vec<(TaskId, Arc<str>)>,
    /// The run after which the next round begins.
    pub last: Option<TaskId>,
}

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
    /// The runs that are due to be measured. `after` is the previous round's last run.
    pub fn to_measure(&self, now: Timestamp, after: Option<&TaskId>) -> UsageRound {
        let mut round = UsageRound::default();
        let later = (
            after.map_or(Bound::Unbounded, Bound::Excluded),
            Bound::Unbounded,
        );
        let earlier = after.into_iter().flat_map(|last| self.tasks.range(..=last));
        let in_rotation = self.tasks.range::<TaskId, _>(later).chain(earlier);
        let mut last = None;
        for (task, key) in in_rotation.take(EXAMINED_MAX) {
            if round.due.len() == MEASURED_MAX {
                break;
            }
            last = Some(task);
            if !self.has_periodic_policies(key.cluster) {
                round.due.extend(self.due_run(now, task, key, INTERVAL_MAX));
            }
        }
        round.last = last.cloned();
        if self.next_policy_round().is_some() {
            let with_policies = (self.tasks.iter())
                .filter(|(_, key)| self.has_periodic_policies(key.cluster))
                .filter_map(|(task, key)| self.due_run(now, task, key, POLICY_INTERVAL_MAX));
            round.due.extend(with_policies);
        }
        round
    }

    fn due_run(
        &self,
        now: Timestamp,
        task: &TaskId,
        key: &JobKey,
        interval_max: Duration,
    ) -> Option<(TaskId, Arc<str>)> {
        let running = self.jobs.get(key)?.running()?;
        let since = running.usage.map_or(running.run.launched, |(_, at)| at);
        let interval = since
            .since(running.run.launched)
            .clamp(FIRST_SAMPLE_DELAY, interval_max);
        let runs = running.run.task == *task && running.ending.is_none();
        (runs && now.since(since) >= interval)
            .then(|| (task.clone(), Arc::clone(&running.run.agent_url)))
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
