//! Stores chunks by their digests.
//!
//! Many chunks share a file, because each file costs a sync on every replica. A pack has the
//! bytes `APK1`, the number of its chunks, the digest and length of each, and then their data.
//! Numbers have 32 bits and are little-endian. A pack never changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allotment_files::internal::{FileMode, replace, replace_unsynced};

use crate::digest::{CHUNK_LEN, DIGEST_LEN, Digest};
use crate::manifest::{Manifest, ManifestEntry};

/// A message or a pack takes no further chunk once it has this many bytes.
pub const BATCH_LEN: u64 = 4 << 20;
const MAGIC: [u8; 4] = *b"APK1";

/// Why a chunk is unavailable.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChunkError {
    #[error("a part of the project ({0:.12}) is not stored")]
    Missing(Digest),
    #[error("{} is damaged", .0.display())]
    Damaged(PathBuf),
    #[error("cannot open {}: {error}", path.display())]
    Open { path: PathBuf, error: io::Error },
}

/// Whether a file must survive a power failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Durability {
    Synced,
    Cached,
}

#[derive(Debug, Clone)]
struct ChunkLocation {
    pack: Arc<Path>,
    offset: u64,
    len: u32,
}

/// A directory of packs, with their index in memory.
#[derive(Debug)]
pub struct PackStore {
    directory: PathBuf,
    durability: Durability,
    index: Mutex<BTreeMap<Digest, ChunkLocation>>,
}

impl PackStore {
    /// Indexes the packs in `directory`, which must exist before the first [`Self::add`].
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn open(directory: PathBuf, durability: Durability) -> io::Result<Self> {
        let mut packs = files_in(&directory)?;
        packs.retain(|it| it.extension().is_none());
        // A later copy of a chunk was sent because the earlier one is damaged.
        packs.sort_by_cached_key(|it| it.metadata().and_then(|it| it.modified()).ok());
        let chunks = packs
            .iter()
            .flat_map(|it| read_index(it).unwrap_or_default());
        let index = Mutex::new(chunks.collect());
        Ok(Self {
            directory,
            durability,
            index,
        })
    }

    fn index(&self) -> MutexGuard<'_, BTreeMap<Digest, ChunkLocation>> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The chunks of a manifest that are not stored, with their lengths.
    pub fn missing(&self, manifest: &Manifest) -> BTreeMap<Digest, u64> {
        let index = self.index();
        (manifest.entries.iter().flat_map(ManifestEntry::chunks))
            .map(|(digest, _, len)| (digest, len))
            .filter(|(digest, len)| index.get(digest).is_none_or(|it| u64::from(it.len) != *len))
            .collect()
    }

    /// Stores chunks as one pack, and returns its path.
    ///
    /// # Errors
    /// A chunk is too long, or the pack cannot be written.
    pub fn add(&self, chunks: &[&[u8]]) -> io::Result<PathBuf> {
        let number = |n: usize| match u32::try_from(n) {
            Ok(n) if u64::from(n) <= CHUNK_LEN => Ok(n.to_le_bytes()),
            _ => Err(io::Error::from(io::ErrorKind::FileTooLarge)),
        };
        let mut bytes = [MAGIC, number(chunks.len())?].concat();
        for chunk in chunks {
            bytes.extend(Digest::of(chunk).as_bytes());
            bytes.extend(number(chunk.len())?);
        }
        // A name is never used twice, because the earlier pack may be about to be removed.
        let path = self
            .directory
            .join(uuid::Uuid::new_v4().simple().to_string());
        chunks.iter().for_each(|it| bytes.extend_from_slice(it));
        replace_file(&path, &bytes, self.durability)?;
        let added = read_index(&path)?;
        self.index().extend(added);
        Ok(path)
    }

    /// Reads a chunk and checks its digest.
    ///
    /// # Errors
    /// It is missing or damaged. A damaged one is missing from then on, so that it is sent again.
    pub fn read(&self, digest: Digest) -> Result<Vec<u8>, ChunkError> {
        self.read_with(digest, &|path| File::open(path))
    }

