//! A redb database whose writes go to the replicas too.
//!
//! Replicas get the bytes of the file rather than records, so they need no knowledge of the
//! framework's tables, and the file keeps its format.

use std::io;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use allotment_proto::allot::ReplicaWrite;
use allotment_proto::allot::replication_change::Change;
use bytes::Bytes;
use redb::backends::FileBackend;
use redb::{BackendError, StorageBackend};

use super::error::ReplicationError;
use super::log::ChangeLog;
use super::tree::BLOCK_LEN;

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
    /// The local disk failed, or the term has ended.
    pub fn commit(&self, transaction: redb::WriteTransaction) -> Result<(), redb::CommitError> {
        self.is_committing.store(true, Ordering::Relaxed);
        let result = transaction.commit();
        self.is_committing.store(false, Ordering::Relaxed);
        result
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
        }
    }
}

#[derive(Debug)]
pub(super) struct ReplicatingBackend {
    file: FileBackend,
    log: Arc<ChangeLog>,
    is_committing: Arc<AtomicBool>,
}

impl ReplicatingBackend {
    pub(super) fn new(file: FileBackend, log: Arc<ChangeLog>) -> (Self, DatabaseCommitter) {
        let committer = DatabaseCommitter {
            log: Some(Arc::clone(&log)),
            is_committing: Arc::default(),
        };
        let is_committing = Arc::clone(&committer.is_committing);
        (
            Self {
                file,
                log,
                is_committing,
            },
            committer,
        )
    }
}

impl StorageBackend for ReplicatingBackend {
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.log
            .write_database(|| self.file.set_len(len), || Change::Resize(len))
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        for (offset, part) in (offset..).step_by(BLOCK_LEN).zip(data.chunks(BLOCK_LEN)) {
            let change = || {
                let (data, upload) = (Bytes::copy_from_slice(part), None);
                Change::Write(ReplicaWrite {
                    offset,
                    data,
                    upload,
                })
            };
            self.log
                .write_database(|| self.file.write(offset, part), change)?;
        }
        Ok(())
    }

    /// The replicas sync while this machine does.
    fn sync_data(&self) -> io::Result<()> {
        let barrier = self.log.lock().push_barrier();
        self.file.sync_data()?;
        if self.is_committing.load(Ordering::Relaxed) {
            self.log.wait_for(barrier).map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn close(&self) -> io::Result<()> {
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
