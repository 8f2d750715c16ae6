//! The local image store: layers, each unpacked once, and the images made of them.
//!
//! ```text
//! layers/7            an unpacked layer
//! layers/7.json       its record; a layer without one is incomplete
//! layers/7.unsynced   the layer may not be on disk yet; holds the id of the boot that wrote it
//! layers/places       the lowest layer of every image, with mount points for the agent's files
//! images/ab12…        an image's record
//! parts/ab12…         a partially downloaded blob
//! ```
//!
//! Layer names are short because the kernel truncates long lists of them. A record is written only
//! after everything that it describes, and its modification time is the image's last use. After a
//! kill at any point, the next start can therefore distinguish complete images from garbage.

mod layer_checks;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use allotment_files::internal::{FileMode, replace};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::layer_checks::{DAMAGED, LayerIntegrity};
use crate::clock;
use crate::integrity::LayerCheck;
use crate::mount_points::{MOUNT_POINTS_LAYER, create_mount_points};
use crate::process::ImageProcess;
use crate::remove::remove_all;

/// The extension of the file that marks a layer as possibly not synced to disk.
const UNSYNCED: &str = "unsynced";

/// The field of a record with the CRC-32 of the others. Earlier versions ignore and drop it.
const RECORD_CHECKSUM: &str = "record_checksum";

/// Larger text files, such as a huge `/etc/passwd`, are treated as empty.
const TEXT_LEN_MAX: u64 = 4 << 20;

/// Some registries issue new credentials every few hours.
const CREDENTIALS_MAX: usize = 64;

/// A complete image in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredImage {
    /// The digest of its configuration, which identifies the image.
    pub id: String,
    /// The manifest digest by which registries serve it.
    pub digest: String,
    /// The names under which it was requested, oldest first.
    pub names: Vec<String>,
    /// The names of its layers, the topmost first.
    pub layers: Vec<String>,
    /// The image's process configuration.
    pub process: ImageProcess,
    /// The size of its layers in bytes, including shared ones.
    pub bytes: u64,
    /// Fingerprints of the credentials with which a registry served it, oldest first. Only their
    /// holders get it from the cache.
    #[serde(default)]
    pub pulled_with: Vec<String>,
}

/// The layers that a container mounts as its root file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageRootLayers {
    /// The directory that contains the layers.
    pub layers_dir: PathBuf,
    /// The layers' names, topmost first, followed by the layer of mount points.
    pub layers: Vec<String>,
}

impl ImageRootLayers {
    /// Reads a text file of the image by its path without the leading slash. Empty if the file does
    /// not exist. Blocks.
    pub fn text(&self, path: &str) -> String {
        for layer in &self.layers {
            let file = self.layers_dir.join(layer).join(path);
            match fs::symlink_metadata(&file) {
                Ok(found) if found.is_file() && found.len() <= TEXT_LEN_MAX => {
                    return fs::read_to_string(file).unwrap_or_default();
                }
                // Deleted by this layer, or not a readable regular file.
                Ok(_) => return String::new(),
                Err(_) => {}
            }
        }
        String::new()
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Layer {
    chain: String,
    bytes: u64,
    /// The checksum of its tree. A layer of an earlier version gets one at its first use.
    #[serde(default)]
    checksum: Option<u32>,
}

#[derive(Debug, Default)]
struct ImageStoreIndex {
    images: BTreeMap<String, (StoredImage, SystemTime)>,
    /// The name and size of each layer, by chain id.
    layers: BTreeMap<String, (String, u64)>,
    /// By layer name. Damaged layers have no entry.
    integrity: BTreeMap<String, Arc<Mutex<LayerIntegrity>>>,
    /// The number of pins of each image, by id.
    pins: BTreeMap<String, usize>,
    next: u64,
    /// The number of pulls in progress. Each may need any existing layer.
    pulls: usize,
    /// An image was deleted during a pull, so some layers may be unused.
    has_unneeded: bool,
}

impl ImageStoreIndex {
    /// The size of the layers that belong to an image.
    fn needed_bytes(&self) -> u64 {
        let images = self.images.values();
        let needed: BTreeSet<&String> = images.flat_map(|(image, _)| &image.layers).collect();
        let layers = self.layers.values();
        let layers = layers.filter(|(name, _)| needed.contains(name));
        layers.map(|(_, bytes)| bytes).sum()
    }
}

/// The images of one agent.
#[derive(Debug)]
pub struct ImageStore {
    directory: PathBuf,
    index: Mutex<ImageStoreIndex>,
}

/// Keeps an image from being deleted while this value exists.
#[derive(Debug)]
pub struct ImagePin {
    store: Arc<ImageStore>,
    id: String,
}

/// Marks a pull in progress. No layer is deleted while this value exists.
#[derive(Debug)]
pub(crate) struct PullGuard<'a>(&'a ImageStore);

impl Drop for PullGuard<'_> {
    fn drop(&mut self) {
        let mut index = self.0.index();
        index.pulls -= 1;
        // The layers of a failed pull are kept for the next attempt.
        if index.has_unneeded {
            let _ = self.0.delete_unneeded(&mut index);
        }
    }
}

