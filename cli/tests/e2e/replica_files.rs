//! A replicated queue on machines that share no files. Each machine is a mount and a UTS namespace,
//! with its own directory under one path.

mod followers;
mod ledger;
mod outside;
mod site;

use std::path::{Path, PathBuf};
use std::process::Command;

use allotment_proto::allot::ShowDagRequest;
use allotment_proto::allot::batch_client::BatchClient;
use serde_json::Value;

use crate::batch::events;
use crate::common::{
    ComponentProcess, FinishedCommand, command, eventually, finish, get, require_root, temp_dir,
    text,
};

/// Agents on a loopback address are assumed to share the queue's files.
const IP: &str = "10.56.0.1";
const MASTER: &str = "10.56.0.1:5050";

struct Machine {
    name: &'static str,
    port: u16,
    /// The test's directory.
    root: PathBuf,
    /// Holds the namespaces.
    holder: ComponentProcess,
}

impl Machine {
    fn new(root: &Path, name: &'static str, port: u16) -> Self {
        let (own, home) = (root.join(name).join("home"), root.join("home"));
        std::fs::create_dir_all(&own).unwrap();
        let script = r#"echo "$0" > /proc/sys/kernel/hostname && mount --bind "$1" "$2" &&
            echo ready && exec sleep 1000"#;
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "--uts", "sh", "-c", script]);
        unshare.args([name, text(&own), text(&home)]);
        let mut holder = ComponentProcess::start_command(unshare);
        holder.line("ready");
        let root = root.to_owned();
        Self {
            name,
            port,
            root,
            holder,
        }
    }

    /// A file in this machine's home directory, as seen from outside.
    fn file(&self, name: &str) -> PathBuf {
        self.root.join(self.name).join("home").join(name)
    }

    fn write(&self, name: &str, content: &str) {
        std::fs::write(self.file(name), content).unwrap();
    }

    #[track_caller]
    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.file(name)).unwrap()
    }

    /// `allot` or an HTCondor command, in the home directory.
    fn command(&self, line: &str) -> Command {
        let (allot, mut nsenter) = (command(&[]), Command::new("nsenter"));
        for (name, value) in allot.get_envs() {
            match value {
                Some(value) => nsenter.env(name, value),
                None => nsenter.env_remove(name),
            };
        }
        let path = std::env::var("PATH").unwrap();
        nsenter.env("PATH", format!("{}/bin:{path}", text(&self.root)));
        nsenter.env("ALLOT_MASTER", MASTER);
        nsenter.args([
            "-m",
            "-u",
            "-t",
            &self.holder.pid().to_string(),
            "env",
            "-C",
        ]);
        nsenter.arg(self.root.join("home")).args(line.split(' '));
        nsenter
    }

    #[track_caller]
    fn run(&self, line: &str) -> FinishedCommand {
        finish(&mut self.command(line))
    }

    #[track_caller]
    fn start(&self, component: &str, flags: &str) -> ComponentProcess {
        let line = format!("allot {component} --master={MASTER} --ip={IP} {flags}");
        let mut process = ComponentProcess::start_command(self.command(&line));
        process.ready(component);
        process
    }

    #[track_caller]
    fn replica(&self) -> ComponentProcess {
        let (data, port) = (self.root.join(self.name).join("queue"), self.port);
        let flags = format!(
            "--replica --leader-lease=3s --port={port} --data={}",
            text(&data)
        );
        self.start("batch", &flags)
    }

    #[track_caller]
    fn agent(&self) -> ComponentProcess {
        let flags = format!(
            "--port=0 --hostname={0} --work-dir={1}/{0}/agent --isolation=none \
             --resources=cpus:8;mem:4096 --tasks-end-with-agent",
            self.name,
            text(&self.root)
        );
        self.start("agent", &flags)
    }

    fn url(&self) -> String {
        format!("http://{IP}:{}", self.port)
    }

    #[track_caller]
    fn until_why(&self, job: &str, part: &str) -> String {
        eventually(part, || {
            Some(self.run(&format!("allot why {job}")).stdout).filter(|why| why.contains(part))
        })
    }

    #[track_caller]
    fn until_in_sync(&self, n: usize) {
        eventually("the replicas are in sync", || {
            let (_, health) = get(&format!("{}/health", self.url()))?;
            let health: Value = serde_json::from_str(&health).ok()?;
            let members = health["replicas"]["members"].as_object()?.values();
            (members.filter(|it| it["in_sync"] == true).count() == n).then_some(())
        });
    }

    fn dag_states(&self, cluster: u32) -> Option<Vec<String>> {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build().unwrap().block_on(async {
            let channel = tonic::transport::Endpoint::from_shared(self.url()).unwrap();
            let mut client = BatchClient::new(channel.connect().await.ok()?);
            let dag = client.show_dag(ShowDagRequest { cluster }).await.ok()?;
            Some(Vec::from_iter(
                dag.into_inner().nodes.into_iter().map(|it| it.state),
            ))
        })
    }
}

