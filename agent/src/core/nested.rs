//! Additional programs in running containers, without an attached client: Mesos' nested containers
//! (`LAUNCH_NESTED_CONTAINER`).
//!
//! A nested container shares its parent's isolation and limits, and is killed with it. It survives
//! both the connection that launched it and the agent. Like a task, it is checkpointed before it
//! starts and recovered after a restart. Its exit status is kept until a client removes it or many
//! others have exited.
//!
//! Clients name it by their own id below that of its parent, which may itself be nested.

use std::collections::{BTreeMap, VecDeque};

pub use allotment_containerizer::spec::Nesting;
use allotment_proto::{allot, mesos};

use super::checkpoint::CheckpointRecordError;
use super::exec::{ExecCommand, ExecError};
use super::executors::wait_status;
use super::image::SANDBOX;
use super::launch::ContainerLaunch;
use super::sandbox::ContainerId;
use super::{AgentCore, AgentEffect, AgentStep, ContainerOutcome, Record};

/// How many nested containers may run in one container.
const RUNNING_MAX: usize = 256;
/// How many exit statuses are kept on one agent.
const ENDED_MAX: usize = 256;
/// The maximum nesting depth.
const DEPTH_MAX: usize = 8;

/// A nested container as its clients name it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NestedId {
    /// Its own name.
    pub name: String,
    /// Its ancestors, innermost first. Resolution starts at an id that this agent generated.
    pub parents: Vec<String>,
}

impl NestedId {
    /// Whether it has no parent, and so names a standalone container.
    pub const fn is_standalone(&self) -> bool {
        self.parents.is_empty()
    }
}

/// The state of a nested container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NestedState {
    /// It is starting, or an earlier run of the agent started it and it has not been reported yet.
    Starting,
    /// Its program is running.
    Running,
    /// It has terminated.
    Ended(NestedEnd),
}

/// How a nested container terminated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NestedEnd {
    /// Its wait status; `None` if that is unknown.
    pub status: Option<i32>,
    /// The reason, unless its program exited by itself.
    pub message: Option<String>,
    /// Whether it failed to start.
    pub failed_to_start: bool,
}

/// The location and state of a nested container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NestedView {
    /// The sandbox of its top-level ancestor, relative to the work directory.
    pub sandbox: String,
    /// Its position.
    pub nesting: Nesting,
    /// Its state.
    pub state: NestedState,
}

/// A command for a nested or standalone container.
#[derive(Debug)]
pub enum NestedCommand {
    /// Launch it with this program.
    Launch(Box<ExecCommand>),
    /// Launch it without a parent. The task's id is the container's name.
    LaunchStandalone(Box<mesos::TaskInfo>),
    /// Kill it.
    Kill(NestedKillMode),
    /// Remove it after it has terminated.
    Remove,
}

/// The result of a command for a nested container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NestedCommandResult {
    /// The command is being carried out.
    Accepted,
    /// Nothing was done, because a container of this name exists or has already terminated.
    AlreadyDone,
}

/// How to kill a nested container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NestedKillMode {
    /// Send SIGTERM to all its processes.
    Terminate,
    /// Send SIGKILL.
    Destroy,
}

/// One nested container.
#[derive(Debug, Clone)]
pub(super) struct NestedContainer {
    pub(super) nesting: Nesting,
    /// Its top-level ancestor.
    pub(super) root: ContainerId,
    /// The sandbox of that ancestor.
    pub(super) sandbox: String,
    state: NestedState,
    /// The PID of its init, once it runs.
    pub(super) init: Option<i32>,
}

/// The agent's nested containers.
#[derive(Debug, Default)]
pub(super) struct NestedContainers {
    /// The containers, by the ids that the agent generated.
    entries: BTreeMap<ContainerId, NestedContainer>,
    by_name: BTreeMap<(ContainerId, String), ContainerId>,
    ended: VecDeque<ContainerId>,
}

impl NestedContainer {
    fn name(&self) -> String {
        self.nesting.path.last().cloned().unwrap_or_default()
    }

    pub(super) const fn is_live(&self) -> bool {
        !matches!(self.state, NestedState::Ended(_))
    }

    /// Restores a nested container from an earlier run's checkpoint.
    pub(super) fn recovered(
        saved: allot::NestedCheckpoint,
    ) -> Result<(ContainerId, Self), CheckpointRecordError> {
        let id = |text: &str| {
            ContainerId::parse(text).ok_or_else(|| CheckpointRecordError::NestedContainerId {
                path: saved.path.join("/"),
                container_id: text.to_owned(),
            })
        };
        let entry = Self {
            nesting: Nesting {
                parent: id(&saved.parent_container_id)?,
                path: saved.path.clone(),
            },
            root: id(&saved.root_container_id)?,
            sandbox: saved.sandbox.clone(),
            state: NestedState::Starting,
            init: None,
        };
        Ok((id(&saved.container_id)?, entry))
    }

