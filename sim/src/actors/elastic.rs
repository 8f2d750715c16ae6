//! Two minimal elastic frameworks on the SDK's session types. They use what they are offered,
//! decline the rest, and suppress offers while idle.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_framework_sdk::{Call, Event, Offer, Update};
use allotment_proto::mesos::TaskState;
use allotment_types::{AgentId, Resources, TaskId, Timestamp};

use super::task_kinds::TaskProfile;
use crate::error::{BrokenInvariant, broken};

/// The interval at which tasks not confirmed as running are reconciled. A master that waits for an
/// agent to re-register does not answer, so once is not enough (Mesos: `reconciliation.md`).
const RECONCILE_INTERVAL: Duration = Duration::from_secs(60);
/// The minimum interval before a kill is repeated.
const KILL_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A change in a framework's demand.
#[derive(Debug, Clone)]
pub(crate) enum DemandChange {
    /// A batch job: one task of each length.
    Job(Vec<Duration>),
    /// A service that should have this many instances from now on.
    Instances(usize),
}

#[derive(Debug, Clone)]
struct PendingTask {
    /// The task's job, or `None` for an instance of the service.
    job: Option<usize>,
    duration: Option<Duration>,
    since: Timestamp,
}

#[derive(Debug, Clone)]
struct ElasticTask {
    pending: PendingTask,
    agent: AgentId,
    up: bool,
    killed: bool,
    /// Whether an update has arrived since the last disconnection. Otherwise a new master may not
    /// know the task.
    confirmed: bool,
    /// Whether the task was replaced because its agent was unreachable, so that it no longer
    /// counts.
    replaced: bool,
    /// The earliest time at which a running update triggers another kill.
    kill_again_at: Timestamp,
}

/// The submission and completion times of one job.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ElasticJobTimes {
    pub(crate) submitted: Timestamp,
    pub(crate) done: Option<Timestamp>,
    pub(crate) tasks: usize,
    left: usize,
}

/// A framework that runs as many of its tasks as it can.
#[derive(Debug, Clone)]
pub(crate) struct ElasticFramework {
    prefix: String,
    needs: Resources,
    /// Future demand changes, earliest first.
    script: VecDeque<(Timestamp, DemandChange)>,
    waiting: VecDeque<PendingTask>,
    running: BTreeMap<TaskId, ElasticTask>,
    jobs: Vec<ElasticJobTimes>,
    /// For each instance, the time from being requested until it ran.
    waits: Vec<Duration>,
    instances_wanted: usize,
    suppressed: bool,
    launched: u64,
    reconcile_at: Timestamp,
    /// The profile of the tasks launched from now on.
    pub(crate) task_profile: TaskProfile,
}

impl ElasticFramework {
    /// Every task requests `needs` and is named `PREFIX-NUMBER`.
    pub(crate) fn new(
        prefix: &str,
        needs: Resources,
        script: Vec<(Timestamp, DemandChange)>,
    ) -> Self {
        Self {
            prefix: prefix.to_owned(),
            needs,
            script: script.into(),
            waiting: VecDeque::new(),
            running: BTreeMap::new(),
            jobs: Vec::new(),
            waits: Vec::new(),
            instances_wanted: 0,
            suppressed: true,
            launched: 0,
            reconcile_at: Timestamp::ZERO + RECONCILE_INTERVAL,
            task_profile: TaskProfile::Plain,
        }
    }

    /// The jobs submitted so far.
    pub(crate) fn jobs(&self) -> &[ElasticJobTimes] {
        &self.jobs
    }

    /// For each instance that ran, the time from being requested until it ran.
    pub(crate) fn waits(&self) -> &[Duration] {
        &self.waits
    }

    /// Tasks and instances that wait for an offer.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Instances that should run.
    pub(crate) fn instances_wanted(&self) -> usize {
        self.instances_wanted
    }

    /// Instances that run.
    pub(crate) fn instances_up(&self) -> usize {
        let up = |r: &&ElasticTask| r.up && !r.killed && r.pending.job.is_none();
        self.running.values().filter(up).count()
    }

