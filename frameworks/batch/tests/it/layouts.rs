//! Jobs whose nodes are sized when they start, on agents with 32, 48 and 64 cores.

use std::time::Duration;

use allotment_batch::internal::core::QueueInput;
use allotment_batch::internal::core::summary::SummaryFilter;
use allotment_batch::internal::job_options::nodes::{
    MemoryRequest, NodeAmounts, NodeMachine, NodeRequest, set_nodes,
};
use allotment_batch::internal::job_options::slurm::SlurmJob;
use allotment_proto::internal::allot::{FileTransfer, JobSpec};
use allotment_test_cluster::{Behavior, CompetingLoad, TestAgentSpec};

use crate::common::{ClusterQueue, settings, spec};

const SIZES: [u64; 3] = [32, 48, 64];

fn site() -> ClusterQueue {
    let mut queue = ClusterQueue::start();
    let cluster = &mut queue.core.cluster;
    cluster.resume_master_timers();
    cluster.set_behavior(Behavior::of_command);
    for cpus in SIZES {
        let resources = format!("cpus:{cpus};mem:8192;ports:[31000-31099]");
        cluster.add_agent(TestAgentSpec::new(&format!("n{cpus}"), &resources));
    }
    queue
}

/// A job as `sbatch` submits it.
fn job(change: impl FnOnce(&mut NodeRequest)) -> JobSpec {
    let (mut job, mut request) = (spec(), NodeRequest::default());
    (request.nodes, request.memory) = ((1, 1), MemoryRequest::PerNode(100));
    change(&mut request);
    job.set_file_transfer(FileTransfer::No);
    let options = allotment_batch::internal::job_options::of_mut(&mut job);
    options.slurm = Some(SlurmJob::default().into());
    options.node_sizing = Some(request.clone().into());
    let sizes = SIZES.map(|cpus| NodeAmounts::new(cpus, 8192, 0));
    set_nodes(
        &mut job,
        &request
            .lay_out(&sizes.map(|it| NodeMachine::new(it, it)))
            .unwrap(),
    );
    job
}

/// Lets time pass, and returns the hosts and cores of each running job.
fn running_after(queue: &mut ClusterQueue, seconds: u64) -> Vec<String> {
    queue.now = queue.core.cluster.now() + Duration::from_secs(seconds);
    queue.step(QueueInput::Tick);
    let (clusters, _) = queue.core.summarize(&SummaryFilter::default(), 0);
    let rows = clusters
        .iter()
        .flat_map(|it| &it.rows)
        .filter(|it| !it.hosts.is_empty());
    let mut all = Vec::from_iter(rows.map(|it| format!("{} {}", it.hosts.join("+"), it.cpus)));
    all.sort();
    all
}

#[test]
fn exclusive_jobs_take_agents_of_any_size_and_keep_them_across_a_restart() {
    let (mut queue, directory) = (site(), tempfile::tempdir().unwrap());
    queue.submit(job(|it| it.is_exclusive = true), 4);
    let expected = ["n32 32", "n48 48", "n64 64"];
    assert_eq!(running_after(&mut queue, 3), expected);
    queue.restart(directory.path(), settings());
    assert_eq!(running_after(&mut queue, 3), expected);
}

#[test]
fn a_larger_agent_is_not_taken_beyond_the_users_limit() {
    let mut queue = site();
    queue.core.cluster.set_user_limit("u", "cpus:70");
    queue.submit(job(|it| it.is_exclusive = true), 3);
    assert_eq!(running_after(&mut queue, 30), ["n32 32"]);
}

#[test]
fn room_for_unequal_nodes_is_reserved_on_a_full_cluster() {
    let mut queue = site();
    for seconds in [7, 11] {
        let load =
            CompetingLoad::new("*", "cpus:8;mem:1", 18).each_for(Duration::from_secs(seconds));
        queue.core.cluster.add_load(load);
        running_after(&mut queue, 2);
    }
    let wide = job(|it| (it.nodes, it.tasks) = ((1, 140), Some(140)));
    queue.submit(wide, 1);
    assert_eq!(running_after(&mut queue, 60), ["n32+n48+n64 140"]);
}

#[test]
fn a_job_moves_on_from_an_agent_whose_task_never_ends() {
    let mut queue = site();
    queue.core.cluster.deactivate("n48");
    queue.core.cluster.deactivate("n64");
    queue
        .core
        .cluster
        .add_load(CompetingLoad::new("*", "cpus:1;mem:1", 1));
    running_after(&mut queue, 2);
    queue.core.cluster.activate("n48");
    let load = CompetingLoad::new("*", "cpus:8;mem:1", 20).each_for(Duration::from_secs(47));
    queue.core.cluster.add_load(load);
    running_after(&mut queue, 2);
    queue.submit(job(|it| it.is_exclusive = true), 1);
    assert_eq!(running_after(&mut queue, 800), ["n48 48"]);
}
