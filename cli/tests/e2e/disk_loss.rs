//! Lost or full disks under the batch queue, a leading master and an agent.
//!
//! The full-disk tests mount a small disk, which requires root.

use std::process::Command;

use crate::common::{eventually, finish, require_root};
use crate::full_disk::SmallTestDisk;
use crate::full_disk_start::{fill, free};
use crate::site::NamedProcessCluster;

fn tar(site: &NamedProcessCluster, args: &[&str]) {
    finish(Command::new("tar").args(args).current_dir(site.path(""))).ok();
}

#[test]
fn the_queue_is_restored_on_another_machine_while_its_jobs_run() {
    let mut site = NamedProcessCluster::start(true);
    site.add("agent-a");
    site.add("batch-old");
    site.submit("running", 2).ok();
    site.submit("finished", 1).ok();
    site.wait_for(3, "task", "TASK_RUNNING");
    assert_eq!(site.take("batch-old").terminate(), 0);
    // The package keeps the credentials elsewhere, so they are lost with the machine.
    tar(
        &site,
        &[
            "cpf",
            "batch.tar",
            "-C",
            "batch-old",
            "--exclude=credentials.pem",
            ".",
        ],
    );
    site.run("batch-old", &[]);
    site.finish_jobs("finished", 1);
    site.submit("later", 1).ok();
    site.wait_for(3, "task", "TASK_RUNNING");

    site.take("batch-old").kill_9();
    std::fs::remove_dir_all(site.path("batch-old")).unwrap();
    for file in ["finished.0.out", "finished.runs"] {
        std::fs::remove_file(site.path(file)).unwrap();
    }
    std::fs::create_dir(site.path("batch-new")).unwrap();
    tar(&site, &["xpf", "batch.tar", "-C", "batch-new"]);
    // The copy is older than the masters know.
    std::fs::write(site.path("batch-new/force-start"), "").unwrap();
    site.add("batch-new");

    // A job that finished after the backup runs again, and one submitted after it is killed.
    site.finish_jobs("finished", 1);
    site.wait_for(2, "task", "TASK_RUNNING");
    site.finish_jobs("running", 2);
    site.submit("next", 1).ok();
    site.finish_jobs("next", 1);
    assert_eq!(site.rows(&["framework", "list"]).len(), 1);
    assert!(!site.path("later.runs").exists());
}

#[test]
#[ignore = "needs root"]
fn a_queue_on_a_full_disk_exits_and_keeps_every_job_that_it_accepted() {
    require_root();
    let mut site = NamedProcessCluster::start(false);
    let data = site.path("batch");
    std::fs::create_dir(&data).unwrap();
    let _disk = SmallTestDisk::mount_mib(&data, 8);
    site.add("agent-a");
    site.add("batch");
    site.submit("running", 4).ok();
    site.wait_for(4, "task", "TASK_RUNNING");
    fill(&data);
    // The database has some preallocated space.
    let padding = "x".repeat(60_000);
    let held = format!("executable = /bin/true\narguments = {padding}\nhold = true\nqueue\n");
    std::fs::write(site.path("held.sub"), held).unwrap();
    let mut n_held = 0;
    while site.allot(&["job", "submit", "held.sub"]).code == 0 {
        n_held += 1;
        assert!(n_held < 200, "the disk never fills");
    }
    let mut queue = site.take("batch");
    assert_eq!(queue.wait(), 1);
    assert!(queue.stderr().contains("free space"), "{}", queue.stderr());

    free(&data);
    site.run("batch", &[]);
    site.finish_jobs("running", 4);
    eventually("only the accepted jobs are left", || {
        let jobs = site.allot(&["job", "list", "--output=json"]).json();
        (jobs.as_array()?.len() == n_held).then_some(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_master_on_a_full_disk_leaves_the_others_working_and_returns() {
    require_root();
    let mut site = NamedProcessCluster::start(false);
    // The first master moves to a small disk while it is alone, so that it still leads.
    assert_eq!(site.take("master-0").terminate(), 0);
    let data = site.path("master-0");
    tar(&site, &["cpf", "master.tar", "master-0"]);
    let _disk = SmallTestDisk::mount_mib(&data, 8);
    tar(&site, &["xpf", "master.tar"]);
    site.run("master-0", &[]);
    site.add_two_masters();
    site.add("agent-a");
    site.add("batch");
    site.submit("running", 2).ok();
    site.wait_for(2, "task", "TASK_RUNNING");

    fill(&data);
    let master = site.take("master-0");
    // The log has some preallocated space. Setting a weight is retried at the next leader.
    let role = vec!["r".repeat(60); 4].join("/");
    let mut weight = 1;
    while !master.stderr().contains("No space left on device") {
        weight += 1;
        site.allot(&["role", "weight", &role, &weight.to_string()])
            .ok();
        assert!(weight < 2000, "the disk never fills");
    }
    site.finish_jobs("running", 2);
    assert_ne!(site.allot(&["master", "check"]).code, 0);

    // The same process resumes.
    free(&data);
    eventually("the masters are healthy", || {
        (site.allot(&["master", "check"]).code == 0).then_some(())
    });
    let roles = site.rows(&["role", "list"]);
    assert!(
        weight == 1
            || roles
                .iter()
                .any(|r| r["name"] == *role && r["weight"] == f64::from(weight))
    );
}

#[test]
#[ignore = "needs root"]
fn an_agent_with_a_full_disk_gets_no_tasks_until_it_has_room() {
    require_root();
    let mut site = NamedProcessCluster::start(false);
    let work = site.path("agent-a");
    std::fs::create_dir(&work).unwrap();
    let _disk = SmallTestDisk::mount(&work);
    site.add("agent-a");
    site.add("batch");
    site.wait_for(1, "node", "registered");
    fill(&work);
    eventually("the node list says why", || {
        let nodes = site.allot(&["node", "list"]).ok();
        (nodes.contains("disk-full") && nodes.contains("offers resume at")).then_some(())
    });
    assert!(
        site.allot(&["why", "agent-a"])
            .ok()
            .contains("excluded from offers: disk full")
    );
    let doctor = site.allot(&["doctor"]);
    assert!(
        doctor.code == 1 && doctor.stdout.contains("disk, agent agent-a: disk full"),
        "{doctor:?}"
    );
    site.submit("jobs", 2).ok();
    eventually("the queue hears why", || {
        site.allot(&["why", "framework", "batch"])
            .ok()
            .contains("out of disk space")
            .then_some(())
    });
    assert!(site.rows(&["task", "list"]).is_empty());
    free(&work);
    site.finish_jobs("jobs", 2);
}
