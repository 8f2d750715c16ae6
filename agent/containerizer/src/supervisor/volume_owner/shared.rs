//! Lets tasks of several host users work in one shared volume at the same time.
//!
//! Changing the owner would lock out the tasks that already run. So the first writer owns the
//! volume, and from the second user on, every file has a POSIX ACL entry for each of them. New
//! files inherit those entries. A file that a task creates with mode 0600 stays its own.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::{getegid, geteuid};
use rustix::fs::{FileType, Stat, XattrFlags, getxattr, setxattr};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::super::permissions::{
    self, ACL, ACL_LEN_MAX, AclEntry, DEFAULT_ACL, GROUP, MASK, OTHER, OWNER, USER,
};
use super::super::user::ContainerUser;
use super::{VolumeUse, is_unused, read_record, record_path, walk, write_record};

/// The record of a shared volume. It takes the place of an unshared volume's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SharedVolumeMembers {
    /// The host uids that have used it, and whether each may write.
    users: BTreeMap<u32, bool>,
    /// The uids and gids of the users that reach it through a symlink.
    linked: BTreeSet<(u32, u32)>,
}

/// Gives a user access. Returns `false` if the file system has no ACLs.
pub(super) fn add_user(
    work_dir: &Path,
    volume_use: &VolumeUse,
    user: &ContainerUser,
) -> io::Result<bool> {
    let volume = &volume_use.volume;
    if getxattr(volume, ACL, &mut [0; ACL_LEN_MAX][..]) == Err(Errno::NOTSUP) {
        return Ok(false);
    }
    let Some((uid, gid)) = user
        .host_credentials()
        .map(|(uid, gid, _)| (uid, gid))
        .or_else(|| geteuid().is_root().then(|| (0, getegid().as_raw())))
    else {
        // All tasks of an agent without root have one host user.
        return Ok(true);
    };
    let path = record_path(work_dir, volume);
    let before: Option<SharedVolumeMembers> = read_record(&path);
    let mut members = match before.clone() {
        Some(members) => members,
        None => {
            if is_unused(volume) && !volume_use.read_only {
                std::os::unix::fs::chown(volume, Some(uid), Some(gid))?;
            }
            SharedVolumeMembers {
                users: [(fs::metadata(volume)?.uid(), true)].into(),
                linked: BTreeSet::new(),
            }
        }
    };
    *members.users.entry(uid).or_default() |= !volume_use.read_only;
    members
        .linked
        .extend(volume_use.is_linked.then_some((uid, gid)));
    let is_new = before.as_ref().is_none_or(|old| old.users != members.users);
    if is_new && members.users.len() > 1 {
        walk(volume, |file, stat| {
            grant_acl_entries(file, stat, &members.users)
        })?;
    }
    if before.as_ref() != Some(&members) {
        write_record(&path, &members)?;
    }
    Ok(true)
}

/// Closes a volume to all but its users, if it is a shared one with several. Mode 0700 would
/// disable their ACL entries.
pub(super) fn restrict_to_members(work_dir: &Path, volume: &Path) -> io::Result<bool> {
    let members: Option<SharedVolumeMembers> = read_record(&record_path(work_dir, volume));
    if members.is_none_or(|members| members.users.len() < 2) {
        return Ok(false);
    }
    let mut entries = acl_entries(volume, ACL, fs::metadata(volume)?.mode())?;
    for (tag, permissions, _) in &mut entries {
        if [GROUP, OTHER].contains(tag) {
            *permissions = 0;
        }
    }
    let acl = permissions::encode_acl(entries);
    setxattr(volume, ACL, &acl, XattrFlags::empty())?;
    Ok(true)
}

/// The users that may have a link to a volume; `None` unless it is a shared one.
pub(in super::super) fn linked_users(
    work_dir: &Path,
    volume: &Path,
) -> Option<BTreeSet<(u32, u32)>> {
    read_record::<SharedVolumeMembers>(&record_path(work_dir, volume)).map(|members| members.linked)
}

fn grant_acl_entries(file: &OwnedFd, stat: &Stat, users: &BTreeMap<u32, bool>) -> io::Result<()> {
    let names: &[&str] = match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => &[ACL, DEFAULT_ACL],
        FileType::Symlink => &[],
        _ => &[ACL],
    };
    // Attributes cannot be set through an `O_PATH` descriptor itself.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    for name in names {
        let mut entries = acl_entries(path.as_ref(), name, stat.st_mode)?;
        entries.retain(|(tag, _, id)| *tag != MASK && (*tag != USER || !users.contains_key(id)));
        // Each writer can do what the owner can.
        let owner_bits = permission_bits(stat.st_mode, 6);
        for (uid, writes) in users {
            entries.push((
                USER,
                if *writes { owner_bits } else { owner_bits & 5 },
                *uid,
            ));
        }
        let masked = entries
            .iter()
            .filter(|(tag, ..)| ![OWNER, OTHER].contains(tag));
        let mask = masked.fold(0, |mask, (_, permissions, _)| mask | permissions);
        entries.push((MASK, mask, u32::MAX));
        entries.sort_by_key(|(tag, _, id)| (*tag, *id));
        let acl = permissions::encode_acl(entries);
        setxattr(path.as_str(), *name, &acl, XattrFlags::empty())?;
    }
    Ok(())
}

/// The entries of an ACL, or those equivalent to the file's mode.
fn acl_entries(path: &Path, name: &str, mode: u32) -> io::Result<Vec<AclEntry>> {
    let mut buffer = [0; ACL_LEN_MAX];
    match getxattr(path, name, &mut buffer[..]) {
        Ok(len) => Ok(permissions::decode_acl(buffer.get(..len).unwrap_or_default()).collect()),
        Err(Errno::NODATA) => {
            let classes = [(OWNER, 6), (GROUP, 3), (OTHER, 0)].into_iter();
            Ok(classes
                .map(|(tag, shift)| (tag, permission_bits(mode, shift), u32::MAX))
                .collect())
        }
        Err(error) => Err(error.into()),
    }
}

fn permission_bits(mode: u32, shift: u32) -> u16 {
    u16::try_from((mode >> shift) & 7).unwrap_or(0)
}