    /// Applies the exit that an earlier run checkpointed.
    pub(super) fn apply_exit(&mut self, ended: allot::NestedEnded) {
        self.state = NestedState::Ended(NestedEnd {
            status: ended.status,
            message: ended.message,
            failed_to_start: ended.refused.unwrap_or(false),
        });
    }

    fn record(&self, container: &ContainerId) -> Record {
        Record::Nested(allot::NestedCheckpoint {
            container_id: container.as_str().to_owned(),
            parent_container_id: self.nesting.parent.as_str().to_owned(),
            root_container_id: self.root.as_str().to_owned(),
            path: self.nesting.path.clone(),
            sandbox: self.sandbox.clone(),
        })
    }
}

impl NestedEnd {
    fn from_outcome(outcome: ContainerOutcome) -> Option<Self> {
        let status = wait_status(&outcome);
        let (message, failed_to_start) = match outcome {
            ContainerOutcome::Exited { .. } => (None, false),
            ContainerOutcome::NotStarted { message, .. } => (Some(message), true),
            ContainerOutcome::Lost { message } | ContainerOutcome::Restarted { message } => {
                (Some(message), false)
            }
            ContainerOutcome::NeverStarted => return None,
        };
        Some(Self {
            status,
            message,
            failed_to_start,
        })
    }

    fn record(&self, container: &ContainerId) -> Record {
        Record::NestedEnded(allot::NestedEnded {
            container_id: container.as_str().to_owned(),
            status: self.status,
            message: self.message.clone(),
            refused: self.failed_to_start.then_some(true),
        })
    }
}

impl NestedContainers {
    pub(super) fn get(&self, container: &ContainerId) -> Option<&NestedContainer> {
        self.entries.get(container)
    }

    /// The nested containers that are running or starting.
    pub(super) fn live(&self) -> impl Iterator<Item = (&ContainerId, &NestedContainer)> {
        self.entries.iter().filter(|(_, entry)| entry.is_live())
    }

    /// Whether any nested container is running or starting.
    pub(super) fn any_live(&self) -> bool {
        self.entries.values().any(NestedContainer::is_live)
    }

    fn insert(&mut self, container: ContainerId, entry: NestedContainer) {
        let name = (entry.nesting.parent.clone(), entry.name());
        if !entry.is_live() {
            self.ended.push_back(container.clone());
        }
        self.by_name.insert(name, container.clone());
        self.entries.insert(container, entry);
    }

    fn forget(&mut self, container: &ContainerId, step: &mut AgentStep) {
        let Some(entry) = self.entries.remove(container) else {
            return;
        };
        let name = (entry.nesting.parent.clone(), entry.name());
        self.by_name.remove(&name);
        self.ended.retain(|ended| ended != container);
        step.persist.push(Record::NestedOver(allot::NestedOver {
            container_id: container.as_str().to_owned(),
        }));
    }

    /// The running or starting children of this container.
    fn live_in<'a>(&'a self, parent: &'a ContainerId) -> impl Iterator<Item = &'a ContainerId> {
        let children = self.entries.iter();
        let children = children.filter(move |(_, entry)| entry.nesting.parent == *parent);
        children
            .filter(|(_, entry)| entry.is_live())
            .map(|(id, _)| id)
    }

    /// The checkpoint records of all nested containers.
    pub(super) fn snapshot(&self) -> impl Iterator<Item = Record> {
        self.entries.iter().flat_map(|(container, entry)| {
            let ended = match &entry.state {
                NestedState::Ended(end) => Some(end.record(container)),
                NestedState::Starting | NestedState::Running => None,
            };
            [Some(entry.record(container)), ended].into_iter().flatten()
        })
    }
}

impl AgentCore {
    /// The location and state of a nested container.
    pub fn nested(&self, id: &NestedId) -> Option<NestedView> {
        if id.is_standalone() {
            return self.standalone_view(&id.name);
        }
        let entry = self.nested.get(&self.find_nested(id)?)?;
        Some(NestedView {
            sandbox: entry.sandbox.clone(),
            nesting: entry.nesting.clone(),
            state: entry.state.clone(),
        })
    }

    fn find_nested(&self, id: &NestedId) -> Option<ContainerId> {
        let parent = self.resolve_container_ids(&id.parents)?;
        self.nested.by_name.get(&(parent, id.name.clone())).cloned()
    }

