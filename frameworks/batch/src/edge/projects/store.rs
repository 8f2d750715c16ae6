//! One owner's snapshots in the spool. Every method blocks.
//!
//! The directory has the chunks in `packs`, and each manifest under its id in `manifests`. Owners
//! share no chunks, because a skipped upload would show that somebody else has that file.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use allotment_framework_sdk::runtime::replication::ReplicatedDirectory;
use allotment_projects::digest::Digest;
use allotment_projects::manifest::Manifest;
use allotment_projects::packs::{ChunkError, Durability, PackStore, files_in, replace_file};
use tonic::Status;

use crate::edge::spool_dir::{create_dir_durably, discard};
use crate::internal::project::SnapshotView;

pub(in crate::edge) const PACKS: &str = "packs";
pub(in crate::edge) const MANIFESTS: &str = "manifests";

#[derive(Debug)]
pub(super) struct OwnerSnapshots {
    pub(super) directory: PathBuf,
    pub(super) packs: PackStore,
    replicas: ReplicatedDirectory,
}

pub(super) fn disk_error(error: io::Error) -> Status {
    Status::failed_precondition(format!(
        "the queue cannot access its projects: {error}; check its disk"
    ))
}

fn not_stored() -> Status {
    Status::not_found(
        "the project's snapshot was pruned, is damaged or is another user's; submit the command again",
    )
}

fn modified(path: &Path) -> i64 {
    path.metadata().map_or(i64::MAX, |it| it.mtime())
}

impl OwnerSnapshots {
    pub(super) fn open(directory: PathBuf, replicas: ReplicatedDirectory) -> io::Result<Self> {
        let packs = PackStore::open(directory.join(PACKS), Durability::Synced)?;
        Ok(Self {
            directory,
            packs,
            replicas,
        })
    }

    fn path_of(&self, id: Digest) -> PathBuf {
        self.directory.join(MANIFESTS).join(id.to_string())
    }

    pub(super) fn add_chunks(&self, chunks: &[&[u8]]) -> io::Result<PathBuf> {
        create_dir_durably(&self.directory.join(PACKS))?;
        self.packs.add(chunks)
    }

    /// Stores a manifest, or renews its time.
    pub(super) fn add_manifest(&self, manifest: &Manifest) -> io::Result<()> {
        create_dir_durably(&self.directory.join(MANIFESTS))?;
        replace_file(
            &self.path_of(manifest.id()),
            manifest.encoded(),
            Durability::Synced,
        )
    }

    /// The encoded manifest of a snapshot.
    pub(super) fn manifest(&self, id: Digest) -> Result<Vec<u8>, Status> {
        let path = self.path_of(id);
        let intact = fs::read(&path).ok().filter(|it| Digest::of(it) == id);
        intact.ok_or_else(|| self.report_damage(&path))
    }

    pub(super) fn chunk(&self, digest: Digest) -> Result<Vec<u8>, Status> {
        self.packs.read(digest).map_err(|error| match error {
            ChunkError::Damaged(pack) => self.report_damage(&pack),
            // A pack with a damaged header was never indexed.
            ChunkError::Missing(_) => self.report_damage(&self.directory.join(PACKS)),
            error => Status::unavailable(error.to_string()),
        })
    }

    /// Lets another replica take over if this one's file is damaged.
    fn report_damage(&self, path: &Path) -> Status {
        let has_peers = self.replicas.group().is_some_and(|it| it.members.len() > 1);
        match self.replicas.verify(path) {
            Err(error) if has_peers => Status::unavailable(error.to_string()),
            _ => not_stored(),
        }
    }

    fn ids(&self) -> io::Result<Vec<Digest>> {
        let paths = files_in(&self.directory.join(MANIFESTS))?;
        Ok(Vec::from_iter(
            paths
                .iter()
                .filter_map(|it| it.file_name()?.to_str()?.parse().ok()),
        ))
    }

    fn decode(&self, id: Digest) -> Result<Manifest, Status> {
        Manifest::decode(self.manifest(id)?).map_err(|_| not_stored())
    }

    fn view(&self, id: Digest, in_use: bool) -> SnapshotView {
        let manifest = self.decode(id).ok();
        SnapshotView {
            id: id.to_string(),
            files: manifest.as_ref().map_or(0, |it| it.n_files() as u64),
            bytes: manifest.as_ref().map_or(0, Manifest::total_len),
            submitted: modified(&self.path_of(id)),
            in_use,
        }
    }

    pub(super) fn list(&self, used: &BTreeSet<Digest>) -> Result<Vec<SnapshotView>, Status> {
        let ids = self.ids().map_err(disk_error)?.into_iter();
        Ok(ids.map(|id| self.view(id, used.contains(&id))).collect())
    }

    /// Deletes the snapshots that are not `used` and not newer than `cutoff`, and returns them. Also
    /// returns the files that are obsolete now, whose needed chunks are in new packs.
    pub(super) fn collect(
        &self,
        used: &BTreeSet<Digest>,
        cutoff: i64,
    ) -> Result<(Vec<SnapshotView>, Vec<PathBuf>), Status> {
        let (mut removed, mut obsolete, mut needed) = (Vec::new(), Vec::new(), BTreeSet::new());
        for id in self.ids().map_err(disk_error)? {
            if used.contains(&id) || modified(&self.path_of(id)) > cutoff {
                needed.extend(self.decode(id)?.chunks().into_keys());
            } else {
                removed.push(self.view(id, false));
                discard(&self.replicas, &self.path_of(id));
            }
        }
        for name in [MANIFESTS, PACKS] {
            let paths = files_in(&self.directory.join(name)).map_err(disk_error)?;
            // A newer pack may belong to an upload that is in progress.
            for path in paths.iter().filter(|it| modified(it) <= cutoff) {
                let is_draft = path.extension().is_some();
                if is_draft
                    || name == PACKS && self.packs.vacate(path, &needed).map_err(disk_error)?
                {
                    obsolete.push(path.clone());
                }
            }
        }
        Ok((removed, obsolete))
    }
}
