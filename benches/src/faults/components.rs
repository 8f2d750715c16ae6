//! The components of a cluster as real processes, each on its own host.

use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::disk::TmpfsDisk;
use super::net::{TunHost, TunNetwork};
use super::rules::HostId;
use crate::clock;

pub(super) const N_MASTERS: usize = 3;
pub(super) const N_AGENTS: usize = 5;
/// Hosts in their order in the network: masters, agents, then these.
pub(super) const SERVICES: HostId = N_MASTERS + N_AGENTS;
pub(super) const BATCH: HostId = SERVICES + 1;
pub(super) const LOAD: HostId = BATCH + 1;
/// The operator's host, which is never cut off.
pub(super) const OPERATOR_HOST: HostId = LOAD + 1;
pub(super) const N_HOSTS: u8 = 12;

/// The size of a disk that can be filled on demand: large enough for everything that a long run
/// writes.
const DISK_MIB: u32 = 192;
/// The timeout of a graceful exit, sufficient even on a busy machine.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The hosts of the masters.
pub(super) fn masters() -> std::ops::Range<HostId> {
    0..N_MASTERS
}

pub(super) fn agents() -> std::ops::Range<HostId> {
    N_MASTERS..SERVICES
}

/// One component.
#[derive(Debug)]
pub(super) struct FaultComponent {
    /// Such as `master-1`.
    pub(super) name: String,
    /// The arguments of `allot`.
    arguments: Vec<String>,
    child: Option<Child>,
    /// The file to which the stderr of all its runs is appended.
    pub(super) log: PathBuf,
}

/// All components, with their hosts and disks.
#[derive(Debug)]
pub(super) struct FaultComponents {
    // Dropped in this order: processes before the network before the disks.
    pub(super) processes: Vec<FaultComponent>,
    pub(super) net: TunNetwork,
    pub(super) disks: Vec<TmpfsDisk>,
    allot: PathBuf,
    /// The masters' addresses, separated by commas.
    pub(super) all_masters: String,
}

impl FaultComponents {
    /// Prepares everything in the given directory, without starting anything.
    pub(super) fn new(allot: &Path, directory: &Path, seed: u64) -> anyhow::Result<Self> {
        let net = TunNetwork::new(N_HOSTS, seed)?;
        let at = |host: HostId| net.hosts.get(host).map(|h| h.address.to_string());
        let addresses: Vec<String> = masters().filter_map(at).collect();
        let all_masters = addresses.iter().map(|a| format!("{a}:5050"));
        let all_masters = all_masters.collect::<Vec<_>>().join(",");
        let (mut processes, mut disks) = (Vec::new(), Vec::new());
        for host in 0..LOAD {
            let name = match host {
                SERVICES => "services".to_owned(),
                BATCH => "batch".to_owned(),
                host if host < N_MASTERS => format!("master-{host}"),
                host => format!("agent-{}", host - N_MASTERS),
            };
            let data = directory.join(&name);
            std::fs::create_dir(&data)?;
            disks.push(TmpfsDisk::mount(&data, DISK_MIB)?);
            let ip = at(host).unwrap_or_default();
            let data = data.display().to_string();
            let kind = name.split('-').next().unwrap_or_default();
            let mut arguments: Vec<String> = ["--log-level=info", kind, "--ip", &ip]
                .map(str::to_owned)
                .into();
            let mut add = |more: &[&str]| arguments.extend(more.iter().map(|&s| s.to_owned()));
            match host {
                SERVICES => add(&["--master", &all_masters]),
                BATCH => add(&[
                    "--master",
                    &all_masters,
                    "--data",
                    &data,
                    "--unreachable-grace=5s",
                ]),
                host if host < N_MASTERS => add(&[
                    "--data",
                    &data,
                    // Use shorter timeouts than Mesos' 75 s.
                    "--agent-ping-interval=2s",
                    "--agent-timeout=20s",
                ]),
                _ => add(&[
                    "--master",
                    &all_masters,
                    "--work-dir",
                    &data,
                    "--hostname",
                    &name,
                    "--resources=cpus:4;mem:1024;disk:1000;ports:[31000-31099]",
                ]),
            }
            processes.push(FaultComponent {
                log: directory.join(format!("{name}.log")),
                name,
                arguments,
                child: None,
            });
        }
        Ok(Self {
            processes,
            net,
            disks,
            allot: allot.to_owned(),
            all_masters,
        })
    }

    fn host(&self, host: HostId) -> anyhow::Result<&TunHost> {
        self.net.hosts.get(host).context("a host of the network")
    }

    pub(super) fn component(&self, host: HostId) -> anyhow::Result<&FaultComponent> {
        self.processes.get(host).context("a host with a role")
    }

    /// Starts a component without waiting until it is ready.
    pub(super) fn start(&mut self, host: HostId) -> anyhow::Result<()> {
        self.start_with(host, &[])
    }

