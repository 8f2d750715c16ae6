//! Writes to the API server: at most one per slot at a time, of which the latest wins.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::Timestamp;

use super::pod::PodUid;
use super::{ApiServerWrite, ApiWriteFailure, ApiWriteVerb, KubernetesCore, KubernetesSyncWork};
use crate::spec::volumes::TokenKind;

/// Enough to keep etcd's group commit busy.
const IN_FLIGHT_MAX: usize = 32;
/// With more writes waiting, Events are dropped.
const EVENTS_UNTIL: usize = 20_000;
/// The pause after the API server was unavailable.
const PAUSE: Duration = Duration::from_millis(250);

/// Routine Events wait until no pod has needed a write for this long, but not beyond the maximum.
const QUIET: Duration = Duration::from_secs(1);
const DEFERRED_FOR_MAX: Duration = Duration::from_secs(10);

/// The subject of a write, the most urgent first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ApiWriteSlot {
    Token(PodUid, TokenKind),
    Bind(PodUid),
    Node(String),
    Status(PodUid),
    Delete(PodUid),
    BuiltIn(usize),
    /// Nothing depends on its result.
    Other(String),
    /// It fails with 429 while a disruption budget forbids it.
    Eviction(String),
    Event(String),
}

#[derive(Debug, Default)]
pub(super) struct ApiWriteOutbox {
    waiting: BTreeMap<ApiWriteSlot, ApiServerWrite>,
    in_flight: BTreeMap<ApiWriteSlot, ApiServerWrite>,
    paused_until: Option<Timestamp>,
    /// Routine Events, with the time of the oldest and the time at which they are sent.
    deferred: BTreeMap<ApiWriteSlot, ApiServerWrite>,
    deferral: Option<(Timestamp, Timestamp)>,
}

impl ApiWriteOutbox {
    pub(super) fn put(&mut self, slot: ApiWriteSlot, write: ApiServerWrite) {
        self.waiting.insert(slot, write);
    }

    /// A write that replaces earlier ones to the same object.
    pub(super) fn put_other(&mut self, name: &str, write: ApiServerWrite) {
        self.put(ApiWriteSlot::Other(format!("{} {name}", write.path)), write);
    }

    pub(super) fn is_idle(&self, slot: &ApiWriteSlot) -> bool {
        !self.waiting.contains_key(slot) && !self.in_flight.contains_key(slot)
    }

    /// A routine Event has the current time. It must not slow down the pods that start with it.
    pub(super) fn put_event(
        &mut self,
        slot: ApiWriteSlot,
        write: ApiServerWrite,
        routine_at: Option<Timestamp>,
    ) {
        match routine_at {
            _ if self.waiting.len() + self.deferred.len() >= EVENTS_UNTIL => {}
            Some(now) => {
                self.deferral.get_or_insert((now, now + QUIET));
                self.deferred.insert(slot, write);
            }
            None => self.put(slot, write),
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        self.paused_until
            .or_else(|| self.deferral.map(|(_, until)| until))
    }

    /// The writes to send now.
    pub(super) fn take(&mut self, now: Timestamp) -> Vec<(ApiWriteSlot, ApiServerWrite)> {
        self.paused_until.take_if(|until| *until <= now);
        if self.paused_until.is_some() {
            return Vec::new();
        }
        if let Some((oldest, until)) = &mut self.deferral
            && self
                .waiting
                .keys()
                .next()
                .is_some_and(|slot| *slot < ApiWriteSlot::Other(String::new()))
        {
            *until = (now + QUIET).min(*oldest + DEFERRED_FOR_MAX);
        }
        if self.deferral.take_if(|(_, until)| *until <= now).is_some() {
            self.waiting.append(&mut self.deferred);
        }
        let room = IN_FLIGHT_MAX - self.in_flight.len();
        let free = self
            .waiting
            .keys()
            .filter(|slot| !self.in_flight.contains_key(slot));
        let slots: Vec<ApiWriteSlot> = free.take(room).cloned().collect();
        let batch = slots
            .iter()
            .filter_map(|slot| self.waiting.remove_entry(slot));
        let batch: Vec<_> = batch.collect();
        self.in_flight.extend(batch.iter().cloned());
        batch
    }
}

impl KubernetesCore {
    pub(super) fn on_written(
        &mut self,
        slot: ApiWriteSlot,
        result: Result<String, ApiWriteFailure>,
    ) {
        let outbox = &mut self.outbox;
        let Some(write) = outbox.in_flight.remove(&slot) else {
            return;
        };
        // A team's failing admission webhook gives 500, which must not pause everybody's writes.
        let is_unavailable = result
            .as_ref()
            .is_err_and(|it| matches!(it.code, 401 | 429 | 502..));
        if is_unavailable && !matches!(slot, ApiWriteSlot::Eviction(_)) {
            outbox.waiting.entry(slot).or_insert(write);
            outbox.paused_until = Some(self.now + PAUSE);
            return;
        }
        let is_lost = result.as_ref().is_err_and(|it| it.code >= 500);
        let exists =
            write.verb == ApiWriteVerb::Create && result.as_ref().is_err_and(|it| it.code == 409);
        match slot {
            // An earlier process has created it.
            ApiWriteSlot::Event(name) if exists => {
                let update = super::events::as_update(&name, write);
                outbox
                    .waiting
                    .entry(ApiWriteSlot::Event(name))
                    .or_insert(update);
            }
            ApiWriteSlot::BuiltIn(_) => {
                if let Err(failure) = result {
                    self.on_built_in_failed(write.verb, &failure);
                }
            }
            ApiWriteSlot::Token(uid, kind) => self.on_token(&uid, kind, result),
            ApiWriteSlot::Bind(uid) => self.on_bound(&uid, result.map(drop)),
            ApiWriteSlot::Node(name) => self.on_node_written(&name, &write, result.is_ok()),
            ApiWriteSlot::Status(uid) | ApiWriteSlot::Delete(uid) if is_lost => {
                self.on_pod_write_lost(&uid)
            }
            ApiWriteSlot::Status(uid) => self.mark(KubernetesSyncWork::Pod(uid)),
            ApiWriteSlot::Other(_) if is_lost => {
                outbox.waiting.entry(slot).or_insert(write);
                outbox.paused_until = Some(self.now + PAUSE);
            }
            ApiWriteSlot::Delete(_)
            | ApiWriteSlot::Other(_)
            | ApiWriteSlot::Eviction(_)
            | ApiWriteSlot::Event(_) => {}
        }
    }
}
