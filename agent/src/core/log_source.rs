//! The names under which a task's output is forwarded.

use std::collections::BTreeSet;

use allotment_proto::policy;
use serde::{Deserialize, Serialize};

use super::listing::allocation_role;
use super::{AgentCore, ContainerLaunch, SandboxOwner};

/// A task or a custom executor whose output is forwarded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogSource {
    /// Relative to the work directory. Its last part is the container's id.
    pub(crate) sandbox: String,
    pub(crate) role: String,
    /// The framework's name.
    pub(crate) framework: String,
    /// The task's disruption budget, which is its app, or else its name.
    pub(crate) app: String,
    pub(crate) task: String,
}

impl AgentCore {
    /// `None` for a container that belongs to no framework, or that runs inside another.
    pub(crate) fn log_source(&self, launch: &ContainerLaunch) -> Option<LogSource> {
        let id = &launch.sandbox.framework;
        let framework = &self
            .frameworks
            .get(id)
            .filter(|_| launch.nested.is_none())?
            .info;
        let (task, app, resources) = match &launch.sandbox.owner {
            SandboxOwner::Task(task) | SandboxOwner::Nested { task, .. } => {
                let task = self.tasks.get(&(id.clone(), task.clone()))?;
                let info = Some(task.info()).filter(|_| !task.is_standalone())?;
                let mut labels = info.labels.iter().flat_map(|all| &all.labels);
                let budget = labels.find(|label| label.key == policy::BUDGET);
                let app = budget.map_or(info.name.as_str(), |label| label.value());
                (info.task_id.value.as_str(), app, &info.resources)
            }
            SandboxOwner::Executor(executor) => {
                let info = &self.executors.get(&(id.clone(), executor.clone()))?.info;
                (executor.as_str(), executor.as_str(), &info.resources)
            }
        };
        Some(LogSource {
            sandbox: launch.sandbox.directory(&launch.agent),
            role: allocation_role(resources, framework),
            framework: framework.name.clone(),
            app: app.to_owned(),
            task: task.to_owned(),
        })
    }

    /// The ids of the sandboxes in which more output may be written.
    pub(crate) fn live_sandboxes(&self) -> BTreeSet<String> {
        let tasks = self.tasks.values().filter(|task| !task.is_ended());
        let executors = self.executors.values().map(|it| it.container.to_string());
        (tasks
            .map(|task| task.sandbox_container().to_string())
            .chain(executors))
        .collect()
    }
}
