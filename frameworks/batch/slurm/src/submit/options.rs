//! The options of `sbatch`, `salloc` and `srun`, in the syntax of [`crate::args`].

use std::ffi::OsString;

use crate::args::{self, Options, OptionsEnd};
use crate::{SlurmError, container};

const COMMON: &str = "account|A= begin|b= chdir|D= cluster= clusters|M= comment= constraint|C= \
    cpus-per-gpu= cpus-per-task|c= dependency|d= distribution|m= exclude|x= exclusive? gpus|G= \
    gpu-bind= gpus-per-node= gpus-per-task= gres= help|h hold|H job-name|J= licenses|L= mail-type= mail-user= mem= mem-per-cpu= \
    mem-per-gpu= mincpus= nice? nodefile|F= nodelist|w= nodes|N= ntasks|n= ntasks-per-gpu= \
    ntasks-per-node= overcommit|O partition|p= priority= quiet|Q signal= tasks-per-node= \
    time|t= tmp= verbose|v wait-all-nodes= wckey=";
const SBATCH: &str = "array|a= error|e= export= get-user-env? ignore-pbs input|i= \
    kill-on-invalid-dep= no-requeue open-mode= output|o= parsable requeue test-only wait|W workdir= \
    propagate? wrap=";
const SALLOC: &str = "immediate|I? no-bell no-shell";
const SRUN: &str = "cpu-bind= cpu_bind= error|e= exact export= external-launcher immediate|I? \
    input|i= jobid= kill-on-bad-exit|K? label|l mpi= open-mode= output|o= overlap preserve-env|E \
    propagate? pty quit-on-interrupt relative|r= test-only unbuffered|u wait|W= whole";

/// They only tune speed, placement or messages.
const WITHOUT_EFFECT: &str = "accel-bind= acctg-freq= bell cluster-constraint= contiguous \
    container-entrypoint-log core-spec|S= cores-per-socket= cpu-freq= delay-boot= extra-node-info|B= gpu-freq= \
    gres-flags= hint= mcs-label= mem-bind= network= ntasks-per-core= \
    ntasks-per-socket= oversubscribe|s power= prefer= profile= qos|q= slurmd-debug= \
    sockets-per-node= spread-job switches= thread-spec= threads-per-core= time-min= use-min-nodes";

/// They would change the result. Each group has its advice.
const UNSUPPORTED: [(&str, &str); 9] = [
    (
        "reservation=",
        "reserve agents for a role with `allot role`, and use --account",
    ),
    ("container=", "use --container-image"),
    (
        "container-save=",
        "build the image with its own tools, and name it with --container-image",
    ),
    ("bb= bbf= bcast?", "copy the files in the script"),
    ("uid= gid=", "submit as that user"),
    ("deadline=", "use --time"),
    ("gpus-per-socket=", "use --gpus-per-node"),
    ("export-file=", "use --export"),
    (
        "batch= epilog= het-group= multi-prog no-kill|k? prolog= reboot task-epilog= task-prolog= x11?",
        "omit it",
    ),
];

const SBATCH_VARIABLES: &str = "SBATCH_ACCOUNT=account SBATCH_ARRAY_INX=array \
    SBATCH_CLUSTERS=clusters SBATCH_CONSTRAINT=constraint SBATCH_ERROR=error \
    SBATCH_EXCLUSIVE=exclusive SBATCH_EXPORT=export SBATCH_GPUS=gpus SBATCH_GPU_BIND=gpu-bind \
    SBATCH_GPUS_PER_NODE=gpus-per-node SBATCH_GPUS_PER_TASK=gpus-per-task SBATCH_GRES=gres \
    SBATCH_JOB_NAME=job-name SBATCH_MEM_PER_CPU=mem-per-cpu SBATCH_MEM_PER_NODE=mem \
    SBATCH_NO_REQUEUE=no-requeue SBATCH_OPEN_MODE=open-mode SBATCH_OUTPUT=output \
    SBATCH_PARTITION=partition SBATCH_QOS=qos SBATCH_REQUEUE=requeue \
    SBATCH_RESERVATION=reservation SBATCH_SIGNAL=signal SBATCH_TIMELIMIT=time SBATCH_WAIT=wait";
