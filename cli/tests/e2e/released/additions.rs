//! The formats that release `9139f939` added, and the options that it stores inside other values, in
//! a secured cluster after a power failure. `cli/tests/fixtures/record-additions.sh` wrote it with
//! that release's binary, and describes each job.

use std::fs;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use nix::sched::{CloneFlags, unshare};
use serde_json::{Value, json};

use super::recorded::{ADMIN, Recorded, columns, isolate_mounts};
use crate::common::{curl, eventually, finish, free_port, require_root};

const RELEASE: &str = "9139f939";
/// Releasing this job lets the waiting ones start.
const GATE: &str = "7";
const TIMED_OUT: &str = "it reached its time limit; raise --time";

/// Starts the queue's replicas, whose mails go to the file `mail` and never leave the machine.
fn start_queue(cluster: &mut Recorded) {
    let sendmail = cluster.path("bin/sendmail");
    fs::create_dir(cluster.path("bin")).unwrap();
    fs::write(&sendmail, "#!/bin/sh\ncat >> mail\n").unwrap();
    fs::set_permissions(&sendmail, fs::Permissions::from_mode(0o755)).unwrap();
    cluster.replicas("batch", &[]);
}

/// Runs a command of Slurm or HTCondor, whose words contain no spaces.
#[track_caller]
fn tool(cluster: &Recorded, line: &str) -> String {
    let words: Vec<_> = line.split(' ').collect();
    let mut command = cluster.command(&words[1..]);
    finish(command.arg0(words[0]).env("ALLOT_CREDENTIALS", ADMIN)).ok()
}

/// Waits until the job is in the history.
#[track_caller]
fn finished(cluster: &Recorded, job: &str) -> Value {
    eventually(&format!("job {job} finishes"), || {
        cluster.ask(&["job", "history", job]).get(0).cloned()
    })
}

#[track_caller]
fn wait_for_mail(cluster: &Recorded, recipient: &str) {
    eventually(&format!("{recipient} gets a mail"), || {
        let mail = fs::read_to_string(cluster.path("mail")).ok()?;
        mail.contains(&format!("To: {recipient}\n")).then_some(())
    });
}

