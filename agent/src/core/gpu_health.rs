//! The GPUs that are *withdrawn*: they get no tasks, because of an operator, a check or failures.
//!
//! Resources only count GPUs. Once a withdrawn device is idle, the agent therefore takes one GPU out
//! of its total, and registers again.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_proto::attributes::Attributes;
use allotment_proto::mesos;
use allotment_types::{
    ExponentialBackoff, Fixed, FrameworkId, ResourceName, ResourceValue, Resources, Timestamp,
};
use serde::{Deserialize, Serialize};

use super::changes::AgentChangeError;
use super::gpus::{assigned_numbers, sharing_key};
use super::task::{AgentTask, TaskKillReason};
use super::{AgentCore, AgentEffect, AgentStep, AgentTaskKey, ContainerOutcome};

/// The attribute with the numbers of an agent's withdrawn GPUs, such as `0/2`.
const ATTRIBUTE: &str = "allot.deactivated_gpus";
/// A task that fails later than this has been able to use its GPU.
const EARLY_FAILURE: Duration = Duration::from_secs(60);
/// This many early failures in a row withdraw a GPU. After that, one is enough.
const FAILURES_MAX: usize = 3;
/// Failures can blame a good GPU, so it is tried again after this long, and then twice as long.
const PAUSE_MIN: Duration = Duration::from_secs(5 * 60);
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum WithdrawnBy {
    Operator,
    Check,
    Failures,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GpuWithdrawal {
    by: WithdrawnBy,
    reason: String,
    /// The Unix time at which it is tried again.
    until: Option<u64>,
}

/// By their numbers.
pub(crate) type WithdrawnGpus = BTreeMap<usize, GpuWithdrawal>;

#[derive(Debug, Serialize)]
pub(crate) struct GpuStatus {
    pub(crate) number: usize,
    /// The number of tasks that use it.
    tasks: usize,
    #[serde(rename = "deactivated")]
    pub(crate) withdrawal: Option<GpuWithdrawal>,
}

/// The framework and the user of a task.
type TaskOwner = (FrameworkId, Option<String>);

fn owner(task: &AgentTask) -> TaskOwner {
    let command = task.info().command.as_ref();
    (
        task.framework().clone(),
        command.and_then(|it| it.user.clone()),
    )
}

#[derive(Debug, Clone)]
struct EndedTask {
    owner: TaskOwner,
    launched: Timestamp,
    ended: Timestamp,
}

#[derive(Debug, Default)]
struct GpuHistory {
    /// The latest early failures since a task last worked on it.
    failures: Vec<EndedTask>,
    /// How often those have withdrawn it.
    n_withdrawals: u32,
    last_success: Option<EndedTask>,
}

#[derive(Debug, Default)]
pub(super) struct GpuHealth {
    withdrawn: WithdrawnGpus,
    /// What each idle withdrawn GPU has taken out of the agent's total.
    withheld: BTreeMap<usize, Resources>,
    /// The withdrawn GPUs that the agent's attribute names.
    announced: Vec<usize>,
    is_unsaved: bool,
    /// The agent has changed since it sent its registration.
    is_unreported: bool,
    histories: BTreeMap<usize, GpuHistory>,
    /// When each live task with a GPU was launched, if that was by this process.
    launches: BTreeMap<AgentTaskKey, Timestamp>,
}

impl GpuHealth {
    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        let ends = self.withdrawn.values().filter_map(|it| it.until);
        ends.min().map(Timestamp::from_secs)
    }

    pub(super) fn is_withdrawn(&self, number: usize) -> bool {
        self.withdrawn.contains_key(&number)
    }

    /// The number of tasks in a row that have failed early on a GPU, up to a few.
    pub(super) fn n_failures(&self, number: usize) -> usize {
        self.histories
            .get(&number)
            .map_or(0, |it| it.failures.len())
    }

    fn set(&mut self, number: usize, withdrawal: Option<GpuWithdrawal>, step: &mut AgentStep) {
        if self.withdrawn.get(&number) == withdrawal.as_ref() {
            return;
        }
        self.is_unsaved = true;
        step.then.push(AgentEffect::Warn(match &withdrawal {
            Some(it) => format!("GPU {number} is deactivated: {:?}", it.reason),
            None => format!("GPU {number} is active again"),
        }));
        match withdrawal {
            Some(withdrawal) => self.withdrawn.insert(number, withdrawal),
            None => self.withdrawn.remove(&number),
        };
    }
}

impl AgentCore {
    /// The number of GPUs, including the withdrawn ones.
    pub(super) fn n_gpus(&self) -> usize {
        let offered = self.settings.resources.scalar(&ResourceName::GPUS).whole();
        usize::try_from(offered).unwrap_or(0) + self.gpu_health.withheld.len()
    }

    fn tasks_on_gpu(&self, number: usize) -> impl Iterator<Item = (&AgentTaskKey, &AgentTask)> {
        let live =
            (self.tasks.iter()).filter(|(_, task)| !task.is_ended() && !task.is_standalone());
        live.filter(move |(_, task)| assigned_numbers(task.info()).any(|it| it == number))
    }

