//! A cache of fetched files that tasks share: one download per file, bounded size, LRU eviction.
//!
//! The cache starts empty whenever the agent starts, as in Mesos. Its contents can be fetched
//! again, and there is no persisted index that could be wrong.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use allotment_images::integrity::file_checksum;
use tokio::sync::OnceCell;

/// The file's user and URI. Users do not share entries, because their read permissions differ.
pub(super) type FetchCacheKey = (Option<u32>, String);

#[derive(Debug)]
struct FetchCacheEntry {
    number: u64,
    /// The file's size, once it is complete. The first holder fetches the file, and all others wait
    /// on this cell.
    size: Arc<OnceCell<u64>>,
    /// The CRC-32 of the complete file.
    checksum: Arc<OnceLock<u32>>,
    n_holders: usize,
    /// The logical time of the last use.
    last_used: u64,
}

#[derive(Debug, Default)]
struct FetchCacheIndex {
    entries: BTreeMap<FetchCacheKey, FetchCacheEntry>,
    clock: u64,
}

impl FetchCacheIndex {
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Evicts entries until the rest fits, and returns their file numbers. Files in use are kept.
    fn evict(&mut self, size_max: u64) -> Vec<u64> {
        let size = |entry: &FetchCacheEntry| entry.size.get().copied().unwrap_or(0);
        let mut total: u64 = self.entries.values().map(size).sum();
        let mut evicted = Vec::new();
        // Incomplete files are evicted immediately.
        let incomplete: Vec<FetchCacheKey> = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.n_holders == 0 && entry.size.get().is_none())
            .map(|(key, _)| key.clone())
            .collect();
        for key in incomplete {
            evicted.extend(self.entries.remove(&key).map(|entry| entry.number));
        }
        while total > size_max {
            let oldest = self
                .entries
                .iter()
                .filter(|(_, entry)| entry.n_holders == 0)
                .min_by_key(|(_, entry)| entry.last_used)
                .map(|(key, _)| key.clone());
            let Some(entry) = oldest.and_then(|key| self.entries.remove(&key)) else {
                break;
            };
            total = total.saturating_sub(size(&entry));
            evicted.push(entry.number);
        }
        evicted
    }
}

/// The cache of one agent.
#[derive(Debug)]
pub(super) struct FetchCache {
    directory: PathBuf,
    size_max: u64,
    index: Mutex<FetchCacheIndex>,
}

/// A handle to a cached file, which is not evicted while the handle exists.
#[derive(Debug)]
pub(super) struct PinnedCacheFile {
    cache: Arc<FetchCache>,
    key: FetchCacheKey,
    number: u64,
    checksum: Arc<OnceLock<u32>>,
    pub(super) path: PathBuf,
    pub(super) size: Arc<OnceCell<u64>>,
}

impl FetchCache {
    /// An empty cache of at most `size_max` bytes, excluding the files in use.
    ///
    /// # Errors
    /// The directory could not be emptied or created.
    pub(super) fn new(directory: &Path, size_max: u64) -> io::Result<Self> {
        match fs::remove_dir_all(directory) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        fs::create_dir_all(directory)?;
        let owner_only = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        fs::set_permissions(directory, owner_only)?;
        Ok(Self {
            directory: directory.to_owned(),
            size_max,
            index: Mutex::default(),
        })
    }

    /// Deletes the files that are not in use. Blocks.
    pub(super) fn clear(&self) {
        let evicted = self.lock().evict(0);
        for number in evicted {
            let _ = fs::remove_file(self.directory.join(number.to_string()));
        }
    }

    /// The size of the complete files.
    pub(super) fn used_bytes(&self) -> u64 {
        let index = self.lock();
        let sizes = index.entries.values().filter_map(|entry| entry.size.get());
        sizes.sum()
    }

