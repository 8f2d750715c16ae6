//! Copies volumes that are in use, as they were at one moment. Blocks.
//!
//! The files that are not being written are copied while their tasks run. The tasks are then frozen
//! while the others are copied, and the tree is linked together. A copy is named after its file's inode
//! and change time. The tasks may rename anything meanwhile, so only descriptors reach their files.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Seek as _, Write};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError, Weak};
use std::time::Duration;

use allotment_images::remove::remove_all;
use allotment_types::Timestamp;
use rustix::fs::{FileType, Mode, OFlags, SeekFrom, Stat};
use rustix::io::Errno;

use super::freeze::{self, FrozenProcesses};
use super::volume_archive::{self, ArchivedAttributes};
use super::{permissions, volume_owner};
use crate::clock;

const SNAPSHOTS: &str = "meta/volume-snapshots";
/// In a snapshot's directory, beside a tree for each volume.
const COPIES: &str = "copies";
const FROZEN: &str = "frozen";
/// A file that has changed more recently may be in the middle of a write, or get the same time again.
const QUIET_TIME: Duration = Duration::from_secs(2);
/// The limits are checked after this many bytes.
const STEP_LEN: u64 = 32 << 20;
/// A snapshot leaves this much of its disk free, or a twentieth if that is less.
const RESERVE_LEN: u64 = 2 << 30;
/// Its type in `statfs`.
const TMPFS: u32 = 0x0102_1994;

/// Why a snapshot has failed. The tasks keep running.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error(
        "the files that are being written could not be copied within the freeze of {0:?}; allow more time with --freeze, or let the app save its data with --before and --no-freeze"
    )]
    TooSlow(Duration),
    #[error(
        "a copy of the volume does not fit in {0}; free space there, or scale its owner to 0 and export it to a file"
    )]
    NoRoom(PathBuf),
    #[error("cannot copy the volume: {0}")]
    Io(#[from] io::Error),
}

/// A copy of some volumes, which is deleted when it is dropped.
#[derive(Debug)]
pub struct VolumeSnapshot {
    work_dir: PathBuf,
    directory: PathBuf,
    volumes: Vec<PathBuf>,
    /// The work is given up when nobody waits for it.
    caller: Weak<()>,
    deadline: Option<Timestamp>,
}

