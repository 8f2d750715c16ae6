//! The call `Snapshot`: archives of volumes that are in use.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use allotment_containerizer::internal::{
    SnapshotError, VolumeSnapshot, is_on_read_only_disk, share_volume,
};
use allotment_proto::internal::allot::{SnapshotChunk, SnapshotVolumesRequest};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{VolumeService, blocking, chunks, not_found, seal_status};
use crate::internal::core::volume_holders::VolumeHolders;

const FREEZE_MAX: Duration = Duration::from_secs(3600);

fn snapshot_status(error: SnapshotError) -> Status {
    Status::failed_precondition(error.to_string())
}

impl VolumeService {
    pub(super) async fn take_snapshot(
        &self,
        request: SnapshotVolumesRequest,
    ) -> Result<ReceiverStream<Result<SnapshotChunk, Status>>, Status> {
        let limit = request.freeze_seconds.map(|seconds| {
            let limit = Duration::try_from_secs_f64(seconds)
                .ok()
                .filter(|it| *it <= FREEZE_MAX);
            limit.ok_or_else(|| {
                Status::invalid_argument(format!(
                    "cannot freeze tasks for {seconds} s; allow at most an hour"
                ))
            })
        });
        let (limit, holders) = (limit.transpose()?, self.holders().await?);
        let (mut keys, mut locks) = (Vec::new(), Vec::new());
        for volume in &request.volumes {
            let ((key, directory), work_dir) =
                (self.locate(volume)?, self.settings.work_dir.clone());
            let locked =
                blocking(move || share_volume(work_dir, directory).map_err(seal_status)).await?;
            if !super::exists(volume, &key, &locked, &holders) {
                return Err(not_found(volume));
            }
            keys.extend(super::keys_of(&key, &locked.directory));
            locks.push(locked);
        }
        let users = |holders: VolumeHolders| {
            BTreeSet::from_iter(
                keys.iter()
                    .filter_map(|it| holders.by_volume.get(it))
                    .flatten()
                    .cloned(),
            )
        };
        // The work on the threads ends when this call is dropped.
        let caller = Arc::new(());
        let directories = Vec::from_iter(locks.iter().map(|it| it.directory.clone()));
        let (work_dir, waiter) = (self.settings.work_dir.clone(), Arc::downgrade(&caller));
        let mut snapshot =
            blocking(
                move || match directories.iter().all(|it| is_on_read_only_disk(it)) {
                    true => Ok(None),
                    false => VolumeSnapshot::begin(&work_dir, directories, waiter)
                        .map(Some)
                        .map_err(snapshot_status),
                },
            )
            .await?;
        let before = users(self.holders().await?);
        let inits = BTreeSet::from_iter(before.iter().filter_map(|(_, init)| *init));
        let (snapshot, frozen_for) = blocking(move || {
            let completed = snapshot
                .as_mut()
                .map(|it| it.complete(&inits, limit))
                .transpose();
            Ok((snapshot, completed.map_err(snapshot_status)?))
        })
        .await?;
        if frozen_for.is_some() && limit.is_some() && users(self.holders().await?) != before {
            tokio::task::spawn_blocking(move || drop(snapshot));
            return Err(Status::aborted(
                "a task of the volume started or ended while it was copied; try again",
            ));
        }
        let frozen_seconds = frozen_for.map(|it| it.as_secs_f64());
        Ok(chunks::stream(move |sender| {
            for (index, locked) in locks.into_iter().enumerate() {
                let mut out = chunks::writer(sender, |data| SnapshotChunk {
                    index: u32::try_from(index).unwrap_or(u32::MAX),
                    data,
                    frozen_seconds,
                });
                match &snapshot {
                    Some(snapshot) => snapshot.export(index, &mut out)?,
                    None => locked.export(&mut out)?,
                }
            }
            Ok(())
        }))
    }
}