    /// Pins the entry for `key`, whether or not its file exists yet.
    pub(super) fn pin(self: &Arc<Self>, key: FetchCacheKey) -> PinnedCacheFile {
        let mut index = self.lock();
        let last_used = index.tick();
        let entry = index
            .entries
            .entry(key.clone())
            .or_insert_with(|| FetchCacheEntry {
                number: last_used,
                size: Arc::default(),
                checksum: Arc::default(),
                n_holders: 0,
                last_used,
            });
        entry.n_holders += 1;
        entry.last_used = last_used;
        PinnedCacheFile {
            path: self.directory.join(entry.number.to_string()),
            size: Arc::clone(&entry.size),
            number: entry.number,
            checksum: Arc::clone(&entry.checksum),
            cache: Arc::clone(self),
            key,
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, FetchCacheIndex> {
        // Nothing panics while the lock is held, and the index would be consistent even then.
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PinnedCacheFile {
    /// Compares the complete file with what it was at the first call. If it is damaged, its entry
    /// is dropped, so that the next pin fetches it again.
    pub(super) async fn is_intact(&self) -> bool {
        let path = self.path.clone();
        let read = tokio::task::spawn_blocking(move || file_checksum(&path)).await;
        let found = read.ok().and_then(Result::ok);
        if found.is_some_and(|found| found == *self.checksum.get_or_init(|| found)) {
            return true;
        }
        tracing::error!(path = %self.path.display(), "a cached file is damaged; fetching it again");
        let entries = &mut self.cache.lock().entries;
        if entries
            .get(&self.key)
            .is_some_and(|it| it.number == self.number)
        {
            entries.remove(&self.key);
            let _already_lost = fs::remove_file(&self.path);
        }
        false
    }
}

impl Drop for PinnedCacheFile {
    fn drop(&mut self) {
        let evicted = {
            let mut index = self.cache.lock();
            if let Some(entry) = index
                .entries
                .get_mut(&self.key)
                .filter(|it| it.number == self.number)
            {
                entry.n_holders = entry.n_holders.saturating_sub(1);
            }
            index.evict(self.cache.size_max)
        };
        for number in evicted {
            let _ = fs::remove_file(self.cache.directory.join(number.to_string()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(uri: &str) -> FetchCacheKey {
        (None, uri.to_owned())
    }

    fn fetch(cache: &Arc<FetchCache>, uri: &str, len: usize) -> PinnedCacheFile {
        let held = cache.pin(key(uri));
        if held.size.get().is_none() {
            fs::write(&held.path, vec![0; len]).unwrap();
            held.size.set(len as u64).unwrap();
        }
        held
    }

    fn files(directory: &Path) -> usize {
        fs::read_dir(directory).unwrap().count()
    }

    #[test]
    fn evicts_least_recently_used_and_keeps_files_in_use() {
        let directory = tempfile::tempdir().unwrap();
        let cache = Arc::new(FetchCache::new(directory.path(), 10).unwrap());
        drop(fetch(&cache, "a", 4));
        drop(fetch(&cache, "b", 4));
        // After this use, `b` is the least recently used.
        drop(fetch(&cache, "a", 4));
        let held = fetch(&cache, "c", 4);
        drop(fetch(&cache, "d", 1));
        assert!(cache.pin(key("b")).size.get().is_none());
        assert!(cache.pin(key("a")).size.get().is_some());
        let big = fetch(&cache, "big", 100);
        drop(big);
        assert!(cache.pin(key("c")).size.get().is_some());
        drop(held);
        assert!(files(directory.path()) <= 3);
    }

    #[tokio::test]
    async fn a_damaged_file_is_fetched_again() {
        let directory = tempfile::tempdir().unwrap();
        let cache = Arc::new(FetchCache::new(directory.path(), 10).unwrap());
        let first = fetch(&cache, "a", 4);
        assert!(first.is_intact().await && fetch(&cache, "a", 4).is_intact().await);
        fs::write(&first.path, [0, 1, 0, 0]).unwrap();
        assert!(!first.is_intact().await);
        let second = fetch(&cache, "a", 4);
        drop(first);
        assert!(second.is_intact().await);
        assert_eq!(
            (files(directory.path()), fs::read(&second.path).unwrap()),
            (1, vec![0; 4])
        );
    }

    #[test]
    fn an_incomplete_file_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let cache = Arc::new(FetchCache::new(directory.path(), 10).unwrap());
        let incomplete = cache.pin(key("a"));
        fs::write(&incomplete.path, "half").unwrap();
        drop(incomplete);
        assert_eq!(files(directory.path()), 0);
        // Each user has a separate file.
        let other = cache.pin((Some(7), "a".to_owned()));
        assert_ne!(other.path, cache.pin(key("a")).path);
    }
}
