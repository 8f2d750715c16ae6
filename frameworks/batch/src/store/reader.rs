//! Reads the history concurrently with the event loop's writes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use allotment_proto::internal::allot::ListHistoryRequest;
use redb::{Database, ReadTransaction, ReadableDatabase as _};

use super::{
    CLUSTERS, HISTORY, LEFT_IN_QUEUE, ORDER, QueueStoreError, READ, database_error, decode, key_of,
    pair,
};
use crate::internal::core::job::{JobCluster, JobKey};
use crate::internal::core::record::{StoredCluster, StoredEnd};
use crate::internal::core::view;
use crate::summary::JobReference;

/// A job of the history, with its cluster.
#[derive(Debug, Clone)]
pub struct HistoryJob {
    /// The job's id.
    pub key: JobKey,
    /// Its history entry.
    pub end: StoredEnd,
    /// Its cluster.
    pub cluster: Arc<JobCluster>,
}

type CachedCluster = (u32, Arc<JobCluster>);

/// The read side of the queue's database. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct HistoryReader {
    pub(super) db: Arc<Database>,
    /// Caches the most recently read cluster with job tables, because indexing one is too slow to
    /// repeat for every call.
    pub(super) cached_cluster: Arc<Mutex<Option<CachedCluster>>>,
}

impl HistoryReader {
    pub(super) fn cluster(
        &self,
        txn: &ReadTransaction,
        id: u32,
    ) -> Result<Arc<JobCluster>, QueueStoreError> {
        let cache = || {
            self.cached_cluster
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
        };
        if let Some((_, cluster)) = cache().as_ref().filter(|(known, _)| *known == id) {
            return Ok(Arc::clone(cluster));
        }
        let table = txn.open_table(CLUSTERS).map_err(database_error(READ))?;
        let bytes = table.get(id).map_err(database_error(READ))?;
        let bytes = bytes.as_ref().map_or(&[][..], |bytes| bytes.value());
        let cluster = Arc::new(decode::<StoredCluster>("cluster", bytes)?.restore());
        if !cluster.tables.is_empty() {
            *cache() = Some((id, Arc::clone(&cluster)));
        }
        Ok(cluster)
    }

    /// One job of the history.
    ///
    /// # Errors
    /// [`QueueStoreError`].
    pub fn show(&self, key: JobKey) -> Result<Option<HistoryJob>, QueueStoreError> {
        let txn = self.db.begin_read().map_err(database_error(READ))?;
        let history = txn.open_table(HISTORY).map_err(database_error(READ))?;
        let Some(end) = history.get(pair(key)).map_err(database_error(READ))? else {
            return Ok(None);
        };
        Ok(Some(HistoryJob {
            key,
            end: decode("job history record", end.value())?,
            cluster: self.cluster(&txn, key.cluster)?,
        }))
    }

    /// A page of the history, newest first, and whether there is more.
    ///
    /// # Errors
    /// [`QueueStoreError`].
    pub fn history(
        &self,
        request: &ListHistoryRequest,
        limit: usize,
    ) -> Result<(Vec<HistoryJob>, bool), QueueStoreError> {
        let txn = self.db.begin_read().map_err(database_error(READ))?;
        let mut clusters: BTreeMap<u32, Arc<JobCluster>> = BTreeMap::new();
        let mut page = Vec::new();
        let selected = view::JobSelectionSet::new(request.selection.as_ref());
        let before = request.before.unwrap_or(u64::MAX);
        let order = txn
            .open_table(if request.left() { LEFT_IN_QUEUE } else { ORDER })
            .map_err(database_error(READ))?;
        let history = txn.open_table(HISTORY).map_err(database_error(READ))?;
        let range = order
            .range(request.since().min(before)..before)
            .map_err(database_error(READ))?;
        for row in range.rev() {
            let key = key_of(row.map_err(database_error(READ))?.1.value());
            if !selected.contains(key) {
                continue;
            }
            if page.len() == limit {
                return Ok((page, true));
            }
            let Some(end) = history.get(pair(key)).map_err(database_error(READ))? else {
                continue;
            };
            let cluster = match clusters.get(&key.cluster) {
                Some(cluster) => Arc::clone(cluster),
                None => {
                    let cluster = self.cluster(&txn, key.cluster)?;
                    clusters.insert(key.cluster, Arc::clone(&cluster));
                    cluster
                }
            };
            page.push(HistoryJob {
                key,
                end: decode("job history record", end.value())?,
                cluster,
            });
        }
        Ok((page, false))
    }

    /// As [`Self::ended`], for a cluster that has left the queue. Its jobs that were removed before
    /// they were materialized have no history, and count as failed.
    pub(crate) fn ended_or_dropped(&self, id: u32) -> Result<(u32, u32), QueueStoreError> {
        let (n_ended, n_failed) = self.ended(id)?;
        let found = self.resolve(JobReference { id, index: None })?;
        let total = found.filter(|it| it.id == id).map(|it| it.cluster.total);
        let n_dropped = total.unwrap_or_default().saturating_sub(n_ended);
        Ok((n_ended + n_dropped, n_failed + n_dropped))
    }

    /// How many jobs of a cluster are in the history, and how many of them failed or were removed.
    ///
    /// # Errors
    /// [`QueueStoreError`].
    pub fn ended(&self, cluster: u32) -> Result<(u32, u32), QueueStoreError> {
        let txn = self.db.begin_read().map_err(database_error(READ))?;
        let history = txn.open_table(HISTORY).map_err(database_error(READ))?;
        let range = history
            .range((cluster, 0)..=(cluster, u32::MAX))
            .map_err(database_error(READ))?;
        let (mut n_ended, mut failed) = (0, 0);
        for row in range {
            let bytes = row.map_err(database_error(READ))?.1;
            let end: StoredEnd = decode("job history record", bytes.value())?;
            n_ended += 1;
            failed += u32::from(!end.success);
        }
        Ok((n_ended, failed))
    }
}
