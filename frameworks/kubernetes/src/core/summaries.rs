//! The list of pods that `allot ps` and the web UI show.

use allotment_framework_sdk::security::{Caller, Object, Right};
use serde::{Deserialize, Serialize};

use super::KubernetesCore;
use super::pod::{PodRunState, PodState};
use crate::spec::status;

/// An item of `/v1/pods`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PodSummary {
    /// `NAMESPACE/NAME`.
    pub id: String,
    /// The role of its namespace.
    pub role: Option<String>,
    /// The word that `allot why` uses.
    pub state: String,
    /// Why it waits or fails.
    pub cause: Option<String>,
    /// Its node's name in Kubernetes.
    pub node: Option<String>,
    /// `KIND/NAME` of its controller.
    pub controller: Option<String>,
    /// In seconds since the Unix epoch.
    pub created: Option<f64>,
    /// Init containers come first.
    pub containers: Vec<ContainerSummary>,
}

/// One container of a pod.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ContainerSummary {
    /// Its name in the pod.
    pub name: String,
    /// Its image.
    pub image: String,
    /// How often it was restarted.
    pub restarts: i32,
    /// Its task, once the pod is launched.
    pub task: Option<String>,
}

impl KubernetesCore {
    /// The pods that `caller` may view, sorted by id.
    pub(crate) fn pod_summaries(&self, caller: &Caller) -> Vec<PodSummary> {
        let summary = |(uid, pod): (&String, &PodState)| {
            let role = self
                .roles
                .get(pod.namespace())
                .and_then(|it| it.as_ref().ok());
            let object = role.map_or(Object::Cluster, |it| Object::Role(it.as_str()));
            if pod.is_ephemeral() || !caller.can(Right::View, object) {
                return None;
            }
            let (state, cause) = self.diagnosis(uid, pod);
            let is_launched = !matches!(pod.run, PodRunState::Unlaunched(_));
            let containers = pod.containers.iter().map(|it| ContainerSummary {
                name: it.status.name.clone(),
                image: it.status.image.clone(),
                restarts: it.status.restart_count,
                task: is_launched.then(|| it.task.to_string()),
            });
            let created = pod.pod.metadata.creation_timestamp.as_ref();
            Some(PodSummary {
                id: format!("{}/{}", pod.namespace(), pod.name()),
                role: role.map(ToString::to_string),
                state: state.to_owned(),
                cause,
                node: pod.node.clone(),
                controller: pod
                    .controller()
                    .map(|it| format!("{}/{}", it.kind, it.name)),
                created: created.map(|it| status::timestamp(it).as_secs_f64()),
                containers: containers.collect(),
            })
        };
        let mut pods = Vec::from_iter(self.pods.iter().filter_map(summary));
        pods.sort_by(|a, b| a.id.cmp(&b.id));
        pods
    }
}