    pub(crate) fn gpu_statuses(&self) -> Vec<GpuStatus> {
        let status = |number| GpuStatus {
            number,
            tasks: self.tasks_on_gpu(number).count(),
            withdrawal: self.gpu_health.withdrawn.get(&number).cloned(),
        };
        (0..self.n_gpus()).map(status).collect()
    }

    /// The withdrawn GPUs, if they have changed since the last call.
    pub(crate) fn take_unsaved_gpus(&mut self) -> Option<WithdrawnGpus> {
        let health = &mut self.gpu_health;
        std::mem::take(&mut health.is_unsaved).then(|| health.withdrawn.clone())
    }

    /// Withdraws the GPUs that an earlier process had withdrawn. Call it before the first step.
    pub(crate) fn recover_withdrawn_gpus(
        &mut self,
        now: Timestamp,
        mut withdrawn: WithdrawnGpus,
    ) -> AgentStep {
        let mut step = AgentStep::none();
        withdrawn.retain(|number, _| *number < self.n_gpus());
        self.gpu_health.withdrawn = withdrawn;
        self.apply_gpu_withdrawals(now, &mut step);
        step
    }

    /// An operator overrules every verdict. A check lifts only its own.
    pub(super) fn set_gpu(
        &mut self,
        number: usize,
        by: WithdrawnBy,
        problem: Option<String>,
        step: &mut AgentStep,
    ) -> Result<(), AgentChangeError> {
        let (count, health) = (self.n_gpus(), &mut self.gpu_health);
        if number >= count {
            return Err(AgentChangeError::NoSuchGpu { number, count });
        }
        if by == WithdrawnBy::Operator {
            health.histories.remove(&number);
        } else if health.withdrawn.get(&number).is_some_and(|it| it.by != by) {
            return Ok(());
        }
        let until = None;
        health.set(
            number,
            problem.map(|reason| GpuWithdrawal { by, reason, until }),
            step,
        );
        Ok(())
    }

    pub(super) fn note_gpu_launch(&mut self, now: Timestamp, key: &AgentTaskKey, task: &AgentTask) {
        let has_gpus = assigned_numbers(task.info()).next().is_some();
        if has_gpus && !task.is_ended() && !task.is_standalone() {
            let (launches, tasks) = (&mut self.gpu_health.launches, &self.tasks);
            launches.retain(|key, _| tasks.contains_key(key));
            launches.insert(key.clone(), now);
        }
    }

    /// Whether a task's failure may be its GPU's fault, and not that of a limit or a kill.
    pub(super) fn may_blame_gpu(task: &AgentTask, outcome: &ContainerOutcome) -> bool {
        let has_hit_limit = matches!(
            outcome,
            ContainerOutcome::Exited {
                out_of_memory: Some(_),
                ..
            } | ContainerOutcome::Exited {
                disk_exceeded: Some(_),
                ..
            }
        );
        !has_hit_limit && !task.is_killing()
    }

    /// Learns from the end of a task. Call it before its last update is sent, so that a GPU that is
    /// to be withdrawn is never offered again.
    pub(super) fn on_gpu_task_ended(
        &mut self,
        now: Timestamp,
        key: &AgentTaskKey,
        (state, may_blame): (mesos::TaskState, bool),
        step: &mut AgentStep,
    ) {
        if let (Some(launched), Some(task)) =
            (self.gpu_health.launches.remove(key), self.tasks.get(key))
        {
            let ended = EndedTask {
                owner: owner(task),
                launched,
                ended: now,
            };
            let has_worked =
                state == mesos::TaskState::TaskFinished || now.since(launched) > EARLY_FAILURE;
            let has_failed = state == mesos::TaskState::TaskFailed && may_blame && !has_worked;
            let numbers = Vec::from_iter(assigned_numbers(task.info()));
            for number in &numbers {
                let history = self.gpu_health.histories.entry(*number).or_default();
                if has_worked {
                    *history = GpuHistory {
                        last_success: Some(ended.clone()),
                        ..GpuHistory::default()
                    };
                } else if has_failed {
                    history.failures.insert(0, ended.clone());
                    history.failures.truncate(FAILURES_MAX);
                }
            }
            if let ([number], true) = (&numbers[..], has_failed) {
                self.withdraw_if_broken(now, *number, step);
            }
        }
        self.apply_gpu_withdrawals(now, step);
    }