/// Inverts the byte in the middle and keeps the file's time, as a sick disk would. Returns the old contents.
fn damage(path: &Path) -> Vec<u8> {
    let intact = fs::read(path).unwrap();
    let file = fs::File::options().write(true).open(path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    let middle = intact.len() / 2;
    file.write_all_at(&[!intact[middle]], middle as u64)
        .unwrap();
    file.set_modified(modified).unwrap();
    intact
}

#[test]
fn the_finished_jobs_of_9139f939_keep_their_options() {
    let mut cluster = Recorded::with_agent(RELEASE);
    start_queue(&mut cluster);

    assert_eq!(
        tool(
            &cluster,
            "sacct -X -n -P -j 2,4,5 -o JobID,State,ExitCode,Timelimit,Comment"
        ),
        "2_4|COMPLETED|0:0|01:00:00|\n\
         2_6|COMPLETED|0:0|01:00:00|\n\
         2_8|COMPLETED|0:0|01:00:00|\n\
         4|TIMEOUT|0:0|00:00:01|\n\
         5|FAILED|5:0|00:20:00|recorded\n"
    );
    assert_eq!(
        tool(
            &cluster,
            "condor_history 2.6 -af ArrayIndices ArrayThrottle Dependencies TimeLimit"
        ),
        "4-8:2 1 afterany:1 3600\n"
    );
    assert_eq!(
        tool(
            &cluster,
            "condor_history 6 -af RemoveIfUnsatisfiable ContainerWorkdir"
        ),
        "true /recorded/workdir\n"
    );
    let unsatisfiable = finished(&cluster, "3");
    assert_eq!(
        unsatisfiable["reason"],
        "it depends on job 1, which has not succeeded"
    );

    // The script runs again from its description in the history.
    tool(&cluster, "scontrol requeue 5");
    wait_for_mail(&cluster, "done@example.org");
}

#[test]
fn the_waiting_jobs_of_9139f939_follow_their_options() {
    let mut cluster = Recorded::with_agent(RELEASE);
    start_queue(&mut cluster);
    assert_eq!(
        tool(&cluster, "squeue -h -j 8,10,11 -o %i|%l|%E|%k"),
        "8_[3,6,9%1]|2:00:00|afterok:7(unfulfilled)|(null)\n\
         10|0:01|afterok:7(unfulfilled)|(null)\n\
         11|30:00|afterok:7(unfulfilled)|recorded\n"
    );
    assert_eq!(
        tool(&cluster, "squeue -h -j 13_6,13_7 -o %i|%l"),
        "13_6|UNLIMITED\n13_7|1:00\n"
    );
    assert_eq!(
        tool(&cluster, "condor_q 12 -af ContainerWorkdir"),
        "/recorded/workdir\n"
    );

    cluster.by(ADMIN, &["job", "release", GATE]).ok();
    for index in [3, 6, 9] {
        cluster.wait_for_text(
            &["job", "logs", &format!("8.{index}")],
            &format!("index {index}"),
        );
    }
    assert_eq!(finished(&cluster, "9")["state"], "removed");
    let edited = finished(&cluster, "10");
    assert_eq!(
        [&edited["reason"], &edited["memory_mib"]],
        [&json!(TIMED_OUT), &json!(48)]
    );
    // The script exits with 10 plus the number of its nodes.
    assert_eq!(finished(&cluster, "11")["exit_code"], 11);
    wait_for_mail(&cluster, "waiting@example.org");
}

#[test]
#[ignore = "needs root"]
fn the_node_range_of_9139f939_takes_a_second_agent() {
    require_root();
    let mut cluster = Recorded::start(RELEASE, &[]);
    // The nodes of a job listen on ports of their agents, and the recorded agents have the same ones.
    for name in ["first", "second"] {
        let token = cluster.by(ADMIN, &["token", "add", "agent"]).ok();
        let port = free_port();
        let resources = format!("--resources=cpus:4;mem:2048;disk:4096;ports:[{port}-{port}]");
        let own = [
            "--join",
            token.trim(),
            "--hostname",
            name,
            "--work-dir",
            name,
        ];
        let plain = [
            "--isolation=none",
            "--no-switch-user",
            "--tasks-end-with-agent",
        ];
        cluster.component(&[&["agent", "--port=0", &resources][..], &own, &plain].concat());
        cluster.wait_for_text(&["node", "show", name], "registered");
    }
    start_queue(&mut cluster);
    cluster
        .by(ADMIN, &["job", "rm", "8", "10", "12", "15"])
        .ok();

    cluster.by(ADMIN, &["job", "release", GATE]).ok();
    assert_eq!(finished(&cluster, "11")["exit_code"], 12);
}

#[test]
fn the_schedules_of_9139f939_submit_jobs_with_their_options() {
    let mut cluster = Recorded::with_agent(RELEASE);
    start_queue(&mut cluster);

    for name in ["yearly", "yearly-image"] {
        cluster.by(ADMIN, &["job", "schedule", "run", name]).ok();
    }
    assert_eq!(finished(&cluster, "16")["reason"], TIMED_OUT);
    // The agent runs no images, so this job stays in the queue.
    assert_eq!(
        tool(&cluster, "condor_q 17 -af ContainerWorkdir"),
        "/recorded/workdir\n"
    );
}

#[test]
#[ignore = "needs root"]
fn the_project_of_9139f939_runs_and_its_results_are_fetched() {
    isolate_mounts();
    // With its cache, the agent would not ask the queue for the files.
    let mut cluster = Recorded::start(RELEASE, &["--exclude=project-cache"]);
    cluster.start_plain_agent();
    // The project was there.
    finish(Command::new("mount").args(["-t", "tmpfs", "laptop", "/var/spool"])).ok();
    start_queue(&mut cluster);

    cluster
        .by(ADMIN, &["job", "fetch", "14", "--any-host"])
        .ok();
    let result = fs::read_to_string("/var/spool/result.txt").unwrap();
    assert_eq!(result, "RECORDED INPUT\n");

    cluster.by(ADMIN, &["job", "release", GATE]).ok();
    cluster.wait_for_text(&["job", "logs", "15"], "RECORDED INPUT");
}

#[test]
fn the_spare_copies_of_9139f939_repair_damage() {
    let mut cluster = Recorded::unpack(RELEASE, &[]);
    let identity: Value = serde_json::from_str(&cluster.read("plain/meta/agent.json")).unwrap();
    let secret = damage(&cluster.path("master/secret"));
    damage(&cluster.path("plain/meta/agent.json"));
    damage(&cluster.path("services.pem"));

    cluster.start_master();
    assert_eq!(fs::read(cluster.path("master/secret")).unwrap(), secret);
    // The spare copy of the credentials names the recorded master.
    let master = format!("--master={}", cluster.master);
    cluster.framework("services", &[&master]);
    cluster.start_plain_agent();
    let id = identity["agent_id"].as_str().unwrap();
    eventually("the agent registers under its old id", || {
        (cluster.row("node", "id", id)["state"] == "registered").then_some(())
    });
}

#[test]
fn the_checksums_of_9139f939_reveal_a_lost_pack() {
    // Without the checksums, the replicas would agree and miss nothing.
    let mut cluster = Recorded::start(RELEASE, &["--exclude=*/packs/*"]);
    for data in ["--data=batch-a", "--data=batch-b"] {
        let flags = ["--port=0", "--leader-lease=3s", "--credentials=batch.pem"];
        cluster.component(&[&["batch", data][..], &flags].concat());
    }
    cluster.wait_for_text(&["status"], "a file is missing or has a wrong checksum");
}

#[test]
fn the_usage_limits_of_9139f939_apply() {
    let mut cluster = Recorded::start(RELEASE, &[]);
    start_queue(&mut cluster);

    let limits = cluster.ask(&["job", "limit", "show"]);
    assert_eq!(
        columns(&limits, &["user", "cpus", "gpus"]),
        json!([["*", 3.0, null], ["alice", 64.0, 2.0]])
    );
    let too_long = cluster.by(ADMIN, &["job", "run", "--time=24h", "--", "/bin/true"]);
    assert!(
        too_long.code != 0 && too_long.stderr.contains("role batch (12h)"),
        "{too_long:?}"
    );
}

#[test]
fn the_kept_room_of_9139f939_waits_for_its_framework() {
    let mut cluster = Recorded::with_agent(RELEASE);
    start_queue(&mut cluster);

    // The agent has four cores, of which the delayed app keeps one for a minute.
    cluster.by(ADMIN, &["job", "limit", "rm", "*"]).ok();
    cluster
        .by(
            ADMIN,
            &["job", "run", "--cpus=3.5", "--mem=32", "--", "/bin/true"],
        )
        .ok();
    cluster.wait_for_text(&["why", "16.0"], "reserved for work of services");
}

#[test]
fn the_app_of_9139f939_stays_with_its_data() {
    let mut cluster = Recorded::with_agent(RELEASE);
    cluster.framework("services", &[]);

    cluster.ask(&["app", "scale", "/database", "1"]);
    cluster.wait_for_text(&["why", "/database"], "its data is on storage");
    assert_eq!(
        cluster.ask(&["why", "/database"])["dataHosts"],
        json!(["storage"])
    );
}

#[test]
#[ignore = "needs root, iproute2, python3 and curl"]
fn the_route_of_9139f939_keeps_its_timeout() {
    // The ingress and the app have fixed ports.
    require_root();
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    finish(Command::new("ip").args(["link", "set", "lo", "up"])).ok();
    let mut cluster = Recorded::with_clock_in_tasks(RELEASE);
    cluster.framework("services", &[]);
    cluster.ask(&[
        "ingress",
        "enable",
        "--agent=plain",
        "--https-port=0",
        "--ip=127.0.0.1",
    ]);

    // The app never responds, and without its own timeout the ingress would wait for a minute.
    eventually("the request times out", || {
        let request = [
            "--max-time",
            "20",
            "-HHost: mute.example",
            "http://127.0.0.1:8000/",
        ];
        (curl(&request).0 == 504).then_some(())
    });
}

fn start_gpu_agent(cluster: &mut Recorded) {
    cluster.component(&[
        "agent",
        "--port=0",
        "--resources=cpus:1;mem:1024;disk:1024;gpus:2",
        "--tasks-end-with-agent",
        "--hostname=gpu",
        "--work-dir=gpu",
        "--isolation=none",
        "--no-switch-user",
    ]);
    cluster.wait_for_text(&["node", "gpu", "list", "gpu"], "Xid 79");
}

#[test]
#[ignore = "needs root and python3"]
fn the_function_of_9139f939_gets_half_of_the_gpu_that_is_in_service() {
    let mut cluster = Recorded::with_clock_in_tasks(RELEASE);
    start_gpu_agent(&mut cluster);
    cluster.framework("functions", &["--data=functions", "--http-ports=none"]);

    // The handler returns its GPU's number and its share.
    cluster.wait_for_text(&["function", "invoke", "placed", "{}"], r#"["1", "0.5"]"#);
}

#[test]
#[ignore = "needs the tools of .ci/install.sh"]
fn the_python_checkpoint_of_9139f939_answers_its_call() {
    let files = Recorded::unpack(RELEASE, &[]);
    let script = "import socket, sys\n\
        from allotment import Executor\n\
        with Executor.local(1, mem='128m', project=False, checkpoint=sys.argv[1]) as pool: \
        print(pool.submit(socket.gethostname).result())";
    let mut python = Command::new(crate::functions::tools().join("python/bin/python"));
    python
        .args(["-B", "-c", script])
        .arg(files.path("checkpoint"))
        .env("ALLOT_PROGRAM", env!("CARGO_BIN_EXE_allot"))
        .env(
            "PYTHONPATH",
            concat!(env!("CARGO_MANIFEST_DIR"), "/../client/python/src"),
        )
        // The directory is part of a call's key.
        .current_dir("/");
    assert_eq!(finish(&mut python).ok(), "recorded\n");
}
