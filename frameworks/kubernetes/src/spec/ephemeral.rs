//! An ephemeral container (`kubectl debug`) as a pod of its own, whose task joins the executor of
//! the real pod.
//!
//! Its uid is the real pod's, a dot and its index. The API server never has such a pod.

use k8s_openapi::api::core::v1::{
    Container, HostPathVolumeSource, Pod, PodSpec, PodStatus, Toleration, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::volumes::{PodVolumeStorage, storage};
use super::{ReferencedObjects, list, spec_of, status, text};

pub(crate) fn uid(pod_uid: &str, index: usize) -> String {
    format!("{pod_uid}.{index}")
}

/// The uid of the real pod, which is also the id of its executor.
pub(crate) fn real_uid(uid: &str) -> &str {
    uid.split_once('.').map_or(uid, |(real, _)| real)
}

pub(crate) fn is_ephemeral(pod: &Pod) -> bool {
    text(&pod.metadata.uid).contains('.')
}

/// The container whose processes an ephemeral container sees.
pub(super) fn target(pod: &Pod) -> Option<&str> {
    let container = list(&spec_of(pod).ephemeral_containers).first()?;
    container
        .target_container_name
        .as_deref()
        .filter(|it| !it.is_empty())
}

/// The pod for the ephemeral container with this index.
pub(crate) fn pod(real: &Pod, index: usize, objects: &ReferencedObjects) -> Option<Pod> {
    let spec = spec_of(real);
    let ephemeral = list(&spec.ephemeral_containers).get(index)?;
    // The two types have the same fields.
    let container: Container =
        serde_json::from_value(serde_json::to_value(ephemeral).ok()?).ok()?;
    // The executor has the volumes already, so only their names and host paths matter.
    let volumes = list(&spec.volumes).iter().map(|volume| Volume {
        name: volume.name.clone(),
        host_path: match storage(objects, real, volume) {
            Ok(Some(PodVolumeStorage::Host(path))) => {
                Some(HostPathVolumeSource { path, type_: None })
            }
            _ => None,
        },
        ..Default::default()
    });
    let mut stored = real
        .status
        .iter()
        .flat_map(|it| list(&it.ephemeral_container_statuses));
    let stored = stored.find(|it| it.name == container.name);
    let has_ended = stored.is_some_and(|it| status::terminated(it).is_some());
    Some(Pod {
        metadata: ObjectMeta {
            uid: Some(uid(text(&real.metadata.uid), index)),
            owner_references: None,
            ..real.metadata.clone()
        },
        status: Some(PodStatus {
            phase: has_ended.then(|| "Succeeded".to_owned()),
            container_statuses: stored.map(|it| vec![it.clone()]),
            ..Default::default()
        }),
        spec: Some(PodSpec {
            containers: vec![container],
            init_containers: None,
            ephemeral_containers: Some(vec![ephemeral.clone()]),
            volumes: Some(volumes.collect()),
            restart_policy: Some("Never".to_owned()),
            active_deadline_seconds: None,
            resources: None,
            tolerations: Some(vec![Toleration::default()]),
            ..spec.clone()
        }),
    })
}
