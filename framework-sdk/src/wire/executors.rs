//! Converts executors, commands and groups between the typed API and the wire.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_proto::{convert, mesos, scheduler};
use allotment_types::{AgentId, ExecutorId};

use crate::api::{Command, Event, Executor, ExecutorEvent, Task, Uri};
use crate::wire::MalformedEvent;

/// Converts an executor to its wire message.
pub(crate) fn executor(executor: &Executor) -> mesos::ExecutorInfo {
    use mesos::executor_info::Type;
    let command = executor.command.as_ref();
    let kind = match command {
        Some(_) => Type::Custom,
        None => Type::Default,
    };
    mesos::ExecutorInfo {
        r#type: Some(kind.into()),
        executor_id: (&executor.id).into(),
        command: command.and_then(|c| self::command(c, &executor.env, &executor.uris, None)),
        resources: convert::resources_to_wire(&executor.resources, None),
        container: match command {
            Some(Command::InContainer { container, .. }) => Some((**container).clone()),
            _ => None,
        },
        shutdown_grace_period: executor.shutdown_grace.map(duration),
        ..Default::default()
    }
}

/// Converts a command to its wire message. `None` for a task that a custom executor interprets.
pub(crate) fn command(
    command: &Command,
    env: &BTreeMap<String, String>,
    uris: &[Uri],
    user: Option<&String>,
) -> Option<mesos::CommandInfo> {
    let (shell, value, arguments) = match command {
        Command::Shell(line) => (true, Some(line.clone()), Vec::new()),
        Command::Exec { program, arguments } => {
            let argv = std::iter::once(program).chain(arguments).cloned();
            (false, Some(program.clone()), argv.collect())
        }
        Command::OfImage { arguments } => (false, None, arguments.clone()),
        Command::InContainer { command, .. } => return self::command(command, env, uris, user),
        Command::InExecutor { .. } => return None,
    };
    let variables = env
        .iter()
        .map(|(name, value)| mesos::environment::Variable {
            name: name.clone(),
            value: Some(value.clone()),
            ..Default::default()
        });
    Some(mesos::CommandInfo {
        uris: uris.iter().map(super::uri).collect(),
        environment: (!env.is_empty()).then(|| mesos::Environment {
            variables: variables.collect(),
        }),
        shell: Some(shell),
        value,
        arguments,
        user: user.cloned(),
        host_user: None,
        wrapper: Vec::new(),
    })
}

/// Converts a task's container settings to their wire message.
pub(crate) fn container(task: &Task) -> Option<mesos::ContainerInfo> {
    use mesos::volume::source::{self, SandboxPath, sandbox_path};
    let task_container = match &task.command {
        Command::InContainer { container, .. } => Some(&**container),
        _ => None,
    };
    if task.shared_folders.is_empty() && task.terminal.is_none() {
        return task_container.cloned();
    }
    let volumes = task
        .shared_folders
        .iter()
        .map(|(mount_path, parent_path)| mesos::Volume {
            mode: mesos::volume::Mode::Rw.into(),
            container_path: mount_path.clone(),
            source: Some(mesos::volume::Source {
                r#type: Some(source::Type::SandboxPath.into()),
                sandbox_path: Some(SandboxPath {
                    r#type: Some(sandbox_path::Type::Parent.into()),
                    path: parent_path.clone(),
                }),
                ..Default::default()
            }),
            ..Default::default()
        });
    let mut container = task_container
        .cloned()
        .unwrap_or_else(|| mesos::ContainerInfo {
            r#type: mesos::container_info::Type::Mesos.into(),
            ..Default::default()
        });
    container.volumes.extend(volumes);
    if let Some(size) = task.terminal {
        container.tty_info = Some(mesos::TtyInfo {
            window_size: Some(mesos::tty_info::WindowSize {
                rows: size.rows.into(),
                columns: size.columns.into(),
            }),
        });
    }
    Some(container)
}

fn duration(duration: Duration) -> mesos::DurationInfo {
    mesos::DurationInfo {
        nanoseconds: i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX),
    }
}

/// Parses a message from an executor.
///
/// # Errors
/// A required field is missing or invalid.
pub(crate) fn message(wire: scheduler::event::Message) -> Result<Event, MalformedEvent> {
    executor_event(
        &wire.agent_id,
        &wire.executor_id,
        ExecutorEvent::Message(wire.data),
    )
}

/// Parses a FAILURE event: a lost agent, or an executor that exited.
///
/// # Errors
/// A required field is missing or invalid.
pub(crate) fn failure(wire: &scheduler::event::Failure) -> Result<Event, MalformedEvent> {
    let agent = wire.agent_id.as_ref().ok_or(MalformedEvent::NoAgent)?;
    match &wire.executor_id {
        Some(executor) => executor_event(agent, executor, ExecutorEvent::Ended(wire.status)),
        None => {
            let agent = AgentId::try_from(agent).map_err(MalformedEvent::id)?;
            Ok(Event::AgentLost(agent))
        }
    }
}

fn executor_event(
    agent: &mesos::AgentId,
    executor: &mesos::ExecutorId,
    event: ExecutorEvent,
) -> Result<Event, MalformedEvent> {
    Ok(Event::Executor {
        agent: AgentId::try_from(agent).map_err(MalformedEvent::id)?,
        executor: ExecutorId::try_from(executor).map_err(MalformedEvent::id)?,
        news: event,
    })
}
