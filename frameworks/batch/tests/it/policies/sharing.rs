//! Initial directory or sandbox, and what an eviction means for each.

use allotment_batch::internal::core::sharing::FileSharing;
use allotment_batch::internal::core::{JobAction, QueueInput, QueueSettings};
use allotment_framework_sdk::api::TaskState;
use allotment_framework_sdk::{Call, Update};
use allotment_types::TaskId;

use super::submitted;
use crate::common::{
    ClusterQueue, QueueDriver, TestQueue, exited, files, key, settings, submit_directory, update,
};

const ROOM: &str = "cpus:1; mem:128";

fn sharing(domain: Option<&str>, runs_as_queue: bool) -> QueueSettings {
    let domain = domain.map(str::to_owned);
    QueueSettings {
        sharing: FileSharing {
            domain,
            runs_as_queue,
        },
        ..settings()
    }
}

fn started(lines: &str) -> (TestQueue, TaskId) {
    let mut queue = TestQueue::with(sharing(None, true), Default::default());
    submitted(&mut queue, &format!("log = l\noutput = o\n{lines}\nqueue"));
    let task = queue.offer(ROOM).remove(0).id;
    queue.update(update(&task, TaskState::TaskRunning));
    (queue, task)
}

fn started_in_cluster() -> (ClusterQueue, TaskId) {
    let mut queue = ClusterQueue::start_with(sharing(None, true));
    submitted(&mut queue, "log = l\noutput = o\nqueue");
    let task = queue.offer(ROOM).remove(0).id;
    queue.run(&task);
    (queue, task)
}

fn is_killed(queue: &mut TestQueue<impl QueueDriver>) -> bool {
    let calls = queue.calls();
    calls.iter().any(|call| matches!(call, Call::Kill { .. }))
}

#[test]
fn a_job_starts_in_its_initial_directory_where_files_are_shared() {
    const LIST: &str = "transfer_output_files = r";
    // The queue's domain, the agent's host and domain, whether jobs run as the queue's user.
    for (own, host, other, runs_as_queue, lines, expected) in [
        (None, "here", None, true, "", true),
        (None, "here", None, true, LIST, false),
        (
            None,
            "here",
            None,
            true,
            "should_transfer_files = YES",
            false,
        ),
        (None, "here", None, false, "", false),
        (None, "far", None, true, "", false),
        (None, "far", Some("site"), true, "", false),
        (None, "far", None, true, "should_transfer_files = NO", true),
        (Some("site"), "far", Some("Site"), true, LIST, true),
        (Some("site"), "here", Some("other"), true, "", false),
        (Some("site"), "here", None, true, LIST, false),
    ] {
        let mut queue = ClusterQueue::start_with(sharing(own, runs_as_queue));
        submitted(&mut queue, &format!("output = o\n{lines}\nqueue"));
        let task = queue
            .offer_with(ROOM, |agent| match (agent.registering_as(host), other) {
                (agent, Some(name)) => agent.attributes(&format!("FileSystemDomain:{name}")),
                (agent, None) => agent,
            })
            .remove(0);
        let case = format!("{own:?} {host} {other:?} {runs_as_queue} {lines}");
        let is_in_place = task.env["_CONDOR_JOB_IWD"] == submit_directory();
        assert_eq!(is_in_place, expected, "{case}");
        queue.exit(&task.id, 0);
        assert_eq!(queue.transfers().is_empty(), expected, "{case}");
    }
}

#[test]
fn a_job_of_an_earlier_client_keeps_its_sandbox() {
    let mut queue = ClusterQueue::start_with(sharing(None, true));
    let task = queue.submit(crate::common::spec(), 1).offer(ROOM).remove(0);
    assert_eq!(task.env["_CONDOR_JOB_IWD"], "${MESOS_SANDBOX}");
}

#[test]
fn a_restarted_queue_does_not_overwrite_what_a_run_wrote_itself() {
    let ((mut queue, task), directory) = (started_in_cluster(), tempfile::tempdir().unwrap());
    queue.restart(directory.path(), settings());
    queue.exit(&task, 0);
    assert_eq!((queue.transfers().len(), queue.ended().len()), (0, 1));
}

#[test]
fn a_run_that_cannot_open_its_files_is_held() {
    let (mut queue, task) = started("");
    queue.update(Update {
        sandbox: Some(files(&[("_condor_failed_output_13", 0)])),
        ..exited(&task, 1)
    });
    let view = queue.core.show(key(1, 0)).unwrap();
    assert_eq!((view.hold_code, view.hold_subcode), (Some(7), Some(13)));
    let place = submit_directory() + "/o on here";
    assert!(view.reason().contains(&place), "{view:?}");
}

#[test]
fn a_job_in_place_does_not_run_twice_at_once() {
    let (mut queue, task) = started_in_cluster();
    queue.act(JobAction::Hold, &[1]);
    assert!(is_killed(&mut queue));
    assert_eq!(queue.state(1, 0), "held");
    queue.act(JobAction::Release, &[1]);
    assert!(queue.offer(ROOM).is_empty());
    queue.exit(&task, 143);
    assert_eq!(queue.offer(ROOM).len(), 1);
    assert_eq!(queue.events(), "000 001 004 012 013");
}

#[test]
fn the_files_of_an_evicted_run_reach_the_next_one() {
    for action in [Some(JobAction::Vacate), Some(JobAction::Hold), None] {
        let (mut queue, task) = started("when_to_transfer_output = ON_EXIT_OR_EVICT");
        if let Some(action) = action {
            let directory = tempfile::tempdir().unwrap();
            queue
                .act(action, &[1])
                .restart(directory.path(), settings());
            assert!(is_killed(&mut queue), "the kill may have been lost");
        }
        queue.update(Update {
            sandbox: Some(files(&[("state", 5)])),
            ..update(&task, TaskState::TaskKilled)
        });
        let transfer = queue.transfers().remove(0);
        assert_eq!(
            transfer.checkpoint.as_deref(),
            Some("/kept/1/checkpoints/1.0/1")
        );
        assert!(transfer.files.is_empty() && queue.offer(ROOM).is_empty());
        let outcome = Ok(());
        queue.step(QueueInput::Transferred { task, outcome });
        assert_eq!(queue.state(1, 0) == "held", action == Some(JobAction::Hold));
        let next = queue.act(JobAction::Release, &[1]).offer(ROOM).remove(0);
        let mut inputs = next.uris.iter();
        assert!(
            inputs.any(|uri| uri.value.ends_with("/1.0/1/files/")),
            "{next:?}"
        );
    }
}
