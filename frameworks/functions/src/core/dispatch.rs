//! Queues synchronous calls and the items of maps, gives workers their batches, and routes results.

use std::collections::VecDeque;
use std::time::Duration;

use allotment_framework_sdk::runtime::{Failure, RequestId};
use allotment_framework_sdk::{TaskId, Timestamp};
use http::StatusCode;

use super::function::FunctionState;
use super::workers::WorkerPhase;
use super::{FunctionsEffect, FunctionsSharedState, LinkPeer};
use crate::internal::definition::PAYLOAD_LEN_MAX;
use crate::internal::result_files::LOST_ATTEMPT;
use crate::link::{BATCH_LEN, CallItem, CallOutcome, LinkFrame, MapFunctionStatus};
use crate::map::{WINDOW_LEN, WINDOW_MAX};

const CALLS_MAX: usize = 10_000;
const CALLS_LEN_MAX: usize = 256 * 1024 * 1024;
/// Half of boto3's read timeout.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// While a worker starts, which may include pulling an image.
const START_WAIT_MAX: Duration = Duration::from_secs(300);
const MAPS_MAX: usize = 32;
/// A map pauses while its client has not read this much.
const UNREAD_LEN_MAX: usize = 32 * 1024 * 1024;
/// Long enough to hide the round trip, short enough for calls that wait behind it.
const BATCH_TIME: Duration = Duration::from_millis(20);
const BATCH_MAX: u128 = 2000;
/// An item that was on so many lost workers runs alone, which shows whether it is the cause.
const LOSSES_IN_BATCH_MAX: u8 = 2;
const STATUS_EVERY: Duration = Duration::from_secs(1);

/// One call, event or map item on its way through a worker.
#[derive(Debug, Clone)]
pub(super) struct DispatchedCall {
    pub(super) item: CallItem,
    pub(super) origin: CallOrigin,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum CallOrigin {
    Call { reply: RequestId, since: Timestamp },
    Event(u64),
    Map { map: u64, losses: u8 },
}

/// The synchronous calls that wait, oldest first.
#[derive(Debug, Default)]
pub(super) struct WaitingCalls {
    pub(super) queue: VecDeque<DispatchedCall>,
    len: usize,
}

#[derive(Debug)]
pub(super) struct OpenMap {
    queue: VecDeque<DispatchedCall>,
    /// The number and size of the items without an outcome.
    open: (usize, usize),
    outcomes: Vec<CallOutcome>,
    unread_len: usize,
    status_at: Timestamp,
    /// The number of workers in the last status.
    n_workers_reported: u64,
    /// The calls that the client of an executor has yet to send.
    pub(super) backlog: usize,
    /// Its client wants only the outcomes of the items that have started.
    is_draining: bool,
    /// Its client has yet to hear that an item starts again.
    pub(super) has_lost_attempt: bool,
}

impl WaitingCalls {
    fn pop_if(&mut self, wanted: impl FnOnce(&DispatchedCall) -> bool) -> Option<DispatchedCall> {
        self.queue.front().filter(|job| wanted(job))?;
        let job = self.queue.pop_front()?;
        self.len -= job.item.payload.len();
        Some(job)
    }
}

impl OpenMap {
    pub(super) fn n_startable(&self) -> usize {
        if self.unread_len < UNREAD_LEN_MAX && !self.is_draining {
            self.queue.len()
        } else {
            0
        }
    }

    fn take_batch(&mut self, size: usize) -> VecDeque<DispatchedCall> {
        let is_suspect = |job: &DispatchedCall| matches!(job.origin, CallOrigin::Map { losses, .. } if losses >= LOSSES_IN_BATCH_MAX);
        let mut len = 0;
        let fitting = self.queue.iter().take(size).take_while(|job| {
            let fits = len < BATCH_LEN && !is_suspect(job);
            len += job.item.payload.len();
            fits
        });
        let n = fitting.count().max(1);
        self.queue.drain(..n).collect()
    }
}

fn throttled(cause: &str) -> Failure {
    Failure::new(
        StatusCode::TOO_MANY_REQUESTS,
        format!("Rate Exceeded: {cause}"),
    )
}

impl FunctionState {
    pub(super) fn on_call(
        &mut self,
        reply: RequestId,
        item: CallItem,
        shared: &mut FunctionsSharedState,
    ) {
        let cause = if self.definition().workers_max == Some(0) {
            self.wait_reason(shared)
        } else if self.calls.queue.len() >= CALLS_MAX || self.calls.len >= CALLS_LEN_MAX {
            format!(
                "{} calls are waiting for a worker; try again later",
                self.calls.queue.len()
            )
        } else {
            self.calls.len += item.payload.len();
            let origin = CallOrigin::Call {
                reply,
                since: shared.now,
            };
            return self.calls.queue.push_back(DispatchedCall { item, origin });
        };
        shared.counters.throttles += 1;
        shared
            .effects
            .push(FunctionsEffect::Respond(reply, Err(throttled(&cause))));
    }

