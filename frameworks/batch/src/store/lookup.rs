//! Looks jobs up as Slurm's commands name them: for summaries, and for a submission's dependencies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_types::Timestamp;
use redb::{ReadTransaction, ReadableDatabase as _, ReadableTable as _};

use super::{
    CLUSTERS, HISTORY, HistoryReader, ORDER, QueueStoreError, READ, database_error, decode,
};
use crate::internal::core::job::{JobCluster, JobKey};
use crate::internal::core::record::StoredEnd;
use crate::internal::core::summary::{ClusterSummaries, SummaryFilter};
use crate::summary::{ClusterSummary, JobReference};

/// A cluster that is in the queue or the history, or one of its jobs.
#[derive(Debug)]
pub(crate) struct ResolvedJob {
    pub(crate) id: u32,
    pub(crate) proc: Option<u32>,
    pub(crate) cluster: Arc<JobCluster>,
}

impl HistoryReader {
    fn begin(&self) -> Result<ReadTransaction, QueueStoreError> {
        self.db.begin_read().map_err(database_error(READ))
    }

    /// The job that a reference names. The ids of a Slurm array's jobs follow that of its cluster.
    pub(crate) fn resolve(
        &self,
        job: JobReference,
    ) -> Result<Option<ResolvedJob>, QueueStoreError> {
        let txn = self.begin()?;
        let clusters = txn.open_table(CLUSTERS).map_err(database_error(READ))?;
        let mut earlier = clusters.range(..=job.id).map_err(database_error(READ))?;
        let Some(row) = earlier.next_back() else {
            return Ok(None);
        };
        let id = row.map_err(database_error(READ))?.0.value();
        let cluster = self.cluster(&txn, id)?;
        let array = cluster
            .array
            .as_ref()
            .filter(|_| cluster.partition.is_some());
        let proc = match (id == job.id, job.index) {
            (true, None) => Some(None),
            (true, Some(index)) => cluster.has_proc(index).then_some(Some(index)),
            (false, None) => array.and_then(|it| it.index_of_id(id, job.id)).map(Some),
            (false, Some(_)) => None,
        };
        Ok(proc.map(|proc| ResolvedJob { id, proc, cluster }))
    }

    /// The selection of a [`SummaryFilter`]. Unknown jobs are left out.
    pub(crate) fn resolve_all(
        &self,
        jobs: &[JobReference],
    ) -> Result<BTreeMap<u32, Option<BTreeSet<u32>>>, QueueStoreError> {
        let mut selected = BTreeMap::new();
        for job in jobs {
            if let Some(ResolvedJob { id, proc, .. }) = self.resolve(*job)? {
                match (
                    selected.entry(id).or_insert_with(|| Some(BTreeSet::new())),
                    proc,
                ) {
                    (Some(procs), Some(proc)) => drop(procs.insert(proc)),
                    (procs, _) => *procs = None,
                }
            }
        }
        Ok(selected)
    }

    /// The finished jobs of a cluster, or one of them.
    fn ends(
        txn: &ReadTransaction,
        id: u32,
        proc: Option<u32>,
    ) -> Result<Vec<(u32, StoredEnd)>, QueueStoreError> {
        let history = txn.open_table(HISTORY).map_err(database_error(READ))?;
        let range = (id, proc.unwrap_or(0))..=(id, proc.unwrap_or(u32::MAX));
        let rows = history.range(range).map_err(database_error(READ))?;
        rows.map(|row| {
            let (key, bytes) = row.map_err(database_error(READ))?;
            Ok((key.value().1, decode("job history record", bytes.value())?))
        })
        .collect()
    }

    /// As [`Self::ends`], in a transaction of its own.
    pub(crate) fn ends_of(
        &self,
        id: u32,
        proc: Option<u32>,
    ) -> Result<Vec<(u32, StoredEnd)>, QueueStoreError> {
        Self::ends(&self.begin()?, id, proc)
    }

    /// The jobs of a cluster that have ended without success.
    pub(crate) fn failures(&self, cluster: u32) -> Result<Vec<JobKey>, QueueStoreError> {
        let ends = self.ends_of(cluster, None)?.into_iter();
        let failed = ends.filter(|(_, end)| !end.success);
        Ok(failed.map(|(proc, _)| JobKey { cluster, proc }).collect())
    }

    /// The selected jobs that ended at the Unix time `since` or later.
    pub(crate) fn summarize(
        &self,
        filter: &SummaryFilter,
        since: u64,
        default_mib: u64,
    ) -> Result<Vec<ClusterSummary>, QueueStoreError> {
        let txn = self.begin()?;
        let is_recent = |end: &StoredEnd| Timestamp::from_nanos(end.at).as_millis() / 1000 >= since;
        let mut ended: BTreeMap<u32, Vec<(u32, StoredEnd)>> = BTreeMap::new();
        for (id, procs) in filter.jobs.iter().flatten() {
            let procs = procs
                .as_ref()
                .map(|it| it.iter().copied().map(Some).collect());
            for proc in procs.unwrap_or_else(|| vec![None]) {
                let ends = Self::ends(&txn, *id, proc)?.into_iter();
                let ends = ends.filter(|(_, end)| is_recent(end));
                ended.entry(*id).or_default().extend(ends);
            }
        }
        if filter.jobs.is_none() {
            let order = txn.open_table(ORDER).map_err(database_error(READ))?;
            let history = txn.open_table(HISTORY).map_err(database_error(READ))?;
            for row in order.iter().map_err(database_error(READ))?.rev() {
                let key = row.map_err(database_error(READ))?.1.value();
                let Some(bytes) = history.get(key).map_err(database_error(READ))? else {
                    continue;
                };
                let end = decode("job history record", bytes.value())?;
                if !is_recent(&end) {
                    break;
                }
                ended.entry(key.0).or_default().push((key.1, end));
            }
        }
        let mut summaries = Vec::new();
        for (id, mut ends) in ended.into_iter().filter(|(_, ends)| !ends.is_empty()) {
            let cluster = self.cluster(&txn, id)?;
            if let Some(mut own) = filter.summary_of(id, &cluster).map(ClusterSummaries::new) {
                ends.sort_unstable_by_key(|(proc, _)| *proc);
                for (proc, end) in ends {
                    own.of(&cluster, proc, end.edits.as_ref()).push_ended(
                        &cluster,
                        proc,
                        end,
                        default_mib,
                    );
                }
                summaries.extend(own.finish());
            }
        }
        Ok(summaries)
    }
}
