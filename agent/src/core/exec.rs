//! An additional program in the container of a running task, for checks and interactive sessions.

use allotment_proto::convert::resources_to_wire;
use allotment_proto::mesos;
use allotment_proto::task_options::StdinPipe;
use allotment_types::{ExecutorId, FrameworkId, TaskId};

use super::executor::{AgentExecutorKey, AgentExecutorKind, CustomExecutorPhase};
use super::image::SANDBOX;
use super::launch;
use super::launch::{ContainerLaunch, EmptyCommandError, EnvVariableError};
use super::sandbox::ContainerId;
use super::task::{AgentTask, TaskHost};
use super::{AgentCore, AgentTaskKey};

/// The most arguments and variables of one program.
const ARGUMENTS_MAX: usize = 100_000;

/// A program to run in an existing container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecCommand {
    /// The program. A name without a slash is searched for in the task's `PATH`.
    pub program: String,
    /// Its arguments, `argv[0]` first.
    pub argv: Vec<String>,
    /// Variables that are added to the task's own and override them.
    pub environment: Vec<(String, String)>,
    /// The user that it must run as, if one is specified.
    pub user: Option<String>,
}

/// A task with a terminal or a lifecycle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachableTask {
    /// The task's framework.
    pub framework: FrameworkId,
    /// The task's id.
    pub task: TaskId,
    /// The task's container.
    pub container: ContainerId,
    /// It was started with a terminal.
    pub is_terminal: bool,
    /// Otherwise, whether its standard input is a pipe.
    pub has_pipe: bool,
}

/// Why a program cannot be run in a container.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExecError {
    /// The task or container is unknown.
    #[error("{subject} is not running on this agent: it never ran here, or it has exited")]
    Unknown {
        /// The task or container.
        subject: String,
    },
    /// The task is not running at the moment.
    #[error("task {task} is {state} and not running; check it with `allot task show`")]
    NotRunning {
        /// The task's id.
        task: TaskId,
        /// Its state.
        state: &'static str,
    },
    /// The task has no terminal to attach to.
    #[error(
        "task {task} has no terminal: its TaskInfo.container.tty_info is not set; `allot task exec \
         -it` starts a program that has one"
    )]
    NoTerminal {
        /// The task's id.
        task: TaskId,
    },
    /// The requested user differs from the task's, the only one that its container has.
    #[error(
        "task {task} runs as {task_user:?}, and so does everything in its container, not as {requested:?}"
    )]
    OtherUser {
        /// The task's id.
        task: TaskId,
        /// The user that the task runs as.
        task_user: String,
        /// The requested user.
        requested: String,
    },
    /// An executor's container cannot be entered.
    #[error("cannot enter the container of executor {executor}: {reason}")]
    NoExecutor {
        /// The executor's id.
        executor: ExecutorId,
        /// The reason, as a clause.
        reason: String,
    },
    /// The container must be killed first.
    #[error("container {name} is still running; kill it first")]
    StillRunning {
        /// The name that its client gave it.
        name: String,
    },
    /// The container has reached its limit of nested containers.
    #[error(
        "{n_live} nested containers are already running in container {container}; the limit is \
         {running_max}, with a nesting depth of {depth_max}: kill some, or launch a task group"
    )]
    TooManyNested {
        /// The parent container.
        container: ContainerId,
        /// The number of nested containers that run in it.
        n_live: usize,
        /// The limit on running nested containers.
        running_max: usize,
        /// The maximum nesting depth.
        depth_max: usize,
    },
    /// The agent has no id, which sandbox paths need, or it is stopping and starts nothing.
    #[error("the agent has never registered with a master, or is stopping; try again later")]
    Unavailable,
    /// A standalone container cannot be launched.
    #[error("cannot launch container {name}: {reason}")]
    NotLaunched {
        /// The name that its client gave it.
        name: String,
        /// The reason, as a clause.
        reason: String,
    },
    /// The task's launch can no longer be planned.
    #[error("cannot enter the container of task {task}: {reason}")]
    Unplannable {
        /// The task's id.
        task: TaskId,
        /// The reason, as a clause.
        reason: String,
    },
}

