//! Sends short jobs ahead, so that a slot waits neither for an offer nor for a commit.
//!
//! An offer's launches are followed by further jobs of the same line. The master starts each when a
//! job on that agent ends, or returns it. This happens only while all idle jobs are in that line, and
//! its recent runs took milliseconds.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_framework_sdk::api::{Source, TaskState};
use allotment_framework_sdk::scheduling::Workload as _;
use allotment_framework_sdk::{Call, Event, Update};
use allotment_types::{AgentId, TaskId, Timestamp};

use super::job::{ActiveRun, BatchJob, JobKey, JobRun, JobSize};
use super::matching::JobPlacement;
use super::packing::OfferCandidate;
use super::{QueueCore, QueueInput};

/// A longer run, from its launch to its last update, is not short.
const SHORT_RUN: Duration = Duration::from_millis(50);
/// The number of consecutive short runs after which jobs are sent ahead.
const STREAK_MIN: u32 = 20;
/// The expected work behind each launch. The master returns a job after 250 ms.
const WORK_AHEAD: Duration = Duration::from_millis(120);
/// The most jobs behind each launch, and on each agent.
const PER_LAUNCH_MAX: usize = 16;
const PER_AGENT_MAX: usize = 128;
/// How long nothing is sent ahead after a job was returned, or rejected as by an older master.
const PAUSE_AFTER_RETURN: Duration = Duration::from_secs(1);
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(600);
/// How long a result waits for others, to share their commit, while no slot depends on it.
const MERGE_WINDOW: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(super) struct JobsAhead {
    recent: Option<ShortRuns>,
    paused_until: Timestamp,
    /// The jobs that probably still wait in the master, oldest first. They are not charged yet.
    waiting: BTreeMap<AgentId, VecDeque<(JobKey, TaskId)>>,
    /// How many ends on such an agent found the master's queue empty, because the jobs were still
    /// on their way. Each has made a job count as started too early.
    n_early: BTreeMap<AgentId, usize>,
    /// Their size, until they are recalled.
    size: Option<JobSize>,
    /// Results that wait for others, and until when.
    results: Option<(Timestamp, Vec<Update>)>,
}

/// The latest runs, which were short and of one size.
#[derive(Debug, Clone, Copy)]
struct ShortRuns {
    size: JobSize,
    n_runs: u32,
    /// A maximum that decays with each run.
    longest: Duration,
}

impl JobsAhead {
    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        self.results.as_ref().map(|(at, _)| *at)
    }

    /// Notes how long a run took that ended by itself.
    pub(super) fn on_exit(&mut self, size: JobSize, took: Duration) {
        let before = self.recent.filter(|recent| recent.size == size);
        self.recent = (took <= SHORT_RUN).then(|| ShortRuns {
            size,
            n_runs: before.map_or(1, |it| it.n_runs.saturating_add(1)),
            longest: before.map_or(took, |it| took.max(it.longest * 15 / 16)),
        });
    }

    /// Forgets a run that has ended, in case it was still waiting.
    pub(super) fn forget(&mut self, run: &JobRun) {
        self.remove_first(&run.agent, |task| *task == run.task);
    }

    fn remove_first(
        &mut self,
        agent: &AgentId,
        matches: impl Fn(&TaskId) -> bool,
    ) -> Option<JobKey> {
        let queue = self.waiting.get_mut(agent)?;
        let (key, _) = queue.remove(queue.iter().position(|(_, task)| matches(task))?)?;
        if queue.is_empty() {
            self.waiting.remove(agent);
            self.n_early.remove(agent);
        }
        Some(key)
    }

    /// How many jobs of this size to send behind each launch.
    fn depth(&self, now: Timestamp, size: JobSize) -> usize {
        let is_simple =
            size.ports == 0 && size.gpus_milli == 0 && size.nodes == 0 && !size.revocable;
        match self.recent {
            Some(runs)
                if runs.size == size
                    && runs.n_runs >= STREAK_MIN
                    && is_simple
                    && self.paused_until <= now =>
            {
                let n_jobs = WORK_AHEAD.as_micros() / runs.longest.as_micros().max(1);
                usize::try_from(n_jobs).map_or(PER_LAUNCH_MAX, |n| n.min(PER_LAUNCH_MAX))
            }
            _ => 0,
        }
    }
}