    /// When [`Self::on_tick`] is due.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        let script = self.script.front().map(|(at, _)| *at);
        script.into_iter().chain([self.reconcile_at]).min()
    }

    /// Whether all scripted demand changes have been applied.
    pub(crate) fn is_script_finished(&self) -> bool {
        self.script.is_empty()
    }

    pub(crate) fn on_tick(&mut self, now: Timestamp) -> Vec<Call> {
        let mut calls = Vec::new();
        while let Some((at, _)) = self.script.front()
            && *at <= now
            && let Some((_, demand)) = self.script.pop_front()
        {
            match demand {
                DemandChange::Job(tasks) => self.on_job(now, &tasks),
                DemandChange::Instances(wanted) => self.on_scale(now, wanted, &mut calls),
            }
        }
        if self.reconcile_at <= now {
            self.reconcile_at = now + RECONCILE_INTERVAL;
            self.reconcile(
                |running| !running.up || running.killed || !running.confirmed,
                &mut calls,
            );
        }
        self.revive_or_suppress(&mut calls);
        calls
    }

    fn reconcile(&self, wanted: impl Fn(&ElasticTask) -> bool, calls: &mut Vec<Call>) {
        let tasks: Vec<_> = self
            .running
            .iter()
            .filter(|(_, running)| wanted(running))
            .map(|(task, running)| (task.clone(), Some(running.agent.clone())))
            .collect();
        // An empty list would reconcile all tasks.
        if !tasks.is_empty() {
            calls.push(Call::Reconcile(tasks));
        }
    }

    fn on_job(&mut self, now: Timestamp, tasks: &[Duration]) {
        let job = self.jobs.len();
        self.jobs.push(ElasticJobTimes {
            submitted: now,
            done: None,
            tasks: tasks.len(),
            left: tasks.len(),
        });
        self.waiting.extend(tasks.iter().map(|lasts| PendingTask {
            job: Some(job),
            duration: Some(*lasts),
            since: now,
        }));
    }

    fn on_scale(&mut self, now: Timestamp, wanted: usize, calls: &mut Vec<Call>) {
        self.instances_wanted = wanted;
        let alive = self.running.values().filter(|r| !r.killed).count() + self.waiting.len();
        let pending = PendingTask {
            job: None,
            duration: None,
            since: now,
        };
        self.waiting
            .extend(std::iter::repeat_n(pending, wanted.saturating_sub(alive)));
        let mut surplus = alive.saturating_sub(wanted);
        let unlaunched = surplus.min(self.waiting.len());
        self.waiting.truncate(self.waiting.len() - unlaunched);
        surplus -= unlaunched;
        let to_kill = self.running.iter_mut().rev().filter(|(_, r)| !r.killed);
        for (task, running) in to_kill.take(surplus) {
            running.killed = true;
            calls.push(Call::Kill {
                task: task.clone(),
                agent: Some(running.agent.clone()),
                grace: None,
            });
        }
    }

    /// Revives offers when tasks are waiting, and suppresses them otherwise.
    fn revive_or_suppress(&mut self, calls: &mut Vec<Call>) {
        let idle = self.waiting.is_empty();
        if idle != self.suppressed {
            self.suppressed = idle;
            calls.push(if idle { Call::Suppress } else { Call::Revive });
        }
    }

    pub(crate) fn on_event(&mut self, now: Timestamp, event: &Event) -> Vec<Call> {
        let mut calls = Vec::new();
        match event {
            Event::Subscribed { .. } => {
                self.reconcile(|_| true, &mut calls);
                // A kill may have been lost with the last connection.
                for (task, running) in self.running.iter().filter(|(_, r)| r.killed) {
                    calls.push(Call::Kill {
                        task: task.clone(),
                        agent: Some(running.agent.clone()),
                        grace: None,
                    });
                }
            }
            Event::Offers(offers) => {
                for offer in offers {
                    calls.push(self.on_offer(offer));
                }
                self.revive_or_suppress(&mut calls);
            }
            Event::Update(update) => {
                self.on_update(now, update);
                calls.extend(update.acknowledgement());
                self.kill_again(now, update, &mut calls);
                self.revive_or_suppress(&mut calls);
            }
            Event::Disconnected { .. } => {
                for running in self.running.values_mut() {
                    running.confirmed = false;
                }
            }
            Event::Rescinded(_)
            | Event::InverseOffers(_)
            | Event::InverseRescinded(_)
            | Event::AgentLost(_)
            | Event::Executor { .. }
            | Event::Rejected { .. }
            | Event::Error(_) => {}
        }
        calls
    }

    fn on_offer(&mut self, offer: &Offer) -> Call {
        let mut rest = offer.resources.clone();
        let mut tasks = Vec::new();
        while rest.contains(&self.needs)
            && let Some(pending) = self.waiting.pop_front()
        {
            rest.subtract(&self.needs);
            self.launched += 1;
            let name = format!("{}-{:06}", self.prefix, self.launched);
            let Ok(id) = TaskId::parse(&name) else {
                break;
            };
            let number = self.launched;
            let task = self
                .task_profile
                .task(id.clone(), &self.needs, pending.duration, number);
            tasks.push(task);
            let running = ElasticTask {
                pending,
                agent: offer.agent.clone(),
                up: false,
                killed: false,
                confirmed: true,
                replaced: false,
                kill_again_at: Timestamp::ZERO,
            };
            self.running.insert(id, running);
        }
        let offers = vec![offer.id.clone()];
        if tasks.is_empty() {
            return Call::Decline {
                offers,
                refuse_for: None,
            };
        }
        Call::Accept {
            agent: offer.agent.clone(),
            offers,
            tasks,
            refuse_for: None,
        }
    }

    fn on_update(&mut self, now: Timestamp, update: &Update) {
        if !update.is_terminal() {
            if let Some(running) = self.running.get_mut(&update.task) {
                let up = update.state == TaskState::TaskRunning;
                if up && !running.up && running.pending.job.is_none() {
                    self.waits.push(now.since(running.pending.since));
                }
                running.up = up;
                running.confirmed = true;
                if update.state == TaskState::TaskUnreachable && !running.killed {
                    // The task may never return. If it does, it is killed.
                    running.killed = true;
                    running.replaced = true;
                    let pending = running.pending.clone();
                    self.waiting.push_front(PendingTask {
                        since: now,
                        ..pending
                    });
                }
            }
            return;
        }
        let Some(ended) = self.running.remove(&update.task) else {
            return;
        };
        if ended.replaced {
            return;
        }
        let finished = update.state == TaskState::TaskFinished;
        match ended.pending.job {
            Some(job) if finished => {
                if let Some(times) = self.jobs.get_mut(job) {
                    times.left -= 1;
                    if times.left == 0 {
                        times.done = Some(now);
                    }
                }
            }
            Some(_) => self.waiting.push_front(ended.pending),
            None if ended.killed => {}
            None => self.waiting.push_back(PendingTask {
                since: now,
                ..ended.pending
            }),
        }
    }

    /// Repeats a kill, which may have been lost with a master, when the task is reported as
    /// running. The repetition is delayed because a master may answer a kill with the task's latest
    /// state.
    fn kill_again(&mut self, now: Timestamp, update: &Update, calls: &mut Vec<Call>) {
        let Some(running) = self.running.get_mut(&update.task) else {
            return;
        };
        if running.killed
            && update.uuid.is_none()
            && update.state == TaskState::TaskRunning
            && running.kill_again_at <= now
        {
            running.kill_again_at = now + KILL_RETRY_INTERVAL;
            calls.push(Call::Kill {
                task: update.task.clone(),
                agent: Some(running.agent.clone()),
                grace: None,
            });
        }
    }

    /// Checks that every job is done and the service has its instances, so that nothing starves
    /// while resources are free.
    pub(crate) fn check_settled(&self) -> Result<(), BrokenInvariant> {
        let mut jobs = self.jobs.iter().enumerate();
        if let Some((job, times)) = jobs.find(|(_, job)| job.done.is_none()) {
            return Err(broken!(
                "no framework starves: {}'s job {job} of {} tasks, submitted at {}, is not done",
                self.prefix,
                times.tasks,
                times.submitted
            ));
        }
        if self.instances_up() != self.instances_wanted {
            return Err(broken!(
                "no framework starves: {} of {} instances of {} are running",
                self.instances_up(),
                self.instances_wanted,
                self.prefix
            ));
        }
        Ok(())
    }
}
