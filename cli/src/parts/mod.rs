//! The optional parts of `allot`. Each is one module behind one Cargo feature, with a row in
//! [`PARTS`]. No other file knows which of them were compiled.
//!
//! `command` puts their commands in the tree, with a placeholder for each that was left out.

pub(crate) mod command;
#[cfg(feature = "functions")]
mod functions;
#[cfg(feature = "kubernetes")]
mod kubernetes;
#[cfg(feature = "pools")]
mod pools;
#[cfg(feature = "sim")]
mod sim;
#[cfg(feature = "slurm")]
mod slurm;
#[cfg(feature = "spark")]
mod spark;
#[cfg(feature = "stacks")]
mod stacks;

use std::ffi::OsString;
use std::process::ExitCode;

use allotment_agent::containerizer::WrapperStarter;
use allotment_operator::failure::left_out;
use allotment_page::Simulator;
use futures_util::future::LocalBoxFuture;

use self::command::PartCommands;
use crate::components::shipped::ShippedFramework;
use crate::context::CliContext;
use crate::exit::{self, CliError};
use crate::task_io::logs::LogArgs;
use crate::work::{WorkItem, WorkKind};

/// A row of [`PARTS`], with the module's `CODE` if its feature is enabled.
macro_rules! part {
    ($module:ident, $feature:literal, $($field:ident: $value:expr),+ $(,)?) => {
        OptionalPart {
            feature: $feature,
            #[cfg(feature = $feature)]
            code: Some(&$module::CODE),
            $($field: $value,)+
            ..OptionalPart::EMPTY
        }
    };
}

/// All optional parts. `allot local` starts their frameworks in this order.
pub(crate) static PARTS: [OptionalPart; 7] = [
    part!(spark, "spark", is_shipped_framework: true, work_kinds: &[WorkKind::Spark]),
    part!(pools, "pools", is_shipped_framework: true, commands: &["pool"]),
    part!(
        functions,
        "functions",
        is_shipped_framework: true,
        commands: &["function", "map"],
        internal_command: Some("function-worker"),
        work_kinds: &[WorkKind::Function, WorkKind::Map, WorkKind::Python],
    ),
    part!(kubernetes, "kubernetes", commands: &["kubernetes"], work_kinds: &[WorkKind::Pod]),
    part!(stacks, "stacks", commands: &["stack"]),
    part!(
        slurm,
        "slurm",
        commands: &["install-slurm"],
        internal_command: Some(allotment_batch::internal::job_options::slurm::NODE_COMMAND),
        executables: &[
            "sacct", "sacctmgr", "salloc", "sbatch", "scancel", "scontrol", "seff", "sinfo", "squeue",
            "srun", "sshare",
        ],
    ),
    part!(sim, "sim", commands: &["sim"]),
];

/// The names of a part, which every build knows, and its code.
#[derive(Debug)]
pub(crate) struct OptionalPart {
    /// The Cargo feature. It is also the name of the part's framework, if it has one.
    pub(crate) feature: &'static str,
    /// Whether `allot FEATURE`, `allot local` and `allot setup` run its framework.
    pub(crate) is_shipped_framework: bool,
    /// Its other top-level commands.
    commands: &'static [&'static str],
    /// The command that its tasks run on agents.
    internal_command: Option<&'static str>,
    /// The other names under which this program is started.
    executables: &'static [&'static str],
    /// The work that `allot ps` lists for it.
    pub(crate) work_kinds: &'static [WorkKind],
    /// `None` if this build leaves the part out.
    code: Option<&'static PartCode>,
}

/// The functions through which shared code calls a part.
#[derive(Debug)]
pub(crate) struct PartCode {
    commands: Option<PartCommands>,
    pub(crate) framework: Option<ShippedFramework>,
    /// Runs the internal command with the arguments after its name.
    run_internal: Option<fn(Vec<OsString>) -> ExitCode>,
    /// The small program that agents run before the internal command.
    pub(crate) starter: Option<WrapperStarter>,
    /// Runs as the executable of this name.
    run_executable: Option<fn(&'static str) -> ExitCode>,
    pub(crate) work: Option<WorkSource>,
    simulator: Option<Simulator>,
}

type CliFuture<'a, T> = LocalBoxFuture<'a, anyhow::Result<T>>;

/// A part's share of `allot ps` and `allot logs`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WorkSource {
    pub(crate) list: fn(&CliContext) -> CliFuture<'_, Vec<WorkItem>>,
    pub(crate) logs: for<'a> fn(&'a CliContext, &'a str, LogArgs) -> CliFuture<'a, ()>,
}

