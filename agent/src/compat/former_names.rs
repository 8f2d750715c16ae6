//! The names that methods and variants had in release 0.1.0. Each one stands for its successor.

#![expect(non_upper_case_globals, reason = "they were variants")]

use allotment_proto::mesos;
use allotment_types::{FrameworkId, TaskId};

use super::agent_core::AgentCore;
use crate::config::AgentConfigError;
use crate::internal::core::{
    ContainerId, ContainerLaunch, ExecCommand, ExecError, NestedCommandResult,
};

#[doc(hidden)]
impl AgentConfigError {
    pub const Folder: Self = Self::EmptyWorkDir;
}

#[doc(hidden)]
impl NestedCommandResult {
    pub const Now: Self = Self::Accepted;
    pub const Already: Self = Self::AlreadyDone;
}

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
