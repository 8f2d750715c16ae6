//! Tracks the updates that the framework has acknowledged, so that none is delivered twice.

use std::collections::{BTreeSet, VecDeque};

use allotment_types::TaskId;
use bytes::Bytes;

/// The number of acknowledged updates that are remembered: enough for the duplicates of a few
/// thousand tasks after a reconnection. Beyond it an update may be delivered again, as Mesos
/// allows.
const ACKNOWLEDGED_MAX: usize = 16_384;

/// The recently acknowledged updates. The oldest is evicted first.
#[derive(Debug, Default)]
pub(super) struct Acknowledged {
    known: BTreeSet<(TaskId, Bytes)>,
    order: VecDeque<(TaskId, Bytes)>,
}

impl Acknowledged {
    pub(super) fn insert(&mut self, task: TaskId, uuid: Bytes) {
        // A copy: the uuid is a slice that keeps the whole received message alive.
        let key = (task, Bytes::copy_from_slice(&uuid));
        if self.known.insert(key.clone()) {
            self.order.push_back(key);
        }
        if self.order.len() > ACKNOWLEDGED_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.known.remove(&oldest);
        }
    }

    pub(super) fn contains(&self, task: &TaskId, uuid: &Bytes) -> bool {
        self.known.contains(&(task.clone(), uuid.clone()))
    }
}
