//! Writes pods' statuses, and then acknowledges their updates and finishes their deletion.

use std::time::Duration;

use allotment_framework_sdk::Timestamp;
use serde_json::{Value, json};

use super::outbox::ApiWriteSlot;
use super::pod::{PodRunState, PodState, PodUid};
use super::{ApiServerWrite, ApiWriteVerb, KubernetesCore, KubernetesSyncWork};
use crate::spec::{ContainerStage, fingerprint, status};

/// How long the status of a starting pod is not written. Most pods run before that.
const QUIET_START: Duration = Duration::from_millis(700);
const RETRY_WRITE: Duration = Duration::from_secs(1);

impl KubernetesCore {
    /// Writes a bound pod's status. Once that is stored, acknowledges and finishes a deletion.
    pub(super) fn sync_status(&mut self, uid: &PodUid) {
        let ephemeral = self.ephemeral_statuses(uid);
        let Some(state) = self.pods.get_mut(uid).filter(|it| it.node.is_some()) else {
            return;
        };
        if state.is_ephemeral() {
            return self.report_ephemeral(uid);
        }
        let quiet_until = state
            .started
            .map(|at| at + QUIET_START)
            .filter(|at| self.now < *at);
        if let Some(until) = quiet_until.filter(|_| status::phase(&state.statuses()) == "Pending") {
            return self.schedule(until, KubernetesSyncWork::Pod(uid.clone()));
        }
        let agent = state
            .node
            .as_deref()
            .and_then(|node| self.nodes.agent(node));
        let host = agent
            .and_then(|agent| self.nodes.facts(agent))
            .map(|facts| facts.address);
        let slot = ApiWriteSlot::Status(uid.clone());
        if !state.is_finished() {
            let mut patch =
                json!({ "metadata": { "uid": uid }, "status": status_of(state, host, self.now) });
            if !ephemeral.is_empty() {
                patch["status"]["ephemeralContainerStatuses"] = json!(ephemeral);
            }
            let write = ApiServerWrite::new(ApiWriteVerb::Patch, state.path() + "/status", &patch);
            if state.written.replace(fingerprint(&write.body)) != state.written {
                self.outbox.put(slot.clone(), write);
            }
        }
        if !self.outbox.is_idle(&slot) {
            return;
        }
        // A ReplicaSet replaces a failed pod, but never deletes it.
        let is_replaced = state.disruption.is_some()
            && state.controller().is_some_and(|it| it.kind == "ReplicaSet");
        let is_final = state.pod.metadata.deletion_grace_period_seconds == Some(0);
        if state.run == PodRunState::Ended
            && (state.is_deleted() || is_replaced)
            && !is_final
            && !std::mem::replace(&mut state.is_deletion_sent, true)
        {
            let options = json!({ "gracePeriodSeconds": 0, "preconditions": { "uid": uid } });
            self.outbox.put(
                ApiWriteSlot::Delete(uid.clone()),
                ApiServerWrite::new(ApiWriteVerb::Delete, state.path(), &options),
            );
        }
        // Until a container has run, the pod may be launched again, and `relaunch_later` does this.
        if state.has_run() || state.run == PodRunState::Ended {
            for call in std::mem::take(&mut state.unacknowledged).into_values() {
                self.call(call);
            }
        }
    }

    pub(super) fn on_pod_write_lost(&mut self, uid: &PodUid) {
        if let Some(state) = self.pods.get_mut(uid) {
            (state.written, state.is_deletion_sent) = (None, false);
            self.schedule(self.now + RETRY_WRITE, KubernetesSyncWork::Pod(uid.clone()));
        }
    }
}

fn status_of(state: &mut PodState, host: Option<std::net::IpAddr>, now: Timestamp) -> Value {
    let shown = state.shown_statuses();
    let all: Vec<_> = state
        .containers
        .iter()
        .map(|it| it.stage)
        .zip(&shown)
        .collect();
    let facts = (
        state.address.is_some() && state.run != PodRunState::Ended,
        state.unreachable_since.is_none(),
    );
    let mut conditions = status::conditions(&state.pod, &all, facts, &state.conditions, now);
    let disruption = state
        .disruption
        .as_ref()
        .filter(|_| state.run == PodRunState::Ended);
    if let Some(evicted) = disruption.filter(|it| it.reason == "Evicted") {
        let cause = ("TerminationByKubelet", evicted.message.as_str());
        conditions.push(status::condition(
            ("DisruptionTarget", true),
            cause,
            &state.conditions,
            now,
        ));
    }
    let phase = match (disruption, status::phase(&all)) {
        (Some(_), _) => "Failed",
        (None, "Succeeded" | "Failed") if state.run != PodRunState::Ended => "Running",
        (None, phase) => phase,
    };
    let (main, early): (Vec<_>, Vec<_>) = all
        .iter()
        .partition(|(stage, _)| *stage == ContainerStage::Main);
    let statuses = |part: Vec<&(ContainerStage, _)>| {
        json!(part.into_iter().map(|(_, it)| it).collect::<Vec<_>>())
    };
    let mut status = json!({
        "phase": phase,
        "conditions": conditions,
        "containerStatuses": statuses(main),
        "initContainerStatuses": statuses(early),
        "startTime": state.started.map(Timestamp::utc),
        "reason": disruption.map(|it| it.reason),
        "message": disruption.map(|it| &it.message),
    });
    for (field, address) in [("hostIP", host), ("podIP", state.address)] {
        if let Some(address) = address {
            status[field] = json!(address);
            status[format!("{field}s")] = json!([{ "$patch": "replace" }, { "ip": address }]);
        }
    }
    state.conditions = conditions;
    status
}