fn path_of(file: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Whether the files in this directory cannot change. A disk with errors may not list itself as such.
pub fn is_on_read_only_disk(directory: &Path) -> bool {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    rustix::fs::open(directory, flags, Mode::RUSR).is_err_and(|it| it == Errno::ROFS)
}

impl VolumeSnapshot {
    /// Continues the tasks that an earlier run of the agent has left frozen, and returns the
    /// directories that it has left.
    pub fn recover(work_dir: &Path) -> Vec<PathBuf> {
        let left = permissions::directories_in(&work_dir.join(SNAPSHOTS));
        left.iter().for_each(|it| freeze::thaw(&it.join(FROZEN)));
        left
    }

    /// Copies the files that are not being written.
    pub fn begin(
        work_dir: &Path,
        volumes: Vec<PathBuf>,
        caller: Weak<()>,
    ) -> Result<Self, SnapshotError> {
        permissions::make_private(&work_dir.join(SNAPSHOTS))?;
        let snapshot = Self {
            work_dir: work_dir.to_owned(),
            directory: work_dir
                .join(SNAPSHOTS)
                .join(uuid::Uuid::new_v4().to_string()),
            volumes,
            caller,
            deadline: None,
        };
        fs::create_dir_all(snapshot.directory.join(COPIES))?;
        // The second pass gets the files that were finished during a long first one.
        for _ in 0..2 {
            let started = clock::now();
            let mut volumes = snapshot.volumes.iter();
            let copied = volumes.try_for_each(|it| snapshot.copy_quiet_files(it));
            copied.map_err(|error| snapshot.explain(error, None))?;
            if clock::now().since(started) < QUIET_TIME {
                break;
            }
        }
        Ok(snapshot)
    }

    fn copy_quiet_files(&self, volume: &Path) -> io::Result<()> {
        // A write through a memory map changes a file's time only if the page is clean, which it
        // never is in a tmpfs.
        let (top, now) = (File::open(volume)?, clock::now().as_millis() / 1000);
        if u32::try_from(rustix::fs::fstatfs(&top)?.f_type) == Ok(TMPFS) {
            return Ok(());
        }
        rustix::fs::syncfs(&top)?;
        let is_quiet = |time: u64| time + QUIET_TIME.as_secs() < now;
        volume_owner::walk(volume, |file, stat| {
            let is_file = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
            match is_file && u64::try_from(stat.st_ctime).is_ok_and(is_quiet) {
                true => self.copy_of(file, stat).map(drop),
                false => self.check(),
            }
        })
    }

    /// Completes the copy, and returns how long the containers of these inits were frozen. Without a
    /// `limit`, they are not.
    pub fn complete(
        &mut self,
        inits: &BTreeSet<i32>,
        limit: Option<Duration>,
    ) -> Result<Duration, SnapshotError> {
        // The end of one freeze would continue the tasks of another that has begun meanwhile.
        static FREEZING: Mutex<()> = Mutex::new(());
        let limit = limit.filter(|_| !inits.is_empty());
        let turn = limit.map(|_| FREEZING.lock().unwrap_or_else(PoisonError::into_inner));
        let started = clock::now();
        self.deadline = limit.map(|limit| started + limit);
        let link_all = || {
            let stop =
                |_| FrozenProcesses::stop(inits, self.directory.join(FROZEN), &|| self.check());
            let _frozen = limit.map(stop).transpose()?;
            let trees = self.volumes.iter().enumerate();
            trees
                .map(|(index, it)| self.link_tree(it, &self.tree(index)))
                .collect::<io::Result<Vec<_>>>()
        };
        let directories = link_all().map_err(|error| self.explain(error, limit))?;
        let frozen_for = limit.map(|_| clock::now().since(started));
        drop(turn);
        remove_all(&self.directory.join(COPIES))?;
        for (path, attributes) in directories.iter().flatten().rev() {
            attributes.apply(path)?;
        }
        Ok(frozen_for.unwrap_or_default())
    }

    /// Writes one of the volumes as a tar archive.
    pub fn export(&self, index: usize, out: &mut dyn Write) -> io::Result<()> {
        let record = fs::read(volume_owner::record_path(
            &self.work_dir,
            &self.volumes[index],
        ));
        volume_archive::pack(&self.tree(index), record.ok(), out)
    }

    fn tree(&self, index: usize) -> PathBuf {
        self.directory.join(index.to_string())
    }

    /// Returns the directories, which get their attributes once they are complete.
    fn link_tree(
        &self,
        volume: &Path,
        top: &Path,
    ) -> io::Result<Vec<(PathBuf, ArchivedAttributes)>> {
        let mut directories = Vec::new();
        volume_owner::walk_with_paths(volume, |file, stat, name| {
            self.check()?;
            let path = PathBuf::from_iter(top.join(name).components());
            match FileType::from_raw_mode(stat.st_mode) {
                FileType::RegularFile => return fs::hard_link(self.copy_of(file, stat)?, path),
                FileType::Directory => {
                    fs::create_dir(&path)?;
                    directories.push((path, ArchivedAttributes::of(stat, Some(&path_of(file)))?));
                    return Ok(());
                }
                FileType::Symlink => {
                    let target = rustix::fs::readlinkat(file, "", Vec::new())?;
                    std::os::unix::fs::symlink(
                        std::ffi::OsStr::from_bytes(target.as_bytes()),
                        &path,
                    )?;
                }
                FileType::Fifo => nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU)?,
                _ => return Ok(()),
            }
            ArchivedAttributes::of(stat, None)?.apply(&path)
        })?;
        match directories.is_empty() {
            true => Err(io::Error::new(ErrorKind::NotFound, "it has been destroyed")),
            false => Ok(directories),
        }
    }

    /// The copy of this version of a file.
    fn copy_of(&self, file: &OwnedFd, stat: &Stat) -> io::Result<PathBuf> {
        let (device, inode, time) = (
            stat.st_dev,
            stat.st_ino,
            (stat.st_ctime, stat.st_ctime_nsec),
        );
        let name = format!("{device}-{inode}-{}.{}-{}", time.0, time.1, stat.st_size);
        let path = self.directory.join(COPIES).join(name);
        if !path.try_exists()? {
            let (from, to) = (File::open(path_of(file))?, File::create_new(&path)?);
            if rustix::fs::ioctl_ficlone(&to, &from).is_err() {
                self.copy_data(&from, &to, stat.st_size.unsigned_abs())?;
            }
            ArchivedAttributes::of(stat, Some(&path_of(file)))?.apply(&path)?;
        }
        Ok(path)
    }

    /// Copies the first `len` bytes, without the holes.
    fn copy_data(&self, mut from: &File, mut to: &File, len: u64) -> io::Result<()> {
        let mut offset = 0;
        while offset < len {
            self.check()?;
            let extent = rustix::fs::seek(from, SeekFrom::Data(offset))
                .and_then(|start| Ok((start, rustix::fs::seek(from, SeekFrom::Hole(start))?)));
            let (start, end) = match extent {
                Err(Errno::NXIO) => break,
                other => other?,
            };
            let n_bytes = end.min(len).saturating_sub(start).min(STEP_LEN);
            let disk = rustix::fs::fstatvfs(to)?;
            let reserve = RESERVE_LEN.min(disk.f_blocks * disk.f_frsize / 20);
            if disk.f_bavail * disk.f_frsize < n_bytes + reserve {
                return Err(ErrorKind::StorageFull.into());
            }
            from.seek(io::SeekFrom::Start(start))?;
            to.seek(io::SeekFrom::Start(start))?;
            io::copy(&mut from.take(n_bytes), &mut to)?;
            offset = start + n_bytes.max(1);
        }
        to.set_len(len)
    }

    fn check(&self) -> io::Result<()> {
        if self.caller.strong_count() == 0 {
            return Err(ErrorKind::BrokenPipe.into());
        }
        match self.deadline.is_some_and(|it| clock::now() > it) {
            true => Err(ErrorKind::TimedOut.into()),
            false => Ok(()),
        }
    }

    fn explain(&self, error: io::Error, limit: Option<Duration>) -> SnapshotError {
        match (error.kind(), limit) {
            (ErrorKind::TimedOut, Some(limit)) => SnapshotError::TooSlow(limit),
            (ErrorKind::StorageFull, _) => SnapshotError::NoRoom(self.work_dir.clone()),
            _ => error.into(),
        }
    }
}

