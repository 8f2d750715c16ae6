//! The calls of kube-scheduler: *filter* keeps the nodes with a fitting offer, and *bind* sets the
//! resources aside before it writes the Binding.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_framework_sdk::proto::pools::is_model;
use allotment_framework_sdk::runtime::RequestId;
use allotment_framework_sdk::{AgentId, Timestamp};
use serde_json::json;

use super::outbox::ApiWriteSlot;
use super::pod::{PodState, PodUid};
use super::queue::PodSchedulingStep;
use super::{
    ApiServerWrite, ApiWriteFailure, ApiWriteVerb, ExtenderRequest, ExtenderResponse,
    KubernetesCore, KubernetesEffect, KubernetesSyncWork,
};
use crate::spec::{fingerprint, node, spec_of, volumes};

/// How long a filter call waits for an offer, unless the master says why none comes. A refusal is a
/// `FailedScheduling` warning, so a pod that fits must outlast a busy master and other frameworks.
const FILTER_WAIT: Duration = Duration::from_secs(5);
/// The same behind so many kinds of pod that the master may not hear of this one. The
/// scheduler handles one pod at a time.
const FILTER_WAIT_BEHIND_OTHERS: Duration = Duration::from_millis(200);
/// How long a call waits for the watch to show its pod, and a bind call for an offer.
const CALL_WAIT: Duration = Duration::from_secs(2);
/// A pod that the scheduler does not bring back in this time fails one of its own filters.
const RETURN_WAIT: Duration = Duration::from_secs(10);
/// A pod that has been bound for this long is also warned of declined offers.
const LAUNCH_WAIT: Duration = Duration::from_secs(30);
/// How often a reason of the same kind is reported to pods again, and to how many pods of each
/// entry.
const REASON_REPEAT_INTERVAL: Duration = Duration::from_secs(30);
const REASON_PODS_MAX: usize = 500;

/// A filter call whose pod the watch has not shown yet.
#[derive(Debug)]
pub(super) struct EarlyFilter {
    id: RequestId,
    nodes: Vec<String>,
    until: Timestamp,
}

impl KubernetesCore {
    pub(super) fn respond(&mut self, id: RequestId, response: ExtenderResponse) {
        self.out.then.push(KubernetesEffect::Respond(id, response));
    }

    pub(super) fn on_request(&mut self, id: RequestId, request: ExtenderRequest) {
        if !self.is_active() {
            let cause = "the framework is not connected to a master and the API server";
            return self.respond(id, ExtenderResponse::Retry(cause.to_owned()));
        }
        match request {
            ExtenderRequest::Filter { uid, nodes } => {
                let until = self.now + CALL_WAIT;
                if let Some(old) = self
                    .early_filters
                    .insert(uid.clone(), EarlyFilter { id, nodes, until })
                {
                    self.respond(
                        old.id,
                        ExtenderResponse::Retry("the call was repeated".to_owned()),
                    );
                }
                self.mark(KubernetesSyncWork::Pod(uid));
            }
            ExtenderRequest::Bind { uid, node } => self.on_bind(id, &uid, node),
        }
    }

    /// Handles the filter call for a pod, once the pod and its namespace are known.
    pub(super) fn filter(&mut self, uid: &PodUid) {
        let Some(call) = self.early_filters.remove(uid) else {
            return;
        };
        let state = self
            .pods
            .get(uid)
            .filter(|it| it.node.is_none() && !it.is_deleted());
        let Some(state) = state.filter(|it| self.roles.contains_key(it.namespace())) else {
            if call.until <= self.now {
                return self.respond(
                    call.id,
                    ExtenderResponse::Retry("the pod is not waiting".to_owned()),
                );
            }
            self.schedule(call.until, KubernetesSyncWork::Pod(uid.clone()));
            self.early_filters.insert(uid.clone(), call);
            return;
        };
        if let Some(obstacle) = state.obstacle.clone() {
            return self.respond(call.id, ExtenderResponse::Refused(obstacle));
        }
        let agents = call.nodes.iter().filter_map(|name| self.nodes.agent(name));
        let (risky, safe): (Vec<_>, Vec<_>) =
            agents.partition(|it| self.would_lose_claim(&state.pod, it));
        if safe.is_empty() && !risky.is_empty() {
            let cause = "only ephemeral nodes suit it, and they delete a claim's data when they exit; add a permanent node, or accept that with the nodeSelector allot.ephemeral: \"true\"";
            return self.respond(call.id, ExtenderResponse::Refused(cause.to_owned()));
        }
        let mut eligible = self.models_for(state);
        eligible.extend(safe.into_iter().cloned());
        let others =
            (self.queue.entries.values()).filter(|it| Some(&it.role) == state.role.as_ref());
        let wait = if others.count() < self.scheduler.entries_needed() {
            FILTER_WAIT
        } else {
            FILTER_WAIT_BEHIND_OTHERS
        };
        self.enqueue(
            uid,
            eligible,
            PodSchedulingStep::Filtering {
                request: call.id,
                until: self.now + wait,
            },
        );
    }

