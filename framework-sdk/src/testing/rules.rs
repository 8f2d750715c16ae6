//! The master's validation of tasks and executors that does not depend on the offers.

use crate::api::{Command, Executor, Task};

/// The longest name, in bytes.
const NAME_MAX: usize = 4096;

/// The reason why a master would reject this task. `group` is the executor of its task group, if
/// any.
pub(super) fn rejection_reason(task: &Task, group: Option<&Executor>) -> Option<&'static str> {
    if task.name.len() > NAME_MAX {
        return Some("its name is longer than 4096 bytes");
    }
    let executor = match (&task.command, group) {
        (Command::InExecutor { executor, .. }, _) => Some(&**executor),
        (_, group) => group,
    };
    let requests_nothing = task.resources.is_empty();
    if requests_nothing && (group.is_some() || executor.is_none_or(|e| e.resources.is_empty())) {
        return Some("it requests no resources; request cpus or mem");
    }
    match (&task.command, group) {
        (Command::InExecutor { executor, .. }, Some(group)) if **executor != *group => {
            return Some("its executor differs from its group's");
        }
        (Command::InExecutor { executor, .. }, None) if executor.command.is_none() => {
            return Some(
                "it uses the default executor, which runs only task groups; use LaunchGroup",
            );
        }
        (Command::InExecutor { .. }, Some(group)) if group.command.is_none() => {
            return Some("it has no command, which the default executor needs");
        }
        (command, _) if has_no_program(command) => return Some("it has no command"),
        _ => {}
    }
    let program = executor.and_then(|executor| executor.command.as_ref());
    program
        .is_some_and(|command| {
            has_no_program(command) || matches!(command, Command::InExecutor { .. })
        })
        .then_some("its executor has no command")
}

fn has_no_program(command: &Command) -> bool {
    match command {
        Command::Shell(line) => line.is_empty(),
        Command::Exec { program, .. } => program.is_empty(),
        // Its image may name one.
        Command::OfImage { .. } | Command::InExecutor { .. } => false,
        Command::InContainer { command, .. } => has_no_program(command),
    }
}
