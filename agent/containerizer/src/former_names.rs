//! The names that methods had in release 0.1.0, so that programs written for it still compile.

use allotment_proto::mesos;
use allotment_types::{AgentId, FrameworkId};

use crate::isolation::{Isolation, Isolator};
use crate::launcher_command::LauncherCommand;
use crate::spec::logs::LogBounds;
use crate::spec::{Confinement, ContainerId, Nesting, SandboxId};

impl Confinement {
    #[doc(hidden)]
    pub fn of(info: &mesos::TaskInfo) -> Result<Self, String> {
        Self::for_task(info).map_err(|error| error.to_string())
    }

    #[doc(hidden)]
    pub fn of_nested(info: &mesos::TaskInfo) -> Result<Self, String> {
        Self::for_group_task(info).map_err(|error| error.to_string())
    }
}

impl Isolation {
    #[doc(hidden)]
    pub fn insists_on(&self, isolator: Isolator) -> bool {
        self.requires(isolator)
    }
}

impl LauncherCommand {
    #[doc(hidden)]
    pub fn gives_images(&self) -> Result<(), String> {
        self.check_image_support()
            .map_err(|error| error.to_string())
    }
}

impl LogBounds {
    #[doc(hidden)]
    pub const fn are_set(&self) -> bool {
        self.has_size_limit()
    }
}

impl Nesting {
    #[doc(hidden)]
    pub fn folder(&self) -> String {
        self.directory()
    }
}

impl SandboxId {
    #[doc(hidden)]
    pub fn executor_folder(agent: &AgentId, framework: &FrameworkId, executor: &str) -> String {
        Self::executor_directory(agent, framework, executor)
    }

    #[doc(hidden)]
    pub fn runs_below(&self, agent: &AgentId) -> String {
        self.own_executor_directory(agent)
    }

    #[doc(hidden)]
    pub fn folder(&self, agent: &AgentId) -> String {
        self.directory(agent)
    }

    #[doc(hidden)]
    pub fn parent_folder(&self, agent: &AgentId) -> Option<String> {
        self.parent_directory(agent)
    }

    #[doc(hidden)]
    pub const fn run(&self) -> Option<&ContainerId> {
        self.group_run()
    }
}
