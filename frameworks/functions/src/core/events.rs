//! The durable queue of asynchronous events, with their retries and those that have failed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use allotment_framework_sdk::Timestamp;
use allotment_framework_sdk::runtime::Failure;
use bytes::Bytes;
use http::StatusCode;
use prost::Message as _;

use super::dispatch::{CallOrigin, DispatchedCall};
use super::function::FunctionState;
use super::{FunctionsCore, FunctionsSharedState};
use crate::internal::definition::FailedEvent;
use crate::link::{BATCH_LEN, CallItem, CallOutcome};

/// The queued and failed events of one role, which are also in memory.
const ROLE_LEN_MAX: usize = 256 * 1024 * 1024;
/// The bytes that an event takes in addition to its payload, including its error.
const OVERHEAD_LEN: usize = 1024;

/// The record `function/NAME/event/NUMBER`.
#[derive(Clone, PartialEq, prost::Message)]
struct QueuedFunctionEvent {
    #[prost(string, tag = "1")]
    request_id: String,
    #[prost(bytes = "bytes", tag = "2")]
    payload: Bytes,
    #[prost(uint64, tag = "3")]
    accepted_millis: u64,
    /// How often it has failed.
    #[prost(uint32, tag = "4")]
    attempts: u32,
    #[prost(uint64, tag = "5")]
    due_millis: u64,
    /// Why it was given up.
    #[prost(string, optional, tag = "6")]
    error: Option<String>,
}

/// Each event is ready, delayed, failed or on a worker.
#[derive(Debug, Default)]
pub(super) struct FunctionEventQueue {
    all: BTreeMap<u64, QueuedFunctionEvent>,
    pub(super) ready: VecDeque<u64>,
    pub(super) delayed: BTreeSet<(Timestamp, u64)>,
    pub(super) failed: BTreeSet<u64>,
}

impl FunctionState {
    pub(super) fn enqueue(
        &mut self,
        item: CallItem,
        shared: &mut FunctionsSharedState,
    ) -> Result<(), Failure> {
        let used = shared.events_len.get(&self.role).copied().unwrap_or(0);
        if used + item.payload.len() > ROLE_LEN_MAX {
            shared.counters.throttles += 1;
            let message = format!(
                "Rate Exceeded: the event queue of role {} is full ({ROLE_LEN_MAX} bytes); wait, or \
                 delete failed events with `allot function failed NAME --delete`",
                self.role
            );
            return Err(Failure::new(StatusCode::TOO_MANY_REQUESTS, message));
        }
        let number = self
            .events
            .all
            .last_key_value()
            .map_or(0, |(last, _)| last + 1);
        let event = QueuedFunctionEvent {
            request_id: item.request_id,
            // A slice would keep the whole buffer of its connection.
            payload: Bytes::copy_from_slice(&item.payload),
            accepted_millis: shared.now.as_millis(),
            ..QueuedFunctionEvent::default()
        };
        self.save_event(number, event, shared);
        Ok(())
    }

    pub(super) fn restore_event(
        &mut self,
        number: u64,
        record: Vec<u8>,
        shared: &mut FunctionsSharedState,
    ) -> anyhow::Result<()> {
        self.file_event(
            number,
            QueuedFunctionEvent::decode(Bytes::from(record))?,
            shared,
        );
        Ok(())
    }

    fn save_event(
        &mut self,
        number: u64,
        event: QueuedFunctionEvent,
        shared: &mut FunctionsSharedState,
    ) {
        shared
            .persist
            .push((self.event_key(number), Some(event.encode_to_vec())));
        self.file_event(number, event, shared);
    }

    fn file_event(
        &mut self,
        number: u64,
        event: QueuedFunctionEvent,
        shared: &mut FunctionsSharedState,
    ) {
        let (due, len) = (
            Timestamp::from_millis(event.due_millis),
            event.payload.len(),
        );
        if event.error.is_some() {
            self.events.failed.insert(number);
        } else if due > shared.now {
            self.events.delayed.insert((due, number));
        } else {
            self.events.ready.push_back(number);
        }
        if self.events.all.insert(number, event).is_none() {
            *shared.events_len.entry(self.role.clone()).or_default() += len + OVERHEAD_LEN;
        }
    }

    fn event_key(&self, number: u64) -> String {
        self.key("event", format_args!("{number:020}"))
    }

