//! Disks that lose power. Each data directory of a master or a replica is an ext4 on a loop device,
//! whose image is an anonymous file in memory.
//!
//! Sealing the image makes every later write to the device fail, so no sync succeeds from that
//! instant, and what the processes still write stays in the page cache. After the reboot, the file
//! system recovers from the image, and a random half of the unsynced sectors is written back.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};

use crate::hosts::TestHost;

/// The directories in a host's home that have a disk each. With one disk for all, the first failed
/// sync would make it read-only before the other components wrote anything.
pub(super) const DIRECTORIES: [&str; 4] = ["master", "batch", "functions", "pools"];
/// The hosts have one, two and three times this size. An image is sparse, so only its used blocks
/// take memory.
const IMAGE_BYTES: u64 = 512 << 20;
/// The largest write that a disk performs atomically.
const SECTOR_BYTES: usize = 512;

/// The disks of one host, in the order of [`DIRECTORIES`]. The kernel frees a disk when this is
/// dropped and the host is off.
#[derive(Debug)]
pub(super) struct HostDisks(Vec<File>);

/// The files of one host as its processes last saw them, by their path below its home.
#[derive(Debug)]
pub(super) struct CachedFiles(BTreeMap<PathBuf, CachedFile>);

#[derive(Debug)]
struct CachedFile {
    inode: u64,
    contents: Vec<u8>,
}

/// The sectors of one file that had been written but not synced at a power failure.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct UnsyncedSectors {
    n_kept: usize,
    n_dropped: usize,
}

impl HostDisks {
    /// Formats empty disks, and mounts them.
    pub(super) fn install(host: &TestHost) -> anyhow::Result<Self> {
        let format = "mkfs.ext4 -q -b 4096 -E nodiscard,lazy_journal_init=1 /dev/stdin";
        let mut images = Vec::new();
        for directory in DIRECTORIES {
            let image = new_image()?;
            image.set_len(IMAGE_BYTES * u64::from(host.address.octets()[3]))?;
            run_with_image(host.command(format), &image)?;
            mount(host, &image, directory)?;
            images.push(image);
        }
        Ok(Self(images))
    }

    /// From now on, nothing more reaches the disk of this one of the [`DIRECTORIES`].
    pub(super) fn cut_power(&self, directory: &str) -> anyhow::Result<()> {
        let found = (self.0.iter().zip(DIRECTORIES)).find(|(_, it)| *it == directory);
        let (image, _) = found.with_context(|| format!("{directory} has no disk"))?;
        fcntl(image, FcntlArg::F_ADD_SEALS(SealFlag::F_SEAL_FUTURE_WRITE))?;
        Ok(())
    }

    /// Mounts what the disks held at [`Self::cut_power`] on the host, which has booted again.
    pub(super) fn recover(&mut self, host: &TestHost) -> anyhow::Result<()> {
        (DIRECTORIES.into_iter()).try_for_each(|directory| self.recover_one(host, directory))
    }

    /// The same for one directory, which must not be mounted.
    pub(super) fn recover_one(&mut self, host: &TestHost, directory: &str) -> anyhow::Result<()> {
        for (sealed, _) in self
            .0
            .iter_mut()
            .zip(DIRECTORIES)
            .filter(|(_, it)| *it == directory)
        {
            let image = new_image()?;
            let mut copy = host.command("cp --sparse=always /dev/stdin /dev/stdout");
            copy.stdout(image.try_clone()?);
            run_with_image(copy, sealed)?;
            mount(host, &image, directory)?;
            *sealed = image;
        }
        Ok(())
    }
}

fn new_image() -> anyhow::Result<File> {
    let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
    Ok(memfd_create("allot-site-disk", flags)?.into())
}

fn mount(host: &TestHost, image: &File, directory: &str) -> anyhow::Result<()> {
    let script = format!(
        "mkdir -p $HOME/{directory}
         mount --no-canonicalize -t ext4 -o loop,noinit_itable /dev/stdin $HOME/{directory}"
    );
    run_with_image(host.command(&script), image)
}

