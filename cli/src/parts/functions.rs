//! Functions and maps.
//!
//! - `function`, `map`: those commands. `client`: the requests and flags that they share.
//! - `component`: `allot functions`, which runs the framework.

mod client;
mod component;
mod function;
mod map;

use std::ffi::OsString;
use std::process::ExitCode;

use super::command::{PartCommand, PartCommands};
use super::{CliFuture, PartCode, WorkSource};
use crate::components::shipped::ShippedFramework;
use crate::context::CliContext;
use crate::exit;

pub(super) static CODE: PartCode = PartCode {
    commands: Some(PartCommands::of::<FunctionsCommands>()),
    framework: Some(ShippedFramework {
        descriptor: &allotment_functions::DESCRIPTOR,
        command: Some(component::COMMAND),
        start_local: None,
    }),
    run_internal: Some(run_worker),
    work: Some(WorkSource {
        list: |ctx| Box::pin(function::work(ctx)),
        logs: |ctx, name, args| Box::pin(function::logs(ctx, name, args)),
    }),
    ..PartCode::EMPTY
};

#[derive(Debug, clap::Subcommand)]
enum FunctionsCommands {
    /// Deploy and call functions (AWS Lambda handlers)
    Function(function::FunctionArgs),
    /// Run a command or function over many inputs, and print the results in order
    ///
    /// It takes GNU parallel's replacement strings and many of its flags.
    ///
    /// Example: `allot map ./count {} ::: parts/*.txt`
    Map(Box<map::MapArgs>),
}

impl PartCommand for FunctionsCommands {
    fn run(self: Box<Self>, ctx: &CliContext) -> CliFuture<'_, ExitCode> {
        match *self {
            Self::Function(args) => Box::pin(function::run(ctx, args)),
            Self::Map(args) => Box::pin(map::run(ctx, *args)),
        }
    }
}

/// `allot function-worker -- RUNTIME...`, the first process of a function's task.
fn run_worker(arguments: Vec<OsString>) -> ExitCode {
    let mut arguments = arguments.into_iter();
    if arguments.next().is_none_or(|first| first != "--") {
        return exit::report(&exit::usage(
            "only agents run `allot function-worker`; see `allot function --help`",
        ));
    }
    allotment_functions::worker::main(arguments.collect()).into()
}

#[cfg(test)]
mod tests {
    use crate::parts::PARTS;

    #[test]
    fn the_command_of_workers_is_registered() {
        let command = Some(allotment_functions::worker::COMMAND);
        assert!(PARTS.iter().any(|part| part.internal_command == command));
    }
}
