//! The updates that the framework under test has not acknowledged. They are retried, as agents do.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_types::ExponentialBackoff;
use allotment_types::{TaskId, Timestamp};
use bytes::Bytes;

use crate::api::Update;

/// The delays before an agent resends an unacknowledged update, as in Mesos.
const RESEND: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_secs(10), Duration::from_secs(600));

#[derive(Debug)]
struct HarnessPendingUpdate {
    update: Update,
    retry_at: Timestamp,
    pause: Duration,
    is_repeated: bool,
}

/// The unacknowledged updates, by uuid, which is the order of their creation.
#[derive(Debug, Default)]
pub(super) struct HarnessUpdates {
    waiting: BTreeMap<Bytes, HarnessPendingUpdate>,
    /// Updates that were acknowledged after several deliveries. Each delivery may be acknowledged.
    acknowledged_repeats: BTreeSet<Bytes>,
}

impl HarnessUpdates {
    pub(super) fn add(&mut self, now: Timestamp, uuid: Bytes, update: &Update) {
        let waiting = HarnessPendingUpdate {
            update: update.clone(),
            retry_at: now + RESEND.first,
            pause: RESEND.first,
            is_repeated: false,
        };
        self.waiting.insert(uuid, waiting);
    }

    pub(super) fn acknowledge(&mut self, uuid: &Bytes, task: &TaskId) {
        match self.waiting.remove(uuid) {
            Some(pending) => {
                assert_eq!(
                    pending.update.task, *task,
                    "this update belongs to another task"
                );
                if pending.is_repeated {
                    self.acknowledged_repeats.insert(uuid.clone());
                }
            }
            None => assert!(
                self.acknowledged_repeats.contains(uuid),
                "task {task}: this update must not be acknowledged"
            ),
        }
    }

    /// The tasks, in the order of their updates.
    pub(super) fn tasks(&self) -> impl Iterator<Item = &TaskId> {
        self.waiting.values().map(|waiting| &waiting.update.task)
    }

    /// The updates that agents retry now: the oldest of each task. With `include_not_due`, those
    /// that are not due yet are included.
    pub(super) fn retries(&mut self, now: Timestamp, include_not_due: bool) -> Vec<Update> {
        let mut seen = BTreeSet::new();
        let mut retried = Vec::new();
        for waiting in self.waiting.values_mut() {
            let is_first = seen.insert(waiting.update.task.clone());
            if is_first && (include_not_due || waiting.retry_at <= now) {
                waiting.pause = RESEND.after(waiting.pause);
                waiting.retry_at = now + waiting.pause;
                waiting.is_repeated = true;
                retried.push(waiting.update.clone());
            }
        }
        retried
    }
}
