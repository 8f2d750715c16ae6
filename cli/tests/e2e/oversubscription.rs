//! Oversubscription with real processes and cgroups.

use std::fs::File;
use std::time::Duration;

use allotment_framework_sdk::api::TaskState;
use allotment_framework_sdk::{Capability, Task};
use allotment_proto::mesos::task_status::Reason;
use allotment_types::{Fixed, Resources};

use crate::common::{
    ComponentProcess, E2eCluster, allot, eventually, require_root, temp_dir, text,
};
use crate::framework::{BlockingTestFramework, task};

/// An agent whose tasks outlive it, until this is dropped.
struct OversubscribedAgent(ComponentProcess);

impl OversubscribedAgent {
    fn spawn(cluster: &E2eCluster, evict_after: &str) -> ComponentProcess {
        let work_dir = cluster.directory.path().join("agent");
        let mut process = ComponentProcess::start(&[
            "agent",
            "--port=0",
            "--master",
            &cluster.url,
            "--work-dir",
            text(&work_dir),
            "--resources=cpus:1;mem:256;disk:0;ports:[]",
            "--oversubscribe",
            "--evict-starved-after",
            evict_after,
        ]);
        process.ready("agent");
        process
    }

    fn restart(&mut self, cluster: &E2eCluster, evict_after: &str) {
        self.0.signal("KILL");
        self.0.wait();
        self.0 = Self::spawn(cluster, evict_after);
    }
}

impl Drop for OversubscribedAgent {
    fn drop(&mut self) {
        self.0.signal("USR1");
        self.0.wait();
    }
}

/// Declines offers until one fits, and waits for the task to run.
fn launch(framework: &mut BlockingTestFramework, task: &Task) {
    // Without a filter, memory and revocable cores could keep arriving in separate offers.
    let refuse_for = Duration::from_secs(5);
    let offer = eventually("an offer fits", || {
        let offer = framework.offer();
        if offer.resources.contains(&task.resources) {
            return Some(offer);
        }
        framework.accept(&offer, Vec::new(), refuse_for);
        None
    });
    framework.accept(&offer, vec![task.clone()], refuse_for);
    framework.update(task.id.as_str(), TaskState::TaskRunning);
}

#[test]
#[ignore = "needs root"]
fn a_revocable_task_survives_restarts_and_is_evicted_when_the_owner_needs_its_core() {
    require_root();
    let mut cluster = E2eCluster::start(&[]);
    // Other tests can starve the revocable task while it starts.
    let mut agent = OversubscribedAgent(OversubscribedAgent::spawn(&cluster, "1h"));
    let mut framework = BlockingTestFramework::subscribe_with(&cluster.url, "test", |config| {
        config.capabilities.insert(Capability::Revocable);
    });
    // Both tasks block on a pipe, and then compete for one core.
    let trigger = cluster.directory.path().join("trigger");
    nix::unistd::mkfifo(&trigger, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let script = format!(
        ": > {0}.$MESOS_TASK_ID; : < {0}; exec taskset -c {1} sh -c 'while :; do :; done'",
        text(&trigger),
        nix::sched::sched_getcpu().unwrap()
    );
    launch(&mut framework, &task("owner", "cpus:1;mem:32", &script));
    // At ordinary priority it would get a third of the core, and would not count as starved.
    let mut guest = task("guest", "mem:32", &script);
    let half = Fixed::from_thousandths(500);
    guest.resources.add(&Resources::from_revocable_cpus(half));
    launch(&mut framework, &guest);
    eventually("the revocable task blocks", || {
        trigger.with_extension("guest").exists().then_some(())
    });

    cluster.master.take().unwrap().kill_9();
    agent.restart(&cluster, "3s");
    cluster.start_master();
    let running = || {
        let tasks = cluster.list("task").into_iter();
        let running = tasks.filter(|task| task["state"] == "TASK_RUNNING");
        running.map(|task| task["id"].clone()).collect::<Vec<_>>()
    };
    eventually("both tasks are recovered", || {
        (running().len() == 2).then_some(())
    });
    let offered = eventually("the rest is offered again", || {
        Some(framework.offer().resources.revocable_cpus()).filter(|cpus| !cpus.is_zero())
    });
    assert!(offered <= half, "{offered}");

    let _open = File::options()
        .read(true)
        .write(true)
        .open(trigger)
        .unwrap();
    let update = framework.update("guest", TaskState::TaskKilled);
    assert_eq!(update.reason, Some(Reason::ContainerPreempted));
    assert_eq!(running(), ["owner"]);
}

#[test]
fn unusable_oversubscription_flags_are_rejected_with_the_fix() {
    let work_dir = temp_dir();
    let cluster = E2eCluster::start(&[]);
    for (flags, expected) in [
        (
            ["--oversubscribe", "--isolation=none"],
            "requires the cgroups/cpu isolator",
        ),
        (
            ["--oversubscribe", "--evict-starved-after=0s"],
            "such as 30s",
        ),
        (
            ["--isolation=none", "--evict-starved-after=5s"],
            "--oversubscribe",
        ),
    ] {
        let agent = [
            "agent",
            "--port=0",
            "--master",
            &cluster.url,
            "--work-dir",
            text(work_dir.path()),
        ];
        let ended = allot(&[&agent[..], &flags].concat());
        assert_ne!(ended.code, 0, "{flags:?}");
        assert!(ended.stderr.contains(expected), "{}", ended.stderr);
    }
}