/// Moves this thread into a new network namespace, and starts a master there.
fn start_master(root: &Path) -> ComponentProcess {
    require_root();
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
    let network = format!("ip link set lo up && ip address add {IP}/32 dev lo");
    finish(Command::new("sh").args(["-c", &network])).ok();
    std::fs::create_dir(root.join("home")).unwrap();
    finish(&mut command(&["install-condor", text(&root.join("bin"))])).ok();
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_allot"), root.join("bin/allot")).unwrap();
    let data = root.join("master");
    let mut master = ComponentProcess::start(&["master", "--ip", IP, "--data", text(&data)]);
    master.ready("master");
    master
}

/// A submit file whose job runs `script` on the agent `worker`. Each start is counted in `starts/`.
fn job(root: &Path, name: &str, script: &str, more: &str) -> String {
    format!(
        "executable = /bin/sh\ntransfer_executable = false\nshould_transfer_files = YES\n\
         arguments = \"-c 'cd {root}/starts; echo >> {name}; cd - > /dev/null; {script}'\"\n\
         environment = PATH={root}/bin:/usr/bin:/bin\nrequirements = Machine == \"worker\"\n\
         output = {name}.out\nerror = {name}.out\nlog = jobs.log\n{more}\nqueue\n",
        root = text(root)
    )
}

