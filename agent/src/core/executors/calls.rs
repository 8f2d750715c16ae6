//! Calls from executors: subscriptions, status updates, and messages to and from frameworks.

use std::collections::BTreeSet;

use allotment_proto::convert::is_terminal;
use allotment_proto::executor::{call, event};
use allotment_proto::internal::allot;
use allotment_proto::mesos::task_status::{Reason, Source};
use allotment_proto::mesos::{self, TaskState};
use allotment_types::{ExecutorId, FrameworkId, TaskId, Timestamp};
use prost::Message;

use super::super::executor::{
    AgentExecutor, AgentExecutorKey, AgentExecutorKind, CustomExecutorPhase, empty_event,
};
use super::super::task::{ExecutorUpdateResult, TaskHost, TaskVerdict, UPDATE_LEN_MAX};
use super::super::{AgentCore, AgentEffect, AgentStep, AgentTaskKey, send};
use super::{ExecutorCallError, MESSAGE_DATA_MAX, kill_event, send_to_executor};

impl AgentCore {
    /// Handles SUBSCRIBE: opens the event stream `number`, processes unacknowledged updates, and
    /// sends pending kills and tasks, or SHUTDOWN.
    pub(in super::super) fn on_subscribe(
        &mut self,
        now: Timestamp,
        key: &AgentExecutorKey,
        number: u64,
        subscribe: call::Subscribe,
        step: &mut AgentStep,
    ) {
        let agent_info = self.agent_info();
        let framework_info = self
            .frameworks
            .get(&key.0)
            .map(|framework| framework.info.clone());
        let Some(executor) = self.executors.get_mut(key) else {
            return;
        };
        let mut subscribed = empty_event(event::Type::Subscribed);
        let mut executor_info = executor.info.clone();
        executor_info.framework_id = Some((&key.0).into());
        subscribed.subscribed = Some(event::Subscribed {
            executor_info,
            framework_info: framework_info.unwrap_or_default(),
            agent_info,
            container_id: Some(mesos::ContainerId {
                value: executor.container.as_str().to_owned(),
                parent: None,
            }),
        });
        let idle = executor.tasks.is_empty();
        let Some(custom) = executor.custom_state_mut() else {
            return;
        };
        if let Some(former) = custom.stream.replace(number) {
            // As in Mesos, the newer subscription replaces the older one.
            step.then
                .push(AgentEffect::CloseExecutor { number: former });
            self.executor_streams.remove(&former);
        }
        custom.due_at = None;
        custom.changed = true;
        let is_first_subscription = !std::mem::replace(&mut custom.subscribed, true);
        let is_shutting_down = matches!(custom.phase, CustomExecutorPhase::ShuttingDown { .. });
        self.executor_streams.insert(number, key.clone());
        send_to_executor(step, number, subscribed);
        let received: BTreeSet<String> = subscribe
            .unacknowledged_tasks
            .iter()
            .map(|task| task.task_id.value.clone())
            .collect();
        for update in subscribe.unacknowledged_updates {
            if let Err(error) = self.on_executor_update(now, key, update.status, step) {
                self.counts.invalid_updates += 1;
                step.then.push(AgentEffect::Warn(format!(
                    "rejected a status update that executor {} sent with its subscription: \
                     {error}",
                    key.1
                )));
            }
        }
        self.drop_undelivered(now, key, &received, step);
        if is_shutting_down {
            send_to_executor(step, number, empty_event(event::Type::Shutdown));
        } else if is_first_subscription && idle {
            let message = "it subscribed after all its tasks had been killed".to_owned();
            self.shut_down_executor(now, key, Some((Reason::ExecutorTerminated, message)), step);
        } else {
            self.repeat_kills(key, number, step);
            self.send_queued_tasks(now, key, step);
        }
        self.advance_executor(now, key, step);
    }

    /// Drops the tasks that were sent to the executor but never reached it. Resending them might
    /// start them twice.
    pub(super) fn drop_undelivered(
        &mut self,
        now: Timestamp,
        key: &AgentExecutorKey,
        received: &BTreeSet<String>,
        step: &mut AgentStep,
    ) {
        let state = self.lost_task_state(&key.0, TaskState::TaskDropped);
        for id in self.executor_task_ids(key) {
            let task_key = (key.0.clone(), id.clone());
            let Some(task) = self.tasks.get_mut(&task_key) else {
                continue;
            };
            let staging = task.state() == TaskState::TaskStaging;
            let lost = task.in_executor().is_some_and(|hosted| hosted.sent)
                && staging
                && !received.contains(id.as_str());
            if lost {
                let terminal = TaskVerdict::new(
                    state,
                    Some(Reason::AgentRestarted),
                    "The connection to the executor was lost before it received the task"
                        .to_owned(),
                );
                task.end_hosted(now, &terminal, &mut self.random);
                self.counts.add(state);
                self.on_hosted_terminated(&task_key, step);
                self.advance_task(now, &task_key, step);
            }
        }
    }

