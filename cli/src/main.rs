//! The `allot` binary: every component and every operator command.
//!
//! - [`cli`]: the tree of commands and flags. [`help`]: their groups. `reference`: their pages.
//! - [`conventions`]: the spellings that all commands share.
//! - [`context`]: which cluster a command talks to. [`allotment_operator`] connects to it.
//! - [`credentials`]: the caller's credentials.
//! - [`output`]: printing; [`exit`]: exit codes.
//! - [`aliases`]: HTCondor's and Slurm's commands, which are this program invoked under their names.
//! - [`completions`]: shell completion.
//! - [`amount`], [`files`]: parsing of amounts and files from users.
//! - [`values`], [`view`], [`explanations`], [`function_client`], [`inventory`], [`queue`],
//!   [`task_io`], [`work`]: code that several commands share. A command never imports another.
//! - One module per command. The actual work is in the components' crates.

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
mod function;
mod function_client;
mod help;
mod image;
mod ingress;
mod inventory;
mod job;
mod kubernetes;
mod local;
mod logging;
mod manual;
mod map;
mod master;
mod network;
mod node;
mod output;
mod pool;
mod ps;
mod queue;
mod reference;
mod replica;
mod role;
mod routes;
mod run;
mod serve;
mod setup;
mod signals;
mod sim;
mod spark;
mod stack;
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

use std::process::ExitCode;

use allotment_operator::{clock, discover, http, leader, rpc};

/// The allocator is replaced because masters and agents create many small messages on several
/// threads, and glibc grows each thread's heap with repeated `mprotect` calls: a fifth of a
/// leader's time.
///
/// Run in sequence on two cores, `allot-bench masters rate` reached 35,700 launches per second with
/// glibc, 53,600 with mimalloc and 60,600 with jemalloc, which uses a tenth more memory at rest.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    allotment_agent::restore_wrapped_task();
    if let Some(runtime) = cli::worker_runtime(std::env::args_os()) {
        return allotment_functions::worker::main(runtime).into();
    }
    if let Some(arguments) = cli::job_node_arguments(std::env::args_os()) {
        return allotment_slurm::node_main(&arguments).into();
    }
    // The launcher must stay a small single-threaded process, so it returns before any other setup.
    if let Some(socket) = cli::launcher_socket(std::env::args()) {
        return exit::status(allotment_agent::launcher_main(socket));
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
    // When invoked under the name of an HTCondor or Slurm command, act as that command.
    if let Some(alias) = aliases::invoked(std::env::args_os().next()) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        return match runtime {
            Ok(runtime) => runtime.block_on(aliases::run(alias)),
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
