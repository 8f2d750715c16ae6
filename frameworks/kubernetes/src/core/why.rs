//! Answers about pods: why one waits, and what isolates it.

use std::collections::BTreeMap;

use allotment_framework_sdk::runtime::{Explanation, Query};
use allotment_framework_sdk::security::{Object, Right};

use super::KubernetesCore;
use super::pod::{PodRunState, PodState};
use crate::spec::{status, text};

impl KubernetesCore {
    /// The master's reason why a queued pod has no offer.
    pub(super) fn wait_reason(&self, uid: &str) -> String {
        let state = self.pods.get(uid);
        let ticket = state.and_then(|it| it.ticket.as_ref());
        match ticket.and_then(|it| self.scheduler.wait_reason(&it.key)) {
            Some(reason) if reason.advice.is_empty() => reason.cause.clone(),
            Some(reason) => format!("{}. {}", reason.cause.trim_end_matches('.'), reason.advice),
            None => {
                let role = state
                    .and_then(|it| it.role.as_ref())
                    .map_or("", |it| it.as_str());
                format!("waiting for an offer in role {role}")
            }
        }
    }

    /// The state of a pod, and its cause if something is wrong.
    pub(super) fn diagnosis(&self, uid: &str, state: &PodState) -> (&'static str, Option<String>) {
        let troubled = state.shown_statuses().into_iter().find_map(|it| {
            let waiting = it.state.as_ref()?.waiting.as_ref()?;
            Some(format!(
                "container {}: {}",
                it.name,
                waiting.message.as_ref()?
            ))
        });
        match &state.run {
            PodRunState::Unlaunched(_) => {
                let queued = state.ticket.as_ref().map(|_| self.wait_reason(uid));
                let refusal = state.scheduler_refusal().map(str::to_owned);
                let cause = state.obstacle.clone().or(queued).or(refusal);
                (
                    "waiting",
                    cause.or_else(|| Some("kube-scheduler has not placed it yet".to_owned())),
                )
            }
            PodRunState::Launched(agent) if state.unreachable_since.is_some() => (
                "unreachable",
                Some(format!("its agent {agent} is unreachable")),
            ),
            PodRunState::Launched(_) if troubled.is_some() => ("failing", troubled),
            PodRunState::Launched(_) if state.is_ready() => ("running", None),
            PodRunState::Launched(_) => ("starting", None),
            PodRunState::Ended if status::phase(&state.statuses()) == "Succeeded" => {
                ("completed", None)
            }
            PodRunState::Ended => ("failed", None),
        }
    }

    /// A subject is `NAMESPACE/POD` or `POD`. The list has one item for each controller.
    pub(super) fn explanations(&self, query: &Query) -> Vec<Explanation> {
        let mut items: BTreeMap<&str, (Explanation, usize)> = BTreeMap::new();
        for (uid, state) in &self.pods {
            let (namespace, name) = (state.namespace(), state.name());
            let id = format!("{namespace}/{name}");
            let role = self.roles.get(namespace).and_then(|it| it.as_ref().ok());
            let object = role.map_or(Object::Cluster, |it| Object::Role(it.as_str()));
            let is_named = query.subject.as_ref().map(|it| *it == id || it == name);
            if is_named == Some(false) || !query.caller.can(Right::View, object) {
                continue;
            }
            let (word, cause) = self.diagnosis(uid, state);
            if (is_named.is_none() || state.is_ephemeral()) && cause.is_none() {
                continue;
            }
            let is_enforced = self
                .agent_of(state)
                .is_none_or(|it| !self.nodes.is_outdated(&it));
            let describe_node = || match Vec::from_iter(self.firewalls.selecting(state)).join(", ")
            {
                names if names.is_empty() || !is_enforced => {
                    format!("its node is {}", text(&state.node))
                }
                names => format!(
                    "its node is {}, and its connections are limited by NetworkPolicy {names}",
                    text(&state.node)
                ),
            };
            let mut item = Explanation::new("pod", &id, word, &cause.unwrap_or_else(describe_node));
            item.next = format!(
                "Run `kubectl describe pod {name} --namespace {namespace}` for its events."
            );
            let created = state.pod.metadata.creation_timestamp.as_ref();
            item.since = created.map(|it| status::timestamp(it).as_secs_f64());
            items.entry(state.budget()).or_insert((item, 0)).1 += 1;
        }
        let counted = items.into_values().map(|(item, count)| Explanation {
            extent: if count == 1 {
                "1 pod".to_owned()
            } else {
                format!("{count} pods")
            },
            ..item
        });
        counted.collect()
    }

    /// The numbers of pods that wait, and that have tasks.
    pub(crate) fn counts(&self) -> (usize, usize) {
        let count = |is_it: fn(&PodRunState) -> bool| {
            self.pods
                .values()
                .filter(|it| !it.is_ephemeral() && is_it(&it.run))
                .count()
        };
        (
            count(|run| matches!(run, PodRunState::Unlaunched(_))),
            count(|run| matches!(run, PodRunState::Launched(_))),
        )
    }
}
