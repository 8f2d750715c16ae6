//! Writes to the API server: at most one per slot at a time, of which the latest wins.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use super::pod::PodUid;
use super::{ApiServerWrite, ApiWriteFailure, ApiWriteVerb, KubernetesCore, KubernetesSyncWork};
use crate::spec::volumes::TokenKind;
use crate::spec::{fingerprint, text};

/// Enough to keep etcd's group commit busy.
const IN_FLIGHT_MAX: usize = 32;
/// With more writes waiting, Events are dropped.
const EVENTS_UNTIL: usize = 20_000;
/// The pause after the API server was unavailable.
const PAUSE: Duration = Duration::from_millis(250);

/// The subject of a write, the most urgent first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ApiWriteSlot {
    Token(PodUid, TokenKind),
    Bind(PodUid),
    Node(String),
    Status(PodUid),
    Delete(PodUid),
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

    pub(super) const fn paused_until(&self) -> Option<Timestamp> {
        self.paused_until
    }

    /// The writes to send now.
    pub(super) fn take(&mut self, now: Timestamp) -> Vec<(ApiWriteSlot, ApiServerWrite)> {
        self.paused_until.take_if(|until| *until <= now);
        if self.paused_until.is_some() {
            return Vec::new();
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
        match slot {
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

    /// Reports a warning about an object. Its name follows from its content, so the API server
    /// rejects repetitions.
    pub(super) fn warn(&mut self, (kind, meta): (&str, &ObjectMeta), reason: &str, message: &str) {
        if self.outbox.waiting.len() >= EVENTS_UNTIL {
            return;
        }
        let (namespace, object) = (text(&meta.namespace), text(&meta.name));
        let stem = format!("{object:.200}");
        let hash = fingerprint(&(&meta.uid, reason, message));
        let name = format!("{}.{hash:x}", stem.trim_end_matches(['-', '.']));
        let version = if matches!(kind, "NetworkPolicy" | "Ingress") {
            "networking.k8s.io/v1"
        } else {
            "v1"
        };
        let event = json!({
            "metadata": { "name": name },
            "involvedObject": {
                "apiVersion": version, "kind": kind, "namespace": namespace, "name": object, "uid": meta.uid,
            },
            "type": "Warning",
            "reason": reason,
            "message": message,
            "source": { "component": "allotment" },
            "count": 1,
            "firstTimestamp": self.now.utc(),
            "lastTimestamp": self.now.utc(),
        });
        let path = format!("/api/v1/namespaces/{namespace}/events");
        self.outbox.put(
            ApiWriteSlot::Event(name),
            ApiServerWrite::new(ApiWriteVerb::Create, path, &event),
        );
    }

    /// Reports a warning about a pod, without repeating a request.
    pub(super) fn warn_pod(&mut self, uid: &str, reason: &str, message: &str) {
        let Some(state) = self.pods.get_mut(uid) else {
            return;
        };
        if state.warned.len() > 64 {
            state.warned.clear();
        }
        if state.warned.insert(fingerprint(&(reason, message))) {
            let meta = state.pod.metadata.clone();
            self.warn(("Pod", &meta), reason, message);
        }
    }
}