const SALLOC_VARIABLES: &str = "SALLOC_ACCOUNT=account SALLOC_CONSTRAINT=constraint \
    SALLOC_GPUS=gpus SALLOC_GRES=gres SALLOC_PARTITION=partition SALLOC_QOS=qos \
    SALLOC_RESERVATION=reservation SALLOC_TIMELIMIT=time";
const SRUN_VARIABLES: &str = "SLURM_ACCOUNT=account SLURM_CONSTRAINT=constraint \
    SLURM_EXPORT_ENV=export SRUN_EXPORT_ENV=export SLURM_KILL_BAD_EXIT=kill-on-bad-exit \
    SLURM_MPI_TYPE=mpi SLURM_OVERLAP=overlap SLURM_PARTITION=partition SLURM_TIMELIMIT=time \
    SLURM_GPU_BIND=gpu-bind SRUN_CPUS_PER_TASK=cpus-per-task";

/// Only one of these can apply.
pub(crate) const MEMORY: [&str; 3] = ["mem", "mem-per-cpu", "mem-per-gpu"];

/// The supported options of a command.
pub(crate) fn supported(tool: &str) -> [&'static str; 3] {
    match tool {
        "sbatch" => [COMMON, SBATCH, container::options::OPTIONS],
        "salloc" => [COMMON, SALLOC, ""],
        _ => [COMMON, SRUN, container::options::OPTIONS],
    }
}

/// Reads a command line, or the directives of a script.
pub(crate) fn parse(
    tool: &str,
    arguments: impl IntoIterator<Item = OsString>,
) -> Result<Options, SlurmError> {
    let others = UNSUPPORTED
        .iter()
        .map(|(table, _)| *table)
        .chain([WITHOUT_EFFECT]);
    let tables = Vec::from_iter(supported(tool).into_iter().chain(others));
    let mut options = Options::parse(arguments, &tables, OptionsEnd::FirstOperand)?;
    for (name, _) in &mut options.given {
        *name = match *name {
            "tasks-per-node" => "ntasks-per-node",
            "workdir" => "chdir",
            "cpu_bind" => "cpu-bind",
            name => name,
        };
    }
    if MEMORY.iter().filter(|name| options.has(name)).count() > 1 {
        let text = "--mem, --mem-per-cpu, and --mem-per-gpu are mutually exclusive.";
        return Err(SlurmError::Rejected(text.to_owned()));
    }
    Ok(options)
}

/// Adds the options that a command reads from variables.
pub(crate) fn add_variables(
    tool: &str,
    options: &mut Options,
    variable: impl Fn(&str) -> Option<String>,
) {
    let pairs = match tool {
        "sbatch" => SBATCH_VARIABLES,
        "salloc" => SALLOC_VARIABLES,
        _ => SRUN_VARIABLES,
    };
    options.add_defaults(pairs, &variable);
    if tool == "srun" {
        options.add_defaults(container::options::VARIABLES, variable);
    }
}

/// Rejects the options that would change the result, and returns a warning for each of the others
/// that have no equivalent.
pub(crate) fn check(options: &Options) -> Result<Vec<String>, SlurmError> {
    options.check_cluster()?;
    for (table, advice) in UNSUPPORTED {
        if let Some(name) = args::names(table).find(|name| options.has(name)) {
            return Err(SlurmError::Rejected(format!(
                "--{name} is not supported; {advice}"
            )));
        }
    }
    let binds = (options.list(&["cpu-bind"]).iter())
        .any(|it| !["q", "quiet", "no", "none"].contains(&it.as_str()));
    let ignored = args::names(WITHOUT_EFFECT).filter(|name| options.has(name));
    let ignored = ignored.chain(binds.then_some("cpu-bind"));
    let is_verbose = options
        .get("gpu-bind")
        .is_some_and(|it| it.starts_with("verbose"));
    let ignored = ignored.chain(is_verbose.then_some("gpu-bind=verbose"));
    let warnings = ignored.map(|name| format!("--{name} has no effect"));
    Ok(warnings
        .chain(container::options::check(options)?)
        .collect())
}
