//! Agents leave by themselves, and leave nothing behind.

use std::fs;
use std::process::Command;

use super::{EphemeralTestCluster, has_attribute};
use crate::common::{ComponentProcess, allot, eventually, finish, free_port, temp_dir, text};

/// The cgroups of the agent with this cgroup name.
fn cgroups(name: &str) -> String {
    let find = ["/sys/fs/cgroup", "-maxdepth", "4", "-name", name];
    finish(Command::new("find").args(find)).stdout
}

#[test]
fn an_idle_agent_leaves_after_its_work_with_nothing_behind() {
    let site = EphemeralTestCluster::start();
    let gate = site.path("gate");
    // The task waits before the agent starts, so the agent cannot be idle before it.
    let script = format!(
        "echo begun; until [ -e {} ]; do sleep 0.1; done",
        text(&gate)
    );
    let master = &site.cluster.url;
    let mut run = ComponentProcess::start(&["run", "--master", master, "--", "sh", "-c", &script]);
    eventually("the task waits", || {
        run.stderr().contains("waiting").then_some(())
    });
    let flags = ["--exit-when-idle=3s", "--pool-machine=lab/007"];
    let mut agent = site.agent("idle", &flags);
    run.line("begun");
    let node = site.node("idle");
    assert!(has_attribute(&node, "allot.pool:lab") && has_attribute(&node, "allot.machine:007"));
    let cgroup = allotment_agent::cgroup_name(&site.path("idle"));
    fs::write(gate, "").unwrap();
    assert_eq!(run.wait(), 0);
    assert_eq!(agent.wait(), 0);
    assert!(
        agent.stderr().contains("it was idle for 3s"),
        "{}",
        agent.stderr()
    );
    assert!(site.cluster.list("node").is_empty());
    assert!(!site.path("idle").exists());
    assert_eq!(cgroups(&cgroup), "");
}

#[test]
fn an_orphan_kills_its_tasks_and_exits() {
    let mut site = EphemeralTestCluster::start();
    let mut agent = site.agent("orphan", &["--exit-when-orphaned=3s"]);
    let master = &site.cluster.url;
    let mut run = ComponentProcess::start(&[
        "run",
        "--master",
        master,
        "--",
        "sh",
        "-c",
        "echo begun; sleep 600",
    ]);
    run.line("begun");
    let cgroup = allotment_agent::cgroup_name(&site.path("orphan"));
    site.cluster.master.take().unwrap().kill_9();
    assert_eq!(agent.wait(), 1);
    assert!(
        agent.stderr().contains("it had no master for 3s"),
        "{}",
        agent.stderr()
    );
    assert!(!site.path("orphan").exists());
    assert_eq!(crate::common::processes_in(&site.path("")), [""; 0]);
    assert_eq!(cgroups(&cgroup), "");
}

#[test]
fn an_agent_waits_for_a_master_to_enroll_with_and_exits_when_it_is_revoked() {
    let directory = temp_dir();
    let (data, work) = (
        directory.path().join("master"),
        directory.path().join("agent"),
    );
    let port = format!("--port={}", free_port());
    let start = || {
        let mut master =
            ComponentProcess::start(&["master", "--secure", &port, "--data", text(&data)]);
        master.ready("master");
        master
    };
    let admin = data.join("admin.pem");
    let as_admin = |args: &[&str]| allot(&[&["--credentials", text(&admin)], args].concat());
    let master = start();
    let token = eventually("a token", || {
        Some(as_admin(&["token", "add", "agent"])).filter(|made| made.code == 0)
    });
    master.kill_9();
    let agent = |patience| {
        let flags = [
            "agent",
            "--port=0",
            "--ephemeral",
            "--hostname=late",
            patience,
        ];
        let join = ["--work-dir", text(&work), "--join", token.stdout.trim()];
        ComponentProcess::start(&[&flags[..], &join].concat())
    };
    let mut impatient = agent("--exit-when-orphaned=500ms");
    assert_eq!(impatient.wait(), 1);
    assert!(
        impatient.stderr().contains("had no master for 500ms"),
        "{}",
        impatient.stderr()
    );
    assert!(!work.exists());

    let mut patient = agent("--exit-when-orphaned=10m");
    eventually("it retries", || {
        patient.stderr().contains("retrying").then_some(())
    });
    let _master = start();
    patient.ready("agent");
    eventually("it is registered", || {
        as_admin(&["node", "list"])
            .stdout
            .contains("registered")
            .then_some(())
    });
    let nodes = as_admin(&["node", "list", "--output=json"]).json();
    as_admin(&["user", "rm", nodes[0]["certificate"].as_str().unwrap()]).ok();
    assert_eq!(patient.wait(), 1, "{}", patient.stderr());
    assert!(patient.stderr().contains("revoked these credentials"));
    assert!(!work.exists());
}

