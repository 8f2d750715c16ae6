//! Starts the ranks of Open MPI, which need a PMIx server. Its `mpirun` is one, and starts its daemons
//! with `srun`.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use allotment_batch::internal::job_options::slurm::NodeLaunch;
use anyhow::{Context as _, ensure};
use elf::ElfStream;
use elf::endian::AnyEndian;
use futures_util::StreamExt as _;
use tokio::process::Command;

use super::{JobAccess, StepCommand, running};
use crate::SlurmError;
use crate::args::Options;
use crate::node::ledger::StepPlan;
use crate::node::link::Link;
use crate::node::protocol::{Exit, NodeMessage};
use crate::path::find_all;
use crate::payload::Environment;
use crate::variables::{GPU_VARIABLES, NODE_VARIABLE};

/// The name of Open MPI's library since version 3. MPICH's has another number.
const LIBRARY: &[u8] = b"libmpi.so.40\0";

/// The value of `--mpi`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MpiInterface {
    /// PMIx for a program that is linked with Open MPI, and otherwise PMI.
    Automatic,
    None,
    Pmi,
    Pmix,
}

pub(super) fn interface(options: &Options) -> Result<MpiInterface, SlurmError> {
    let interface = options.value("mpi", "pmix, pmi2 or none", |name| match name {
        "none" => Some(MpiInterface::None),
        "pmi2" => Some(MpiInterface::Pmi),
        _ => name.starts_with("pmix").then_some(MpiInterface::Pmix),
    });
    Ok(interface?.unwrap_or(MpiInterface::Automatic))
}

fn is_linked_with_open_mpi(command: &StepCommand, search: &OsStr) -> Option<bool> {
    let name = command.options.operands.first()?;
    let local = Path::new(&command.directory).join(name);
    let found = find_all(name, search)
        .next()
        .filter(|_| !name.as_encoded_bytes().contains(&b'/'));
    needs_library(&found.unwrap_or(local), LIBRARY)
}

/// Searches only the dynamic linker's strings. A program may have the name in its data, as this one does.
fn needs_library(program: &Path, library: &[u8]) -> Option<bool> {
    let file = std::fs::File::open(program).ok()?;
    let mut file = ElfStream::<AnyEndian, _>::open_stream(file).ok()?;
    let header = *file.section_header_by_name(".dynstr").ok()??;
    let (strings, _compression) = file.section_data(&header).ok()?;
    Some(memchr::memmem::find(strings, library).is_some())
}

/// Open MPI's launcher. Debian's `mpirun` may be MPICH's instead.
fn find_launcher(search: &OsStr) -> Option<PathBuf> {
    let info = find_all("ompi_info".as_ref(), search).next()?;
    let names = ["mpirun.openmpi", "mpirun"].map(|name| info.with_file_name(name));
    names.into_iter().find(|path| path.exists())
}

/// The shell commands that do for a rank what [`Environment::select_gpus`] does for a task.
fn select_gpus(launch: &NodeLaunch, plan: &StepPlan, gpus: &[Vec<Vec<u32>>]) -> String {
    let mut ranks: BTreeMap<&[u32], Vec<String>> = BTreeMap::new();
    for (part, tasks) in plan.nodes.iter().zip(gpus) {
        for (local_id, own) in tasks.iter().enumerate().filter(|(_, own)| !own.is_empty()) {
            ranks
                .entry(own)
                .or_default()
                .push(format!("{}:{local_id}", part.node));
        }
    }
    let cases = ranks.iter().map(|(own, ranks)| {
        let fields = Vec::from_iter(own.iter().map(|position| format!("${{{}}}", position + 1)));
        format!("{}) echo \"{}\";; ", ranks.join("|"), fields.join(","))
    });
    let exports = GPU_VARIABLES
        .map(|(name, all)| format!("[ -z \"${all}\" ] || export {name}=\"$(own \"${all}\")\"; "));
    let counts =
        plan.nodes
            .iter()
            .zip(gpus)
            .map(|(part, tasks)| match (part.gpus.len(), tasks.first()) {
                (0, Some(own)) if own.is_empty() => {
                    format!("{}) unset SLURM_GPUS_ON_NODE;; ", part.node)
                }
                (0, _) => format!(
                    "{}) SLURM_GPUS_ON_NODE={};; ",
                    part.node, launch.nodes[part.node].gpus
                ),
                (n, _) => format!("{}) SLURM_GPUS_ON_NODE={n};; ", part.node),
            });
    format!(
        "case ${NODE_VARIABLE} in {}esac; \
         own() {{ IFS=,; set -- $1; case ${NODE_VARIABLE}:$OMPI_COMM_WORLD_LOCAL_RANK in {}esac; }}; {}",
        String::from_iter(counts),
        String::from_iter(cases),
        exports.concat()
    )
}