    /// Whether the failures on a GPU follow the device, and not a program: no task has failed on
    /// another GPU meanwhile, and one of the same user has succeeded or run much longer there.
    fn is_broken(&self, now: Timestamp, number: usize) -> Option<bool> {
        let health = &self.gpu_health;
        let history = health.histories.get(&number)?;
        let n_needed = if history.n_withdrawals > 0 {
            1
        } else {
            FAILURES_MAX
        };
        let failures = history.failures.get(..n_needed)?;
        let since = failures.iter().map(|it| it.launched).min()?;
        let longest = failures
            .iter()
            .map(|it| it.ended.since(it.launched))
            .max()?;
        let is_peer = |owner: &TaskOwner| failures.iter().any(|it| it.owner == *owner);
        let mut others =
            (health.histories.iter()).filter_map(|(n, it)| (*n != number).then_some(it));
        if others
            .clone()
            .any(|it| it.failures.first().is_some_and(|it| it.ended >= since))
        {
            return Some(false);
        }
        let has_succeeded = others.any(|other| {
            (other.last_success.as_ref()).is_some_and(|it| it.ended >= since && is_peer(&it.owner))
        });
        let has_outlasted = self.tasks.iter().any(|(key, task)| {
            let launched = health.launches.get(key).copied().unwrap_or(self.started);
            task.is_running()
                && !task.is_standalone()
                && assigned_numbers(task.info()).any(|other| other != number)
                && now.since(launched) >= longest * 2
                && is_peer(&owner(task))
        });
        Some(has_succeeded || has_outlasted)
    }

    fn withdraw_if_broken(&mut self, now: Timestamp, number: usize, step: &mut AgentStep) {
        if self.gpu_health.is_withdrawn(number) || self.is_broken(now, number) != Some(true) {
            return;
        }
        let history = self.gpu_health.histories.entry(number).or_default();
        let pause = ExponentialBackoff::new(PAUSE_MIN, PAUSE_MAX).delay(history.n_withdrawals);
        history.n_withdrawals += 1;
        let withdrawal = GpuWithdrawal {
            by: WithdrawnBy::Failures,
            reason: "tasks keep failing on it, and not on the other GPUs".to_owned(),
            until: Some((now + pause).as_millis() / 1000),
        };
        self.gpu_health.set(number, Some(withdrawal), step);
    }

    /// Brings the agent's total and its attribute in line with the withdrawn GPUs.
    pub(super) fn apply_gpu_withdrawals(&mut self, now: Timestamp, step: &mut AgentStep) {
        let health = &mut self.gpu_health;
        if health.withdrawn.is_empty() && health.announced.is_empty() && !health.is_unreported {
            return;
        }
        let is_over =
            |it: &GpuWithdrawal| it.until.is_some_and(|at| Timestamp::from_secs(at) <= now);
        let over = health.withdrawn.iter().filter(|(_, it)| is_over(it));
        for number in Vec::from_iter(over.map(|(number, _)| *number)) {
            health.set(number, None, step);
        }
        let numbers = Vec::from_iter(health.withdrawn.keys().copied());
        for (_, gpu) in health
            .withheld
            .extract_if(.., |number, _| !numbers.contains(number))
        {
            self.settings.resources.add(&gpu);
            self.free.add(&gpu);
        }
        let mut has_changed = numbers != health.announced;
        if has_changed {
            let mut named = Attributes::default();
            let text = Vec::from_iter(numbers.iter().map(usize::to_string)).join("/");
            named.push_text(ATTRIBUTE, &text);
            let attributes = &mut self.settings.attributes;
            attributes.retain(|it| it.name != ATTRIBUTE);
            attributes.extend(named.to_wire().into_iter().filter(|_| !numbers.is_empty()));
            health.announced.clone_from(&numbers);
        }
        for number in numbers {
            has_changed |=
                !self.gpu_health.withheld.contains_key(&number) && self.withhold(now, number, step);
        }
        let is_unreported = &mut self.gpu_health.is_unreported;
        *is_unreported = (*is_unreported || has_changed) && self.session.has_sent_registration();
        // An agent that left before it had learnt its id would register as a second one.
        if let Some(session) = self
            .session
            .registered_session()
            .filter(|_| std::mem::take(is_unreported))
        {
            let reason = "the agent registers again, because its GPUs have changed".to_owned();
            step.then.push(AgentEffect::Disconnect { session, reason });
            self.on_disconnected(now, session);
        }
    }

    /// Takes a GPU out of the total if it is idle. A task that has it whole may finish. Fractions are
    /// stopped, because the master would keep adding others to them.
    fn withhold(&mut self, now: Timestamp, number: usize, step: &mut AgentStep) -> bool {
        if self.tasks_on_gpu(number).next().is_some() {
            let fractions = (self.tasks_on_gpu(number))
                .filter(|(_, task)| sharing_key(task.info()).is_some() && !task.is_killing());
            let keys = Vec::from_iter(fractions.map(|(key, _)| key.clone()));
            self.kill_each(now, &keys, TaskKillReason::Requested, step);
            return false;
        }
        let one = Fixed::units(1);
        let lots = self.free.iter().filter_map(|(name, lot, value)| {
            let is_gpu = *name == ResourceName::GPUS
                && matches!(value, ResourceValue::Scalar(n) if *n >= one);
            is_gpu.then(|| {
                Resources::EMPTY.with(name.clone(), lot.clone(), ResourceValue::Scalar(one))
            })
        });
        // A reservation loses a GPU only if no other is free.
        let Some(gpu) = lots.min_by_key(|gpu| *gpu != gpu.plain()) else {
            return false;
        };
        self.settings.resources.subtract(&gpu);
        self.free.subtract(&gpu);
        self.gpu_health.withheld.insert(number, gpu);
        true
    }
}
