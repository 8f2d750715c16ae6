//! Transfers ownership of a persistent volume to the host user of the task that the master assigned
//! it to.
//!
//! `meta/volumes/roles/ROLE/ID` records the last user's ids. When they differ from the next user's,
//! the volume's files are chowned, unless a container still uses them. A volume without a record
//! comes from an older version or from root's tasks, whose images used host ids directly. The
//! records of PATH and MOUNT disks are below `meta/disks`. [`shared`] handles shared volumes.

pub(super) mod shared;

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, OsStr};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use allotment_files::internal::{FileMode, replace};
use nix::fcntl::AtFlags;
use nix::unistd::{Gid, Uid, fchownat, geteuid};
use rustix::fs::{CWD, Dir, FileType, Mode, OFlags, Stat, fstat, openat};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::super::protocol::id_map::{IdMapping, RANGE_LEN};
use super::containers::LiveContainers;
use super::error::VolumeProvisionError;
use super::user::ContainerUser;
use super::{permissions, sandbox, volume_seal};
use crate::spec::confinement::MountSource;
use crate::spec::volumes::is_mount_root;
use crate::spec::{ContainerId, ContainerLaunch};

/// One use of a persistent volume.
#[derive(Debug, Clone)]
pub(super) struct VolumeUse {
    volume: PathBuf,
    /// The task reaches it through a link instead of a mount.
    is_linked: bool,
    read_only: bool,
    is_shared: bool,
}

impl VolumeUse {
    /// The persistent volumes of a container, without external ones.
    pub(super) fn for_launch(launch: &ContainerLaunch, work_dir: &Path) -> Vec<Self> {
        let linked = launch.volumes.iter().map(|volume| Self {
            volume: work_dir.join(&volume.directory),
            is_linked: true,
            read_only: false,
            is_shared: launch.shares(&work_dir.join(&volume.directory), work_dir),
        });
        let mounted = launch
            .confinement
            .volumes
            .iter()
            .filter_map(|volume| match &volume.source {
                Some(MountSource::Persistent(path)) => Some(Self {
                    volume: path.into(),
                    is_linked: false,
                    read_only: volume.read_only,
                    is_shared: launch.shares(path.as_ref(), work_dir),
                }),
                _ => None,
            });
        linked
            .chain(mounted)
            .filter(|_| launch.nested.is_none())
            .collect()
    }
}

/// The uids or gids that the files of a volume have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct VolumeIds {
    /// The host user's.
    host: u32,
    /// The mapping of the last image; `None`: its ids were host ids, or there was no image.
    image: Option<IdMapping>,
}

impl VolumeIds {
    /// The id that a file gets when the volume passes from `self` to `next`. The mapping is
    /// idempotent, so an interrupted change can be run again.
    fn shift(self, next: Self, id: u32) -> u32 {
        if id == self.host || id == next.host {
            return next.host;
        }
        let Some(to) = next.image else {
            return id;
        };
        let base = self.image.map_or(0, |image| image.base);
        let inside = id
            .checked_sub(base)
            .filter(|id| *id < RANGE_LEN || base == 0);
        inside.and_then(|id| to.host_id(id)).unwrap_or(id)
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct VolumeOwnerRecord {
    uids: VolumeIds,
    gids: VolumeIds,
    is_linked: bool,
    /// The last container that could write to it.
    writer: Option<String>,
}

/// The host user of a volume's last task, if it was recorded.
pub(super) fn last_host_user(work_dir: &Path, volume: &Path) -> Option<u32> {
    read_record::<VolumeOwnerRecord>(&record_path(work_dir, volume)).map(|it| it.uids.host)
}

/// Gives the volume `to` the record of `from`, before it gets its files.
pub(super) fn copy_record(work_dir: &Path, from: &Path, to: &Path) -> io::Result<()> {
    delete_record(work_dir, to)?;
    let (from, to) = (record_path(work_dir, from), record_path(work_dir, to));
    let directory = to.parent().ok_or(ErrorKind::InvalidInput)?;
    fs::create_dir_all(directory)?;
    match fs::hard_link(from, &to) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other.and_then(|()| fs::File::open(directory)?.sync_all()),
    }
}

/// Changes the owners of an agent's persistent volumes.
#[derive(Debug, Clone)]
pub(super) struct VolumeOwners {
    work_dir: PathBuf,
    live: Arc<Mutex<LiveContainers>>,
    locks: Arc<Mutex<BTreeMap<PathBuf, Arc<Mutex<()>>>>>,
}

impl VolumeOwners {
    pub(super) fn new(work_dir: &Path, live: Arc<Mutex<LiveContainers>>) -> Self {
        Self {
            work_dir: work_dir.to_owned(),
            live,
            locks: Arc::default(),
        }
    }

