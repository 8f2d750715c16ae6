//! Access permissions within the work directory.
//!
//! A task owns its sandbox and volumes and can change their modes, and other users of its image
//! need to read them. So the directory above each belongs to the agent, and an ACL lets only the
//! task's host user traverse it.
//!
//! ```text
//! slaves/A/frameworks/F/executors/E    0711
//!     runs                             0700, and an ACL entry for each host user
//! volumes/roles                        0711
//!     ROLE                             0700, and an ACL entry for each user of a linked volume
//! everything else                      0700
//! ```

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, Once, PoisonError};

use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr};
use rustix::io::Errno;

use super::named_volumes::NAMED_VOLUMES;
use super::user::ACCOUNTS;
use super::volume_owner;
use crate::spec::RecoveredContainer;

/// Only the owner has access.
pub(super) const PRIVATE: u32 = 0o700;
/// Others can traverse the directory but not list it.
pub(super) const TRAVERSABLE: u32 = 0o711;

/// The attribute that holds an ACL: a version, then entries of tag, permissions and id (`acl(5)`).
pub(super) const ACL: &str = "system.posix_acl_access";
/// The ACL that a directory's new files inherit.
pub(super) const DEFAULT_ACL: &str = "system.posix_acl_default";
const ACL_VERSION: u32 = 2;
pub(super) const ACL_LEN_MAX: usize = 4096;
pub(super) const OWNER: u16 = 0x01;
pub(super) const USER: u16 = 0x02;
pub(super) const GROUP: u16 = 0x04;
pub(super) const MASK: u16 = 0x10;
pub(super) const OTHER: u16 = 0x20;

/// The tag, permissions and id of an ACL entry.
pub(super) type AclEntry = (u16, u16, u32);

pub(super) fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// Creates a private directory with traversable parents. Returns whether it is new.
pub(super) fn make_private(directory: &Path) -> io::Result<bool> {
    if let Some(parent) = directory.parent() {
        DirBuilder::new()
            .mode(TRAVERSABLE)
            .recursive(true)
            .create(parent)?;
    }
    match DirBuilder::new().mode(PRIVATE).create(directory) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        other => other.map(|()| true),
    }
}

/// Lets a user traverse a private directory. Returns whether it could not before.
pub(super) fn allow_user_traversal(directory: &Path, (uid, gid): (u32, u32)) -> io::Result<bool> {
    static UPDATING: Mutex<()> = Mutex::new(());
    let _updating = UPDATING.lock().unwrap_or_else(PoisonError::into_inner);
    let mut buffer = [0; ACL_LEN_MAX];
    let len = match getxattr(directory, ACL, &mut buffer[..]) {
        Err(Errno::NODATA) => 0,
        Err(Errno::NOTSUP) => return allow_group_traversal(directory, gid),
        other => other?,
    };
    let mut users = users_in(buffer.get(..len).unwrap_or_default());
    if !users.insert(uid) {
        return Ok(false);
    }
    match setxattr(directory, ACL, &acl_for(&users), XattrFlags::empty()) {
        Err(Errno::NOTSUP) => allow_group_traversal(directory, gid),
        other => Ok(other.map(|()| true)?),
    }
}

/// Without ACLs, lets the user's group traverse the directory, and all users once a second group
/// needs to.
fn allow_group_traversal(directory: &Path, gid: u32) -> io::Result<bool> {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        tracing::warn!(
            "the work directory's file system has no POSIX ACLs, so users with the same primary \
             group can reach each other's sandboxes; enable ACLs on it"
        );
    });
    let metadata = fs::metadata(directory)?;
    if metadata.mode() & 0o777 == 0o710 && metadata.gid() != gid {
        set_mode(directory, TRAVERSABLE)?;
    } else if metadata.mode() & 0o777 == PRIVATE {
        std::os::unix::fs::chown(directory, None, Some(gid))?;
        set_mode(directory, 0o710)?;
    }
    Ok(metadata.gid() != gid)
}

fn users_in(acl: &[u8]) -> BTreeSet<u32> {
    let users = decode_acl(acl).filter(|(tag, ..)| *tag == USER);
    users.map(|(.., uid)| uid).collect()
}

pub(super) fn decode_acl(acl: &[u8]) -> impl Iterator<Item = AclEntry> {
    let entries = acl.get(4..).unwrap_or_default().chunks_exact(8);
    entries.filter_map(|entry| {
        let (tag, rest) = entry.split_first_chunk()?;
        Some((
            u16::from_le_bytes(*tag),
            u16::from_le_bytes(*rest.first_chunk()?),
            u32::from_le_bytes(*rest.last_chunk()?),
        ))
    })
}

pub(super) fn remove_acls(directory: &Path) -> io::Result<()> {
    for name in [ACL, DEFAULT_ACL] {
        match removexattr(directory, name) {
            Err(Errno::NODATA | Errno::NOTSUP) => {}
            other => other?,
        }
    }
    Ok(())
}

fn acl_for(users: &BTreeSet<u32>) -> Vec<u8> {
    let none = u32::MAX;
    let entries = [(OWNER, 7_u16, none)]
        .into_iter()
        .chain(users.iter().map(|uid| (USER, 1, *uid)))
        .chain([(GROUP, 0, none), (MASK, 1, none), (OTHER, 0, none)]);
    encode_acl(entries)
}

