//! The archive of a task's results.
//!
//! It has the bytes `ARS1`, and then for each entry the length of its header, the header and its
//! data. A CRC-32 follows each of the last two. An empty header ends the archive, so a truncated one
//! is noticed. Unlike tar's, a header says which version of the file the task had started from.

use std::cmp::Ordering;
use std::io::{self, Read, Write};

use prost::Message as _;
use rustix::fs::FileType;

use crate::files::is_enclosed;

/// The start of an archive.
pub const MAGIC: [u8; 4] = *b"ARS1";
pub(crate) const REMARK_NAME: &[u8] = b".allot-note";
const RETIMED: &str = "only the directory's new time";
const REWRITTEN: &str = "it has its earlier contents and time";
/// A header has two paths and the digests of one file of a project.
const HEADER_LEN_MAX: u32 = 64 << 10;

/// Something that a task has created, changed or deleted.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ResultHeader {
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// Its type and permissions, or 0 if it was deleted.
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    #[prost(uint64, tag = "3")]
    pub len: u64,
    /// A link's target.
    #[prost(bytes = "vec", tag = "4")]
    pub target: Vec<u8>,
    /// Its contents in the manifest, if it was there. A deletion has an empty one if its directory
    /// is deleted too, or something else takes its name, which then gets the only note.
    #[prost(bytes = "vec", optional, tag = "5")]
    pub base: Option<Vec<u8>>,
    /// Why it does not come back.
    #[prost(string, optional, tag = "6")]
    pub skipped: Option<String>,
    /// A resumed program may look for its newest file.
    #[prost(int64, tag = "7")]
    pub modified_ns: i64,
    /// The permissions that the command got it with, if it still has its type.
    #[prost(uint32, optional, tag = "8")]
    pub base_mode: Option<u32>,
    /// Whether it is a file with further names.
    #[prost(bool, tag = "9")]
    pub is_linked: bool,
}

fn damaged() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "the archive of results is damaged",
    )
}

fn read_number(archive: &mut dyn Read) -> io::Result<u32> {
    let mut bytes = [0; 4];
    archive
        .read_exact(&mut bytes)
        .map(|()| u32::from_le_bytes(bytes))
}

/// Reads the start of an archive, and returns whether there is one.
pub(crate) fn read_start(archive: &mut dyn Read) -> io::Result<bool> {
    let mut start = Vec::new();
    match archive.take(MAGIC.len() as u64).read_to_end(&mut start)? {
        0 => Ok(false),
        _ if start == MAGIC => Ok(true),
        _ => Err(damaged()),
    }
}

pub(crate) fn write_entry(
    archive: &mut dyn Write,
    header: &ResultHeader,
    data: &mut dyn Read,
) -> io::Result<()> {
    const BUFFER_LEN: u64 = 256 << 10;
    archive.write_all(&header.to_bytes())?;
    let (mut bytes, mut checksum) = (Vec::new(), DataChecksum::default());
    let mut left = header.len;
    while left > 0 {
        bytes.resize(left.min(BUFFER_LEN).try_into().unwrap_or_default(), 0);
        data.read_exact(&mut bytes)?;
        checksum.update(&bytes);
        archive.write_all(&bytes)?;
        left -= bytes.len() as u64;
    }
    archive.write_all(&checksum.finish())
}

/// What follows the data of an entry.
#[derive(Debug, Default)]
pub struct DataChecksum(crc32fast::Hasher);

impl DataChecksum {
    pub fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    pub fn finish(self) -> [u8; 4] {
        self.0.finalize().to_le_bytes()
    }
}

/// What precedes the data of a new regular file.
pub fn file_header(path: &str, permissions: u32, len: u64) -> Vec<u8> {
    let header = ResultHeader {
        path: path.into(),
        mode: FileType::RegularFile.as_raw_mode() | permissions,
        len,
        ..ResultHeader::default()
    };
    header.to_bytes()
}

/// The entries for paths that do not come back because of `cause`, and the end of the archive.
pub fn archive_end(skipped: &[String], cause: &str) -> Vec<u8> {
    let headers = skipped.iter().map(|path| ResultHeader {
        path: path.clone().into(),
        skipped: Some(cause.to_owned()),
        ..ResultHeader::default()
    });
    let no_data = DataChecksum::default().finish();
    (headers.chain([ResultHeader::default()]))
        .flat_map(|it| it.to_bytes().into_iter().chain(no_data))
        .collect()
}

