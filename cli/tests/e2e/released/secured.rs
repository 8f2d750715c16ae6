//! The directories of a secured cluster of release `0a7d05c`, after a power failure.
//! `cli/tests/fixtures/record.sh` wrote them with that release's binary.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;

use allotment_security::Invitation;
use serde_json::{Value, json};

use super::{FIXTURES, build_recorded_clock};
use crate::common::{
    ComponentProcess, FinishedCommand, command, curl, eventually, finish, free_port, require_root,
    temp_dir,
};

const RECORDED_MASTER: &str = "127.0.0.1:5050";
const ADMIN: &str = "master/admin.pem";

/// The recorded cluster an hour later. No component gets a token: each has its old certificate.
struct Recorded {
    master: String,
    processes: Vec<ComponentProcess>,
    files: tempfile::TempDir,
}

impl Recorded {
    /// Starts the master. `tar_flags` choose what is unpacked.
    fn start(tar_flags: &[&str]) -> Self {
        let mut cluster = Self {
            master: format!("127.0.0.1:{}", free_port()),
            processes: Vec::new(),
            files: temp_dir(),
        };
        let mut tar = Command::new("tar");
        tar.args(["xzf", &format!("{FIXTURES}/0a7d05c.tar.gz")]);
        finish(tar.args(tar_flags).current_dir(&cluster.files)).ok();

        build_recorded_clock(cluster.files.path());

        // Credentials name the master, whose port differs from the recording.
        let mut find = Command::new("find");
        let found = finish(find.arg(cluster.files.path()).args(["-name", "*.pem"]));
        for file in found.ok().lines() {
            let held = fs::read_to_string(file).unwrap();
            fs::write(file, held.replace(RECORDED_MASTER, &cluster.master)).unwrap();
        }

        cluster.start_master();
        cluster
    }

    fn start_master(&mut self) {
        let port = self.master.replace("127.0.0.1:", "--port=");
        self.component(&["master", &port, "--data=master"]);
    }

    fn path(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        let content = fs::read_to_string(self.path(name)).unwrap();
        content.trim().to_owned()
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = command(args);
        command.env("LD_PRELOAD", self.path("clock.so"));
        command.current_dir(&self.files);
        command
    }

    /// Returns its URL.
    fn component(&mut self, args: &[&str]) -> String {
        let mut process = ComponentProcess::start_command(self.command(args));
        let url = process.ready(args[0]);
        self.processes.push(process);
        url
    }

    fn framework(&mut self, name: &str, flags: &[&str]) -> String {
        let credentials = format!("--credentials={name}.pem");
        let url = self.component(&[&[name, "--port=0", &credentials], flags].concat());
        // Until then, commands would go to its recorded address.
        eventually("the framework has subscribed", || {
            (self.row("framework", "name", name)["state"] == "connected").then_some(())
        });
        url
    }