/// Why a command cannot run in an existing container. The text has the command as its subject.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExecCommandError {
    #[error(transparent)]
    Empty(#[from] EmptyCommandError),
    #[error(transparent)]
    Variable(#[from] EnvVariableError),
    #[error("has a wrapper, which only tasks and executors may have; omit it")]
    Wrapper,
    #[error("has URIs, which only tasks may have; fetch them for the task")]
    Uris,
    #[error(
        "has {n_arguments} arguments and {n_variables} variables; the limit is {ARGUMENTS_MAX} in \
         total"
    )]
    TooLarge {
        n_arguments: usize,
        n_variables: usize,
    },
}

impl ExecCommand {
    /// Converts a Mesos command.
    ///
    /// # Errors
    /// The problem. The message has the command as its subject.
    pub fn from_wire(info: &mesos::CommandInfo) -> Result<Self, ExecCommandError> {
        let (program, argv) = launch::program_and_argv(info)?;
        if !info.wrapper.is_empty() {
            return Err(ExecCommandError::Wrapper);
        }
        if !info.uris.is_empty() {
            return Err(ExecCommandError::Uris);
        }
        let requested_variables = info.environment.iter().flat_map(|e| &e.variables);
        let environment = requested_variables
            .map(launch::parse_variable)
            .collect::<Result<Vec<_>, _>>()?;
        if argv.len() + environment.len() > ARGUMENTS_MAX {
            return Err(ExecCommandError::TooLarge {
                n_arguments: argv.len(),
                n_variables: environment.len(),
            });
        }
        Ok(Self {
            program,
            argv,
            environment,
            user: info.user.clone().filter(|user| !user.is_empty()),
        })
    }
}

impl AgentCore {
    /// Plans the launch of `command` in the container of a task.
    ///
    /// # Errors
    /// [`ExecError`].
    pub fn plan_exec(
        &self,
        framework: &FrameworkId,
        task: &TaskId,
        command: ExecCommand,
    ) -> Result<ContainerLaunch, ExecError> {
        self.plan_exec_in_task(&(framework.clone(), task.clone()), command)
    }

    /// Plans the launch of `command` in a container.
    ///
    /// # Errors
    /// [`ExecError`].
    pub fn plan_exec_in_container(
        &self,
        container: &ContainerId,
        command: ExecCommand,
    ) -> Result<ContainerLaunch, ExecError> {
        if let Some(executor) = self.executor_containers.get(container) {
            return self.plan_exec_in_executor(executor, command);
        }
        if let Some(planned) = self.plan_exec_in_nested(container, command.clone()) {
            return planned;
        }
        let key = self.containers.get(container);
        let key = key.ok_or_else(|| ExecError::Unknown {
            subject: format!("container {container}"),
        })?;
        self.plan_exec_in_task(key, command)
    }

    /// Plans the launch of `command` in a custom executor's own container.
    fn plan_exec_in_executor(
        &self,
        key: &AgentExecutorKey,
        command: ExecCommand,
    ) -> Result<ContainerLaunch, ExecError> {
        let unknown = || ExecError::Unknown {
            subject: format!("executor {} of framework {}", key.1, key.0),
        };
        let executor = self.executors.get(key).ok_or_else(unknown)?;
        let agent_framework = self.frameworks.get(&key.0).ok_or_else(unknown)?;
        let unplannable = |reason: String| ExecError::NoExecutor {
            executor: key.1.clone(),
            reason,
        };
        let AgentExecutorKind::Custom(custom) = &executor.kind else {
            let reason = "it is built into the agent and has no container; specify the container of \
                       one of its tasks";
            return Err(unplannable(reason.to_owned()));
        };
        if !matches!(custom.phase, CustomExecutorPhase::Running { .. }) {
            return Err(unplannable(
                "it has not started yet or has exited".to_owned(),
            ));
        }
        let held = resources_to_wire(&custom.container_resources, None);
        let planned = launch::plan_executor(
            &self.settings,
            &executor.agent,
            &agent_framework.info,
            (&key.0, &key.1, &executor.container),
            (&executor.info, &held, ""),
            &self.free.plus(&custom.container_resources.unshared()),
        );
        let mut launch = planned.map_err(|rejection| unplannable(rejection.message))?;
        // Only the executor's own program may authenticate as the executor.
        let token = "MESOS_EXECUTOR_AUTHENTICATION_TOKEN";
        launch.environment.retain(|(name, _)| name != token);
        if let Some(requested) = &command.user
            && launch.image.is_none()
            && launch.user.as_ref() != Some(requested)
        {
            return Err(unplannable(format!(
                "everything in it runs as {:?}, not as {requested:?}",
                launch.user.unwrap_or_default()
            )));
        }
        Ok(self.with_command(launch, command))
    }