impl Drop for ImagePin {
    fn drop(&mut self) {
        let mut index = self.store.index();
        if let Some(n) = index.pins.get_mut(&self.id) {
            *n -= 1;
            if *n == 0 {
                index.pins.remove(&self.id);
            }
        }
    }
}

impl ImageStore {
    /// Opens or creates the store's directory, and deletes incomplete entries. Blocks.
    ///
    /// # Errors
    /// An I/O error.
    pub fn open(directory: &Path) -> io::Result<Self> {
        for part in ["layers", "images", "parts", "trash"] {
            fs::create_dir_all(directory.join(part))?;
        }
        let mut index = ImageStoreIndex::default();
        let boot = boot_id();
        for (path, layer) in records::<Layer>(&directory.join("layers"))? {
            // Power may have failed before the layer was synced.
            let during = fs::read_to_string(path.with_extension(UNSYNCED));
            let is_doubtful = during.is_ok_and(|during| during != boot);
            if is_doubtful || !path.with_extension("").is_dir() {
                continue;
            }
            let name = path
                .file_stem()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            index.next = index
                .next
                .max(u64::from_str_radix(&name, 36).unwrap_or(0) + 1);
            if !layer.chain.starts_with(DAMAGED) {
                let integrity = LayerIntegrity {
                    expected: layer.checksum,
                    last_check: None,
                };
                (index.integrity).insert(name.clone(), Arc::new(Mutex::new(integrity)));
            }
            index.layers.insert(layer.chain, (name, layer.bytes));
        }
        let known: BTreeSet<String> = index
            .layers
            .values()
            .map(|(name, _)| name.clone())
            .collect();
        for (path, image) in records::<StoredImage>(&directory.join("images"))? {
            if image.layers.iter().all(|layer| known.contains(layer)) {
                let used = fs::metadata(&path)?.modified()?;
                index.images.insert(image.id.clone(), (image, used));
            } else {
                fs::remove_file(path)?;
            }
        }
        let store = Self {
            directory: directory.to_owned(),
            index: Mutex::new(index),
        };
        for entry in fs::read_dir(directory.join("layers"))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_known = known.contains(name.split('.').next().unwrap_or_default());
            if !is_known && name != MOUNT_POINTS_LAYER {
                store.move_to_trash(&entry.path())?;
            }
        }
        store.empty_trash();
        Ok(store)
    }

    fn index(&self) -> MutexGuard<'_, ImageStoreIndex> {
        // Each change leaves the index consistent, so poisoning can be ignored.
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The directory that contains the layers.
    pub fn layers_dir(&self) -> PathBuf {
        self.directory.join("layers")
    }

    /// A root without an image's layers, for a directory that is an image. Blocks.
    ///
    /// # Errors
    /// The store cannot be written.
    pub fn bare_root(&self) -> io::Result<ImageRootLayers> {
        create_mount_points(&self.layers_dir().join(MOUNT_POINTS_LAYER))?;
        Ok(ImageRootLayers {
            layers_dir: self.layers_dir(),
            layers: vec![MOUNT_POINTS_LAYER.to_owned()],
        })
    }

    /// The path of a blob while it is being downloaded.
    pub(crate) fn part(&self, digest: &str) -> PathBuf {
        self.directory.join("parts").join(digest.replace(':', "-"))
    }

    /// All images, most recently used first.
    pub fn list(&self) -> Vec<(StoredImage, SystemTime)> {
        let mut images: Vec<_> = self.index().images.values().cloned().collect();
        images.sort_by_key(|(_, used)| std::cmp::Reverse(*used));
        images
    }

    /// The image with this name, digest or id.
    pub fn find(&self, name: &str) -> Option<StoredImage> {
        let index = self.index();
        let is_it = |image: &StoredImage| {
            image.id == name
                || image.digest == name
                || image.names.iter().any(|known| known == name)
        };
        let found = index.images.values().filter(|(image, _)| is_it(image));
        found
            .max_by_key(|(_, used)| *used)
            .map(|(image, _)| image.clone())
    }

    /// Keeps an image from being deleted, and updates its time of last use.
    pub fn pin(self: &Arc<Self>, id: &str) -> Option<(ImageRootLayers, ImagePin)> {
        let mut index = self.index();
        let (image, used) = index.images.get_mut(id)?;
        *used = clock::date();
        let mut layers = image.layers.clone();
        layers.push(MOUNT_POINTS_LAYER.to_owned());
        *index.pins.entry(id.to_owned()).or_default() += 1;
        drop(index);
        // The time matters only to the next start, so a failure to write it is ignored.
        let _ = File::open(self.record_of(id)).and_then(|file| file.set_modified(clock::date()));
        let root = ImageRootLayers {
            layers_dir: self.layers_dir(),
            layers,
        };
        let pin = ImagePin {
            store: Arc::clone(self),
            id: id.to_owned(),
        };
        Some((root, pin))
    }

    /// Keeps the image with this id from being deleted, even if it is stored only later.
    pub(crate) fn hold(self: &Arc<Self>, id: &str) -> ImagePin {
        *self.index().pins.entry(id.to_owned()).or_default() += 1;
        ImagePin {
            store: Arc::clone(self),
            id: id.to_owned(),
        }
    }

    fn record_of(&self, id: &str) -> PathBuf {
        let name = id.replace(':', "-");
        self.directory.join("images").join(format!("{name}.json"))
    }

    /// The layer with this chain id.
    pub(crate) fn layer(&self, chain: &str) -> Option<(String, u64)> {
        self.index().layers.get(chain).cloned()
    }

    /// Keeps all layers while an image is being pulled.
    pub(crate) fn pulling(&self) -> PullGuard<'_> {
        self.index().pulls += 1;
        PullGuard(self)
    }

    /// Creates the directories for a new layer.
    pub(crate) fn begin_layer(&self) -> io::Result<String> {
        create_mount_points(&self.layers_dir().join(MOUNT_POINTS_LAYER))?;
        let mut index = self.index();
        let name = base36(index.next);
        index.next += 1;
        drop(index);
        for end in ["", ".work", ".all"] {
            fs::create_dir(self.layers_dir().join(format!("{name}{end}")))?;
        }
        Ok(name)
    }

    /// Commits a complete layer. Blocks.
    pub(crate) fn commit_layer(&self, name: &str, chain: &str, bytes: u64) -> io::Result<()> {
        for end in [".work", ".all"] {
            remove_all(&self.layers_dir().join(format!("{name}{end}")))?;
        }
        let check = LayerCheck::read(&self.layers_dir().join(name));
        let integrity = LayerIntegrity {
            expected: Some(check.sums.contents),
            last_check: Some(check),
        };
        let layer = Layer {
            chain: chain.to_owned(),
            bytes,
            checksum: integrity.expected,
        };
        let record = self.layers_dir().join(format!("{name}.json"));
        fs::write(record.with_extension(UNSYNCED), boot_id())?;
        write_record(&record, &layer)?;
        sync_later(self.layers_dir(), record.with_extension(UNSYNCED))?;
        let mut index = self.index();
        index
            .layers
            .insert(chain.to_owned(), (name.to_owned(), bytes));
        (index.integrity).insert(name.to_owned(), Arc::new(Mutex::new(integrity)));
        Ok(())
    }

    /// Discards an incomplete layer.
    pub(crate) fn drop_layer(&self, name: &str) {
        for end in ["", ".work", ".all"] {
            let _ = self.move_to_trash(&self.layers_dir().join(format!("{name}{end}")));
        }
        self.empty_trash();
    }

    /// Commits a complete image. From now on, `name` refers to this image only.
    pub(crate) fn commit_image(
        &self,
        mut image: StoredImage,
        name: &str,
    ) -> io::Result<StoredImage> {
        let mut index = self.index();
        if let Some((known, _)) = index.images.get(&image.id) {
            image.names.clone_from(&known.names);
            let earlier = known
                .pulled_with
                .iter()
                .filter(|known| !image.pulled_with.contains(known));
            let mut all: Vec<String> = earlier.chain(&image.pulled_with).cloned().collect();
            all.drain(..all.len().saturating_sub(CREDENTIALS_MAX));
            image.pulled_with = all;
        }
        image.names.retain(|known| known != name);
        image.names.push(name.to_owned());
        write_record(&self.record_of(&image.id), &image)?;
        let others = index.images.values_mut().map(|(other, _)| other);
        let renamed =
            others.filter(|other| other.id != image.id && other.names.iter().any(|n| n == name));
        for other in renamed {
            other.names.retain(|known| known != name);
            write_record(&self.record_of(&other.id), other)?;
        }
        index
            .images
            .insert(image.id.clone(), (image.clone(), clock::date()));
        Ok(image)
    }

    /// Deletes unpinned images, least recently used first, until the rest takes at most `bytes`.
    /// Returns the deleted images. Blocks.
    pub fn sweep(&self, bytes: u64) -> Vec<StoredImage> {
        let mut gone = Vec::new();
        let mut index = self.index();
        // Layers outlive their images while a pull runs, so only those that images need count.
        while index.needed_bytes() > bytes {
            let images = index.images.values();
            let free = images.filter(|(image, _)| !index.pins.contains_key(&image.id));
            let Some((image, _)) = free.min_by_key(|(_, used)| *used).cloned() else {
                break;
            };
            if let Err(error) = fs::remove_file(self.record_of(&image.id)) {
                tracing::warn!(image = ?image.names, %error, "cannot delete an unused image");
                break;
            }
            index.images.remove(&image.id);
            gone.push(image);
        }
        if let Err(error) = self.delete_unneeded(&mut index) {
            tracing::warn!(%error, "cannot delete unused layers");
        }
        drop(index);
        self.empty_trash();
        gone
    }

    /// The size of all layers in bytes.
    pub fn used_bytes(&self) -> u64 {
        self.index().layers.values().map(|(_, bytes)| bytes).sum()
    }

    /// Deletes an image and the layers that no other image uses. Blocks.
    ///
    /// # Errors
    /// The image is in use, or an I/O error.
    pub fn remove(&self, id: &str) -> io::Result<()> {
        let mut index = self.index();
        if index.pins.contains_key(id) {
            return Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "it is in use by tasks",
            ));
        }
        // Delete the record first. Its layers are garbage from then on.
        fs::remove_file(self.record_of(id))?;
        index.images.remove(id);
        self.delete_unneeded(&mut index)?;
        drop(index);
        self.empty_trash();
        Ok(())
    }

    /// Moves unused layers to the trash, unless a pull in progress may need them.
    fn delete_unneeded(&self, index: &mut ImageStoreIndex) -> io::Result<()> {
        index.has_unneeded = index.pulls > 0;
        if index.has_unneeded {
            return Ok(());
        }
        let images = index.images.values().flat_map(|(image, _)| &image.layers);
        let needed: BTreeSet<String> = images.cloned().collect();
        let unneeded: Vec<(String, String)> = index
            .layers
            .iter()
            .filter(|(_, (name, _))| !needed.contains(name))
            // Containers that started before a repair still have the damaged layer mounted.
            .filter(|(chain, _)| !chain.starts_with(DAMAGED) || index.pins.is_empty())
            .map(|(chain, (name, _))| (chain.clone(), name.clone()))
            .collect();
        for (chain, name) in &unneeded {
            index.layers.remove(chain);
            index.integrity.remove(name);
            let record = self.layers_dir().join(format!("{name}.json"));
            let _ = fs::remove_file(record.with_extension(UNSYNCED));
            fs::remove_file(record)?;
            self.move_to_trash(&self.layers_dir().join(name))?;
        }
        Ok(())
    }

    /// Moves a path to the trash, which is emptied later.
    fn move_to_trash(&self, path: &Path) -> io::Result<()> {
        let name = path.file_name().unwrap_or_default();
        let trash = self.directory.join("trash");
        for n in 0_u32.. {
            let to = trash.join(format!("{}.{n}", name.to_string_lossy()));
            if !to.exists() {
                return fs::rename(path, to);
            }
        }
        Ok(())
    }

    fn empty_trash(&self) {
        let entries = fs::read_dir(self.directory.join("trash"));
        for entry in entries.into_iter().flatten().flatten() {
            let path = entry.path();
            let removed = if path.is_dir() {
                remove_all(&path)
            } else {
                fs::remove_file(&path)
            };
            if let Err(error) = removed {
                tracing::warn!(path = %path.display(), %error, "cannot delete an unused layer");
            }
        }
    }
}

