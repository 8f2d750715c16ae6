//! A pod's volumes: files from other objects, empty directories, claims and host paths.

use std::collections::BTreeMap;

use allotment_framework_sdk::groups::{SharedVolume, VolumeFiles};
use allotment_framework_sdk::proto::allot::shared_volume::{self, Empty};
use allotment_framework_sdk::proto::allot::volume_files::File;
use allotment_framework_sdk::{Bytes, Fixed};
use k8s_openapi::api::core::v1::{
    DownwardAPIVolumeFile, KeyToPath, PersistentVolume, PersistentVolumeClaim, Pod,
    ServiceAccountTokenProjection, Volume,
};

use super::environment::{field, resource};
use super::group::PlacedPod;
use super::resources::{MIB, mebibytes, number, round_up};
use super::{
    NamespacedName, PodConversionError, PodDataSource, ReferencedObjects, annotation, list,
    spec_of, text,
};

/// The name of the provisioner in StorageClasses.
pub(crate) const PROVISIONER: &str = "allot/local";
/// Marks a PersistentVolume that its provisioner must delete.
pub(crate) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

/// The audience and lifetime in seconds of a service account token.
pub(crate) type TokenKind = (String, i64);

fn token_kind(projection: &ServiceAccountTokenProjection) -> TokenKind {
    let seconds = projection.expiration_seconds.unwrap_or(3600);
    (text(&projection.audience).to_owned(), seconds)
}

/// The tokens that a pod's volumes hold.
pub(crate) fn token_kinds(pod: &Pod) -> impl Iterator<Item = TokenKind> {
    let projected = list(&spec_of(pod).volumes)
        .iter()
        .filter_map(|it| it.projected.as_ref());
    let sources = projected.flat_map(|it| list(&it.sources));
    sources.filter_map(|source| source.service_account_token.as_ref().map(token_kind))
}

/// Whether a volume of the pod shows this ConfigMap or Secret of its namespace.
pub(crate) fn shows(pod: &Pod, source: PodDataSource, name: &str) -> bool {
    list(&spec_of(pod).volumes).iter().any(|volume| {
        let mut projected = volume.projected.iter().flat_map(|it| list(&it.sources));
        match source {
            PodDataSource::ConfigMap => {
                volume.config_map.as_ref().is_some_and(|it| it.name == name)
                    || projected.any(|it| it.config_map.as_ref().is_some_and(|it| it.name == name))
            }
            PodDataSource::Secret => {
                volume
                    .secret
                    .as_ref()
                    .is_some_and(|it| text(&it.secret_name) == name)
                    || projected.any(|it| it.secret.as_ref().is_some_and(|it| it.name == name))
            }
        }
    })
}

/// Collects the files of one volume. A later file replaces an earlier one of the same path.
struct Collector<'a> {
    placed: &'a PlacedPod<'a>,
    default_mode: Option<i32>,
    files: BTreeMap<String, File>,
}

impl Collector<'_> {
    fn add(&mut self, path: &str, content: impl Into<Bytes>, mode: Option<i32>) {
        let parts = path.split('/').filter(|part| !["", "."].contains(part));
        let path = parts.collect::<Vec<_>>().join("/");
        let file = File {
            path: path.clone(),
            content: content.into(),
            mode: mode.or(self.default_mode).map(i32::unsigned_abs),
        };
        self.files.insert(path, file);
    }

    fn add_data(
        &mut self,
        (source, name): (PodDataSource, &str),
        items: &[KeyToPath],
        optional: Option<bool>,
    ) -> Result<(), PodConversionError> {
        let placed = self.placed;
        let Some(data) = placed
            .objects
            .data(source, (placed.namespace(), name), optional)?
        else {
            return Ok(());
        };
        for (key, value) in data.iter().filter(|_| items.is_empty()) {
            self.add(key, value.clone(), None);
        }
        for item in items {
            match data.get(&item.key) {
                Some(value) => self.add(&item.path, value.clone(), item.mode),
                None if optional == Some(true) => {}
                None => {
                    return Err(PodConversionError::KeyNotFound {
                        kind: source,
                        name: name.to_owned(),
                        key: item.key.clone(),
                    });
                }
            }
        }
        Ok(())
    }

    fn add_fields(&mut self, items: &[DownwardAPIVolumeFile]) -> Result<(), PodConversionError> {
        for item in items {
            let content = match (&item.field_ref, &item.resource_field_ref) {
                (Some(selector), _) => field(self.placed, &selector.field_path)?,
                (_, Some(selector)) => resource(self.placed, "", selector)?,
                (None, None) => continue,
            };
            self.add(&item.path, content, item.mode);
        }
        Ok(())
    }
}