    /// Rejects the oldest calls, as long as `is_due` holds for their arrival. Returns how many.
    pub(super) fn reject_calls(
        &mut self,
        is_due: impl Fn(Timestamp) -> bool,
        failure: &Failure,
        shared: &mut FunctionsSharedState,
    ) -> u64 {
        let is_due = |job: &DispatchedCall| matches!(job.origin, CallOrigin::Call { since, .. } if is_due(since));
        let mut n = 0;
        while let Some(DispatchedCall {
            origin: CallOrigin::Call { reply, .. },
            ..
        }) = self.calls.pop_if(is_due)
        {
            shared
                .effects
                .push(FunctionsEffect::Respond(reply, Err(failure.clone())));
            n += 1;
        }
        n
    }

    /// Rejects the calls that have waited too long.
    pub(super) fn throttle(&mut self, shared: &mut FunctionsSharedState) {
        let Some(CallOrigin::Call { since, .. }) = self.calls.queue.front().map(|job| job.origin)
        else {
            return;
        };
        let is_starting = self
            .workers
            .values()
            .any(|worker| worker.phase == WorkerPhase::Starting);
        let (now, limit) = (
            shared.now,
            if is_starting {
                START_WAIT_MAX
            } else {
                WAIT_MAX
            },
        );
        if now.since(since) >= limit {
            let cause = format!(
                "no worker within {} s: {}",
                limit.as_secs(),
                self.wait_reason(shared)
            );
            let n = self.reject_calls(
                |since| now.since(since) >= limit,
                &throttled(&cause),
                shared,
            );
            shared.counters.throttles += n;
        }
    }

    /// Fails everything that waits, because no worker can start.
    pub(super) fn fail_waiting(
        &mut self,
        outcome: &CallOutcome,
        shared: &mut FunctionsSharedState,
    ) {
        while let Some(job) = self.calls.pop_if(|_| true).or_else(|| self.take_event()) {
            self.finish(&job, outcome.clone(), shared);
        }
        self.close_maps(&outcome.summary(), shared);
    }

    pub(super) fn open_map(
        &mut self,
        id: u64,
        shared: &mut FunctionsSharedState,
    ) -> Result<(), Failure> {
        // A laptop that has changed its network cannot close its last link, whose calls hold workers.
        if self.definition().is_executor() {
            self.close_maps("the executor has opened another link", shared);
        }
        if self.maps.len() >= MAPS_MAX {
            return Err(throttled(&format!(
                "the function has {MAPS_MAX} maps; wait for one to end"
            )));
        }
        let map = OpenMap {
            has_lost_attempt: false,
            queue: VecDeque::new(),
            open: (0, 0),
            outcomes: Vec::new(),
            unread_len: 0,
            n_workers_reported: 0,
            backlog: 0,
            is_draining: false,
            status_at: shared.now + STATUS_EVERY,
        };
        self.maps.insert(id, map);
        Ok(())
    }

    pub(super) fn on_items(
        &mut self,
        id: u64,
        mut frame: LinkFrame,
        shared: &mut FunctionsSharedState,
    ) {
        let mut backlog = 0;
        if self.definition().is_executor() {
            self.forward_replies(id, &mut frame.items, shared);
            backlog = u32::try_from(frame.returned).unwrap_or(u32::MAX) as usize;
        }
        let Some(map) = self.maps.get_mut(&id) else {
            return;
        };
        map.backlog = backlog;
        map.is_draining |= frame.is_draining;
        for CallItem {
            index,
            payload,
            may_stream,
            ..
        } in frame.items
        {
            map.open = (map.open.0 + 1, map.open.1 + payload.len());
            if map.open.0 > WINDOW_MAX
                || map.open.1 > 2 * WINDOW_LEN
                || payload.len() > PAYLOAD_LEN_MAX
            {
                let error =
                    format!("input {index} exceeds the limit for a payload or for the window");
                return self.close_map(id, Some(error), shared);
            }
            let item = CallItem {
                index,
                payload,
                may_stream,
                ..CallItem::default()
            };
            map.queue.push_back(DispatchedCall {
                item,
                origin: CallOrigin::Map { map: id, losses: 0 },
            });
        }
    }

