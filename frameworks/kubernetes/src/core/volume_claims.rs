//! The agents of the claims' data, and its moves by `allot volume`.

use allotment_framework_sdk::AgentId;
use allotment_framework_sdk::proto::pools::EPHEMERAL;
use allotment_framework_sdk::runtime::volumes::{
    VolumeClaim, VolumeClaims, VolumeError, VolumeRequest,
};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use serde_json::json;

use super::claims::{MOVED, SELECTED_NODE};
use super::error::PodAdmissionError;
use super::pod::PodRunState;
use super::{ApiServerWrite, ApiWriteVerb, KubernetesCore};
use crate::spec::node::AGENT;
use crate::spec::volumes::{self, disks};
use crate::spec::{NamespacedName, annotation, list, spec_of, text};

pub(super) fn claim_key(volume: &PersistentVolume) -> Option<NamespacedName> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some((claim.namespace.clone()?, claim.name.clone()?))
}

impl KubernetesCore {
    /// The agent that has a PersistentVolume's data.
    pub(crate) fn volume_agent(&self, name: &str) -> Option<&str> {
        annotation(&self.objects.volumes.get(name)?.metadata, AGENT)
    }

    /// A pod with a `nodeName` bypasses the scheduler, and would get an empty volume on that node.
    pub(super) fn check_volume_agents(
        &self,
        pod: &Pod,
        agent: &AgentId,
    ) -> Result<(), PodAdmissionError> {
        for disk in disks(&self.objects, pod) {
            if let Some(other) = self
                .volume_agent(&disk.id)
                .filter(|it| *it != agent.as_str())
            {
                return Err(PodAdmissionError::VolumeOnOtherAgent {
                    agent: other.to_owned(),
                    volume: disk.id,
                });
            }
        }
        Ok(())
    }

    /// Whether the pod would get a new volume on an ephemeral agent, without having asked for one.
    pub(super) fn would_lose_claim(&self, pod: &Pod, agent: &AgentId) -> bool {
        let spec = spec_of(pod);
        let mut selected = spec.node_selector.iter().flat_map(|it| it.keys());
        (self.scheduler.plan().agents.get(agent))
            .is_some_and(|it| it.text_attribute(EPHEMERAL).is_some())
            && list(&spec.volumes)
                .iter()
                .any(|it| it.persistent_volume_claim.is_some())
            && !selected.any(|key| key == EPHEMERAL)
            && disks(&self.objects, pod)
                .iter()
                .any(|it| self.volume_agent(&it.id).is_none())
    }

    /// `None` until the objects are known.
    pub(crate) fn volume_claims(&self) -> Option<VolumeClaims> {
        let managed_volumes = self
            .objects
            .volumes
            .iter()
            .filter(|(_, it)| volumes::is_ours(it));
        let claims = managed_volumes.map(|(id, volume)| {
            let (namespace, name) = claim_key(volume).unwrap_or_default();
            let role = self.roles.get(&namespace).and_then(|it| it.as_ref().ok());
            let mut claim = VolumeClaim::default();
            (claim.id, claim.instance, claim.container_path) = (id.clone(), id.clone(), id.clone());
            claim.agent = self.volume_agent(id).unwrap_or_default().to_owned();
            claim.role = role.map_or_else(|| crate::NAME.to_owned(), ToString::to_string);
            claim.owner = format!("{namespace}/{name}");
            claim.size_mib = volumes::size_of(volume).as_f64();
            claim.is_shared = true;
            claim
        });
        (self.has_listed).then(|| VolumeClaims::new("pvc-".to_owned(), claims.collect()))
    }

    /// The writes that carry out a request, in order.
    pub(crate) fn plan_volume_change(
        &self,
        request: &VolumeRequest,
    ) -> Result<Vec<ApiServerWrite>, VolumeError> {
        let id = &request.instance;
        let volume = self
            .objects
            .volumes
            .get(id)
            .filter(|it| volumes::is_ours(it));
        let volume = volume.ok_or_else(|| VolumeError::NotFound(id.clone()))?;
        let mut writes = Vec::new();
        for pod in self.pods.values() {
            if !disks(&self.objects, &pod.pod).iter().any(|it| it.id == *id) {
                continue;
            }
            if matches!(pod.run, PodRunState::Launched(_)) {
                return Err(VolumeError::InUse(format!(
                    "pod {}/{}",
                    pod.namespace(),
                    pod.name()
                )));
            }
            // Its controller replaces it with one that is not bound to the old node or claim.
            if matches!(pod.run, PodRunState::Unlaunched(_)) && pod.controller().is_some() {
                writes.push(ApiServerWrite::new(
                    ApiWriteVerb::Delete,
                    pod.path(),
                    &json!({}),
                ));
            }
        }
        // The name may belong to a later claim by now.
        let claim = claim_key(volume).filter(|key| {
            let spec = self.objects.claims.get(key).and_then(|it| it.spec.as_ref());
            spec.is_some_and(|spec| text(&spec.volume_name) == id)
        });
        let claim = claim
            .map(|(ns, name)| format!("/api/v1/namespaces/{ns}/persistentvolumeclaims/{name}"));
        let first = match &request.agent {
            Some(agent) => {
                let node = AgentId::parse(agent)
                    .ok()
                    .and_then(|it| self.nodes.name(&it));
                let unsuitable = || VolumeError::Unsuitable(format!("a pod of {id}"));
                let (claim, node) = claim.zip(node).ok_or_else(unsuitable)?;
                let policy = volume
                    .spec
                    .as_ref()
                    .map(|it| text(&it.persistent_volume_reclaim_policy));
                let patch = json!({ "metadata": { "annotations": { SELECTED_NODE: node, MOVED: policy } } });
                Some(ApiServerWrite::new(ApiWriteVerb::Patch, claim, &patch))
            }
            None => claim.map(|claim| ApiServerWrite::new(ApiWriteVerb::Delete, claim, &json!({}))),
        };
        let (path, uid) = (
            format!("/api/v1/persistentvolumes/{id}"),
            &volume.metadata.uid,
        );
        let deletion = [
            ApiServerWrite::new(
                ApiWriteVerb::Delete,
                &path,
                &json!({ "preconditions": { "uid": uid } }),
            ),
            ApiServerWrite::new(
                ApiWriteVerb::Patch,
                path,
                &json!({ "metadata": { "finalizers": null } }),
            ),
        ];
        Ok(first.into_iter().chain(deletion).chain(writes).collect())
    }
}
