//! A secured cluster on a disk of its own, whose processes and certificates a test can break.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use allotment_master::access::{self, AccessControl};
use allotment_security::credentials::{Key, Material};
use allotment_security::sealed::Seal;
use allotment_security::{Authority, Leaf};
use allotment_types::Timestamp;

use crate::common::{
    ComponentProcess, FinishedCommand, command, eventually, finish, free_port, text,
};

/// Its processes are named `COMPONENT-NUMBER`, as are their directories.
pub(super) struct MonitoredCluster {
    directory: PathBuf,
    ports: BTreeMap<String, u16>,
    processes: BTreeMap<String, ComponentProcess>,
}

impl Drop for MonitoredCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (name, process) in &self.processes {
                let _shown = writeln!(std::io::stderr(), "{name}: {}", process.stderr());
            }
        }
    }
}

fn component(name: &str) -> &str {
    name.split_once('-').unwrap().0
}

#[expect(clippy::disallowed_methods, reason = "Prometheus uses the real time")]
pub(super) fn unix_secs() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.unwrap().as_secs()
}

impl MonitoredCluster {
    /// Starts `master-1`.
    pub(super) fn start(directory: &Path) -> Self {
        let mut cluster = Self {
            directory: directory.to_owned(),
            ports: BTreeMap::new(),
            processes: BTreeMap::new(),
        };
        cluster.run("master-1", &["--secure"]);
        eventually("the cluster has a CA", || {
            cluster.admin().exists().then_some(())
        });
        cluster
    }

    pub(super) fn admin(&self) -> PathBuf {
        self.directory.join("master-1/admin.pem")
    }

    /// `allot ARGS` as the administrator.
    #[track_caller]
    pub(super) fn allot(&self, args: &[&str]) -> FinishedCommand {
        finish(command(args).env("ALLOT_CREDENTIALS", self.admin()))
    }

    /// Starts a new process with a token.
    pub(super) fn join(&mut self, name: &str, flags: &[&str]) {
        let token = match component(name) {
            kind @ ("master" | "agent") => self.allot(&["token", "add", kind]),
            framework => self.allot(&["token", "add", "program", framework]),
        };
        self.run(name, &[&["--join", token.ok().trim()], flags].concat());
    }

    /// Starts a process, on its earlier port and directory if it had them.
    pub(super) fn run(&mut self, name: &str, flags: &[&str]) {
        let port = *self.ports.entry(name.to_owned()).or_insert_with(free_port);
        let directory = self.directory.join(name);
        let mut started = command(&[component(name), &format!("--port={port}")]);
        started.args(flags).env("XDG_STATE_HOME", &directory);
        match component(name) {
            "services" | "spark" => &mut started,
            "agent" => started.args([
                "--resources=cpus:2;mem:1024",
                "--hostname=localhost",
                "--tasks-end-with-agent",
                "--work-dir",
                text(&directory),
            ]),
            _ => started.args(["--data", text(&directory)]),
        };
        let mut process = ComponentProcess::start_command(started);
        process.ready(component(name));
        self.processes.insert(name.to_owned(), process);
    }

    /// Kills the processes whose names start with `prefix`.
    pub(super) fn kill(&mut self, prefix: &str) {
        self.processes.retain(|name, _| !name.starts_with(prefix));
    }

    pub(super) fn address(&self, name: &str) -> String {
        format!("127.0.0.1:{}", self.ports[name])
    }

    /// The component and the address of every process.
    pub(super) fn targets(&self) -> Vec<(&str, String)> {
        let names = self.ports.keys();
        names.map(|it| (component(it), self.address(it))).collect()
    }

    /// Replaces the certificate of a stopped process with one that the cluster's CA signed for
    /// `lifetime`. The process would renew it after half of that time.
    pub(super) fn shorten_certificate(&self, name: &str, lifetime: Duration) {
        let file = self.directory.join(name).join("credentials.pem");
        let mut material = Material::read(&file).unwrap();
        let (key, now) = (Key::make().unwrap(), Timestamp::from_secs(unix_secs()));
        let leaf = Leaf {
            public_key: key.public(),
            identity: &material.identity().unwrap(),
            hosts: &["localhost".to_owned()],
        };
        material.chain[0] = self.authority().sign(&leaf, now, lifetime).unwrap();
        material.key = key.into_private();
        material.valid = (now, now + lifetime);
        material.write(&file).unwrap();
    }

    /// The CA, from a backup of the registry and the masters' secret.
    fn authority(&self) -> Authority {
        let file = self.directory.join("registry.backup");
        self.allot(&["master", "backup", text(&file)]).ok();
        let mut table = None;
        allotment_master::edge::restore_edited(
            &self.directory.join("restored"),
            std::fs::read(file).unwrap(),
            "127.0.0.1:1",
            &mut |registry| {
                let entry = &registry.store[access::NAMESPACE][access::KEY];
                table = Some(AccessControl::decode(entry.value.clone()).unwrap());
            },
        )
        .unwrap();
        let record = table.unwrap().authorities()[0].clone();
        let secret = std::fs::read_to_string(self.directory.join("master-1/secret")).unwrap();
        let seal = Seal::of(secret.trim()).unwrap();
        let key = seal.open(&format!("authority/{}", record.id), &record.key);
        Authority::open(&record.id, &record.certificate, &key.unwrap()).unwrap()
    }
}