/// `None` if it is invalid, or has a wrong checksum.
fn parse_record<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let mut fields: BTreeMap<String, serde_json::Value> = serde_json::from_slice(bytes).ok()?;
    let stored = fields.remove(RECORD_CHECKSUM);
    let text = serde_json::to_vec(&fields).ok()?;
    let is_intact = stored.is_none_or(|it| it == crc32fast::hash(&text));
    serde_json::from_slice(&text).ok().filter(|_| is_intact)
}

/// The kernel's boot id.
fn boot_id() -> String {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.unwrap_or_default().trim().to_owned()
}

/// Syncs in the background, because the disk may be busy with other work for seconds.
fn sync_later(layers: PathBuf, mark: PathBuf) -> io::Result<()> {
    let sync = move || {
        let synced = File::open(layers).and_then(|directory| Ok(nix::unistd::syncfs(directory)?));
        if synced.is_ok() {
            // The mark is already gone if the layer was deleted.
            let _ = fs::remove_file(mark);
        }
    };
    let thread = std::thread::Builder::new().name("image-sync".to_owned());
    thread.spawn(sync).map(drop)
}

fn base36(mut number: u64) -> String {
    let mut digits = Vec::new();
    loop {
        let digit = u32::try_from(number % 36).unwrap_or(0);
        digits.extend(char::from_digit(digit, 36));
        number /= 36;
        if number == 0 {
            return digits.iter().rev().collect();
        }
    }
}

