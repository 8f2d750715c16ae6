//! Provisions PersistentVolumes for claims, and destroys the data of released ones.
//!
//! A volume's directory is created with the launch of the first pod that uses it.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::scheduling::OpenOffer;
use allotment_framework_sdk::{AgentId, Lot, Operation, Resources, Role, Timestamp};
use serde_json::json;

use super::io::StorageClassSettings;
use super::objects::store;
use super::{ApiServerWrite, ApiWriteVerb, KubernetesCore, KubernetesSyncWork};
use crate::spec::node::{AGENT, agent_label};
use crate::spec::volumes::{self, PROVISIONED_BY, PROVISIONER};
use crate::spec::{NamespacedName, annotation, text};

/// How long the master may take to list a volume that was just created.
const CREATION: Duration = Duration::from_secs(10);
pub(super) const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// On a claim whose volume was moved. The value is the volume's reclaim policy.
pub(super) const MOVED: &str = "allot/moved-volume";

#[derive(Debug, Default)]
pub(super) struct VolumeClaimState {
    /// The reclaim policy of each StorageClass that names our provisioner.
    classes: BTreeMap<String, String>,
    /// Since when each volume is being created.
    creating: BTreeMap<String, Timestamp>,
    /// The role of each released volume whose data still exists.
    released: BTreeMap<String, Role>,
}

impl VolumeClaimState {
    pub(super) fn set_creating(&mut self, volumes: &Resources, since: Option<Timestamp>) {
        for (_, volume) in volumes.volumes() {
            store(&mut self.creating, volume.id.clone(), since);
        }
    }

    pub(super) fn roles(&self) -> impl Iterator<Item = &Role> {
        self.released.values()
    }

    pub(super) fn wants_offers(&self, role: &Role) -> bool {
        self.roles().any(|it| it == role)
    }
}

/// The volume with this id among some resources.
pub(super) fn with_id(resources: &Resources, id: &str) -> Resources {
    resources.filter(|_, lot| lot.volume().is_some_and(|volume| volume.id == id))
}

/// The reserved disk that volumes are made of.
pub(super) fn reserved_for(volumes: &Resources) -> Resources {
    volumes.relotted(Lot::without_volume)
}

impl KubernetesCore {
    pub(super) fn has_volume(&self, agent: &AgentId, id: &str) -> bool {
        let total = self.scheduler.plan().agents.get(agent);
        total.is_some_and(|it| it.resources.volumes().any(|(_, volume)| volume.id == id))
    }

    pub(super) fn may_create(&self, agent: &AgentId, id: &str) -> bool {
        let is_under_way = self
            .claims
            .creating
            .get(id)
            .is_some_and(|since| self.now < *since + CREATION);
        !is_under_way
            && self.scheduler.plan().agents.contains_key(agent)
            && !self.has_volume(agent, id)
    }

    pub(super) fn on_class(&mut self, name: String, class: Option<StorageClassSettings>) {
        let managed_class = class.filter(|it| it.provisioner == PROVISIONER);
        store(
            &mut self.claims.classes,
            name,
            managed_class.map(|it| it.reclaim_policy),
        );
        self.due.extend(
            self.objects
                .claims
                .keys()
                .cloned()
                .map(KubernetesSyncWork::Claim),
        );
    }

    /// Agents or their volumes have changed.
    pub(super) fn on_totals_changed(&mut self) {
        self.claims
            .creating
            .retain(|_, since| self.now < *since + CREATION);
        let volumes = self.objects.volumes.iter();
        let released = volumes.filter(|(_, it)| {
            it.status
                .as_ref()
                .is_some_and(|it| text(&it.phase) == "Released")
        });
        self.due
            .extend(released.map(|(name, _)| KubernetesSyncWork::Volume(name.clone())));
    }