#[test]
#[ignore = "needs root and iproute2"]
fn jobs_keep_their_files_through_the_loss_of_their_machine() {
    let directory = temp_dir();
    let root = directory.path();
    let _master = start_master(root);
    std::fs::create_dir(root.join("starts")).unwrap();
    let [a, b, c, worker] = [("a", 9001), ("b", 9002), ("c", 9003), ("worker", 0)]
        .map(|(name, port)| Machine::new(root, name, port));
    let _replica_a = a.replica();
    a.until_in_sync(1);
    let (replica_b, _replica_c) = (b.replica(), c.replica());
    let (agent_b, agent) = (b.agent(), worker.agent());
    a.until_in_sync(3);
    let has_started = |name: &str| root.join("starts").join(name).exists().then_some(());
    let gate = |name: &str| format!("until [ -e {}/{name} ]; do sleep 0.1; done", text(root));

    // The job gets the submitter's input, although the leader has an input with the same path.
    a.write("data", "of a\n");
    b.write("data", "of b\n");
    let script = format!(
        "{}; cat data; echo error >&2; condor_chirp ulog chirped; mkdir d; echo 1 > d/e; echo 2 > f",
        gate("go")
    );
    let files = "transfer_input_files = data\ntransfer_output_files = d, f\n\
                 transfer_output_remaps = \"f = new/g\"\nwant_io_proxy = true";
    b.write("1.sub", &job(root, "kept", &script, files));
    b.run("condor_submit 1.sub").ok();
    assert_eq!(events(&b.file("jobs.log"), "000 ").len(), 1);
    b.write(
        "2.sub",
        &job(
            root,
            "parked",
            "cat data",
            "input = data\nhold = true\ntransfer_input_files = data",
        ),
    );
    b.run("allot job add 2.sub").ok();
    let script = format!(
        "[ -e saved ] || {{ cp data saved; exit 85; }}; {}; cat saved; exit 0",
        gate("go")
    );
    let files = "transfer_input_files = data\ncheckpoint_exit_code = 85";
    c.write("data", "of c\n");
    c.write("3.sub", &job(root, "spooled", &script, files));
    c.run("condor_submit -spool 3.sub").ok();
    b.write("first.sub", &job(root, "first", "true", ""));
    b.write("second.sub", &job(root, "second", &gate("go"), ""));
    b.write("last.sub", &job(root, "last", "true", ""));
    let dag = "JOB first first.sub\nJOB second second.sub\nJOB last last.sub\n\
               PARENT first CHILD second\nPARENT second CHILD last\n";
    b.write("work.dag", dag);
    b.run("condor_submit_dag work.dag").ok();
    let progress = ["done", "submitted", "waiting"];
    eventually("the DAG is halfway", || {
        (a.dag_states(4)? == progress && has_started("second").is_some()).then_some(())
    });
    eventually("the other jobs run", || has_started("kept"));
    c.until_why("3.0", "running on");
    eventually("there is a checkpoint", || {
        (c.run("condor_q 3 -af NumCkpts").stdout == "1\n").then_some(())
    });
    b.run("allot replica lead batch b").ok();
    let mut wait = ComponentProcess::start_command(c.command("allot job wait 1 2 3 4"));

    // Machine b is lost while it leads.
    replica_b.kill_9();
    agent_b.kill_9();
    c.run("allot job run --wait -- /bin/true").ok();
    c.run("allot job release 2").ok();
    let why = c.until_why("2.0", "its files are on machine b");
    assert!(why.contains("allot job relocate 2 --to"), "{why}");
    assert_eq!(c.dag_states(4).unwrap(), progress);
    std::fs::write(root.join("go"), "").unwrap();
    c.until_why("1.0", "its output is kept for machine b");
    c.until_why("6.0", "its output is kept for machine b");
    c.run("allot job wait 3").ok();
    c.run("condor_transfer_data 3").ok();
    assert_eq!(c.read("spooled.out"), "of c\n");
    assert_eq!(has_started("parked"), None);
    let unknown = c.run("allot job relocate 2 --to z");
    assert!(
        unknown.code == 2 && unknown.stderr.contains("one of: a, b, c"),
        "{unknown:?}"
    );
    assert_eq!(c.run("allot job relocate 99 --to a").code, 3);

    // The agent loses its sandboxes, and machine b returns.
    agent.kill_9();
    std::fs::remove_dir_all(root.join("worker/agent")).unwrap();
    let _returned = (worker.agent(), b.agent(), b.replica());
    assert_eq!(wait.wait(), 0, "{}", wait.stderr());
    assert_eq!(wait.line("finished"), "4 of 4 job(s) finished, 0 failed");
    assert_eq!(
        b.read("kept.out") + &b.read("parked.out"),
        "of b\nerror\nof b\n"
    );
    assert_eq!(b.read("d/e") + &b.read("new/g"), "1\n2\n");
    for name in ["kept", "parked", "first", "second", "last"] {
        let starts = std::fs::read_to_string(root.join("starts").join(name));
        assert_eq!(starts.unwrap(), "\n", "{name}");
    }
    let ended = events(&b.file("jobs.log"), "005 ");
    assert_eq!(Vec::from_iter(ended.into_values()), [1; 5]);
    assert_eq!(b.read("jobs.log").matches("chirped").count(), 1);
    assert_eq!(a.file("").read_dir().unwrap().count(), 1);
    assert!(!c.file("kept.out").exists() && !c.read("jobs.log").contains("(001."));
}
