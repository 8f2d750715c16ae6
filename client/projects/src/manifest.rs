//! The list of a snapshot's files. Its digest is the snapshot's id.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use prost::Message as _;
use rustix::fs::FileType;

use crate::digest::{CHUNK_LEN, DIGEST_LEN, Digest};
use crate::files::{as_path, is_enclosed, split};
use crate::origin::ProjectOrigin;
use crate::{ENTRIES_MAX, PROJECT_LEN_MAX};

/// The size limit of a manifest. It leaves room for a batch of chunks in a message of 16 MiB.
pub const MANIFEST_LEN_MAX: usize = 10 << 20;

/// The only entry of an empty project, which carries its origin. No copy has it.
pub(crate) const PLACEHOLDER: &[u8] = b".allot-empty";

/// A file, directory or symbolic link.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct ManifestEntry {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) path: Vec<u8>,
    /// Its type and permissions, as `stat` reports them.
    #[prost(uint32, tag = "2")]
    pub(crate) mode: u32,
    #[prost(uint64, tag = "3")]
    pub(crate) len: u64,
    /// `make` needs the files' own times.
    #[prost(int64, tag = "4")]
    pub(crate) modified_ns: i64,
    /// The digests of a file's chunks, or a link's target.
    #[prost(bytes = "vec", tag = "5")]
    pub(crate) contents: Vec<u8>,
    /// The first entry has the [`ProjectOrigin`] as JSON, because older readers accept only entries.
    #[prost(string, optional, tag = "6")]
    pub(crate) origin: Option<String>,
    /// If a part of this directory stayed at home, the path that would send it.
    #[prost(string, optional, tag = "7")]
    pub(crate) left_out: Option<String>,
}

impl ManifestEntry {
    pub(crate) const fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    /// The digest, offset and length of each chunk.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = (Digest, u64, u64)> {
        let offsets = (0..self.len.div_ceil(CHUNK_LEN)).map(|n| n * CHUNK_LEN);
        (Digest::split(&self.contents).zip(offsets))
            .map(|(digest, offset)| (digest, offset, CHUNK_LEN.min(self.len - offset)))
    }

    fn is_consistent(&self) -> bool {
        match self.kind() {
            FileType::RegularFile => {
                self.contents.len() as u64 == self.len.div_ceil(CHUNK_LEN) * DIGEST_LEN as u64
            }
            FileType::Directory | FileType::Symlink => self.len == 0,
            _ => false,
        }
    }
}

/// Why a manifest is rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ManifestError {
    #[error("the project's list of files is malformed: {0}")]
    Malformed(#[from] prost::DecodeError),
    #[error("the project's entry {0:?} is malformed, or outside the project")]
    InvalidEntry(PathBuf),
    #[error(
        "the project has more than {} MiB, {ENTRIES_MAX} files or {} MiB of names; list some files \
         in .allotignore",
        PROJECT_LEN_MAX >> 20,
        MANIFEST_LEN_MAX >> 20
    )]
    TooLarge,
}

/// A valid list of files: it is sorted by path, and has the directory of every entry.
///
/// It is encoded as a sequence of length-delimited Protocol Buffers messages.
#[derive(Debug, Clone)]
pub struct Manifest {
    pub(crate) entries: Vec<ManifestEntry>,
    encoded: Vec<u8>,
    id: Digest,
}

impl Manifest {
    pub(crate) fn new(entries: Vec<ManifestEntry>) -> Result<Self, ManifestError> {
        let encoded = Vec::from_iter(entries.iter().map(|it| it.encode_length_delimited_to_vec()));
        Self::checked(entries, encoded.concat())
    }

    /// # Errors
    /// The bytes are not a valid manifest, or exceed a limit.
    pub fn decode(encoded: Vec<u8>) -> Result<Self, ManifestError> {
        let (mut rest, mut entries) = (encoded.as_slice(), Vec::new());
        while !rest.is_empty() && entries.len() <= ENTRIES_MAX {
            entries.push(ManifestEntry::decode_length_delimited(&mut rest)?);
        }
        Self::checked(entries, encoded)
    }

    fn checked(entries: Vec<ManifestEntry>, encoded: Vec<u8>) -> Result<Self, ManifestError> {
        let manifest = Self {
            id: Digest::of(&encoded),
            entries,
            encoded,
        };
        if manifest.entries.len() > ENTRIES_MAX
            || manifest.encoded.len() > MANIFEST_LEN_MAX
            || manifest.total_len() > PROJECT_LEN_MAX
        {
            return Err(ManifestError::TooLarge);
        }
        let mut previous: &[u8] = &[];
        for entry in &manifest.entries {
            let (parent, _) = split(&entry.path);
            let has_parent =
                parent.is_empty() || manifest.get(parent).is_some_and(|it| it.kind().is_dir());
            let is_placed = *previous < *entry.path && has_parent && is_enclosed(&entry.path);
            if !is_placed || !entry.is_consistent() {
                return Err(ManifestError::InvalidEntry(as_path(&entry.path).to_owned()));
            }
            previous = &entry.path;
        }
        Ok(manifest)
    }

    pub const fn id(&self) -> Digest {
        self.id
    }

    pub fn encoded(&self) -> &[u8] {
        &self.encoded
    }

    /// The number of files and links.
    pub fn n_files(&self) -> usize {
        self.files().count()
    }

    /// The path and size of each file and link.
    pub fn files(&self) -> impl Iterator<Item = (&Path, u64)> {
        let files = self.entries.iter().filter(|it| !it.kind().is_dir());
        files.map(|it| (as_path(&it.path), it.len))
    }

    pub fn total_len(&self) -> u64 {
        (self.entries.iter()).fold(0, |sum, it| sum.saturating_add(it.len))
    }

    /// The length of each distinct chunk.
    pub fn chunks(&self) -> BTreeMap<Digest, u64> {
        let chunks = self.entries.iter().flat_map(ManifestEntry::chunks);
        chunks.map(|(digest, _, len)| (digest, len)).collect()
    }

    /// Whether this is one of its files, or a directory that is not empty.
    pub fn has_contents_of(&self, path: &Path) -> bool {
        let path = path.as_os_str().as_bytes();
        let prefix = [path, b"/"].concat();
        let next = self.entries.partition_point(|it| it.path < prefix);
        self.get(path).is_some_and(|it| !it.kind().is_dir())
            || (self.entries.get(next)).is_some_and(|it| it.path.starts_with(&prefix))
    }

    pub(crate) fn origin(&self) -> Option<ProjectOrigin> {
        let origin: ProjectOrigin =
            serde_json::from_str(self.entries.first()?.origin.as_ref()?).ok()?;
        let below_root = origin.path().as_os_str().as_bytes().strip_prefix(b"/");
        below_root.is_some_and(is_enclosed).then_some(origin)
    }

    pub(crate) fn position(&self, path: &[u8]) -> Option<usize> {
        self.entries
            .binary_search_by(|it| (*it.path).cmp(path))
            .ok()
    }

    pub(crate) fn get(&self, path: &[u8]) -> Option<&ManifestEntry> {
        self.entries.get(self.position(path)?)
    }
}