    /// The pools whose new agents could run the pod. Only node selectors are evaluated.
    pub(super) fn models_for(&self, state: &PodState) -> BTreeSet<AgentId> {
        let spec = spec_of(&state.pod);
        let affinity = spec
            .affinity
            .as_ref()
            .and_then(|it| it.node_affinity.as_ref());
        let is_tied = affinity.is_some_and(|it| {
            it.required_during_scheduling_ignored_during_execution
                .is_some()
        });
        if is_tied || volumes::has_claims(&state.pod) {
            return BTreeSet::new();
        }
        let models = self
            .scheduler
            .plan()
            .agents
            .values()
            .filter(|it| is_model(it.agent.as_str()));
        let matching = models.filter(|model| {
            let labels = node::labels("", model);
            spec.node_selector
                .iter()
                .flatten()
                .all(|(key, value)| labels.get(key) == Some(value))
        });
        matching.map(|model| model.agent.clone()).collect()
    }

    fn on_bind(&mut self, id: RequestId, uid: &PodUid, node: String) {
        let state = self
            .pods
            .get(uid)
            .filter(|it| it.node.is_none() && it.role.is_some());
        let Some(agent) = state.and_then(|_| self.nodes.agent(&node)).cloned() else {
            return self.respond(
                id,
                ExtenderResponse::Retry("the pod or the node is gone".to_owned()),
            );
        };
        let until = self.now + CALL_WAIT;
        let step = PodSchedulingStep::Binding {
            request: id,
            node,
            until,
        };
        match self.ticket(uid) {
            Some(ticket) if matches!(ticket.step, PodSchedulingStep::Passed(_)) => {
                ticket.step = step
            }
            _ => self.enqueue(uid, BTreeSet::from([agent]), step),
        }
        self.schedule(until, KubernetesSyncWork::Pod(uid.clone()));
        self.mark(KubernetesSyncWork::Offers);
    }

    pub(super) fn write_binding(&mut self, uid: &PodUid, node: &str) {
        let Some(state) = self.pods.get(uid) else {
            return;
        };
        let binding = json!({
            "metadata": { "name": state.name(), "uid": uid },
            "target": { "kind": "Node", "name": node },
        });
        let write = ApiServerWrite::new(ApiWriteVerb::Create, state.path() + "/binding", &binding);
        self.outbox.put(ApiWriteSlot::Bind(uid.clone()), write);
    }

    pub(super) fn on_bound(&mut self, uid: &PodUid, result: Result<(), ApiWriteFailure>) {
        let Some(PodSchedulingStep::Binding {
            request: id, node, ..
        }) = self.ticket(uid).map(|it| it.step.clone())
        else {
            return;
        };
        match (result, self.pods.get_mut(uid)) {
            (Ok(()), Some(state)) => state.node = Some(node),
            (Ok(()), None) => {}
            (Err(failed), _) => {
                self.set_step(uid, PodSchedulingStep::Woken(self.now + RETURN_WAIT));
                self.release(uid);
                self.respond(id, ExtenderResponse::Retry(failed.message));
            }
        }
        self.mark(KubernetesSyncWork::Pod(uid.clone()));
    }

    pub(super) fn set_step(&mut self, uid: &PodUid, step: PodSchedulingStep) {
        if let PodSchedulingStep::Woken(until) | PodSchedulingStep::Passed(until) = step {
            self.schedule(until, KubernetesSyncWork::Pod(uid.clone()));
        }
        if let Some(ticket) = self.ticket(uid) {
            ticket.step = step;
        }
    }

    /// Lets a pod through the filter, to these nodes.
    pub(super) fn pass(&mut self, uid: &PodUid, id: RequestId, nodes: Vec<String>) {
        self.set_step(uid, PodSchedulingStep::Passed(self.now + RETURN_WAIT));
        self.respond(id, ExtenderResponse::Nodes(nodes));
    }

    /// Refuses a pod for which there is no offer, unless one may be about to arrive.
    pub(super) fn refuse_or_wait(&mut self, uid: &PodUid, is_hopeless: bool) {
        let Some(PodSchedulingStep::Filtering { request: id, until }) =
            self.ticket(uid).map(|it| it.step.clone())
        else {
            return;
        };
        if !is_hopeless && self.now < until {
            return self.schedule(until, KubernetesSyncWork::Offers);
        }
        let reason = self.wait_reason(uid);
        self.set_step(uid, PodSchedulingStep::Parked(fingerprint(&reason)));
        self.respond(id, ExtenderResponse::Refused(reason));
    }

