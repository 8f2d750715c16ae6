//! A worker's lifecycle: its start, its reports, and what happens to its batch when it ends.
//!
//! Workers are soft state. A new leader kills the tasks that it does not know.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use allotment_framework_sdk::runtime::Failure;
use allotment_framework_sdk::{AgentId, Reason, TaskId, TaskState, Timestamp, Update};
use http::StatusCode;

use super::dispatch::{CallOrigin, DispatchedCall};
use super::function::FunctionState;
use super::{FunctionsCore, FunctionsEffect, FunctionsSharedState, LinkPeer};
use crate::link::{CallOutcome, LinkFrame};
use crate::worker::{INIT_TIME, KILLED_MESSAGE, UNREACHABLE, timeout_message};

/// A worker enforces timeouts itself. After this much more, it counts as hung.
const SLACK: Duration = Duration::from_secs(10);
/// How long a broken link waits for the status update that gives the cause.
const CAUSE_WAIT: Duration = Duration::from_secs(3);
/// How long a synchronous call may still finish after its agent became unreachable. Often only the
/// agent is silent, and unlike an event, the call cannot be repeated elsewhere.
const UNREACHABLE_WAIT: Duration = Duration::from_secs(30);
const STOP_GRACE: Duration = Duration::from_secs(1);
/// A map item fails after it has lost this many workers.
const LOSSES_MAX: u8 = 10;
/// Work fails after this many agents could not start a worker.
const START_FAILURES_MAX: usize = 5;
/// The pause after that, and how long the failures are remembered.
const START_PAUSE: Duration = Duration::from_secs(1);
const START_MEMORY: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WorkerPhase {
    Starting,
    Ready,
    /// Its link has broken, and its task's last update is awaited.
    Disconnected {
        was_ready: bool,
    },
}

#[derive(Debug)]
pub(super) struct Worker {
    pub(super) agent: AgentId,
    pub(super) hostname: String,
    pub(super) phase: WorkerPhase,
    /// It gets no more work, and stops when it has none.
    pub(super) is_retiring: bool,
    /// For what the master has asked it to make way.
    pub(super) yield_cause: Option<String>,
    /// It has been given a call.
    pub(super) was_used: bool,
    /// It has sent a part of a result, and waits until the map has room for the next.
    pub(super) is_paused: bool,
    /// Each part of a result can ask for a reply, and the reply to a lost attempt may arrive first.
    /// Any further one is dropped, so that a client cannot fill its queue.
    pub(super) n_replies_allowed: u8,
    /// It knows that it is retiring.
    pub(super) is_notified: bool,
    /// Since when its agent has been unreachable.
    pub(super) unreachable_since: Option<Timestamp>,
    /// Its task is running, so it must soon be ready.
    pub(super) is_running: bool,
    pub(super) batch: VecDeque<DispatchedCall>,
    pub(super) launched: Timestamp,
    /// When it last changed its phase, got a batch or reported a result.
    pub(super) since: Timestamp,
    /// The timeout of the definition that it runs.
    pub(super) timeout: Duration,
    /// How long it may take to become ready, and how long it stays without work.
    pub(super) start_timeout: Duration,
    pub(super) idle_timeout: Duration,
}

/// Recent workers that ended before they were ready.
#[derive(Debug, Default)]
pub(super) struct StartFailures {
    /// Further workers avoid these.
    pub(super) agents: BTreeSet<AgentId>,
    pub(super) last: Option<(Timestamp, String)>,
    pub(super) paused_until: Option<Timestamp>,
}

