//! Pulls an image, from its name to unpacked layers. Concurrent requests share one pull.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::StatusCode;
use http_body_util::BodyExt;
use oci_spec::image::{Descriptor, ImageConfiguration, ImageIndex, ImageManifest};
use ring::digest::{Context, SHA256};
use tokio::sync::{OnceCell, OwnedMutexGuard, watch};

use crate::errors::PullError;
use crate::layer::{LAYERS_MAX, LayerLimits};
use crate::login::{DockerConfig, Logins};
use crate::name::ImageReference;
use crate::process::ImageProcess;
use crate::registry::{DOCUMENT_LEN_MAX, RegistryClient, RegistrySettings, STALL_TIMEOUT};
use crate::store::{ImagePin, ImageStore, StoredImage};
use crate::unpacker::LayerUnpacker;
use crate::web::DownloadClient;

/// How many blobs of one image are downloaded concurrently.
const CONCURRENT_BLOBS: usize = 3;
/// The maximum nesting depth of indexes.
const INDEXES_MAX: usize = 3;

/// In [`StoredImage::pulled_with`]: the agent's own credentials, if any, which all its tasks may
/// use.
const AGENT: &str = "agent";

/// The progress of a pull.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PullProgress {
    /// A description of the current step.
    pub step: String,
    /// The bytes downloaded so far.
    pub bytes: u64,
    /// The total bytes to download, as far as known.
    pub total: u64,
}

impl fmt::Display for PullProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = |bytes: u64| bytes.div_ceil(1 << 20);
        f.write_str(&self.step)?;
        if self.total > 0 {
            write!(f, ", {} of {} MiB", mib(self.bytes), mib(self.total))?;
        }
        Ok(())
    }
}

/// An image that cannot be deleted until this value and its clones are dropped.
#[derive(Debug, Clone)]
pub struct PinnedImage {
    image: StoredImage,
    _pin: Arc<ImagePin>,
}

impl PinnedImage {
    pub(crate) fn new(image: StoredImage, pin: ImagePin) -> Self {
        let _pin = Arc::new(pin);
        Self { image, _pin }
    }
}

impl std::ops::Deref for PinnedImage {
    type Target = StoredImage;

    fn deref(&self) -> &StoredImage {
        &self.image
    }
}

#[derive(Debug, Default)]
struct Pull {
    image: OnceCell<PinnedImage>,
    progress: watch::Sender<PullProgress>,
}

/// One lock per digest. Images share blobs and layers, and only one pull at a time may download or
/// unpack each.
#[derive(Debug, Clone, Default)]
pub(crate) struct DigestLocks(Arc<Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>>);

impl DigestLocks {
    fn of(&self, digest: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Holders and waiters keep a reference, so only unused locks are dropped.
        turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        Arc::clone(turns.entry(digest.to_owned()).or_default())
    }

    pub(crate) async fn lock(&self, digest: &str) -> OwnedMutexGuard<()> {
        self.of(digest).lock_owned().await
    }
}

/// Pulls and stores images. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ImagePuller {
    client: Arc<RegistryClient>,
    store: Arc<ImageStore>,
    limits: LayerLimits,
    unpacker: LayerUnpacker,
    in_progress: Arc<Mutex<BTreeMap<String, Arc<Pull>>>>,
    digest_locks: DigestLocks,
    /// The fingerprint of the client's credentials.
    credentials: String,
}

impl RegistryClient {
    /// The manifest for this machine's platform, and the digest that the name resolves to.
    pub(crate) async fn platform_manifest(
        &self,
        name: &ImageReference,
        report: &(dyn Fn(String) + Send + Sync),
    ) -> Result<(String, ImageManifest), PullError> {
        let damaged = |reason: String| PullError::Corrupt {
            image: name.to_string(),
            reason,
        };
        let mut version = name.version().to_owned();
        let mut first = None;
        for _ in 0..=INDEXES_MAX {
            let text = self.manifest(name, &version, report).await?;
            let digest = digest_of(&text);
            if version.starts_with("sha256:") && version != digest {
                return Err(damaged(format!(
                    "its manifest has the digest {digest} instead of {version}"
                )));
            }
            let digest = first.get_or_insert(digest);
            let value: serde_json::Value = serde_json::from_slice(&text)
                .map_err(|error| damaged(format!("its manifest is not valid JSON: {error}")))?;
            if value.get("manifests").is_none() {
                let manifest = ImageManifest::from_reader(&text[..]);
                let manifest = manifest.map_err(|error| {
                    damaged(format!("its manifest is not an image manifest: {error}"))
                })?;
                return Ok((digest.clone(), manifest));
            }
            let index = ImageIndex::from_reader(&text[..])
                .map_err(|error| damaged(format!("its platform index is invalid: {error}")))?;
            version = choose(name, &index)?;
        }
        Err(damaged(
            "its platform indexes do not resolve to a manifest".to_owned(),
        ))
    }