#[test]
fn a_job_avoids_an_agent_that_it_would_outlast_and_survives_the_end_of_one() {
    let mut site = EphemeralTestCluster::start();
    site.start_queue();
    let gate = site.path("gate");
    let waits = format!(
        "until [ -e {} ]; do sleep 0.1; done; echo done",
        text(&gate)
    );
    site.submit("long", "echo long", "+MaxRuntime = 3600");
    site.submit("open", &waits, "max_retries = 0");
    let resources = "--resources=cpus:2;mem:1024";
    let mut brief = site.agent("brief", &["--lifetime=8s", resources]);
    site.explained("2.0", "running on brief");
    site.explained("1.0", "its MaxRuntime outlasts 1 of the agents");
    let shown = site.cluster.allot(&["node", "show", "brief"]).ok();
    assert!(shown.contains("until 20"), "{shown}");
    assert_eq!(brief.wait(), 0);
    assert!(
        brief.stderr().contains("its lifetime ended"),
        "{}",
        brief.stderr()
    );
    site.explained("2.0", "it was requeued because");
    assert!(!site.allot(&["why", "1.0"]).ok().contains("requeued"));
    fs::write(gate, "").unwrap();
    let lasting = site.agent("lasting", &[resources]);
    site.allot(&["job", "wait", "1", "2"]).ok();
    let output = |name: &str| fs::read_to_string(site.path(name)).unwrap();
    assert_eq!(
        [output("long.out"), output("open.out")],
        ["long\n", "done\n"]
    );
    assert_eq!(lasting.terminate(), 0);
    assert!(site.cluster.list("node").is_empty() && !site.path("lasting").exists());
}

#[test]
fn a_removed_agent_exits_when_it_comes_back() {
    let site = EphemeralTestCluster::start();
    let mut agent = site.agent("removed", &[]);
    assert!(has_attribute(&site.node("removed"), "allot.ephemeral:true"));
    // The master lists it before it has learnt its id. Without one, it would come back as a new agent.
    eventually("it has stored its id", || {
        site.path("removed/meta/agent.json").exists().then_some(())
    });
    // Only an agent that does not respond can be removed.
    agent.signal("STOP");
    eventually("it is removed", || {
        (site.cluster.allot(&["node", "remove", "removed"]).code == 0).then_some(())
    });
    agent.signal("CONT");
    assert_eq!(agent.wait(), 0);
    assert!(
        agent.stderr().contains("an operator removed it"),
        "{}",
        agent.stderr()
    );
    assert!(site.cluster.list("node").is_empty() && !site.path("removed").exists());
}

#[test]
fn allot_run_with_a_run_time_waits_for_an_agent_that_stays() {
    let site = EphemeralTestCluster::start();
    let brief = site.agent("brief", &["--lifetime=10m"]);
    site.node("brief");
    let master = &site.cluster.url;
    let mut run =
        ComponentProcess::start(&["run", "--master", master, "--run-time=1h", "--", "true"]);
    eventually("it says why", || {
        run.stderr()
            .contains("every agent leaves before")
            .then_some(())
    });
    let lasting = site.agent("lasting", &["--lifetime=2h"]);
    assert_eq!(run.wait(), 0);
    assert_eq!((brief.terminate(), lasting.terminate()), (0, 0));
}

#[test]
fn bad_flags_are_rejected_and_foreign_files_stay() {
    let directory = temp_dir();
    let master = format!("--master=127.0.0.1:{}", free_port());
    let agent = |flags: &[&str]| {
        let own = [
            "agent",
            "--port=0",
            &master,
            "--work-dir",
            text(directory.path()),
        ];
        allot(&[&own[..], flags].concat())
    };
    for (flags, advice) in [
        (&["--lifetime=0s"][..], "above zero"),
        (&["--lifetime=8"], "with a unit"),
        (&["--exit-when-idle=-5m"], "with a unit"),
        (&["--exit-when-orphaned=never"], "with a unit"),
        (&["--relay=yes"], "auto, always or never"),
        (&["--pool-machine=lab"], "slurm/slurm-7"),
        (&["--pool-machine=lab/a;b:c"], "slurm/slurm-7"),
        (
            &["--pool-machine=a/b", "--attributes=allot.pool:c"],
            "remove it from --attributes",
        ),
    ] {
        let ended = agent(flags);
        assert!(
            ended.code == 2 && ended.stderr.contains(advice),
            "{flags:?}: {ended:?}"
        );
    }
    for range in ["0-10", "20-10", "1-70000", "many"] {
        let data = text(directory.path());
        let ended = allot(&["master", "--port=0", "--data", data, "--relay-ports", range]);
        assert!(
            ended.code == 2 && ended.stderr.contains("20000-20999"),
            "{ended:?}"
        );
    }
    let thesis = directory.path().join("thesis.tex");
    fs::write(&thesis, "").unwrap();
    let ended = agent(&["--ephemeral"]);
    assert!(
        ended.code == 1 && ended.stderr.contains("contains thesis.tex"),
        "{ended:?}"
    );
    assert!(thesis.exists());
}