/// All valid records in a directory. Invalid ones are ignored.
fn records<T: DeserializeOwned>(directory: &Path) -> io::Result<Vec<(PathBuf, T)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.extension().is_some_and(|end| end == "json")
            && let Some(record) = parse_record(&fs::read(&path)?)
        {
            found.push((path, record));
        }
    }
    Ok(found)
}

/// Writes a record atomically.
fn write_record(path: &Path, record: &impl Serialize) -> io::Result<()> {
    let mut fields: BTreeMap<String, serde_json::Value> =
        serde_json::from_value(serde_json::to_value(record)?)?;
    let checksum = crc32fast::hash(&serde_json::to_vec(&fields)?);
    fields.insert(RECORD_CHECKSUM.to_owned(), checksum.into());
    replace(path, &serde_json::to_vec(&fields)?, FileMode::Umask)
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    ImagePin as Pin, ImageRootLayers as Root, ImageStore as Store, StoredImage as Image,
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_layer_is_replaced_and_a_damaged_record_is_dropped() {
        let directory = tempfile::tempdir().unwrap();
        let open = || Arc::new(ImageStore::open(directory.path()).unwrap());
        let store = open();
        let first = image(&store, "a", &["base", "top"]);
        let (damaged, _) = store.layer("base").unwrap();
        fs::write(store.layers_dir().join(&damaged).join("file"), "bAse").unwrap();

        let store = open();
        let running = store.pin("a");
        assert!(store.is_check_due(&first) && !store.check(&first));
        assert!(!open().is_intact(&first));
        let second = image(&store, "a", &["base", "top"]);
        assert!(store.check(&second) && !second.layers.contains(&damaged));
        store.sweep(u64::MAX);
        assert!(store.layers_dir().join(&damaged).exists());
        drop(running);
        store.sweep(u64::MAX);
        assert!(!store.layers_dir().join(&damaged).exists());

        let record = fs::read_to_string(store.record_of("a")).unwrap();
        fs::write(store.record_of("a"), record.replace("name-a", "name-b")).unwrap();
        assert_eq!(open().find("a"), None);
    }

    fn image(store: &ImageStore, id: &str, chains: &[&str]) -> StoredImage {
        let layers = chains.iter().map(|chain| {
            if let Some((name, _)) = store.layer(chain) {
                return name;
            }
            let name = store.begin_layer().unwrap();
            fs::write(store.layers_dir().join(&name).join("file"), chain).unwrap();
            store.commit_layer(&name, chain, 10).unwrap();
            name
        });
        let image = StoredImage {
            id: id.to_owned(),
            digest: format!("digest-{id}"),
            names: Vec::new(),
            layers: layers.collect(),
            process: ImageProcess::default(),
            bytes: 10,
            pulled_with: Vec::new(),
        };
        store.commit_image(image, &format!("name-{id}")).unwrap()
    }

    #[test]
    fn layers_are_shared_and_deleted_with_their_last_image() {
        let directory = tempfile::tempdir().unwrap();
        let store = Arc::new(ImageStore::open(directory.path()).unwrap());
        let first = image(&store, "a", &["1", "2"]);
        let second = image(&store, "b", &["1", "3"]);
        assert_eq!(first.layers[0], second.layers[0]);
        assert_eq!(store.used_bytes(), 30);
        let (_, pin) = store.pin("a").unwrap();
        assert!(
            store
                .remove("a")
                .unwrap_err()
                .to_string()
                .contains("in use by tasks")
        );
        // Only `b` can be deleted, although it is the newer of the two.
        assert_eq!(store.sweep(0), [second]);
        assert_eq!(store.used_bytes(), 20);
        drop(pin);
        store.remove("a").unwrap();
        assert_eq!(store.used_bytes(), 0);
        assert!(!store.layers_dir().join(&first.layers[0]).exists());
    }

    #[test]
    fn opening_keeps_complete_images_and_deletes_the_rest() {
        let directory = tempfile::tempdir().unwrap();
        let store = ImageStore::open(directory.path()).unwrap();
        let whole = image(&store, "a", &["1"]);
        let half = store.begin_layer().unwrap();
        drop(store);
        let store = ImageStore::open(directory.path()).unwrap();
        assert_eq!(store.find("name-a"), Some(whole));
        assert!(!store.layers_dir().join(&half).exists());
        // An image record without its layer is discarded.
        let lost = store.layer("1").unwrap().0;
        fs::remove_file(store.layers_dir().join(format!("{lost}.json"))).unwrap();
        let store = ImageStore::open(directory.path()).unwrap();
        assert_eq!((store.find("name-a"), store.used_bytes()), (None, 0));
    }

    #[test]
    fn an_unsynced_layer_is_pulled_again_after_a_reboot() {
        let directory = tempfile::tempdir().unwrap();
        let store = ImageStore::open(directory.path()).unwrap();
        let layer = image(&store, "a", &["1"]).layers.remove(0);
        let mark = store.layers_dir().join(format!("{layer}.unsynced"));
        while mark.exists() {
            std::thread::yield_now();
        }
        fs::write(mark, "an earlier run").unwrap();
        let store = ImageStore::open(directory.path()).unwrap();
        assert_eq!((store.find("name-a"), store.used_bytes()), (None, 0));
        assert!(!store.layers_dir().join(layer).exists());
    }

    #[test]
    fn no_layer_is_deleted_during_a_pull() {
        let directory = tempfile::tempdir().unwrap();
        let store = ImageStore::open(directory.path()).unwrap();
        image(&store, "a", &["1"]);
        let pulling = store.pulling();
        store.remove("a").unwrap();
        assert!(store.layer("1").is_some());
        drop(pulling);
        assert_eq!(store.layer("1"), None);
    }

    #[test]
    fn a_sweep_during_a_pull_deletes_no_more_images_than_necessary() {
        let directory = tempfile::tempdir().unwrap();
        let store = ImageStore::open(directory.path()).unwrap();
        let oldest = image(&store, "a", &["1"]);
        image(&store, "b", &["2"]);
        let pulling = store.pulling();
        assert_eq!(store.sweep(10), [oldest]);
        drop(pulling);
        assert_eq!(store.used_bytes(), 10);
    }

    #[test]
    fn a_name_means_one_image() {
        let directory = tempfile::tempdir().unwrap();
        let store = ImageStore::open(directory.path()).unwrap();
        let old = image(&store, "a", &["1"]);
        let new = image(&store, "b", &["2"]);
        store.commit_image(new, "name-a").unwrap();
        assert_eq!(store.find("name-a").unwrap().id, "b");
        assert_eq!(store.find(&old.digest).unwrap().names, Vec::<String>::new());
    }
}
