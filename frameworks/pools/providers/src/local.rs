//! Agents as detached processes on the controller's host.

use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{AccessFlags, Pid, access};

use crate::contract::{ListedMachine, ListedMachineState, ProviderMachine, ProviderRequest};
use crate::options::ProviderOptions;
use crate::records::{self, LOG, ProviderRecord, ProviderRecords, unless_missing};
use crate::{PoolProvider, client};

const OPTIONS: [&str; 2] = ["allot", "work-dir"];
/// The variables that an agent inherits. The controller's others may hold a site's credentials.
const INHERITED: [&str; 20] = [
    "PATH",
    "HOME",
    "USER",
    "LOGNAME",
    "LANG",
    "TZ",
    "TMPDIR",
    "XDG_CACHE_HOME",
    "XDG_RUNTIME_DIR",
    "DBUS_SESSION_BUS_ADDRESS",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "ALLOT_LOG",
    "ALLOT_SHUTDOWN_DELAY",
];
/// The process records its own identity, so no agent runs unrecorded if `start` is killed. Until
/// then, its stdin keeps the record locked.
const WRAPPER: &str = r#"read -r boot < /proc/sys/kernel/random/boot_id &&
read -r stat < /proc/$$/stat && echo "$boot $stat" > process && cd / && exec "$@" < /dev/null"#;
/// How long an agent gets to exit after each signal.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(crate) struct LocalProvider {
    allot: PathBuf,
    /// Outside the pool's private directory, which tasks of other users could not enter.
    work_dir: PathBuf,
    records: ProviderRecords,
}

impl LocalProvider {
    pub(crate) fn new(request: &ProviderRequest) -> anyhow::Result<Self> {
        let options = ProviderOptions::new(request, &OPTIONS)?;
        let (allot, work_dir) = (options.path("allot")?, options.path("work-dir")?);
        Ok(Self {
            allot: allot.map_or_else(|| request.allot.clone(), PathBuf::from),
            work_dir: work_dir.map_or_else(std::env::temp_dir, PathBuf::from),
            records: ProviderRecords::of(request),
        })
    }

    fn scratch(&self, machine: &ProviderMachine) -> anyhow::Result<tempfile::TempDir> {
        let prefix = format!("allot-{}.", machine.name);
        let created = tempfile::Builder::new()
            .prefix(&prefix)
            .tempdir_in(&self.work_dir);
        let scratch = created.with_context(|| {
            let parent = self.work_dir.display();
            format!("cannot create a directory in {parent}; set option work-dir")
        })?;
        fs::set_permissions(scratch.path(), Permissions::from_mode(0o711))?;
        Ok(scratch)
    }

    fn spawn(
        &self,
        machine: &ProviderMachine,
        record: &ProviderRecord,
        starting: File,
    ) -> anyhow::Result<()> {
        let scratch = self.scratch(machine)?;
        record.set("scratch", &scratch.path().to_string_lossy())?;
        let mut command = Command::new("/bin/sh");
        command.args(["-c", WRAPPER, "sh"]).arg(&self.allot);
        command.args(&machine.arguments);
        command.arg("--work-dir").arg(scratch.keep().join("agent"));
        if let Some(token) = &machine.token {
            let path = std::path::absolute(record.path.join("token"))?;
            let mut private = File::options();
            private.write(true).create_new(true).mode(0o600);
            private.open(&path)?.write_all(token.as_bytes())?;
            command.arg("--join").arg(path);
        }
        let inherited = |name| Some((name, std::env::var_os(name)?));
        let log = File::create(record.path.join(LOG))?;
        command
            .env_clear()
            .envs(INHERITED.into_iter().filter_map(inherited))
            .current_dir(&record.path)
            .process_group(0)
            .stdin(starting)
            .stdout(log.try_clone()?)
            .stderr(log);
        command.spawn().map(drop).context("cannot run /bin/sh")
    }
}

impl PoolProvider for LocalProvider {
    fn check(&self, machine: &ProviderMachine) -> anyhow::Result<()> {
        ensure!(
            self.allot.is_file() && access(&self.allot, AccessFlags::X_OK).is_ok(),
            "{} is not an executable file; set option allot",
            self.allot.display()
        );
        self.scratch(machine).map(drop)
    }

    fn start(&self, machine: &ProviderMachine) -> anyhow::Result<String> {
        let (record, starting) = self.records.create(&machine.name)?;
        if let Err(error) = self.spawn(machine, &record, starting) {
            remove(&record)?;
            return Err(error);
        }
        // The controller replicates the record when this returns, so it must name the process.
        self.records.settled(|it| it.name == record.name)?;
        Ok(record.name)
    }

    fn list(&self) -> anyhow::Result<Vec<ListedMachine>> {
        let listed = |record: ProviderRecord| {
            let (state, reason) = if record.is_starting || running(&record)?.is_some() {
                (ListedMachineState::Running, None)
            } else {
                let log = records::tail(&record.path.join(LOG));
                let log = log.map(|log| format!(": {log}")).unwrap_or_default();
                (
                    ListedMachineState::Ended,
                    Some(format!("the agent exited{log}")),
                )
            };
            Ok(ListedMachine {
                id: record.name.clone(),
                name: record.name,
                state,
                reason,
            })
        };
        self.records.all()?.into_iter().map(listed).collect()
    }

    fn stop(&self, id: &str) -> anyhow::Result<()> {
        let Some(record) = self.records.settled(|record| record.name == id)? else {
            return Ok(());
        };
        for signal in [Signal::SIGTERM, Signal::SIGKILL] {
            if let Some(pid) = running(&record)? {
                // It fails if the agent has just exited.
                let _ = kill(pid, signal);
                client::wait_until(EXIT_TIMEOUT, || matches!(running(&record), Ok(None)));
            }
        }
        ensure!(
            running(&record)?.is_none(),
            "the agent of {id} still runs after SIGKILL"
        );
        remove(&record)
    }
}

/// The agent's process, if it runs. A reused pid has another start time or boot id.
fn running(record: &ProviderRecord) -> anyhow::Result<Option<Pid>> {
    let recorded = record.get("process")?.unwrap_or_default();
    let Some((boot, stat)) = recorded.split_once(' ') else {
        return Ok(None);
    };
    let Some((pid, started)) = identity(stat) else {
        return Ok(None);
    };
    let current = match fs::read_to_string(format!("/proc/{pid}/stat")) {
        Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => None,
        read => unless_missing(read)?,
    };
    let is_same = current.as_deref().and_then(identity) == Some((pid, started))
        && fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim() == boot;
    Ok(is_same.then_some(pid))
}

/// The pid and start time in `/proc/PID/stat`, unless the process is a zombie.
fn identity(stat: &str) -> Option<(Pid, &str)> {
    let pid = stat.split(' ').next()?.parse().ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    fields.next().filter(|state| !matches!(*state, "Z" | "X"))?;
    Some((Pid::from_raw(pid), fields.nth(18)?))
}

fn remove(record: &ProviderRecord) -> anyhow::Result<()> {
    if let Some(scratch) = record.get("scratch")? {
        remove_tree(Path::new(&scratch)).with_context(|| format!("cannot delete {scratch}"))?;
    }
    record.remove()
}

/// Deletes what a killed agent left, including the read-only directories of its tasks.
fn remove_tree(path: &Path) -> anyhow::Result<()> {
    if unless_missing(fs::remove_dir_all(path)).is_err() {
        client::run(Command::new("chmod").args(["-R", "u+rwX"]).arg(path), "")?;
        unless_missing(fs::remove_dir_all(path))?;
    }
    Ok(())
}