/// Why a worker has ended.
enum WorkerEndCause {
    /// The call that it ran is responsible.
    Call { kind: &'static str, message: String },
    /// Its task failed in this way, so a call that it ran is probably responsible.
    Failed { kind: &'static str, message: String },
    /// It was preempted, killed or lost with its agent.
    Cluster(String),
}

/// The function that a worker's task belongs to.
pub fn function_of(task: &TaskId) -> &str {
    task.as_str().split('.').nth(1).unwrap_or_default()
}

impl Worker {
    pub(super) fn is_available(&self) -> bool {
        self.phase == WorkerPhase::Ready && !self.is_retiring && self.batch.is_empty()
    }

    fn has_caller(&self) -> bool {
        let origin = self.batch.front().map(|job| job.origin);
        self.phase == WorkerPhase::Ready && matches!(origin, Some(CallOrigin::Call { .. }))
    }

    pub(super) fn deadline(&self) -> Option<Timestamp> {
        let hung = self.since + INIT_TIME + self.timeout * 2 + SLACK;
        match self.phase {
            WorkerPhase::Disconnected { .. } => Some(self.since + CAUSE_WAIT),
            _ if self.is_paused => self.unreachable_since.map(|at| at + UNREACHABLE_WAIT),
            _ if !self.batch.is_empty() => {
                Some((self.unreachable_since).map_or(hung, |at| hung.min(at + UNREACHABLE_WAIT)))
            }
            _ if self.is_retiring => Some(self.since),
            WorkerPhase::Starting => self
                .is_running
                .then(|| self.since + self.start_timeout + SLACK),
            WorkerPhase::Ready => Some(self.since + self.idle_timeout),
        }
    }
}

impl FunctionState {
    pub(super) fn on_connected(&self, task: &TaskId) -> Result<(), Failure> {
        match self.workers.get(task) {
            Some(worker) if worker.phase == WorkerPhase::Starting => Ok(()),
            _ => Err(Failure::new(
                StatusCode::GONE,
                "this worker is no longer needed",
            )),
        }
    }

    pub(super) fn on_report(
        &mut self,
        task: &TaskId,
        frame: LinkFrame,
        shared: &mut FunctionsSharedState,
    ) {
        let Some(worker) = self.workers.get_mut(task) else {
            return;
        };
        if let Some(error) = frame.error {
            return self.lose(
                task,
                WorkerEndCause::Failed {
                    kind: "Runtime.InvalidEntrypoint",
                    message: format!("{error:.1000}"),
                },
                shared,
            );
        }
        worker.is_retiring |= frame.is_leaving;
        if frame.is_ready && worker.phase == WorkerPhase::Starting {
            (worker.phase, worker.since) = (WorkerPhase::Ready, shared.now);
            if !worker.is_retiring && self.stored.is_image() {
                self.pulled
                    .retain(|agent| shared.scheduler.plan().agents.contains_key(agent));
                self.pulled.insert(worker.agent.clone());
            }
            self.scaling.progressed = Some(shared.now);
            if self.start_failures.agents.is_empty() {
                self.start_failures.last = None;
            }
        }
        let (mut done, mut n_done) = (Vec::with_capacity(frame.outcomes.len()), 0);
        for outcome in frame.outcomes {
            if !outcome.has_more {
                n_done += usize::from(!worker.batch.is_empty());
                done.extend(worker.batch.pop_front().map(|job| (job, outcome)));
            } else if !std::mem::replace(&mut worker.is_paused, true) {
                worker.n_replies_allowed = 2;
                done.extend(worker.batch.front().map(|job| (job.clone(), outcome)));
            }
        }
        let n_kept = worker
            .batch
            .len()
            .saturating_sub(frame.returned.try_into().unwrap_or(usize::MAX));
        let returned = worker.batch.split_off(n_kept);
        if n_done > 0 {
            worker.since = shared.now;
            self.scaling
                .on_finished(n_done, Duration::from_micros(frame.micros), shared.now);
        }
        self.requeue(returned);
        for (job, outcome) in done {
            match outcome.has_more {
                true => self.forward_to_map(&job, outcome),
                false => self.finish(&job, outcome, shared),
            }
        }
    }

    pub(super) fn on_disconnected(&mut self, task: &TaskId, shared: &FunctionsSharedState) {
        let Some(worker) = self.workers.get_mut(task) else {
            return;
        };
        if matches!(worker.phase, WorkerPhase::Disconnected { .. }) {
            return;
        }
        let was_ready = worker.phase == WorkerPhase::Ready;
        (worker.phase, worker.since) = (WorkerPhase::Disconnected { was_ready }, shared.now);
        // The cause could not be pinned on one of several items, so they need not wait for it.
        if worker.batch.len() > 1 {
            let batch = std::mem::take(&mut worker.batch);
            self.requeue_lost(batch);
        }
    }

    fn requeue_lost(&mut self, mut batch: VecDeque<DispatchedCall>) {
        for job in &mut batch {
            if let CallOrigin::Map { map, losses } = &mut job.origin {
                *losses += 1;
                (self.maps.get_mut(map).into_iter()).for_each(|it| it.has_lost_attempt = true);
            }
        }
        self.requeue(batch);
    }

    /// Stops idle and retiring workers, and gives up on silent ones.
    pub(super) fn expire_workers(&mut self, shared: &mut FunctionsSharedState) {
        if self
            .start_failures
            .last
            .as_ref()
            .is_some_and(|(at, _)| shared.now.since(*at) > START_MEMORY)
        {
            self.start_failures = StartFailures::default();
        }
        if !self.start_failures.agents.is_empty()
            && self.workers.is_empty()
            && !self.has_untried_agent(shared)
        {
            self.start_failures.agents.clear();
        }
        if let Some(limit) = self.definition().workers_max {
            let staying = self
                .workers
                .values_mut()
                .filter(|worker| !worker.is_retiring);
            staying
                .skip(limit as usize)
                .for_each(|worker| worker.is_retiring = true);
        }
        let has_work = self.n_startable() > 0;
        let due = self.workers.iter().filter(|(_, worker)| {
            let is_needed = has_work && worker.is_available();
            !is_needed && worker.deadline().is_some_and(|at| at <= shared.now)
        });
        let due: Vec<_> = due
            .map(|(task, worker)| {
                let cause = match worker.phase {
                    WorkerPhase::Disconnected { .. } => {
                        Some(WorkerEndCause::Cluster("its connection broke".to_owned()))
                    }
                    _ if worker.unreachable_since.is_some() => Some(WorkerEndCause::Cluster(
                        "its agent is unreachable".to_owned(),
                    )),
                    _ if !worker.batch.is_empty() => Some(WorkerEndCause::Call {
                        kind: "Sandbox.Timedout",
                        message: timeout_message(worker.timeout),
                    }),
                    WorkerPhase::Starting if !worker.is_retiring => Some(WorkerEndCause::Failed {
                        kind: "Sandbox.Failure",
                        message: "it did not become ready".to_owned(),
                    }),
                    WorkerPhase::Starting | WorkerPhase::Ready => None,
                };
                (task.clone(), cause)
            })
            .collect();
        for (task, cause) in due {
            match cause {
                Some(cause) => self.lose(&task, cause, shared),
                None => self.stop(&task, shared),
            }
        }
    }

    /// After a change of the definition: running calls finish, and new ones get new workers.
    pub(super) fn replace_workers(&mut self) {
        self.workers
            .values_mut()
            .for_each(|worker| worker.is_retiring = true);
        self.start_failures = StartFailures::default();
        self.pulled.clear();
        (self.scaling.mean, self.last_error) = (None, None);
    }

    /// Stops and forgets a worker. Its batch is queued again.
    pub(super) fn stop(&mut self, task: &TaskId, shared: &mut FunctionsSharedState) {
        if let Some(worker) = self.workers.remove(task) {
            kill(task, &worker.agent, shared);
            self.requeue(worker.batch);
        }
    }

    fn lose(&mut self, task: &TaskId, cause: WorkerEndCause, shared: &mut FunctionsSharedState) {
        let Some(worker) = self.workers.remove(task) else {
            return;
        };
        kill(task, &worker.agent, shared);
        let was_ready = matches!(
            worker.phase,
            WorkerPhase::Ready | WorkerPhase::Disconnected { was_ready: true }
        );
        let (kind, message, is_own) = match cause {
            WorkerEndCause::Failed { kind, message } if !was_ready && !worker.is_retiring => {
                return self.on_start_failed(worker, kind, &message, shared);
            }
            WorkerEndCause::Call { kind, message } | WorkerEndCause::Failed { kind, message } => {
                (kind, message, true)
            }
            WorkerEndCause::Cluster(reason) => (
                "Sandbox.Failure",
                format!("the worker on {} was lost: {reason}", worker.hostname),
                false,
            ),
        };
        // A synchronous call may have had effects, so only its caller may repeat it.
        let blamed = worker.batch.front().filter(|job| match job.origin {
            CallOrigin::Call { .. } => true,
            CallOrigin::Event(_) => is_own,
            CallOrigin::Map { losses, .. } => {
                worker.batch.len() == 1 && (is_own || losses >= LOSSES_MAX)
            }
        });
        match blamed {
            Some(job) => self.finish(
                job,
                CallOutcome::error(kind, &job.item.attributed(&message)),
                shared,
            ),
            None => self.requeue_lost(worker.batch),
        }
    }

    fn on_start_failed(
        &mut self,
        worker: Worker,
        kind: &str,
        message: &str,
        shared: &mut FunctionsSharedState,
    ) {
        let message = format!("a worker could not start on {}: {message}", worker.hostname);
        let failures = &mut self.start_failures;
        failures.agents.insert(worker.agent);
        failures.last = Some((shared.now, message.clone()));
        let has_hope = failures.agents.len() < START_FAILURES_MAX && self.has_untried_agent(shared);
        if has_hope || !self.workers.is_empty() {
            return;
        }
        self.start_failures.agents.clear();
        self.start_failures.paused_until = Some(shared.now + START_PAUSE);
        self.fail_waiting(&CallOutcome::error(kind, &message), shared);
    }

    fn cause(&self, update: &Update, url: &str) -> WorkerEndCause {
        let status_message = update
            .message
            .as_deref()
            .unwrap_or_else(|| update.state.as_str_name());
        let status_message = format!("{status_message:.500}");
        let exit = update
            .exit
            .and_then(|exit| exit.code.or_else(|| Some(128 + exit.signal?)));
        match (update.state, exit) {
            _ if update.reason == Some(Reason::ContainerLimitationMemory) => {
                let limit = self.definition().memory_mib;
                let message =
                    format!("{KILLED_MESSAGE} (it needs more than its {limit} MiB of memory)");
                WorkerEndCause::Failed {
                    kind: "Runtime.OutOfMemory",
                    message,
                }
            }
            (TaskState::TaskFailed, Some(137)) => WorkerEndCause::Failed {
                kind: "Runtime.ExitError",
                message: KILLED_MESSAGE.to_owned(),
            },
            (TaskState::TaskFailed, Some(code)) if code == i32::from(UNREACHABLE) => {
                WorkerEndCause::Failed {
                    kind: "Sandbox.Failure",
                    message: format!(
                        "it cannot connect to {url}; check --ip and --advertise of `allot functions`"
                    ),
                }
            }
            (TaskState::TaskFailed | TaskState::TaskError, _) => WorkerEndCause::Failed {
                kind: "Sandbox.Failure",
                message: status_message,
            },
            _ => WorkerEndCause::Cluster(status_message),
        }
    }
}

fn kill(task: &TaskId, agent: &AgentId, shared: &mut FunctionsSharedState) {
    shared
        .effects
        .push(FunctionsEffect::Close(LinkPeer::Worker(task.clone())));
    shared.scheduler.kill(task, Some(agent), Some(STOP_GRACE));
}

impl FunctionsCore {
    pub(super) fn on_update(&mut self, update: &Update) {
        let is_over = update.is_terminal()
            || matches!(
                update.state,
                TaskState::TaskUnreachable | TaskState::TaskUnknown | TaskState::TaskGoneByOperator
            );
        let task = &update.task;
        match self
            .touch(function_of(task))
            .filter(|(it, _)| it.workers.contains_key(task))
        {
            Some((function, shared))
                if update.state == TaskState::TaskUnreachable
                    && function.workers.get(task).is_some_and(Worker::has_caller) =>
            {
                if let Some(worker) = function.workers.get_mut(task) {
                    worker.is_retiring = true;
                    worker.unreachable_since.get_or_insert(shared.now);
                }
            }
            Some((function, shared)) if is_over => {
                let cause = function.cause(update, &shared.settings.url);
                function.lose(task, cause, shared);
            }
            Some((function, shared)) => {
                if let Some(worker) = function.workers.get_mut(task) {
                    worker.unreachable_since = None;
                    worker.is_retiring |= update.state == TaskState::TaskKilling;
                    if update.state == TaskState::TaskRunning && !worker.is_running {
                        worker.is_running = true;
                        if worker.phase == WorkerPhase::Starting {
                            worker.since = shared.now;
                        }
                    }
                }
            }
            None => {
                return self
                    .shared
                    .scheduler
                    .discard_orphan(update, Some(STOP_GRACE));
            }
        }
        self.shared.scheduler.acknowledge(update);
    }

    /// Lets the workers on an agent finish their calls and stop.
    pub(super) fn leave(&mut self, is_leaving: impl Fn(&Worker) -> bool) {
        for (name, function) in &mut self.functions {
            for worker in function
                .workers
                .values_mut()
                .filter(|worker| is_leaving(worker))
            {
                worker.is_retiring = true;
                self.dirty.insert(name.clone());
            }
        }
    }
}
