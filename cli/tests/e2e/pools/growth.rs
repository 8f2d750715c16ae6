//! Which work makes which pool grow, and when a pool shrinks.

use serde_json::json;

use super::{ONE_CORE, PoolsTestCluster, machines, text};
use crate::common::{ComponentProcess, eventually};

#[test]
fn jobs_and_parallel_jobs_grow_a_pool_up_to_its_maximum() {
    let site = PoolsTestCluster::start();
    site.pools.add("small", &[ONE_CORE, "--max=3"]);
    site.submit(&format!("{}; echo $(Process)", site.gate()), "queue 5");
    site.pools.running(3);
    site.why("1.4", "pool small is at its maximum of 3 agents");
    site.open_gate();
    site.allot(&["job", "wait", "1"]).ok();
    for job in 0..5 {
        assert_eq!(site.read(&format!("out.1.{job}")), format!("{job}\n"));
    }
    site.pools.return_to_zero();
    assert_eq!(site.pools.requested("small"), 3);

    let nodes =
        |n| format!("universe = parallel\noutput = node.$(Node)\nmachine_count = {n}\nqueue");
    site.submit("true", &nodes(4));
    site.why(
        "2.0",
        "cannot add room for all the tasks that start together",
    );
    site.submit("echo $_CONDOR_NPROCS", &nodes(2));
    site.allot(&["job", "wait", "3"]).ok();
    assert_eq!(site.read("node.0"), "2\n");
    site.pools.return_to_zero();
    assert_eq!(site.pools.requested("small"), 5);
}

/// hyperqueue 857.
#[test]
fn the_nodes_of_a_dag_start_no_machine_while_they_wait_for_their_parent() {
    let site = PoolsTestCluster::start();
    site.pools.add("small", &[ONE_CORE, "--max=5"]);
    let mut dag = "JOB first first.sub\n".to_owned();
    for (name, script) in [("first", site.gate()), ("next", "true".to_owned())] {
        let file = format!("executable = /bin/sh\narguments = \"-c '{script}'\"\nqueue\n");
        std::fs::write(site.path(&format!("{name}.sub")), file).unwrap();
    }
    for child in ["a", "b"] {
        dag += &format!("JOB {child} next.sub\nPARENT first CHILD {child}\n");
    }
    std::fs::write(site.path("work.dag"), dag).unwrap();
    let mut command = site.pools.command(&["job", "dag", "work.dag"]);
    command.current_dir(site.path(""));
    let mut runner = ComponentProcess::start_command(command);
    site.pools.running(1);
    site.why("pools/small", "no waiting task needs more");
    assert_eq!(site.pools.requested("small"), 1);
    site.open_gate();
    assert_eq!(runner.wait(), 0);
    site.pools.return_to_zero();
}

#[test]
fn allot_run_and_an_app_grow_a_pool() {
    let site = PoolsTestCluster::start();
    let mut services =
        ComponentProcess::start_command(site.pools.command(&["services", "--port=0"]));
    services.ready("services");
    site.pools.add("small", &[ONE_CORE, "--max=5"]);
    assert_eq!(site.allot(&["run", "--", "echo", "hello"]).ok(), "hello\n");
    site.pools.return_to_zero();

    let app = json!({"id": "/web", "cmd": "sleep 600", "cpus": 0.5, "mem": 32, "instances": 3});
    std::fs::write(site.path("app.json"), app.to_string()).unwrap();
    site.allot(&["app", "add", "app.json", "--wait"]).ok();
    site.pools.running(3);
    site.allot(&["app", "rm", "/web"]).ok();
    site.pools.return_to_zero();
    assert_eq!(site.pools.requested("small"), 1 + 2);
}

#[test]
fn an_agent_stays_until_a_slow_reader_has_all_the_output_of_allot_run() {
    const LEN: usize = 32 << 20;
    let site = PoolsTestCluster::start();
    site.pools.add("small", &[ONE_CORE, "--max=2"]);
    let done = site.path("done");
    let script = format!(
        "{}; head -c {LEN} /dev/zero; touch {}",
        site.gate(),
        text(&done)
    );
    let mut slow = site.pools.command(&["run", "--", "sh", "-c", &script]);
    let slow = slow.stdout(std::process::Stdio::piped()).spawn().unwrap();
    site.pools.running(1);
    // This task ends later, so its agent's removal shows that the idle time has passed.
    let later = format!("until [ -e {} ]; do sleep 0.1; done", text(&done));
    let mut later =
        ComponentProcess::start_command(site.pools.command(&["run", "--", "sh", "-c", &later]));
    site.pools.running(2);
    site.open_gate();
    assert_eq!(later.wait(), 0);
    let after = site.pools.until("small", |pool| machines(pool).len() < 2);
    assert_eq!(after["machines"][0]["state"], "running");
    let output = slow.wait_with_output().unwrap();
    assert_eq!((output.status.code(), output.stdout.len()), (Some(0), LEN));
    site.pools.return_to_zero();
}

