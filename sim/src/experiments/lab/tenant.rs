//! A framework of a scenario file. It receives jobs and launches tasks according to its policy.
//!
//! Scenarios have no faults, so it neither reconciles nor persists anything. A task that does not
//! finish returns to the front of its queue.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_framework_sdk::{Call, Command, Event, Offer, Task, Update};
use allotment_proto::mesos::TaskState;
use allotment_types::{AgentId, OfferId, Resources, TaskId, Timestamp};

use super::file::{FrameworkGroup, OfferPolicy};
use super::workload::ScenarioWorkload;

/// How many waiting jobs are tried against an offer: enough that a large task at the head does not
/// block small ones, and few enough to keep offers cheap.
const JOBS_TRIED: usize = 32;

/// Tasks of one job that wait for an offer.
#[derive(Debug)]
struct TenantPendingJob {
    needs: Resources,
    job: usize,
    since: Timestamp,
    durations: VecDeque<Duration>,
}

#[derive(Debug)]
struct TenantTask {
    agent: AgentId,
    needs: Resources,
    duration: Duration,
    job: usize,
    since: Timestamp,
    up: bool,
}

/// The submission and completion times of one job.
#[derive(Debug, Clone, Copy)]
pub(super) struct TenantJobTimes {
    pub(super) submitted: Timestamp,
    pub(super) done: Option<Timestamp>,
    pub(super) tasks: usize,
    left: usize,
}

/// One framework.
#[derive(Debug)]
pub(crate) struct ScenarioTenant {
    name: String,
    policy: OfferPolicy,
    at_least: Resources,
    holds_offers: bool,
    refuse_for: Option<Duration>,
    workload: ScenarioWorkload,
    waiting: VecDeque<TenantPendingJob>,
    n_waiting: usize,
    running: BTreeMap<TaskId, TenantTask>,
    /// The resources held by its tasks, from launch to end.
    used: Resources,
    used_on: BTreeMap<AgentId, Resources>,
    jobs: Vec<TenantJobTimes>,
    /// Seconds from submission to running, one entry per task that ran.
    waits: Vec<f64>,
    suppressed: bool,
    launched: u64,
}

impl ScenarioTenant {
    pub(super) fn new(name: String, group: &FrameworkGroup, workload: ScenarioWorkload) -> Self {
        Self {
            name,
            policy: group.policy,
            at_least: group.at_least.clone().unwrap_or_default(),
            holds_offers: group.holds_offers,
            refuse_for: group.refuse_for.map(|span| span.0),
            workload,
            waiting: VecDeque::new(),
            n_waiting: 0,
            running: BTreeMap::new(),
            used: Resources::EMPTY,
            used_on: BTreeMap::new(),
            jobs: Vec::new(),
            waits: Vec::new(),
            suppressed: group.policy != OfferPolicy::Idle,
            launched: 0,
        }
    }

    /// Whether the framework subscribes with offers suppressed.
    pub(super) fn starts_suppressed(&self) -> bool {
        self.suppressed
    }

    /// The resources held by its tasks.
    pub(super) fn used(&self) -> &Resources {
        &self.used
    }

    /// The resources held by its tasks on each machine.
    pub(super) fn used_on(&self) -> &BTreeMap<AgentId, Resources> {
        &self.used_on
    }

    /// Whether it would start a task on these resources, if it had them.
    pub(super) fn would_use(&self, resources: &Resources) -> bool {
        let mut candidates = self.waiting.iter().take(JOBS_TRIED);
        resources.contains(&self.at_least) && candidates.any(|job| resources.contains(&job.needs))
    }

    /// Tasks that wait for an offer.
    pub(super) fn n_waiting(&self) -> usize {
        self.n_waiting
    }

    /// The jobs submitted so far.
    pub(super) fn jobs(&self) -> &[TenantJobTimes] {
        &self.jobs
    }

    /// Seconds from submission to running, of every task that ran.
    pub(super) fn waits(&self) -> &[f64] {
        &self.waits
    }

    /// The submission time of its oldest waiting task.
    pub(super) fn waits_since(&self) -> Option<Timestamp> {
        self.waiting.iter().map(|job| job.since).min()
    }

    /// Whether all jobs have been submitted and finished.
    pub(super) fn is_done(&self) -> bool {
        self.workload.next_at().is_none() && self.waiting.is_empty() && self.running.is_empty()
    }

