//! A cluster of named processes that a test can stop and restart, with or without TLS.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::common::{
    ComponentProcess, FinishedCommand, command, eventually, finish, free_port, temp_dir, text,
};

/// A process is named `COMPONENT` or `COMPONENT-SUFFIX`, and so is its directory.
pub(crate) struct NamedProcessCluster {
    directory: tempfile::TempDir,
    is_secured: bool,
    /// A library that every process and command loads.
    preload: Option<PathBuf>,
    ports: BTreeMap<String, u16>,
    running: BTreeMap<String, ComponentProcess>,
}

impl NamedProcessCluster {
    /// Starts `master-0`, the only master that the other processes and commands are given.
    pub(crate) fn start(is_secured: bool) -> Self {
        let mut site = Self {
            directory: temp_dir(),
            is_secured,
            preload: None,
            ports: BTreeMap::new(),
            running: BTreeMap::new(),
        };
        site.run(
            "master-0",
            &[if is_secured {
                "--secure"
            } else {
                "--bootstrap"
            }],
        );
        if is_secured {
            // A copy, as `allot setup` makes: no master renews it.
            let (file, copy) = (site.path("master-0/admin.pem"), site.path("admin.pem"));
            eventually("the cluster has a CA", || std::fs::copy(&file, &copy).ok());
        }
        eventually("the master leads", || {
            (site.allot(&["node", "list"]).code == 0).then_some(())
        });
        site
    }

    /// Starts the `master-0` that `directory` already has, without TLS.
    pub(crate) fn resume(directory: tempfile::TempDir, preload: PathBuf) -> Self {
        let mut site = Self {
            directory,
            is_secured: false,
            preload: Some(preload),
            ports: BTreeMap::new(),
            running: BTreeMap::new(),
        };
        site.run("master-0", &[]);
        site
    }

    pub(crate) const fn is_secured(&self) -> bool {
        self.is_secured
    }

    fn bare_command(&self, args: &[&str]) -> Command {
        let mut command = command(args);
        command.envs(self.preload.iter().map(|file| ("LD_PRELOAD", file)));
        command
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) fn address(&self, name: &str) -> String {
        format!("127.0.0.1:{}", self.ports[name])
    }

    /// Adds a process to the cluster.
    pub(crate) fn add(&mut self, name: &str) {
        self.add_with(name, &[]);
    }

    pub(crate) fn add_with(&mut self, name: &str, flags: &[&str]) {
        let kind = name.split('-').next().unwrap();
        if self.is_secured {
            let token = match kind {
                "master" | "agent" => self.token(&[kind]),
                _ => self.token(&["program", kind]),
            };
            self.run(name, &[&["--join", &token], flags].concat());
        } else if kind == "master" {
            let (first, secret) = (self.address("master-0"), self.path("master-0/secret"));
            let join = ["--join", &first, "--secret-file", text(&secret)];
            self.run(name, &[&join, flags].concat());
        } else {
            self.run(name, flags);
        }
    }

    pub(crate) fn add_two_masters(&mut self) {
        self.add("master-1");
        self.add("master-2");
        eventually("three masters vote", || {
            let check = self.allot(&["master", "check"]);
            (check.code == 0 && check.stdout.contains("3 voters")).then_some(())
        });
    }

    /// Starts a process on its port and directory, and waits until it is ready.
    pub(crate) fn run(&mut self, name: &str, flags: &[&str]) {
        self.spawn(name, flags)
            .ready(name.split('-').next().unwrap());
    }

    pub(crate) fn spawn(&mut self, name: &str, flags: &[&str]) -> &mut ComponentProcess {
        let kind = name.split('-').next().unwrap();
        let port = *self.ports.entry(name.to_owned()).or_insert_with(free_port);
        let mut command = self.bare_command(&[kind, &format!("--port={port}")]);
        command.args(flags).env("XDG_STATE_HOME", self.path(name));
        match kind {
            "master" | "batch" | "functions" | "pools" => {
                command.arg("--data").arg(self.path(name))
            }
            "agent" => command
                .args([
                    "--isolation=none",
                    "--resources=cpus:4;mem:1024;ports:[31000-31099]",
                ])
                .args(["--hostname", name, "--work-dir"])
                .arg(self.path(name)),
            _ => &mut command,
        };
        if matches!(kind, "batch" | "services" | "functions" | "pools") {
            command.arg("--leader-lease=3s");
        }
        if kind != "master" {
            command.env("ALLOT_MASTER", self.address("master-0"));
        }
        self.running
            .insert(name.to_owned(), ComponentProcess::start_command(command));
        self.running.get_mut(name).unwrap()
    }