    /// Starts a component with additional arguments.
    pub(super) fn start_with(&mut self, host: HostId, more: &[&str]) -> anyhow::Result<()> {
        let role = self.component(host)?;
        ensure!(role.child.is_none(), "{} is already running", role.name);
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&role.log)?;
        let mut command = Command::new(&self.allot);
        command
            .args(&role.arguments)
            .args(more)
            .env("ALLOT_SHUTDOWN_DELAY", "0s")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        let child = self.host(host)?.run(|| command.spawn())?;
        let child = child.with_context(|| format!("cannot start {}", self.allot.display()))?;
        if let Some(role) = self.processes.get_mut(host) {
            role.child = Some(child);
        }
        Ok(())
    }

    /// Sends a signal to a component's process.
    pub(super) fn signal(&self, host: HostId, signal: Signal) -> anyhow::Result<()> {
        let role = self.component(host)?;
        let child = role.child.as_ref();
        let child = child.with_context(|| format!("{} is not running", role.name))?;
        kill(Pid::from_raw(child.id().cast_signed()), signal)?;
        Ok(())
    }

    /// Sends SIGKILL. An agent's tasks keep running.
    pub(super) fn kill(&mut self, host: HostId) -> anyhow::Result<()> {
        let Some(mut child) = self
            .processes
            .get_mut(host)
            .and_then(|role| role.child.take())
        else {
            return Ok(());
        };
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM and waits. The exit code must be 0.
    pub(super) fn stop(&mut self, host: HostId) -> anyhow::Result<()> {
        self.signal(host, Signal::SIGTERM)?;
        let code = self.wait_for_exit(host)?;
        let name = &self.component(host)?.name;
        ensure!(
            code == Some(0),
            "{name} was asked to stop and exited with {code:?}"
        );
        Ok(())
    }

    /// Waits for a component to exit, and returns its exit code.
    pub(super) fn wait_for_exit(&mut self, host: HostId) -> anyhow::Result<Option<i32>> {
        let role = self.processes.get_mut(host).context("a host with a role")?;
        let mut child = role.child.take().context("a role that runs")?;
        let begun = clock();
        while begun.elapsed() < EXIT_TIMEOUT {
            if let Some(status) = child.try_wait()? {
                return Ok(status.code());
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        child.kill()?;
        child.wait()?;
        bail!("{} does not exit", role.name)
    }

    /// Whether a component's process is running. [`Self::wait_for_exit`] reports one that exited by
    /// itself.
    pub(super) fn is_running(&mut self, host: HostId) -> anyhow::Result<bool> {
        let role = self.processes.get_mut(host).context("a host with a role")?;
        match &mut role.child {
            Some(child) => Ok(child.try_wait()?.is_none()),
            None => Ok(false),
        }
    }

    /// Runs `allot ARGS` on the operator's host, and returns its stdout or the error.
    pub(super) fn allot(&self, args: &[&str]) -> anyhow::Result<String> {
        let url = |host: HostId, port| -> anyhow::Result<String> {
            Ok(format!("http://{}:{port}", self.host(host)?.address))
        };
        let mut command = Command::new(&self.allot);
        command
            .args(args)
            .env("ALLOT_MASTER", &self.all_masters)
            .env("ALLOT_SERVICES", url(SERVICES, 8080)?)
            .env("ALLOT_BATCH", url(BATCH, 9618)?)
            .stdin(Stdio::null());
        let out = self.host(OPERATOR_HOST)?.run(|| command.output())??;
        ensure!(
            out.status.success(),
            "`allot {}` exited with {}: {}{}",
            args.join(" "),
            out.status,
            String::from_utf8_lossy(&out.stdout),
            String::from_utf8_lossy(&out.stderr)
        );
        Ok(String::from_utf8_lossy(&out.stdout).into_owned())
    }

    /// The rows of `allot KIND list`.
    pub(super) fn list(&self, kind: &str) -> anyhow::Result<Vec<serde_json::Value>> {
        let listed = self.allot(&[kind, "list", "--output=json"])?;
        Ok(serde_json::from_str(&listed)?)
    }

    /// The host of the leading master.
    pub(super) fn leader(&self) -> anyhow::Result<HostId> {
        let leads = |row: &serde_json::Value| row["leader"] == serde_json::json!(true);
        let all = self.list("master")?;
        let leader = all.iter().find(|row| leads(row)).context("nobody leads")?;
        let address = leader["address"].as_str().context("an address")?;
        let of = |host: &TunHost| address.starts_with(&format!("{}:", host.address));
        let found = self.net.hosts.iter().position(of);
        found.with_context(|| format!("{address} is not a master of this cluster"))
    }
}

impl Drop for FaultComponents {
    fn drop(&mut self) {
        for role in &mut self.processes {
            if let Some(child) = &mut role.child {
                let _gone = child.kill();
                let _gone = child.wait();
            }
        }
    }
}
