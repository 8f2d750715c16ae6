//! Finds damage to an unpacked layer. It blocks.
//!
//! A layer is read whole before its first use after the agent starts. Later checks take at most a
//! hundredth of the time. A layer that is too large to read before a launch has only its files'
//! attributes compared then, which shows any write, and is read in the background.

use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::clock;

const BUFFER_LEN: usize = 128 << 10;
/// The pause after a check, as a multiple of the time that it took.
const PAUSE_FACTOR: u32 = 100;
/// A launch waits at most about this long for a layer to be read again.
const READ_TIME_MAX: Duration = Duration::from_millis(50);
/// A larger layer is read again at most this often.
const BACKGROUND_PAUSE_MIN: Duration = Duration::from_secs(3600);

/// The checksums of a layer's tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LayerSums {
    /// Of the names, modes, owners and contents. It stays the same in a copy of the tree.
    pub(crate) contents: u32,
    /// Of the names, inodes and change times.
    stamps: u32,
}

/// Walks a layer in a fixed order. Without `reads_files`, only [`LayerSums::stamps`] has a meaning.
fn walk(layer: &Path, reads_files: bool) -> LayerSums {
    let (mut contents, mut stamps) = (crc32fast::Hasher::new(), crc32fast::Hasher::new());
    let (mut pending, mut buffer) = (vec![layer.to_owned()], vec![0; BUFFER_LEN]);
    while let Some(path) = pending.pop() {
        let name = path
            .strip_prefix(layer)
            .unwrap_or(&path)
            .as_os_str()
            .as_bytes();
        contents.update(name);
        stamps.update(name);
        let visited = fs::symlink_metadata(&path).and_then(|found| {
            for number in [found.ino().cast_signed(), found.ctime(), found.ctime_nsec()] {
                stamps.update(&number.to_le_bytes());
            }
            for number in [found.mode(), found.uid(), found.gid()] {
                contents.update(&number.to_le_bytes());
            }
            if found.is_dir() {
                let entries = fs::read_dir(&path)?.map(|entry| Ok(entry?.path()));
                let mut entries = entries.collect::<io::Result<Vec<_>>>()?;
                entries.sort();
                pending.extend(entries);
            } else if reads_files {
                add_contents(&path, &found, &mut contents, &mut buffer)?;
            }
            Ok(())
        });
        // An agent without root cannot read every file, and gets the same error each time.
        let errno = visited.err().and_then(|error| error.raw_os_error());
        contents.update(&errno.unwrap_or_default().to_le_bytes());
    }
    LayerSums {
        contents: contents.finalize(),
        stamps: stamps.finalize(),
    }
}

fn add_contents(
    path: &Path,
    found: &Metadata,
    sum: &mut crc32fast::Hasher,
    buffer: &mut [u8],
) -> io::Result<()> {
    if found.is_symlink() {
        sum.update(fs::read_link(path)?.as_os_str().as_bytes());
    } else if found.is_file() {
        let mut options = File::options();
        options
            .read(true)
            .custom_flags(nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK);
        add_file(options.open(path)?, sum, buffer)?;
    }
    Ok(())
}

fn add_file(mut file: File, sum: &mut crc32fast::Hasher, buffer: &mut [u8]) -> io::Result<()> {
    while let len @ 1.. = file.read(buffer)? {
        sum.update(&buffer[..len]);
    }
    Ok(())
}

/// The CRC-32 of a file. Blocks.
///
/// # Errors
/// It cannot be read.
pub fn file_checksum(path: &Path) -> io::Result<u32> {
    let mut sum = crc32fast::Hasher::new();
    add_file(File::open(path)?, &mut sum, &mut vec![0; BUFFER_LEN])?;
    Ok(sum.finalize())
}

/// The last time that a layer was read whole.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LayerCheck {
    pub(crate) sums: LayerSums,
    read_at: Instant,
    read_time: Duration,
    due_at: Instant,
}

/// What a launch must do about a layer that was read before.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LayerCheckStep {
    Nothing,
    Read,
    ReadInBackground,
}

impl LayerCheck {
    pub(crate) fn read(layer: &Path) -> Self {
        let (start, sums) = (clock::now(), walk(layer, true));
        let (read_at, read_time) = (clock::now(), start.elapsed());
        Self {
            sums,
            read_at,
            read_time,
            due_at: read_at + read_time.min(READ_TIME_MAX) * PAUSE_FACTOR,
        }
    }

    pub(crate) fn is_due(&self) -> bool {
        self.due_at <= clock::now()
    }

    pub(crate) fn next_step(&mut self, layer: &Path) -> LayerCheckStep {
        let start = clock::now();
        if !self.is_due() {
            return LayerCheckStep::Nothing;
        }
        if self.read_time <= READ_TIME_MAX || walk(layer, false).stamps != self.sums.stamps {
            return LayerCheckStep::Read;
        }
        self.due_at = clock::now() + start.elapsed() * PAUSE_FACTOR;
        if self.read_at.elapsed() < BACKGROUND_PAUSE_MIN.max(self.read_time * PAUSE_FACTOR) {
            return LayerCheckStep::Nothing;
        }
        self.read_at = start;
        LayerCheckStep::ReadInBackground
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn every_kind_of_change_to_a_tree_changes_its_checksum() {
        let changes: [fn(&Path) -> io::Result<()>; 6] = [
            |it| fs::write(it.join("bin/sh"), "shelL"),
            |it| fs::write(it.join("bin/sh"), "shel"),
            |it| fs::remove_file(it.join("bin/sh")),
            |it| fs::rename(it.join("bin/sh"), it.join("bin/ash")),
            |it| fs::set_permissions(it.join("bin/sh"), fs::Permissions::from_mode(0o4755)),
            |it| fs::remove_file(it.join("link")).and_then(|()| symlink("bin/SH", it.join("link"))),
        ];
        for (index, change) in changes.into_iter().enumerate() {
            let layer = tempfile::tempdir().unwrap();
            fs::create_dir(layer.path().join("bin")).unwrap();
            fs::write(layer.path().join("bin/sh"), "shell").unwrap();
            symlink("bin/sh", layer.path().join("link")).unwrap();
            let before = walk(layer.path(), true);
            assert_eq!(walk(layer.path(), true), before);
            change(layer.path()).unwrap();
            assert_ne!(
                walk(layer.path(), true).contents,
                before.contents,
                "{index}"
            );
        }
    }
}