/// The files of a volume, or `None` if it is of another kind.
pub(crate) fn files(
    placed: &PlacedPod<'_>,
    volume: &Volume,
) -> Result<Option<VolumeFiles>, PodConversionError> {
    let mut all = Collector {
        placed,
        default_mode: None,
        files: BTreeMap::new(),
    };
    if let Some(map) = &volume.config_map {
        all.default_mode = map.default_mode;
        all.add_data(
            (PodDataSource::ConfigMap, &map.name),
            list(&map.items),
            map.optional,
        )?;
    } else if let Some(secret) = &volume.secret {
        all.default_mode = secret.default_mode;
        let name = text(&secret.secret_name);
        all.add_data(
            (PodDataSource::Secret, name),
            list(&secret.items),
            secret.optional,
        )?;
    } else if let Some(downward) = &volume.downward_api {
        all.default_mode = downward.default_mode;
        all.add_fields(list(&downward.items))?;
    } else if let Some(projected) = &volume.projected {
        all.default_mode = projected.default_mode;
        for source in list(&projected.sources) {
            if let Some(map) = &source.config_map {
                all.add_data(
                    (PodDataSource::ConfigMap, &map.name),
                    list(&map.items),
                    map.optional,
                )?;
            } else if let Some(secret) = &source.secret {
                all.add_data(
                    (PodDataSource::Secret, &secret.name),
                    list(&secret.items),
                    secret.optional,
                )?;
            } else if let Some(downward) = &source.downward_api {
                all.add_fields(list(&downward.items))?;
            } else if let Some(projection) = &source.service_account_token {
                let token = placed.tokens.get(&token_kind(projection));
                let token = token.ok_or(PodConversionError::TokenNotIssued)?;
                all.add(&projection.path, token.clone(), None);
            }
        }
    } else {
        return Ok(None);
    }
    let files = all.files.into_values().collect();
    Ok(Some(VolumeFiles { files }))
}

/// The claim behind a volume.
fn claim_key(pod: &Pod, volume: &Volume) -> Option<NamespacedName> {
    let name = match (&volume.persistent_volume_claim, &volume.ephemeral) {
        (Some(claim), _) => claim.claim_name.clone(),
        (_, Some(_)) => format!("{}-{}", text(&pod.metadata.name), volume.name),
        (None, None) => return None,
    };
    Some((text(&pod.metadata.namespace).to_owned(), name))
}

/// A persistent volume on an agent's disk, which may not exist yet.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PodDisk {
    /// The name of its PersistentVolume, and its id on the agent.
    pub(crate) id: String,
    pub(crate) size: Fixed,
}

/// The volume that is provisioned for a claim.
pub(crate) fn disk_for(claim: &PersistentVolumeClaim) -> PodDisk {
    let requests = claim
        .spec
        .as_ref()
        .and_then(|it| it.resources.as_ref()?.requests.as_ref());
    let bytes = requests
        .and_then(|it| it.get("storage"))
        .map_or(MIB, number);
    PodDisk {
        id: format!("pvc-{}", text(&claim.metadata.uid)),
        size: mebibytes(bytes),
    }
}

pub(crate) fn size_of(volume: &PersistentVolume) -> Fixed {
    let capacity = volume
        .spec
        .as_ref()
        .and_then(|it| it.capacity.as_ref()?.get("storage"));
    mebibytes(capacity.map_or(MIB, number))
}

pub(crate) fn is_ours(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, PROVISIONED_BY) == Some(PROVISIONER)
}

/// Where the data of a volume is.
#[derive(Debug)]
pub(super) enum PodVolumeStorage {
    Disk(PodDisk),
    Host(String),
}

