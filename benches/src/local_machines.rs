//! The machines of pools on this host, for tests and benchmarks.
//!
//! Their agents are detached, so they are found by the unique directory that they work in.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// A provider that wraps `local`, and records the time and the request of each `start`.
pub const RECORDING: &str = "recording";
/// Like the recording provider, but `start` prints [`PROVIDER_ERROR`] and fails until
/// [`LocalMachines::repair`].
pub const FAILING: &str = "failing";
/// An error message with markup, which must stay text.
pub const PROVIDER_ERROR: &str = "no capacity <img src=x onerror=alert(1)> in <b>zone a</b>";

const SCRIPT: &str = r#"#!/bin/sh
cd "${0%/*}/.." || exit
[ "$1" = start ] || exec ./allot pools provider local "$1"
date +%s.%N >> starts
if [ "${0##*/}" = failing ] && [ -e error ]; then cat error >&2; exit 1; fi
tee "requests/$$" | ./allot pools provider local start
"#;
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Dropping it stops the agents that are left.
#[derive(Debug)]
pub struct LocalMachines {
    directory: tempfile::TempDir,
}

impl LocalMachines {
    /// Installs the providers in a new temporary directory.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn new(allot: &Path) -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new().prefix("allot-pools-").tempdir()?;
        let (root, public) = (directory.path(), Permissions::from_mode(0o755));
        for name in ["", "work", "providers", "requests"] {
            fs::create_dir_all(root.join(name))?;
            // Tasks of other users must reach their sandboxes.
            fs::set_permissions(root.join(name), public.clone())?;
        }
        for name in [RECORDING, FAILING] {
            let path = root.join("providers").join(name);
            fs::write(&path, SCRIPT)?;
            fs::set_permissions(&path, public.clone())?;
        }
        fs::write(root.join("error"), PROVIDER_ERROR)?;
        fs::write(root.join("starts"), "")?;
        std::os::unix::fs::symlink(allot, root.join("allot"))?;
        Ok(Self { directory })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn entries(&self, name: &str) -> impl Iterator<Item = PathBuf> + use<> {
        let entries = fs::read_dir(self.path(name)).into_iter().flatten();
        entries.flatten().map(|entry| entry.path())
    }

    /// The flags of `allot pools`.
    pub fn controller_flags(&self) -> [String; 2] {
        ["providers", "data"].map(|name| format!("--{name}={}", self.path(name).display()))
    }

    /// The flags of `allot pool add`.
    pub fn pool_flags(&self) -> [String; 2] {
        [
            format!("--option=work-dir={}", self.path("work").display()),
            // In case this process is killed.
            "--agent-flag=--exit-when-orphaned=60s".to_owned(),
        ]
    }

    /// Lets the provider [`FAILING`] start machines.
    ///
    /// # Errors
    /// It was repaired before.
    pub fn repair(&self) -> std::io::Result<()> {
        fs::remove_file(self.path("error"))
    }

    /// When the wrapping providers were called with `start`, in seconds since the Unix epoch.
    ///
    /// # Errors
    /// Their record is unreadable.
    pub fn starts(&self) -> anyhow::Result<Vec<f64>> {
        let text = fs::read_to_string(self.path("starts"))?;
        text.lines().map(|line| Ok(line.parse()?)).collect()
    }

    /// The requests of the starts that were passed on to `local`.
    ///
    /// # Errors
    /// One is incomplete.
    pub fn requests(&self) -> anyhow::Result<Vec<serde_json::Value>> {
        let read = |path| Ok(serde_json::from_slice(&fs::read(path)?)?);
        self.entries("requests").map(read).collect()
    }

    /// The agents' work directories.
    pub fn work_directories(&self) -> Vec<PathBuf> {
        let scratch = self.entries("work");
        scratch.map(|path| path.join("agent")).collect()
    }

    /// The processes that name a work directory or run in one, with their command lines.
    fn processes(&self) -> Vec<(Pid, String)> {
        let work = self.path("work").join("");
        let process = |entry: fs::DirEntry| {
            let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?);
            let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
            let cwd = fs::read_link(entry.path().join("cwd")).unwrap_or_default();
            let is_ours = line.contains(work.to_str()?) || cwd.starts_with(&work);
            is_ours.then(|| (pid, line.replace('\0', " ")))
        };
        let all = fs::read_dir("/proc").into_iter().flatten();
        all.flatten().filter_map(process).collect()
    }

    /// The agents' processes.
    pub fn agents(&self) -> Vec<Pid> {
        let processes = self.processes().into_iter();
        let agents = processes.filter(|(_, line)| line.contains(" --pool-machine="));
        agents.map(|(pid, _)| pid).collect()
    }

    /// Every process, work directory and provider's record that exists.
    pub fn leftovers(&self) -> Vec<String> {
        let pools = self.entries("data");
        let records = pools.flat_map(|pool| fs::read_dir(pool.join("machines")));
        let records = records.flatten().flatten();
        let records = records.map(|entry| entry.path()).filter(|it| it.is_dir());
        let paths = self.entries("work").chain(records);
        let processes = self.processes().into_iter();
        let processes = processes.map(|(pid, line)| format!("process {pid}: {line}"));
        let paths = paths.map(|path| path.display().to_string());
        paths.chain(processes).collect()
    }
}

impl Drop for LocalMachines {
    fn drop(&mut self) {
        for signal in [Signal::SIGTERM, Signal::SIGKILL] {
            for agent in self.agents() {
                let _already_gone = kill(agent, signal);
            }
            let start = crate::clock();
            while !self.agents().is_empty() && start.elapsed() < EXIT_TIMEOUT {
                std::thread::sleep(Duration::from_millis(20));
            }
        }
    }
}
