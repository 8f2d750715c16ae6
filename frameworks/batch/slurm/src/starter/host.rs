//! What a job's processes get from their node: the supervisor's socket, Slurm's commands, and the
//! variables that depend on its files.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::{Path, PathBuf};

use super::sys;

/// The executable name of each command.
pub const COMMANDS: &[&str] = &[
    "sacct", "sacctmgr", "salloc", "sbatch", "scancel", "scontrol", "seff", "sinfo", "squeue",
    "srun", "sshare",
];
/// The directory in the sandbox that has links with those names.
pub(super) const COMMANDS_DIRECTORY: &str = "bin";
/// The link in the sandbox to the supervisor's program.
pub(crate) const PROGRAM_LINK: &str = "./.allot";
pub(crate) const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin";
/// The name of the socket on which the supervisor of this node listens.
pub(crate) const SOCKET_VARIABLE: &str = "ALLOT_JOB_SOCKET";
/// The path of the supervisor's program.
const PROGRAM_VARIABLE: &str = "ALLOT_JOB_PROGRAM";

/// The name of the socket of the supervisor in this container.
pub(crate) fn own_socket() -> String {
    // Agents on one machine share the names, and a cluster's task ids are unique.
    let task = std::env::var("MESOS_TASK_ID").unwrap_or_default();
    format!("allot-job-{task}")
}

/// The executable files with this name in a search path.
pub(crate) fn find_all<'a>(name: &'a OsStr, path: &'a OsStr) -> impl Iterator<Item = PathBuf> + 'a {
    let candidates = std::env::split_paths(path).map(move |directory| directory.join(name));
    candidates.filter(|it| {
        it.metadata()
            .is_ok_and(|it| it.is_file() && it.mode() & 0o111 != 0)
    })
}

/// Whether a program is `allot`: the one at `own`, or another version.
pub(crate) fn is_allot(program: &Path, own: &str) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    identity(program) == identity(own.as_ref())
        || (program.canonicalize()).is_ok_and(|it| it.file_name() == Some("allot".as_ref()))
}

/// The container of a job's node, as its first process sees it.
#[derive(Debug)]
pub(crate) struct JobHost {
    /// A path to `allot` that is valid in the container, even after an upgrade.
    program: String,
    /// Where this process is. Its user may be unable to reach the sandbox by its path.
    pub(super) sandbox: PathBuf,
}

impl JobHost {
    pub(crate) fn new(program: String) -> Self {
        let sandbox = std::env::current_dir().ok().filter(|path| path.exists());
        let sandbox = sandbox.unwrap_or_else(|| format!("/proc/{}/cwd", std::process::id()).into());
        Self { program, sandbox }
    }

    /// Opens the supervisor's socket, and then creates the link that clients from outside wait for.
    pub(crate) fn listen(&self) -> io::Result<UnixListener> {
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(own_socket())?)?;
        listener.set_nonblocking(true)?;
        symlink(&self.program, PROGRAM_LINK).map(|()| listener)
    }

    /// Adds the variables that describe this container to those of a process.
    pub(crate) fn describe(&self, variables: &mut BTreeMap<OsString, OsString>) {
        let own = [
            (SOCKET_VARIABLE, own_socket()),
            (PROGRAM_VARIABLE, self.program.clone()),
            ("SLURM_JOB_UID", sys::getuid().to_string()),
            ("SLURM_JOB_GID", sys::getgid().to_string()),
        ];
        variables.extend(own.map(|(name, value)| (name.into(), value.into())));
        if (variables.get(OsStr::new("TMPDIR"))).is_none_or(|path| !Path::new(path).is_dir()) {
            variables.insert("TMPDIR".into(), "/tmp".into());
        }
        let search = variables.get(OsStr::new("PATH"));
        let search = search.map_or_else(|| DEFAULT_PATH.as_ref(), OsString::as_os_str);
        let srun = find_all("srun".as_ref(), search).next();
        if !srun.is_some_and(|it| is_allot(&it, &self.program))
            && let Ok(commands) = self.install_commands()
        {
            let search = [commands.as_os_str(), search].join(":".as_ref());
            variables.insert("PATH".into(), search);
        }
    }

    /// Provides the commands where a job's `PATH` lacks them, or has those of a real Slurm first.
    fn install_commands(&self) -> io::Result<PathBuf> {
        let directory = Path::new(COMMANDS_DIRECTORY);
        if !directory.exists() {
            std::fs::create_dir(directory)?;
            for tool in COMMANDS {
                symlink(&self.program, directory.join(tool))?;
            }
        }
        Ok(self.sandbox.join(directory))
    }
}
