//! Reads the volumes in a work directory without its agent, and writes nothing there. Blocks.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::destroyed_volumes::{DestroyedVolume, id_of};
use super::permissions::directories_in;
use super::volume_seal::{SealError, require_complete};
use super::volume_snapshot::is_on_read_only_disk;
use super::{named_volumes, volume_transfer};
use crate::sys::tree::process_ids;

/// Why a volume cannot be read without its agent.
#[derive(Debug, thiserror::Error)]
pub enum RescueError {
    #[error(
        "process {0} uses the volume, and its disk is writable; start the agent and export without --work-dir, or stop that process"
    )]
    InUse(i32),
    #[error(transparent)]
    Sealed(#[from] SealError),
    #[error("cannot export the volume: {0}")]
    Io(#[from] io::Error),
}

/// The id and the directory of each volume, except those on dedicated disks.
pub fn stored_volumes(work_dir: &Path) -> Vec<(String, PathBuf)> {
    let named = named_volumes::list(work_dir).into_iter();
    let named = named.filter_map(|id| Some(named_volumes::locate(work_dir, &id)?.0));
    let roles = directories_in(&work_dir.join("volumes/roles"));
    let persistent = roles.iter().flat_map(|it| directories_in(it));
    let live = named.chain(persistent).map(|it| (id_of(&it), it));
    let destroyed = DestroyedVolume::list(work_dir).into_iter();
    let all = live
        .filter(|(id, _)| !id.contains(' '))
        .chain(destroyed.map(|it| (it.id(), it.directory())));
    all.filter(|(_, it)| it.is_dir() && !it.is_symlink())
        .collect()
}

/// Writes the volume in `directory` as a tar archive.
pub fn rescue_volume(
    work_dir: &Path,
    directory: &Path,
    out: &mut dyn Write,
) -> Result<(), RescueError> {
    require_complete(work_dir, directory)?;
    let real = directory.canonicalize()?;
    if !is_on_read_only_disk(directory)
        && let Some(pid) = process_ids().find(|pid| uses(*pid, &real))
    {
        return Err(RescueError::InUse(pid));
    }
    Ok(volume_transfer::export(work_dir, directory, out)?)
}

/// Whether a process has mounted the volume, or has one of its files open.
fn uses(pid: i32, volume: &Path) -> bool {
    let mounts = fs::read_to_string(format!("/proc/{pid}/mountinfo")).unwrap_or_default();
    let mut roots = mounts.lines().filter_map(|it| it.split(' ').nth(3));
    // A mount's root is its path within its file system.
    let is_volume = |root: &str| {
        root.matches('/').count() > 2 && volume.ends_with(root[1..].replace("\\040", " "))
    };
    let links = fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten();
    let mut files = links.flatten().filter_map(|it| it.path().read_link().ok());
    roots.any(is_volume) || files.any(|it| it.starts_with(volume))
}