    pub(crate) fn process(&self, name: &str) -> &ComponentProcess {
        &self.running[name]
    }

    /// Hands over a process, to be stopped.
    pub(crate) fn take(&mut self, name: &str) -> ComponentProcess {
        self.running.remove(name).unwrap()
    }

    pub(crate) fn restart(&mut self, name: &str) {
        assert_eq!(self.take(name).terminate(), 0);
        self.run(name, &[]);
    }

    /// `allot ARGS` as the administrator, who has a cache.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = self.bare_command(args);
        command
            .current_dir(self.directory.path())
            .env("XDG_CACHE_HOME", self.path("cache"))
            .env("ALLOT_MASTER", self.address("master-0"));
        if self.is_secured {
            command.env("ALLOT_CREDENTIALS", self.path("admin.pem"));
        }
        command
    }

    pub(crate) fn allot(&self, args: &[&str]) -> FinishedCommand {
        finish(&mut self.command(args))
    }

    /// `allot ARGS` with the credentials in `USER.pem`.
    pub(crate) fn as_user(&self, user: &str, args: &[&str]) -> FinishedCommand {
        let file = self.path(&format!("{user}.pem"));
        finish(self.command(args).env("ALLOT_CREDENTIALS", file))
    }

    /// The output of `allot token add ARGS`.
    pub(crate) fn token(&self, args: &[&str]) -> String {
        self.allot(&[&["token", "add"], args].concat())
            .ok()
            .trim()
            .to_owned()
    }

    /// Adds a user who may view the cluster, and logs in.
    pub(crate) fn add_user(&self, user: &str) {
        let token = self.allot(&["user", "add", user, "view"]).ok();
        self.as_user(user, &["login", token.trim()]).ok();
    }

    /// The rows that a command prints, or none if it fails.
    pub(crate) fn rows(&self, args: &[&str]) -> Vec<Value> {
        let listed = self.allot(&[args, &["--output=json"]].concat());
        serde_json::from_str(&listed.stdout).unwrap_or_default()
    }

    /// Waits until `allot KIND list` has `n` rows in this state, and returns them.
    #[track_caller]
    pub(crate) fn wait_for(&self, n: usize, kind: &str, state: &str) -> Vec<Value> {
        eventually(&format!("{n} of {kind} are {state}"), || {
            let mut rows = self.rows(&[kind, "list"]);
            rows.retain(|row| row["state"] == state);
            (rows.len() == n).then_some(rows)
        })
    }

    /// Submits `n` jobs. Each waits until the file `GATE` exists, appends a line to `GATE.runs`, and
    /// prints its number into `GATE.NUMBER.out`.
    pub(crate) fn submit(&self, gate: &str, n: usize) -> FinishedCommand {
        let path = self.path(gate);
        let path = text(&path);
        let script =
            format!("until [ -e {path} ]; do sleep 0.2; done; echo $1 >> {path}.runs; echo $1");
        std::fs::write(self.path(&format!("{gate}.sh")), script).unwrap();
        let submit = format!(
            "executable = /bin/sh\ntransfer_executable = false\narguments = {gate}.sh $(Process)\n\
             transfer_input_files = {gate}.sh\nshould_transfer_files = yes\n\
             output = {gate}.$(Process).out\nrequest_memory = 32\nqueue {n}\n"
        );
        std::fs::write(self.path("jobs.sub"), submit).unwrap();
        self.allot(&["job", "submit", "jobs.sub"])
    }

    /// Lets the `n` jobs of a gate finish, and checks that each ran once and delivered its output.
    #[track_caller]
    pub(crate) fn finish_jobs(&self, gate: &str, n: usize) {
        std::fs::write(self.path(gate), "").unwrap();
        for job in 0..n {
            let file = self.path(&format!("{gate}.{job}.out"));
            eventually(&format!("{} arrives", file.display()), || {
                (std::fs::read_to_string(&file).ok()? == format!("{job}\n")).then_some(())
            });
        }
        let runs = std::fs::read_to_string(self.path(&format!("{gate}.runs"))).unwrap();
        assert_eq!(runs.lines().count(), n, "{runs}");
    }
}

impl Drop for NamedProcessCluster {
    fn drop(&mut self) {
        for (name, process) in &mut self.running {
            if std::thread::panicking() {
                let _told = writeln!(std::io::stderr(), "--- {name}\n{}", process.stderr());
            }
            // Tasks outlive an agent that is only killed.
            if name.starts_with("agent") {
                process.signal("CONT");
                process.signal("USR1");
                process.wait();
            }
        }
    }
}