pub(super) fn encode_acl(entries: impl IntoIterator<Item = AclEntry>) -> Vec<u8> {
    let mut acl = ACL_VERSION.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        acl.extend(tag.to_le_bytes());
        acl.extend(permissions.to_le_bytes());
        acl.extend(id.to_le_bytes());
    }
    acl
}

/// Applies the permissions at startup, also to what older versions created. The `running`
/// containers keep their access. Blocks.
pub(super) fn secure_work_dir(work_dir: &Path, running: &[RecoveredContainer]) {
    for name in [
        "images",
        "roots",
        "network",
        "external",
        NAMED_VOLUMES,
        ACCOUNTS,
    ] {
        let path = work_dir.join(name);
        // The existence of `network` shows that networks were used, so it is not created here. It
        // is private from its creation.
        if name == ACCOUNTS || path.exists() {
            log_failure(
                &path,
                make_private(&path).and_then(|_| set_mode(&path, PRIVATE)),
            );
        }
    }
    let lock = work_dir.join("agent.lock");
    log_failure(&lock, set_mode(&lock, 0o600));
    let volumes = work_dir.join("volumes");
    log_failure(&volumes, secure_volumes(work_dir, running));
    let sandboxes = work_dir.join("slaves");
    let is_old = is_listable(&sandboxes);
    let walk = move || log_failure(&sandboxes, secure_sandboxes(&sandboxes, 0));
    if is_old {
        walk();
    } else {
        // There is something to do only after a rollback, and the tree can be large.
        let _ = std::thread::Builder::new()
            .name("permissions".to_owned())
            .spawn(walk);
    }
}

/// `depth` counts the directories of `A/frameworks/F/executors/E/runs` that lead here.
fn secure_sandboxes(directory: &Path, depth: usize) -> io::Result<()> {
    const RUNS: usize = 6;
    if depth < RUNS {
        for subdirectory in directories_in(directory) {
            log_failure(&subdirectory, secure_sandboxes(&subdirectory, depth + 1));
        }
        // Last, so that an interrupted walk is repeated.
        if is_listable(directory) {
            set_mode(directory, TRAVERSABLE)?;
        }
    } else if is_listable(directory) {
        let mut owners = BTreeSet::new();
        for run in directories_in(directory) {
            let members = directories_in(&run.join(super::sandbox::CONTAINERS));
            // The sandbox of a default executor belongs to the agent and holds those of its tasks.
            let run_owner = non_root_owner(&run);
            owners.extend(run_owner);
            owners.extend(
                members
                    .iter()
                    .filter(|_| run_owner.is_none())
                    .filter_map(|m| non_root_owner(m)),
            );
        }
        restrict_to(directory, &owners)?;
    }
    Ok(())
}

/// Restricts each role's directory of volumes to the users of running tasks without an image,
/// because only those can have a link to a volume.
fn secure_volumes(work_dir: &Path, running: &[RecoveredContainer]) -> io::Result<()> {
    let has_image = |container: &RecoveredContainer| {
        let root = work_dir.join("roots").join(container.container.as_str());
        root.join("record").exists()
    };
    let plain = running
        .iter()
        .filter(|c| c.nested.is_none() && !has_image(c));
    let users: BTreeSet<u32> = plain
        .filter_map(|container| Some(non_root_owner(&work_dir.join(&container.sandbox))?.0))
        .collect();
    let roles = work_dir.join("volumes/roles");
    for role in directories_in(&roles) {
        let mut owners = BTreeSet::new();
        for volume in directories_in(&role) {
            if let Some(linked) = volume_owner::shared::linked_users(work_dir, &volume) {
                owners.extend(linked.into_iter().filter(|(uid, _)| users.contains(uid)));
            } else if let Some(owner) =
                non_root_owner(&volume).filter(|(uid, _)| users.contains(uid))
                && volume_owner::may_be_linked(work_dir, &volume)
            {
                set_mode(&volume, PRIVATE)?;
                owners.insert(owner);
            }
        }
        restrict_to(&role, &owners)?;
    }
    set_mode(&roles, TRAVERSABLE)?;
    set_mode(&work_dir.join("volumes"), TRAVERSABLE)
}

/// Makes a directory private except for these users, who keep their access throughout.
fn restrict_to(directory: &Path, owners: &BTreeSet<(u32, u32)>) -> io::Result<()> {
    let users = owners.iter().map(|(uid, _)| *uid).collect();
    match setxattr(directory, ACL, &acl_for(&users), XattrFlags::empty()) {
        Err(Errno::NOTSUP) => set_mode(directory, PRIVATE)?,
        other => return Ok(other?),
    }
    owners
        .iter()
        .try_for_each(|(_, gid)| allow_group_traversal(directory, *gid).map(drop))
}

fn is_listable(directory: &Path) -> bool {
    fs::metadata(directory).is_ok_and(|metadata| metadata.mode() & 0o044 != 0)
}

/// The uid and gid of a directory that does not belong to root.
fn non_root_owner(directory: &Path) -> Option<(u32, u32)> {
    let metadata = fs::symlink_metadata(directory).ok()?;
    (metadata.uid() != 0).then(|| (metadata.uid(), metadata.gid()))
}

/// The subdirectories of a directory, excluding symlinks.
pub(super) fn directories_in(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

fn log_failure(path: &Path, result: io::Result<()>) {
    if let Err(error) = result
        && error.kind() != ErrorKind::NotFound
    {
        tracing::error!(path = %path.display(), %error, "cannot make a part of the work directory private");
    }
}
