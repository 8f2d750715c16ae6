//! Image files in the store: each is unpacked once, and found again by the hash of its contents.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use ring::digest::{Context, SHA256};
use tokio::task::{JoinError, spawn_blocking};

use crate::layer::LayerLimits;
use crate::process::ImageProcess;
use crate::pull::{DigestLocks, PinnedImage, digest_of, hex};
use crate::squashfs::{Extraction, SquashfsError, too_large};
use crate::store::{ImageStore, StoredImage};
use crate::{SifError, clock, sif};

/// Each transferred copy of a file adds a hash, so the cache is cleared at this size.
const HASHES_MAX: usize = 1024;

/// A file that changed more recently could change again without a new timestamp.
const SETTLED: Duration = Duration::from_secs(2);

/// A version of a file as one user sees it: uid, device, inode, length and time of change.
type ImageFileVersion = (u32, u64, u64, u64, (i64, i64));

/// Why an image file was not imported.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImageImportError {
    /// The file's metadata cannot be read.
    #[error(transparent)]
    Metadata(io::Error),
    /// The file's contents cannot be read.
    #[error("it cannot be read: {0}")]
    Read(io::Error),
    /// The file has no usable root file system.
    #[error(transparent)]
    Format(#[from] SifError),
    /// The file changed between hashing and copying.
    #[error("it changed while it was read; start the task again")]
    Changed,
    /// Unpacking failed.
    #[error(transparent)]
    Unpack(#[from] SquashfsError),
    /// Writing to the store failed.
    #[error("it cannot be stored: {0}; check the agent's free disk space")]
    Store(io::Error),
    /// The blocking task panicked or was cancelled.
    #[error(transparent)]
    Aborted(#[from] JoinError),
}

/// Unpacks SIF and SquashFS files into a store; cheap to clone.
#[derive(Debug, Clone)]
pub struct Importer {
    store: Arc<ImageStore>,
    limits: LayerLimits,
    digest_locks: DigestLocks,
    hashes: Arc<Mutex<BTreeMap<ImageFileVersion, String>>>,
}

impl Importer {
    /// An importer that rejects images beyond `limits`.
    pub fn new(store: Arc<ImageStore>, limits: LayerLimits) -> Self {
        Self {
            store,
            limits,
            digest_locks: DigestLocks::default(),
            hashes: Arc::default(),
        }
    }

    /// The image in `file`, which the user `uid` opened. `name` is its name in lists.
    ///
    /// # Errors
    /// The cause and the fix.
    pub async fn import(
        &self,
        file: File,
        uid: u32,
        name: &str,
    ) -> Result<PinnedImage, ImageImportError> {
        let this = self.clone();
        let hashed = spawn_blocking(move || this.hash(&file, uid).map(|found| (file, found)));
        let (file, (partition, hash)) = hashed.await??;
        let turn = self.digest_locks.lock(&hash).await;
        let (this, name) = (self.clone(), format!("sif:{name}"));
        // The import continues for the other tasks if this one is killed.
        let stored = spawn_blocking(move || {
            let _turn = turn;
            this.keep((&file, partition), &hash, &name)
        });
        stored.await?
    }

    fn hashes(&self) -> MutexGuard<'_, BTreeMap<ImageFileVersion, String>> {
        self.hashes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn hash(&self, file: &File, uid: u32) -> Result<(Range<u64>, String), ImageImportError> {
        let found = file.metadata().map_err(ImageImportError::Metadata)?;
        let partition = sif::root_partition(file, found.len())?;
        if partition.end - partition.start > self.limits.bytes {
            return Err(too_large(self.limits).into());
        }
        let changed = (found.ctime(), found.ctime_nsec());
        let version = (uid, found.dev(), found.ino(), found.len(), changed);
        if let Some(hash) = self.hashes().get(&version) {
            return Ok((partition, hash.clone()));
        }
        let now = clock::date().duration_since(UNIX_EPOCH).unwrap_or_default();
        let hash = copy((file, partition.clone()), io::sink());
        let hash = hash.map_err(ImageImportError::Read)?;
        if now.saturating_sub(SETTLED).as_secs() > found.ctime().unsigned_abs() {
            let mut hashes = self.hashes();
            if hashes.len() >= HASHES_MAX {
                hashes.clear();
            }
            hashes.insert(version, hash.clone());
        }
        Ok((partition, hash))
    }

    fn keep(
        &self,
        source: (&File, Range<u64>),
        hash: &str,
        name: &str,
    ) -> Result<PinnedImage, ImageImportError> {
        // Every user can list ids, and a registry image can name any layer by its chain. So the id
        // does not reveal the chain.
        let chain = format!("sif {hash}");
        let id = digest_of(chain.as_bytes());
        let pin = self.store.hold(&id);
        if let Some(image) = self.store.find(&id)
            && self.store.check(&image)
            && self
                .store
                .layer(&chain)
                .is_some_and(|(layer, _)| image.layers == [layer])
        {
            return Ok(PinnedImage::new(image, pin));
        }
        let _pulling = self.store.pulling();
        let (layer, bytes) = match self.store.layer(&chain) {
            Some(layer) => layer,
            None => {
                let layer = self.store.begin_layer().map_err(ImageImportError::Store)?;
                let unpacked = self.unpack(source, hash, (&layer, &chain));
                let bytes = unpacked.inspect_err(|_| self.store.drop_layer(&layer))?;
                (layer, bytes)
            }
        };
        let image = StoredImage {
            digest: id.clone(),
            id,
            names: Vec::new(),
            layers: vec![layer],
            process: ImageProcess::default(),
            bytes,
            // No pull from a registry is served with it.
            pulled_with: Vec::new(),
        };
        let image = self
            .store
            .commit_image(image, name)
            .map_err(ImageImportError::Store)?;
        Ok(PinnedImage::new(image, pin))
    }

    fn unpack(
        &self,
        source: (&File, Range<u64>),
        hash: &str,
        (layer, chain): (&str, &str),
    ) -> Result<u64, ImageImportError> {
        let target = self.store.layers_dir().join(layer);
        let (extraction, private) =
            Extraction::begin(&target.with_extension("work")).map_err(ImageImportError::Store)?;
        // Otherwise the file's owner could store other contents under this hash.
        if copy(source, private).map_err(ImageImportError::Store)? != hash {
            return Err(ImageImportError::Changed);
        }
        let bytes = extraction.finish(&target, self.limits)?;
        self.store
            .commit_layer(layer, chain, bytes)
            .map_err(ImageImportError::Store)?;
        Ok(bytes)
    }
}

/// Copies a part of a file, and returns its hash.
fn copy((file, mut part): (&File, Range<u64>), mut to: impl Write) -> io::Result<String> {
    let (mut hash, mut buffer) = (Context::new(&SHA256), vec![0; 1 << 20]);
    while !part.is_empty() {
        buffer.truncate(usize::try_from(part.end - part.start).unwrap_or(usize::MAX));
        file.read_exact_at(&mut buffer, part.start)?;
        hash.update(&buffer);
        to.write_all(&buffer)?;
        part.start += buffer.len() as u64;
    }
    Ok(hex(hash))
}
