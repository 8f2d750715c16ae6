//! The format of a spare: `ALLOTSP1`, a CRC-32 of the rest, the number of times in one byte, each
//! time in 16 bytes, and the contents. Numbers are little-endian.

use std::path::Path;
use std::{fs, io};

use super::v0_3;
use crate::draft::{FileMode, replace};

const MAGIC: &[u8] = b"ALLOTSP1";

/// Durably stores a spare of a value that has no file of its own, such as one record of a log.
///
/// # Errors
/// An I/O error.
pub fn write_spare(path: &Path, contents: &[u8]) -> io::Result<()> {
    let (contents, times) = (contents.to_owned(), Vec::new());
    SpareCopy { contents, times }.write(path)
}

/// The contents of a spare. `None` if it is missing or damaged.
pub fn read_spare(path: &Path) -> Option<Vec<u8>> {
    SpareCopy::read(path).map(|it| it.contents)
}

#[derive(PartialEq, Eq)]
pub(super) struct SpareCopy {
    pub(super) contents: Vec<u8>,
    /// The modification times, in nanoseconds, at which the file must have these contents. There
    /// are two while it is being replaced.
    pub(super) times: Vec<i128>,
}

impl SpareCopy {
    pub(super) fn read(path: &Path) -> Option<Self> {
        let bytes = fs::read(path).ok()?;
        let Some(rest) = bytes.strip_prefix(MAGIC) else {
            return v0_3::decode(&bytes);
        };
        let (checksum, body) = rest.split_first_chunk()?;
        if crc32fast::hash(body) != u32::from_le_bytes(*checksum) {
            return None;
        }
        let (n_times, rest) = body.split_first()?;
        let (times, contents) = rest.split_at_checked(usize::from(*n_times) * size_of::<i128>())?;
        let times = times.as_chunks().0.iter().copied();
        Some(Self {
            contents: contents.to_owned(),
            times: times.map(i128::from_le_bytes).collect(),
        })
    }

    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        let mut body = vec![u8::try_from(self.times.len()).map_err(io::Error::other)?];
        body.extend(self.times.iter().flat_map(|it| it.to_le_bytes()));
        body.extend(&self.contents);
        let bytes = [MAGIC, &crc32fast::hash(&body).to_le_bytes(), &body].concat();
        replace(path, &bytes, FileMode::Private)
    }
}