impl QueueCore {
    /// Sends jobs ahead on an offer that has `n_launched` jobs of this size.
    pub(super) fn send_ahead(
        &mut self,
        now: Timestamp,
        (size, n_launched): (JobSize, usize),
        offer: &mut OfferCandidate<'_>,
    ) {
        let agent = offer.open.agent.clone();
        if self.ahead.waiting.contains_key(&agent) {
            // The master offered these slots instead of handing them over.
            *self.ahead.n_early.entry(agent.clone()).or_default() += n_launched;
        }
        let n_wanted = n_launched * self.ahead.depth(now, size);
        if n_wanted == 0
            || self.jobs_within_user_limit(size).is_some()
            || self.has_idle_besides(size)
            || !self.autoclusters.shares(size.autocluster).is_empty()
        {
            return;
        }
        let n_waiting = self.ahead.waiting.get(&agent).map_or(0, VecDeque::len);
        for _ in 0..n_wanted.min(PER_AGENT_MAX.saturating_sub(n_waiting)) {
            let Some(position) = self.idle.head(size).filter(|_| !offer.open.is_full()) else {
                return;
            };
            let (key, ports) = (position.2, Vec::new());
            let placement = JobPlacement {
                size,
                ports,
                node: 0,
                hosts: &[],
                nodes: &[],
            };
            // A job that cannot be launched is held when its turn comes.
            let Ok((task, run)) = self.prepare_task(now, key, &offer.match_cache, placement) else {
                return;
            };
            let wait = format!("it is next in line on {}, behind a short job", run.host);
            let Some(task) = offer.open.send_ahead(task.into()) else {
                return;
            };
            self.idle.remove_at(size, position);
            self.record_launch(now, key, vec![run]);
            self.stop_charging(key);
            if let Some(running) = self.jobs.get_mut(&key).and_then(BatchJob::running_mut) {
                (running.is_sent_ahead, running.waits_for) = (true, Some(wait.into()));
            }
            self.ahead
                .waiting
                .entry(agent.clone())
                .or_default()
                .push_back((key, task));
            self.ahead.size = Some(size);
            self.counts.sent_ahead += 1;
        }
    }

    fn has_idle_besides(&self, size: JobSize) -> bool {
        self.idle.len() > self.idle.count(size)
    }

    /// Asks the master to return the waiting jobs as soon as other jobs compete for their slots.
    pub(super) fn recall_if_contended(&mut self) {
        if let Some(size) = self.ahead.size
            && (self.ahead.waiting.is_empty() || self.has_idle_besides(size))
        {
            self.ahead.size = None;
            if !self.ahead.waiting.is_empty() {
                self.call(Call::Revive);
            }
        }
    }

    /// Follows the master: the slot of a task that has ended passes to the first job that waits there.
    pub(super) fn pass_slot_on(&mut self, key: JobKey, update: &Update) {
        let agent = update
            .agent
            .as_ref()
            .filter(|_| update.source != Source::Master);
        let Some(agent) = agent.filter(|_| update.is_terminal()) else {
            return;
        };
        if let Some(n_early) = self.ahead.n_early.get_mut(agent).filter(|n| **n > 0) {
            *n_early -= 1;
            return;
        }
        let Some(next) = self.ahead.remove_first(agent, |_| true) else {
            return;
        };
        self.stop_charging(key);
        if let Some(running) = self.jobs.get_mut(&next).and_then(BatchJob::running_mut) {
            (running.waits_for, running.run.launched) = (None, self.now);
            self.start_charging(next);
        }
    }

    /// Makes a job idle again if this update says that the master returned it. Its run never started,
    /// so it does not count.
    pub(super) fn take_back(&mut self, now: Timestamp, key: JobKey, update: &Update) -> bool {
        let pause = match update.state {
            TaskState::TaskDropped => PAUSE_AFTER_RETURN,
            TaskState::TaskError => PAUSE_AFTER_ERROR,
            _ => return false,
        };
        let is_waiting =
            |it: &ActiveRun| it.is_sent_ahead && it.run.started.is_none() && it.eviction.is_none();
        let Some(job) =
            (self.jobs.get_mut(&key)).filter(|job| job.running().is_some_and(is_waiting))
        else {
            return false;
        };
        let last_run = job.last_run.take();
        self.detach_run(key);
        if let Some(job) = self.jobs.get_mut(&key) {
            (job.starts, job.last_run) = (job.starts.saturating_sub(1), last_run);
        }
        self.make_idle(now, key, None);
        self.scheduler.acknowledge(update);
        self.ahead.paused_until = self.ahead.paused_until.max(now + pause);
        self.counts.returned += 1;
        true
    }

    /// Keeps a result for a few milliseconds while jobs wait ahead, and returns any other input. The
    /// agent keeps an update until it is acknowledged, so none can be lost.
    pub(super) fn merge_results(
        &mut self,
        now: Timestamp,
        input: QueueInput,
    ) -> Option<QueueInput> {
        let may_wait = !self.ahead.waiting.is_empty()
            && self.failed_step.is_none()
            && self.ahead.next_deadline().is_none_or(|at| now < at);
        match input {
            QueueInput::Update(update) if may_wait && update.state == TaskState::TaskFinished => {
                let (_, results) =
                    (self.ahead.results).get_or_insert_with(|| (now + MERGE_WINDOW, Vec::new()));
                results.push(update);
                None
            }
            input @ QueueInput::Plan(_) => Some(input),
            input => {
                for update in self
                    .ahead
                    .results
                    .take()
                    .into_iter()
                    .flat_map(|(_, all)| all)
                {
                    self.receive(now, Event::Update(update));
                }
                Some(input)
            }
        }
    }
}
