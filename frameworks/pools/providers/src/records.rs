//! One directory per machine in the pool's directory, from the start of `start` until `stop`.
//!
//! A record lets `list` show a machine before its site does, and explain its end after the site has
//! forgotten it. `start` holds the record's lock, so a record whose `start` was killed is recognized.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{ErrorKind, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_files::internal::{FileMode, replace_unsynced};
use anyhow::Context as _;

use crate::client;
use crate::contract::ProviderRequest;

/// The file in a record that gets the agent's output.
pub(crate) const LOG: &str = "log";
/// The file in a record that is locked while its machine is being started.
const STARTING: &str = "starting";
/// How much of a log is searched for its last lines.
pub(crate) const TAIL_BYTES: u64 = 4096;

/// The records of one pool.
#[derive(Debug)]
pub(crate) struct ProviderRecords {
    directory: PathBuf,
}

/// The record of one machine.
#[derive(Debug)]
pub(crate) struct ProviderRecord {
    pub(crate) name: String,
    pub(crate) path: PathBuf,
    /// Whether `start` was still running when the record was listed.
    pub(crate) is_starting: bool,
}

impl ProviderRecords {
    pub(crate) fn of(request: &ProviderRequest) -> Self {
        let directory = request.directory.join("machines");
        Self { directory }
    }

    /// Creates a record, which counts as starting while the returned file is open.
    pub(crate) fn create(&self, name: &str) -> anyhow::Result<(ProviderRecord, File)> {
        let _pool = self.lock()?;
        let path = self.directory.join(name);
        let create = || {
            DirBuilder::new().mode(0o700).create(&path)?;
            let starting = File::create(path.join(STARTING))?;
            starting.lock().map(|()| starting)
        };
        let starting = create().with_context(|| format!("cannot create {}", path.display()))?;
        let record = ProviderRecord {
            name: name.to_owned(),
            path,
            is_starting: true,
        };
        Ok((record, starting))
    }

    /// Every record, by name.
    pub(crate) fn all(&self) -> anyhow::Result<Vec<ProviderRecord>> {
        self.with_all(Ok)
    }

    /// Calls `decide` with every record, while no other process can create or list records.
    pub(crate) fn with_all<T>(
        &self,
        decide: impl FnOnce(Vec<ProviderRecord>) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let _pool = self.lock()?;
        let records = self.read();
        decide(records.with_context(|| format!("cannot read {}", self.directory.display()))?)
    }

    /// The record that `matches`, once its `start` has finished.
    pub(crate) fn settled(
        &self,
        matches: impl Fn(&ProviderRecord) -> bool,
    ) -> anyhow::Result<Option<ProviderRecord>> {
        let Some(mut record) = self.all()?.into_iter().find(matches) else {
            return Ok(None);
        };
        if let Some(starting) = unless_missing(File::open(record.path.join(STARTING)))? {
            starting.lock_shared()?;
        }
        record.is_starting = false;
        Ok(Some(record))
    }

    fn read(&self) -> std::io::Result<Vec<ProviderRecord>> {
        let mut records = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            let starting = unless_missing(File::open(entry.path().join(STARTING)))?;
            let is_starting = match starting.map(|file| file.try_lock_shared()) {
                None | Some(Ok(())) => false,
                Some(Err(TryLockError::WouldBlock)) => true,
                Some(Err(TryLockError::Error(error))) => return Err(error),
            };
            records.push(ProviderRecord {
                name: entry.file_name().to_string_lossy().into_owned(),
                path: entry.path(),
                is_starting,
            });
        }
        records.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(records)
    }

    fn lock(&self) -> anyhow::Result<File> {
        let path = self.directory.with_extension("lock");
        let lock = || {
            fs::create_dir_all(&self.directory)?;
            let file = File::create(&path)?;
            file.lock().map(|()| file)
        };
        lock().with_context(|| format!("cannot lock {}", path.display()))
    }
}

impl ProviderRecord {
    /// A value that [`Self::set`] stored.
    pub(crate) fn get(&self, key: &str) -> anyhow::Result<Option<String>> {
        let path = self.path.join(key);
        unless_missing(fs::read_to_string(&path))
            .with_context(|| format!("cannot read {}", path.display()))
    }

    /// Stores a value atomically.
    pub(crate) fn set(&self, key: &str, value: &str) -> anyhow::Result<()> {
        let path = self.path.join(key);
        replace_unsynced(&path, value.as_bytes(), FileMode::Umask)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// The time since the record was created.
    pub(crate) fn age(&self) -> Duration {
        let created = fs::metadata(self.path.join(STARTING)).and_then(|file| file.modified());
        created.map_or(Duration::MAX, |time| time.elapsed().unwrap_or_default())
    }

    pub(crate) fn remove(&self) -> anyhow::Result<()> {
        unless_missing(fs::remove_dir_all(&self.path))
            .map(drop)
            .with_context(|| format!("cannot delete {}", self.path.display()))
    }
}

/// The last lines of a log file, if it has any.
pub(crate) fn tail(log: &Path) -> Option<String> {
    let mut file = File::open(log).ok()?;
    let start = file.metadata().ok()?.len().saturating_sub(TAIL_BYTES);
    file.seek(SeekFrom::Start(start)).ok()?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes).ok()?;
    client::log_excerpt(&String::from_utf8_lossy(&bytes))
}

/// Turns "no such file" into `None`.
pub(crate) fn unless_missing<T>(result: std::io::Result<T>) -> std::io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
