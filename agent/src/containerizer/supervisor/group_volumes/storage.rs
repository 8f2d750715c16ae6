//! The directories and mounts of one executor's shared volumes. Each is created if it is missing,
//! so a step that a crash or a reboot has undone is repeated. Blocks.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

use allotment_images::remove::remove_all;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::geteuid;

use super::super::permissions::{self, PRIVATE};
use super::super::rootless::is_rootless;
use super::VolumeFileOwner;

/// The size of the tmpfs for `files` volumes: room for two generations at the size limit, and for
/// snapshots of earlier ones.
const FILES_BYTES: u64 = 256 << 20;
/// As for a container's own `/dev/shm`.
const SHM_BYTES: u64 = 64 << 20;

#[derive(Debug)]
pub(super) struct GroupVolumeStorage {
    top: PathBuf,
    /// A tmpfs, or on an agent without root a directory in the host's.
    memory: PathBuf,
}

impl GroupVolumeStorage {
    pub(super) fn new(groups: &Path, run: &str) -> Self {
        let top = groups.join(run);
        let memory = match is_rootless() {
            true => format!("/dev/shm/allotment-{run}").into(),
            false => top.join("memory"),
        };
        Self { top, memory }
    }

    /// Records the host uid of the first task, and returns the recorded one.
    pub(super) fn owner(&self, uid: u32) -> io::Result<u32> {
        let path = self.top.join("owner");
        let recorded = fs::read_to_string(&path).ok();
        if let Some(recorded) = recorded.and_then(|text| text.parse().ok()) {
            return Ok(recorded);
        }
        make_private(&self.top)?;
        fs::write(path, uid.to_string()).map(|()| uid)
    }

    /// The directory that holds the volumes of files.
    pub(super) fn files(&self) -> io::Result<PathBuf> {
        let files = self.memory()?.join("files");
        make_private(&files).map(|()| files)
    }

    /// A new, empty directory for the snapshots of a task.
    pub(super) fn snapshots(&self, task: &str) -> io::Result<PathBuf> {
        let snapshots = self.memory()?.join("snapshots").join(task);
        remove_all(&snapshots)?;
        make_private(&snapshots).map(|()| snapshots)
    }

    fn memory(&self) -> io::Result<&Path> {
        // `top` comes first, because it tells the next agent that there is something to remove.
        make_private(&self.top)?;
        make_private(&self.memory)?;
        if !is_rootless() {
            mount_tmpfs(&self.memory, FILES_BYTES, "mode=700")?;
        } else if fs::symlink_metadata(&self.memory)?.uid() != geteuid().as_raw() {
            let why = format!("{} belongs to another user", self.memory.display());
            return Err(io::Error::other(why));
        }
        Ok(&self.memory)
    }

    /// An empty volume on disk.
    pub(super) fn directory(&self, name: &str, owner: VolumeFileOwner) -> io::Result<PathBuf> {
        let volume = self.top.join("empty").join(name);
        if !volume.exists() {
            // No volume's name has a dot.
            let draft = volume.with_extension("new");
            make_private(&draft)?;
            chown(&draft, Some(owner.uid), Some(owner.gid))?;
            permissions::set_mode(&draft, owner.open_mode())?;
            fs::rename(draft, &volume)?;
        }
        Ok(volume)
    }

    /// An empty volume in memory.
    pub(super) fn tmpfs(
        &self,
        name: &str,
        bytes: u64,
        owner: VolumeFileOwner,
    ) -> io::Result<PathBuf> {
        if is_rootless() {
            return Err(io::Error::other(
                "a volume with `memory_bytes` requires an agent that runs as root; omit that, or \
                 choose another agent",
            ));
        }
        let volume = self.top.join("empty").join(name);
        open_tmpfs(&volume, bytes, owner).map(|()| volume)
    }

    /// The `/dev/shm` of the tasks.
    pub(super) fn shm(&self, owner: VolumeFileOwner) -> io::Result<PathBuf> {
        let shm = self.top.join("shm");
        open_tmpfs(&shm, SHM_BYTES, owner).map(|()| shm)
    }

    /// The IPC namespace of the tasks. A bind mount keeps it while none of them runs.
    pub(super) fn ipc(&self) -> io::Result<OwnedFd> {
        let path = self.top.join("ipc");
        if !path.exists() {
            File::create(&path)?;
        }
        if !is_mount_point(&path)? {
            // The thread that enters the new namespace ends here, so no other work runs in it.
            let create = || -> io::Result<()> {
                unshare(CloneFlags::CLONE_NEWIPC)?;
                let (own, none) = (Some("/proc/thread-self/ns/ipc"), None::<&str>);
                Ok(mount(own, &path, none, MsFlags::MS_BIND, none)?)
            };
            std::thread::scope(|scope| {
                let thread = std::thread::Builder::new().spawn_scoped(scope, create)?;
                thread.join().map_err(|_| ErrorKind::Other)?
            })?;
        }
        Ok(File::open(path)?.into())
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        if is_rootless() {
            remove_all(&self.memory)?;
        }
        let empty = permissions::directories_in(&self.top.join("empty"));
        let own = ["memory", "shm", "ipc"].map(|name| self.top.join(name));
        for path in empty.iter().chain(&own) {
            if is_mount_point(path).unwrap_or(false) {
                // A directory on btrfs may have another device without being a mount point.
                match umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
                    Err(nix::errno::Errno::EINVAL) => {}
                    other => other?,
                }
            }
        }
        remove_all(&self.top)
    }
}

fn make_private(directory: &Path) -> io::Result<()> {
    let mut builder = DirBuilder::new();
    builder.mode(PRIVATE).recursive(true).create(directory)
}

/// Whether something is mounted at `path`. For a file, the file system types are compared, because
/// on an overlay a file and its directory may have different devices.
fn is_mount_point(path: &Path) -> io::Result<bool> {
    let above = path.parent().ok_or(ErrorKind::InvalidInput)?;
    let found = fs::symlink_metadata(path)?;
    if found.is_dir() {
        return Ok(found.dev() != fs::metadata(above)?.dev());
    }
    Ok(rustix::fs::statfs(path)?.f_type != rustix::fs::statfs(above)?.f_type)
}

/// Mounts a tmpfs that every user can write to.
fn open_tmpfs(path: &Path, bytes: u64, owner: VolumeFileOwner) -> io::Result<()> {
    const STICKY: u32 = 0o1000;
    make_private(path)?;
    let (VolumeFileOwner { uid, gid, .. }, mode) = (owner, owner.open_mode() | STICKY);
    mount_tmpfs(path, bytes, &format!("mode={mode:o},uid={uid},gid={gid}"))
}

fn mount_tmpfs(path: &Path, bytes: u64, options: &str) -> io::Result<()> {
    if is_mount_point(path)? {
        return Ok(());
    }
    // The kernel rounds the size up to pages, and a larger one would wrap around to "no limit".
    let options = format!("size={},{options}", bytes.min(1 << 62));
    let (kind, flags) = (Some("tmpfs"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV);
    Ok(mount(kind, path, kind, flags, Some(options.as_str()))?)
}
