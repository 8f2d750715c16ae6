//! The chunks of projects, and the checkouts that no task is using.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allotment_images::remove::remove_all;
use allotment_projects::checkout::Checkout;
use allotment_projects::digest::Digest;
use allotment_projects::manifest::Manifest;
use allotment_projects::packs::{Durability, PackStore};
use tokio::time::Instant;

/// The manifests that stay in memory for each owner.
const MANIFESTS_MAX: usize = 8;
/// A checkout is read again before its next task if it was idle for longer. The jobs of an array
/// follow each other sooner, and reading it would be most of what a project costs them.
const LISTING_AGE_MAX: Duration = Duration::from_secs(1);
/// Checkouts that are in constant use are read again for at most this part of the time, in total.
const CHECK_SHARE: u32 = 40;
/// An estimate of the disk that a file takes beyond its data.
const FILE_OVERHEAD: u64 = 4096;
/// Each owner and checkout counts as at least this, which bounds their number.
const ENTRY_LEN_MIN: u64 = 1 << 20;

/// The uid and gid of a task's files, and the secret of its project's owner.
pub(super) type CacheKey = (Option<(u32, u32)>, String);

/// The chunks of one owner's projects.
#[derive(Debug)]
pub(super) struct OwnerCache {
    directory: PathBuf,
    pub(super) packs: PackStore,
    /// The bytes in `packs`.
    pub(super) len: AtomicU64,
    /// Held during a download, so that the jobs of an array share one.
    pub(super) downloading: tokio::sync::Mutex<()>,
    /// The latest manifests whose chunks are all here.
    manifests: Mutex<VecDeque<Arc<Manifest>>>,
}

impl OwnerCache {
    fn manifests(&self) -> MutexGuard<'_, VecDeque<Arc<Manifest>>> {
        self.manifests
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn manifest(&self, id: Digest) -> Option<Arc<Manifest>> {
        self.manifests().iter().find(|it| it.id() == id).cloned()
    }

    pub(super) fn add_manifest(&self, manifest: Arc<Manifest>) {
        let mut manifests = self.manifests();
        manifests.push_front(manifest);
        manifests.truncate(MANIFESTS_MAX);
    }

    /// Makes the next task check its chunks again.
    pub(super) fn forget_manifests(&self) {
        self.manifests().clear();
    }

    pub(super) fn create_directory(&self) -> io::Result<()> {
        (DirBuilder::new().recursive(true).mode(0o700)).create(&self.directory)
    }
}

#[derive(Debug)]
struct IdleCheckout {
    key: CacheKey,
    checkout: Checkout,
    len: u64,
    since: Instant,
}

#[derive(Debug, Default)]
struct CacheIndex {
    /// A logical time. Its values also name the directories.
    clock: u64,
    /// Each has the time of its last use.
    owners: BTreeMap<CacheKey, (u64, Arc<OwnerCache>)>,
    idle: BTreeMap<u64, IdleCheckout>,
    /// Until then, only a checkout that was idle for long is read again.
    next_check: Option<Instant>,
}

/// An estimate of the time that it takes to read and hash a checkout.
fn check_time(manifest: &Manifest) -> Duration {
    Duration::from_micros(100 + 20 * manifest.n_files() as u64 + manifest.total_len() / 500)
}

impl CacheIndex {
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Evicts the least recently used entry if the cache is too large, and returns its directory.
    fn evict(&mut self, root: &Path, size_max: u64) -> Option<PathBuf> {
        let packed = (self.owners.values()).map(|(_, it)| it.len.load(Ordering::Relaxed));
        if packed
            .chain(self.idle.values().map(|it| it.len))
            .sum::<u64>()
            <= size_max
        {
            return None;
        }
        // A checkout goes before its owner's chunks, from which it can be made again.
        let oldest_idle = self.idle.keys().next().copied().unwrap_or(u64::MAX);
        let unused = self
            .owners
            .iter()
            .filter(|(_, (used, it))| *used < oldest_idle && Arc::strong_count(it) == 1);
        match unused
            .min_by_key(|(_, (used, _))| *used)
            .map(|(key, _)| key.clone())
        {
            Some(key) => Some(self.owners.remove(&key)?.1.directory.clone()),
            None => Some(root.join(self.idle.pop_first()?.0.to_string())),
        }
    }
}

#[derive(Debug)]
pub(super) struct ProjectCache {
    root: PathBuf,
    size_max: u64,
    index: Mutex<CacheIndex>,
}

impl ProjectCache {
    /// Deletes what an earlier process has left, because nothing here is synced.
    pub(super) fn new(root: PathBuf, size_max: u64) -> io::Result<Self> {
        remove_all(&root)?;
        let index = Mutex::default();
        Ok(Self {
            root,
            size_max,
            index,
        })
    }

