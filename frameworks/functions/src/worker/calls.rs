//! The current batch, which the runtime and the supervisor share.
//!
//! The runtime takes calls and records their outcomes itself, so a batch runs without a task switch.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::internal::definition::PAYLOAD_LEN_MAX;
use crate::link::{BATCH_LEN, CallItem, CallOutcome};

#[derive(Debug, Default)]
pub(super) struct WorkerCalls {
    batch: Mutex<WorkerBatch>,
    /// Wakes the runtime.
    pub(super) arrived: Notify,
    /// Wakes the supervisor.
    pub(super) changed: Notify,
    replied: Notify,
}

#[derive(Debug, Default)]
pub(super) struct WorkerBatch {
    pub(super) queue: VecDeque<CallItem>,
    pub(super) current: Option<CurrentCall>,
    pub(super) outcomes: Vec<CallOutcome>,
    pub(super) outcomes_len: usize,
    /// How long the outcomes took.
    pub(super) busy: Duration,
    /// Whether the current runtime has asked for a call, and whether it has finished one.
    pub(super) has_polled: bool,
    pub(super) has_served: bool,
    /// A part of a result is on its way, and the next must wait for the framework.
    pub(super) is_paused: bool,
    pub(super) init_error: Option<CallOutcome>,
    /// When the runtime last finished a call.
    pub(super) finished: Option<Instant>,
    /// The answers of an executor's client to the current call.
    replies: VecDeque<Bytes>,
    /// The output of an executor's calls that the supervisor has yet to log.
    pub(super) log: Vec<u8>,
    /// Numbers the items of maps, which have no request id.
    serial: u64,
}

#[derive(Debug, Clone)]
pub(super) struct CurrentCall {
    pub(super) item: CallItem,
    pub(super) id: String,
    pub(super) started: Instant,
    /// The size of the parts of its result that were sent.
    pub(super) sent_len: u64,
}

impl WorkerBatch {
    pub(super) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.current.is_none()
    }

    /// Records the outcome of the current call, or of the next one if the runtime has none.
    pub(super) fn finish(&mut self, mut outcome: CallOutcome) {
        let now = Instant::now();
        match self.current.take() {
            Some(current) => {
                self.busy += now - current.started;
                outcome.offset = current.sent_len;
            }
            None if self.queue.pop_front().is_none() => return,
            None => {}
        }
        self.replies.clear();
        self.finished = Some(now);
        self.outcomes_len += outcome.len();
        self.outcomes.push(outcome);
    }
}

pub(super) fn too_large() -> CallOutcome {
    let message = format!(
        "Response payload size exceeded maximum allowed payload size ({PAYLOAD_LEN_MAX} bytes)."
    );
    CallOutcome::error("Function.ResponseSizeTooLarge", &message)
}

impl WorkerCalls {
    pub(super) fn lock(&self) -> MutexGuard<'_, WorkerBatch> {
        self.batch.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The next call. As on Lambda, one that has no outcome yet is returned again.
    pub(super) async fn next(&self, prefix: &str) -> CurrentCall {
        loop {
            let arrived = self.arrived.notified();
            if let Some(current) = self.take(prefix) {
                return current;
            }
            arrived.await;
        }
    }

    fn take(&self, prefix: &str) -> Option<CurrentCall> {
        let mut batch = self.lock();
        if !std::mem::replace(&mut batch.has_polled, true) {
            self.changed.notify_one();
        }
        // Large results are reported before the batch continues.
        if batch.current.is_none() && batch.outcomes_len < BATCH_LEN {
            let item = batch.queue.pop_front()?;
            batch.serial += 1;
            let id = match item.request_id.is_empty() {
                true => format!("{prefix}{:012x}", batch.serial),
                false => item.request_id.clone(),
            };
            batch.current = Some(CurrentCall {
                item,
                id,
                started: Instant::now(),
                sent_len: 0,
            });
        }
        batch.current.clone()
    }

    pub(super) fn may_stream(&self, id: &str) -> bool {
        let batch = self.lock();
        (batch.current.as_ref()).is_some_and(|it| it.id == id && it.item.may_stream)
    }

    /// Sends a part of the current call's result, once the framework has room for it.
    pub(super) async fn send_part(&self, id: &str, payload: Bytes) {
        loop {
            let resumed = self.arrived.notified();
            if !self.lock().is_paused {
                break;
            }
            resumed.await;
        }
        let mut batch = self.lock();
        let Some(current) = batch.current.as_mut().filter(|it| it.id == id) else {
            return;
        };
        let offset = current.sent_len;
        current.sent_len += payload.len() as u64;
        batch.outcomes.push(CallOutcome {
            payload,
            offset,
            has_more: true,
            ..CallOutcome::default()
        });
        batch.is_paused = true;
        self.changed.notify_one();
    }

    pub(super) fn on_reply(&self, reply: CallItem) {
        let mut batch = self.lock();
        if batch
            .current
            .as_ref()
            .is_some_and(|it| it.item.index == reply.index)
        {
            batch.replies.push_back(reply.payload);
            self.replied.notify_one();
        }
    }

    /// Cancel safe.
    pub(super) async fn next_reply(&self) -> Bytes {
        loop {
            if let Some(reply) = self.lock().replies.pop_front() {
                return reply;
            }
            self.replied.notified().await;
        }
    }

    pub(super) fn log(&self, text: &[u8]) {
        self.lock().log.extend_from_slice(text);
        self.changed.notify_one();
    }

    pub(super) fn resume(&self) {
        self.lock().is_paused = false;
        self.arrived.notify_waiters();
    }

    /// Returns false if `id` is not the current call.
    pub(super) fn respond(&self, id: &str, outcome: CallOutcome) -> bool {
        let mut batch = self.lock();
        if batch
            .current
            .as_ref()
            .is_none_or(|current| current.id != id)
        {
            return false;
        }
        batch.finish(outcome);
        batch.has_served = true;
        if batch.queue.is_empty() || batch.outcomes_len >= BATCH_LEN {
            self.changed.notify_one();
        }
        true
    }
}
