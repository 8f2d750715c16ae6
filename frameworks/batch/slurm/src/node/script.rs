//! Plans the batch script for the supervisor or the starter, and takes it over from the starter.

use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use allotment_batch::internal::core::submit_machine::{DirectoryIdentity, SubmitMachine};
use allotment_batch::internal::job_options::slurm::{
    LAUNCH_VARIABLE, NODE_COMMAND, NodeFailure, NodeLaunch,
};
use allotment_batch::local_files::{NETWORK_FILE_SYSTEMS, boot_id};
use nix::unistd::{User, getuid};

use super::protocol::Exit;
use super::supervisor::{Node, StartError};
use crate::args::own_variable;
use crate::payload::{Environment, JOB_DATA, Lookup, Payload};
use crate::starter::host::DEFAULT_PATH;
use crate::starter::plan::{ExpectedDirectory, PreparationStep, ScriptPlan};
use crate::starter::{PROGRAM_FD, RunningScript, SUPERVISE, sys};
use crate::variables::CUDA_DEVICES;

/// The longest description that is planned outside the job's memory limit. A file name pattern can
/// expand to a multiple of its length.
const STARTER_LAUNCH_MAX: usize = 4096;

/// Slurm's message and exit code for a program that cannot be executed.
pub(crate) fn exec_failure(subject: &str, error: &io::Error) -> (String, Exit) {
    let errno = error.raw_os_error().unwrap_or(1);
    let cause = nix::errno::Errno::from_raw(errno).desc();
    let line = format!("slurmstepd: error: execve(): {subject}: {cause}\n");
    (line, Exit::Code(u8::try_from(errno).unwrap_or(1)))
}

/// Whether a directory here is the one that the submitter was in, as far as that can be known.
pub(crate) fn is_submitters(directory: &str, origin: Option<&SubmitMachine>) -> bool {
    expected_directory(directory, origin).is_none_or(|it| it.is_at(directory.as_ref()))
}

fn expected_directory(path: &str, origin: Option<&SubmitMachine>) -> Option<ExpectedDirectory> {
    let host = nix::unistd::gethostname().unwrap_or_default();
    let origin = origin.filter(|origin| host != origin.host.as_str())?;
    let (own, boot) = (origin.identity_of(path), boot_id());
    let is_accepted = |flags: &u64| {
        let seen = DirectoryIdentity {
            path: String::new(),
            device: own.device ^ (flags & ExpectedDirectory::OTHER_DEVICE),
            inode: own.inode ^ (flags & ExpectedDirectory::OTHER_INODE),
            is_network: flags & ExpectedDirectory::ON_NETWORK != 0,
        };
        origin.is_shared(&own, &boot, &seen)
    };
    Some(ExpectedDirectory {
        device: own.device,
        inode: own.inode,
        network_types: NETWORK_FILE_SYSTEMS.map(u64::from).into(),
        accepted: (0..8).filter(is_accepted).collect(),
    })
}

/// The variables of a login shell, or at least those that identify the user.
fn login_variables() -> Environment {
    const MARK: &[u8] = b"\0ALLOT\0";
    let mut variables = Environment::default();
    variables.set("PATH", DEFAULT_PATH);
    let Ok(Some(user)) = User::from_uid(getuid()) else {
        return variables;
    };
    variables.set("USER", &user.name);
    variables.set("LOGNAME", &user.name);
    variables.set("HOME", user.dir.display());
    variables.set("SHELL", user.shell.display());
    let mut shell = Command::new(&user.shell);
    std::os::unix::process::CommandExt::arg0(&mut shell, "-sh");
    shell
        .args(["-c", "printf '\\0ALLOT\\0'; exec env -0"])
        .env_clear()
        .envs(&variables.0);
    let printed = shell
        .stdin(Stdio::null())
        .output()
        .map(|it| it.stdout)
        .unwrap_or_default();
    if let Some(at) = printed.windows(MARK.len()).position(|it| it == MARK) {
        variables = Environment::from_wire(printed[at + MARK.len()..].split(|byte| *byte == 0));
    }
    variables
}

