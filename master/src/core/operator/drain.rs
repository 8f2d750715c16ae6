//! Kills the tasks of a draining agent, and gives the drain as the reason in their status updates.

use std::time::Duration;

use allotment_proto::mesos::TaskState;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::{convert, details, mesos, network};
use allotment_types::{AgentId, FrameworkId};

use super::super::MasterCore;
use super::super::agents::agent::MasterAgent;
use super::super::network::label_value;
use super::super::tasks::task::{MasterTask, PendingTaskKill};
use super::super::timers::MasterTimer;
use super::maintenance::{Activity, DrainOptions};

impl MasterAgent {
    /// Whether the agent's drain is complete and requested that it be marked as gone.
    pub(in super::super) fn is_due_to_be_gone(&self) -> bool {
        self.maintenance.drain.mark_gone && self.tasks.is_empty() && self.session().is_some()
    }

    /// Whether the agent is draining, and its remaining tasks are those that drain last.
    pub(in super::super) fn has_only_last_tasks_to_drain(&self) -> bool {
        matches!(self.maintenance.activity, Activity::Draining { .. })
            && !self.last_tasks.is_empty()
            && self.last_tasks.len() == self.tasks.len()
    }
}

/// The kill policy that replaces the task's own, if any.
fn drain_kill_policy(
    task: &MasterTask,
    grace: Option<Duration>,
    drain: DrainOptions,
) -> Option<mesos::KillPolicy> {
    let grace = convert::duration_to_wire(grace?);
    let is_shorter = |task_policy: mesos::KillPolicy| {
        task_policy
            .grace_period
            .is_some_and(|task_policy| task_policy.nanoseconds <= grace.nanoseconds)
    };
    if drain.is_grace_a_limit
        && details::decode(&task.details)
            .kill_policy
            .is_some_and(is_shorter)
    {
        return None;
    }
    Some(mesos::KillPolicy {
        grace_period: Some(grace),
    })
}

/// Whether a drain leaves the task to its framework until the deadline.
fn migrates(task: &MasterTask, framework: &mesos::FrameworkInfo) -> bool {
    let labels = details::decode(&task.details).labels;
    let drain_label = label_value(labels.as_ref(), network::DRAIN);
    drain_label.or_else(|| label_value(framework.labels.as_ref(), network::DRAIN))
        == Some("migrate")
}

impl MasterCore {
    /// Kills the live tasks of an agent if it is draining. Those that migrate have until the deadline,
    /// and those that drain last until all others are gone.
    pub(in super::super) fn drain(&mut self, id: &AgentId) {
        let Some(agent) = self.agents.get(id) else {
            return;
        };
        let Activity::Draining { grace } = agent.maintenance.activity else {
            return;
        };
        if agent.is_due_to_be_gone() {
            self.timers
                .set(self.out.now, MasterTimer::Drained(id.clone()));
        }
        let has_time = agent
            .maintenance
            .drain
            .deadline
            .is_some_and(|at| at > self.out.now);
        let has_other_tasks = agent.tasks.len() > agent.last_tasks.len();
        let kills = agent.tasks.iter().filter_map(|key| {
            let framework = self.frameworks.get(&key.0)?;
            let task = framework.tasks.get(&key.1)?;
            let outlasts_others = agent.last_tasks.contains(key) && has_other_tasks;
            if outlasts_others || (has_time && migrates(task, &framework.info)) {
                return None;
            }
            let kill = || {
                (
                    key.clone(),
                    drain_kill_policy(task, grace, agent.maintenance.drain),
                )
            };
            (!task.is_terminal()).then(kill)
        });
        for ((framework, task), policy) in Vec::from_iter(kills) {
            self.kill_task(
                &framework,
                &task,
                PendingTaskKill {
                    policy,
                    preemption_reason: None,
                },
            );
        }
    }

    /// Rewrites the update of a task that a drain killed, as Mesos reports it. `latest` is the
    /// task's state on the agent.
    pub(in super::super) fn attribute_to_drain(
        &self,
        agent: &AgentId,
        framework: &FrameworkId,
        status: &mut mesos::TaskStatus,
        latest: &mut TaskState,
    ) {
        if !matches!(latest, TaskState::TaskKilling | TaskState::TaskKilled) {
            return;
        }
        let is_draining =
            |a: &&MasterAgent| matches!(a.maintenance.activity, Activity::Draining { .. });
        let Some(agent) = self.agents.get(agent).filter(is_draining) else {
            return;
        };
        let (end, reason) = if self.machines.is_down(agent) {
            (TaskState::TaskLost, Reason::AgentRemoved)
        } else if agent.maintenance.drain.mark_gone {
            (TaskState::TaskGoneByOperator, Reason::AgentDraining)
        } else if self
            .frameworks
            .get(framework)
            .is_some_and(|f| f.has_mesos_semantics)
        {
            (TaskState::TaskKilled, Reason::AgentDraining)
        } else {
            return;
        };
        if *latest == TaskState::TaskKilled {
            *latest = end;
        }
        if matches!(
            status.state(),
            TaskState::TaskKilling | TaskState::TaskKilled
        ) {
            status.set_reason(reason);
        }
        if status.state() == TaskState::TaskKilled {
            status.set_state(end);
        }
    }
}
