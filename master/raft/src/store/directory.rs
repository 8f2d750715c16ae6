//! The file operations of a store, behind a trait so that a simulator can lose and tear writes.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allotment_files::internal::{FileMode, replace};

/// A directory of files. Creating a file is durable. Appended bytes are durable only after a sync.
pub trait StoreDirectory: std::fmt::Debug + Send {
    /// Lists the file names.
    ///
    /// # Errors
    /// Any I/O error.
    fn list(&mut self) -> io::Result<Vec<String>>;
    /// Reads a whole file.
    ///
    /// # Errors
    /// Any I/O error.
    fn read(&mut self, name: &str) -> io::Result<Vec<u8>>;
    /// Creates a file atomically and durably: after a crash it is either complete or absent.
    ///
    /// # Errors
    /// Any I/O error.
    fn create(&mut self, name: &str, bytes: &[u8]) -> io::Result<()>;
    /// Appends to a file.
    ///
    /// # Errors
    /// Any I/O error.
    fn append(&mut self, name: &str, bytes: &[u8]) -> io::Result<()>;
    /// Makes the appended bytes durable.
    ///
    /// # Errors
    /// Any I/O error.
    fn sync(&mut self, name: &str) -> io::Result<()>;
    /// Truncates a file to `len` bytes, durably.
    ///
    /// # Errors
    /// Any I/O error.
    fn truncate(&mut self, name: &str, len: usize) -> io::Result<()>;
    /// Removes a file. It may reappear after a crash.
    ///
    /// # Errors
    /// Any I/O error.
    fn remove(&mut self, name: &str) -> io::Result<()>;
}

/// A directory on a disk.
#[derive(Debug)]
pub struct DiskDirectory {
    path: PathBuf,
    open: Option<(String, File)>,
}

impl DiskDirectory {
    /// Opens the directory, and creates it if necessary.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn open(path: &Path) -> io::Result<Self> {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)?;
        Ok(Self {
            path: path.to_owned(),
            open: None,
        })
    }

    fn file(&mut self, name: &str) -> io::Result<&mut File> {
        let file = match self.open.take() {
            Some((open, file)) if open == name => file,
            _ => OpenOptions::new().append(true).open(self.path.join(name))?,
        };
        Ok(&mut self.open.insert((name.to_owned(), file)).1)
    }
}

impl StoreDirectory for DiskDirectory {
    fn list(&mut self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.path)? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn read(&mut self, name: &str) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        File::open(self.path.join(name))?.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn create(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        // Otherwise appends would go to the file that this one replaces.
        self.open.take_if(|(open, _)| open == name);
        replace(&self.path.join(name), bytes, FileMode::Private)
    }

    fn append(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.file(name)?.write_all(bytes)
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        self.file(name)?.sync_data()
    }

    fn truncate(&mut self, name: &str, len: usize) -> io::Result<()> {
        let file = self.file(name)?;
        file.set_len(u64::try_from(len).unwrap_or(u64::MAX))?;
        file.sync_all()
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        if self.open.as_ref().is_some_and(|(open, _)| open == name) {
            self.open = None;
        }
        std::fs::remove_file(self.path.join(name))
    }
}

/// An in-memory directory that can lose unsynced data. Clones share the files.
#[derive(Debug, Clone, Default)]
pub struct MemoryDirectory {
    shared: Arc<Mutex<MemoryDirectoryState>>,
}

#[derive(Debug, Default)]
struct MemoryDirectoryState {
    /// Each file's bytes, and how many of them are synced.
    files: BTreeMap<String, (Vec<u8>, usize)>,
    /// Every sync fails.
    broken: bool,
}

impl MemoryDirectory {
    fn files(&self) -> MutexGuard<'_, MemoryDirectoryState> {
        // Nothing here panics while it holds the lock.
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// From now on bytes are appended but never synced, until [`Self::crash`].
    pub fn break_sync(&self) {
        self.files().broken = true;
    }

    /// Simulates a crash that keeps `keep` of the unsynced bytes. With `torn`, a hole of zeros is
    /// left in the middle of them.
    pub fn crash(&self, keep: usize, torn: bool) {
        let mut all = self.files();
        all.broken = false;
        for (bytes, synced) in all.files.values_mut() {
            let len = bytes.len().min(*synced + keep);
            bytes.truncate(len);
            let hole = (*synced + (len - *synced) / 2).next_multiple_of(512);
            if torn && let Some(lost) = bytes.get_mut(hole..) {
                let end = lost.len().min(512);
                lost.iter_mut().take(end).for_each(|byte| *byte = 0);
            }
            *synced = bytes.len();
        }
    }

    /// Flips a bit, as an ageing disk does. Returns whether the byte exists.
    pub fn flip(&self, name: &str, at: usize) -> bool {
        let mut all = self.files();
        let byte = all.files.get_mut(name).and_then(|f| f.0.get_mut(at));
        byte.map(|byte| *byte ^= 1).is_some()
    }
}

fn missing(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("file {name} not found"))
}

impl StoreDirectory for MemoryDirectory {
    fn list(&mut self) -> io::Result<Vec<String>> {
        Ok(self.files().files.keys().cloned().collect())
    }

    fn read(&mut self, name: &str) -> io::Result<Vec<u8>> {
        let all = self.files();
        let file = all.files.get(name).ok_or_else(|| missing(name))?;
        Ok(file.0.clone())
    }

    fn create(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let mut all = self.files();
        if all.broken {
            return Err(io::Error::other("simulated power failure"));
        }
        let file = (bytes.to_vec(), bytes.len());
        all.files.insert(name.to_owned(), file);
        Ok(())
    }

    fn append(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let mut all = self.files();
        let file = all.files.get_mut(name).ok_or_else(|| missing(name))?;
        file.0.extend_from_slice(bytes);
        Ok(())
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        let mut all = self.files();
        if all.broken {
            return Err(io::Error::other("simulated power failure"));
        }
        let file = all.files.get_mut(name).ok_or_else(|| missing(name))?;
        file.1 = file.0.len();
        Ok(())
    }

    fn truncate(&mut self, name: &str, len: usize) -> io::Result<()> {
        let mut all = self.files();
        let file = all.files.get_mut(name).ok_or_else(|| missing(name))?;
        file.0.truncate(len);
        file.1 = file.0.len();
        Ok(())
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        let found = self.files().files.remove(name).map(drop);
        found.ok_or_else(|| missing(name))
    }
}
