//! The checksums of a replica's files, in memory and in an append-only file. It blocks.
//!
//! A second file has the length that was synced, which tells damage from a torn append.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use allotment_client::disk::drop_cache;
use allotment_files::internal::{FileMode, replace};
use bytes::Bytes;
use prost::Message as _;

use super::local::unless_missing;
use super::tree::{path_from_wire, path_to_wire};

/// The extension of the file with the synced length.
const EXTENT: &str = "extent";
/// No path makes a record longer, so the search for the next intact one takes linear time.
const RECORD_LEN_MAX: usize = 8192;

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
    /// Damage has destroyed the file or its checksum, so only another replica's copy can be trusted.
    #[prost(bool, tag = "6")]
    pub(super) is_lost: bool,
}

impl FileChecksum {
    pub(super) fn lost() -> Self {
        Self {
            is_lost: true,
            ..Self::default()
        }
    }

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
            is_lost: false,
        }
    }

    /// Whether nothing has written to the file in between.
    pub(super) fn has_stamp_of(&self, other: &Self) -> bool {
        (self.len, self.modified) == (other.len, other.modified)
    }

    /// Whether the file has become shorter although nothing has written to it.
    pub(super) fn is_cut_from(&self, earlier: &Self) -> bool {
        self.modified == earlier.modified && self.len < earlier.len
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
    if !(1..=RECORD_LEN_MAX).contains(&body.len())
        || crc32fast::hash(body) != u32::from_le_bytes(*sum)
    {
        return None;
    }
    let record = ChecksumRecord::decode(body).ok()?;
    *bytes = rest;
    Some(record)
}

fn encode_extent(len: u64) -> Vec<u8> {
    let len = len.to_le_bytes();
    [&len[..], &crc32fast::hash(&len).to_le_bytes()].concat()
}

/// `None` if it is damaged. It is overwritten within one sector, so it is never torn.
fn read_extent(path: &Path, must_exist: bool) -> Option<u64> {
    let Some(bytes) = unless_missing(fs::read(path)).ok()? else {
        return (!must_exist).then_some(0);
    };
    let len = u64::from_le_bytes(*bytes.first_chunk()?);
    (bytes == encode_extent(len)).then_some(len)
}

fn open_for_append(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.append(true).create(true).mode(0o600).open(path)
}

#[derive(Debug)]
pub(super) struct ChecksumLog {
    path: PathBuf,
    /// By relative path.
    files: BTreeMap<PathBuf, FileChecksum>,
    total_len: u64,
    /// The records in the file. `None` if it has a defect, so that it must be written again.
    n_records: Option<usize>,
    /// The length that the file should have. The disk may have cut it short since.
    file_len: u64,
    is_synced: bool,
    /// Whether the file lacks records that were synced.
    pub(super) is_damaged: bool,
}

impl ChecksumLog {
    /// Reads the records that are intact. `must_exist` says that [`Self::rewrite`] has created it.
    pub(super) fn load(path: PathBuf, must_exist: bool) -> Self {
        let synced_len = read_extent(&path.with_extension(EXTENT), must_exist);
        let bytes = fs::read(&path).unwrap_or_default();
        let (mut rest, mut n_records, mut intact_len) = (&bytes[..], 0, bytes.len());
        let mut log = Self {
            path,
            files: BTreeMap::new(),
            total_len: 0,
            n_records: None,
            file_len: bytes.len() as u64,
            is_synced: synced_len == Some(bytes.len() as u64),
            is_damaged: false,
        };
        while !rest.is_empty() {
            if let Some(record) = decode(&mut rest) {
                log.apply(path_from_wire(&record.path), record.checksum);
                n_records += 1;
            } else {
                intact_len = intact_len.min(bytes.len() - rest.len());
                rest = &rest[1..];
            }
        }
        log.is_damaged = synced_len.is_none_or(|len| len > intact_len as u64);
        log.n_records = (intact_len == bytes.len() && !log.is_damaged).then_some(n_records);
        log
    }

    pub(super) fn delete(path: &Path) -> io::Result<()> {
        unless_missing(fs::remove_file(path.with_extension(EXTENT)))?;
        unless_missing(fs::remove_file(path)).map(drop)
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

    /// Changes only the memory.
    pub(super) fn apply(&mut self, path: &Path, checksum: Option<FileChecksum>) {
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
        self.is_synced = false;
        let Some(n_records) = self.n_records.take().filter(is_short) else {
            return self.rewrite();
        };
        let mut bytes = Vec::new();
        encode(&mut bytes, path, checksum);
        open_for_append(&self.path)?.write_all(&bytes)?;
        self.file_len += bytes.len() as u64;
        self.n_records = Some(n_records + 1);
        Ok(())
    }

    pub(super) fn sync(&mut self) -> io::Result<()> {
        if self.n_records.is_none() {
            return self.rewrite();
        }
        if self.is_synced {
            return Ok(());
        }
        // After a failed sync, a second one could succeed without the records.
        let n_records = self.n_records.take();
        let (file, path) = (
            open_for_append(&self.path)?,
            self.path.with_extension(EXTENT),
        );
        file.sync_data()?;
        let extent = encode_extent(self.file_len);
        // It needs no sync, because an earlier length is true too.
        match unless_missing(File::options().write(true).open(&path))? {
            Some(file) => file.write_all_at(&extent, 0)?,
            None => replace(&path, &extent, FileMode::Private)?,
        }
        (self.n_records, self.is_synced) = (n_records, true);
        Ok(())
    }

    /// Reads the file from the disk itself, and writes it again from memory if it is damaged.
    /// Returns whether it was.
    pub(super) fn scrub(&mut self, must_exist: bool) -> io::Result<bool> {
        self.sync()?;
        if let Ok(file) = File::open(&self.path) {
            drop_cache(&file, 0, 0);
        }
        self.is_damaged = Self::load(self.path.clone(), must_exist).is_damaged;
        match self.is_damaged {
            true => self.rewrite().map(|()| true),
            false => Ok(false),
        }
    }

    /// Replaces the file with what is in memory.
    pub(super) fn rewrite(&mut self) -> io::Result<()> {
        let (mut bytes, extent) = (Vec::new(), self.path.with_extension(EXTENT));
        for (path, checksum) in &self.files {
            encode(&mut bytes, path, Some(*checksum));
        }
        self.n_records = None;
        // The new file may be shorter. A damaged one must still look damaged after a crash.
        if !self.is_damaged {
            replace(&extent, &encode_extent(0), FileMode::Private)?;
        }
        replace(&self.path, &bytes, FileMode::Private)?;
        self.file_len = bytes.len() as u64;
        replace(&extent, &encode_extent(self.file_len), FileMode::Private)?;
        (self.n_records, self.is_synced, self.is_damaged) = (Some(self.files.len()), true, false);
        Ok(())
    }
}