    /// Prepares a volume for a container of `user`. Blocks.
    ///
    /// # Errors
    /// The volume is sealed, or its owner cannot be changed.
    pub(super) fn claim(
        &self,
        volume_use: &VolumeUse,
        container: &ContainerId,
        user: &ContainerUser,
    ) -> Result<(), VolumeProvisionError> {
        volume_seal::check_unsealed(&self.work_dir, &volume_use.volume)?;
        let lock = {
            let mut locks = self.locks.lock().unwrap_or_else(PoisonError::into_inner);
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(locks.entry(volume_use.volume.clone()).or_default())
        };
        let _guard = lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.try_claim(volume_use, container, user)
            .map_err(|error| VolumeProvisionError::ChangeOwner {
                path: volume_use.volume.clone(),
                error,
            })
    }

    /// Describes a task group's use of a volume. Blocks.
    ///
    /// The tasks of a group have one host user and need no ACLs to share it. It therefore counts as
    /// shared only if other tasks have already shared it through ACLs.
    pub(super) fn use_by_group(&self, volume: &Path) -> VolumeUse {
        VolumeUse {
            volume: volume.to_owned(),
            is_linked: false,
            read_only: false,
            is_shared: shared::linked_users(&self.work_dir, volume).is_some(),
        }
    }

    fn try_claim(
        &self,
        volume_use: &VolumeUse,
        container: &ContainerId,
        user: &ContainerUser,
    ) -> io::Result<()> {
        let volume = &volume_use.volume;
        sandbox::volumes::ensure_volume(&self.work_dir, volume)?;
        let is_mount = is_mount_root(volume);
        if is_mount && user.has_image && is_unused(volume) && geteuid().is_root() {
            // As in any other volume, the image's other users can read it.
            permissions::set_mode(volume, 0o755)?;
        }
        let is_shared = volume_use.is_shared && shared::add_user(&self.work_dir, volume_use, user)?;
        let Some((uid, gid, _)) = user.host_credentials() else {
            return Ok(());
        };
        if volume_use.is_linked && !is_mount {
            self.allow_traversal(volume, (uid, gid))?;
        }
        if is_shared {
            return Ok(());
        }
        if is_unused(volume) {
            std::os::unix::fs::chown(volume, Some(uid), Some(gid))?;
        }
        let path = record_path(&self.work_dir, volume);
        let record: Option<VolumeOwnerRecord> = read_record(&path);
        let is_root_image = user.has_image && user.id_map.is_none();
        let last = match &record {
            Some(record) if self.is_running(record.writer.as_deref()) => return Ok(()),
            Some(record) => [record.uids, record.gids],
            // Files of root pass to an image's other main user, as under Mesos.
            None if is_root_image => match fs::metadata(volume)?.uid() {
                0 if uid != 0 && !volume_use.read_only => {
                    [0, 0].map(|host| VolumeIds { host, image: None })
                }
                _ => return Ok(()),
            },
            // The owner of an image's volume may be any of its users.
            None if user.id_map.is_some() => [uid, gid].map(|host| VolumeIds { host, image: None }),
            None => {
                let metadata = fs::metadata(volume)?;
                [metadata.uid(), metadata.gid()].map(|host| VolumeIds { host, image: None })
            }
        };
        let images = match &user.id_map {
            Some(id_map) => [Some(id_map.uids), Some(id_map.gids)],
            None if is_root_image => [uid, gid].map(|main| {
                Some(IdMapping {
                    main,
                    host: main,
                    base: 0,
                })
            }),
            None => last.map(|ids| ids.image),
        };
        let [uids, gids] =
            [(uid, images[0]), (gid, images[1])].map(|(host, image)| VolumeIds { host, image });
        if last != [uids, gids] {
            let next = [uids, gids].map(|ids| VolumeIds {
                image: ids.image.filter(|_| user.has_image),
                ..ids
            });
            chown_tree(volume, |uid, gid| {
                (last[0].shift(next[0], uid), last[1].shift(next[1], gid))
            })?;
        }
        if is_root_image {
            return delete_record(&self.work_dir, volume);
        }
        let record = VolumeOwnerRecord {
            uids,
            gids,
            is_linked: volume_use.is_linked,
            writer: (!volume_use.read_only).then(|| container.to_string()),
        };
        write_record(&path, &record)
    }

