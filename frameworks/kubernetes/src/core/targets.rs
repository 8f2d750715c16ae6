//! Where the containers of pods are, for logs, streams and metrics.

use allotment_framework_sdk::{AgentId, FrameworkId, TaskId, Timestamp};

use super::KubernetesCore;
use super::error::ContainerLookupError;
use super::pod::{ContainerState, PodState};
use crate::spec::{ContainerStage, NamespacedName, status, text};

/// A container whose logs are read, or in which a command runs.
#[derive(Debug)]
pub(crate) struct PodContainerTarget {
    pub(crate) agent: AgentId,
    pub(crate) framework: FrameworkId,
    pub(crate) task: TaskId,
    /// It has run, and waits for its restart.
    pub(crate) is_waiting: bool,
    pub(crate) running_since: Option<Timestamp>,
    pub(crate) n_restarts: i32,
}

/// A node, or a pod with the names and tasks of its running containers.
#[derive(Debug)]
pub(crate) struct MeasuredObject {
    pub(crate) agent: AgentId,
    pub(crate) containers: Vec<(String, TaskId)>,
}

impl KubernetesCore {
    fn named(&self, pod: &NamespacedName) -> Result<&PodState, ContainerLookupError> {
        let state = self.uids.get(pod).and_then(|uid| self.pods.get(uid));
        state.ok_or_else(|| ContainerLookupError::UnknownPod { pod: pod.1.clone() })
    }

    pub(crate) fn target(
        &self,
        pod: &NamespacedName,
        container: &str,
    ) -> Result<PodContainerTarget, ContainerLookupError> {
        let state = self.named(pod)?;
        let ephemeral = self
            .ephemeral_uids(state.real_uid())
            .into_iter()
            .filter_map(|it| self.pods.get(&it));
        let mut all = [state]
            .into_iter()
            .chain(ephemeral)
            .flat_map(|it| it.containers.iter().zip(it.shown_statuses()));
        let found = all.find(|(it, _)| it.status.name == container);
        let (found, shown) = found.ok_or_else(|| ContainerLookupError::UnknownContainer {
            pod: pod.1.clone(),
            container: container.to_owned(),
        })?;
        if !status::has_run(&shown) {
            let waiting = shown.state.as_ref().and_then(|it| it.waiting.as_ref());
            return Err(ContainerLookupError::NotStarted {
                pod: pod.1.clone(),
                container: container.to_owned(),
                reason: waiting
                    .map_or("it never ran", |it| text(&it.reason))
                    .to_owned(),
            });
        }
        self.locate(state, found)
    }

    /// A running container, for the pod's network.
    pub(crate) fn network_target(
        &self,
        pod: &NamespacedName,
    ) -> Result<PodContainerTarget, ContainerLookupError> {
        let state = self.named(pod)?;
        let running = state
            .containers
            .iter()
            .find(|it| status::running_since(&it.status).is_some());
        self.locate(
            state,
            running.ok_or_else(|| ContainerLookupError::NothingRuns { pod: pod.1.clone() })?,
        )
    }

    fn locate(
        &self,
        state: &PodState,
        container: &ContainerState,
    ) -> Result<PodContainerTarget, ContainerLookupError> {
        let status = &container.status;
        // `down` removes the framework, but its tasks' sandboxes stay.
        let framework = status::framework(status).or_else(|| self.framework.clone());
        let location = self.agent_of(state).zip(framework);
        let (agent, framework) = location.ok_or_else(|| ContainerLookupError::NodeGone {
            pod: state.name().to_owned(),
        })?;
        Ok(PodContainerTarget {
            agent,
            framework,
            task: container.task.clone(),
            is_waiting: status.state.as_ref().is_some_and(|it| it.waiting.is_some()),
            running_since: status::running_since(status),
            n_restarts: status.restart_count,
        })
    }

    /// What to measure for each pod or node. A node has no namespace.
    pub(crate) fn measured(
        &self,
        objects: &[NamespacedName],
    ) -> (Option<FrameworkId>, Vec<Option<MeasuredObject>>) {
        let measured = objects.iter().map(|key| {
            if key.0.is_empty() {
                return Some(MeasuredObject {
                    agent: self.nodes.agent(&key.1)?.clone(),
                    containers: Vec::new(),
                });
            }
            let state = self
                .named(key)
                .ok()
                .filter(|it| it.unreachable_since.is_none())?;
            let running = state.containers.iter().filter(|it| {
                it.stage != ContainerStage::Init && status::running_since(&it.status).is_some()
            });
            let containers: Vec<_> = running
                .map(|it| (it.status.name.clone(), it.task.clone()))
                .collect();
            let agent = self.agent_of(state).filter(|_| !containers.is_empty())?;
            Some(MeasuredObject { agent, containers })
        });
        (self.framework.clone(), measured.collect())
    }
}
