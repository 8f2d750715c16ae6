//! Preliminary checks of an operation in an ACCEPT: whether it is supported, whether its id is
//! usable, and whether the I/O edge rejected some of its tasks.

use std::collections::BTreeMap;

use allotment_proto::mesos::offer::{Operation, operation};
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{TaskInfo, TaskState};
use allotment_proto::scheduler::call::RejectedTask;
use allotment_types::FrameworkId;

use super::super::MasterCore;
use super::super::text::truncated;
use super::accept::AcceptedResources;

/// The longest operation id, in bytes.
const ID_LEN_MAX: usize = 255;

/// The tasks of an ACCEPT that the I/O edge rejected, by id.
#[derive(Debug)]
pub(super) struct RejectedTaskIndex(BTreeMap<String, RejectedTask>);

impl RejectedTaskIndex {
    pub(super) fn new(tasks: Vec<RejectedTask>) -> Self {
        Self(tasks.into_iter().map(|t| (t.task_id.clone(), t)).collect())
    }

    fn get(&self, task: &TaskInfo) -> Option<&RejectedTask> {
        self.0.get(&task.task_id.value)
    }
}

#[derive(Debug)]
pub(super) enum OperationPrecheck {
    /// The remainder of the operation can be applied.
    Valid,
    /// Its tasks got TASK_ERROR, and there is nothing else to report.
    Skipped,
    /// The operation fails with this message.
    Invalid(String),
}

/// Why an operation cannot be applied to any offer.
pub(super) fn unsupported_reason(operation: &Operation) -> Option<String> {
    use operation::Type;
    let kind = operation.r#type();
    match kind {
        Type::Launch if operation.launch.is_none() => {
            Some("a LAUNCH operation has no `launch`".to_owned())
        }
        Type::LaunchGroup if operation.launch_group.is_none() => {
            Some("a LAUNCH_GROUP operation has no `launch_group`".to_owned())
        }
        Type::Launch
        | Type::LaunchGroup
        | Type::Reserve
        | Type::Unreserve
        | Type::Create
        | Type::Destroy
        | Type::GrowVolume
        | Type::ShrinkVolume => None,
        Type::Unknown => Some(format!(
            "operation type {} is unknown; use LAUNCH, LAUNCH_GROUP, RESERVE, UNRESERVE, CREATE, \
             DESTROY, GROW_VOLUME or SHRINK_VOLUME",
            operation.r#type.unwrap_or(0)
        )),
        Type::CreateDisk | Type::DestroyDisk => Some(format!(
            "operation {} is not supported, because it needs CSI; declare PATH or MOUNT disks on \
             the agent instead",
            kind.as_str_name()
        )),
    }
}

impl MasterCore {
    /// Removes the rejected tasks from an operation, and reports them.
    pub(super) fn precheck_operation(
        &mut self,
        id: &FrameworkId,
        accepted: &AcceptedResources,
        operation: &mut Operation,
        rejected: &RejectedTaskIndex,
    ) -> OperationPrecheck {
        if let Some(message) = unsupported_reason(operation) {
            return OperationPrecheck::Invalid(message);
        }
        let id_fault = self.operation_id_fault(id, operation);
        let mut fail = |task: &TaskInfo, reason, message: &str| {
            let end = (TaskState::TaskError, reason);
            self.reject_task(id, &accepted.agent, task.task_id.clone(), end, message);
        };
        if let Some(message) = id_fault {
            let single = operation.launch.iter().flat_map(|l| &l.task_infos);
            single.for_each(|task| fail(task, Reason::TaskInvalid, &message));
            let grouped = operation
                .launch_group
                .iter()
                .flat_map(|g| &g.task_group.tasks);
            grouped.for_each(|task| fail(task, Reason::TaskGroupInvalid, &message));
            return OperationPrecheck::Invalid(message);
        }
        if let Some(launch) = &mut operation.launch {
            launch.task_infos.retain(|task| {
                let Some(rejection) = rejected.get(task) else {
                    return true;
                };
                let reason = match rejection.unauthorized {
                    true => Reason::TaskUnauthorized,
                    false => Reason::TaskInvalid,
                };
                fail(task, reason, &rejection.message);
                false
            });
        }
        let group = operation.launch_group.as_ref().map(|g| &g.task_group.tasks);
        let grouped = || group.into_iter().flatten();
        let Some(rejection) = grouped().find_map(|task| rejected.get(task)) else {
            return OperationPrecheck::Valid;
        };
        let reason = match rejection.unauthorized {
            true => Reason::TaskGroupUnauthorized,
            false => Reason::TaskGroupInvalid,
        };
        grouped().for_each(|task| fail(task, reason, &rejection.message));
        OperationPrecheck::Skipped
    }

    /// Returns the reason why an operation's id is invalid, if it is. Without Mesos' semantics an
    /// id is only echoed, so any is valid.
    fn operation_id_fault(&self, id: &FrameworkId, operation: &Operation) -> Option<String> {
        let value = &operation.id.as_ref()?.value;
        self.frameworks.get(id).filter(|f| f.has_mesos_semantics)?;
        let kind = operation.r#type();
        if matches!(kind, operation::Type::Launch | operation::Type::LaunchGroup) {
            return Some(format!(
                "field `id` is set, but {} has no operation feedback; omit it",
                kind.as_str_name()
            ));
        }
        if value.is_empty() || value.len() > ID_LEN_MAX {
            return Some(format!(
                "field `id` has {} bytes; use 1 to {ID_LEN_MAX}",
                value.len()
            ));
        }
        self.pending_operation(id, value).map(|_| {
            format!(
                "field `id`: operation {} is not acknowledged yet; use another id",
                truncated(value)
            )
        })
    }
}