impl ResultHeader {
    /// An entry that only tells the user something. An older reader shows it as a skipped file.
    pub fn remark(text: String) -> Self {
        Self {
            path: REMARK_NAME.to_owned(),
            skipped: Some(text),
            ..Self::default()
        }
    }

    /// A file whose only trace of a write is its change time, as after `cp -p` or an idle `chmod`.
    pub(crate) fn rewritten(path: Vec<u8>, base: Option<Vec<u8>>) -> Self {
        Self {
            path,
            base,
            skipped: Some(REWRITTEN.to_owned()),
            ..Self::default()
        }
    }

    /// The new time of a directory that the command got.
    pub(crate) fn retimed(path: Vec<u8>, modified_ns: i64) -> Self {
        Self {
            path,
            modified_ns,
            skipped: Some(RETIMED.to_owned()),
            ..Self::default()
        }
    }

    pub(crate) fn is_retimed(&self) -> bool {
        self.skipped.as_deref() == Some(RETIMED)
    }

    /// Whether it is [`Self::rewritten`] or [`Self::retimed`], and so withholds nothing.
    pub(crate) fn is_hint(&self) -> bool {
        self.is_retimed() || self.skipped.as_deref() == Some(REWRITTEN)
    }

    pub(crate) fn deletion(path: Vec<u8>, has_note: bool) -> Self {
        Self {
            path,
            base: (!has_note).then(Vec::new),
            ..Self::default()
        }
    }

    /// Deletions come first, each directory after its entries, so a database follows that of its
    /// journal. What is skipped comes next, because it decides whether replaced files are kept. Then
    /// each directory precedes its entries.
    pub(crate) fn delivery_order(&self, other: &Self) -> Ordering {
        let rank = |it: &Self| (it.mode != 0, it.skipped.is_none());
        match (self.mode, other.mode) {
            (0, 0) => other.path.cmp(&self.path),
            _ => (rank(self), &self.path).cmp(&(rank(other), &other.path)),
        }
    }

    /// With its length and checksum.
    fn to_bytes(&self) -> Vec<u8> {
        let bytes = self.encode_to_vec();
        let len = u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes();
        [&len[..], &bytes, &crc32fast::hash(&bytes).to_le_bytes()].concat()
    }

    /// `None` at the end of the archive.
    pub(crate) fn read(archive: &mut dyn Read) -> io::Result<Option<Self>> {
        let mut bytes = vec![0; read_number(archive)?.min(HEADER_LEN_MAX) as usize];
        archive.read_exact(&mut bytes)?;
        if read_number(archive)? != crc32fast::hash(&bytes) {
            return Err(damaged());
        }
        if bytes.is_empty() {
            // A block of zeros looks like the end, but more bytes follow it.
            let is_end = read_number(archive)? == 0 && archive.read(&mut [0])? == 0;
            return is_end.then_some(None).ok_or_else(damaged);
        }
        let header = Self::decode(bytes.as_slice()).ok();
        header
            .filter(|it| is_enclosed(&it.path))
            .map(Some)
            .ok_or_else(damaged)
    }
}

/// The data that follows a header. Reading its last byte fails if it is damaged.
pub(crate) struct EntryData<'a> {
    archive: &'a mut dyn Read,
    left: u64,
    checksum: crc32fast::Hasher,
}

impl<'a> EntryData<'a> {
    pub(crate) fn new(archive: &'a mut dyn Read, len: u64) -> io::Result<Self> {
        let mut data = Self {
            archive,
            left: len,
            checksum: crc32fast::Hasher::new(),
        };
        data.check_at_end().map(|()| data)
    }

    fn check_at_end(&mut self) -> io::Result<()> {
        let is_damaged =
            self.left == 0 && read_number(self.archive)? != self.checksum.clone().finalize();
        if is_damaged { Err(damaged()) } else { Ok(()) }
    }
}

impl Read for EntryData<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.left == 0 || buffer.is_empty() {
            return Ok(0);
        }
        let len = (&mut self.archive).take(self.left).read(buffer)?;
        if len == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.checksum.update(&buffer[..len]);
        self.left -= len as u64;
        self.check_at_end().map(|()| len)
    }
}
