//! Prepares the batch script: its directory, files and variables.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use allotment_batch::core::submit_machine::SubmitMachine;
use allotment_batch::job_options::slurm::NodeFailure;
use allotment_batch::local_files::{boot_id, identify};
use nix::unistd::{AccessFlags, User, access, getuid};

use super::protocol::Exit;
use super::supervisor::{Node, StartError};
use crate::args::own_variable;
use crate::payload::{Environment, Payload};
use crate::variables::CUDA_DEVICES;

const FILE_NAME: &str = "slurm_script";
pub(super) const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin";

/// Slurm's message and exit code for a program that cannot be executed.
pub(crate) fn exec_failure(subject: &str, error: &io::Error) -> (String, Exit) {
    let errno = error.raw_os_error().unwrap_or(1);
    let cause = nix::errno::Errno::from_raw(errno).desc();
    let line = format!("slurmstepd: error: execve(): {subject}: {cause}\n");
    (line, Exit::Code(u8::try_from(errno).unwrap_or(1)))
}

/// Opens a file for output. Appending keeps the lines of jobs that share it.
pub(crate) fn open_output(path: &str, appends: bool) -> io::Result<File> {
    let truncates = if appends { 0 } else { nix::libc::O_TRUNC };
    OpenOptions::new()
        .create(true)
        .append(true)
        .custom_flags(truncates)
        .open(path)
}

/// Whether a directory here is the one that the submitter was in, as far as that can be known.
pub(crate) fn is_submitters(directory: &str, origin: Option<&SubmitMachine>) -> bool {
    let host = nix::unistd::gethostname().unwrap_or_default();
    let Some(origin) = origin.filter(|origin| host != origin.host.as_str()) else {
        return true;
    };
    let (own, seen) = (
        origin.identity_of(directory),
        identify(Path::new(directory)),
    );
    seen.is_some_and(|seen| origin.is_shared(&own, &boot_id(), &seen))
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

/// The script's command, and its error file.
pub(super) fn prepare(node: &Node, payload: &Payload) -> Result<(Command, File), StartError> {
    let failed = |failure| move |error| StartError(failure, error);
    let (launch, values) = (&node.launch, node.launch.file_name_values());
    let (job, directory) = (&launch.job, &launch.directory);
    let entered = access(Path::new(directory).join(".").as_path(), AccessFlags::X_OK);
    entered
        .map_err(io::Error::from)
        .map_err(failed(NodeFailure::Directory))?;
    if !launch.shares_files && !is_submitters(directory, payload.origin.as_ref()) {
        return Err(StartError(
            NodeFailure::OtherDirectory,
            nix::errno::Errno::EXDEV.into(),
        ));
    }
    let input = job
        .input
        .as_deref()
        .filter(|it| *it != "none")
        .unwrap_or("/dev/null");
    let input = File::open(values.path(directory, input)).map_err(failed(NodeFailure::Input))?;
    let [output, error] = job.output_paths(directory, &values);
    let output = open_output(&output, job.appends).map_err(failed(NodeFailure::Output))?;
    let error = open_output(&error, job.appends).map_err(failed(NodeFailure::Error))?;
    let written = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o700)
        .open(FILE_NAME);
    (written.and_then(|mut file| file.write_all(&payload.script)))
        .map_err(failed(NodeFailure::Setup))?;

    let mut variables = if payload.logs_in {
        login_variables()
    } else {
        Environment::default()
    };
    variables
        .0
        .extend(Environment::from_wire(&payload.variables).0);
    variables.describe_allocation(launch);
    variables.describe_task(0, &[0], 0);
    node.describe(&mut variables);
    variables.set_or_remove("SLURM_JOB_GPUS", own_variable(CUDA_DEVICES));
    variables.set("ENVIRONMENT", "BATCH");
    variables.set("HOSTNAME", node.name());
    if variables
        .get("PWD")
        .is_none_or(|pwd| Path::new(pwd).canonicalize().ok().as_deref() != Some(directory.as_ref()))
    {
        variables.set("PWD", directory);
    }
    let mut command = crate::ulimits::command(node.sandbox.join(FILE_NAME).into(), &payload.limits);
    command
        .args(payload.arguments())
        .env_clear()
        .envs(variables.0)
        .current_dir(directory);
    command.stdin(input).stdout(output);
    command.stderr(error.try_clone().map_err(failed(NodeFailure::Setup))?);
    Ok((command, error))
}