fn claimed_storage(
    objects: &ReferencedObjects,
    key: &NamespacedName,
) -> Result<PodVolumeStorage, PodConversionError> {
    let name = &key.1;
    let claim = objects.claims.get(key);
    let claim = claim.ok_or_else(|| PodConversionError::ClaimNotFound { name: name.clone() })?;
    let bound = claim
        .spec
        .as_ref()
        .and_then(|it| objects.volumes.get(it.volume_name.as_ref()?));
    // A claim can name any volume, so only the volume's own reference counts.
    let bound = bound
        .and_then(|volume| Some((volume, volume.spec.as_ref()?)))
        .filter(|(_, spec)| {
            spec.claim_ref
                .as_ref()
                .is_some_and(|it| it.uid == claim.metadata.uid)
        });
    let (volume, spec) =
        bound.ok_or_else(|| PodConversionError::ClaimNotBound { name: name.clone() })?;
    let id = text(&volume.metadata.name).to_owned();
    if is_ours(volume) {
        let size = size_of(volume);
        return Ok(PodVolumeStorage::Disk(PodDisk { id, size }));
    }
    let host = spec.host_path.as_ref().map(|it| &it.path);
    let path = host
        .or_else(|| Some(&spec.local.as_ref()?.path))
        .filter(|it| it.starts_with('/'));
    path.cloned()
        .map(PodVolumeStorage::Host)
        .ok_or(PodConversionError::UnsupportedVolumeType { name: id })
}

/// The storage of a claim or host path, or `None` for other volumes.
pub(super) fn storage(
    objects: &ReferencedObjects,
    pod: &Pod,
    volume: &Volume,
) -> Result<Option<PodVolumeStorage>, PodConversionError> {
    match claim_key(pod, volume) {
        Some(key) => claimed_storage(objects, &key).map(Some),
        None => Ok(volume
            .host_path
            .as_ref()
            .map(|it| PodVolumeStorage::Host(it.path.clone()))),
    }
}

/// The persistent volumes that a pod uses, including those of claims that are not bound yet.
pub(crate) fn disks(objects: &ReferencedObjects, pod: &Pod) -> Vec<PodDisk> {
    let keys = list(&spec_of(pod).volumes)
        .iter()
        .filter_map(|volume| claim_key(pod, volume));
    let disks = keys.filter_map(|key| match claimed_storage(objects, &key) {
        Ok(PodVolumeStorage::Disk(disk)) => Some(disk),
        Ok(PodVolumeStorage::Host(_)) => None,
        Err(_) => objects.claims.get(&key).map(disk_for),
    });
    let mut disks: Vec<PodDisk> = disks.collect();
    disks.sort();
    disks.dedup();
    disks
}

pub(crate) fn has_claims(pod: &Pod) -> bool {
    list(&spec_of(pod).volumes)
        .iter()
        .any(|volume| claim_key(pod, volume).is_some())
}

/// The volume as the group's tasks share it, or `None` for a host path.
pub(super) fn shared(
    placed: &PlacedPod<'_>,
    volume: &Volume,
) -> Result<Option<SharedVolume>, PodConversionError> {
    let source = match (
        storage(placed.objects, placed.pod, volume)?,
        files(placed, volume)?,
    ) {
        (Some(PodVolumeStorage::Host(_)), _) => return Ok(None),
        (Some(PodVolumeStorage::Disk(disk)), _) => shared_volume::Source::Persistent(disk.id),
        (None, Some(files)) => shared_volume::Source::Files(files),
        (None, None) => {
            let in_memory = volume
                .empty_dir
                .as_ref()
                .filter(|it| text(&it.medium) == "Memory");
            let all = placed.node.capacity.mem().as_f64() * MIB;
            let size = in_memory.map(|it| it.size_limit.as_ref().map_or(all, number));
            shared_volume::Source::Empty(Empty {
                memory_bytes: size.map(|bytes| round_up(if bytes > 0.0 { bytes } else { all })),
            })
        }
    };
    Ok(Some(SharedVolume {
        name: volume.name.clone(),
        source: Some(source),
    }))
}
