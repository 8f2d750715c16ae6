//! Removes tasks from an ACCEPT until it fits. A call that is larger than a master accepts would
//! break the framework's connection, again after every reconnection.

use allotment_proto::mesos::offer::operation;
use allotment_proto::mesos::task_status::{Reason, Source};
use allotment_proto::mesos::{TaskInfo, TaskState, TaskStatus};
use allotment_proto::scheduler::{Call, Event, event};
use allotment_proto::{CALL_LEN_MAX, TASK_LEN_MAX};
use prost::Message;

/// Removes the excess tasks, starting at the end. Returns the updates that the master would send
/// for them.
pub(super) fn shrink(call: &mut Call) -> Vec<Event> {
    if call.accept.is_none() {
        return Vec::new();
    }
    let len = call.encoded_len();
    let mut excess = len.saturating_sub(CALL_LEN_MAX);
    let mut rejections = Vec::new();
    let operations = call.accept.iter_mut().flat_map(|a| &mut a.operations);
    for operation in operations.rev() {
        if excess == 0 {
            break;
        }
        match operation.r#type() {
            operation::Type::Launch => {
                let tasks = operation.launch.take().unwrap_or_default().task_infos;
                // Tasks that no master accepts are removed first, because the others may fit
                // without them.
                let (mut kept, oversized): (Vec<_>, Vec<_>) = tasks
                    .into_iter()
                    .partition(|task| task.encoded_len() <= TASK_LEN_MAX);
                let mut leave_out = |task: TaskInfo| {
                    excess = excess.saturating_sub(task.encoded_len());
                    rejections.push(rejection_update(task, len));
                    excess
                };
                let mut remaining_excess = oversized.into_iter().map(&mut leave_out).last();
                while remaining_excess.unwrap_or(1) > 0
                    && let Some(task) = kept.pop()
                {
                    remaining_excess = Some(leave_out(task));
                }
                operation.launch = Some(operation::Launch { task_infos: kept });
            }
            // A group is launched as a whole or not at all.
            operation::Type::LaunchGroup => {
                excess = excess.saturating_sub(operation.encoded_len());
                let group = operation.launch_group.take();
                let tasks = group.map(|group| group.task_group.tasks);
                rejections.extend(
                    tasks
                        .into_iter()
                        .flatten()
                        .map(|task| rejection_update(task, len)),
                );
                operation.set_type(operation::Type::Launch);
                operation.launch = Some(operation::Launch::default());
            }
            _ => {}
        }
    }
    rejections
}

fn rejection_update(task: TaskInfo, len: usize) -> Event {
    let task_len = task.encoded_len();
    let (state, reason, message) = if task_len > TASK_LEN_MAX {
        (
            TaskState::TaskError,
            Reason::TaskInvalid,
            format!(
                "the task description is {task_len} bytes and the limit is {TASK_LEN_MAX}; have the \
                 task fetch large data, for example with `uris`"
            ),
        )
    } else {
        (
            TaskState::TaskDropped,
            Reason::InvalidOffers,
            format!(
                "the task was not launched: its ACCEPT call was {len} bytes and the limit is \
                 {CALL_LEN_MAX}; launch it with another offer"
            ),
        )
    };
    let status = TaskStatus {
        task_id: task.task_id,
        state: state.into(),
        message: Some(message),
        source: Some(Source::Master.into()),
        reason: Some(reason.into()),
        agent_id: Some(task.agent_id),
        ..Default::default()
    };
    Event {
        r#type: Some(event::Type::Update.into()),
        update: Some(event::Update { status }),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use allotment_proto::mesos::offer::Operation;
    use allotment_proto::scheduler::call;

    fn task(id: usize, mib: usize) -> TaskInfo {
        TaskInfo {
            name: id.to_string(),
            data: Some(vec![0; mib << 20].into()),
            ..Default::default()
        }
    }

    fn accept(tasks: Vec<TaskInfo>) -> Call {
        let launch = Operation {
            r#type: Some(operation::Type::Launch.into()),
            launch: Some(operation::Launch { task_infos: tasks }),
            ..Default::default()
        };
        Call {
            accept: Some(call::Accept {
                operations: vec![launch],
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn states(refused: &[Event]) -> Vec<TaskState> {
        let updates = refused.iter().filter_map(|event| event.update.as_ref());
        updates.map(|update| update.status.state()).collect()
    }

    #[test]
    fn tasks_that_do_not_fit_are_removed_and_reported() {
        let mut call = accept((0..10).map(|id| task(id, 10)).collect());
        let refused = shrink(&mut call);
        assert_eq!(states(&refused), [TaskState::TaskDropped; 4]);
        assert!(call.encoded_len() <= CALL_LEN_MAX);
        assert!(shrink(&mut call).is_empty());
    }

    #[test]
    fn one_oversized_task_does_not_prevent_the_other_launches() {
        let mut call = accept(vec![task(0, 1), task(1, 70), task(2, 1)]);
        assert_eq!(states(&shrink(&mut call)), [TaskState::TaskError]);
        let launch = call.accept.unwrap().operations.remove(0).launch.unwrap();
        assert_eq!(launch.task_infos.len(), 2);
    }
}
