//! Copies the soft resource limits of `srun` or `sbatch` to the programs that it starts.

use std::ffi::OsString;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::SlurmError;
use crate::args::Options;
use crate::node::script::exec_failure;

/// The internal command that sets limits, and then runs a program.
pub(crate) const COMMAND: &str = "limit";

const LIMITS: [(&str, Resource); 10] = [
    ("AS", Resource::RLIMIT_AS),
    ("CORE", Resource::RLIMIT_CORE),
    ("CPU", Resource::RLIMIT_CPU),
    ("DATA", Resource::RLIMIT_DATA),
    ("FSIZE", Resource::RLIMIT_FSIZE),
    ("MEMLOCK", Resource::RLIMIT_MEMLOCK),
    ("NOFILE", Resource::RLIMIT_NOFILE),
    ("NPROC", Resource::RLIMIT_NPROC),
    ("RSS", Resource::RLIMIT_RSS),
    ("STACK", Resource::RLIMIT_STACK),
];

/// This process's limits that `--propagate` or else `default` names, such as `CORE=0,STACK=8388608`.
pub(crate) fn own(options: &Options, default: &str) -> Result<String, SlurmError> {
    let list = match options.get("propagate").unwrap_or(default) {
        "" => "ALL".to_owned(),
        list => list.to_ascii_uppercase(),
    };
    let is_known =
        |name: &&str| ["ALL", "NONE"].contains(name) || LIMITS.iter().any(|it| it.0 == *name);
    if let Some(name) = list.split(',').find(|name| !is_known(name)) {
        let known = LIMITS.map(|it| it.0).join(", ");
        let text =
            format!("--propagate has the unknown limit {name:?}; use ALL, NONE or some of {known}");
        return Err(SlurmError::Rejected(text));
    }
    Ok(named(&list))
}

/// All limits of this process.
pub(crate) fn all() -> String {
    named("ALL")
}

fn named(list: &str) -> String {
    let named = LIMITS
        .iter()
        .filter(|(name, _)| list.split(',').any(|it| it == "ALL" || it == *name));
    let pairs = named
        .filter_map(|(name, resource)| Some(format!("{name}={}", getrlimit(*resource).ok()?.0)));
    Vec::from_iter(pairs).join(",")
}

/// The soft and hard limits to set for those of a list that differ from this process's.
fn differing(list: &str) -> impl Iterator<Item = (Resource, u64, u64)> {
    list.split(',').filter_map(|pair| {
        let (name, value) = pair.split_once('=')?;
        let (_, resource) = LIMITS.iter().find(|it| it.0 == name)?;
        let (soft, hard) = getrlimit(*resource).ok()?;
        Some((*resource, value.parse::<u64>().ok()?.min(hard), hard)).filter(|it| it.1 != soft)
    })
}

/// The command that runs a program under these limits. They would hinder a supervisor, so another
/// process sets them.
pub(crate) fn command(program: OsString, limits: &str) -> Command {
    if differing(limits).next().is_none() {
        return Command::new(program);
    }
    let mut command = Command::new(crate::node::own_program());
    let node_command = allotment_batch::internal::job_options::slurm::NODE_COMMAND;
    command.args([node_command, COMMAND, limits]).arg(program);
    command
}

fn set(limits: &str) {
    for (resource, soft, hard) in differing(limits) {
        // Any soft limit up to the hard one is valid.
        let _valid = setrlimit(resource, soft, hard);
    }
}

/// Starts a program under these limits, where this program cannot be run again.
pub(crate) fn with<T>(limits: &str, start: impl FnOnce() -> T) -> T {
    let own = all();
    set(limits);
    let started = start();
    set(&own);
    started
}

/// Runs [`COMMAND`]. It returns only if the program cannot be executed.
pub(crate) fn exec(limits: &str, program: &OsString, arguments: &[OsString]) -> u8 {
    let mut command = Command::new(program);
    command.args(arguments);
    set(limits);
    let (line, exit) = exec_failure(&program.display().to_string(), &command.exec());
    let _closed = std::io::stderr().write_all(line.as_bytes());
    exit.shell_code()
}
