//! Answers about pods: why one waits, and where its containers are.

use std::collections::BTreeMap;

use allotment_framework_sdk::runtime::{Explanation, Query};
use allotment_framework_sdk::security::{Object, Right};
use allotment_framework_sdk::{AgentId, FrameworkId, TaskId};

use super::KubernetesCore;
use super::error::ContainerLookupError;
use super::pod::{PodRunState, PodState};
use crate::spec::{NamespacedName, status, text};

/// A container whose logs are read, or in which a command runs.
#[derive(Debug)]
pub(crate) struct PodContainerTarget {
    pub(crate) agent: AgentId,
    pub(crate) framework: FrameworkId,
    pub(crate) task: TaskId,
    /// It has run, and waits for its restart.
    pub(crate) is_waiting: bool,
}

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
    fn diagnosis(&self, uid: &str, state: &PodState) -> (&'static str, Option<String>) {
        let troubled = state.containers.iter().find_map(|it| {
            let waiting = it.status.state.as_ref()?.waiting.as_ref()?;
            Some(format!(
                "container {}: {}",
                it.status.name,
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
            if is_named.is_none() && cause.is_none() {
                continue;
            }
            let describe_node = || format!("its node is {}", text(&state.node));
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

    pub(crate) fn target(
        &self,
        pod: &NamespacedName,
        container: &str,
    ) -> Result<PodContainerTarget, ContainerLookupError> {
        let state = self.uids.get(pod).and_then(|uid| self.pods.get(uid));
        let state = state.ok_or_else(|| ContainerLookupError::UnknownPod { pod: pod.1.clone() })?;
        let found = state
            .containers
            .iter()
            .find(|it| it.status.name == container);
        let found = found.ok_or_else(|| ContainerLookupError::UnknownContainer {
            pod: pod.1.clone(),
            container: container.to_owned(),
        })?;
        let waiting = found
            .status
            .state
            .as_ref()
            .and_then(|it| it.waiting.as_ref());
        if !status::has_run(&found.status) {
            let reason = waiting.map_or("it never ran", |it| text(&it.reason));
            return Err(ContainerLookupError::NotStarted {
                pod: pod.1.clone(),
                container: container.to_owned(),
                reason: reason.to_owned(),
            });
        }
        let location = self.agent_of(state).zip(self.framework.clone());
        let (agent, framework) =
            location.ok_or_else(|| ContainerLookupError::NodeGone { pod: pod.1.clone() })?;
        Ok(PodContainerTarget {
            agent,
            framework,
            task: found.task.clone(),
            is_waiting: waiting.is_some(),
        })
    }

    /// The numbers of pods that wait, and that have tasks.
    pub(crate) fn counts(&self) -> (usize, usize) {
        let count = |is_it: fn(&PodRunState) -> bool| {
            self.pods.values().filter(|it| is_it(&it.run)).count()
        };
        (
            count(|run| matches!(run, PodRunState::Unlaunched(_))),
            count(|run| matches!(run, PodRunState::Launched(_))),
        )
    }
}