    pub(crate) async fn small_blob(
        &self,
        name: &ImageReference,
        blob: &Descriptor,
        report: &(dyn Fn(String) + Send + Sync),
    ) -> Result<Bytes, PullError> {
        let (digest, len) = (blob.digest().to_string(), blob.size());
        if len > DOCUMENT_LEN_MAX as u64 {
            let reason = format!("its configuration is too large: {len} bytes");
            return Err(PullError::Corrupt {
                image: name.to_string(),
                reason,
            });
        }
        let answer = self.blob(name, &digest, 0, report).await?;
        let collected = http_body_util::Limited::new(answer.into_body(), DOCUMENT_LEN_MAX)
            .collect()
            .await;
        let text = collected
            .map_err(|error| self.unreachable(name, error.to_string()))?
            .to_bytes();
        let found = digest_of(&text);
        if found != digest {
            let reason = format!("its configuration has the digest {found} instead of {digest}");
            return Err(PullError::Corrupt {
                image: name.to_string(),
                reason,
            });
        }
        Ok(text)
    }
}

impl ImagePuller {
    /// Pulls over `web` into `store`.
    pub fn new(
        web: DownloadClient,
        registries: RegistrySettings,
        store: Arc<ImageStore>,
        limits: LayerLimits,
    ) -> Self {
        Self {
            client: Arc::new(RegistryClient::new(web, registries)),
            store,
            limits,
            unpacker: LayerUnpacker::InProcess,
            in_progress: Arc::default(),
            digest_locks: DigestLocks::default(),
            credentials: AGENT.to_owned(),
        }
    }

    /// Uses another unpacker.
    #[must_use]
    pub fn unpacked_by(self, unpacker: LayerUnpacker) -> Self {
        Self { unpacker, ..self }
    }

    /// A puller that uses only these credentials.
    #[must_use]
    pub fn with_login(&self, config: DockerConfig) -> Self {
        let config = config.without_helpers();
        Self {
            credentials: config.fingerprint(),
            client: Arc::new(self.client.with_logins(Logins::Explicit(config))),
            ..self.clone()
        }
    }

    /// The local image store.
    pub fn store(&self) -> &Arc<ImageStore> {
        &self.store
    }

    /// The progress of this image's pull, or `None` if it is not being pulled.
    pub fn progress(&self, name: &ImageReference) -> Option<PullProgress> {
        let in_progress = self
            .in_progress
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let pull = in_progress.get(&self.key(name))?;
        Some(pull.progress.borrow().clone())
    }

    /// Only callers with the same credentials share a pull.
    fn key(&self, name: &ImageReference) -> String {
        format!("{name} {}", self.credentials)
    }

    fn may_use(&self, image: &StoredImage) -> bool {
        let mut known = image.pulled_with.iter();
        known.any(|known| known == AGENT || *known == self.credentials)
            && self.store.is_intact(image)
    }