    /// Starts one of the two recorded agents, before any framework, and removes the other.
    fn agent(&mut self, name: &str, flags: &[&str]) {
        // With a quota, a master offers nothing until the agents that it knew at its start are back.
        let other = if name == "plain" { "isolated" } else { "plain" };
        eventually("the other agent is removed", || {
            (self.by(ADMIN, &["node", "remove", other]).code == 0).then_some(())
        });
        assert_eq!(self.processes.remove(0).terminate(), 0);
        self.start_master();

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

    fn by(&self, credentials: &str, args: &[&str]) -> FinishedCommand {
        finish(self.command(args).env("ALLOT_CREDENTIALS", credentials))
    }

    /// The administrator's answer, as soon as the component is up.
    #[track_caller]
    fn ask(&self, args: &[&str]) -> Value {
        eventually(&format!("allot {args:?} answers"), || {
            let ended = self.by(ADMIN, &[args, &["--output=json"]].concat());
            (ended.code == 0).then(|| ended.json())
        })
    }

    /// The row of `allot KIND list` with this value.
    #[track_caller]
    fn row(&self, kind: &str, key: &str, value: &str) -> Value {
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

/// Only root can use the directory of the agent with the image.
const WITHOUT_IMAGES: &[&str] = &["--exclude=./isolated"];

#[test]
fn the_registry_and_credentials_of_0a7d05c_are_valid() {
    let cluster = Recorded::start(WITHOUT_IMAGES);
    let role = cluster.ask(&["role", "show", "eng"]);
    assert_eq!([&role["weight"], &role["limits"][0]["value"]], [2.0, 3.0]);

    let alice = cluster.by("alice.pem", &["whoami"]).ok();
    assert!(
        alice.contains("user alice") && alice.contains("run:eng"),
        "{alice}"
    );
    let denied = cluster.by("alice.pem", &["role", "weight", "eng", "9"]);
    assert!(
        denied.code != 0 && denied.stderr.contains("operate"),
        "{denied:?}"
    );
    let removed = cluster.by("removed.pem", &["node", "list"]);
    assert!(
        removed.code != 0 && removed.stderr.contains("removed"),
        "{removed:?}"
    );

    // The CA's key can still be unsealed, to sign a new certificate.
    let mut token: Invitation = cluster.read("invited.token").parse().unwrap();
    token.masters = vec![cluster.master.clone()];
    cluster
        .by("invited.pem", &["login", &token.to_string()])
        .ok();
    cluster.by("invited.pem", &["node", "list"]).ok();
}

#[test]
fn the_agent_apps_jobs_and_spark_applications_of_0a7d05c_are_recovered() {
    let mut cluster = Recorded::start(WITHOUT_IMAGES);
    let recorded = cluster.row("node", "hostname", "plain");
    cluster.agent("plain", &["--isolation=none", "--no-switch-user"]);
    cluster.framework("services", &[]);
    cluster.framework("batch", &["--data=batch"]);
    cluster.framework("spark", &[]);

    // The old tasks are lost, and both frameworks replace them.
    eventually("the app and the job run again", || {
        let tasks = cluster.ask(&["task", "list"]);
        // The ids of second attempts.
        let is_new = |task: &&Value| {
            let id = task["id"].as_str().unwrap();
            id.ends_with("_app.2") || id.starts_with("1.0.2-")
        };
        let new = tasks.as_array().unwrap().iter().filter(is_new);
        let running = new.filter(|task| task["state"] == "TASK_RUNNING");
        (running.count() == 3).then_some(())
    });
    let agent = cluster.row("node", "hostname", "plain");
    assert_eq!(
        [&agent["id"], &agent["state"]],
        [&recorded["id"], &json!("registered")]
    );
    assert!(
        agent.to_string().contains("analysts"),
        "no reservation: {agent}"
    );

    let app = cluster.ask(&["app", "show", "/kept/web"]);
    assert_eq!(
        [&app["instances"], &app["labels"]["stage"]],
        [&json!(2), &json!("prod")]
    );
    let versions = cluster.ask(&["app", "versions", "/kept/web"]);
    assert_eq!(versions.as_array().unwrap().len(), 2, "{versions}");

    assert_eq!(cluster.ask(&["job", "history", "2"])[0]["exit_code"], 3);
    let held = cluster.ask(&["job", "show", "3.0"]);
    assert!(
        held["reason"].to_string().contains("kept for later"),
        "{held}"
    );

    let spark = cluster.ask(&["spark", "show", "kept"]);
    assert_eq!([&spark["owner"], &spark["role"]], ["alice", "eng"]);
}

#[test]
#[ignore = "needs curl"]
fn the_passwords_and_spark_tokens_of_0a7d05c_are_valid() {
    let mut cluster = Recorded::start(WITHOUT_IMAGES);
    let [services, spark] =
        ["services", "spark"].map(|name| cluster.framework(name, &[]).replace("http:", "https:"));
    cluster.ask(&["app", "list"]);
    cluster.ask(&["spark", "list"]);
    // By curl's clock the servers' certificates have expired.
    let ask = |flag, proof: &str, url: &str| curl(&["--insecure", flag, proof, url]);

    let apps = format!("{services}/v2/apps");
    let alice = format!("alice:{}", cluster.read("alice.password"));
    assert_eq!(ask("--user", &alice, &apps).0, 200);
    assert_eq!(ask("--user", "alice:wrong", &apps).0, 401);

    let pod = format!("{spark}/api/v1/namespaces/eng/pods/executor");
    let (status, body) = ask("--oauth2-bearer", &cluster.read("spark.token"), &pod);
    assert!(
        status == 200 && body.contains("spark-app-selector"),
        "{status} {body}"
    );
}

#[test]
#[ignore = "needs root and iproute2"]
fn the_images_and_networks_of_0a7d05c_are_recovered() {
    require_root();
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
    finish(Command::new("ip").args(["link", "set", "lo", "up"])).ok();
    let mut cluster = Recorded::start(&[]);
    let records = |cluster: &Recorded| -> Vec<String> {
        let files = fs::read_dir(cluster.path("isolated/network/containers")).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        names.collect()
    };
    let (subnet, old) = (cluster.read("isolated/network/subnet"), records(&cluster));
    assert_eq!(old.len(), 1);
    cluster.agent("isolated", &["--network-pool=10.99.0.0/16"]);

    // It is not run: an image of that release needs its registry once more (docs/upgrades.md).
    eventually("the old image is listed", || {
        let images = cluster.ask(&["image", "list"]).to_string();
        images.contains("127.0.0.1:5000/kept:1").then_some(())
    });
    assert!(cluster.path("isolated/images/layers/0/program").exists());

    // A new container gets the old one's port, and an address in the recorded subnet.
    let image = crate::images::served();
    let run = ["run", "--mem=64", "--publish=31005:80", "--image", &image];
    let hosts = cluster
        .by(ADMIN, &[&run[..], &["--", "cat", "/etc/hosts"]].concat())
        .ok();
    let (network, _) = subnet.rsplit_once('.').unwrap();
    assert!(
        hosts.contains(&format!("{network}.")),
        "no address of {subnet} in {hosts}"
    );
    assert!(
        !records(&cluster).contains(&old[0]),
        "the old container's network is left"
    );
}
