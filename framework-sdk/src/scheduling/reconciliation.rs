//! Reconciliation requests and kills, which are retried until the master responds.
//!
//! A launch or a kill can be lost with a connection or an agent. A new leader also does not report
//! a task until its agent has reregistered.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_types::ExponentialBackoff;
use allotment_types::{AgentId, TaskId, Timestamp};

use super::calls::SchedulingCall;
use crate::api::{TaskState, Update};

/// The first and the longest delay between two reconciliations of a task.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
const KILL_RETRY_INTERVAL: Duration = Duration::from_secs(20);
/// The maximum number of tasks in one reconciliation request. An id has up to 255 bytes.
const RECONCILE_TASKS_MAX: usize = 5000;
/// Each task lengthens the interval of full reconciliations, which bounds their rate of updates.
const INTERVAL_PER_TASK: Duration = Duration::from_millis(10);

#[derive(Debug)]
struct Unconfirmed {
    agent: AgentId,
    reconcile_at: Timestamp,
}

#[derive(Debug)]
struct UnconfirmedKill {
    agent: Option<AgentId>,
    grace: Option<Duration>,
    /// Its agent is unreachable, so it is forgotten instead of repeated. Until then it keeps the
    /// framework from answering each `TASK_UNREACHABLE` with another kill.
    is_paused: bool,
}

