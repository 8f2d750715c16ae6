//! Arrays and dependencies in the queue's core, across restarts.

use allotment_batch::internal::core::{JobAction, QueueInput};
use allotment_batch::internal::job_options;
use allotment_batch::internal::job_options::array::ArrayRequest;
use allotment_framework_sdk::Task;
use allotment_proto::internal::allot::{FileTransfer, JobSpec};

use crate::common::{ClusterQueue, cluster, settings, spec};

const ROOM: &str = "cpus:64; mem:64000; disk:64000";

fn after(dependencies: &str) -> JobSpec {
    let mut job = spec();
    job.set_file_transfer(FileTransfer::No);
    if !dependencies.is_empty() {
        job_options::of_mut(&mut job).dependencies = Some(dependencies.to_owned());
    }
    job
}

fn submit_array(queue: &mut ClusterQueue, template: JobSpec, indices: &str) {
    let mut request = cluster(template, 1);
    let array: ArrayRequest = indices.parse().unwrap();
    job_options::array::apply(&array, &mut request.clusters[0]);
    queue.step(QueueInput::Submit { ticket: 0, request });
}

/// Offers room for everything, and checks which jobs start.
#[track_caller]
fn starts(queue: &mut ClusterQueue, expected: &[(u32, u32)]) -> Vec<Task> {
    let tasks = queue.offer(ROOM);
    assert_eq!(tasks.len(), expected.len(), "{tasks:?}");
    for (cluster, proc) in expected {
        assert_eq!(queue.state(*cluster, *proc), "running", "{cluster}.{proc}");
    }
    tasks
}

#[test]
fn a_sparse_array_keeps_its_indices_and_its_limit_across_a_restart() {
    let (mut queue, directory) = (ClusterQueue::start(), tempfile::tempdir().unwrap());
    submit_array(&mut queue, after(""), "3-9:3,500%2");
    let tasks = starts(&mut queue, &[(1, 3), (1, 6)]);
    queue.exit(&tasks[0].id, 0);
    queue.restart(directory.path(), settings());
    starts(&mut queue, &[(1, 9)]);
    assert_eq!([queue.state(1, 4), queue.state(1, 500)], ["gone", "idle"]);
}

#[test]
fn a_failure_decides_dependencies_after_a_restart() {
    let (mut queue, directory) = (ClusterQueue::start(), tempfile::tempdir().unwrap());
    queue.submit(after(""), 2);
    for dependency in ["afterok:1", "afternotok:1", "afterany:1"] {
        queue.submit(after(dependency), 1);
    }
    let mut removable = after("afterok:1");
    job_options::of_mut(&mut removable).remove_if_unsatisfiable = Some(true);
    queue.submit(removable, 1);
    let tasks = starts(&mut queue, &[(1, 0), (1, 1)]);
    queue.exit(&tasks[0].id, 1);
    queue.restart(directory.path(), settings());
    starts(&mut queue, &[]);
    queue.exit(&tasks[1].id, 0);
    starts(&mut queue, &[(3, 0), (4, 0)]);
    assert_eq!([queue.state(2, 0), queue.state(5, 0)], ["idle", "gone"]);
}

#[test]
fn corresponding_jobs_start_one_by_one() {
    let mut queue = ClusterQueue::start();
    submit_array(&mut queue, after(""), "1-3");
    submit_array(&mut queue, after("aftercorr:1"), "1-3");
    let tasks = starts(&mut queue, &[(1, 1), (1, 2), (1, 3)]);
    queue.exit(&tasks[1].id, 0).exit(&tasks[0].id, 1);
    starts(&mut queue, &[(2, 2)]);
}

#[test]
fn a_removed_job_has_ended_without_success() {
    let mut queue = ClusterQueue::start();
    queue.submit(after(""), 1).submit(after("afterok:1"), 1);
    queue.submit(after("afterok:2?afterany:1"), 1);
    queue.act(JobAction::Remove, &[1]);
    starts(&mut queue, &[(3, 0)]);
}
