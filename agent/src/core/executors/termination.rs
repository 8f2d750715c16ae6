//! The termination of executors and their tasks: on request, by timeout, or by themselves.

use std::net::IpAddr;

use allotment_proto::executor::event;
use allotment_proto::internal::allot;
use allotment_proto::mesos::framework_info::capability::Type as Capability;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskState};
use allotment_types::{ExecutorId, FrameworkId, Timestamp};

use super::super::executor::{
    AgentExecutor, AgentExecutorKey, AgentExecutorKind, CustomExecutorPhase, ExecutorKillReason,
    empty_event,
};
use super::super::sandbox::{SandboxId, SandboxOwner};
use super::super::task::TaskVerdict;
use super::super::{
    AgentCore, AgentEffect, AgentStep, AgentTaskKey, ContainerOutcome, Record, send,
};
use super::{kill_event, send_to_executor};

impl AgentCore {
    /// Asks an executor to kill a task. A task that was not yet sent to it terminates immediately.
    pub(in super::super) fn kill_hosted(
        &mut self,
        now: Timestamp,
        key: &AgentTaskKey,
        policy: Option<mesos::KillPolicy>,
        step: &mut AgentStep,
    ) {
        let Some(task) = self.tasks.get_mut(key) else {
            return;
        };
        let Some(hosted) = task.in_executor() else {
            return;
        };
        let executor = (key.0.clone(), hosted.executor.clone());
        if hosted.sent {
            task.change_hosted(|hosted| hosted.requested_kill = Some(policy));
            if let Some(AgentExecutorKind::Custom(custom)) =
                self.executors.get(&executor).map(|e| &e.kind)
                && let Some(number) = custom.stream
            {
                send_to_executor(step, number, kill_event(&key.1, policy));
            }
            return;
        }
        let terminal = TaskVerdict::new(
            TaskState::TaskKilled,
            Some(Reason::TaskKilledDuringLaunch),
            "Killed before it was delivered to its executor".to_owned(),
        );
        let group = hosted.group;
        let mut to_kill = vec![key.1.clone()];
        if group.is_some() {
            // The tasks of a group are delivered together or not at all.
            let others = self.executor_task_ids(&executor).into_iter();
            to_kill = others
                .filter(|id| self.group_of(&key.0, id) == group)
                .collect();
        }
        for id in to_kill {
            let key = (key.0.clone(), id);
            if let Some(task) = self.tasks.get_mut(&key) {
                task.end_hosted(now, &terminal, &mut self.random);
                self.counts.add(terminal.state);
                self.on_hosted_terminated(&key, step);
            }
            self.advance_task(now, &key, step);
        }
    }

    pub(in super::super) fn on_shutdown_executor(
        &mut self,
        now: Timestamp,
        shutdown: &allot::ShutdownExecutor,
        step: &mut AgentStep,
    ) {
        let (Ok(framework), Ok(executor)) = (
            FrameworkId::try_from(&shutdown.framework_id),
            ExecutorId::try_from(&shutdown.executor_id),
        ) else {
            return;
        };
        let key = (framework, executor);
        let message = "Its framework shut down the executor".to_owned();
        self.shut_down_executor(now, &key, Some((Reason::ExecutorTerminated, message)), step);
    }

    /// Shuts down an executor and its tasks, with its grace period.
    pub(in super::super) fn shut_down_executor(
        &mut self,
        now: Timestamp,
        key: &AgentExecutorKey,
        cause: Option<(Reason, String)>,
        step: &mut AgentStep,
    ) {
        let Some(executor) = self.executors.get_mut(key) else {
            return;
        };
        let grace = self.settings.shutdown_grace(&executor.info);
        let container = executor.container.clone();
        let Some(custom) = executor.custom_state_mut() else {
            return self.kill_all_groups(now, key, step);
        };
        let destroy_at = match custom.phase {
            CustomExecutorPhase::ShuttingDown { .. } => return,
            CustomExecutorPhase::Starting => {
                step.then.push(AgentEffect::Destroy(container));
                None
            }
            CustomExecutorPhase::Running { .. } => {
                match custom.stream {
                    Some(number) => {
                        send_to_executor(step, number, empty_event(event::Type::Shutdown))
                    }
                    // It has no event stream, so send a signal instead.
                    None => step.then.push(AgentEffect::Terminate(container)),
                }
                Some(now + grace)
            }
        };
        custom.phase = CustomExecutorPhase::ShuttingDown { destroy_at };
        custom.kill_reason = cause.map(|(reason, message)| ExecutorKillReason { reason, message });
        custom.changed = true;
        self.advance_executor(now, key, step);
    }