    pub(super) fn repeat_kills(&self, key: &AgentExecutorKey, number: u64, step: &mut AgentStep) {
        for id in self.executor_task_ids(key) {
            if let Some(task) = self.tasks.get(&(key.0.clone(), id.clone()))
                && let TaskHost::CustomExecutor(hosted) = task.host()
                && hosted.sent
                && let Some(policy) = &hosted.requested_kill
            {
                send_to_executor(step, number, kill_event(&id, *policy));
            }
        }
    }

    pub(super) fn executor_task_ids(&self, key: &AgentExecutorKey) -> Vec<TaskId> {
        let tasks = self.executors.get(key).map(|executor| &executor.tasks);
        tasks.into_iter().flatten().cloned().collect()
    }

    /// Validates an executor's status update, queues it for the framework, and acknowledges it to
    /// the executor.
    pub(in super::super) fn on_executor_update(
        &mut self,
        now: Timestamp,
        key: &AgentExecutorKey,
        status: mesos::TaskStatus,
        step: &mut AgentStep,
    ) -> Result<(), ExecutorCallError> {
        let id = check_update(key, &status)?;
        let uuid = status.uuid.clone().unwrap_or_default();
        let Some(executor) = self.executors.get_mut(key) else {
            return Ok(());
        };
        let has_task = executor.tasks.contains(&id);
        let Some(custom) = executor.custom_state_mut() else {
            return Ok(());
        };
        if !has_task && !custom.may_have_had(&id) {
            return Err(ExecutorCallError::Invalid(format!(
                "executor {} has no task {id}; it may report on its own tasks only",
                key.1
            )));
        }
        let (stream, pid) = (custom.stream, custom.pid());
        let address = custom.address.or(self.settings.ip);
        let evicted = custom
            .kill_reason
            .as_ref()
            .is_some_and(|kill_reason| kill_reason.reason == Reason::ContainerPreempted);
        let task_key = (key.0.clone(), id.clone());
        let task = self.tasks.get_mut(&task_key).filter(|_| has_task);
        if let Some(task) = task {
            let mut status = task.complete_status(now, status, (pid, address), &mut self.random);
            let state = status.state();
            if evicted && state == TaskState::TaskKilled {
                // The executor does not know why it was shut down.
                status.set_reason(Reason::ContainerPreempted);
            }
            match task.on_executor_update(status) {
                ExecutorUpdateResult::Accepted if is_terminal(state) => {
                    self.counts.add(state);
                    self.on_hosted_terminated(&task_key, step);
                }
                ExecutorUpdateResult::Accepted | ExecutorUpdateResult::Ignored => {}
                ExecutorUpdateResult::QueueFull => {
                    return Err(ExecutorCallError::TooMany(format!(
                        "too many updates of task {id} are waiting for the framework's \
                         acknowledgement; send this one again later"
                    )));
                }
            }
            self.advance_task(now, &task_key, step);
        }
        if let Some(number) = stream {
            let mut event = empty_event(event::Type::Acknowledged);
            event.acknowledged = Some(event::Acknowledged {
                task_id: (&id).into(),
                uuid,
            });
            send_to_executor(step, number, event);
        }
        Ok(())
    }

    /// Frees the resources of an executor's task that has terminated.
    pub(super) fn on_hosted_terminated(&mut self, key: &AgentTaskKey, step: &mut AgentStep) {
        let Some(task) = self.tasks.get(key) else {
            return;
        };
        self.free.add(&task.resources().unshared());
        let Some(executor) = task.executor().cloned() else {
            return;
        };
        let executor = (key.0.clone(), executor);
        if let Some(agent_executor) = self.executors.get_mut(&executor) {
            agent_executor.on_task_terminated(&key.1);
        }
        self.resize_executor(&executor, step);
    }

