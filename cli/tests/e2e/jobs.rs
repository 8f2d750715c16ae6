//! Batch jobs on machines that are busy, moved or removed, and with realistic files.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use crate::batch::BatchTestCluster;
use crate::common::{ComponentProcess, allot, command, eventually, finish, temp_dir, text};

fn state(cluster: &BatchTestCluster, job: &str) -> String {
    let job = cluster.job(&["show", job, "-o", "json"]).json();
    job["state"].as_str().unwrap().to_owned()
}

#[test]
fn a_drained_node_gives_its_jobs_back_to_the_queue() {
    let cluster = BatchTestCluster::start();
    let run = ["run", "--mem=16m", "--cpus=0.1", "--", "sleep", "1000"];
    cluster.job(&run).ok();
    let becomes = |word: &str| {
        eventually(word, || (state(&cluster, "1.0") == word).then_some(()));
    };
    becomes("running");
    let nodes = allot(&["--master", &cluster.master, "node", "list", "-o", "json"]).json();
    let node = nodes[0]["id"].as_str().unwrap().to_owned();
    let set = |what: &str| allot(&["--master", &cluster.master, "node", what, &node]).ok();
    set("drain");
    becomes("idle");
    set("activate");
    becomes("running");
    // An operator kills only the task.
    let job = cluster.job(&["show", "1.0", "-o", "json"]).json();
    let task = job["task_id"].as_str().unwrap();
    allot(&["--master", &cluster.master, "task", "kill", task]).ok();
    eventually("the next run", || {
        let job = cluster.job(&["show", "1.0", "-o", "json"]).json();
        (job["state"] == "running" && job["starts"] == 3).then_some(())
    });
}

fn mode(path: &str) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o777
}