    /// Kills all custom executors because the agent is shutting down permanently.
    pub(in super::super) fn kill_executors_with_agent(
        &mut self,
        now: Timestamp,
        step: &mut AgentStep,
    ) {
        let keys: Vec<AgentExecutorKey> = self.executors.keys().cloned().collect();
        for key in keys {
            let Some(executor) = self.executors.get_mut(&key) else {
                continue;
            };
            let container = executor.container.clone();
            if let Some(custom) = executor.custom_state_mut() {
                custom.phase = CustomExecutorPhase::ShuttingDown { destroy_at: None };
                custom.kill_reason = Some(ExecutorKillReason {
                    reason: Reason::AgentRemoved,
                    message: "The agent was stopped, which killed its tasks".to_owned(),
                });
                custom.changed = true;
                step.then.push(AgentEffect::Destroy(container));
            }
            self.advance_executor(now, &key, step);
        }
    }

    pub(in super::super) fn on_executor_started(
        &mut self,
        now: Timestamp,
        key: &AgentExecutorKey,
        (pid, address): (i32, Option<IpAddr>),
        step: &mut AgentStep,
    ) {
        let settings = &self.settings.executors;
        let Some(custom) = self
            .executors
            .get_mut(key)
            .and_then(AgentExecutor::custom_state_mut)
        else {
            return;
        };
        (custom.init, custom.address) = (Some(pid), address);
        let recovering = std::mem::replace(&mut custom.recovering, false);
        if custom.phase == CustomExecutorPhase::Starting {
            custom.phase = CustomExecutorPhase::Running { pid };
            custom.changed = true;
        }
        if custom.stream.is_none() && matches!(custom.phase, CustomExecutorPhase::Running { .. }) {
            let wait = if recovering && custom.subscribed {
                settings.reregistration_timeout
            } else {
                settings.registration_timeout
            };
            custom.due_at = Some(now + wait);
        }
        if recovering {
            // The earlier run may have exited before it requested the resize.
            self.resize_executor(key, step);
        }
        self.send_queued_tasks(now, key, step);
        self.advance_executor(now, key, step);
    }

    /// Handles the termination of a custom executor's container.
    pub(in super::super) fn on_executor_ended(
        &mut self,
        now: Timestamp,
        key: &AgentExecutorKey,
        outcome: ContainerOutcome,
        step: &mut AgentStep,
    ) {
        let status = wait_status(&outcome);
        let lost_state = self.lost_task_state(&key.0, TaskState::TaskGone);
        let Some(executor) = self.executors.get_mut(key) else {
            return;
        };
        let tasks = std::mem::take(&mut executor.tasks);
        let Some(custom) = executor.custom_state_mut() else {
            return;
        };
        if let Some(number) = custom.stream.take() {
            step.then.push(AgentEffect::CloseExecutor { number });
            self.executor_streams.remove(&number);
        }
        let terminal = custom.terminal_status(outcome, lost_state);
        for id in tasks {
            let task_key = (key.0.clone(), id);
            if let Some(task) = self.tasks.get_mut(&task_key) {
                self.free.add(&task.resources().unshared());
                task.end_hosted(now, &terminal, &mut self.random);
                self.counts.add(terminal.state);
            }
            self.advance_task(now, &task_key, step);
        }
        self.forget_executor(now, key, status, step);
    }

    /// Removes a terminated executor, frees its resources, and reports it to the master.
    pub(in super::super) fn forget_executor(
        &mut self,
        now: Timestamp,
        key: &AgentExecutorKey,
        status: Option<i32>,
        step: &mut AgentStep,
    ) {
        let Some(mut executor) = self.executors.remove(key) else {
            return;
        };
        self.executor_containers.remove(&executor.container);
        self.metering.close_executor(now, key);
        self.counts.executors_terminated += 1;
        self.record_completed_executor(&executor);
        step.then.extend(executor.removal_of_volumes());
        if let Some(at) = executor
            .custom_state_mut()
            .and_then(|c| c.indexed_deadline.take())
        {
            self.executor_deadlines.remove(&(at, key.clone()));
        }
        self.free.add(&executor.resources.unshared());
        step.persist.push(Record::ExecutorOver(allot::ExecutorOver {
            framework_id: (&key.0).into(),
            executor_id: (&key.1).into(),
        }));
        self.report_executor_ended(key, status, step);
        let sandbox = SandboxId {
            framework: key.0.clone(),
            owner: SandboxOwner::Executor(key.1.clone()),
            container: executor.container,
        };
        let at = now + self.settings.gc_delay;
        self.sandbox_deletions.insert((at, sandbox), executor.agent);
        self.release_framework(&key.0);
    }

