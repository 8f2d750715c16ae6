//! Standalone containers: an operator launches them on one agent, without a framework or an offer.
//!
//! Each is a task of the reserved framework [`STANDALONE`], so it is launched, checkpointed and
//! recovered like any task. It is never reported to the master. Its status updates stay queued as
//! the record of its exit. As in Mesos, its resources are limits and are not taken from offers.

pub use allotment_containerizer::spec::sandbox::STANDALONE;
use allotment_containerizer::spec::sandbox::enclosing_container;
use allotment_proto::convert::resources_from_wire;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskStatus};
use allotment_types::{FrameworkId, ResourceName, Resources, TaskId, Timestamp};

use super::executors::status_of_exit;
use super::task::AgentTask;
use super::{
    AgentCore, AgentEffect, AgentStep, AgentTaskKey, ContainerId, ExecError, NestedCommandResult,
    NestedEnd, NestedKillMode, NestedState, NestedView, Nesting, SandboxId, SandboxOwner,
    ShutdownPhase, launch, step_containers,
};

/// How many standalone containers can run on one agent, and how many in each task.
const RUNNING_MAX: usize = 256;
/// How many exit statuses are kept for containers that have not been removed.
const ENDED_MAX: usize = 256;

/// Whether a message from the master would act on standalone containers. A framework can choose
/// its own id.
pub(super) fn names_standalone(message: &Message) -> bool {
    let framework = match message {
        Message::Launch(launch) => launch.framework.id.as_ref(),
        Message::Kill(kill) => Some(&kill.framework_id),
        Message::Acknowledge(acknowledge) => Some(&acknowledge.framework_id),
        Message::ShutdownFramework(shutdown) => Some(&shutdown.framework_id),
        _ => None,
    };
    framework.is_some_and(|id| id.value == STANDALONE)
}

fn standalone_key(name: &str) -> Result<AgentTaskKey, allotment_types::IdError> {
    Ok((FrameworkId::parse(STANDALONE)?, TaskId::parse(name)?))
}

fn unknown_container(name: &str) -> ExecError {
    let subject = format!("container {name}");
    ExecError::Unknown { subject }
}

impl AgentCore {
    /// All tasks except standalone containers.
    pub(super) fn framework_tasks(&self) -> impl Iterator<Item = &AgentTask> + Clone {
        self.tasks.values().filter(|task| !task.is_standalone())
    }

    pub(super) fn standalone_tasks(&self) -> impl Iterator<Item = &AgentTask> {
        // Every task that ends looks at them, and most agents have none.
        let tasks = self.has_standalone().then(|| self.tasks.values());
        tasks.into_iter().flatten().filter(|it| it.is_standalone())
    }

    pub(super) fn has_standalone(&self) -> bool {
        self.frameworks.keys().any(|id| id.as_str() == STANDALONE)
    }

    pub(super) fn standalone(&self, name: &str) -> Option<&AgentTask> {
        self.tasks.get(&standalone_key(name).ok()?)
    }

    pub(super) fn standalone_view(&self, name: &str) -> Option<NestedView> {
        let task = self.standalone(name)?;
        let state = match task.terminal_update() {
            Some(status) => NestedState::Ended(exit_from_status(status)),
            None if task.is_starting() => NestedState::Starting,
            None => NestedState::Running,
        };
        Some(NestedView {
            sandbox: sandbox_of(standalone_key(name).ok()?, task).directory(task.agent()),
            nesting: Nesting {
                parent: task.container().clone(),
                path: Vec::new(),
            },
            state,
        })
    }

    /// Starts a standalone container, unless its name is in use.
    pub(super) fn launch_standalone(
        &mut self,
        now: Timestamp,
        info: mesos::TaskInfo,
        step: &mut AgentStep,
    ) -> Result<NestedCommandResult, ExecError> {
        let refuse = |reason: String| ExecError::NotLaunched {
            name: info.task_id.value.clone(),
            reason,
        };
        let key = standalone_key(&info.task_id.value).map_err(|error| refuse(error.to_string()))?;
        let parent = enclosing_container(key.1.as_str());
        let limits = match &parent {
            None => parse_limits(&info.resources),
            Some(parent) if self.containers.contains_key(parent) => {
                resources_from_wire(&info.resources).map_err(|error| error.to_string())
            }
            Some(parent) => Err(format!("container {parent} is not running")),
        };
        let limits = limits.map_err(refuse)?;
        let is_in_use =
            |id| self.containers.contains_key(&id) || self.executor_containers.contains_key(&id);
        if self.tasks.contains_key(&key)
            || ContainerId::parse(key.1.as_str()).is_some_and(is_in_use)
        {
            return Ok(NestedCommandResult::AlreadyDone);
        }
        let agent = self
            .agent
            .clone()
            .filter(|_| self.shutdown_phase == ShutdownPhase::Running);
        let agent = agent.ok_or(ExecError::Unavailable)?;
        let siblings = self
            .standalone_tasks()
            .filter(|it| it.enclosing() == parent);
        if siblings.filter(|task| !task.is_ended()).count() >= RUNNING_MAX {
            return Err(refuse(format!(
                "{RUNNING_MAX} standalone containers are running, which is the limit; kill some"
            )));
        }
        let framework = mesos::FrameworkInfo {
            id: Some((&key.0).into()),
            ..Default::default()
        };
        let container = self.random.container_id();
        let ids = (&key.0, &key.1, &container);
        let launch = launch::plan_launch(
            &self.settings,
            &agent,
            &framework,
            ids,
            &info,
            &limits,
            None,
        );
        let mut launch = launch.map_err(|rejection| refuse(rejection.message))?;
        step_containers::adapt_launch(&mut launch, &info);
        self.forget_oldest_exit(now, step);
        self.remember_framework(&key.0, &framework, step);
        self.containers.insert(container.clone(), key.clone());
        let task = AgentTask::starting(&agent, &key.0, info, container, Resources::EMPTY);
        step.then.push(AgentEffect::Start(Box::new(launch)));
        self.add_task(now, key, task, step);
        Ok(NestedCommandResult::Accepted)
    }