/// Transfers all kinds of inputs, and checks the job's outputs.
fn assert_files_are_transferred(cluster: &BatchTestCluster) {
    let write = |name: &str, text: &str, mode: u32| {
        let path = cluster.path(name);
        fs::create_dir_all(Path::new(&path).parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
    };
    write("data.csv", "1\n", 0o644);
    write("same.csv", "same\n", 0o644);
    write("helper", "#!/bin/sh\necho helped\n", 0o755);
    write("tree/below/leaf", "leaf\n", 0o600);
    write("flat/top", "top\n", 0o644);
    // The script has no execute bit; HTCondor also starts such scripts.
    let script = "#!/bin/sh -e\n./helper\necho 2 >> data.csv\ncat tree/below/leaf top same.csv\n\
                  test -s \"$_CONDOR_JOB_AD\"\ngrep -q 'Machine = ' \"$_CONDOR_MACHINE_AD\"\n\
                  echo $MKL_NUM_THREADS\n\
                  mkdir -p results/deep left\necho r > results/deep/r\nchmod 750 results/deep/r\n\
                  echo secret > secret\nchmod 600 secret\necho tool > tool\nchmod 755 tool\n";
    write("job.sh", script, 0o644);
    let submit = |more: &str| {
        let file = format!(
            "executable = job.sh\ntransfer_input_files = data.csv, same.csv, helper, tree, flat/\n\
             output = o\nerror = e\nrequest_memory = 16\nrequest_cpus = 2\n{more}queue\n"
        );
        cluster.submit(&file).ok();
    };
    let read = |name: &str| fs::read_to_string(cluster.path(name)).unwrap();
    submit("");
    let waited = cluster.job(&["wait", "1"]);
    assert_eq!(waited.code, 0, "{}{}", waited.stdout, read("e"));
    assert_eq!(read("o"), "helped\nleaf\ntop\nsame\n2\n");
    assert_eq!(read("data.csv"), "1\n2\n", "the job changed it");
    assert_eq!(
        (mode(&cluster.path("secret")), mode(&cluster.path("tool"))),
        (0o600, 0o755)
    );
    let is_there = |name: &str| Path::new(&cluster.path(name)).exists();
    for stays in [
        "results",
        "left",
        "top",
        "tree/below/.job.ad",
        ".job.ad",
        "condor_exec.exe",
    ] {
        assert!(!is_there(stays), "{stays}");
    }

    submit("transfer_output_files = results, results/deep/, tool\n");
    cluster.job(&["wait", "2"]).ok();
    assert_eq!(
        (read("results/deep/r"), read("r")),
        ("r\n".into(), "r\n".into())
    );
    assert_eq!(mode(&cluster.path("results/deep/r")), 0o750);
    assert_eq!(read("data.csv"), "1\n2\n", "nobody named it");
    assert!(!is_there("left"));
}

#[test]
fn files_are_transferred_with_permissions_on_this_machine() {
    assert_files_are_transferred(&BatchTestCluster::start());
}

#[test]
fn files_are_transferred_with_permissions_on_another_machine() {
    // An address that is not recognized as local.
    let flags = [
        "--tasks-end-with-agent",
        "--hostname=there",
        "--advertise=2130706433",
    ];
    assert_files_are_transferred(&BatchTestCluster::with_agent(&flags));
}

#[test]
fn output_is_fetched_from_an_agent_that_changed_its_address() {
    let mut cluster = BatchTestCluster::with_agent(&[]);
    cluster
        .submit(
            "executable = /bin/sh\ntransfer_executable = false\n\
             arguments = \"-c 'while ! test -e go; do sleep 0.05; done; echo done'\"\n\
             output = o\nrequest_memory = 16\nshould_transfer_files = YES\nqueue\n",
        )
        .ok();
    eventually("it runs", || {
        (state(&cluster, "1.0") == "running").then_some(())
    });
    let sandbox = eventually("its sandbox is there", || {
        let mut open = vec![cluster.directory.path().join("agent")];
        while let Some(directory) = open.pop() {
            if directory.join(".allot.stdout").exists() {
                return Some(directory);
            }
            let entries = fs::read_dir(directory).into_iter().flatten().flatten();
            let directories =
                entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
            open.extend(directories.map(|entry| entry.path()));
        }
        None
    });
    cluster.agent.take().unwrap().kill_9();
    fs::write(sandbox.join("go"), "").unwrap();
    cluster.start_agent(&[]);
    cluster.job(&["wait", "1"]).ok();
    assert_eq!(fs::read_to_string(cluster.path("o")).unwrap(), "done\n");
    let job = cluster.job(&["show", "1.0", "-o", "json"]).json();
    assert_eq!(job["starts"], 1, "it ran once");
    assert_eq!(cluster.job(&["logs", "1.0"]).ok(), "done\n");
}

#[test]
fn waiting_for_only_held_jobs_is_reported_and_they_can_be_edited() {
    let cluster = BatchTestCluster::start();
    cluster
        .submit("executable = /bin/true\nrequest_memory = 1 TB\nhold = true\nqueue 2\n")
        .ok();
    let mut wait = ComponentProcess::start(&["--batch", &cluster.batch, "job", "wait", "1"]);
    eventually("it is told", || {
        let told = wait.stderr();
        (told.contains("only held jobs remain (2") && told.contains("allot job release 1"))
            .then_some(())
    });
    let edited = cluster
        .job(&["edit", "1", "request_memory=16m", "RequestCpus=0.5"])
        .ok();
    assert_eq!(edited, "2 job(s) changed\n");
    cluster.job(&["release", "1"]).ok();
    assert_eq!(wait.wait(), 0);
    let refused = cluster.job(&["edit", "1", "executable=/bin/false"]);
    assert_eq!(refused.code, 2, "{refused:?}");
}

#[test]
fn a_job_waits_for_a_machine_that_meets_its_requirements_and_why_names_the_condition() {
    let (data, work) = (temp_dir(), temp_dir());
    let mut local = ComponentProcess::start(&["local", "--port=0", "--data", text(data.path())]);
    let master = local.ready("master");
    local.ready("batch");
    let ask = |args: &[&str]| {
        let mut command = command(args);
        command.env("ALLOT_MASTER", &master);
        finish(command.current_dir(work.path()))
    };
    let submit = "executable = /bin/echo\narguments = here\noutput = out\n\
                  requirements = OpSys == \"linux\" && (Memory > 1000 * 1000 * 1000)\nqueue\n";
    std::fs::write(work.path().join("job.sub"), submit).unwrap();
    ask(&["job", "submit", "job.sub"]).ok();
    let why = eventually("it says why", || {
        let why = ask(&["why", "1.0"]).stdout;
        why.contains("requirements").then_some(why)
    });
    for part in [
        "none of 1 agents",
        "`Memory > 1000 * 1000 * 1000` matches 0 of 1",
    ] {
        assert!(why.contains(part), "{why}");
    }
    let wrong = ask(&["job", "edit", "1.0", "requirements=Memory >"]);
    assert!(
        wrong.stderr.contains("not a valid ClassAd expression"),
        "{wrong:?}"
    );
    ask(&["job", "edit", "1.0", "requirements=Memory > 1"]).ok();
    ask(&["job", "wait", "1"]).ok();
    let out = std::fs::read_to_string(work.path().join("out")).unwrap();
    assert_eq!(out, "here\n");
    assert_eq!(local.terminate(), 0);
}
