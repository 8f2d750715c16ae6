//! Events: repetitions raise a count, and routine ones wait for a quiet moment.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::Timestamp;
use k8s_openapi::api::core::v1::ContainerStatus;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use super::outbox::ApiWriteSlot;
use super::pod::PodUid;
use super::{ApiServerWrite, ApiWriteVerb, KubernetesCore, KubernetesSyncWork};
use crate::spec::{ephemeral, fingerprint, list, spec_of, status, text};

/// A condition that lasts is reported again after this long.
pub(super) const REPEAT_AFTER: Duration = Duration::from_secs(60);
/// The API server's `--event-ttl`.
const KEPT_FOR: Duration = Duration::from_secs(3600);
/// Beyond this many, counts start again.
const SERIES_MAX: usize = 100_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EventKind {
    /// Something routine has happened.
    Normal,
    /// Something has gone wrong once more.
    Failure,
    /// Something is still wrong.
    Condition,
}

#[derive(Debug)]
struct EventSeries {
    count: u32,
    first: Timestamp,
    last: Timestamp,
}

#[derive(Debug, Default)]
pub(super) struct Events {
    /// By the hash of object, reason and message.
    series: BTreeMap<u64, EventSeries>,
    pruned: Option<Timestamp>,
}

/// The kind and metadata of an Event's object, and the path of a container in it.
type EventSubject<'a> = (&'a str, &'a ObjectMeta, Option<String>);

impl Events {
    /// The Event's name and its write, unless it repeats a condition too soon.
    fn record(
        &mut self,
        now: Timestamp,
        subject: EventSubject<'_>,
        kind: EventKind,
        (reason, message): (&str, &str),
    ) -> Option<(String, ApiServerWrite)> {
        if self.pruned.is_none_or(|at| at + REPEAT_AFTER <= now) {
            let is_full = self.series.len() > SERIES_MAX;
            self.series
                .retain(|_, it| !is_full && now < it.last + KEPT_FOR);
            self.pruned = Some(now);
        }
        let (object_kind, meta, field) = subject;
        let (namespace, object) = (text(&meta.namespace), text(&meta.name));
        let uid = ephemeral::real_uid(text(&meta.uid));
        let hash = fingerprint(&(uid, &field, reason, message));
        let series = self.series.entry(hash).or_insert(EventSeries {
            count: 0,
            first: now,
            last: now,
        });
        if kind == EventKind::Condition && series.count > 0 && now < series.last + REPEAT_AFTER {
            return None;
        }
        (series.count, series.last) = (series.count.saturating_add(1), now);
        let name = format!(
            "{}.{hash:x}",
            format!("{object:.200}").trim_end_matches(['-', '.'])
        );
        let version = if object_kind == "Ingress" {
            "networking.k8s.io/v1"
        } else {
            "v1"
        };
        let event = json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": { "name": name },
            "involvedObject": {
                "apiVersion": version,
                "kind": object_kind,
                "namespace": namespace,
                "name": object,
                "uid": uid,
                "fieldPath": field.unwrap_or_default(),
            },
            "type": if kind == EventKind::Normal { "Normal" } else { "Warning" },
            "reason": reason,
            "message": message,
            "source": { "component": "allotment" },
            "count": series.count,
            "firstTimestamp": series.first.utc(),
            "lastTimestamp": now.utc(),
        });
        let write = ApiServerWrite::new(
            ApiWriteVerb::Create,
            format!("/api/v1/namespaces/{namespace}/events"),
            &event,
        );
        let write = if series.count > 1 {
            as_update(&name, write)
        } else {
            write
        };
        Some((name, write))
    }
}

/// Turns the creation of an Event into a write that also succeeds if it exists.
pub(super) fn as_update(name: &str, write: ApiServerWrite) -> ApiServerWrite {
    ApiServerWrite {
        verb: ApiWriteVerb::Apply,
        path: format!("{}/{name}", write.path),
        ..write
    }
}