/// A host cannot name this process's files, so the image is the command's standard input.
fn run_with_image(mut command: Command, image: &File) -> anyhow::Result<()> {
    let output = command.stdin(image.try_clone()?).output()?;
    ensure!(
        output.status.success(),
        "cannot prepare a disk, which needs e2fsprogs and loop devices: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

impl CachedFiles {
    /// Reads them through the page cache. No process may write to them any more.
    pub(super) fn read(host: &TestHost) -> Self {
        let (home, mut files) = (host.home(), BTreeMap::new());
        let mut pending: Vec<PathBuf> = DIRECTORIES.map(PathBuf::from).into();
        // A file system that has lost its disk may fail reads. All unsynced data is then dropped.
        while let Some(path) = pending.pop() {
            let absolute = home.join(&path);
            let Ok(metadata) = fs::symlink_metadata(&absolute) else {
                continue;
            };
            if metadata.is_dir() {
                let entries = fs::read_dir(&absolute).into_iter().flatten().flatten();
                pending.extend(entries.map(|entry| path.join(entry.file_name())));
            } else if metadata.is_file()
                && let Ok(contents) = fs::read(&absolute)
            {
                let inode = metadata.ino();
                files.insert(path, CachedFile { inode, contents });
            }
        }
        Self(files)
    }

    /// Writes a random half of their unsynced sectors to the recovered disks. Returns a line for
    /// each file that had any.
    pub(super) fn write_torn(
        &self,
        host: &TestHost,
        random: &mut fastrand::Rng,
    ) -> anyhow::Result<Vec<String>> {
        let mut lines = Vec::new();
        for (path, cached) in &self.0 {
            let name = format!("{}/{}", host.name, path.display());
            let torn = cached.write_torn(&host.home().join(path), random);
            let torn = torn.with_context(|| format!("cannot tear {name}"))?;
            let n_unsynced = torn.n_kept + torn.n_dropped;
            if n_unsynced > 0 {
                let n_dropped = torn.n_dropped;
                lines.push(format!(
                    "{name} lost {n_dropped} of {n_unsynced} unsynced sectors"
                ));
            }
        }
        Ok(lines)
    }
}

impl CachedFile {
    fn write_torn(
        &self,
        path: &Path,
        random: &mut fastrand::Rng,
    ) -> std::io::Result<UnsyncedSectors> {
        let mut sectors = UnsyncedSectors::default();
        // If its creation or renaming was not synced, the path names no file or an older one.
        if !fs::symlink_metadata(path).is_ok_and(|it| it.is_file() && it.ino() == self.inode) {
            sectors.n_dropped += self.contents.len().div_ceil(SECTOR_BYTES);
            return Ok(sectors);
        }
        let synced = fs::read(path)?;
        let file = File::options().write(true).open(path)?;
        for (offset, sector) in changed_sectors(&synced, &self.contents) {
            if random.bool() {
                file.write_all_at(sector, offset as u64)?;
                sectors.n_kept += 1;
            } else {
                sectors.n_dropped += 1;
            }
        }
        file.sync_all()?;
        Ok(sectors)
    }
}

/// The sectors of `cached` that differ from `synced`, with their offsets.
fn changed_sectors<'a>(
    synced: &'a [u8],
    cached: &'a [u8],
) -> impl Iterator<Item = (usize, &'a [u8])> {
    let sectors = (0..).step_by(SECTOR_BYTES).zip(cached.chunks(SECTOR_BYTES));
    sectors.filter(|(offset, sector)| synced.get(*offset..offset + sector.len()) != Some(*sector))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_overwritten_and_appended_sectors_can_be_torn() {
        let synced = vec![1; 3 * SECTOR_BYTES];
        let mut cached = [&synced[..], &[2; 10]].concat();
        cached[SECTOR_BYTES + 7] = 0;
        let changed = changed_sectors(&synced, &cached).map(|(at, sector)| (at, sector.len()));
        assert_eq!(changed.collect::<Vec<_>>(), [(512, 512), (1536, 10)]);
    }
}