    pub(super) fn on_delivered(&mut self, id: u64, len: usize) {
        if let Some(map) = self.maps.get_mut(&id) {
            map.unread_len = map.unread_len.saturating_sub(len);
        }
    }

    /// Ends a map, and stops the workers that run its items.
    pub(super) fn close_map(
        &mut self,
        id: u64,
        error: Option<String>,
        shared: &mut FunctionsSharedState,
    ) {
        if self.maps.remove(&id).is_none() {
            return;
        }
        self.mapped = shared.now;
        let peer = LinkPeer::Map {
            function: self.name().to_owned(),
            id,
        };
        if error.is_some() {
            shared.effects.push(FunctionsEffect::Send(
                peer.clone(),
                LinkFrame {
                    error,
                    ..LinkFrame::default()
                },
            ));
        }
        shared.effects.push(FunctionsEffect::Close(peer));
        let is_its =
            |job: &DispatchedCall| matches!(job.origin, CallOrigin::Map { map, .. } if map == id);
        let busy = self
            .workers
            .iter()
            .filter(|(_, worker)| worker.batch.front().is_some_and(is_its));
        for task in busy.map(|(task, _)| task.clone()).collect::<Vec<_>>() {
            self.stop(&task, shared);
        }
    }

    pub(super) fn close_maps(&mut self, error: &str, shared: &mut FunctionsSharedState) {
        while let Some(id) = self.maps.keys().next().copied() {
            self.close_map(id, Some(error.to_owned()), shared);
        }
    }

    /// Sends each map its new outcomes, and its status when that is due. Returns the next such time.
    pub(super) fn send_statuses(&mut self, shared: &mut FunctionsSharedState) -> Option<Timestamp> {
        let n_workers = || self.workers.values().filter(|it| it.is_serving()).count() as u64;
        let is_executor = self.definition().is_executor();
        // An executor sends calls only for the workers that it knows of.
        for map in self.maps.values_mut().filter(|_| is_executor) {
            let workers = n_workers();
            if std::mem::replace(&mut map.n_workers_reported, workers) != workers {
                map.status_at = shared.now;
            }
        }
        let is_due = self.maps.values().any(|map| map.status_at <= shared.now);
        let status = is_due.then(|| {
            let workers = n_workers();
            let is_explained = (workers == 0 || is_executor) && self.n_waiting() > 0;
            let problem = is_explained.then(|| self.wait_reason(shared));
            MapFunctionStatus { workers, problem }
        });
        for (id, map) in &mut self.maps {
            let status = status.clone().filter(|_| map.status_at <= shared.now);
            let mut frames = Vec::from_iter(status.map(|status| {
                map.status_at = shared.now + STATUS_EVERY;
                LinkFrame {
                    status: Some(status),
                    ..LinkFrame::default()
                }
            }));
            if std::mem::take(&mut map.has_lost_attempt) {
                let (workers, problem) = (map.n_workers_reported, Some(LOST_ATTEMPT.to_owned()));
                frames.push(LinkFrame {
                    status: Some(MapFunctionStatus { workers, problem }),
                    ..LinkFrame::default()
                });
            }
            let mut len = BATCH_LEN;
            for outcome in map.outcomes.drain(..) {
                if len >= BATCH_LEN {
                    frames.push(LinkFrame::default());
                    len = 0;
                }
                len += outcome.len();
                if let Some(frame) = frames.last_mut() {
                    frame.outcomes.push(outcome);
                }
            }
            if map.is_draining && map.open.0 == map.queue.len() {
                frames.push(LinkFrame {
                    is_draining: true,
                    ..LinkFrame::default()
                });
            }
            let peer = || LinkPeer::Map {
                function: self.stored.name.clone(),
                id: *id,
            };
            shared.effects.extend(
                frames
                    .into_iter()
                    .map(|frame| FunctionsEffect::Send(peer(), frame)),
            );
        }
        self.maps.values().map(|map| map.status_at).min()
    }

