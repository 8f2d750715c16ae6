//! A replica continues with everything that the lost leader acknowledged.

use allotment_benches::local_machines::LocalMachines;

use super::{
    BATCH, SUBMIT, cluster_number, health, lose, queued, start_group, submit_one, wait_for_leader,
    wait_until_logged,
};
use crate::common::{ComponentProcess, eventually, text};
use crate::site::NamedProcessCluster;

#[test]
fn running_jobs_finish_once_when_the_queues_leader_is_lost_with_its_disk() {
    let mut site = NamedProcessCluster::start(false);
    site.add("agent-a");
    start_group(&mut site, &BATCH);
    let first = cluster_number(&site.submit("running", 3).ok());
    site.wait_for(3, "task", "TASK_RUNNING");

    lose(&mut site, "batch-a");
    wait_for_leader(&site, &BATCH[1..]);
    site.finish_jobs("running", 3);
    assert_eq!(cluster_number(&site.submit("later", 1).ok()), first + 1);

    // An empty replica at the old address replaces the lost member.
    site.run("batch-a", &["--replica"]);
    let leader = wait_for_leader(&site, &BATCH);
    assert_eq!(health(&site, leader).unwrap().n_members(), 3);
    site.finish_jobs("later", 1);
    let history = eventually("every job is recorded", || {
        Some(site.rows(&["job", "history"])).filter(|jobs| jobs.len() == 4)
    });
    assert!(history.iter().all(|job| job["starts"] == 1), "{history:?}");
}

#[test]
#[ignore = "needs python3"]
fn code_and_events_survive_the_loss_of_the_leader_of_functions() {
    let names = ["functions-a", "functions-b", "functions-c"];
    let mut site = NamedProcessCluster::start(false);
    start_group(&mut site, &names);
    let code = "def handler(event, context): print('handled', event, 'of 3')";
    std::fs::write(site.path("hello.py"), code).unwrap();
    let deploy = "function deploy hello.py --timeout=60s --max-workers=1";
    site.allot(&deploy.split(' ').collect::<Vec<_>>()).ok();
    for event in ["1", "2", "3"] {
        site.allot(&["function", "invoke", "hello", event, "--async"])
            .ok();
    }

    // No agent has had the code, and no event has run.
    lose(&mut site, names[0]);
    wait_for_leader(&site, &names[1..]);
    site.add("agent-a");
    for event in 1..=3 {
        wait_until_logged(&site, "hello", &format!("handled {event} of 3"));
    }
}

#[test]
fn the_next_pool_controller_stops_a_machine_that_the_lost_one_started() {
    let names = ["pools-a", "pools-b", "pools-c"];
    let mut site = NamedProcessCluster::start(false);
    let machines = LocalMachines::new(env!("CARGO_BIN_EXE_allot").as_ref()).unwrap();
    start_group(&mut site, &names);
    let [work, orphaned] = machines.pool_flags();
    let size = [crate::pools::ONE_CORE, "--min=1", "--max=1"];
    site.allot(&[&["pool", "add", "spare", &work, &orphaned], &size[..]].concat())
        .ok();
    site.wait_for(1, "node", "registered");
    let has_record = |name: &&str| {
        let mut find = std::process::Command::new("find");
        find.args([text(&site.path(name)), "-name", "process", "-size", "+0"]);
        !crate::common::finish(&mut find).stdout.is_empty()
    };
    eventually("every replica has the provider's record", || {
        names.iter().all(has_record).then_some(())
    });
    let agents = machines.agents();

    lose(&mut site, names[0]);
    wait_for_leader(&site, &names[1..]);
    let pool = eventually("the pool is listed", || site.rows(&["pool", "list"]).pop());
    assert_eq!(pool["requested"], 1, "{pool}");
    assert_eq!(machines.agents(), agents);
    // Only the provider's record names the agent's work directory.
    site.allot(&["pool", "rm", "spare"]).ok();
    eventually("nothing is left of the machine", || {
        machines.leftovers().is_empty().then_some(())
    });
}

#[test]
fn a_hung_leader_is_replaced_and_resumes_as_a_replica() {
    let mut site = NamedProcessCluster::start(false);
    start_group(&mut site, &BATCH);
    let mut accepted = vec![submit_one(&site)];

    site.process("batch-a").signal("STOP");
    let mut command = site.command(&SUBMIT);
    command.env("ALLOT_BATCH", site.address("batch-a"));
    let mut sent_to_the_hung_leader = ComponentProcess::start_command(command);
    let leader = wait_for_leader(&site, &BATCH[1..]);
    accepted.push(submit_one(&site));
    site.process("batch-a").signal("CONT");
    // It may be forwarded or rejected, but never get a number from the old state.
    if sent_to_the_hung_leader.wait() == 0 {
        accepted.push(cluster_number(&sent_to_the_hung_leader.line("cluster")));
    }
    assert_eq!(wait_for_leader(&site, &BATCH), leader);
    accepted.push(submit_one(&site));
    assert_eq!(queued(&site), accepted);

    // Its copy is complete again: it alone brings the queue to an empty replica.
    for name in &BATCH[1..] {
        lose(&mut site, name);
    }
    site.run("batch-b", &["--replica"]);
    assert_eq!(wait_for_leader(&site, &BATCH[..2]), "batch-a");
    assert_eq!(queued(&site), accepted);
}
