//! The RECONCILE call: reports task states to a framework, following Mesos' `reconciliation.md`.

use allotment_proto::mesos::TaskState;
use allotment_proto::mesos::task_status::{Reason, Source};
use allotment_proto::{details, mesos, scheduler};
use allotment_types::{AgentId, FrameworkId, TaskId};

use super::super::MasterCore;
use super::super::agents::agent::AgentState;
use super::super::frameworks::framework::MasterFramework;
use super::task::{MasterTask, master_status};

impl MasterCore {
    /// Handles RECONCILE: sends the state of each listed task, or of the framework's known tasks if
    /// the list is empty.
    pub(in super::super) fn on_reconcile(
        &mut self,
        id: &FrameworkId,
        reconcile: &scheduler::call::Reconcile,
    ) {
        if !reconcile.tasks.is_empty() {
            for requested in &reconcile.tasks {
                let agent = requested.agent_id.as_ref().map(AgentId::try_from);
                self.reconcile_one(
                    id,
                    requested.task_id.clone(),
                    agent.and_then(Result::ok).as_ref(),
                );
            }
            return;
        }
        if let Some(framework) = self.frameworks.get_mut(id) {
            framework.has_listed_tasks = !framework.has_mesos_semantics;
        }
        let Some(framework) = self.frameworks.get(id) else {
            return;
        };
        // Mesos reports an unreachable task only in explicit reconciliation, by task id.
        let is_listed = |task: &MasterTask| {
            !framework.has_mesos_semantics || task.state != TaskState::TaskUnreachable
        };
        let statuses: Vec<mesos::TaskStatus> = framework
            .tasks
            .iter()
            .filter(|(_, task)| is_listed(task))
            .filter_map(|(task_id, task)| self.latest_status(task_id.into(), task))
            .collect();
        for status in statuses {
            framework.send_update(&mut self.out, status);
        }
    }

    /// Reconciles one task, known or not. Sends no update if the state cannot be determined yet.
    pub(in super::super) fn reconcile_one(
        &mut self,
        id: &FrameworkId,
        wire_id: mesos::TaskId,
        agent: Option<&AgentId>,
    ) {
        let Some(framework) = self.frameworks.get(id) else {
            return;
        };
        let known_task = TaskId::try_from(&wire_id)
            .ok()
            .and_then(|task_id| framework.tasks.get(&task_id));
        let status = match known_task {
            Some(task) => self.latest_status(wire_id, task),
            None => self.unknown_status(wire_id, agent),
        };
        if let Some(status) = status {
            framework.send_update(&mut self.out, status);
        }
    }

    /// Returns `None` if the agent reported the task as terminal and the task's own update is still
    /// in flight: a reply now would omit how the task ended.
    fn latest_status(
        &self,
        wire_id: mesos::TaskId,
        task: &MasterTask,
    ) -> Option<mesos::TaskStatus> {
        let state = task.reported_state();
        let Some(latest) = &task.status else {
            if task.is_terminal() {
                return None;
            }
            let mut status = master_status(
                self.out.now,
                wire_id,
                Some(&task.agent),
                state,
                Reason::Reconciliation,
                "reconciliation: latest task state".to_owned(),
            );
            status.executor_id = task.executor.as_ref().map(Into::into);
            // The agent reported this status when it registered with this leader.
            if let Some(reported) = details::decode(&task.details).statuses.pop() {
                status.healthy = reported.healthy;
                status.check_status = reported.check_status;
                status.labels = reported.labels;
                status.container_status = reported.container_status;
                status.executor_id = reported.executor_id.or(status.executor_id);
            }
            task.add_lifecycle(&mut status);
            self.add_unreachable_time(&mut status, &task.agent);
            return Some(status);
        };
        let mut status = mesos::TaskStatus {
            state: state.into(),
            source: Some(Source::Master.into()),
            reason: Some(Reason::Reconciliation.into()),
            uuid: None,
            ..(**latest).clone()
        };
        task.add_lifecycle(&mut status);
        self.add_unreachable_time(&mut status, &task.agent);
        Some(status)
    }

    fn add_unreachable_time(&self, status: &mut mesos::TaskStatus, agent: &AgentId) {
        if status.state() == TaskState::TaskUnreachable
            && let Some(AgentState::Unreachable { since }) = self.agents.get(agent).map(|a| a.state)
        {
            status.unreachable_time = Some(time_info(since));
        }
    }

    /// The status of a task that the master does not know. Returns `None` while a recovering agent
    /// may still report the task.
    fn unknown_status(
        &self,
        wire_id: mesos::TaskId,
        agent: Option<&AgentId>,
    ) -> Option<mesos::TaskStatus> {
        let recovering = |state| matches!(state, AgentState::Recovering { .. });
        let (state, message) = match agent {
            Some(agent_id) => match self.agents.get(agent_id).map(|a| a.state) {
                // The agent may reregister with the task.
                Some(AgentState::Recovering { .. }) => return None,
                Some(AgentState::Registered { .. } | AgentState::Disconnected { .. }) => (
                    TaskState::TaskGone,
                    format!("agent {agent_id} is registered but has no such task"),
                ),
                Some(AgentState::Unreachable { .. }) => (
                    TaskState::TaskUnreachable,
                    format!("agent {agent_id} is unreachable"),
                ),
                None if self.gone_agents.contains(agent_id) => (
                    TaskState::TaskGoneByOperator,
                    format!("an operator marked agent {agent_id} as gone"),
                ),
                None => (
                    TaskState::TaskUnknown,
                    format!("neither the task nor agent {agent_id} is known"),
                ),
            },
            None if self.agents.values().any(|a| recovering(a.state)) => return None,
            None => (TaskState::TaskUnknown, "the task is unknown".to_owned()),
        };
        let mut status = master_status(
            self.out.now,
            wire_id,
            agent,
            state,
            Reason::Reconciliation,
            message,
        );
        if let Some(agent) = agent {
            self.add_unreachable_time(&mut status, agent);
        }
        Some(status)
    }

    /// Resends every known status update that the framework has not acknowledged.
    pub(in super::super) fn resend_unacknowledged(&mut self, framework: &FrameworkId) {
        let Some(framework) = self.frameworks.get(framework) else {
            return;
        };
        resend_unacknowledged_updates(framework, &mut self.out);
    }
}

fn resend_unacknowledged_updates(framework: &MasterFramework, out: &mut super::super::StepOutput) {
    for task in framework.tasks.values().filter(|t| t.unacknowledged) {
        if let Some(status) = &task.status {
            framework.send_update(out, (**status).clone());
        }
    }
}

pub(in super::super) fn time_info(at: allotment_types::Timestamp) -> mesos::TimeInfo {
    mesos::TimeInfo {
        nanoseconds: i64::try_from(at.as_nanos()).unwrap_or(i64::MAX),
    }
}