    fn index(&self) -> MutexGuard<'_, CacheIndex> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// An owner's chunks, which are not evicted while the caller has them.
    pub(super) fn owner(&self, key: &CacheKey) -> io::Result<Arc<OwnerCache>> {
        let mut index = self.index();
        let now = index.tick();
        if let Some((used, owner)) = index.owners.get_mut(key) {
            *used = now;
            return Ok(Arc::clone(owner));
        }
        let directory = self.root.join(now.to_string());
        let owner = Arc::new(OwnerCache {
            packs: PackStore::open(directory.clone(), Durability::Cached)?,
            directory,
            len: ENTRY_LEN_MIN.into(),
            downloading: tokio::sync::Mutex::default(),
            manifests: Mutex::default(),
        });
        index.owners.insert(key.clone(), (now, Arc::clone(&owner)));
        Ok(owner)
    }

    /// Moves the idle checkout that is closest to `manifest` to `path`, and says whether its contents
    /// must be checked. Blocks.
    pub(super) fn take(
        &self,
        key: &CacheKey,
        manifest: &Manifest,
        path: &Path,
    ) -> Option<(Checkout, bool)> {
        let (number, idle) = {
            let mut index = self.index();
            let own = index.idle.iter().rev().filter(|(_, it)| it.key == *key);
            // The versions of one project have manifests of nearly the same length. Another
            // project's checkout would have to be emptied, and be missed by its own next task.
            let len = manifest.encoded().len();
            let (_, distance, number) = own
                .map(|(number, it)| {
                    let other = it.checkout.manifest();
                    (
                        other.id() != manifest.id(),
                        other.encoded().len().abs_diff(len),
                        *number,
                    )
                })
                .min_by_key(|(differs, distance, _)| (*differs, *distance))?;
            (distance <= len / 2).then(|| index.idle.remove_entry(&number))??
        };
        let (now, mut index) = (Instant::now(), self.index());
        let needs_check =
            now - idle.since > LISTING_AGE_MAX || index.next_check.is_none_or(|it| it <= now);
        if needs_check {
            index.next_check = Some(now + check_time(manifest) * CHECK_SHARE);
        }
        drop(index);
        let source = self.root.join(number.to_string());
        let moved = fs::rename(&source, path).inspect_err(|_| drop(remove_all(&source)));
        moved.ok().map(|()| (idle.checkout, needs_check))
    }

    /// Moves the checkout at `path` into the cache. Blocks.
    pub(super) fn put(&self, key: CacheKey, checkout: Checkout, path: &Path) -> io::Result<()> {
        let (number, manifest) = (self.index().tick(), checkout.manifest());
        fs::rename(path, self.root.join(number.to_string()))?;
        let len =
            ENTRY_LEN_MIN.max(manifest.total_len() + manifest.n_files() as u64 * FILE_OVERHEAD);
        let mut index = self.index();
        let now = index.tick();
        if let Some((used, _)) = index.owners.get_mut(&key) {
            *used = now;
        }
        index.idle.insert(
            number,
            IdleCheckout {
                key,
                checkout,
                len,
                since: Instant::now(),
            },
        );
        Ok(())
    }

    /// Deletes entries until the rest fits. Blocks.
    pub(super) fn trim(&self) {
        self.trim_to(self.size_max);
    }

    pub(super) fn trim_to(&self, size_max: u64) {
        for directory in std::iter::from_fn(|| self.index().evict(&self.root, size_max)) {
            if let Err(error) = remove_all(&directory) {
                tracing::warn!(%error, path = %directory.display(), "cannot evict a project");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkouts_are_private_to_their_owner_and_the_cache_stays_within_its_size() {
        let work = tempfile::tempdir().unwrap();
        let (root, path) = (work.path().join("cache"), work.path().join("project"));
        let cache = ProjectCache::new(root.clone(), 5 * ENTRY_LEN_MIN).unwrap();
        let manifest = Arc::new(Manifest::decode(Vec::new()).unwrap());
        let key = |n: u32| (Some((n % 2, 0)), (n / 2).to_string());
        let pinned = cache.owner(&key(100)).unwrap();
        pinned.create_directory().unwrap();
        for n in 0..20 {
            cache.owner(&key(n)).unwrap().create_directory().unwrap();
            assert!(cache.take(&key(n), &manifest, &path).is_none());
            fs::create_dir(&path).unwrap();
            (cache.put(key(n), Checkout::new(Arc::clone(&manifest)), &path)).unwrap();
            cache.trim();
            assert!(fs::read_dir(&root).unwrap().count() <= 5);
        }
        assert!(cache.take(&key(0), &manifest, &path).is_none());
        assert!(cache.take(&key(19), &manifest, &path).is_some());
        assert!(path.is_dir() && pinned.directory.is_dir());
    }
}
