//! Reads the selected files into a manifest. A cache of digests spares the unchanged ones.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};

use allotment_files::internal::{Draft, FileMode};
use prost::Message as _;
use rustix::fs::FileType;

use crate::digest::{Digest, read_chunks};
use crate::files::{FileStamp, SECOND_NS, as_path};
use crate::ignore_files::IgnoreFiles;
use crate::manifest::{Manifest, ManifestEntry, PLACEHOLDER};
use crate::omission::{OmissionCause, has_private_key};
use crate::origin::ProjectOrigin;
use crate::packs::BATCH_LEN;
use crate::place;
use crate::selection::{ProjectError, SelectedEntry, Selection, is_denied_or_gone};

/// The kernel takes file times from a clock that ticks at least every 10 ms.
const FINE_TICK_NS: i64 = 20_000_000;
/// FAT has the coarsest times.
const COARSE_TICK_NS: i64 = 2 * SECOND_NS;

/// A project at one moment. The contents stay in the user's files until they are sent.
#[derive(Debug)]
#[non_exhaustive]
pub struct Snapshot {
    pub root: PathBuf,
    pub manifest: Manifest,
    pub omitted: BTreeMap<PathBuf, OmissionCause>,
}

impl Snapshot {
    /// Reads the files that have changed since the last snapshot with this `cache` directory.
    ///
    /// # Errors
    /// A file cannot be read, or the manifest is too large.
    pub fn take(selection: Selection, cache: Option<&Path>) -> Result<Self, ProjectError> {
        let Selection {
            root,
            entries: selected,
            mut omitted,
            is_whole,
            mentioned,
            collation,
            ..
        } = selection;
        let mut cache = cache.and_then(|directory| DigestCache::open(directory, &root).ok());
        let mut entries = Vec::with_capacity(selected.len());
        for (path, selected) in selected {
            match read_entry(&root, path.clone(), &selected, cache.as_mut())? {
                Ok(entry) => entries.push(entry),
                Err(cause) => drop(omitted.insert(as_path(&path).to_owned(), cause)),
            }
        }
        let _only_saves_time = cache.map(DigestCache::save);
        place::mark_incomplete(&root, &mut entries, &omitted);
        if entries.is_empty() {
            entries.push(ManifestEntry {
                path: PLACEHOLDER.to_owned(),
                mode: FileType::Directory.as_raw_mode(),
                ..ManifestEntry::default()
            });
        }
        let origin = ProjectOrigin::of(&root, is_whole, mentioned, collation);
        entries[0].origin = origin.and_then(|it| serde_json::to_string(&it).ok());
        let manifest = Manifest::new(entries)?;
        Ok(Self {
            root,
            manifest,
            omitted,
        })
    }

    /// Reads about [`BATCH_LEN`] bytes of the `wanted` chunks, and removes them from that set.
    ///
    /// # Errors
    /// A file no longer has the contents of the snapshot.
    pub fn read_batch(&self, wanted: &mut BTreeSet<Digest>) -> Result<Vec<Vec<u8>>, ProjectError> {
        let (mut batch, mut batch_len) = (Vec::new(), 0);
        for entry in &self.manifest.entries {
            for (digest, offset, len) in entry.chunks() {
                if batch_len >= BATCH_LEN {
                    return Ok(batch);
                }
                if !wanted.remove(&digest) {
                    continue;
                }
                let path = self.root.join(as_path(&entry.path));
                let mut chunk = vec![0; len.try_into().unwrap_or_default()];
                let read = File::open(&path).and_then(|it| it.read_exact_at(&mut chunk, offset));
                if read.is_err() || Digest::of(&chunk) != digest {
                    return Err(ProjectError::Changed(path));
                }
                batch_len += len;
                batch.push(chunk);
            }
        }
        wanted.clear();
        Ok(batch)
    }
}