impl Drop for VolumeSnapshot {
    fn drop(&mut self) {
        if let Err(error) = remove_all(&self.directory) {
            tracing::warn!(directory = %self.directory.display(), %error, "cannot delete a snapshot");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::sync::Arc;

    use super::*;

    /// It writes each number to `first`, which it replaces, and then appends it to `second`.
    const WRITER: &str =
        "n=0; while n=$((n+1)); do echo $n > new; mv new first; echo $n >> second; done";

    #[test]
    fn a_snapshot_has_the_files_of_one_moment_and_the_writer_goes_on() {
        let (work, caller) = (tempfile::tempdir().unwrap(), Arc::new(()));
        let volume = work.path().join("volume");
        for n in 0..300 {
            fs::create_dir_all(volume.join(n.to_string())).unwrap();
        }
        let mut writer = Command::new("sh");
        let mut writer = writer
            .args(["-c", WRITER])
            .current_dir(&volume)
            .spawn()
            .unwrap();
        let inits = BTreeSet::from([i32::try_from(writer.id()).unwrap()]);
        let last_line = |path: PathBuf| {
            let text = fs::read_to_string(path).unwrap_or_default();
            text.lines()
                .last()
                .map_or(0, |it| it.parse::<u64>().unwrap())
        };
        let begin = || {
            VolumeSnapshot::begin(work.path(), vec![volume.clone()], Arc::downgrade(&caller))
                .unwrap()
        };
        let check_snapshots = || {
            let mut last = 0;
            for _ in 0..3 {
                while last_line(volume.join("second")) <= last + 1 {
                    std::thread::sleep(Duration::from_millis(1));
                }
                let mut snapshot = begin();
                snapshot
                    .complete(&inits, Some(Duration::from_secs(600)))
                    .unwrap();
                let [first, second] =
                    ["first", "second"].map(|it| last_line(snapshot.tree(0).join(it)));
                assert!(
                    second > last && [second, second + 1].contains(&first),
                    "{first} {second}"
                );
                last = first;
            }
        };
        std::thread::scope(|scope| {
            scope.spawn(check_snapshots);
            check_snapshots();
        });
        let late = begin().complete(&inits, Some(Duration::ZERO));
        assert!(matches!(late, Err(SnapshotError::TooSlow(_))), "{late:?}");
        assert!(VolumeSnapshot::recover(work.path()).is_empty());
        writer.kill().unwrap();
        writer.wait().unwrap();
    }
}