    /// Creates the PersistentVolume once the scheduler has chosen the claim's node.
    pub(super) fn sync_claim(&mut self, key: &NamespacedName) {
        let Some((claim, spec)) = self
            .objects
            .claims
            .get(key)
            .and_then(|it| Some((it, it.spec.as_ref()?)))
        else {
            return;
        };
        let (class, disk) = (text(&spec.storage_class_name), volumes::disk_for(claim));
        // A move deletes the PersistentVolume, because its node cannot change.
        let is_moved = annotation(&claim.metadata, MOVED).is_some()
            && claim.metadata.deletion_timestamp.is_none()
            && text(&spec.volume_name) == disk.id;
        let Some(policy) = self
            .claims
            .classes
            .get(class)
            .filter(|_| text(&spec.volume_name).is_empty() || is_moved)
        else {
            return;
        };
        let unsupported = [
            ("spec.volumeMode Block", text(&spec.volume_mode) == "Block"),
            (
                "spec.dataSource",
                spec.data_source.is_some() || spec.data_source_ref.is_some(),
            ),
            ("spec.selector", spec.selector.is_some()),
        ];
        if let Some((field, _)) = unsupported.into_iter().find(|(_, is_set)| *is_set) {
            let meta = claim.metadata.clone();
            return self.warn(
                ("PersistentVolumeClaim", &meta),
                "Unsupported",
                &format!("{field} is not supported; remove it"),
            );
        }
        let policy = match annotation(&claim.metadata, MOVED) {
            Some("Retain") if is_moved => "Retain",
            _ => policy,
        };
        let agent =
            annotation(&claim.metadata, SELECTED_NODE).and_then(|node| self.nodes.agent(node));
        let Some(agent) = agent.filter(|_| !self.objects.volumes.contains_key(&disk.id)) else {
            return;
        };
        let size = spec
            .resources
            .as_ref()
            .and_then(|it| it.requests.as_ref()?.get("storage"));
        let term = json!({ "key": AGENT, "operator": "In", "values": [agent_label(agent)] });
        let volume = json!({
            "metadata": {
                "name": disk.id,
                "annotations": { PROVISIONED_BY: PROVISIONER, AGENT: agent.as_str() },
            },
            "spec": {
                "capacity": { "storage": size },
                "accessModes": spec.access_modes,
                "storageClassName": class,
                "persistentVolumeReclaimPolicy": policy,
                "claimRef": {
                    "apiVersion": "v1", "kind": "PersistentVolumeClaim",
                    "namespace": key.0, "name": key.1, "uid": claim.metadata.uid,
                },
                // Every volume needs a source. Nothing reads this path.
                "local": { "path": format!("/allot/volumes/{}", disk.id) },
                "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [term] }] } },
            },
        });
        self.outbox.put_other(
            &disk.id,
            ApiServerWrite::new(ApiWriteVerb::Create, "/api/v1/persistentvolumes", &volume),
        );
    }

    /// Deletes a released PersistentVolume, after its data.
    pub(super) fn sync_volume(&mut self, name: &str) {
        if let Some(role) = self.claims.released.remove(name) {
            self.scheduler.demand_changed(&role);
        }
        let Some(volume) = self
            .objects
            .volumes
            .get(name)
            .filter(|it| volumes::is_ours(it))
        else {
            return;
        };
        let is_released = volume
            .status
            .as_ref()
            .is_some_and(|it| text(&it.phase) == "Released");
        let is_kept = volume
            .spec
            .as_ref()
            .is_none_or(|it| text(&it.persistent_volume_reclaim_policy) != "Delete");
        let agent = annotation(&volume.metadata, AGENT).and_then(|id| AgentId::parse(id).ok());
        let Some(agent) = agent.filter(|_| is_released && !is_kept) else {
            return;
        };
        let data = self
            .scheduler
            .plan()
            .agents
            .get(&agent)
            .map(|it| with_id(&it.resources, name));
        let role = data
            .as_ref()
            .and_then(|it| it.volumes().next()?.0.reserved_for().cloned());
        if let Some(role) = role {
            self.scheduler.demand_added(&role);
            self.claims.released.insert(name.to_owned(), role);
        } else if self.may_create(&agent, name) || self.nodes.name(&agent).is_none() {
            let options = json!({ "preconditions": { "uid": volume.metadata.uid } });
            let path = format!("/api/v1/persistentvolumes/{name}");
            self.outbox.put_other(
                "",
                ApiServerWrite::new(ApiWriteVerb::Delete, path, &options),
            );
        } else {
            self.schedule(
                self.now + CREATION,
                KubernetesSyncWork::Volume(name.to_owned()),
            );
        }
    }

    /// Uses an offer to destroy the released volumes in it. Returns whether it has any.
    pub(super) fn destroy_released(&mut self, offer: &mut OpenOffer) -> bool {
        let released = &self.claims.released;
        let volumes = offer
            .resources
            .filter(|_, lot| lot.volume().is_some_and(|it| released.contains_key(&it.id)));
        if volumes.is_empty() {
            return false;
        }
        // Another attempt follows if this one fails, because a task still has the volume.
        for (_, volume) in volumes.volumes() {
            self.claims.released.remove(&volume.id);
            self.claims.creating.remove(&volume.id);
            self.schedule(
                self.now + CREATION,
                KubernetesSyncWork::Volume(volume.id.clone()),
            );
        }
        let unreserve = Operation::Unreserve(reserved_for(&volumes));
        offer.operate(Operation::Destroy(volumes));
        offer.operate(unreserve);
        true
    }
}