/// A selected entry with its digests, or why its contents leave it out.
pub(crate) fn read_entry(
    root: &Path,
    path: Vec<u8>,
    selected: &SelectedEntry,
    cache: Option<&mut DigestCache>,
) -> Result<Result<ManifestEntry, OmissionCause>, ProjectError> {
    let mut entry = ManifestEntry {
        path,
        mode: selected.stamp.mode,
        contents: selected.target.clone(),
        ..ManifestEntry::default()
    };
    if !selected.stamp.kind().is_file() {
        entry.modified_ns = selected.stamp.modified_ns;
        return Ok(Ok(entry));
    }
    let filled = fill(root, &mut entry, selected.stamp, cache);
    let path = || root.join(as_path(&entry.path));
    match filled {
        Ok(true) if !IgnoreFiles::forces(root, &path(), false) => Ok(Err(OmissionCause::Secret)),
        Ok(_) => Ok(Ok(entry)),
        Err(error) if is_denied_or_gone(&error) => Ok(Err(OmissionCause::Unreadable)),
        Err(error) => Err(ProjectError::Read {
            path: path(),
            error,
        }),
    }
}

/// Sets a file's size, time and digests, and returns whether it has a private key.
fn fill(
    root: &Path,
    entry: &mut ManifestEntry,
    mut stamp: FileStamp,
    mut cache: Option<&mut DigestCache>,
) -> io::Result<bool> {
    let mut has_key = false;
    if let Some(contents) = cache.as_mut().and_then(|it| it.take(&entry.path, stamp)) {
        (entry.contents, entry.len) = (contents, stamp.len);
    } else {
        let file = File::open(root.join(as_path(&entry.path)))?;
        stamp = FileStamp::of(&file)?;
        entry.contents = read_chunks(file, stamp.len, |chunk| {
            has_key |= entry.len == 0 && has_private_key(chunk);
            entry.len += chunk.len() as u64;
            Ok(())
        })?;
    }
    entry.modified_ns = stamp.modified_ns;
    if let Some(cache) = cache.filter(|_| !has_key && entry.len == stamp.len) {
        cache.add(entry, stamp);
    }
    Ok(has_key)
}

#[derive(Clone, PartialEq, prost::Message)]
struct CachedFile {
    #[prost(bytes = "vec", tag = "1")]
    path: Vec<u8>,
    #[prost(message, required, tag = "2")]
    stamp: FileStamp,
    #[prost(bytes = "vec", tag = "3")]
    contents: Vec<u8>,
}

/// The digests of one project's files, stored as a checksum and a sequence of [`CachedFile`]s.
pub(crate) struct DigestCache {
    known: BTreeMap<Vec<u8>, CachedFile>,
    draft: Draft,
    started_ns: i64,
    encoded: Vec<u8>,
}

impl DigestCache {
    fn open(directory: &Path, root: &Path) -> io::Result<Self> {
        (DirBuilder::new().recursive(true).mode(0o700)).create(directory)?;
        let path = directory.join(Digest::of(root.as_os_str().as_encoded_bytes()).to_string());
        let (stored, mut known) = (fs::read(&path).unwrap_or_default(), BTreeMap::new());
        if let Some((checksum, mut rest)) = stored.split_first_chunk()
            && crc32fast::hash(rest).to_le_bytes() == *checksum
        {
            while let Ok(mut file) = CachedFile::decode_length_delimited(&mut rest) {
                known.insert(std::mem::take(&mut file.path), file);
            }
        }
        let draft = Draft::create(&path, FileMode::Private)?;
        Ok(Self {
            started_ns: FileStamp::of(draft.file())?.changed_ns,
            encoded: Vec::new(),
            known,
            draft,
        })
    }

    fn take(&mut self, path: &[u8], stamp: FileStamp) -> Option<Vec<u8>> {
        let known = self.known.remove(path)?;
        (known.stamp == stamp).then_some(known.contents)
    }

    fn add(&mut self, entry: &ManifestEntry, stamp: FileStamp) {
        // A second write within the same tick of the clock would not change the stamp.
        let tick = match stamp.changed_ns % SECOND_NS {
            0 => COARSE_TICK_NS,
            _ => FINE_TICK_NS,
        };
        if stamp.changed_ns < self.started_ns - tick {
            let (path, contents) = (entry.path.clone(), entry.contents.clone());
            let file = CachedFile {
                path,
                stamp,
                contents,
            };
            self.encoded.extend(file.encode_length_delimited_to_vec());
        }
    }

    fn save(mut self) -> io::Result<()> {
        (self.draft).write_all(&crc32fast::hash(&self.encoded).to_le_bytes())?;
        self.draft.write_all(&self.encoded)?;
        self.draft.commit_unsynced().map(drop)
    }
}
