//! Late materialization.

use std::collections::BTreeSet;

use allotment_batch::internal::core::{JobAction, QueueEffect, QueueInput, QueueSettings};
use allotment_proto::internal::allot::JobSelection;
use proptest::prelude::*;

use super::edits::edit;
use super::submitted;
use crate::common::{ClusterQueue, key, settings};

const ROOM: &str = "cpus:100; mem:100000";

fn procs(queue: &ClusterQueue) -> Vec<u32> {
    queue.core.jobs_of(1).map(|key| key.proc).collect()
}

fn remove(queue: &mut ClusterQueue, proc: u32) {
    queue.step(QueueInput::Act {
        ticket: 0,
        action: JobAction::Remove,
        selection: JobSelection {
            jobs: vec![key(1, proc).into()],
            ..JobSelection::default()
        },
        reason: None,
    });
}

#[test]
fn held_jobs_keep_their_places() {
    let mut queue = ClusterQueue::start();
    submitted(
        &mut queue,
        "max_materialize = 2\non_exit_hold = true\nlog = l\nqueue 12",
    );
    for task in queue.offer(ROOM) {
        queue.exit(&task.id, 0);
    }
    assert!(queue.offer(ROOM).is_empty());
    let reason = queue.core.preview(key(1, 7)).unwrap().reason.unwrap();
    assert!(reason.contains("max_materialize allows 2"), "{reason}");
    remove(&mut queue, 0);
    assert_eq!(procs(&queue), [1, 2]);
    queue.act(JobAction::Remove, &[1]);
    assert!(queue.core.is_empty());
    assert!(queue.effects.then.contains(&QueueEffect::Dropped(1, 3..12)));
    assert_eq!(
        queue.events(),
        "035 000 000 001 012 001 012 009 000 009 009 036"
    );
    assert!(queue.logged().contains("3 jobs from 0 items.\tIncomplete"));
}

#[test]
fn max_idle_ignores_jobs_that_run() {
    let mut queue = ClusterQueue::start();
    submitted(&mut queue, "max_idle = 2\nqueue 5");
    let launched = [(); 4].map(|()| queue.offer(ROOM).len());
    assert_eq!(launched, [2, 2, 1, 0]);
}

#[test]
fn a_factory_survives_a_restart_with_its_hold_and_its_edits() {
    let (mut queue, directory) = (ClusterQueue::start(), tempfile::tempdir().unwrap());
    submitted(&mut queue, "max_materialize = 1\nqueue 4");
    edit(&mut queue, &[("Args", "\"new\"")]);
    queue.act(JobAction::Hold, &[1]);
    remove(&mut queue, 0);
    queue.restart(directory.path(), settings());
    assert_eq!(
        (procs(&queue), queue.core.unmaterialized(1).bounds()),
        (vec![], 1..4)
    );
    queue.act(JobAction::Release, &[1]);
    edit(&mut queue, &[("JobMaterializeLimit", "2")]);
    queue.restart(directory.path(), settings());
    assert_eq!(procs(&queue), [1, 2]);
    assert_eq!(queue.core.show(key(1, 2)).unwrap().arguments, ["new"]);
    for expected in [2, 1] {
        let tasks = queue.offer(ROOM);
        assert_eq!(tasks.len(), expected);
        for task in tasks {
            queue.exit(&task.id, 0);
        }
    }
    queue.restart(directory.path(), settings());
    assert!(queue.core.is_empty());
}

#[test]
fn a_factory_waits_for_room_in_the_queue() {
    let small = QueueSettings {
        queue_max: 3,
        ..settings()
    };
    let mut queue = ClusterQueue::start_with(small);
    submitted(&mut queue, "max_materialize = 5\nqueue 100");
    assert_eq!(procs(&queue), [0, 1, 2]);
    remove(&mut queue, 1);
    assert_eq!(procs(&queue), [0, 2, 3]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// The oracle is a ledger: each job is removed or runs, once, and the limit always holds.
    #[test]
    fn any_job_can_be_removed_alone(steps in prop::collection::vec((0..4u8, 0..10u32), 1..14)) {
        let (mut queue, directory) = (ClusterQueue::start(), tempfile::tempdir().unwrap());
        submitted(&mut queue, "max_materialize = 2\nqueue 10");
        let mut left = BTreeSet::from_iter(0..10);
        for (kind, proc) in steps.into_iter().chain([(0, 0); 5]) {
            match kind {
                0 => {
                    for task in queue.offer(ROOM) {
                        let job = queue.core.job_of(&task.id).unwrap();
                        prop_assert!(left.remove(&job.proc), "{job} has run");
                        queue.exit(&task.id, 0);
                    }
                }
                1 => queue.restart(directory.path(), settings()),
                _ => {
                    remove(&mut queue, proc);
                    left.remove(&proc);
                }
            }
            prop_assert_eq!(procs(&queue), Vec::from_iter(left.iter().copied().take(2)));
            let n_idle: u32 = queue.core.clusters().iter().map(|it| it.idle).sum();
            prop_assert_eq!(n_idle as usize, left.len());
            for proc in 0..10 {
                let job = key(1, proc);
                let is_shown = queue.core.show(job).or_else(|| queue.core.preview(job)).is_some();
                prop_assert_eq!(is_shown, left.contains(&proc), "{}", job);
            }
        }
        prop_assert!(queue.core.clusters().is_empty());
    }
}
