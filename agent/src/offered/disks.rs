//! Checks the PATH and MOUNT disks of `--resources`.
//!
//! The agent deletes below these roots, so a root must not lead to anything that it does not own.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use allotment_containerizer::supervisor::sandbox::volumes::has_foreign_files;
use allotment_proto::convert::resources_from_wire;
use allotment_proto::mesos;
use allotment_types::Resources;
use allotment_types::resources::DiskSource;

use super::error::ResourcesFlagError;
use crate::config::{DiskRootError, UnusableDiskError};

fn is_mount(disk: &DiskSource) -> bool {
    matches!(disk, DiskSource::Mount { .. })
}

/// Rejects what a sum of the entries would hide: an empty disk, or a MOUNT disk in pieces.
pub(super) fn check_declared(wire: &[mesos::Resource]) -> Result<(), ResourcesFlagError> {
    let mut seen = Vec::new();
    for entry in wire {
        if entry.disk.as_ref().is_none_or(|disk| disk.source.is_none()) {
            continue;
        }
        let one = resources_from_wire(std::slice::from_ref(entry))?;
        let Some(disk) = one.iter().find_map(|(_, lot, _)| lot.disk_source()) else {
            return Err(ResourcesFlagError::EmptyDisk);
        };
        if is_mount(disk) && seen.contains(disk) {
            return Err(ResourcesFlagError::DuplicateMountDisk {
                root: disk.root().to_owned(),
            });
        }
        seen.push(disk.clone());
    }
    Ok(())
}

/// Checks the roots of the PATH and MOUNT disks. Blocks.
pub(crate) fn check_roots(resources: &Resources, work_dir: &Path) -> Result<(), UnusableDiskError> {
    let work_dir = resolved(work_dir);
    let mut seen: Vec<(&DiskSource, PathBuf)> = Vec::new();
    for disk in resources.iter().filter_map(|(_, lot, _)| lot.disk_source()) {
        // Parts of a PATH disk may be reserved for different roles.
        if seen.iter().any(|(other, _)| *other == disk) {
            continue;
        }
        let root = check_root(disk, &work_dir, &seen).map_err(|error| UnusableDiskError {
            kind: disk.kind(),
            root: disk.root().to_owned(),
            error,
        })?;
        seen.push((disk, root));
    }
    Ok(())
}

/// Validates a disk's root and returns its canonical path.
fn check_root(
    disk: &DiskSource,
    work_dir: &Path,
    others: &[(&DiskSource, PathBuf)],
) -> Result<PathBuf, DiskRootError> {
    let configured_root = Path::new(disk.root());
    if !configured_root.is_absolute()
        || configured_root
            .components()
            .any(|part| part == Component::ParentDir)
    {
        return Err(DiskRootError::NotAbsolute);
    }
    let unusable = |error| DiskRootError::Open { error };
    let root = configured_root.canonicalize().map_err(unusable)?;
    if !root.is_dir() {
        return Err(DiskRootError::NotDirectory);
    }
    let area = |disk: &DiskSource, root: &Path| {
        if is_mount(disk) {
            root.to_owned()
        } else {
            root.join("volumes")
        }
    };
    let disk_area = area(disk, &root);
    let overlaps = |other: &Path| disk_area.starts_with(other) || other.starts_with(&disk_area);
    if overlaps(work_dir) {
        return Err(DiskRootError::OverlapsWorkDir {
            work_dir: work_dir.to_owned(),
        });
    }
    if let Some((other, _)) = others.iter().find(|(d, root)| overlaps(&area(d, root))) {
        return Err(DiskRootError::OverlapsDisk {
            kind: other.kind(),
            root: other.root().to_owned(),
        });
    }
    if is_mount(disk) {
        if has_foreign_files(work_dir, configured_root).map_err(unusable)? {
            return Err(DiskRootError::ForeignFiles);
        }
        let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
        if root.parent().and_then(device) == device(&root) {
            tracing::warn!(
                root = disk.root(),
                "a MOUNT disk is on the same file system as its parent directory; check that it \
                 is mounted"
            );
        }
    }
    Ok(root)
}

/// Resolves the links in the part of `path` that already exists.
fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let real = path.ancestors().find_map(|above| {
        let rest = path.strip_prefix(above).ok()?;
        Some(above.canonicalize().ok()?.join(rest))
    });
    real.unwrap_or(path).components().collect()
}