    /// Keeps the number of exits bounded. The sandbox stays until it is garbage collected.
    fn forget_oldest_exit(&mut self, now: Timestamp, step: &mut AgentStep) {
        let standalone_tasks = self.tasks.iter().filter(|(_, task)| task.is_standalone());
        let ended = standalone_tasks
            .filter_map(|(key, task)| Some((task.terminal_update()?.timestamp(), key)));
        if ended.clone().count() >= ENDED_MAX
            && let Some((_, key)) = ended.min_by(|a, b| a.0.total_cmp(&b.0))
        {
            self.forget_standalone(now, &key.clone(), step);
        }
    }

    pub(super) fn forget_standalone(
        &mut self,
        now: Timestamp,
        key: &AgentTaskKey,
        step: &mut AgentStep,
    ) {
        if let Some(task) = self.tasks.get_mut(key) {
            task.forget(&mut step.then);
        }
        self.advance_task(now, key, step);
    }

    pub(super) fn kill_standalone(
        &self,
        name: &str,
        mode: NestedKillMode,
        step: &mut AgentStep,
    ) -> Result<NestedCommandResult, ExecError> {
        let task = self
            .standalone(name)
            .ok_or_else(|| unknown_container(name))?;
        if task.is_ended() {
            return Ok(NestedCommandResult::AlreadyDone);
        }
        let container = task.container().clone();
        step.then.push(match mode {
            NestedKillMode::Terminate if !task.is_starting() => AgentEffect::Terminate(container),
            NestedKillMode::Terminate | NestedKillMode::Destroy => AgentEffect::Destroy(container),
        });
        Ok(NestedCommandResult::Accepted)
    }

    pub(super) fn remove_standalone(
        &mut self,
        now: Timestamp,
        name: &str,
        step: &mut AgentStep,
    ) -> Result<NestedCommandResult, ExecError> {
        let key = standalone_key(name).map_err(|_| unknown_container(name))?;
        let task = self
            .tasks
            .get(&key)
            .ok_or_else(|| unknown_container(name))?;
        if !task.is_ended() {
            let name = name.to_owned();
            return Err(ExecError::StillRunning { name });
        }
        let (agent, sandbox) = (task.agent().clone(), sandbox_of(key.clone(), task));
        (self.sandbox_deletions)
            .retain(|(_, scheduled), _| scheduled.container != sandbox.container);
        step.then
            .push(AgentEffect::DeleteSandbox { agent, sandbox });
        self.forget_standalone(now, &key, step);
        Ok(NestedCommandResult::Accepted)
    }
}

/// Reads a container's resources. Anything that the master hands out exclusively is rejected.
fn parse_limits(wire: &[mesos::Resource]) -> Result<Resources, String> {
    let resources = resources_from_wire(wire).map_err(|error| error.to_string())?;
    if resources.is_empty() {
        return Err("a container without a parent needs `resources`; set cpus and mem".to_owned());
    }
    let allowed = [ResourceName::CPUS, ResourceName::MEM, ResourceName::DISK];
    let others = resources.filter(|name, lot| !allowed.contains(name) || !lot.is_plain());
    if !others.is_empty() {
        return Err(format!(
            "`resources` has {others}; give only unreserved cpus, mem and disk, or launch a task"
        ));
    }
    Ok(resources)
}

fn sandbox_of((framework, name): AgentTaskKey, task: &AgentTask) -> SandboxId {
    SandboxId {
        framework,
        owner: SandboxOwner::Task(name),
        container: task.container().clone(),
    }
}

fn exit_from_status(status: &TaskStatus) -> NestedEnd {
    NestedEnd {
        status: status.exit.as_ref().and_then(status_of_exit),
        message: status.reason.and_then(|_| status.message.clone()),
        failed_to_start: status.reason == Some(Reason::ContainerLaunchFailed.into()),
    }
}