    /// Returns the cached image with this name, or pulls it if it is missing or a pull is forced.
    ///
    /// An image that was pulled with other credentials is used only after the registry has accepted
    /// these.
    ///
    /// # Errors
    /// [`PullError`].
    pub fn pull(
        &self,
        name: &ImageReference,
        force: bool,
    ) -> BoxFuture<'_, Result<PinnedImage, PullError>> {
        // The future borrows only one argument, so that this function is an `AsyncFn`.
        let name = name.clone();
        Box::pin(async move {
            // A damaged layer is marked by its check, so the second attempt downloads it again.
            for _ in 0..2 {
                let image = self.find_or_pull(name.clone(), force).await?;
                if !self.store.is_check_due(&image) {
                    return Ok(image);
                }
                let store = Arc::clone(&self.store);
                let check = move || store.check(&image).then_some(image);
                if let Ok(Some(image)) = tokio::task::spawn_blocking(check).await {
                    return Ok(image);
                }
            }
            Err(local(
                &name,
                "its layers are damaged on disk again; check the agent's disk",
            ))
        })
    }

    fn find_or_pull(
        &self,
        name: ImageReference,
        force: bool,
    ) -> BoxFuture<'_, Result<PinnedImage, PullError>> {
        Box::pin(async move {
            let text = name.to_string();
            if !force
                && let Some(image) = self.store.find(name.digest().unwrap_or(&text))
                && self.may_use(&image)
                && let Some((_, pin)) = self.store.pin(&image.id)
            {
                return Ok(PinnedImage::new(image, pin));
            }
            let key = self.key(&name);
            let pull = {
                let mut in_progress = self
                    .in_progress
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner);
                Arc::clone(in_progress.entry(key.clone()).or_default())
            };
            // The first caller pulls the image. If it is cancelled, the next one takes over.
            let image = pull
                .image
                .get_or_try_init(|| self.pull_from_registry(&name, &pull.progress));
            let image = image.await.cloned();
            let mut in_progress = self
                .in_progress
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            if in_progress
                .get(&key)
                .is_some_and(|existing| Arc::ptr_eq(existing, &pull))
            {
                in_progress.remove(&key);
            }
            image
        })
    }

    async fn pull_from_registry(
        &self,
        name: &ImageReference,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<PinnedImage, PullError> {
        let report = |step: String| progress.send_modify(|progress| progress.step = step);
        // Reset, because the bytes that a cancelled caller downloaded are counted again.
        progress.send_replace(PullProgress::default());
        report(format!("requesting the manifest from {}", name.registry()));
        if let Some(cached) = self.store.find(&name.to_string())
            && self.may_use(&cached)
            && self.client.current_digest(name, &report).await?.as_ref() == Some(&cached.digest)
            && let Some((_, pin)) = self.store.pin(&cached.id)
        {
            return Ok(PinnedImage::new(cached, pin));
        }
        let (digest, manifest) = self.client.platform_manifest(name, &report).await?;
        let name = &name.clone();
        let damaged = |reason: String| PullError::Corrupt {
            image: name.to_string(),
            reason,
        };
        let config = manifest.config();
        // Pin before the image is stored, or another task's sweep could delete it immediately.
        let pin = self.store.hold(config.digest().as_ref());
        // Any registry can put any digest into a manifest, so others must download the configuration.
        if let Some(image) = self.store.find(config.digest().as_ref())
            && self.may_use(&image)
        {
            return self.keep(name, image, pin);
        }
        let _pulling = self.store.pulling();
        let total = manifest.layers().iter().map(Descriptor::size).sum();
        progress.send_modify(|progress| progress.total = total);
        let text = self.client.small_blob(name, config, &report).await?;
        let read = ImageConfiguration::from_reader(&text[..]);
        let read =
            read.map_err(|error| damaged(format!("its image configuration is invalid: {error}")))?;
        let diffs = read.rootfs().diff_ids();
        if diffs.len() != manifest.layers().len() || diffs.len() > LAYERS_MAX {
            return Err(damaged(format!(
                "its manifest has {} layers and its configuration has {}; they must match, and \
                 the limit is {LAYERS_MAX}",
                manifest.layers().len(),
                diffs.len()
            )));
        }
        let layers = self
            .layers(name, manifest.layers(), diffs, progress)
            .await?;
        let image = StoredImage {
            id: config.digest().to_string(),
            digest,
            names: Vec::new(),
            bytes: layers.iter().map(|(_, bytes)| bytes).sum(),
            layers: layers.into_iter().rev().map(|(layer, _)| layer).collect(),
            process: ImageProcess::of(&read),
            pulled_with: Vec::new(),
        };
        self.keep(name, image, pin)
    }

    fn keep(
        &self,
        name: &ImageReference,
        mut image: StoredImage,
        pin: ImagePin,
    ) -> Result<PinnedImage, PullError> {
        image.pulled_with = vec![self.credentials.clone()];
        let stored = self.store.commit_image(image, &name.to_string());
        let stored = stored.map_err(|error| local(name, &error.to_string()))?;
        Ok(PinnedImage::new(stored, pin))
    }

    /// All layers from the lowest up, with their sizes. Cached layers are reused. The others are
    /// downloaded a few at a time and unpacked in order.
    async fn layers(
        &self,
        name: &ImageReference,
        blobs: &[Descriptor],
        diffs: &[String],
        progress: &watch::Sender<PullProgress>,
    ) -> Result<Vec<(String, u64)>, PullError> {
        let chains = chains(diffs);
        let mut layers: Vec<(String, u64)> = chains
            .iter()
            .map_while(|chain| self.store.layer(chain))
            .collect();
        let mut missing = Vec::new();
        for blob in blobs.iter().skip(layers.len()) {
            missing.push(self.blob(name, blob, progress));
        }
        let mut downloads = stream::iter(missing).buffered(CONCURRENT_BLOBS);
        while let Some(archive) = downloads.try_next().await? {
            let (at, below) = (
                layers.len(),
                layers
                    .iter()
                    .rev()
                    .map(|(layer, _)| layer.clone())
                    .collect(),
            );
            progress.send_modify(|progress| {
                progress.step = format!("unpacking layer {} of {}", at + 1, diffs.len())
            });
            let (chain, diff) = (chains.get(at), diffs.get(at));
            let (Some(chain), Some(diff)) = (chain, diff) else {
                break;
            };
            let turn = self.digest_locks.lock(chain).await;
            let layer = match self.store.layer(chain) {
                // Another image shares this layer and unpacked it first.
                Some(layer) => layer,
                None => self.unpack(name, archive, below, chain, diff).await?,
            };
            drop(turn);
            // The blob is unpacked and can be deleted. If another pull holds its lock, that pull or
            // the next start deletes it. Waiting for the lock here could deadlock.
            if let Some(blob) = blobs.get(at)
                && let Ok(_turn) = self.digest_locks.of(blob.digest().as_ref()).try_lock()
            {
                let _ = std::fs::remove_file(self.store.part(blob.digest().as_ref()));
            }
            layers.push(layer);
            progress.send_modify(|progress| {
                progress.step = format!("downloading from {}", name.registry())
            });
        }
        Ok(layers)
    }

    async fn unpack(
        &self,
        name: &ImageReference,
        archive: File,
        below: Vec<String>,
        chain: &str,
        diff: &str,
    ) -> Result<(String, u64), PullError> {
        let (store, limits) = (Arc::clone(&self.store), self.limits);
        let unpacker = self.unpacker.clone();
        let (chain, diff) = (chain.to_owned(), diff.to_owned());
        let unpacking = tokio::task::spawn_blocking(move || {
            let layer = store.begin_layer().map_err(|error| error.to_string())?;
            let unpacked = unpacker.apply(archive, &store.layers_dir(), &below, &layer, limits);
            let stored = unpacked
                .map_err(|error| error.to_string())
                .and_then(|applied| {
                    if applied.diff_id != diff {
                        return Err(format!(
                            "a layer unpacks to the digest {} instead of {diff}",
                            applied.diff_id
                        ));
                    }
                    let stored = store.commit_layer(&layer, &chain, applied.bytes);
                    stored
                        .map_err(|error| error.to_string())
                        .map(|()| applied.bytes)
                });
            if stored.is_err() {
                store.drop_layer(&layer);
            }
            stored.map(|bytes| (layer, bytes))
        });
        let done = unpacking
            .await
            .unwrap_or_else(|error| Err(error.to_string()));
        done.map_err(|reason| local(name, &reason))
    }

    /// Downloads and verifies a blob, and returns it as an open file. A broken download is resumed.
    async fn blob(
        &self,
        name: &ImageReference,
        blob: &Descriptor,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<File, PullError> {
        let (digest, size) = (blob.digest().to_string(), blob.size());
        let _turn = self.digest_locks.lock(&digest).await;
        let path = self.store.part(&digest);
        let report = |step: String| progress.send_modify(|progress| progress.step = step);
        let broken = |error: io::Error| local(name, &error.to_string());
        let mut part = PartialBlob::open(&path).await.map_err(broken)?;
        progress.send_modify(|progress| progress.bytes += part.len);
        let mut tries = 0;
        while part.len < size {
            report(format!("downloading from {}", name.registry()));
            let before = part.len;
            let answer = self.client.blob(name, &digest, before, &report).await?;
            if before > 0 && answer.status() != StatusCode::PARTIAL_CONTENT {
                // The registry sends the whole blob, or considers the range to be past its end.
                part.restart().map_err(broken)?;
            }
            let mut body = answer.into_body();
            let stopped = loop {
                match tokio::time::timeout(STALL_TIMEOUT, body.frame()).await {
                    Ok(Some(Ok(frame))) => {
                        let Ok(data) = frame.into_data() else {
                            continue;
                        };
                        if part.len + data.len() as u64 > size {
                            let reason =
                                format!("a layer is longer than the {size} bytes it should have");
                            return Err(PullError::Corrupt {
                                image: name.to_string(),
                                reason,
                            });
                        }
                        progress.send_modify(|progress| progress.bytes += data.len() as u64);
                        part.add(&data).map_err(broken)?;
                    }
                    Ok(None) => break "the connection closed".to_owned(),
                    Ok(Some(Err(error))) => break error.to_string(),
                    Err(_) => break "the download stalled".to_owned(),
                }
            };
            if part.len < size {
                tries = if part.len > before { 0 } else { tries + 1 };
                if tries >= 5 {
                    let reason = format!("{stopped} after {} of {size} bytes", part.len);
                    return Err(self.client.unreachable(name, reason));
                }
            }
        }
        let found = part.digest();
        if found != digest {
            let _ = std::fs::remove_file(&path);
            let reason = format!("a layer has the digest {found} instead of {digest}");
            return Err(PullError::Corrupt {
                image: name.to_string(),
                reason,
            });
        }
        File::open(&path).map_err(broken)
    }
}

/// A partially downloaded blob, hashed as it arrives.
struct PartialBlob {
    file: File,
    hash: Context,
    len: u64,
}

impl PartialBlob {
    /// Opens the file, resuming from what an earlier attempt left.
    async fn open(path: &Path) -> io::Result<Self> {
        let path = path.to_owned();
        let opened = tokio::task::spawn_blocking(move || {
            let mut file = OpenOptions::new()
                .read(true)
                .append(true)
                .create(true)
                .open(path)?;
            let (mut hash, mut len) = (Context::new(&SHA256), 0);
            let mut buffer = vec![0; 1024 * 1024];
            loop {
                match file.read(&mut buffer)? {
                    0 => return Ok(Self { file, hash, len }),
                    n => {
                        hash.update(buffer.get(..n).unwrap_or_default());
                        len += n as u64;
                    }
                }
            }
        });
        opened.await.map_err(io::Error::other)?
    }

    fn add(&mut self, data: &[u8]) -> io::Result<()> {
        self.file.write_all(data)?;
        self.hash.update(data);
        self.len += data.len() as u64;
        Ok(())
    }

    fn restart(&mut self) -> io::Result<()> {
        self.file.set_len(0)?;
        self.hash = Context::new(&SHA256);
        self.len = 0;
        Ok(())
    }

    fn digest(&self) -> String {
        hex(self.hash.clone())
    }
}

pub(crate) fn hex(hash: Context) -> String {
    let hash = hash.finish();
    let digits: String = hash
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    format!("sha256:{digits}")
}

pub(crate) fn digest_of(text: &[u8]) -> String {
    let mut hash = Context::new(&SHA256);
    hash.update(text);
    hex(hash)
}

/// The chain id of each layer, which covers the layers below it. Identical stacks share a
/// directory.
fn chains(diffs: &[String]) -> Vec<String> {
    let mut chains: Vec<String> = Vec::with_capacity(diffs.len());
    for diff in diffs {
        let chain = match chains.last() {
            Some(below) => digest_of(format!("{below} {diff}").as_bytes()),
            None => diff.clone(),
        };
        chains.push(chain);
    }
    chains
}

fn local(name: &ImageReference, reason: &str) -> PullError {
    PullError::Local {
        image: name.to_string(),
        reason: reason.to_owned(),
    }
}

/// This machine's architecture and variant, as image indexes name them.
pub(crate) fn host_platform() -> (&'static str, &'static str) {
    match std::env::consts::ARCH {
        "x86_64" => ("amd64", ""),
        "aarch64" => ("arm64", "v8"),
        other => (other, ""),
    }
}

/// The digest of the index entry for this machine's platform.
fn choose(name: &ImageReference, index: &ImageIndex) -> Result<String, PullError> {
    let (architecture, variant) = host_platform();
    let mut available = Vec::new();
    for entry in index.manifests() {
        let Some(platform) = entry.platform() else {
            // Nested and single-entry indexes name no platform.
            return Ok(entry.digest().to_string());
        };
        let (os, arch) = (
            platform.os().to_string(),
            platform.architecture().to_string(),
        );
        let platform_variant = platform.variant().clone().unwrap_or_default();
        if os == "linux"
            && arch == architecture
            && (platform_variant.is_empty() || platform_variant == variant)
        {
            return Ok(entry.digest().to_string());
        }
        // Attestations are listed beside their images, with the OS `unknown`.
        if os != "unknown" {
            available.push(format!(
                "{os}/{arch}{}{platform_variant}",
                if platform_variant.is_empty() { "" } else { "/" }
            ));
        }
    }
    Err(PullError::Platform {
        image: name.to_string(),
        available: available.join(", "),
        host: format!("linux/{architecture}"),
    })
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{ImagePuller as Images, PinnedImage as Pulled, PullProgress as Progress};