    fn delete_event(&mut self, number: u64, shared: &mut FunctionsSharedState) {
        if let Some(event) = self.events.all.remove(&number)
            && let Some(len) = shared.events_len.get_mut(&self.role)
        {
            *len -= event.payload.len() + OVERHEAD_LEN;
            shared.delete(self.event_key(number));
        }
    }

    pub(super) fn take_event(&mut self) -> Option<DispatchedCall> {
        let number = self.events.ready.pop_front()?;
        let event = self.events.all.get(&number)?;
        let item = CallItem {
            payload: event.payload.clone(),
            request_id: event.request_id.clone(),
            ..CallItem::default()
        };
        Some(DispatchedCall {
            item,
            origin: CallOrigin::Event(number),
        })
    }

    pub(super) fn finish_event(
        &mut self,
        number: u64,
        outcome: &CallOutcome,
        shared: &mut FunctionsSharedState,
    ) {
        let failed = self.events.all.get(&number).filter(|_| outcome.is_error);
        let Some(mut event) = failed.cloned() else {
            return self.delete_event(number, shared);
        };
        let definition = self.definition();
        if event.attempts < definition.retries {
            let delay =
                Duration::from_secs(u64::from(definition.retry_delay_secs) << event.attempts);
            event.due_millis = (shared.now + delay).as_millis();
        } else {
            event.error = Some(outcome.summary());
        }
        event.attempts += 1;
        self.save_event(number, event, shared);
    }

    /// Releases the retries that are due, and gives up events that are too old. Returns the time of
    /// the next retry.
    pub(super) fn advance_events(
        &mut self,
        shared: &mut FunctionsSharedState,
    ) -> Option<Timestamp> {
        while self
            .events
            .delayed
            .first()
            .is_some_and(|(due, _)| *due <= shared.now)
        {
            self.events
                .ready
                .extend(self.events.delayed.pop_first().map(|(_, number)| number));
        }
        let age_max = Duration::from_secs(self.definition().event_age_max_secs.into());
        while let Some(number) = self.events.ready.front().copied()
            && let Some(event) = self.events.all.get(&number)
            && Timestamp::from_millis(event.accepted_millis) + age_max <= shared.now
        {
            let error = format!(
                "EventAgeExceeded: it did not succeed within {} s",
                age_max.as_secs()
            );
            let event = QueuedFunctionEvent {
                error: Some(error),
                ..event.clone()
            };
            self.events.ready.pop_front();
            self.save_event(number, event, shared);
        }
        self.events.delayed.first().map(|(due, _)| *due)
    }

    pub(super) fn retry_failed(&mut self, shared: &mut FunctionsSharedState) {
        for number in std::mem::take(&mut self.events.failed) {
            if let Some(event) = self.events.all.get(&number) {
                let accepted_millis = shared.now.as_millis();
                let event = QueuedFunctionEvent {
                    accepted_millis,
                    attempts: 0,
                    error: None,
                    ..event.clone()
                };
                self.save_event(number, event, shared);
            }
        }
    }

    pub(super) fn delete_failed(&mut self, shared: &mut FunctionsSharedState) {
        for number in std::mem::take(&mut self.events.failed) {
            self.delete_event(number, shared);
        }
    }

    pub(super) fn delete_events(&mut self, shared: &mut FunctionsSharedState) {
        while let Some(number) = self.events.all.keys().next().copied() {
            self.delete_event(number, shared);
        }
    }
}

impl FunctionsCore {
    /// One page of a function's failed events, oldest first.
    pub(crate) fn failed_events(&self, name: &str, skip: usize) -> Vec<FailedEvent> {
        let Some(FunctionState { events, .. }) = self.functions.get(name) else {
            return Vec::new();
        };
        let mut len = 0;
        let failed = events
            .failed
            .iter()
            .skip(skip)
            .filter_map(|number| events.all.get(number));
        let page = failed.take_while(|event| {
            let fits = len < 4 * BATCH_LEN;
            len += event.payload.len() + OVERHEAD_LEN;
            fits
        });
        let view = |event: &QueuedFunctionEvent| FailedEvent {
            request_id: event.request_id.clone(),
            accepted: Timestamp::from_millis(event.accepted_millis).as_secs_f64(),
            attempts: event.attempts,
            error: event.error.clone().unwrap_or_default(),
            payload: String::from_utf8_lossy(&event.payload).into_owned(),
        };
        page.map(view).collect()
    }
}
