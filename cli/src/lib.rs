//! The program `allot`: every component and every operator command. The only entry point is
//! [`main`].
//!
//! - `cli`: the tree of commands and flags. `help`: their groups. `reference`: their pages.
//! - `conventions`: the spellings that all commands share.
//! - `context`: which cluster a command talks to. [`allotment_operator`] connects to it.
//! - `credentials`: the caller's credentials.
//! - `output`: printing; `exit`: exit codes.
//! - `aliases`: HTCondor's commands, which are this program invoked under their names.
//! - `completions`: shell completion.
//! - `amount`, `files`: parsing of amounts and files from users.
//! - `values`, `view`, `explanations`, `inventory`, `queue`, `repetition`,
//!   `task_io`, `work`: code that several commands share. A command never imports another.
//! - `parts`: the optional parts, each behind a Cargo feature.
//! - One module per command. The actual work is in the components' crates.

#![cfg_attr(
    not(feature = "default"),
    allow(
        dead_code,
        unused_imports,
        reason = "only optional parts use some shared code"
    )
)]

mod access;
mod aliases;
mod amount;
mod app;
mod backup;
mod cli;
mod completions;
mod components;
mod context;
mod conventions;
mod credentials;
mod demo;
mod doctor;
mod events;
mod exit;
mod explanations;
mod files;
mod framework;
mod help;
mod image;
mod ingress;
mod inventory;
mod job;
mod local;
mod logging;
mod manual;
mod master;
mod network;
mod node;
mod output;
mod parts;
mod project;
mod ps;
mod queue;
mod reference;
mod repetition;
mod replica;
mod role;
mod routes;
mod run;
mod serve;
mod setup;
// It belongs to the binary, which has no tests of its own.
#[cfg(all(test, target_arch = "x86_64"))]
mod short_copies;
mod signals;
mod status;
mod store;
mod task;
mod task_io;
mod top;
mod usage;
mod values;
mod view;
mod volume;
mod why;
mod work;
mod workload;

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::ExitCode;

use allotment_operator::{clock, discover, http, leader, rpc};

/// Runs the command that the process' name and arguments select. Call it first in `main`, because
/// the agent's launcher must start before any thread.
pub fn main() -> ExitCode {
    allotment_agent::restore_wrapped_task();
    let mut args = std::env::args_os();
    let program = PathBuf::from(args.next().unwrap_or_default());
    let name = program.file_name().and_then(OsStr::to_str).unwrap_or("");
    let as_other_program = aliases::try_condor(name).or_else(|| parts::try_executable(name));
    if let Some(code) = as_other_program.or_else(|| parts::try_internal_command(args)) {
        return code;
    }
    // The launcher must stay a small single-threaded process, so it returns before any other setup.
    if let Some(socket) = cli::launcher_socket(std::env::args()) {
        let starter = parts::compiled().find_map(|part| part.starter);
        return exit::status(allotment_agent::containerizer::launcher_main_with(
            socket, starter,
        ));
    }
    if let Some(words) = cli::layer_to_unpack(std::env::args_os()) {
        return exit::status(allotment_agent::unpack_main(&words));
    }
    if let Some(directory) = cli::standby_dns_directory(std::env::args_os()) {
        // Its standard streams are sockets, so it cannot print an error.
        return exit::status(allotment_agent::standby_main(directory.as_ref()).map_or(1, |()| 0));
    }
    if let Some((directory, is_attached)) = cli::ingress_directory(std::env::args_os()) {
        return match allotment_agent::ingress_main(directory.as_ref(), is_attached) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => exit::report(&error.into()),
        };
    }
    if completions::try_complete(cli::command) {
        return ExitCode::SUCCESS;
    }
    let cli = cli::parse();
    if let Err(error) = logging::start(&cli.log_level) {
        return exit::report(&error);
    }
    // A client command makes only a few requests, so extra threads would cost more than they gain.
    let mut runtime = if cli.is_server() {
        tokio::runtime::Builder::new_multi_thread()
    } else {
        tokio::runtime::Builder::new_current_thread()
    };
    let done = match runtime.enable_all().build() {
        Ok(runtime) => runtime.block_on(cli::run(cli)),
        Err(error) => Err(error.into()),
    };
    done.unwrap_or_else(|error| exit::report(&error))
}
