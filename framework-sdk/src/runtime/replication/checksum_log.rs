//! The checksums of a replica's files, in memory and in an append-only file. It blocks.
//!
//! Appends are not synced: a file whose record is lost only goes unchecked until it is read again.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use prost::Message as _;

use super::local::sync_directory;
use super::tree::{path_from_wire, path_to_wire};

/// One version of a file.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct FileChecksum {
    #[prost(uint64, tag = "1")]
    pub(super) len: u64,
    #[prost(uint64, tag = "2")]
    modified: u64,
    #[prost(uint64, tag = "3")]
    inode: u64,
    /// Tells a new file from a deleted one whose inode it has taken.
    #[prost(uint64, tag = "4")]
    created: u64,
    /// The CRC-32 of the contents. `None` if they have not been read yet.
    #[prost(fixed32, optional, tag = "5")]
    pub(super) sum: Option<u32>,
}

impl FileChecksum {
    pub(super) fn new(metadata: &Metadata, sum: Option<u32>) -> Self {
        let nanos = |time: io::Result<SystemTime>| {
            let age = time.ok()?.duration_since(UNIX_EPOCH).ok()?;
            u64::try_from(age.as_nanos()).ok()
        };
        Self {
            len: metadata.len(),
            modified: nanos(metadata.modified()).unwrap_or_default(),
            inode: metadata.ino(),
            created: nanos(metadata.created()).unwrap_or_default(),
            sum,
        }
    }

    /// Whether nothing has written to the file in between.
    pub(super) fn has_stamp_of(&self, other: &Self) -> bool {
        (self.len, self.modified) == (other.len, other.modified)
    }

    /// Whether the file was not replaced in between.
    pub(super) fn is_same_file(&self, other: &Self) -> bool {
        (self.inode, self.created) == (other.inode, other.created)
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct ChecksumRecord {
    #[prost(bytes = "bytes", tag = "1")]
    path: Bytes,
    /// `None` if the file was removed.
    #[prost(message, optional, tag = "2")]
    checksum: Option<FileChecksum>,
}

/// Appends the length, the CRC-32 and the message.
fn encode(out: &mut Vec<u8>, path: &Path, checksum: Option<FileChecksum>) {
    let path = path_to_wire(path);
    let body = ChecksumRecord { path, checksum }.encode_to_vec();
    out.extend(u32::try_from(body.len()).unwrap_or_default().to_le_bytes());
    out.extend(crc32fast::hash(&body).to_le_bytes());
    out.extend(body);
}

fn decode(bytes: &mut &[u8]) -> Option<ChecksumRecord> {
    let (len, rest) = bytes.split_first_chunk()?;
    let (sum, rest) = rest.split_first_chunk()?;
    let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
    let is_intact = !body.is_empty() && crc32fast::hash(body) == u32::from_le_bytes(*sum);
    let record = ChecksumRecord::decode(body).ok().filter(|_| is_intact)?;
    *bytes = rest;
    Some(record)
}

#[derive(Debug)]
pub(super) struct ChecksumLog {
    path: PathBuf,
    /// By relative path.
    files: BTreeMap<PathBuf, FileChecksum>,
    total_len: u64,
    /// The records in the file. `None` if its end is torn, so that it must be written again.
    n_records: Option<usize>,
}

impl ChecksumLog {
    /// Reads as much of the file as is intact.
    pub(super) fn load(path: PathBuf) -> Self {
        let bytes = fs::read(&path).unwrap_or_default();
        let (mut rest, mut n_records) = (&bytes[..], 0);
        let mut log = Self {
            path,
            files: BTreeMap::new(),
            total_len: 0,
            n_records: None,
        };
        while let Some(record) = decode(&mut rest) {
            log.apply(path_from_wire(&record.path), record.checksum);
            n_records += 1;
        }
        log.n_records = rest.is_empty().then_some(n_records);
        log
    }

    pub(super) fn get(&self, path: &Path) -> Option<FileChecksum> {
        self.files.get(path).copied()
    }

    /// The size of all recorded files.
    pub(super) const fn total_len(&self) -> u64 {
        self.total_len
    }

    /// The recorded files at and below `start`.
    pub(super) fn below(&self, start: &Path) -> Vec<PathBuf> {
        let from = self.files.range(start.to_owned()..).map(|(path, _)| path);
        (from.take_while(|path| path.starts_with(start)).cloned()).collect()
    }

    fn apply(&mut self, path: &Path, checksum: Option<FileChecksum>) {
        let earlier = match checksum {
            Some(checksum) => self.files.insert(path.to_owned(), checksum),
            None => self.files.remove(path),
        };
        self.total_len += checksum.map_or(0, |it| it.len);
        self.total_len -= earlier.map_or(0, |it| it.len);
    }

    /// Records or forgets a file. The change holds in memory even after an error.
    pub(super) fn set(&mut self, path: &Path, checksum: Option<FileChecksum>) -> io::Result<()> {
        self.apply(path, checksum);
        let is_short = |n: &usize| *n < 2 * self.files.len() + 1000;
        let mut bytes = Vec::new();
        let Some(n_records) = self.n_records.take().filter(is_short) else {
            for (path, checksum) in &self.files {
                encode(&mut bytes, path, Some(*checksum));
            }
            let draft = self.path.with_extension("new");
            let mut file = Self::open(&draft)?;
            file.set_len(0)?;
            file.write_all(&bytes)?;
            file.sync_all()?;
            fs::rename(&draft, &self.path)?;
            self.path.parent().map_or(Ok(()), sync_directory)?;
            self.n_records = Some(self.files.len());
            return Ok(());
        };
        encode(&mut bytes, path, checksum);
        Self::open(&self.path)?.write_all(&bytes)?;
        self.n_records = Some(n_records + 1);
        Ok(())
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        Self::open(&self.path)?.sync_data()
    }

    fn open(path: &Path) -> io::Result<File> {
        let mut options = File::options();
        options.append(true).create(true).mode(0o600).open(path)
    }
}