impl KubernetesCore {
    /// Reports a problem of an object. Calling it again while the problem lasts keeps the Event
    /// current.
    pub(super) fn warn(&mut self, (kind, meta): (&str, &ObjectMeta), reason: &str, message: &str) {
        let event = self.events.record(
            self.now,
            (kind, meta, None),
            EventKind::Condition,
            (reason, message),
        );
        if let Some((name, write)) = event {
            self.outbox
                .put_event(ApiWriteSlot::Event(name), write, None);
        }
    }

    pub(super) fn warn_pod(&mut self, uid: &str, reason: &str, message: &str) {
        self.pod_event(uid, None, EventKind::Condition, (reason, message));
    }

    fn pod_event(
        &mut self,
        uid: &str,
        container: Option<&str>,
        kind: EventKind,
        content: (&str, &str),
    ) {
        let Some(state) = self.pods.get(uid) else {
            return;
        };
        let field = container.map(|name| {
            let is_early = list(&spec_of(&state.pod).init_containers)
                .iter()
                .any(|it| it.name == name);
            let part = match (state.is_ephemeral(), is_early) {
                (true, _) => "ephemeralContainers",
                (false, true) => "initContainers",
                (false, false) => "containers",
            };
            format!("spec.{part}{{{name}}}")
        });
        if let Some((name, write)) =
            self.events
                .record(self.now, ("Pod", &state.pod.metadata, field), kind, content)
        {
            let routine_since = (kind == EventKind::Normal).then_some(self.now);
            self.outbox
                .put_event(ApiWriteSlot::Event(name), write, routine_since);
        }
    }

    /// Reports what has happened to a container between two of its statuses.
    pub(super) fn report_progress(
        &mut self,
        uid: &str,
        before: &ContainerStatus,
        after: &ContainerStatus,
    ) {
        let (name, container) = (&after.name, Some(after.name.as_str()));
        let is_new_run = status::has_run(after)
            && (!status::has_run(before) || before.restart_count != after.restart_count);
        if is_new_run {
            let pulled = format!("Container image {:?} is present on the node", after.image);
            self.pod_event(uid, container, EventKind::Normal, ("Pulled", &pulled));
            self.pod_event(
                uid,
                container,
                EventKind::Normal,
                ("Started", &format!("Started container {name}")),
            );
        }
        if status::is_backing_off(after) && (is_new_run || !status::is_backing_off(before)) {
            self.pod_event(
                uid,
                container,
                EventKind::Failure,
                ("BackOff", &back_off_message(name)),
            );
        }
    }

    pub(super) fn report_kill(&mut self, uid: &str, container: &str, message: &str) {
        self.pod_event(
            uid,
            Some(container),
            EventKind::Normal,
            ("Killing", message),
        );
    }

    /// Reports the lasting problems of a launched pod's containers, and keeps doing so.
    pub(super) fn report_problems(&mut self, uid: &PodUid) {
        let Some(state) = self.pods.get(uid) else {
            return;
        };
        let mut problems = Vec::new();
        for (container, shown) in state.containers.iter().zip(state.shown_statuses()) {
            let waiting = shown.state.as_ref().and_then(|it| it.waiting.as_ref());
            let problem = match waiting.and_then(|it| it.message.as_ref()) {
                _ if status::is_backing_off(&shown) => {
                    Some(("BackOff", back_off_message(&shown.name)))
                }
                Some(message) => Some(("Failed", format!("container {}: {message}", shown.name))),
                None => container.probe_failure.clone().map(|it| ("Unhealthy", it)),
            };
            problems.extend(problem.map(|it| (shown.name, it)));
        }
        for (container, (reason, message)) in problems {
            self.pod_event(
                uid,
                Some(&container),
                EventKind::Condition,
                (reason, &message),
            );
            self.schedule(
                self.now + REPEAT_AFTER,
                KubernetesSyncWork::Pod(uid.clone()),
            );
        }
    }

    pub(super) fn report_probe_failure(&mut self, uid: &str, container: &str, failure: &str) {
        self.pod_event(
            uid,
            Some(container),
            EventKind::Failure,
            ("Unhealthy", failure),
        );
    }
}

fn back_off_message(container: &str) -> String {
    format!("Back-off restarting failed container {container}")
}
