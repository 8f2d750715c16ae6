//! The released types of the queue's database.

use std::path::Path;
use std::sync::Arc;

use allotment_proto::allot::ListHistoryRequest;

use super::jobs::JobCluster;
use super::records::{QueueRecord, StoredEnd, StoredQueue};
use super::twin::{Convert, Twin, convert, copy};
use crate::internal::core::job::JobKey;
use crate::internal::store::{self, QueueStoreError};
use crate::local_files::LocalFiles;

#[derive(Debug)]
pub struct QueueStore {
    inner: store::QueueStore,
}

impl QueueStore {
    pub fn name(directory: &Path) -> Result<String, QueueStoreError> {
        store::QueueStore::name(directory)
    }

    pub fn cluster(directory: &Path) -> Option<String> {
        store::QueueStore::cluster(directory)
    }

    pub fn persist_cluster_id(directory: &Path, cluster: &str) -> Result<(), QueueStoreError> {
        store::QueueStore::persist_cluster_id(directory, cluster)
    }

    pub fn open(
        directory: &Path,
        history_max: u64,
    ) -> Result<(Self, StoredQueue), QueueStoreError> {
        let (inner, stored) = store::QueueStore::open(directory, history_max)?;
        Ok((Self { inner }, convert(stored)))
    }

    pub fn reader(&self) -> HistoryReader {
        let inner = self.inner.reader();
        HistoryReader { inner }
    }

    pub fn commit(&mut self, records: Vec<QueueRecord>) -> Result<(), QueueStoreError> {
        self.inner.commit(convert(records))
    }

    delegate! { pub fn has_unwritten_logs(&self) -> bool; }

    pub fn retry_unwritten_logs(&mut self) -> Result<(), QueueStoreError> {
        self.inner.retry_unwritten_logs()
    }

    pub fn attach(&mut self, local: Arc<LocalFiles>) -> Result<(), QueueStoreError> {
        self.inner.attach(local)
    }
}

#[derive(Debug, Clone)]
pub struct HistoryReader {
    inner: store::HistoryReader,
}

impl HistoryReader {
    pub fn show(&self, key: JobKey) -> Result<Option<HistoryJob>, QueueStoreError> {
        convert(self.inner.show(key))
    }

    pub fn history(
        &self,
        request: &ListHistoryRequest,
        limit: usize,
    ) -> Result<(Vec<HistoryJob>, bool), QueueStoreError> {
        let (jobs, has_more) = self.inner.history(request, limit)?;
        Ok((convert(jobs), has_more))
    }

    delegate! { pub fn ended(&self, cluster: u32) -> Result<(u32, u32), QueueStoreError>; }
}

#[derive(Debug, Clone)]
pub struct HistoryJob {
    pub key: JobKey,
    pub end: StoredEnd,
    pub cluster: Arc<JobCluster>,
}

impl Convert<HistoryJob, Twin> for store::HistoryJob {
    fn convert(self) -> HistoryJob {
        HistoryJob {
            key: self.key,
            end: convert(self.end),
            cluster: Arc::new(copy(&*self.cluster)),
        }
    }
}
