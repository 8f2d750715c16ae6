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

#[derive(Debug)]
pub(super) struct GroupVolumeStorage {
    run_directory: PathBuf,
    /// A tmpfs, or on an agent without root a directory in the host's.
    memory: PathBuf,
}

impl GroupVolumeStorage {
    pub(super) fn new(groups: &Path, run: &str) -> Self {
        let run_directory = groups.join(run);
        let memory = match is_rootless() {
            true => format!("/dev/shm/allotment-{run}").into(),
            false => run_directory.join("memory"),
        };
        Self {
            run_directory,
            memory,
        }
    }

    /// Records the host uid of the first task, and returns the recorded one.
    pub(super) fn record_owner(&self, uid: u32) -> io::Result<u32> {
        let path = self.run_directory.join("owner");
        let recorded = fs::read_to_string(&path).ok();
        if let Some(recorded) = recorded.and_then(|text| text.parse().ok()) {
            return Ok(recorded);
        }
        make_private(&self.run_directory)?;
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
        // `run_directory` comes first, because it tells the next agent that there is something to
        // remove.
        make_private(&self.run_directory)?;
        make_private(&self.memory)?;
        if !is_rootless() {
            mount_tmpfs(&self.memory, FILES_BYTES, "mode=700")?;
        } else if fs::symlink_metadata(&self.memory)?.uid() != geteuid().as_raw() {
            let reason = format!("{} belongs to another user", self.memory.display());
            return Err(io::Error::other(reason));
        }
        Ok(&self.memory)
    }

    /// An empty volume on disk.
    pub(super) fn directory(&self, name: &str, owner: VolumeFileOwner) -> io::Result<PathBuf> {
        let volume = self.run_directory.join("empty").join(name);
        if !volume.exists() {
            // No volume's name has a dot.
            let draft = volume.with_extension("new");
            make_private(&draft)?;
            chown(&draft, Some(owner.uid), Some(owner.gid))?;
            permissions::set_mode(&draft, owner.world_writable_mode())?;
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
        let volume = self.run_directory.join("empty").join(name);
        mount_writable_tmpfs(&volume, bytes, owner).map(|()| volume)
    }

    /// The `/dev/shm` of the tasks. The first call gives it its size.
    pub(super) fn shm(&self, bytes: u64, owner: VolumeFileOwner) -> io::Result<PathBuf> {
        let shm = self.run_directory.join("shm");
        mount_writable_tmpfs(&shm, bytes, owner).map(|()| shm)
    }

    /// The IPC namespace of the tasks. A bind mount keeps it while none of them runs.
    pub(super) fn ipc(&self) -> io::Result<OwnedFd> {
        let path = self.run_directory.join("ipc");
        if !path.exists() {
            File::create(&path)?;
        }
        if !is_mount_point(&path)? {
            // The thread that enters the new namespace ends here, so no other work runs in it.
            let create = || -> io::Result<()> {
                unshare(CloneFlags::CLONE_NEWIPC)?;
                let (namespace_path, none) = (Some("/proc/thread-self/ns/ipc"), None::<&str>);
                Ok(mount(namespace_path, &path, none, MsFlags::MS_BIND, none)?)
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
        let empty = permissions::directories_in(&self.run_directory.join("empty"));
        let group_mounts = ["memory", "shm", "ipc"].map(|name| self.run_directory.join(name));
        for path in empty.iter().chain(&group_mounts) {
            if is_mount_point(path).unwrap_or(false) {
                // A directory on btrfs may have another device without being a mount point.
                match umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
                    Err(nix::errno::Errno::EINVAL) => {}
                    other => other?,
                }
            }
        }
        remove_all(&self.run_directory)
    }
}

fn make_private(directory: &Path) -> io::Result<()> {
    let mut builder = DirBuilder::new();
    builder.mode(PRIVATE).recursive(true).create(directory)
}

/// Whether something is mounted at `path`. For a file, the file system types are compared, because
/// on an overlay a file and its directory may have different devices.
pub(in crate::supervisor) fn is_mount_point(path: &Path) -> io::Result<bool> {
    let parent = path.parent().ok_or(ErrorKind::InvalidInput)?;
    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_dir() {
        return Ok(metadata.dev() != fs::metadata(parent)?.dev());
    }
    Ok(rustix::fs::statfs(path)?.f_type != rustix::fs::statfs(parent)?.f_type)
}

/// Mounts a tmpfs that every user can write to.
fn mount_writable_tmpfs(path: &Path, bytes: u64, owner: VolumeFileOwner) -> io::Result<()> {
    const STICKY: u32 = 0o1000;
    make_private(path)?;
    let (VolumeFileOwner { uid, gid, .. }, mode) = (owner, owner.world_writable_mode() | STICKY);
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
