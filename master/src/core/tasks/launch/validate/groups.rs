//! Where the fields of `groups.proto` may appear. The agent validates their contents.

use allotment_proto::allot::lifecycle::Stage;
use allotment_proto::mesos::{self, agent_info::Feature};

use super::error::LaunchFieldError;
use crate::internal::core::agents::agent::MasterAgent;

/// The kind of task or executor that a container belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ContainerOwnerKind {
    /// A task in a group of the default executor.
    GroupTask,
    DefaultExecutor,
    Other,
}

/// Rejects a task group field that is set on the wrong kind of container, or that the agent does
/// not support. An error's message begins with the field's path.
pub(super) fn check(
    agent: &MasterAgent,
    container: Option<&mesos::ContainerInfo>,
    owner: ContainerOwnerKind,
) -> Result<(), LaunchFieldError> {
    const TASKS: &str = "the tasks of a LAUNCH_GROUP with an executor of type DEFAULT";
    let Some(settings) = container else {
        return Ok(());
    };
    let tasks_only = (ContainerOwnerKind::GroupTask, TASKS);
    let executor_only = (
        ContainerOwnerKind::DefaultExecutor,
        "an executor of type DEFAULT",
    );
    for (field, is_set, (allowed, allowed_on)) in [
        ("lifecycle", settings.lifecycle.is_some(), tasks_only),
        (
            "shared_mounts",
            !settings.shared_mounts.is_empty(),
            tasks_only,
        ),
        (
            "shared_volumes",
            settings.shared_volumes.is_some(),
            executor_only,
        ),
        ("pull_config", settings.pull_config.is_some(), (owner, "")),
    ] {
        if is_set && owner != allowed {
            return Err(LaunchFieldError::MisplacedGroupField {
                field,
                allowed: allowed_on,
            });
        }
        if is_set
            && !agent
                .info
                .features()
                .any(|settings| settings == Feature::Groups)
        {
            return Err(LaunchFieldError::GroupsUnsupported {
                field,
                agent: agent.id.clone(),
            });
        }
    }
    Ok(())
}

/// Whether the task is an init task, which may borrow the resources of its group.
pub(super) fn is_init(info: &mesos::TaskInfo) -> bool {
    let lifecycle = info.container.as_ref().and_then(|c| c.lifecycle.as_ref());
    lifecycle.is_some_and(|settings| settings.stage() == Stage::Init)
}
