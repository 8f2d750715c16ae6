//! A redb database whose writes go to the replicas too.
//!
//! Replicas get the bytes of the file rather than records, so they need no knowledge of the
//! framework's tables, and the file keeps its format.

use std::io;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use allotment_files::internal::sync_directory;
use redb::backends::FileBackend;
use redb::{BackendError, ReadableDatabase as _, StorageBackend, TableDefinition};

use super::error::ReplicationError;
use super::log::ChangeLog;
use super::position::Position;

/// The term and sequence of the last commit. It is part of that commit, so it also tells when redb
/// has gone back to the one before.
const POSITION: TableDefinition<'_, (), (u64, u64)> = TableDefinition::new("allot-position");

/// Commits the transactions of a database. The default one has no replicas.
#[derive(Debug, Clone, Default)]
pub struct DatabaseCommitter {
    log: Option<Arc<ChangeLog>>,
    /// redb also syncs when it opens and closes, which must not wait for a replica.
    is_committing: Arc<AtomicBool>,
}

impl DatabaseCommitter {
    /// Blocks until every in-sync replica has the transaction. Readers see it only then.
    ///
    /// # Errors
    /// The local disk failed, the database's file was deleted, or the term has ended.
    pub fn commit(&self, transaction: redb::WriteTransaction) -> Result<(), redb::CommitError> {
        if let Some(log) = &self.log {
            let checked = log.rescue_if_deleted();
            checked.map_err(|error| redb::StorageError::Io(io::Error::other(error)))?;
        }
        let next = self
            .log
            .as_ref()
            .and_then(|log| Some((log, log.next_position()?)));
        if let Some((log, position)) = next {
            let stored: Result<(), redb::Error> = (|| {
                (transaction.open_table(POSITION)?)
                    .insert((), (position.term, position.sequence))?;
                Ok(log.write_hint(position)?)
            })();
            stored.map_err(|error| redb::StorageError::Io(io::Error::other(error)))?;
        }
        self.is_committing.store(true, Ordering::Relaxed);
        let result = transaction.commit();
        self.is_committing.store(false, Ordering::Relaxed);
        result?;
        if let Some((log, position)) = next {
            log.position.send_replace(position);
        }
        Ok(())
    }

    /// Like [`ReplicatedDirectory::mirror`](super::ReplicatedDirectory::mirror), but it blocks.
    ///
    /// # Errors
    /// A file cannot be read, or the term has ended.
    pub fn mirror(&self, paths: impl IntoIterator<Item = PathBuf>) -> Result<(), ReplicationError> {
        let Some(log) = &self.log else {
            return Ok(());
        };
        let paths: Vec<PathBuf> = paths
            .into_iter()
            .filter_map(|it| log.tree.relative(&it))
            .collect();
        if paths.is_empty() {
            Ok(())
        } else {
            log.mirror(&paths)
                .inspect_err(|error| log.tree.report(error))
        }
    }
}

/// Opens or creates the term's database, and verifies all of it.
pub(super) fn open(
    log: &Arc<ChangeLog>,
    cache_len: usize,
) -> Result<(redb::Database, DatabaseCommitter), redb::DatabaseError> {
    let file = super::checked_file::open_private(&log.tree.main_file());
    let file = file.inspect_err(|error| log.tree.disk.report_io(error))?;
    sync_directory(&log.tree.root)?;
    let committer = DatabaseCommitter {
        log: Some(Arc::clone(log)),
        is_committing: Arc::default(),
    };
    let backend = ReplicatingBackend {
        file: FileBackend::new(file)?,
        log: Arc::clone(log),
        is_committing: Arc::clone(&committer.is_committing),
    };
    let mut builder = redb::Builder::new();
    builder.set_cache_size(cache_len);
    builder.set_check_integrity_on_open(true);
    let database = builder
        .create_with_backend(backend)
        .map_err(|error| match error {
            redb::DatabaseError::Storage(redb::StorageError::Corrupted(reason)) => {
                let reason =
                    format!("{reason}; unless another replica has a copy, restore a backup");
                redb::StorageError::Corrupted(reason).into()
            }
            other => other,
        })?;
    let position = stored_position(&database).map_err(io::Error::other)?;
    if log.file()?.hint() != position {
        log.write_hint(position)?;
    }
    log.position.send_replace(position);
    Ok((database, committer))
}

fn stored_position(database: &redb::Database) -> Result<Position, redb::Error> {
    let table = match database.begin_read()?.open_table(POSITION) {
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(Position::default()),
        table => table?,
    };
    let (term, sequence) = table.get(())?.map(|it| it.value()).unwrap_or_default();
    Ok(Position { term, sequence })
}

#[derive(Debug)]
struct ReplicatingBackend {
    /// It only holds the lock. The log's checked file is opened at the first read or write, when
    /// no other process can change the file.
    file: FileBackend,
    log: Arc<ChangeLog>,
    is_committing: Arc<AtomicBool>,
}

impl StorageBackend for ReplicatingBackend {
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.log.resize_database(len)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.log.write_database(offset, data)
    }

    /// The replicas sync while this machine does.
    fn sync_data(&self) -> io::Result<()> {
        let barrier = self.log.lock().push_barrier();
        self.log.writable_file()?.sync()?;
        if self.is_committing.load(Ordering::Relaxed) {
            self.log.wait_for(barrier).map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.log.file()?.read(offset, out)
    }

    fn close(&self) -> io::Result<()> {
        self.log.opened_file().inspect(|it| it.close());
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}
