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
/// The most responses that a full reconciliation awaits at a time. The master disconnects a
/// framework that has 65,536 events to read.
const AWAITED_MAX: usize = 2 * RECONCILE_TASKS_MAX;
/// The master answers an implicit reconciliation at once, so a framework with more tasks sends none.
const IMPLICIT_TASKS_MAX: usize = 50_000;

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
    /// When a full reconciliation was requested.
    full_at: Option<Timestamp>,
    /// The start of the current interval between full reconciliations, and its earliest end. There
    /// is none while the framework has no tasks.
    period: Option<(Timestamp, Timestamp)>,
    /// The tasks of a full reconciliation that are not asked about yet.
    backlog: BTreeMap<TaskId, AgentId>,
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

    /// Starts the periodic reconciliation, unless it is under way.
    pub(super) fn start_period(&mut self, now: Timestamp, interval: Duration) {
        self.period.get_or_insert((now, now + interval));
    }

    pub(super) fn on_subscribed(&mut self, now: Timestamp) {
        self.full_at = Some(now);
        self.kill_at = (!self.kills.is_empty()).then_some(now);
    }

    pub(super) fn on_update(&mut self, update: &Update, calls: &mut Vec<SchedulingCall>) {
        self.unconfirmed.remove(&update.task);
        self.backlog.remove(&update.task);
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
        self.next_full().is_some_and(|at| at <= now)
    }

    fn next_full(&self) -> Option<Timestamp> {
        let period_end = self.period.map(|(_, end)| end);
        self.full_at.into_iter().chain(period_end).min()
    }

    /// Reconciles the framework's tasks explicitly, and then implicitly, to find orphans.
    pub(super) fn reconcile(
        &mut self,
        now: Timestamp,
        mut tasks: Vec<(TaskId, AgentId)>,
        interval: Duration,
        calls: &mut Vec<SchedulingCall>,
    ) {
        let by_size = INTERVAL_PER_TASK * u32::try_from(tasks.len()).unwrap_or(u32::MAX);
        // Tasks that were launched during the interval lengthen it too.
        if self.full_at.is_none_or(|at| now < at)
            && let Some((start, end)) = &mut self.period
            && now < *start + by_size
        {
            *end = *start + by_size;
            return;
        }
        let n_tasks = tasks.len();
        self.full_at = None;
        self.period = (n_tasks > 0).then(|| (now, now + interval.max(by_size)));
        (self.retry_at, self.pause) = (None, PAUSE_MIN);
        self.unconfirmed.clear();
        self.backlog = tasks
            .split_off(n_tasks.min(AWAITED_MAX))
            .into_iter()
            .collect();
        self.ask(now, tasks, calls);
        if n_tasks <= IMPLICIT_TASKS_MAX {
            calls.push(SchedulingCall::Reconcile(Vec::new()));
        }
    }

    fn ask(
        &mut self,
        now: Timestamp,
        tasks: Vec<(TaskId, AgentId)>,
        calls: &mut Vec<SchedulingCall>,
    ) {
        push_reconcile_calls(&tasks, calls);
        for (task, agent) in tasks {
            self.expect_update(task, agent, now + PAUSE_MIN);
        }
    }

    /// Asks about the next tasks of the backlog.
    fn continue_full(&mut self, now: Timestamp, calls: &mut Vec<SchedulingCall>) {
        let next = std::iter::from_fn(|| self.backlog.pop_first());
        let next = next.take(RECONCILE_TASKS_MAX).collect();
        self.ask(now, next, calls);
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
            // The master is silent about the tasks of agents that it still awaits.
            if !overdue.is_empty() {
                self.continue_full(now, calls);
            }
        }
        if !self.backlog.is_empty() && self.unconfirmed.len() + RECONCILE_TASKS_MAX <= AWAITED_MAX {
            self.continue_full(now, calls);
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
        let times = [self.retry_at, self.next_full(), self.kill_at];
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Source;

    const MINUTE: Duration = Duration::from_secs(60);

    fn tasks(n: usize) -> Vec<(TaskId, AgentId)> {
        let agent: AgentId = "A1".parse().unwrap();
        let task = |number| (format!("t{number}").parse().unwrap(), agent.clone());
        (0..n).map(task).collect()
    }

    fn running(task: TaskId) -> Update {
        Update {
            task,
            agent: None,
            state: TaskState::TaskRunning,
            message: None,
            reason: None,
            source: Source::Master,
            exit: None,
            sandbox: None,
            healthy: None,
            timestamp: 0.0,
            uuid: None,
        }
    }

    #[test]
    fn many_tasks_are_reconciled_as_fast_as_the_master_responds() {
        let (mut reconciler, now) = (Reconciler::default(), Timestamp::from_secs(1000));
        let (mut calls, mut n_answered) = (Vec::new(), 0);
        reconciler.on_subscribed(now);
        reconciler.reconcile(now, tasks(IMPLICIT_TASKS_MAX + 1), MINUTE, &mut calls);
        while !calls.is_empty() {
            let mut asked = Vec::new();
            for call in std::mem::take(&mut calls) {
                let SchedulingCall::Reconcile(part) = call else {
                    panic!("unexpected {call:?}");
                };
                assert!(!part.is_empty(), "an implicit reconciliation");
                asked.extend(part);
            }
            assert!(asked.len() <= AWAITED_MAX);
            for (task, _) in asked {
                reconciler.on_update(&running(task), &mut calls);
                n_answered += 1;
            }
            reconciler.retry_overdue(now, &mut calls);
        }
        assert_eq!(n_answered, IMPLICIT_TASKS_MAX + 1);
    }

    #[test]
    fn tasks_that_start_during_an_interval_lengthen_it() {
        let (mut reconciler, start) = (Reconciler::default(), Timestamp::from_secs(1000));
        let mut calls = Vec::new();
        reconciler.start_period(start, MINUTE);
        reconciler.reconcile(start + MINUTE, tasks(12_000), MINUTE, &mut calls);
        assert_eq!(calls, []);
        assert_eq!(reconciler.next_deadline(), Some(start + 2 * MINUTE));
        reconciler.reconcile(start + 2 * MINUTE, tasks(12_000), MINUTE, &mut calls);
        assert_eq!(calls.last(), Some(&SchedulingCall::Reconcile(Vec::new())));
    }
}
