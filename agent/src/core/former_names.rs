//! The names that methods had in release 0.1.0, so that programs written for it still compile.

use allotment_proto::mesos;
use allotment_types::{FrameworkId, TaskId};

use super::{AgentCore, ContainerId, ContainerLaunch, ExecCommand, ExecError};

impl AgentCore {
    #[doc(hidden)]
    pub fn entrance(
        &self,
        framework: &FrameworkId,
        task: &TaskId,
        command: ExecCommand,
    ) -> Result<ContainerLaunch, ExecError> {
        self.plan_exec(framework, task, command)
    }

    #[doc(hidden)]
    pub fn entrance_of(
        &self,
        container: &ContainerId,
        command: ExecCommand,
    ) -> Result<ContainerLaunch, ExecError> {
        self.plan_exec_in_container(container, command)
    }

    #[doc(hidden)]
    pub fn entrance_below(
        &self,
        ids: &[String],
        command: ExecCommand,
    ) -> Result<ContainerLaunch, ExecError> {
        self.plan_exec_by_ids(ids, command)
    }
}

impl ExecCommand {
    #[doc(hidden)]
    pub fn of(info: &mesos::CommandInfo) -> Result<Self, String> {
        Self::from_wire(info).map_err(|error| error.to_string())
    }
}
