//! The owners and modes of a persistent volume that a group shares. Blocks.

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::fcntl::AtFlags;
use nix::unistd::{Gid, fchownat};
use rustix::fs::{FileType, XattrFlags, getxattr, setxattr};
use rustix::io::Errno;

use super::super::permissions::set_mode;
use super::super::user::ContainerUser;
use super::super::volume_owner::{VolumeOwners, is_unused, walk};
use super::VolumeFileOwner;
use crate::spec::ContainerId;

/// The extended attribute of a volume's directory that holds the last `fs_group` applied to its
/// files. Containers cannot change it.
const APPLIED_GROUP_XATTR: &str = "trusted.allot.fs_group";

/// The container and user that claim a volume.
#[derive(Debug, Clone, Copy)]
pub(super) struct SharedVolumeUser<'a> {
    pub(super) container: &'a ContainerId,
    /// The root user of the group's containers.
    pub(super) root_user: &'a ContainerUser,
    pub(super) owner: VolumeFileOwner,
    pub(super) fs_group: Option<u32>,
}

/// Gives the volume to the group's host user, opens a new one to all users, and applies `fs_group`.
pub(super) fn claim(
    volume: &Path,
    owners: &VolumeOwners,
    volume_user: SharedVolumeUser<'_>,
) -> io::Result<()> {
    let is_new = !volume.exists() || is_unused(volume);
    let make_world_writable = || set_mode(volume, volume_user.owner.world_writable_mode());
    if is_new && volume.exists() {
        // Once it has its owner it no longer counts as new, even if the agent exits right then.
        make_world_writable()?;
    }
    let claimed = owners.claim(
        &owners.use_by_group(volume),
        volume_user.container,
        volume_user.root_user,
    );
    claimed.map_err(io::Error::other)?;
    if is_new {
        make_world_writable()?;
    }
    match volume_user
        .fs_group
        .filter(|_| volume_user.owner.is_fs_group)
    {
        Some(fs_group) if is_new || !has_group(volume, fs_group, volume_user.owner.gid)? => {
            give_to_group(volume, volume_user.owner.gid)?;
            match setxattr(
                volume,
                APPLIED_GROUP_XATTR,
                &fs_group.to_le_bytes(),
                XattrFlags::empty(),
            ) {
                Err(Errno::NOTSUP | Errno::PERM) => Ok(()),
                other => Ok(other?),
            }
        }
        _ => Ok(()),
    }
}

/// Whether `fs_group` has already been applied to the volume.
///
/// It is applied only once, so that later changes by the containers survive. PostgreSQL, for
/// example, refuses a data directory that its group can write to.
fn has_group(volume: &Path, fs_group: u32, host_gid: u32) -> io::Result<bool> {
    let mut applied = [0; 4];
    match getxattr(volume, APPLIED_GROUP_XATTR, &mut applied[..]) {
        Ok(_) => Ok(u32::from_le_bytes(applied) == fs_group),
        Err(Errno::NOTSUP) => Ok(fs::metadata(volume)?.gid() == host_gid),
        Err(Errno::NODATA) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Gives a group ownership of and access to all files. Follows no symbolic link.
fn give_to_group(volume: &Path, gid: u32) -> io::Result<()> {
    walk(volume, |file, stat| {
        let added = match FileType::from_raw_mode(stat.st_mode) {
            FileType::Symlink => return Ok(()),
            FileType::Directory => 0o2770,
            _ => 0o660,
        };
        let gid = Some(Gid::from_raw(gid));
        fchownat(file, "", None, gid, AtFlags::AT_EMPTY_PATH)?;
        // A mode cannot be set through an `O_PATH` descriptor itself.
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        set_mode(path.as_ref(), stat.st_mode & 0o7777 | added)
    })
}