    /// Makes the scheduler try a pod again. It does so after any change to the pod.
    pub(super) fn wake(&mut self, uid: &PodUid) {
        self.set_step(uid, PodSchedulingStep::Woken(self.now + RETURN_WAIT));
        if let Some(state) = self.pods.get(uid) {
            let annotations = json!({ "allot/retried": self.now.as_millis().to_string() });
            let patch = json!({ "metadata": { "uid": uid, "annotations": annotations } });
            self.outbox.put_other(
                "wake",
                ApiServerWrite::new(ApiWriteVerb::Patch, state.path(), &patch),
            );
        }
    }

    /// Wakes the pods that were refused before a restart or a lost lease. The scheduler itself
    /// retries them only after five minutes.
    pub(super) fn wake_refused(&mut self) {
        let refused = self.pods.iter().filter(|(_, it)| {
            it.node.is_none() && it.ticket.is_none() && it.scheduler_refusal().is_some()
        });
        for uid in refused.map(|(uid, _)| uid.clone()).collect::<Vec<_>>() {
            self.wake(&uid);
        }
    }

    /// Ends a step whose time is up.
    pub(super) fn expire_step(&mut self, uid: &PodUid) {
        let Some((step, has_offer)) = self
            .ticket(uid)
            .map(|it| (it.step.clone(), it.offer.is_some()))
        else {
            return;
        };
        // A Binding that is on its way decides the call, even if the offer has expired meanwhile.
        let is_placed = has_offer || !self.outbox.is_idle(&ApiWriteSlot::Bind(uid.clone()));
        match step {
            PodSchedulingStep::Woken(until) | PodSchedulingStep::Passed(until)
                if until <= self.now =>
            {
                self.dequeue(uid)
            }
            PodSchedulingStep::Binding {
                request: id,
                node,
                until,
            } if until <= self.now && !is_placed => {
                self.set_step(uid, PodSchedulingStep::Woken(self.now + RETURN_WAIT));
                self.respond(
                    id,
                    ExtenderResponse::Retry(format!("the room on node {node} was taken")),
                );
            }
            PodSchedulingStep::Woken(until)
            | PodSchedulingStep::Passed(until)
            | PodSchedulingStep::Binding { until, .. } => {
                self.schedule(until, KubernetesSyncWork::Pod(uid.clone()));
            }
            PodSchedulingStep::Filtering { .. }
            | PodSchedulingStep::Parked(_)
            | PodSchedulingStep::Bound => {}
        }
    }

    /// Whether the master has no room for an entry. A declined offer is no sign of that: the
    /// scheduler often chooses another node than the master did, and ordinary offers continue.
    pub(super) fn lacks_room(&self, key: &str) -> bool {
        (self.scheduler.wait_reason(key)).is_some_and(|reason| reason.kind != "declined")
    }

    /// Whether the reason of a bound pod's entry deserves a warning to that pod.
    fn is_stuck(&self, uid: &PodUid) -> bool {
        self.pods.get(uid).is_some_and(|state| {
            let is_late = state.started.is_some_and(|at| at + LAUNCH_WAIT <= self.now);
            (state.ticket.as_ref())
                .is_some_and(|it| it.offer.is_none() && (is_late || self.lacks_room(&it.key)))
        })
    }

    /// Shows the master's new reasons in `kubectl describe pod`.
    pub(super) fn report_reasons(&mut self) {
        let mut uids = Vec::new();
        for reason in self.scheduler.plan().reasons.iter() {
            let Some(entry) = self.queue.entries.get_mut(&reason.key) else {
                continue;
            };
            let is_old = |(kind, at): &(String, Timestamp)| {
                *kind != reason.kind || *at + REASON_REPEAT_INTERVAL <= self.now
            };
            if entry.last_reason.as_ref().is_none_or(is_old) {
                entry.last_reason = Some((reason.kind.clone(), self.now));
                uids.extend(
                    entry
                        .pods
                        .iter()
                        .take(REASON_PODS_MAX)
                        .map(|(_, uid)| uid.clone()),
                );
            }
        }
        for uid in uids {
            let reason = self.wait_reason(&uid);
            match self.ticket(&uid).map(|it| it.step.clone()) {
                Some(PodSchedulingStep::Parked(reported)) if reported != fingerprint(&reason) => {
                    self.wake(&uid)
                }
                Some(PodSchedulingStep::Bound) if self.is_stuck(&uid) => {
                    self.warn_pod(&uid, "FailedScheduling", &reason)
                }
                _ => {}
            }
        }
        self.mark(KubernetesSyncWork::Offers);
    }
}