impl PartCode {
    const EMPTY: Self = Self {
        commands: None,
        framework: None,
        run_internal: None,
        starter: None,
        run_executable: None,
        work: None,
        simulator: None,
    };
}

impl OptionalPart {
    const EMPTY: Self = Self {
        feature: "",
        is_shipped_framework: false,
        commands: &[],
        internal_command: None,
        executables: &[],
        work_kinds: &[],
        code: None,
    };

    /// The part's code, or an error that says how to get `what`.
    pub(crate) fn code(&self, what: &str) -> Result<&'static PartCode, CliError> {
        self.code.ok_or_else(|| left_out(what, self.feature))
    }
}

/// The code of the parts in this build.
pub(crate) fn compiled() -> impl Iterator<Item = &'static PartCode> {
    PARTS.iter().filter_map(|part| part.code)
}

/// Whether this build has the part with this feature.
pub(crate) fn is_compiled(feature: &str) -> bool {
    (PARTS.iter()).any(|part| part.feature == feature && part.code.is_some())
}

/// The names of the shipped frameworks that this build leaves out.
pub(crate) fn absent_frameworks() -> impl Iterator<Item = &'static str> {
    let absent = PARTS.iter().filter(|part| part.code.is_none());
    absent.filter_map(|part| part.is_shipped_framework.then_some(part.feature))
}

/// Runs as the executable `name`, if that belongs to a part.
pub(crate) fn try_executable(name: &str) -> Option<ExitCode> {
    PARTS.iter().find_map(|part| {
        let name = part.executables.iter().find(|known| **known == name)?;
        match part.code(&format!("`{name}`")) {
            Ok(code) => Some(code.run_executable?(name)),
            Err(error) => Some(exit::report(&error.into())),
        }
    })
}

/// Runs a part's internal command, if the arguments after the program's name start with one.
pub(crate) fn try_internal_command(mut args: impl Iterator<Item = OsString>) -> Option<ExitCode> {
    let name = args.next()?.into_string().ok()?;
    let part = (PARTS.iter()).find(|part| part.internal_command == Some(&name))?;
    match part.code(&format!(
        "`allot {name}`, which this task needs on its agent,"
    )) {
        Ok(code) => Some(code.run_internal?(args.collect())),
        Err(error) => Some(exit::report(&error.into())),
    }
}

/// The simulator for the web UI's replays, or a function that says how to get it.
pub(crate) fn simulator() -> Simulator {
    let absent: Simulator = |_, _, _| Err(left_out("the master's simulator", "sim").into());
    compiled().find_map(|code| code.simulator).unwrap_or(absent)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A build without a part has only its row, so the row must name everything that the code adds.
    #[test]
    fn each_row_describes_its_code() {
        for (part, code) in PARTS.iter().filter_map(|part| Some((part, part.code?))) {
            let mut root = clap::Command::new("allot");
            if let Some(commands) = code.commands {
                root = (commands.augment)(root);
            }
            let added = Vec::from_iter(root.get_subcommands().map(clap::Command::get_name));
            assert_eq!(added, part.commands);
            assert_eq!(
                code.framework.as_ref().map(|it| it.descriptor.name),
                part.is_shipped_framework.then_some(part.feature)
            );
            assert_eq!(code.run_internal.is_some(), part.internal_command.is_some());
            assert_eq!(code.run_executable.is_none(), part.executables.is_empty());
            assert_eq!(code.work.is_none(), part.work_kinds.is_empty());
        }
    }

    #[test]
    fn the_default_features_are_the_parts() {
        let manifest = include_str!("../../Cargo.toml");
        let default = manifest.lines().find(|line| line.starts_with("default ="));
        let listed = Vec::from_iter(default.unwrap().split('"').skip(1).step_by(2));
        let mut features = Vec::from_iter(PARTS.iter().map(|part| part.feature));
        features.sort_unstable();
        assert_eq!(listed, features);
    }
}
