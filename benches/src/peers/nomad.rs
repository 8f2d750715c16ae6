//! Nomad as one development agent: server and client in one process, with its state in memory.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::{Loopback, program};
use crate::app::{SLEEP, http, poll};
use crate::cluster::output;
use crate::cpu;
use crate::report::{clock, note};

/// Nomad's default, which is free in our network namespace.
const ADDRESS: &str = "127.0.0.1:4646";
const CGROUPS: &str = "/sys/fs/cgroup";

/// Whether the tasks' output is kept, as Allotment always does. Nomad starts a process per task for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NomadLogMode {
    Collected,
    Discarded,
}

/// An installation.
#[derive(Debug)]
pub(super) struct Nomad {
    binary: PathBuf,
    /// Holds the data of all agents until the end.
    directory: tempfile::TempDir,
    /// The name, with the version.
    pub(super) name: String,
}

/// A running agent. Dropping it kills it with its tasks.
struct NomadAgent {
    unshare: Child,
    /// Nomad's cgroups that are not ours to remove.
    earlier_cgroups: Vec<PathBuf>,
}

/// Disables everything that contacts another host: the update check, Consul and cloud metadata.
fn config() -> Value {
    json!({
        "disable_update_check": true,
        "bind_addr": "127.0.0.1",
        "log_level": "WARN",
        "consul": [{
            "auto_advertise": false,
            "server_auto_join": false,
            "client_auto_join": false,
        }],
        "client": {
            "network_interface": "lo",
            "cpu_total_compute": 128_000,
            "memory_total_mb": 65_536,
            // Beyond this number it would collect garbage before each launch.
            "gc_max_allocs": 10_000,
            "options": {
                "fingerprint.denylist": "env_aws,env_azure,env_digitalocean,env_gce,consul,vault",
                "driver.allowlist": "raw_exec",
            },
        },
    })
}

impl Nomad {
    pub(super) fn find(_: &Loopback, binary: &Path) -> anyhow::Result<Self> {
        let binary = program(binary)?;
        let mut version = Command::new(&binary);
        version.arg("version");
        let version = output(version).with_context(|| {
            format!(
                "cannot run {}; run `micromamba create -p ./target/nomad -c conda-forge nomad` and \
                 pass `--nomad target/nomad/bin/nomad`",
                binary.display()
            )
        })?;
        Ok(Self {
            binary,
            directory: tempfile::tempdir()?,
            name: version.lines().next().unwrap_or("Nomad").to_owned(),
        })
    }

    /// The time from submission until `count` instances run, on a new agent that has run one before.
    pub(super) fn time(&self, count: usize, logs: NomadLogMode) -> anyhow::Result<Duration> {
        let directory = tempfile::tempdir_in(self.directory.path())?.keep();
        let log = directory.join("log");
        let mut agent = self.start(&directory, &log)?;
        let measured = agent.wait_until_ready().and_then(|()| {
            run("warm-up", 1, logs)?;
            run("sleepers", count, logs)
        });
        measured.with_context(|| {
            let log = std::fs::read_to_string(&log).unwrap_or_default();
            format!("{} failed; its log:\n{log}", self.name)
        })
    }

    fn start(&self, directory: &Path, log: &Path) -> anyhow::Result<NomadAgent> {
        let file = directory.join("agent.json");
        std::fs::write(&file, config().to_string())?;
        let log = File::create(log)?;
        let earlier_cgroups = cgroups();
        // Tasks outlive a Nomad agent, but not its PID and mount namespaces.
        let unshare = Command::new("setpriv")
            .args([
                "--pdeathsig=KILL",
                "unshare",
                "--pid",
                "--kill-child",
                "--mount-proc",
            ])
            .arg(&self.binary)
            .args(["agent", "-dev", "-config"])
            .arg(file)
            .arg("-data-dir")
            .arg(directory.join("data"))
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("TMPDIR", directory)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("cannot run setpriv; install util-linux")?;
        Ok(NomadAgent {
            unshare,
            earlier_cgroups,
        })
    }
}

impl NomadAgent {
    fn wait_until_ready(&mut self) -> anyhow::Result<()> {
        poll("Nomad's node to be ready", || {
            ensure!(self.unshare.try_wait()?.is_none(), "the agent exited");
            let nodes = http(ADDRESS, "GET", "/v1/nodes", None);
            Ok(nodes.is_ok_and(|(_, nodes)| nodes[0]["Status"] == "ready"))
        })
    }
}

impl Drop for NomadAgent {
    fn drop(&mut self) {
        // `unshare` exits after the namespace's first process, and that after all others.
        if let Ok(None) = self.unshare.try_wait() {
            let first = cpu::children(self.unshare.id()).pop();
            if let Ok(pid) = i32::try_from(first.unwrap_or_else(|| self.unshare.id())) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
        let _ = self.unshare.wait();
        for cgroup in cgroups() {
            if !self.earlier_cgroups.contains(&cgroup)
                && let Err(error) = remove_cgroup(&cgroup)
            {
                note(&format!("cannot remove {}: {error}", cgroup.display()));
            }
        }
    }
}

fn run(id: &str, count: usize, logs: NomadLogMode) -> anyhow::Result<Duration> {
    let task = json!({
        "Name": "sleep",
        "Driver": "raw_exec",
        "Config": { "command": SLEEP[0], "args": SLEEP[1..] },
        "Resources": { "CPU": 10, "MemoryMB": 16 },
        "LogConfig": { "MaxFiles": 1, "MaxFileSizeMB": 1, "Disabled": logs == NomadLogMode::Discarded },
    });
    let group = json!({
        "Name": "all",
        "Count": count,
        "EphemeralDisk": { "SizeMB": 10 },
        // No deployment, and so no health tracking.
        "Update": { "MaxParallel": 0 },
        "Tasks": [task],
    });
    let job = json!({ "Job": { "ID": id, "Type": "service", "TaskGroups": [group] } });
    let start = clock();
    let (status, body) = http(ADDRESS, "POST", "/v1/jobs", Some(&job))?;
    ensure!(status == 200, "POST /v1/jobs returned {status}: {body}");
    poll(&format!("{count} instances to run on Nomad"), || {
        let (_, summary) = http(ADDRESS, "GET", &format!("/v1/job/{id}/summary"), None)?;
        let counts = &summary["Summary"]["all"];
        ensure!(counts["Failed"] == 0, "instances failed: {summary}");
        Ok(counts["Running"] == count)
    })?;
    Ok(start.elapsed())
}

/// Nomad's top-level cgroups, on v1 and v2.
fn cgroups() -> Vec<PathBuf> {
    let hierarchies = std::fs::read_dir(CGROUPS).into_iter().flatten().flatten();
    // Links such as `cpu` to `cpu,cpuacct` would list a cgroup twice.
    let hierarchies = hierarchies.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    let v1 = hierarchies.map(|hierarchy| hierarchy.path().join("nomad"));
    let all = v1.chain([Path::new(CGROUPS).join("nomad.slice")]);
    all.filter(|cgroup| cgroup.is_dir()).collect()
}

fn remove_cgroup(cgroup: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(cgroup)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_cgroup(&entry.path())?;
        }
    }
    std::fs::remove_dir(cgroup)
}