    pub(in super::super) fn on_executor_message(
        &mut self,
        key: &AgentExecutorKey,
        data: bytes::Bytes,
        step: &mut AgentStep,
    ) -> Result<(), ExecutorCallError> {
        self.count_message(data.len() <= MESSAGE_DATA_MAX && self.session.is_registered());
        if data.len() > MESSAGE_DATA_MAX {
            return Err(ExecutorCallError::Invalid(format!(
                "the message has {} bytes; the limit is {MESSAGE_DATA_MAX}",
                data.len()
            )));
        }
        if let Some(session) = self.session.registered_session() {
            let message = allot::ExecutorMessage {
                framework_id: (&key.0).into(),
                executor_id: (&key.1).into(),
                data,
            };
            send(
                step,
                session,
                allot::agent_message::Message::ExecutorMessage(message),
            );
        }
        Ok(())
    }

    /// Forwards a message from the framework to its executor.
    pub(in super::super) fn on_framework_message(
        &mut self,
        now: Timestamp,
        message: allot::ExecutorMessage,
        step: &mut AgentStep,
    ) {
        let (Ok(framework), Ok(executor)) = (
            FrameworkId::try_from(&message.framework_id),
            ExecutorId::try_from(&message.executor_id),
        ) else {
            return;
        };
        let key = (framework, executor);
        if self.on_group_request(now, &key, &message.data, step)
            || self.on_shared_message(&key, &message.data, step)
        {
            return self.count_message(true);
        }
        let stream = match self.executors.get(&key).map(|e| &e.kind) {
            Some(AgentExecutorKind::Custom(custom)) => custom.stream,
            Some(AgentExecutorKind::Default) | None => None,
        };
        self.count_message(stream.is_some());
        // Best effort: a lost message is not reported.
        if let Some(number) = stream {
            let mut event = empty_event(event::Type::Message);
            event.message = Some(event::Message { data: message.data });
            send_to_executor(step, number, event);
        }
    }

    const fn count_message(&mut self, is_forwarded: bool) {
        if is_forwarded {
            self.counts.valid_messages += 1;
        } else {
            self.counts.invalid_messages += 1;
        }
    }

    pub(in super::super) fn on_executor_closed(
        &mut self,
        now: Timestamp,
        number: u64,
        step: &mut AgentStep,
    ) {
        let Some(key) = self.executor_streams.remove(&number) else {
            return;
        };
        let wait = self.settings.executors.recovery_timeout;
        if let Some(custom) = self
            .executors
            .get_mut(&key)
            .and_then(AgentExecutor::custom_state_mut)
            && custom.stream == Some(number)
        {
            custom.stream = None;
            custom.due_at = Some(now + wait);
        }
        self.advance_executor(now, &key, step);
    }
}

/// Validates the parts of an update that do not depend on its task.
fn check_update(
    key: &AgentExecutorKey,
    status: &mesos::TaskStatus,
) -> Result<TaskId, ExecutorCallError> {
    let invalid = |message: String| Err(ExecutorCallError::Invalid(message));
    let id = match TaskId::try_from(&status.task_id) {
        Ok(id) => id,
        Err(error) => return invalid(error.to_string()),
    };
    let uuid_len = status.uuid.as_ref().map_or(0, bytes::Bytes::len);
    if uuid_len != 16 {
        return invalid(format!(
            "the update of task {id} has a uuid of {uuid_len} bytes; give each update 16 random \
             bytes of its own"
        ));
    }
    if let Some(named) = &status.executor_id
        && named.value != key.1.as_str()
    {
        return invalid(format!(
            "the update of task {id} names executor {:?}, but it comes from {}",
            named.value, key.1
        ));
    }
    if status.source.is_some() && status.source() != Source::Executor {
        return invalid(format!(
            "the update of task {id} has source {}; an executor must use SOURCE_EXECUTOR",
            status.source().as_str_name()
        ));
    }
    match status.state() {
        TaskState::TaskStarting
        | TaskState::TaskRunning
        | TaskState::TaskKilling
        | TaskState::TaskFinished
        | TaskState::TaskFailed
        | TaskState::TaskKilled
        | TaskState::TaskError
        | TaskState::TaskLost => {}
        TaskState::TaskStaging
        | TaskState::TaskDropped
        | TaskState::TaskUnreachable
        | TaskState::TaskGone
        | TaskState::TaskGoneByOperator
        | TaskState::TaskUnknown => {
            return invalid(format!(
                "the update of task {id} has state {}, which an executor may not report",
                status.state().as_str_name()
            ));
        }
    }
    let len = status.encoded_len();
    if len > UPDATE_LEN_MAX {
        return invalid(format!(
            "the update of task {id} has {len} bytes; the limit is {UPDATE_LEN_MAX}"
        ));
    }
    Ok(id)
}