    /// The container that clients name by these ids, innermost first.
    pub(super) fn resolve_container_ids(&self, ids: &[String]) -> Option<ContainerId> {
        let (innermost, ancestors) = ids.split_first()?;
        if let Some(task) = self.standalone(innermost).filter(|_| ancestors.is_empty()) {
            return Some(task.container().clone());
        }
        if let Some(container) = ContainerId::parse(innermost) {
            // Ignore its ancestors: a task in a group is named below its executor.
            return Some(container);
        }
        let ancestors = ancestors.get(..ancestors.len().min(DEPTH_MAX))?;
        let parent = self.resolve_container_ids(ancestors)?;
        self.nested
            .by_name
            .get(&(parent, innermost.clone()))
            .cloned()
    }

    /// Plans the launch of `command` in the container with these ids, innermost first.
    ///
    /// # Errors
    /// [`ExecError`].
    pub fn plan_exec_by_ids(
        &self,
        ids: &[String],
        command: ExecCommand,
    ) -> Result<ContainerLaunch, ExecError> {
        let container = self
            .resolve_container_ids(ids)
            .ok_or_else(|| ExecError::Unknown {
                subject: format!("container {}", ids.join(" in ")),
            })?;
        self.plan_exec_in_container(&container, command)
    }

    /// Plans the launch of `command` in a nested container, which has the isolation of its
    /// top-level ancestor.
    pub(super) fn plan_exec_in_nested(
        &self,
        container: &ContainerId,
        command: ExecCommand,
    ) -> Option<Result<ContainerLaunch, ExecError>> {
        let entry = self.nested.get(container)?;
        if entry.state != NestedState::Running {
            let subject = format!("container {}", entry.name());
            return Some(Err(ExecError::Unknown { subject }));
        }
        let launch = self.plan_exec_in_container(&entry.root, command);
        Some(launch.map(|mut launch| {
            launch.container = container.clone();
            launch.nested = Some(entry.nesting.clone());
            self.set_nested_sandbox(&mut launch, &entry.sandbox);
            launch
        }))
    }

    /// Points the sandbox variables of a nested container's program to its own sandbox.
    fn set_nested_sandbox(&self, launch: &mut ContainerLaunch, sandbox: &str) {
        let Some(nesting) = &launch.nested else {
            return;
        };
        let dir = nesting.directory();
        let directory = match &launch.image {
            Some(_) => format!("{SANDBOX}/{dir}"),
            None => format!("{}/{sandbox}/{dir}", self.settings.work_dir),
        };
        for (name, value) in &mut launch.environment {
            if matches!(name.as_str(), "MESOS_SANDBOX" | "MESOS_DIRECTORY") {
                value.clone_from(&directory);
            }
        }
    }

    /// Checkpoints and starts a nested container. An existing name is reused only if that container
    /// failed to start.
    pub(super) fn launch_nested(
        &mut self,
        id: &NestedId,
        command: ExecCommand,
        step: &mut AgentStep,
    ) -> Result<NestedCommandResult, ExecError> {
        if let Some(existing) = self.find_nested(id) {
            match self.nested.get(&existing).map(|entry| &entry.state) {
                Some(NestedState::Ended(end)) if end.failed_to_start => {
                    self.nested.forget(&existing, step)
                }
                _ => return Ok(NestedCommandResult::AlreadyDone),
            }
        }
        let mut launch = self.plan_exec_by_ids(&id.parents, command)?;
        let parent = launch.container.clone();
        let mut path = launch.nested.take().map_or_else(Vec::new, |n| n.path);
        path.push(id.name.clone());
        let n_live = self.nested.live_in(&parent).count();
        if n_live >= RUNNING_MAX || path.len() > DEPTH_MAX {
            return Err(ExecError::TooManyNested {
                container: parent,
                n_live,
                running_max: RUNNING_MAX,
                depth_max: DEPTH_MAX,
            });
        }
        let container = self.random.container_id();
        let sandbox = launch.sandbox.directory(&launch.agent);
        let nesting = Nesting { parent, path };
        let entry = NestedContainer {
            root: launch.top_container().clone(),
            sandbox: sandbox.clone(),
            nesting: nesting.clone(),
            state: NestedState::Starting,
            init: None,
        };
        launch.container = container.clone();
        launch.nested = Some(nesting);
        self.set_nested_sandbox(&mut launch, &sandbox);
        // These belong to the top-level container, which already has them.
        launch.uris.clear();
        launch.volumes.clear();
        step.persist.push(entry.record(&container));
        self.nested.insert(container, entry);
        step.then.push(AgentEffect::Start(Box::new(launch)));
        Ok(NestedCommandResult::Accepted)
    }

