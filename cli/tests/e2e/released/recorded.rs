//! Starts the components of a recorded, secured cluster with the current binary.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;

use nix::sched::{CloneFlags, unshare};
use serde_json::Value;

use super::{FIXTURES, build_recorded_clock};
use crate::common::{
    ComponentProcess, FinishedCommand, command, eventually, finish, free_port, require_root,
    temp_dir, text,
};

const RECORDED_MASTER: &str = "127.0.0.1:5050";
pub(super) const ADMIN: &str = "master/admin.pem";

/// These fields of each row.
pub(super) fn columns(rows: &Value, fields: &[&str]) -> Value {
    let row = |row: &Value| Value::from_iter(fields.iter().map(|field| row[field].clone()));
    rows.as_array().unwrap().iter().map(row).collect()
}

/// Moves this thread into a mount namespace of its own.
pub(super) fn isolate_mounts() {
    require_root();
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    finish(Command::new("mount").args(["--make-rprivate", "/"])).ok();
}

/// The recorded cluster an hour later. No component gets a token: each has its old certificate.
pub(super) struct Recorded {
    pub(super) master: String,
    processes: Vec<ComponentProcess>,
    files: tempfile::TempDir,
}

impl Recorded {
    /// Unpacks the recording, and starts the master.
    pub(super) fn start(release: &str, tar_flags: &[&str]) -> Self {
        let mut cluster = Self::unpack(release, tar_flags);
        cluster.start_master();
        cluster
    }

    /// Starts the master and the recorded agent `plain`.
    pub(super) fn with_agent(release: &str) -> Self {
        let mut cluster = Self::start(release, &[]);
        cluster.start_plain_agent();
        cluster
    }

    /// As [`Self::with_agent`], but every program gets the recording's clock. Workers check the
    /// framework's certificate, and ignore `LD_PRELOAD`.
    pub(super) fn with_clock_in_tasks(release: &str) -> Self {
        isolate_mounts();
        let cluster = Self::with_agent(release);
        let etc = cluster.path("etc");
        fs::create_dir(&etc).unwrap();
        fs::write(etc.join("ld.so.preload"), text(&cluster.path("clock.so"))).unwrap();
        let layers = format!("lowerdir={}:/etc", text(&etc));
        finish(Command::new("mount").args(["-t", "overlay", "-o", &layers, "overlay", "/etc"]))
            .ok();
        cluster
    }

    /// `tar_flags` choose what is unpacked.
    pub(super) fn unpack(release: &str, tar_flags: &[&str]) -> Self {
        let cluster = Self {
            master: format!("127.0.0.1:{}", free_port()),
            processes: Vec::new(),
            files: temp_dir(),
        };
        let mut tar = Command::new("tar");
        tar.args(["xzf", &format!("{FIXTURES}/{release}.tar.gz")]);
        finish(tar.args(tar_flags).current_dir(&cluster.files)).ok();

        build_recorded_clock(cluster.files.path());

        // Credentials name the master, whose port differs from the recording.
        let mut find = Command::new("find");
        let found = finish(find.arg(cluster.files.path()).args(["-name", "*.pem"]));
        for file in found.ok().lines() {
            let held = fs::read_to_string(file).unwrap();
            fs::write(file, held.replace(RECORDED_MASTER, &cluster.master)).unwrap();
        }
        cluster
    }

    pub(super) fn start_master(&mut self) {
        let port = self.master.replace("127.0.0.1:", "--port=");
        self.component(&["master", &port, "--data=master"]);
    }

    pub(super) fn restart_master(&mut self) {
        assert_eq!(self.processes.remove(0).terminate(), 0);
        self.start_master();
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }

    pub(super) fn read(&self, name: &str) -> String {
        let content = fs::read_to_string(self.path(name)).unwrap();
        content.trim().to_owned()
    }

    pub(super) fn command(&self, args: &[&str]) -> Command {
        let mut command = command(args);
        command.env("LD_PRELOAD", self.path("clock.so"));
        // A test puts its stand-ins for the machine's programs there.
        let inherited = std::env::var("PATH").unwrap();
        command.env("PATH", format!("{}:{inherited}", text(&self.path("bin"))));
        command.current_dir(&self.files);
        command
    }

