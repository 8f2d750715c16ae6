//! The index of a log file: when its bytes were written.
//!
//! An entry says that the bytes before an offset were written by a time. The bytes after the last
//! entry have the file's modification time. So a task that writes all its output at once needs no
//! index, and has no such file.
//!
//! The index is named after its file's identity, so that a rotation need not rename it. The index
//! of a file that began at a rotation starts with the number of lines before that file.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, UNIX_EPOCH};

use allotment_proto::timed_logs::INDEX_PREFIX;
use allotment_types::Timestamp;

/// Writes within this time share an entry, so an index grows by at most 1.6 kB per second.
pub(crate) const RESOLUTION: Duration = Duration::from_millis(10);
pub const ENTRY_LEN: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogIndexEntry {
    LinesBefore(u64),
    Written { end: u64, time: Timestamp },
}

impl LogIndexEntry {
    pub fn encode(self) -> [u8; ENTRY_LEN] {
        let (high, low) = match self {
            Self::LinesBefore(n_lines) => (u64::MAX, n_lines),
            Self::Written { end, time } => (end, time.as_nanos()),
        };
        (u128::from(high) << 64 | u128::from(low)).to_be_bytes()
    }

    #[expect(clippy::cast_possible_truncation, reason = "it splits the two halves")]
    pub const fn decode(bytes: [u8; ENTRY_LEN]) -> Self {
        let both = u128::from_be_bytes(bytes);
        match ((both >> 64) as u64, both as u64) {
            (u64::MAX, n_lines) => Self::LinesBefore(n_lines),
            (end, nanos) => Self::Written {
                end,
                time: Timestamp::from_nanos(nanos),
            },
        }
    }
}

/// The name of the index of the file with this [`file_number`].
pub fn index_name(file: u64) -> String {
    format!("{INDEX_PREFIX}{file:x}")
}

pub(crate) fn count_lines(bytes: &[u8]) -> u64 {
    memchr::memchr_iter(b'\n', bytes).count() as u64
}

/// Identifies a file by its inode and, because inodes are reused, by its creation time if the file
/// system reports one.
pub fn file_number(metadata: &Metadata) -> u64 {
    let created_at = metadata.created().ok();
    let since = created_at.and_then(|created_at| created_at.duration_since(UNIX_EPOCH).ok());
    let nanos = since.map_or(0, |since| since.as_nanos());
    #[expect(
        clippy::cast_possible_truncation,
        reason = "the years repeat after 584 of them"
    )]
    let nanos = nanos as u64;
    // Spread over all bits, so that the two do not cancel each other out.
    metadata.ino().wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ nanos
}