    fn known_nested(&self, id: &NestedId) -> Result<(ContainerId, &NestedContainer), ExecError> {
        let container = self.find_nested(id);
        let resolved = container.and_then(|id| Some((id.clone(), self.nested.get(&id)?)));
        resolved.ok_or_else(|| ExecError::Unknown {
            subject: format!("container {}", id.name),
        })
    }

    pub(super) fn kill_nested(
        &self,
        id: &NestedId,
        mode: NestedKillMode,
        step: &mut AgentStep,
    ) -> Result<NestedCommandResult, ExecError> {
        let (container, entry) = self.known_nested(id)?;
        if !entry.is_live() {
            return Ok(NestedCommandResult::AlreadyDone);
        }
        step.then.push(match mode {
            NestedKillMode::Terminate => AgentEffect::Terminate(container),
            NestedKillMode::Destroy => AgentEffect::Destroy(container),
        });
        Ok(NestedCommandResult::Accepted)
    }

    pub(super) fn remove_nested(
        &mut self,
        id: &NestedId,
        step: &mut AgentStep,
    ) -> Result<NestedCommandResult, ExecError> {
        let (container, entry) = self.known_nested(id)?;
        if entry.is_live() {
            let name = id.name.clone();
            return Err(ExecError::StillRunning { name });
        }
        self.nested.forget(&container, step);
        Ok(NestedCommandResult::Accepted)
    }

    /// Handles the start of a container's program. Returns false if the container is not nested.
    pub(super) fn on_nested_started(&mut self, container: &ContainerId, pid: i32) -> bool {
        let Some(entry) = self.nested.entries.get_mut(container) else {
            return false;
        };
        if entry.is_live() {
            entry.state = NestedState::Running;
            entry.init = Some(pid);
        }
        true
    }

    /// Handles the termination of a container. Returns false if the container is not nested.
    pub(super) fn on_nested_ended(
        &mut self,
        container: &ContainerId,
        outcome: &ContainerOutcome,
        step: &mut AgentStep,
    ) -> bool {
        let Some(entry) = self.nested.entries.get_mut(container) else {
            return false;
        };
        step.then.push(AgentEffect::Release(container.clone()));
        let end = NestedEnd::from_outcome(outcome.clone());
        if end.as_ref().is_none_or(|end| end.failed_to_start) {
            step.then.push(AgentEffect::RemoveNestedSandbox {
                sandbox: entry.sandbox.clone(),
                nesting: entry.nesting.clone(),
            });
        }
        match end {
            // The client has received no response and may retry.
            None => self.nested.forget(container, step),
            Some(end) if entry.is_live() => {
                step.persist.push(end.record(container));
                entry.state = NestedState::Ended(end);
                self.nested.ended.push_back(container.clone());
            }
            Some(_) => {}
        }
        if self.nested.ended.len() > ENDED_MAX
            && let Some(oldest) = self.nested.ended.front().cloned()
        {
            self.nested.forget(&oldest, step);
        }
        self.kill_nested_in(container, step);
        true
    }

    /// Kills the children of a container that has terminated.
    pub(super) fn kill_nested_in(&self, parent: &ContainerId, step: &mut AgentStep) {
        let children = self.nested.live_in(parent).cloned();
        step.then.extend(children.map(AgentEffect::Destroy));
    }

    /// Recovers the nested containers of an earlier run, and kills those whose parent has
    /// terminated meanwhile.
    pub(super) fn recover_nested(
        &mut self,
        entries: BTreeMap<ContainerId, NestedContainer>,
        step: &mut AgentStep,
    ) {
        for (container, entry) in entries {
            self.nested.insert(container, entry);
        }
        let orphans = self.nested.entries.iter().filter(|(_, entry)| {
            let parent = &entry.nesting.parent;
            let is_parent_live = self.containers.contains_key(parent)
                || self.executor_containers.contains_key(parent)
                || self
                    .nested
                    .get(parent)
                    .is_some_and(NestedContainer::is_live);
            entry.is_live() && !is_parent_live
        });
        let orphans = orphans.map(|(container, _)| AgentEffect::Destroy(container.clone()));
        step.then.extend(orphans);
    }

    /// Forgets all nested containers, because they were killed with an earlier run.
    pub(super) fn lose_nested(&mut self, step: &mut AgentStep) {
        let containers: Vec<ContainerId> = self.nested.entries.keys().cloned().collect();
        for container in containers {
            self.nested.forget(&container, step);
        }
    }
}