    /// Lets a user reach a volume through a symlink. Other users of symlinks traverse the same
    /// directory, so every volume in it is closed to them.
    fn allow_traversal(&self, volume: &Path, user: (u32, u32)) -> io::Result<()> {
        let role = volume.parent().ok_or(ErrorKind::InvalidInput)?;
        for sibling in permissions::directories_in(role) {
            if !shared::restrict_to_members(&self.work_dir, &sibling)? {
                permissions::set_mode(&sibling, permissions::PRIVATE)?;
            }
        }
        permissions::allow_user_traversal(role, user).map(drop)
    }

    fn is_running(&self, container: Option<&str>) -> bool {
        let mut live = self.live.lock().unwrap_or_else(PoisonError::into_inner);
        let id = container.and_then(ContainerId::parse);
        id.is_some_and(|id| live.get(&id).is_some_and(|(_, container)| !container.ended))
    }
}

/// Whether a volume is as it was created: empty, and owned by root.
pub(super) fn is_unused(volume: &Path) -> bool {
    let is_empty = |mut entries: fs::ReadDir| {
        entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
    };
    fs::metadata(volume).is_ok_and(|metadata| metadata.uid() == 0)
        && fs::read_dir(volume).is_ok_and(is_empty)
}

/// Whether a running task may reach this volume through a link.
pub(super) fn may_be_linked(work_dir: &Path, volume: &Path) -> bool {
    read_record::<VolumeOwnerRecord>(&record_path(work_dir, volume))
        .is_none_or(|record| record.is_linked)
}

/// Deletes the record of a volume.
pub(super) fn delete_record(work_dir: &Path, volume: &Path) -> io::Result<()> {
    match fs::remove_file(record_path(work_dir, volume)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

pub(super) fn record_path(work_dir: &Path, volume: &Path) -> PathBuf {
    match volume.strip_prefix(work_dir) {
        Ok(relative) => work_dir.join("meta").join(relative),
        Err(_) => disk_records(work_dir, volume).join("owner"),
    }
}

/// The directory for the records of a volume outside the work directory.
pub(super) fn disk_records(work_dir: &Path, volume: &Path) -> PathBuf {
    let relative = volume.strip_prefix("/").unwrap_or(volume);
    work_dir.join("meta/disks").join(relative)
}

fn read_record<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn write_record(path: &Path, record: &impl Serialize) -> io::Result<()> {
    fs::create_dir_all(path.parent().ok_or(ErrorKind::InvalidInput)?)?;
    replace(path, &serde_json::to_vec(record)?, FileMode::Umask)
}

/// Changes the owner of everything in a tree. It follows no link, whatever is renamed meanwhile.
pub(super) fn chown_tree(top: &Path, owner: impl Fn(u32, u32) -> (u32, u32)) -> io::Result<()> {
    walk(top, |file, stat| {
        let (uid, gid) = owner(stat.st_uid, stat.st_gid);
        if (uid, gid) != (stat.st_uid, stat.st_gid) {
            let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(gid));
            fchownat(file, "", Some(uid), Some(gid), AtFlags::AT_EMPTY_PATH)?;
        }
        Ok(())
    })
}

/// Passes everything in a tree to `change` as an `O_PATH` descriptor, a directory before its files.
pub(super) fn walk(
    top: &Path,
    change: impl Fn(&OwnedFd, &Stat) -> io::Result<()>,
) -> io::Result<()> {
    walk_with_paths(top, |file, stat, _| change(file, stat))
}

/// Like [`walk`], and also passes each path below `top`.
pub(super) fn walk_with_paths(
    top: &Path,
    mut change: impl FnMut(&OwnedFd, &Stat, &Path) -> io::Result<()>,
) -> io::Result<()> {
    let mut visit =
        |parent: BorrowedFd<'_>, name: &CStr, path: &Path| -> io::Result<Option<(OwnedFd, Dir)>> {
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let file = match openat(parent, name, flags, Mode::empty()) {
                // A running task has just deleted it.
                Err(rustix::io::Errno::NOENT) => return Ok(None),
                other => other?,
            };
            let stat = fstat(&file)?;
            change(&file, &stat, path)?;
            if FileType::from_raw_mode(stat.st_mode) != FileType::Directory {
                return Ok(None);
            }
            let entries = openat(&file, ".", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
            Ok(Some((file, Dir::new(entries)?)))
        };
    let top = CString::new(top.as_os_str().as_encoded_bytes())?;
    let mut path = PathBuf::new();
    let mut open_directories = Vec::from_iter(visit(CWD, &top, &path)?);
    while let Some((directory, entries)) = open_directories.last_mut() {
        let Some(entry) = entries.next().transpose()? else {
            open_directories.pop();
            path.pop();
            continue;
        };
        if ![c".", c".."].contains(&entry.file_name()) {
            path.push(OsStr::from_bytes(entry.file_name().to_bytes()));
            match visit(directory.as_fd(), entry.file_name(), &path)? {
                Some(below) => open_directories.push(below),
                None => _ = path.pop(),
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(main: u32, host: u32, base: u32) -> VolumeIds {
        VolumeIds {
            host,
            image: Some(IdMapping { main, host, base }),
        }
    }

    #[test]
    fn files_keep_their_owner_as_the_container_sees_it() {
        const A: u32 = 1 << 31;
        const B: u32 = A + RANGE_LEN;
        let unmapped = VolumeIds {
            host: 1000,
            image: None,
        };
        for (what, last, next, changes) in [
            (
                "upgrade",
                unmapped,
                image(0, 1000, A),
                [(0, 1000), (999, A + 999)],
            ),
            (
                "host user",
                image(0, 1000, A),
                image(0, 2000, B),
                [(1000, 2000), (A + 999, B + 999)],
            ),
            (
                "main user",
                image(0, 1000, A),
                image(999, 1000, A),
                [(A + 999, 1000), (A + 5, A + 5)],
            ),
            (
                "root",
                image(0, 1000, A),
                image(0, 0, 0),
                [(1000, 0), (A + 999, 999)],
            ),
            (
                "no image",
                unmapped,
                VolumeIds {
                    host: 7,
                    image: None,
                },
                [(1000, 7), (999, 999)],
            ),
        ] {
            for (from, to) in changes {
                assert_eq!(last.shift(next, from), to, "{what}");
                assert_eq!(last.shift(next, to), to, "{what}, repeated");
            }
        }
    }
}