#[test]
fn the_high_memory_pool_grows_only_for_work_that_needs_it() {
    let site = PoolsTestCluster::start();
    site.pools
        .add("large", &["--resources=cpus:1;mem:64g", "--max=2"]);
    site.pools.add("small", &[ONE_CORE, "--max=1"]);
    site.submit(&site.gate(), "queue 3");
    site.pools.running(1);
    site.why(
        "1.2",
        "pool large is kept for work that does not fit pool small",
    );
    assert_eq!(site.pools.requested("large"), 0);
    site.open_gate();
    site.allot(&["job", "wait", "1"]).ok();

    site.submit("true", "request_memory = 32G\nqueue");
    site.allot(&["job", "wait", "2"]).ok();
    site.pools.return_to_zero();
    assert_eq!(
        ["small", "large"].map(|it| site.pools.requested(it)),
        [1, 1]
    );
}

#[test]
fn work_that_fits_no_pool_starts_no_machine_and_is_explained() {
    let site = PoolsTestCluster::start();
    let pool = [
        ONE_CORE,
        "--max=5",
        "--lifetime=1h",
        "--attributes=Site:north",
    ];
    site.pools.add("small", &pool);
    let unfit = [
        ("request_cpus = 2", "has too small agents"),
        (
            "requirements = Site == \"south\"",
            "does not meet its constraints",
        ),
        ("+MaxRuntime = 7200", "has too short a lifetime"),
    ];
    site.submit("true", "hold = true\nqueue");
    for (line, _) in unfit {
        site.submit("true", &format!("{line}\nqueue"));
    }
    for (cluster, (_, decision)) in (2..).zip(unfit) {
        site.why(&format!("{cluster}.0"), &format!("pool small {decision}"));
        site.why("pools/small", decision);
    }
    assert_eq!(site.pools.requested("small"), 0);

    // The unfit jobs neither block a job that fits nor keep its agent.
    site.submit(
        "true",
        "requirements = Site == \"north\"\n+MaxRuntime = 600\nqueue",
    );
    site.allot(&["job", "wait", "5"]).ok();
    site.pools.return_to_zero();
    assert_eq!((site.pools.requested("small"), site.events("001")), (1, 1));
}

#[test]
fn an_agent_outlasts_its_idle_time_until_its_output_is_collected() {
    const LEN: u64 = 64 << 20;
    let site = PoolsTestCluster::start();
    site.pools.add("small", &[ONE_CORE, "--max=2"]);
    let (gate, done) = (site.gate(), site.path("done"));
    let script = format!(
        "{gate}; head -c {LEN} /dev/zero > big; touch {}",
        text(&done)
    );
    site.submit(&script, "request_disk = 128M\nqueue");
    site.pools.running(1);
    // This task ends with the job, so its agent's removal shows that the idle time has passed.
    let after_job = format!("until [ -e {} ]; do sleep 0.1; done", text(&done));
    let run = site.pools.command(&["run", "--", "sh", "-c", &after_job]);
    let mut run = ComponentProcess::start_command(run);
    site.pools.running(2);
    let before = site.pools.until("small", |pool| machines(pool).len() == 2);

    site.batch.signal("STOP");
    site.open_gate();
    assert_eq!(run.wait(), 0);
    let after = site.pools.until("small", |pool| machines(pool).len() < 2);
    assert_eq!(machines(&after), machines(&before)[..1]);
    assert_eq!(after["machines"][0]["state"], "running");
    site.batch.signal("CONT");

    site.allot(&["job", "wait", "1"]).ok();
    assert_eq!(site.path("big").metadata().unwrap().len(), LEN);
    assert_eq!(site.events("001"), 1);
    site.pools.return_to_zero();
}

#[test]
fn a_minimum_is_kept_and_removal_waits_for_tasks() {
    let site = PoolsTestCluster::start();
    site.pools.add("small", &[ONE_CORE, "--min=1", "--max=1"]);
    site.pools
        .until("small", |pool| pool["machines"][0]["state"] == "running");
    site.submit(&site.gate(), "queue");
    site.pools.running(1);
    let mut removal = ComponentProcess::start_command(site.pools.command(&["pool", "rm", "small"]));
    eventually("the command says what it waits for", || {
        removal.stderr().contains("waits for 1 task").then_some(())
    });
    site.open_gate();
    assert_eq!(removal.wait(), 0);
    site.allot(&["job", "wait", "1"]).ok();
    assert_eq!(site.pools.machines.leftovers(), [""; 0]);
    assert_eq!(site.allot(&["pool", "show", "small"]).code, 3);
}
