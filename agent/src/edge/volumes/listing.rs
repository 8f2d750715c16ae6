//! What a caller may learn about an agent's volumes and host paths. Blocks.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use allotment_containerizer::internal::{DestroyedVolume, host_uid, last_backup, missing_disk};
use allotment_containerizer::supervisor::volume_transfer::used_bytes;
use allotment_containerizer::supervisor::{named_volumes, volume_seal};
use allotment_proto::convert::resources_to_wire;
use allotment_proto::internal::allot::{
    DestroyedVolumeStatus, FindDataRequest, FindDataResponse, ListVolumesResponse, VolumeBackup,
    VolumeRef, VolumeSeal, VolumeStatus,
};
use allotment_security::rights::Scope;
use allotment_security::{Caller, Grant, Object, Right, teams};

use super::{VolumeSettings, locate};
use crate::internal::core::volume_holders::{VolumeHolders, VolumeKey};

impl VolumeSettings {
    /// The uids of the caller's own account and of its teams' accounts.
    fn uids_of(&self, caller: &Caller) -> BTreeSet<u32> {
        let accounts = caller.grants().iter().filter_map(|grant| match grant {
            Grant::Do(_, Scope::Role(path) | Scope::App(path)) => Some(teams::account(path)),
            Grant::RunAs(user) => Some(user.clone()),
            Grant::Do(..) => None,
        });
        let own = caller.name().filter(|it| caller.may_run_as(it).is_ok());
        let accounts = accounts.chain(own.map(str::to_owned));
        accounts
            .filter_map(|it| host_uid(&it, self.switch_user))
            .collect()
    }

    /// The volumes that the caller may view, and with `measure` their sizes.
    pub(super) fn list(
        &self,
        caller: &Caller,
        holders: &VolumeHolders,
        measure: bool,
    ) -> io::Result<ListVolumesResponse> {
        let (mut volumes, mut response) = (Vec::new(), ListVolumesResponse::default());
        let (sees_all, uids) = (
            caller.can(Right::View, Object::Cluster),
            self.uids_of(caller),
        );
        let sees_named = |id: &str| {
            let uid = id.split_once('/').and_then(|(uid, _)| uid.parse().ok());
            sees_all || uid.is_some_and(|uid| uids.contains(&uid))
        };
        for (lot, _) in holders.disks.volumes() {
            let role = lot.reserved_for().map_or("*", |role| role.as_str());
            if caller.can(Right::View, Object::Role(role)) {
                volumes.push(VolumeRef::of_persistent(
                    &holders.disks.filter(|_, it| it == lot),
                ));
            }
        }
        let named = named_volumes::list(&self.work_dir).into_iter();
        volumes.extend(named.filter(|it| sees_named(it)).map(VolumeRef::of_named));
        if sees_all {
            volumes.extend(holders.by_volume.keys().filter_map(|key| match key {
                VolumeKey::External(id) => Some(VolumeRef::of_external(id.clone())),
                _ => None,
            }));
            let disks = holders.disks.filter(|_, lot| lot.volume().is_none());
            response.disks = resources_to_wire(&disks, None);
        }
        for volume in volumes {
            let mut keys = vec![VolumeKey::External(volume.external().to_owned())];
            let mut status = VolumeStatus::default();
            if let Some((local, directory)) = locate(&self.work_dir, &volume) {
                (keys, status) = (
                    super::keys_of(&local, &directory),
                    self.status_of(&directory, measure)?,
                );
                response
                    .backups
                    .extend(last_backup(&self.work_dir, &directory).map(|finished_at| {
                        let path = status.path().to_owned();
                        VolumeBackup { path, finished_at }
                    }));
            }
            status.holders.extend(
                keys.iter()
                    .filter_map(|it| holders.by_volume.get(it))
                    .flatten()
                    .map(|it| it.0.clone()),
            );
            status.volume = volume;
            response.volumes.push(status);
        }
        for kept in DestroyedVolume::list(&self.work_dir) {
            let (id, parent) = (kept.id(), kept.original.parent().and_then(Path::file_name));
            let role = parent
                .unwrap_or_default()
                .to_string_lossy()
                .replace(' ', "/");
            let is_visible = match id.contains('/') {
                true => sees_named(&id),
                false => caller.can(Right::View, Object::Role(&role)),
            };
            if is_visible && kept.directory().is_dir() {
                let mut status = self.status_of(&kept.directory(), measure)?;
                status.volume = VolumeRef::of_named(id);
                response.destroyed.push(DestroyedVolumeStatus {
                    status,
                    destroyed_at: kept.destroyed_at,
                    expires_at: kept.destroyed_at.saturating_add(self.gc_delay.as_secs()),
                });
            }
        }
        Ok(response)
    }

    fn status_of(&self, directory: &Path, measure: bool) -> io::Result<VolumeStatus> {
        let mut status = VolumeStatus::default();
        status.set_seal(volume_seal::read_seal(&self.work_dir, directory)?);
        status.used_bytes = measure.then(|| used_bytes(directory)).flatten();
        status.path = Some(directory.to_string_lossy().into_owned());
        Ok(status)
    }

    pub(super) fn find(&self, request: FindDataRequest) -> FindDataResponse {
        let uid = (request.host_user.as_ref()).and_then(|it| host_uid(it, self.switch_user));
        let allowed = Vec::from_iter(
            self.host_paths
                .iter()
                .filter_map(|it| it.canonicalize().ok()),
        );
        let path_of = |source: &str| match source.starts_with('/') {
            true => {
                let is_below =
                    |path: &Path, roots: &[PathBuf]| roots.iter().any(|it| path.starts_with(it));
                let path = Some(Path::new(source)).filter(|it| is_below(it, &self.host_paths))?;
                path.canonicalize().ok().filter(|it| is_below(it, &allowed))
            }
            false => {
                let (directory, _) =
                    named_volumes::locate(&self.work_dir, &format!("{}/{source}", uid?))?;
                let is_usable = volume_seal::read_seal(&self.work_dir, &directory)
                    .is_ok_and(|it| it != VolumeSeal::Incomplete);
                (is_usable && directory.is_dir()).then_some(directory)
            }
        };
        let mut response = FindDataResponse::default();
        for source in request.sources {
            // The service must wait for that disk, and not start empty on another agent.
            let is_allowed = self
                .host_paths
                .iter()
                .any(|it| Path::new(&source).starts_with(it));
            if is_allowed && missing_disk(&self.work_dir, &source).is_some() {
                response.with_data.push(source);
                continue;
            }
            let Some(path) = path_of(&source) else {
                continue;
            };
            let is_empty = |entries: std::fs::ReadDir| {
                entries.flatten().all(|it| it.file_name() == "lost+found")
            };
            match path.read_dir().is_ok_and(is_empty) {
                true => response.empty.push(source),
                false => response.with_data.push(source),
            }
        }
        response
    }
}
