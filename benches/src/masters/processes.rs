//! Three masters as processes, with stable ports and directories.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use allotment_framework_sdk::security::{Credentials, EnrollmentRequest, Material, enroll};
use anyhow::{Context as _, bail};
use serde_json::Value;

use super::MastersBenchContext;
use crate::cluster::{BenchProcess, output};
use crate::cpu;
use crate::report::clock;

/// How long masters may take to agree, on a busy machine.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct MasterTrio {
    allot: PathBuf,
    directory: tempfile::TempDir,
    ports: [u16; 3],
    /// Passed to every master.
    flags: Vec<String>,
    running: [Option<BenchProcess>; 3],
    /// The credentials of simulated agents, or `None` for plaintext masters.
    agents: Option<Material>,
    /// Whether simulated agents keep a connection to the successor.
    pub(super) has_standby: bool,
}

/// Where the first master keeps the administrator's credentials.
const ADMIN: &str = "0/admin.pem";

impl MasterTrio {
    /// Starts the masters in their own directory, and waits until all three vote. Also installs the
    /// credentials that clients in this process need.
    pub(crate) fn start(context: &MastersBenchContext<'_>) -> anyhow::Result<Self> {
        Self::start_with(context, &[])
    }

    /// Like [`Self::start`], with more flags for `allot master`.
    pub(super) fn start_with(
        context: &MastersBenchContext<'_>,
        flags: &[String],
    ) -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix("masters-")
            .tempdir_in(context.directory)?;
        // Bind all three before closing any, or a port could be assigned twice.
        let sockets = [bind()?, bind()?, bind()?];
        let mut ports = [0; 3];
        for (port, socket) in ports.iter_mut().zip(&sockets) {
            *port = socket.local_addr()?.port();
        }
        drop(sockets);
        let mut trio = Self {
            allot: context.allot.to_owned(),
            directory,
            ports,
            flags: flags.to_vec(),
            running: [None, None, None],
            agents: None,
            has_standby: context.is_secured && context.has_standby,
        };
        let own = Credentials::of_process()?;
        own.forget();
        if context.is_secured {
            trio.start_secured(context)?;
            own.install(Material::read(&trio.directory.path().join(ADMIN))?)?;
            trio.healthy()?;
            return Ok(trio);
        }
        trio.start_master(0, &["--bootstrap"])?;
        let first = format!("127.0.0.1:{}", ports[0]);
        let secret = trio.directory.path().join("0/secret").display().to_string();
        for i in [1, 2] {
            trio.start_master(i, &["--join", &first, "--secret-file", &secret])?;
        }
        trio.healthy()?;
        Ok(trio)
    }

    fn start_secured(&mut self, context: &MastersBenchContext<'_>) -> anyhow::Result<()> {
        self.start_master(0, &["--secure"])?;
        let admin = self.directory.path().join(ADMIN);
        until("the cluster has a CA", || admin.exists().then_some(()))?;
        for i in [1, 2] {
            let token = self.token(&["master"])?;
            self.start_master(i, &["--join", &token])?;
        }
        let token = self
            .token(&["agent"])?
            .parse()
            .map_err(anyhow::Error::msg)?;
        let enrolled = enroll(&token, EnrollmentRequest::default());
        let enrolled = context.runtime.block_on(enrolled);
        self.agents = Some(enrolled.map_err(anyhow::Error::msg)?.material);
        Ok(())
    }

    /// Credentials for one machine, with their own cache of TLS sessions.
    pub(crate) fn agent(&self) -> Credentials {
        let made = self.agents.clone().map(Credentials::new);
        made.and_then(Result::ok).unwrap_or_default()
    }

    /// The output of `allot token add OF`.
    pub(crate) fn token(&self, of: &[&str]) -> anyhow::Result<String> {
        let made = self.run_allot(&[&["token", "add"], of].concat())?;
        Ok(made.trim().to_owned())
    }

    fn start_master(&mut self, i: usize, flags: &[&str]) -> anyhow::Result<()> {
        let data = self.directory.path().join(i.to_string());
        let port = self.ports.get(i).context("a master of three")?;
        let (port, data) = (port.to_string(), data.display().to_string());
        let mut args = vec!["master", "--port", &port, "--data", &data];
        args.extend(flags);
        args.extend(self.flags.iter().map(String::as_str));
        let role = BenchProcess::start(&self.allot, &args, 1)?;
        *self.running.get_mut(i).context("a master of three")? = Some(role);
        Ok(())
    }

    /// `host:port` of each.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.ports.map(|port| format!("127.0.0.1:{port}")).into()
    }

    /// The output of `allot ARGS`.
    pub(crate) fn run_allot(&self, args: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(&self.allot);
        let running = self.addresses().into_iter().zip(&self.running);
        let running = running.filter_map(|(at, role)| role.as_ref().map(|_| at));
        command
            .args(args)
            .env("ALLOT_MASTER", running.collect::<Vec<_>>().join(","));
        let admin = self.directory.path().join(ADMIN);
        if admin.exists() {
            command.env("ALLOT_CREDENTIALS", admin);
        }
        output(command)
    }

    /// Waits until all three vote, answer and agree on a leader.
    pub(super) fn healthy(&self) -> anyhow::Result<()> {
        until("three masters vote", || {
            let said = self.run_allot(&["master", "check"]).ok()?;
            said.contains("3 voters").then_some(())
        })
    }

    /// The index of the leader.
    pub(super) fn leader(&self) -> anyhow::Result<usize> {
        until("a leader is elected", || {
            let listed = self.run_allot(&["master", "list", "--output=json"]).ok()?;
            let listed: Vec<Value> = serde_json::from_str(&listed).ok()?;
            let leads = listed.iter().find(|master| master["leader"] == true)?;
            let address = leads["address"].as_str()?;
            let of = |port: &u16| address.ends_with(&format!(":{port}"));
            self.ports.iter().position(of)
        })
    }

    /// The leader's process ID.
    pub(crate) fn leader_pid(&self) -> anyhow::Result<u32> {
        let leader = self.running.get(self.leader()?).and_then(Option::as_ref);
        Ok(leader.context("the leader runs")?.pid())
    }

    /// The CPU time of each running master so far, by process ID.
    pub(crate) fn cpu(&self) -> anyhow::Result<BTreeMap<u32, Duration>> {
        let pids = self.running.iter().flatten().map(BenchProcess::pid);
        pids.map(|pid| Ok((pid, cpu::times(pid)?.own))).collect()
    }

    /// Sends SIGKILL to one master.
    pub(super) fn kill(&mut self, i: usize) -> anyhow::Result<()> {
        let role = self.running.get_mut(i).and_then(Option::take);
        role.context("a master that runs")?.kill_9()
    }

    /// Restarts one master.
    pub(super) fn restart(&mut self, i: usize) -> anyhow::Result<()> {
        self.start_master(i, &[])
    }
}

impl Drop for MasterTrio {
    /// Kills the masters. In a clean shutdown each would first take over the whole fleet.
    fn drop(&mut self) {
        for master in self.running.iter_mut().filter_map(Option::take) {
            // It may have exited already.
            let _ = master.kill_9();
        }
    }
}

fn bind() -> anyhow::Result<TcpListener> {
    Ok(TcpListener::bind("127.0.0.1:0")?)
}

/// Polls until the closure returns a value.
pub(super) fn until<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> anyhow::Result<T> {
    let begun = clock();
    loop {
        if let Some(found) = probe() {
            return Ok(found);
        }
        if begun.elapsed() > AGREEMENT_TIMEOUT {
            bail!("timed out after {AGREEMENT_TIMEOUT:?} waiting until {what}");
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}