    /// Gives work to idle workers, the most recently used first, so that the others time out.
    pub(super) fn dispatch(&mut self, shared: &mut FunctionsSharedState) {
        if self.n_startable() == 0 {
            return;
        }
        let idle = self
            .workers
            .iter()
            .filter(|(_, worker)| worker.is_available());
        let mut idle: Vec<(Timestamp, TaskId)> =
            idle.map(|(task, it)| (it.since, task.clone())).collect();
        idle.sort();
        while let Some((_, task)) = idle.pop()
            && let Some(batch) = self.take_batch()
            && let Some(worker) = self.workers.get_mut(&task)
        {
            let items = batch.iter().map(|job| job.item.clone()).collect();
            (worker.batch, worker.since) = (batch, shared.now);
            worker.was_used = true;
            shared.effects.push(FunctionsEffect::Send(
                LinkPeer::Worker(task),
                LinkFrame {
                    items,
                    ..LinkFrame::default()
                },
            ));
        }
    }

    /// Lets each worker send the next part of its result, unless its map's client is behind.
    pub(super) fn resume_streams(&mut self, shared: &mut FunctionsSharedState) {
        for (task, worker) in self.workers.iter_mut().filter(|(_, it)| it.is_paused) {
            if let Some(CallOrigin::Map { map, .. }) = worker.batch.front().map(|job| job.origin)
                && (self.maps.get(&map)).is_some_and(|map| map.unread_len >= UNREAD_LEN_MAX)
            {
                continue;
            }
            (worker.is_paused, worker.since) = (false, shared.now);
            let frame = LinkFrame {
                may_continue: true,
                ..LinkFrame::default()
            };
            (shared.effects).push(FunctionsEffect::Send(LinkPeer::Worker(task.clone()), frame));
        }
    }

    /// Queues a result, or a part of one, for the client of its map.
    pub(super) fn forward_to_map(&mut self, job: &DispatchedCall, mut outcome: CallOutcome) {
        if let CallOrigin::Map { map, .. } = job.origin
            && let Some(map) = self.maps.get_mut(&map)
        {
            outcome.index = job.item.index;
            if !outcome.has_more {
                map.open = (map.open.0 - 1, map.open.1 - job.item.payload.len());
            }
            map.unread_len += outcome.len();
            map.outcomes.push(outcome);
        }
    }

    /// One call, else one event, else items of the next map in turn.
    fn take_batch(&mut self) -> Option<VecDeque<DispatchedCall>> {
        if let Some(job) = self.calls.pop_if(|_| true).or_else(|| self.take_event()) {
            return Some([job].into());
        }
        let startable = self.maps.iter().filter(|(_, map)| map.n_startable() > 0);
        self.last_map = startable
            .map(|(id, _)| *id)
            .min_by_key(|id| (*id <= self.last_map, *id))?;
        let map = self.maps.get_mut(&self.last_map)?;
        let by_time = self
            .scaling
            .mean
            .map_or(1, |mean| BATCH_TIME.as_nanos() / mean.as_nanos().max(1));
        let share = map.queue.len().div_ceil(self.workers.len().max(1));
        Some(map.take_batch((by_time.min(BATCH_MAX) as usize).min(share)))
    }

    /// Returns jobs to the front of their queues.
    pub(super) fn requeue(&mut self, jobs: VecDeque<DispatchedCall>) {
        for job in jobs.into_iter().rev() {
            match job.origin {
                CallOrigin::Call { .. } => {
                    self.calls.len += job.item.payload.len();
                    self.calls.queue.push_front(job);
                }
                CallOrigin::Event(number) => self.events.ready.push_front(number),
                CallOrigin::Map { map, .. } => {
                    if let Some(map) = self.maps.get_mut(&map) {
                        map.queue.push_front(job);
                    }
                }
            }
        }
    }

    pub(super) fn finish(
        &mut self,
        job: &DispatchedCall,
        outcome: CallOutcome,
        shared: &mut FunctionsSharedState,
    ) {
        shared.counters.calls += 1;
        shared.counters.errors += u64::from(outcome.is_error);
        self.last_error = outcome.is_error.then(|| (shared.now, outcome.summary()));
        match job.origin {
            CallOrigin::Call { reply, .. } => shared
                .effects
                .push(FunctionsEffect::Respond(reply, Ok(outcome))),
            CallOrigin::Event(number) => self.finish_event(number, &outcome, shared),
            CallOrigin::Map { .. } => self.forward_to_map(job, outcome),
        }
    }
}