    pub(in super::super) fn report_executor_ended(
        &self,
        key: &AgentExecutorKey,
        status: Option<i32>,
        step: &mut AgentStep,
    ) {
        if let Some(session) = self.session.registered_session() {
            let ended = allot::ExecutorEnded {
                framework_id: (&key.0).into(),
                executor_id: (&key.1).into(),
                status,
            };
            send(
                step,
                session,
                allot::agent_message::Message::ExecutorEnded(ended),
            );
        }
    }

    /// Runs a changed executor's due work and updates its deadline.
    pub(in super::super) fn advance_executor(
        &mut self,
        now: Timestamp,
        key: &AgentExecutorKey,
        step: &mut AgentStep,
    ) {
        let Some(executor) = self.executors.get_mut(key) else {
            return;
        };
        let container = executor.container.clone();
        let Some(custom) = executor.custom_state_mut() else {
            return;
        };
        if let Some(at) = custom.indexed_deadline.take() {
            self.executor_deadlines.remove(&(at, key.clone()));
        }
        let due = custom.next_deadline().is_some_and(|at| at <= now);
        match &mut custom.phase {
            CustomExecutorPhase::ShuttingDown { destroy_at } if due => {
                *destroy_at = None;
                custom.changed = true;
                step.then.push(AgentEffect::Destroy(container));
            }
            CustomExecutorPhase::Starting | CustomExecutorPhase::Running { .. } if due => {
                custom.due_at = None;
                let (reason, message) = if custom.subscribed {
                    let reason = Reason::ExecutorReregistrationTimeout;
                    (reason, "Executor did not resubscribe in time".to_owned())
                } else {
                    let reason = Reason::ExecutorRegistrationTimeout;
                    let wait = self.settings.executors.registration_timeout;
                    let message =
                        format!("Executor did not subscribe within {} s", wait.as_secs_f64());
                    (reason, message)
                };
                custom.phase = CustomExecutorPhase::ShuttingDown { destroy_at: None };
                custom.kill_reason = Some(ExecutorKillReason { reason, message });
                custom.changed = true;
                step.then.push(AgentEffect::Destroy(container));
            }
            CustomExecutorPhase::ShuttingDown { .. }
            | CustomExecutorPhase::Starting
            | CustomExecutorPhase::Running { .. } => {}
        }
        let changed = std::mem::replace(&mut custom.changed, false);
        if let Some(at) = custom.next_deadline() {
            custom.indexed_deadline = Some(at);
            self.executor_deadlines.insert((at, key.clone()));
        }
        if changed && let Some(progress) = executor.progress() {
            step.persist.push(Record::ExecutorProgress(progress));
        }
    }

    /// The state to report for a lost task: `partition_aware_state`, or TASK_LOST for frameworks
    /// that are not partition-aware.
    pub(in super::super) fn lost_task_state(
        &self,
        framework: &FrameworkId,
        partition_aware_state: TaskState,
    ) -> TaskState {
        let agent_framework = self.frameworks.get(framework);
        if agent_framework.is_some_and(|agent_framework| {
            agent_framework.has_capability(Capability::PartitionAware)
        }) {
            partition_aware_state
        } else {
            TaskState::TaskLost
        }
    }
}

/// The wait status of an outcome, if the process exited.
pub(in super::super) fn wait_status(outcome: &ContainerOutcome) -> Option<i32> {
    let ContainerOutcome::Exited { exit, .. } = outcome else {
        return None;
    };
    status_of_exit(exit)
}

pub(in super::super) fn status_of_exit(exit: &allot::TaskExit) -> Option<i32> {
    exit.code.map(|code| code << 8).or(exit.signal)
}