impl UnconfirmedKill {
    fn call(&self, task: &TaskId) -> SchedulingCall {
        SchedulingCall::Kill {
            task: task.clone(),
            agent: self.agent.clone(),
            grace: self.grace,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Reconciler {
    unconfirmed: BTreeMap<TaskId, Unconfirmed>,
    /// When to check for overdue responses, and the delay after that.
    retry_at: Option<Timestamp>,
    pause: Duration,
    /// The next full reconciliation. There is none while the framework has no tasks.
    full_at: Option<Timestamp>,
    kills: BTreeMap<TaskId, UnconfirmedKill>,
    kill_at: Option<Timestamp>,
}

fn lower_deadline(deadline: &mut Option<Timestamp>, at: Timestamp) {
    *deadline = Some(deadline.map_or(at, |known| known.min(at)));
}

fn push_reconcile_calls(tasks: &[(TaskId, AgentId)], calls: &mut Vec<SchedulingCall>) {
    let parts = tasks.chunks(RECONCILE_TASKS_MAX);
    calls.extend(parts.map(|part| SchedulingCall::Reconcile(part.to_vec())));
}

impl Reconciler {
    /// Reconciles a task at this time, unless an update arrives first.
    pub(super) fn expect_update(&mut self, task: TaskId, agent: AgentId, reconcile_at: Timestamp) {
        self.unconfirmed.insert(
            task,
            Unconfirmed {
                agent,
                reconcile_at,
            },
        );
        lower_deadline(&mut self.retry_at, reconcile_at);
    }

    /// Expects an update for a launched task. Drops any pending kill, because a framework may reuse
    /// the id of a task that it has killed.
    pub(super) fn on_launch(&mut self, task: &TaskId, agent: &AgentId, ask_at: Timestamp) {
        self.kills.remove(task);
        self.expect_update(task.clone(), agent.clone(), ask_at);
    }

    /// The time of the next reconciliation of a task that got no conclusive response.
    pub(super) fn next_retry(&self, now: Timestamp) -> Timestamp {
        now + self.pause.max(PAUSE_MIN)
    }

    /// Reconciles all unconfirmed tasks in this turn.
    pub(super) fn reconcile_launches(&mut self, now: Timestamp) {
        for task in self.unconfirmed.values_mut() {
            task.reconcile_at = now;
            self.retry_at = Some(now);
        }
    }

    /// Reconciles all tasks at this time at the latest.
    pub(super) fn reconcile_by(&mut self, at: Timestamp) {
        lower_deadline(&mut self.full_at, at);
    }

    pub(super) fn on_subscribed(&mut self, now: Timestamp) {
        self.full_at = Some(now);
        self.kill_at = (!self.kills.is_empty()).then_some(now);
    }

    pub(super) fn on_update(&mut self, update: &Update, calls: &mut Vec<SchedulingCall>) {
        self.unconfirmed.remove(&update.task);
        let Some(kill) = self.kills.get_mut(&update.task) else {
            return;
        };
        kill.is_paused = update.state == TaskState::TaskUnreachable;
        if is_alive(update) {
            calls.push(kill.call(&update.task));
        } else if !kill.is_paused && update.state != TaskState::TaskKilling {
            self.kills.remove(&update.task);
        }
    }

    /// Records a kill. Returns false if one is under way that is at least as strict.
    pub(super) fn kill(
        &mut self,
        task: &TaskId,
        agent: Option<AgentId>,
        grace: Option<Duration>,
    ) -> bool {
        let is_stricter = |before: Option<Duration>| {
            grace.is_some_and(|grace| before.is_none_or(|before| grace < before))
        };
        let is_new = self
            .kills
            .get(task)
            .is_none_or(|pending| is_stricter(pending.grace));
        if is_new {
            let kill = UnconfirmedKill {
                agent,
                grace,
                is_paused: false,
            };
            self.kills.insert(task.clone(), kill);
        }
        is_new
    }

    pub(super) fn is_full_due(&self, now: Timestamp) -> bool {
        self.full_at.is_some_and(|at| at <= now)
    }

    /// Reconciles the framework's tasks explicitly, and then implicitly, to find orphans.
    pub(super) fn reconcile(
        &mut self,
        now: Timestamp,
        tasks: Vec<(TaskId, AgentId)>,
        interval: Duration,
        calls: &mut Vec<SchedulingCall>,
    ) {
        push_reconcile_calls(&tasks, calls);
        calls.push(SchedulingCall::Reconcile(Vec::new()));
        let by_size = INTERVAL_PER_TASK * u32::try_from(tasks.len()).unwrap_or(u32::MAX);
        self.full_at = (!tasks.is_empty()).then(|| now + interval.max(by_size));
        (self.retry_at, self.pause) = (None, PAUSE_MIN);
        self.unconfirmed.clear();
        for (task, agent) in tasks {
            self.expect_update(task, agent, now + PAUSE_MIN);
        }
    }

    /// Retries the reconciliations and kills that are overdue.
    pub(super) fn retry_overdue(&mut self, now: Timestamp, calls: &mut Vec<SchedulingCall>) {
        if self.retry_at.is_some_and(|at| at <= now) {
            self.pause = ExponentialBackoff::new(PAUSE_MIN, PAUSE_MAX).after(self.pause);
            let mut overdue = Vec::new();
            for (id, task) in &mut self.unconfirmed {
                if task.reconcile_at <= now {
                    task.reconcile_at = now + self.pause;
                    overdue.push((id.clone(), task.agent.clone()));
                }
            }
            push_reconcile_calls(&overdue, calls);
            let next = self
                .unconfirmed
                .values()
                .map(|task| task.reconcile_at)
                .min();
            self.retry_at = next.map(|at| at.max(now + PAUSE_MIN));
        }
        if self.kill_at.take_if(|at| *at <= now).is_some() {
            self.kills.retain(|_, kill| !kill.is_paused);
            calls.extend(self.kills.iter().map(|(task, kill)| kill.call(task)));
        }
        self.retry_at.take_if(|_| self.unconfirmed.is_empty());
        self.kill_at =
            (!self.kills.is_empty()).then(|| self.kill_at.unwrap_or(now + KILL_RETRY_INTERVAL));
    }

    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        let times = [self.retry_at, self.full_at, self.kill_at];
        times.into_iter().flatten().min()
    }
}

/// Whether the task runs or is about to, and is not being killed.
pub(super) const fn is_alive(update: &Update) -> bool {
    matches!(
        update.state,
        TaskState::TaskStaging | TaskState::TaskStarting | TaskState::TaskRunning
    )
}