/// `variables` are those that the submitter's replace, and `of_task` has those from the agent.
fn plan(
    launch: &NodeLaunch,
    payload: &Payload,
    mut variables: Environment,
    of_task: Lookup<'_>,
) -> ScriptPlan {
    let (job, directory, values) = (&launch.job, &launch.directory, launch.file_name_values());
    let input = job.input.as_deref().filter(|it| *it != "none");
    let input = values.path(directory, input.unwrap_or("/dev/null"));
    let [output, error] = job.output_paths(directory, &values);
    (variables.0).append(&mut Environment::from_wire(&payload.variables).0);
    variables.describe_allocation(launch);
    variables.describe_task(0, &[0], 0);
    variables.describe_node(launch, of_task);
    variables.set_or_remove("SLURM_JOB_GPUS", of_task(CUDA_DEVICES));
    variables.set("ENVIRONMENT", "BATCH");
    variables.set("HOSTNAME", values.host);
    let origin = payload.origin.as_ref().filter(|_| !launch.shares_files);
    ScriptPlan {
        script: std::ffi::OsString::from_vec(payload.script.clone()),
        arguments: payload.arguments(),
        variables: variables.0,
        directory: directory.into(),
        expected: expected_directory(directory, origin),
        streams: [input, output, error].map(Into::into),
        appends: job.appends,
        umask: payload.umask,
    }
}

/// The script's command, and its error file.
pub(super) fn prepare(node: &Node, payload: &Payload) -> Result<(Command, File), StartError> {
    let variables = payload.logs_in.then(login_variables).unwrap_or_default();
    let plan = plan(&node.launch, payload, variables, &own_variable);
    let prepared = plan.prepare(&node.host, |it| {
        crate::ulimits::command(it, &payload.limits)
    });
    prepared.map_err(|(step, error)| {
        let failure = match step {
            PreparationStep::Directory => NodeFailure::Directory,
            PreparationStep::OtherDirectory => NodeFailure::OtherDirectory,
            PreparationStep::Input => NodeFailure::Input,
            PreparationStep::Output => NodeFailure::Output,
            PreparationStep::Error => NodeFailure::Error,
            PreparationStep::Script => NodeFailure::Setup,
        };
        StartError(failure, error)
    })
}

/// The input of [`STARTER`](crate::STARTER) for a wrapper with these arguments and `NAME=value`
/// pairs. `None` unless it is a supervisor that would only start a script and wait for it.
pub fn starter_input(arguments: &[String], variables: &[String]) -> Option<Vec<u8>> {
    if arguments != [NODE_COMMAND, SUPERVISE] {
        return None;
    }
    let pairs = variables.iter().filter_map(|pair| pair.split_once('='));
    let variables = std::collections::BTreeMap::from_iter(pairs);
    let of_task = |name: &str| variables.get(name).map(ToString::to_string);
    let launch = of_task(LAUNCH_VARIABLE).filter(|it| it.len() <= STARTER_LAUNCH_MAX)?;
    let launch: NodeLaunch = serde_json::from_str(&launch).ok()?;
    let payload = Payload::from_variables(JOB_DATA, &of_task).ok()?;
    let needs_supervisor = launch.job.is_allocation
        || launch.job.warning.is_some()
        || launch.node > 0
        || payload.key.is_some()
        || payload.logs_in
        || !payload.limits.is_empty();
    (!needs_supervisor).then(|| plan(&launch, &payload, Environment::default(), &of_task).encode())
}

/// The script that the starter describes in these arguments, and its age.
pub(super) fn take_over(
    [pid, age, listener, errors]: [&str; 4],
) -> anyhow::Result<(RunningScript, Duration)> {
    std::mem::forget(sys::adopt(PROGRAM_FD)?);
    // The kernel has named this process after that descriptor.
    nix::sys::prctl::set_name(c"allot")?;
    let script = RunningScript {
        pid: pid.parse()?,
        listener: sys::adopt(listener.parse()?)?.into(),
        errors: sys::adopt(errors.parse()?)?.into(),
    };
    Ok((script, Duration::from_millis(age.parse()?)))
}
