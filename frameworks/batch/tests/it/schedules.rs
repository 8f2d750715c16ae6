//! Schedules on the queue's pure core, with its real store.

use std::time::Duration;

use allotment_batch::internal::core::schedules::{
    ScheduleChange, ScheduleRejection, ScheduleRequest, StoredSchedule,
};
use allotment_batch::internal::core::{QueueInput, QueueRejection, QueueReply};

use crate::common::{TestQueue, cluster, exited, settings, spec};

fn change(queue: &mut TestQueue, owner: Option<&str>, change: ScheduleChange) -> QueueReply {
    let request = ScheduleRequest {
        name: "tick".to_owned(),
        owner: owner.map(str::to_owned),
        change,
    };
    queue.step(QueueInput::Schedule { ticket: 0, request });
    queue.answers().pop().unwrap()
}

fn scheduled(overlap: &str, missed: &str) -> TestQueue {
    let mut job = cluster(spec(), 1).clusters.remove(0);
    job.cluster = None;
    let schedule = Box::new(StoredSchedule {
        expression: "@every 100s".to_owned(),
        overlap: Some(overlap.to_owned()),
        missed: Some(missed.to_owned()),
        job,
        ..StoredSchedule::default()
    });
    let mut queue = TestQueue::new();
    let reply = change(
        &mut queue,
        None,
        ScheduleChange::Put {
            schedule,
            is_remote: false,
        },
    );
    assert!(matches!(reply, QueueReply::Schedule(_)), "{reply:?}");
    queue
}

/// Lets time pass without a step, as in an outage, and then ticks.
fn pass(queue: &mut TestQueue, seconds: u64) {
    queue.now = queue.now + Duration::from_secs(seconds - 1);
    queue.step(QueueInput::Tick);
}

/// The states of the runs, oldest first, with the number of those that were skipped.
fn history(queue: &TestQueue) -> String {
    let runs = queue.core.schedule_view("tick").unwrap().runs;
    let words = runs.iter().rev().map(|run| match run.cluster {
        Some(_) => run.state.clone(),
        None => format!("{} {}", run.count, run.state),
    });
    words.collect::<Vec<_>>().join(", ")
}

fn finish_run(queue: &mut TestQueue, code: i32) {
    let task = queue.offer("cpus:1; mem:128").remove(0);
    queue.update(exited(&task.id, code));
    for transfer in queue.transfers() {
        queue.step(QueueInput::Transferred {
            task: transfer.task,
            outcome: Ok(()),
        });
    }
}

#[test]
fn a_restart_neither_loses_nor_repeats_a_run() {
    let (mut queue, directory) = (scheduled("allow", "all"), tempfile::tempdir().unwrap());
    for _ in 0..7 {
        let now = queue.now;
        queue.restart(directory.path(), settings());
        queue.now = now;
        pass(&mut queue, 50);
    }
    let runs = queue.core.schedule_view("tick").unwrap().runs;
    assert_eq!(
        Vec::from_iter(runs.iter().map(|run| run.cluster)),
        [Some(3), Some(2), Some(1)]
    );
    assert!(
        runs.windows(2)
            .all(|it| (it[0].due - it[1].due - 100.0).abs() < 0.001),
        "{runs:?}"
    );
}

#[test]
fn the_missed_policy_decides_what_is_made_up_after_an_outage() {
    for (missed, n_started) in [("once", 1), ("all", 3), ("skip", 0)] {
        let mut queue = scheduled("allow", missed);
        pass(&mut queue, 365);
        for _ in 0..n_started {
            finish_run(&mut queue, 0);
            pass(&mut queue, 1);
        }
        let runs = queue.core.schedule_view("tick").unwrap().runs;
        assert_eq!(
            runs.iter().filter(|run| run.cluster.is_some()).count(),
            n_started,
            "{missed}"
        );
        assert_eq!(runs.iter().map(|run| run.count).sum::<u32>(), 3, "{missed}");
    }
}

#[test]
fn the_overlap_policy_decides_what_follows_an_unfinished_run() {
    for (overlap, during, after) in [
        ("skip", "unfinished, 1 skipped", "failed, 1 skipped"),
        ("queue", "unfinished", "failed, unfinished"),
        ("replace", "removed, unfinished", "removed, failed"),
        ("allow", "unfinished, unfinished", "failed, unfinished"),
    ] {
        let mut queue = scheduled(overlap, "once");
        pass(&mut queue, 100);
        pass(&mut queue, 100);
        assert_eq!(history(&queue), during, "{overlap}");
        finish_run(&mut queue, 1);
        pass(&mut queue, 1);
        assert_eq!(history(&queue), after, "{overlap}");
    }
}

#[test]
fn a_pause_misses_nothing_and_only_the_owner_may_end_it() {
    let mut queue = scheduled("skip", "all");
    change(&mut queue, None, ScheduleChange::SetPaused(true));
    pass(&mut queue, 1000);
    change(&mut queue, None, ScheduleChange::RunNow);
    finish_run(&mut queue, 0);
    let reply = change(
        &mut queue,
        Some("stranger"),
        ScheduleChange::SetPaused(false),
    );
    assert!(
        matches!(
            reply,
            QueueReply::Refused(QueueRejection::Schedule(
                ScheduleRejection::OtherOwner { .. }
            ))
        ),
        "{reply:?}"
    );
    change(&mut queue, None, ScheduleChange::SetPaused(false));
    pass(&mut queue, 1);
    assert_eq!(history(&queue), "succeeded");
    pass(&mut queue, 100);
    assert_eq!(history(&queue), "succeeded, unfinished");
}
