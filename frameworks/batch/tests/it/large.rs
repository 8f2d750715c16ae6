//! The limits that keep a queue with very many runs responsive.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_batch::internal::core::{QueueInput, QueueSettings, StoredQueue};
use allotment_framework_sdk::api::TaskState;
use allotment_framework_sdk::{Call, Task};

use crate::common::{TestQueue, offer, settings, spec, update};

/// Offers 500 cores for each 500 jobs, and returns the queue with the launches of that step.
fn offer_room_for(n_jobs: u32) -> (TestQueue, Vec<Task>) {
    let settings = QueueSettings {
        queue_max: n_jobs.into(),
        ..settings()
    };
    let mut queue = TestQueue::with(settings, StoredQueue::default());
    queue.submit(spec(), n_jobs).calls();
    let offers = (0..n_jobs / 500).map(|n| offer(n, &format!("A{n}"), "cpus:500; mem:64000"));
    queue.step(QueueInput::Offers(offers.collect()));
    let mut launched = Vec::new();
    for call in queue.calls() {
        match call {
            Call::Accept { tasks, .. } => launched.extend(tasks),
            Call::Decline { .. } => panic!("an offer that jobs wait for was declined"),
            _ => {}
        }
    }
    (queue, launched)
}

#[test]
fn launches_wait_for_the_updates_of_earlier_ones() {
    let (mut queue, launched) = offer_room_for(17_000);
    assert_eq!(launched.len(), 16_384);
    assert!(queue.step(QueueInput::Tick).launched().is_empty());
    for task in &launched[..4096] {
        let running = QueueInput::Update(update(&task.id, TaskState::TaskRunning));
        let _ = queue.core.step(queue.now, running);
    }
    assert_eq!(queue.step(QueueInput::Tick).launched().len(), 500);
}

#[test]
fn usage_is_measured_in_rounds_that_reach_every_run() {
    let (queue, launched) = offer_room_for(3000);
    let now = queue.now + Duration::from_secs(5);
    let first = queue.core.to_measure(now, None);
    let second = queue.core.to_measure(now, first.last.as_ref());
    assert_eq!((first.due.len(), second.due.len()), (2500, 2500));
    let measured = BTreeSet::from_iter(first.due.into_iter().chain(second.due));
    assert_eq!(measured.len(), launched.len());
}