    /// Returns its URL.
    pub(super) fn component(&mut self, args: &[&str]) -> String {
        let mut process = ComponentProcess::start_command(self.command(args));
        let url = process.ready(args[0]);
        self.processes.push(process);
        url
    }

    pub(super) fn framework(&mut self, name: &str, flags: &[&str]) -> String {
        let credentials = format!("--credentials={name}.pem");
        let url = self.component(&[&[name, "--port=0", &credentials], flags].concat());
        // Until then, commands would go to its recorded address.
        eventually("the framework has subscribed", || {
            (self.row("framework", "name", name)["state"] == "connected").then_some(())
        });
        url
    }

    /// Starts the replicas `NAME-a` and `NAME-b`, and returns the leader's URL.
    pub(super) fn replicas(&mut self, name: &str, flags: &[&str]) -> String {
        let credentials = format!("--credentials={name}.pem");
        let urls = ["a", "b"].map(|suffix| {
            let data = format!("--data={name}-{suffix}");
            let own = [name, "--port=0", "--leader-lease=3s", &credentials, &data];
            self.component(&[&own, flags].concat())
        });
        // The list shows the recorded addresses until a replica leads.
        eventually("one replica leads, and the other is in sync", || {
            let rows = self.ask(&["replica", "list", name]);
            let row_of = |url: &String| {
                let address = url.strip_prefix("http://")?;
                let mut rows = rows.as_array()?.iter();
                rows.find(|row| row["address"] == address && row["in_sync"] == true)
            };
            let found = [row_of(&urls[0])?, row_of(&urls[1])?];
            let leader = found.iter().position(|row| row["state"] == "leader")?;
            Some(urls[leader].clone())
        })
    }

    /// Starts a recorded agent on its directory.
    pub(super) fn start_agent(&mut self, name: &str, flags: &[&str]) {
        let common = [
            "agent",
            "--port=0",
            "--resources=cpus:4;mem:2048;disk:4096;ports:[31000-31009]",
            "--tasks-end-with-agent",
            "--hostname",
            name,
            "--work-dir",
            name,
        ];
        self.component(&[&common, flags].concat());
    }

    pub(super) fn start_plain_agent(&mut self) {
        self.start_agent("plain", &["--isolation=none", "--no-switch-user"]);
    }

    pub(super) fn by(&self, credentials: &str, args: &[&str]) -> FinishedCommand {
        finish(self.command(args).env("ALLOT_CREDENTIALS", credentials))
    }

    /// The administrator's answer, as soon as the component is up.
    #[track_caller]
    pub(super) fn ask(&self, args: &[&str]) -> Value {
        eventually(&format!("allot {args:?} answers"), || {
            let ended = self.by(ADMIN, &[args, &["--output=json"]].concat());
            (ended.code == 0).then(|| ended.json())
        })
    }

    /// Waits until the administrator's command prints this text.
    #[track_caller]
    pub(super) fn wait_for_text(&self, args: &[&str], text: &str) {
        eventually(&format!("allot {args:?} prints {text:?}"), || {
            self.by(ADMIN, args).stdout.contains(text).then_some(())
        });
    }

    /// The row of `allot KIND list` with this value.
    #[track_caller]
    pub(super) fn row(&self, kind: &str, key: &str, value: &str) -> Value {
        let rows = self.ask(&[kind, "list"]);
        let found = rows
            .as_array()
            .unwrap()
            .iter()
            .find(|row| row[key] == value);
        found
            .unwrap_or_else(|| panic!("no {value} in {rows}"))
            .clone()
    }
}

impl Drop for Recorded {
    fn drop(&mut self) {
        while let Some(process) = self.processes.pop() {
            if std::thread::panicking() {
                let _ = writeln!(std::io::stderr(), "{}", process.stderr());
            } else {
                assert_eq!(process.terminate(), 0);
            }
        }
    }
}