/// The command that runs a step through Open MPI's launcher, if it needs that.
pub(super) fn launcher(
    job: &JobAccess,
    command: &StepCommand,
    plan: &StepPlan,
    gpus: &[Vec<Vec<u32>>],
) -> anyhow::Result<Option<Command>> {
    let (options, search) = (
        &command.options,
        command.variables.get("PATH").unwrap_or_default(),
    );
    let is_needed = match interface(options)? {
        MpiInterface::Pmix => true,
        MpiInterface::Automatic | MpiInterface::Pmi => {
            is_linked_with_open_mpi(command, search) == Some(true)
        }
        MpiInterface::None => false,
    };
    if !is_needed || options.has("pty") {
        return Ok(None);
    }
    let program = find_launcher(search)
        .context("PMIx needs Open MPI's mpirun; add it to PATH, or use --mpi=pmi2")?;
    for name in ["label", "output", "error", "input", "time", "wait"] {
        ensure!(
            !options.has(name),
            "--{name} is not supported for a step of Open MPI; omit it, or use mpirun"
        );
    }
    let hosts = plan
        .nodes
        .iter()
        .map(|it| format!("{}:{}", job.launch.nodes[it.node].name, it.ranks.len()));
    let is_cyclic = plan
        .nodes
        .iter()
        .any(|it| it.ranks.windows(2).any(|pair| pair[0] + 1 != pair[1]));
    // A rank would otherwise have the variables of its daemon's step.
    let mut of_step = Environment::default();
    of_step.describe_step(&job.launch, plan);
    let assignments = of_step
        .0
        .iter()
        .map(|(name, value)| [name.as_os_str(), value].join("=".as_ref()));
    let script = select_gpus(&job.launch, plan, gpus)
        + "exec env SLURM_PROCID=$OMPI_COMM_WORLD_RANK SLURM_LOCALID=$OMPI_COMM_WORLD_LOCAL_RANK \"$@\"";
    let mut launcher = Command::new(program);
    launcher
        // With an absolute name, it would put its directory first in PATH, and find Slurm's `srun`.
        .arg0("mpirun")
        .args([
            "--allow-run-as-root",
            "--bind-to",
            "none",
            "--oversubscribe",
        ])
        .args(["--map-by", if is_cyclic { "node" } else { "slot" }])
        .args([
            "--host",
            &Vec::from_iter(hosts).join(","),
            "-np",
            &plan.n_tasks().to_string(),
        ])
        .args(["/bin/sh", "-c", &script, "sh"])
        .args(assignments)
        .args(&options.operands)
        .env_clear()
        .envs(&command.variables.0)
        // This step has already taken the cores.
        .env("SLURM_OVERLAP", "1")
        .env("SLURM_GPU_BIND", "none")
        .env("SLURM_MPI_TYPE", "none")
        .env("SLURM_EXPORT_ENV", "ALL")
        .current_dir(&command.directory);
    Ok(Some(launcher))
}

/// Runs the launcher, passes signals on to it, and returns its exit code.
pub(super) async fn run(mut launcher: Command, first_node: &mut Link) -> anyhow::Result<u8> {
    let mut signals = running::forwarded_signals()?;
    let mut child = launcher.spawn().context("cannot run Open MPI's mpirun")?;
    let pid = child.id().unwrap_or(0).cast_signed();
    loop {
        let signal = tokio::select! {
            status = child.wait() => return Ok(Exit::from(status?).shell_code()),
            Some(signal) = signals.next() => signal,
            Some(frame) = first_node.receive() => match frame.message {
                NodeMessage::Signal(signal, _) => signal,
                _ => continue,
            },
        };
        crate::node::children::send(pid, signal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_library_name_in_a_programs_data_is_not_a_dependency() {
        let program = Path::new("/proc/self/exe");
        assert_eq!(needs_library(program, LIBRARY), Some(false));
        assert_eq!(needs_library(program, b"libc.so.6\0"), Some(true));
        assert_eq!(needs_library(Path::new("/etc/passwd"), LIBRARY), None);
    }
}