    /// When [`Self::on_tick`] is due.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.workload.next_at()
    }

    pub(crate) fn on_tick(&mut self, now: Timestamp) -> Vec<Call> {
        while let Some(job) = self.workload.take_due(now) {
            self.n_waiting += job.durations.len();
            self.waiting.push_back(TenantPendingJob {
                needs: job.needs,
                job: self.jobs.len(),
                since: now,
                durations: job.durations.iter().copied().collect(),
            });
            self.jobs.push(TenantJobTimes {
                submitted: now,
                done: None,
                tasks: job.durations.len(),
                left: job.durations.len(),
            });
        }
        let mut calls = Vec::new();
        self.revive_or_suppress(&mut calls);
        calls
    }

    pub(crate) fn on_event(&mut self, now: Timestamp, event: &Event) -> Vec<Call> {
        let mut calls = Vec::new();
        match event {
            Event::Offers(offers) if self.policy == OfferPolicy::Idle => {
                if !self.holds_offers {
                    let all = offers.iter().map(|offer| offer.id.clone());
                    calls.extend(self.decline(all.collect()));
                }
            }
            Event::Offers(offers) => {
                let mut useless = Vec::new();
                for offer in offers {
                    match self.accept(offer) {
                        Some(accept) => calls.push(accept),
                        None => useless.push(offer.id.clone()),
                    }
                }
                // Suppress before declining, so that the declined resources are not offered again.
                self.revive_or_suppress(&mut calls);
                calls.extend(self.decline(useless));
            }
            Event::Update(update) => {
                self.on_update(now, update);
                calls.extend(update.acknowledgement());
                self.revive_or_suppress(&mut calls);
            }
            Event::Subscribed { .. }
            | Event::Disconnected { .. }
            | Event::Rescinded(_)
            | Event::AgentLost(_)
            | Event::Executor { .. }
            | Event::InverseOffers(_)
            | Event::InverseRescinded(_)
            | Event::Rejected { .. }
            | Event::Error(_) => {}
        }
        calls
    }

    /// Declines all unusable offers of a batch in one call, as schedulers of large clusters do. One
    /// call per offer would be ten thousand messages.
    ///
    /// A suppressed framework needs no filter, since its next REVIVE would clear it.
    fn decline(&self, offers: Vec<OfferId>) -> Option<Call> {
        let refuse_for = if self.suppressed {
            Some(Duration::ZERO)
        } else {
            self.refuse_for
        };
        (!offers.is_empty()).then_some(Call::Decline { offers, refuse_for })
    }

    fn accept(&mut self, offer: &Offer) -> Option<Call> {
        let tasks = if offer.resources.contains(&self.at_least) {
            self.fill(offer)
        } else {
            Vec::new()
        };
        (!tasks.is_empty()).then(|| Call::Accept {
            agent: offer.agent.clone(),
            offers: vec![offer.id.clone()],
            tasks,
            refuse_for: self.refuse_for,
        })
    }

    /// Launches as many tasks as fit, oldest jobs first.
    fn fill(&mut self, offer: &Offer) -> Vec<Task> {
        let mut rest = offer.resources.clone();
        let mut tasks = Vec::new();
        if self.waiting.is_empty() {
            return tasks;
        }
        for waiting in self.waiting.iter_mut().take(JOBS_TRIED) {
            while rest.contains(&waiting.needs)
                && let Some(duration) = waiting.durations.pop_front()
            {
                self.launched += 1;
                let Ok(id) = TaskId::parse(&format!("{}-{}", self.name, self.launched)) else {
                    break;
                };
                rest.subtract(&waiting.needs);
                self.used.add(&waiting.needs);
                let here = self.used_on.entry(offer.agent.clone()).or_default();
                here.add(&waiting.needs);
                self.n_waiting -= 1;
                let line = format!("sleep {}", duration.as_secs_f64());
                let command = Command::Shell(line);
                tasks.push(Task::new(id.clone(), waiting.needs.clone(), command));
                let running = TenantTask {
                    agent: offer.agent.clone(),
                    needs: waiting.needs.clone(),
                    duration,
                    job: waiting.job,
                    since: waiting.since,
                    up: false,
                };
                self.running.insert(id, running);
            }
        }
        self.waiting.retain(|waiting| !waiting.durations.is_empty());
        tasks
    }

    fn on_update(&mut self, now: Timestamp, update: &Update) {
        if !update.is_terminal() {
            if update.state == TaskState::TaskRunning
                && let Some(running) = self.running.get_mut(&update.task)
                && !std::mem::replace(&mut running.up, true)
            {
                self.waits.push(now.since(running.since).as_secs_f64());
            }
            return;
        }
        let Some(ended) = self.running.remove(&update.task) else {
            return;
        };
        self.used.subtract(&ended.needs);
        if let Some(here) = self.used_on.get_mut(&ended.agent) {
            here.subtract(&ended.needs);
        }
        if update.state != TaskState::TaskFinished {
            self.n_waiting += 1;
            self.waiting.push_front(TenantPendingJob {
                needs: ended.needs,
                job: ended.job,
                since: ended.since,
                durations: VecDeque::from([ended.duration]),
            });
        } else if let Some(job) = self.jobs.get_mut(ended.job) {
            job.left -= 1;
            if job.left == 0 {
                job.done = Some(now);
            }
        }
    }

    /// Revives offers when tasks are waiting, and suppresses them otherwise.
    fn revive_or_suppress(&mut self, calls: &mut Vec<Call>) {
        let idle = self.waiting.is_empty() && self.policy != OfferPolicy::Idle;
        if idle != self.suppressed {
            self.suppressed = idle;
            calls.push(if idle { Call::Suppress } else { Call::Revive });
        }
    }
}
