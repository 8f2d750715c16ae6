//! Converts a launch request into system call arguments, and a failed system call into an error
//! message.

use std::ffi::CString;

use nix::errno::Errno;

use super::super::sys::{
    CgroupJoinHandle, Hardening, SpawnStage, StartupSteps, TaskCredentials, TaskPlan, TaskWrapper,
    WindowSize,
};
use super::id_map::UnmappedUserError;
use super::messages::LaunchRequest;
use crate::spec::confinement::TerminalDimensions;
use crate::spec::image::SANDBOX;

/// Why a launch cannot be converted into the arguments of its system calls.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TaskPlanError {
    #[error("{field} contains a NUL byte; remove it")]
    NulByte { field: &'static str },
    #[error(transparent)]
    UnmappedUser(#[from] UnmappedUserError),
}

/// Prepares everything that is needed to start the task.
pub(in super::super) fn task_plan(
    launch: &LaunchRequest,
    cgroups: Vec<CgroupJoinHandle>,
    open_files: (u64, u64),
    die_with_init: bool,
    mut hardening: Hardening,
) -> Result<TaskPlan, TaskPlanError> {
    hardening.cgroup_namespace = launch.is_in_image();
    let oom_score_adj = launch.confinement.as_ref().and_then(|c| c.oom_score_adj);
    hardening.oom_score_adj = oom_score_adj.map(|value| value.to_string());
    let path = launch
        .env
        .iter()
        .rev()
        .find_map(|variable| variable.strip_prefix("PATH="))
        .unwrap_or("/usr/local/bin:/usr/bin:/bin");
    let programs = if launch.program.contains('/') {
        vec![c_string("the program", launch.program.as_bytes())?]
    } else {
        path.split(':')
            .map(|directory| {
                let directory = if directory.is_empty() { "." } else { directory };
                c_string(
                    "the program",
                    format!("{directory}/{}", launch.program).as_bytes(),
                )
            })
            .collect::<Result<_, _>>()?
    };
    let mut argv = c_strings("an argument", &launch.argv)?;
    if argv.is_empty() {
        argv.push(c_string("the program", launch.program.as_bytes())?);
    }
    let directory = match &launch.root {
        Some(_) => SANDBOX.as_bytes(),
        None => &launch.directory,
    };
    let working_dir = launch.working_dir.as_ref();
    let working_dir = working_dir.map(|path| c_string("the working directory", path.as_bytes()));
    Ok(TaskPlan::new(
        cgroups,
        (
            c_string("the sandbox path", directory)?,
            working_dir.transpose()?,
        ),
        programs,
        argv,
        c_strings("an environment variable", &launch.env)?,
        credentials(launch)?,
        open_files,
        die_with_init,
        hardening,
    )
    // The task must be able to use its own files, and other users must not change them.
    .with_umask(launch.umask.map_or(0o022, |it| it & 0o077 | 0o002))
    .with_stdin(stdin_file_name(launch)?))
}

fn c_string(field: &'static str, bytes: &[u8]) -> Result<CString, TaskPlanError> {
    CString::new(bytes).map_err(|_| TaskPlanError::NulByte { field })
}

fn c_strings(field: &'static str, list: &[String]) -> Result<Vec<CString>, TaskPlanError> {
    list.iter()
        .map(|item| c_string(field, item.as_bytes()))
        .collect()
}

/// Puts the wrapper in front of the container's main program. Additional programs in the container
/// have none.
pub(in super::super) fn add_wrapper(
    task: TaskPlan,
    launch: &LaunchRequest,
    mut wrapper: TaskWrapper,
) -> Result<TaskPlan, TaskPlanError> {
    let mut argv = launch.wrapper().to_vec();
    argv.push(launch.program.clone());
    argv.extend(launch.argv.iter().skip(1).cloned());
    wrapper.try_starter(&argv, &launch.env);
    argv.splice(..0, wrapper.command());
    let env = c_strings("an environment variable", &wrapper.environment(&launch.env))?;
    Ok(task.wrapped(wrapper, c_strings("an argument", &argv)?, env))
}

/// The error message for a task's wrapper that could not be started.
pub(in super::super) fn wrapper_failure(errno: Errno) -> String {
    format!(
        "cannot run the agent's own program as the task's wrapper: {}; let all users read and \
         execute it (chmod 755), and keep it off file systems that are mounted noexec",
        errno.desc()
    )
}

/// The steps before the container's main program. Additional programs in the container have none.
pub(in super::super) fn startup_steps(
    launch: &LaunchRequest,
) -> Result<Option<Box<StartupSteps>>, TaskPlanError> {
    let confinement = launch.confinement.as_ref();
    let startup = confinement.and_then(|confinement| {
        let task = (&*launch.directory, &*launch.program, &*launch.env);
        let steps = confinement.startup.as_ref()?;
        Some(StartupSteps::new(steps, confinement.stderr_to_stdout, task).map(Box::new))
    });
    let startup = startup.transpose();
    startup.map_err(|_| TaskPlanError::NulByte {
        field: "a path in its startup steps",
    })
}

fn credentials(launch: &LaunchRequest) -> Result<Option<TaskCredentials>, TaskPlanError> {
    let Some(user) = &launch.user else {
        return Ok(None);
    };
    let (uid, gid, groups) = match &launch.id_map {
        Some(id_map) => id_map.host_ids((user.uid, user.gid, &user.groups))?,
        None => (user.uid, user.gid, user.groups.clone()),
    };
    let inside = launch.id_map.is_some().then_some((user.uid, user.gid));
    Ok(Some(TaskCredentials {
        uid,
        gid,
        groups,
        inside,
    }))
}

/// The sandbox file that the task reads as stdin.
fn stdin_file_name(launch: &LaunchRequest) -> Result<Option<CString>, TaskPlanError> {
    let name = launch.confinement.as_ref().and_then(|c| c.stdin.as_deref());
    let name = name.map(CString::new).transpose();
    name.map_err(|_| TaskPlanError::NulByte {
        field: "the name of its standard input file",
    })
}

impl From<TerminalDimensions> for WindowSize {
    fn from(size: TerminalDimensions) -> Self {
        // Larger sizes were rejected when the task was planned.
        let side = |n: u32| u16::try_from(n).unwrap_or(u16::MAX);
        Self {
            rows: side(size.rows),
            columns: side(size.columns),
        }
    }
}

/// A description of a container's program, for error messages.
#[derive(Debug, Clone)]
pub(in super::super) struct ProgramDescription {
    name: String,
    in_image: bool,
    id_mapped: bool,
}

impl ProgramDescription {
    pub(in super::super) fn for_launch(launch: &LaunchRequest) -> Self {
        Self {
            name: launch.program.clone(),
            in_image: launch.root.is_some(),
            id_mapped: launch.id_map.is_some(),
        }
    }

    /// The placeholder for an earlier launcher's container.
    pub(in super::super) fn unknown() -> Self {
        Self {
            name: "its program".to_owned(),
            in_image: false,
            id_mapped: false,
        }
    }
}

/// The error message for a task that could not be started.
pub(in super::super) fn failure_message(
    program: &ProgramDescription,
    stage: i32,
    errno: i32,
) -> String {
    let ProgramDescription {
        name: program,
        in_image,
        id_mapped,
    } = program;
    let errno = Errno::from_raw(errno);
    let reason = errno.desc();
    match SpawnStage::from_number(stage) {
        Some(SpawnStage::Exec) => {
            let advice = match errno {
                Errno::ENOENT if *in_image => {
                    "; the image lacks this file, or the interpreter in its first line"
                }
                Errno::ENOENT => {
                    "; install it on the agent, send it with the task, or check its name and the \
                     interpreter in its first line"
                }
                Errno::EACCES => "; make it executable (chmod +x, or `executable` of its URI)",
                Errno::E2BIG => "; arguments and environment together are too long",
                _ => "",
            };
            format!("cannot run {program:?}: {reason}{advice}")
        }
        Some(SpawnStage::Output) if errno == Errno::EACCES => format!(
            "cannot open the standard streams in the sandbox: {reason}; give the task's host user \
             access to those files"
        ),
        Some(SpawnStage::Output) => format!(
            "cannot open stdout and stderr in the sandbox: {reason}; free space on the agent's disk"
        ),
        Some(SpawnStage::Logs) => format!(
            "{program:?} exited with status 0, but part of its stdout or stderr could not be \
             written: {reason}; free space on the agent's disk and run the task again"
        ),
        Some(SpawnStage::Devices) => format!("cannot create the container's /dev: {reason}"),
        Some(SpawnStage::Populate) => format!(
            "cannot copy the image's files into an empty volume: {reason}; free space on the \
             volume's disk, or mount it with the option nocopy"
        ),
        Some(SpawnStage::Sysctl) => format!(
            "cannot set a sysctl of the container: {reason}; check the name and value of each \
             `sysctl` parameter"
        ),
        Some(SpawnStage::Hook) => format!(
            "a hook of the GPU's CDI specification failed: {reason}; see the agent's log, and \
             generate the specification again"
        ),
        Some(SpawnStage::Root) if *id_mapped => format!(
            "cannot make the image the container's root: {reason}; a host user other than root needs \
             Linux 5.19 or later and a work directory on ext4, xfs or btrfs; upgrade the agent's \
             host, or set the task's host user to root"
        ),
        Some(SpawnStage::Root) => format!(
            "cannot make the image the container's root: {reason}; the agent's work directory must \
             be on a file system that overlayfs can write to, such as ext4 or xfs"
        ),
        Some(SpawnStage::ImageDirectory) => format!(
            "cannot mount the image directory: {reason}; it must be readable by the task's host user, \
             on a file system that overlayfs supports, and must not contain the agent's work directory"
        ),
        Some(SpawnStage::Wrapper) => wrapper_failure(errno),
        Some(SpawnStage::Network) => format!("cannot enter the container's network: {reason}"),
        Some(SpawnStage::WorkingDir) => {
            format!("cannot start {program:?} in its working directory: {reason}")
        }
        Some(SpawnStage::UserNamespace) => {
            format!("cannot create a user namespace for the container: {reason}")
        }
        Some(SpawnStage::Sandbox) => {
            format!("a volume covers the sandbox at {SANDBOX}; mount it elsewhere")
        }
        Some(SpawnStage::Directory) => format!("cannot enter the sandbox: {reason}"),
        Some(SpawnStage::Cgroup) => format!("cannot put {program:?} into its cgroups: {reason}"),
        Some(SpawnStage::Credentials) => format!("cannot switch to the task's user: {reason}"),
        Some(SpawnStage::Mount) => {
            format!("cannot mount the container's own /proc, /dev/shm or /tmp: {reason}")
        }
        Some(SpawnStage::Journal) => format!(
            "cannot record the container in the journal: {reason}; free space on the agent's disk"
        ),
        Some(SpawnStage::Enter) => format!("cannot enter the container: {reason}"),
        Some(SpawnStage::Volume) => format!("cannot mount a volume: {reason}"),
        Some(SpawnStage::Sys) => format!("cannot make /sys read-only: {reason}"),
        Some(SpawnStage::Capabilities) => format!("cannot set the task's capabilities: {reason}"),
        Some(SpawnStage::Seccomp) => format!("cannot filter the task's system calls: {reason}"),
        Some(SpawnStage::Limits) => {
            format!("cannot set the task's rlimits: {reason}; do not exceed the agent's own limits")
        }
        Some(SpawnStage::Session | SpawnStage::Clone) | None => {
            format!("cannot start a process for {program:?}: {reason}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_program_is_searched_in_the_tasks_path() {
        let launch = LaunchRequest {
            program: "x".to_owned(),
            env: vec!["PATH=/wrong".to_owned(), "PATH=/a::/b".to_owned()],
            ..Default::default()
        };
        let plan = task_plan(&launch, Vec::new(), (1, 1), false, Hardening::default()).unwrap();
        assert_eq!(plan.programs(), [c"/a/x", c"./x", c"/b/x"]);
    }

    #[test]
    fn nul_byte_is_rejected_with_a_message() {
        let launch = LaunchRequest {
            program: "x".to_owned(),
            argv: vec!["a\0b".to_owned()],
            ..Default::default()
        };
        let error =
            task_plan(&launch, Vec::new(), (1, 1), false, Hardening::default()).unwrap_err();
        assert_eq!(
            error.to_string(),
            "an argument contains a NUL byte; remove it"
        );
    }
}
