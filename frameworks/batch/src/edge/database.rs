//! The queue's database as a [`Storage`].
//!
//! Its lock decides which process is the leader, and a hung process keeps the lock. The election
//! only decides which process opens it next. Between replicas, the election decides alone.

use std::path::Path;
use std::time::Duration;

use allotment_files::internal::{FileMode, repair_id, repair_name, replace};
use allotment_framework_sdk::default_role::{self, DefaultRole};
use allotment_framework_sdk::runtime::replication::{DirectoryLayout, ReplicatedDirectory};
use allotment_framework_sdk::runtime::{Storage, StorageContext, StorageError};
use anyhow::{Context as _, anyhow};

use super::projects::store::{MANIFESTS, PACKS};
use crate::internal::core::{QueueRecord, StoredQueue};
use crate::internal::store::{DATABASE_FILE, HistoryReader, QueueStore, QueueStoreError};
use crate::internal::table::ROWS_SPOOL;

/// The retry interval for event logs that could not be written.
pub(super) const LOG_RETRY: Duration = Duration::from_secs(2);

/// The queue's state. The rest of the directory, such as credentials, belongs to one process.
pub(super) const LAYOUT: DirectoryLayout = DirectoryLayout::files(|path| {
    let entries = ["files", "name", "cluster", "chirp.key", default_role::KEY];
    entries.iter().any(|entry| path.starts_with(entry))
})
.with_database(DATABASE_FILE)
.with_write_once(is_write_once)
.with_required(is_job_file);

/// The settings, and the spooled inputs, outputs, checkpoints, projects and event logs, but not their
/// drafts.
fn is_write_once(path: &Path) -> bool {
    let mut names = path.iter().skip(1).map(|name| name.to_string_lossy());
    match (names.next().as_deref(), names.next().as_deref()) {
        (_, None) => true,
        (Some(directory), Some("in")) => !directory.starts_with(ROWS_SPOOL),
        (_, Some("checkpoints" | "kept" | "out" | PACKS | MANIFESTS)) => {
            path.extension().is_none_or(|it| it != "part")
        }
        _ => false,
    }
}

/// A project's files are left out, because their digests reveal a loss, and an upload repairs it.
fn is_job_file(path: &Path) -> bool {
    let kind = path.iter().nth(2).and_then(|it| it.to_str());
    matches!(kind, Some("in" | "checkpoints" | "kept" | "out"))
}

/// The location of the database.
#[derive(Debug)]
pub(crate) struct QueueDatabaseLocation {
    pub(super) directory: ReplicatedDirectory,
    pub(super) history_max: u64,
}

#[derive(Debug)]
pub(crate) struct QueueDatabase {
    /// `None` while a blocking thread uses it, and after a failure.
    store: Option<QueueStore>,
    pub(super) reader: HistoryReader,
}

impl Storage for QueueDatabase {
    type Location = QueueDatabaseLocation;
    type Stored = StoredQueue;
    type Record = QueueRecord;

    const IS_LOCKED: bool = true;

    async fn open(
        location: &QueueDatabaseLocation,
        context: StorageContext<'_>,
    ) -> Result<(Self, StoredQueue), StorageError> {
        let (directory, history_max) = (location.directory.clone(), location.history_max);
        let opened = tokio::task::spawn_blocking(move || {
            QueueStore::open_replicated(&directory, history_max)
        });
        let path = location.directory.root();
        let unusable = || format!("cannot use the data directory {}", path.display());
        let (store, durable) = match opened.await.with_context(unusable)? {
            Ok(opened) => opened,
            Err(error) if error.is_in_use() => {
                return Err(StorageError::Taken(format!(
                    "another process holds the lock on {}: it is hung, cannot reach the masters, \
                     or its machine has just failed; resume or stop it, and this process takes \
                     over",
                    path.display()
                )));
            }
            Err(error) => return Err(anyhow!("{}: {error}", unusable()).into()),
        };
        if let Some(cluster) = context.store.cluster() {
            QueueStore::persist_cluster_id(path, &cluster).map_err(|error| anyhow!("{error}"))?;
        }
        choose_role(path, context.role, &durable).with_context(unusable)?;
        repair_settings(path);
        let reader = store.reader();
        let store = Some(store);
        Ok((Self { store, reader }, durable))
    }

    /// Commits all groups in one transaction.
    async fn commit(&mut self, groups: Vec<Vec<QueueRecord>>) -> Result<(), StorageError> {
        let join = |mut merged: Vec<QueueRecord>, mut next: Vec<QueueRecord>| {
            merged.append(&mut next);
            merged
        };
        let records = groups.into_iter().reduce(join).unwrap_or_default();
        self.write(move |store| store.commit(records)).await
    }

    fn maintenance_delay(&self) -> Option<Duration> {
        let store = self.store.as_ref()?;
        (store.has_unwritten_logs() || store.has_text_to_clear()).then_some(LOG_RETRY)
    }

    async fn maintain(&mut self) -> Result<(), StorageError> {
        self.write(QueueStore::retry_unwritten_logs).await
    }
}

impl QueueDatabase {
    pub(super) async fn write(
        &mut self,
        work: impl FnOnce(&mut QueueStore) -> Result<(), QueueStoreError> + Send + 'static,
    ) -> Result<(), StorageError> {
        let mut store = self
            .store
            .take()
            .context("the queue's database is closed")?;
        let written = tokio::task::spawn_blocking(move || work(&mut store).map(|()| store));
        let written = written.await.context("the queue's writer failed")?;
        self.store = Some(written.map_err(|error| {
            anyhow!("{error}; free space or repair the disk, then start the batch framework again")
        })?);
        Ok(())
    }
}

/// Chooses the default role. A new queue records it in a file next to the database.
fn choose_role(directory: &Path, role: &DefaultRole, durable: &StoredQueue) -> std::io::Result<()> {
    let file = directory.join(default_role::KEY);
    let stored = file
        .try_exists()?
        .then(|| std::fs::read(&file))
        .transpose()?;
    let is_new = durable.framework.is_none() && durable.next_cluster <= 1;
    if let Some(name) = role.choose(stored.as_deref(), is_new) {
        replace(&file, &name, FileMode::Umask)?;
    }
    Ok(())
}

/// Restores the one-word files beside the database from their spare copies, or updates those.
pub(super) fn repair_settings(directory: &Path) {
    repair_id(&directory.join("cluster"));
    repair_id(&directory.join("name"));
    repair_name(&directory.join(default_role::KEY));
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    #[test]
    fn a_damaged_setting_is_restored() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["name", "cluster", default_role::KEY] {
            let path = directory.path().join(name);
            fs::write(&path, "batch").unwrap();
            for damaged in ["", "baach", "\0\0\0\0\0"] {
                repair_settings(directory.path());
                let written = fs::metadata(&path).unwrap().modified().unwrap();
                fs::write(&path, damaged).unwrap();
                File::open(&path).unwrap().set_modified(written).unwrap();
                repair_settings(directory.path());
                assert_eq!(fs::read_to_string(&path).unwrap(), "batch");
            }
        }
        let role = directory.path().join(default_role::KEY);
        fs::remove_file(&role).unwrap();
        repair_settings(directory.path());
        assert_eq!(fs::read_to_string(&role).unwrap(), "batch");
    }
}