    /// Like [`Self::read`], for a thread that cannot open the packs with its own permissions.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn read_with(
        &self,
        digest: Digest,
        open: &dyn Fn(&Path) -> io::Result<File>,
    ) -> Result<Vec<u8>, ChunkError> {
        let location = self.index().get(&digest).cloned();
        let ChunkLocation { pack, offset, len } = location.ok_or(ChunkError::Missing(digest))?;
        let (path, mut chunk) = (pack.to_path_buf(), vec![0; len as usize]);
        let read = match open(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(ChunkError::Open { path, error });
            }
            file => file.and_then(|it| it.read_exact_at(&mut chunk, offset)),
        };
        if read.is_ok() && Digest::of(&chunk) == digest {
            return Ok(chunk);
        }
        // One damaged block spans many small chunks, which would otherwise be found one at a time.
        let data = open(&path).and_then(|mut file| {
            let mut data = Vec::new();
            file.read_to_end(&mut data).map(|_| data)
        });
        let data = data.unwrap_or_default();
        self.index().retain(|digest, it| {
            let start = usize::try_from(it.offset).unwrap_or_default();
            let stored = data.get(start..start + it.len as usize);
            it.pack != pack || stored.is_some_and(|it| Digest::of(it) == *digest)
        });
        Err(ChunkError::Damaged(path))
    }

    /// Prepares a pack's removal if it has any chunk that is not `needed`, by copying the others to
    /// a new pack. Returns whether the caller should remove it.
    ///
    /// # Errors
    /// The chunks cannot be copied.
    pub fn vacate(&self, pack: &Path, needed: &BTreeSet<Digest>) -> io::Result<bool> {
        // A pack with an unreadable header can go once everything that is needed is elsewhere.
        let Ok(chunks) = read_index(pack) else {
            let index = self.index();
            return Ok(needed.iter().all(|it| index.contains_key(it))
                && index.values().all(|it| *it.pack != *pack));
        };
        let is_here =
            |digest: &Digest| self.index().get(digest).is_some_and(|it| *it.pack == *pack);
        let (kept, dropped): (Vec<_>, Vec<_>) = (chunks.iter().map(|(digest, _)| *digest))
            .filter(is_here)
            .partition(|it| needed.contains(it));
        if kept.len() == chunks.len() {
            return Ok(false);
        }
        let kept = kept.into_iter().map(|it| self.read(it));
        let kept: Vec<_> = kept.collect::<Result<_, _>>().map_err(io::Error::other)?;
        if !kept.is_empty() {
            self.add(&Vec::from_iter(kept.iter().map(Vec::as_slice)))?;
        }
        for digest in dropped {
            self.index().remove(&digest);
        }
        Ok(true)
    }
}

fn read_array<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes).map(|()| bytes)
}

fn read_index(path: &Path) -> io::Result<Vec<(Digest, ChunkLocation)>> {
    let (mut file, pack) = (BufReader::new(File::open(path)?), Arc::<Path>::from(path));
    if read_array(&mut file)? != MAGIC {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let n_chunks = u32::from_le_bytes(read_array(&mut file)?);
    let (mut offset, mut chunks) = (
        8 + u64::from(n_chunks) * (DIGEST_LEN as u64 + 4),
        Vec::new(),
    );
    for _ in 0..n_chunks {
        let digest = read_array::<DIGEST_LEN>(&mut file)?;
        let (len, pack) = (
            u32::from_le_bytes(read_array(&mut file)?),
            Arc::clone(&pack),
        );
        if u64::from(len) > CHUNK_LEN {
            return Err(io::ErrorKind::InvalidData.into());
        }
        chunks.extend(Digest::split(&digest).zip([ChunkLocation { pack, offset, len }]));
        offset += u64::from(len);
    }
    Ok(chunks)
}

/// The entries of a directory, which may be missing.
///
/// # Errors
/// It cannot be listed.
pub fn files_in(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Writes a file whole or not at all. Its draft has the extension `part`.
///
/// # Errors
/// An I/O error.
pub fn replace_file(path: &Path, bytes: &[u8], durability: Durability) -> io::Result<()> {
    match durability {
        Durability::Synced => replace(path, bytes, FileMode::Private),
        Durability::Cached => replace_unsynced(path, bytes, FileMode::Private),
    }
}