    /// A task that was started with a terminal, and its container.
    ///
    /// # Errors
    /// [`ExecError`].
    pub fn terminal_of(
        &self,
        framework: &FrameworkId,
        task: &TaskId,
    ) -> Result<AttachableTask, ExecError> {
        self.attachable(&(framework.clone(), task.clone()))
    }

    /// The task with a terminal in the container with these ids, innermost first.
    ///
    /// # Errors
    /// [`ExecError`].
    pub fn terminal_in(&self, ids: &[String]) -> Result<AttachableTask, ExecError> {
        let key = self
            .resolve_container_ids(ids)
            .and_then(|id| self.containers.get(&id));
        let key = key.ok_or_else(|| ExecError::Unknown {
            subject: format!("container {}", ids.join(" in ")),
        })?;
        self.attachable(key)
    }

    fn attachable(&self, key: &AgentTaskKey) -> Result<AttachableTask, ExecError> {
        let task = self.running_task(key)?;
        let container = task.info().container.as_ref();
        let is_terminal = container.is_some_and(|container| container.tty_info.is_some());
        if !is_terminal && !task.has_lifecycle() {
            return Err(ExecError::NoTerminal {
                task: key.1.clone(),
            });
        }
        Ok(AttachableTask {
            framework: key.0.clone(),
            task: key.1.clone(),
            container: task.container().clone(),
            is_terminal,
            has_pipe: task.options().stdin() != StdinPipe::None,
        })
    }

    fn running_task(&self, key: &AgentTaskKey) -> Result<&AgentTask, ExecError> {
        let (framework, id) = key;
        let task = self.tasks.get(key).ok_or_else(|| ExecError::Unknown {
            subject: format!("task {id} of framework {framework}"),
        })?;
        if task.is_running() || task.is_killing() {
            return Ok(task);
        }
        Err(ExecError::NotRunning {
            task: id.clone(),
            state: task.state().as_str_name(),
        })
    }

    fn plan_exec_in_task(
        &self,
        key: &AgentTaskKey,
        command: ExecCommand,
    ) -> Result<ContainerLaunch, ExecError> {
        let (framework, id) = key;
        let unknown = || ExecError::Unknown {
            subject: format!("task {id} of framework {framework}"),
        };
        let task = self.running_task(key)?;
        let agent_framework = self.frameworks.get(framework).ok_or_else(unknown)?;
        if let TaskHost::CustomExecutor(hosted) = task.host() {
            return Err(ExecError::Unplannable {
                task: id.clone(),
                reason: format!(
                    "it has no container of its own, because executor {} runs it",
                    hosted.executor
                ),
            });
        }
        let run = task.group_run();
        let available = task.available_with_own(&self.free);
        let planned = launch::plan_launch(
            &self.settings,
            task.agent(),
            &agent_framework.info,
            (framework, id, task.sandbox_container()),
            task.info(),
            &available,
            run.as_ref(),
        );
        let mut launch = planned.map_err(|rejection| ExecError::Unplannable {
            task: id.clone(),
            reason: rejection.message,
        })?;
        task.adapt_launch(&mut launch);
        if let Some(requested) = &command.user
            && launch.image.is_none()
            && launch.user.as_ref() != Some(requested)
        {
            return Err(ExecError::OtherUser {
                task: id.clone(),
                task_user: launch.user.unwrap_or_default(),
                requested: requested.clone(),
            });
        }
        let mut launch = self.with_command(launch, command);
        launch.fill_in_address(task.address());
        Ok(launch)
    }

    /// Replaces the program of a launch.
    fn with_command(&self, mut launch: ContainerLaunch, command: ExecCommand) -> ContainerLaunch {
        let directory = self.visible_sandbox_path(&launch);
        if let Some(image) = &mut launch.image {
            image.arguments = None;
            image.user = command.user.or_else(|| image.user.take());
        }
        launch.program = command.program;
        launch.argv = command.argv;
        for (name, value) in command.environment {
            launch
                .environment
                .retain(|(existing_name, _)| *existing_name != name);
            let value = value.replace("${MESOS_SANDBOX}", &directory);
            launch.environment.push((name, value));
        }
        launch
    }

    fn visible_sandbox_path(&self, launch: &ContainerLaunch) -> String {
        if launch.image.is_some() {
            return SANDBOX.to_owned();
        }
        let directory = launch.sandbox.directory(&launch.agent);
        format!("{}/{directory}", self.settings.work_dir)
    }
}
