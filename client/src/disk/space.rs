//! The space on a file system.

use std::path::Path;

/// What a file system has left for a process without privileges. A value is `None` if the file
/// system does not report it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskSpace {
    /// The free space.
    pub free_bytes: Option<u64>,
    /// The size of the file system.
    pub total_bytes: Option<u64>,
    /// How many more files it can hold.
    pub free_inodes: Option<u64>,
    /// How many files it can hold in all.
    pub total_inodes: Option<u64>,
}

impl DiskSpace {
    /// Measures the file system of `path`. Blocks.
    pub fn of(path: &Path) -> Self {
        let stat = rustix::fs::statvfs(path).ok();
        let blocks = stat.as_ref().filter(|stat| stat.f_blocks > 0);
        let inodes = stat.as_ref().filter(|stat| stat.f_files > 0);
        Self {
            free_bytes: blocks.map(|stat| stat.f_bavail.saturating_mul(stat.f_frsize)),
            total_bytes: blocks.map(|stat| stat.f_blocks.saturating_mul(stat.f_frsize)),
            free_inodes: inodes.map(|stat| stat.f_favail),
            total_inodes: inodes.map(|stat| stat.f_files),
        }
    }

    /// Whether it lacks the room for a new file of `len` bytes.
    pub fn lacks(&self, len: u64) -> bool {
        self.free_bytes.is_some_and(|free| free < len) || self.free_inodes == Some(0)
    }
}
