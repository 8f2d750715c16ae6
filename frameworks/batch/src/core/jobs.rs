//! The unfinished jobs, stored contiguously per cluster and indexed by proc number.
//!
//! A B-tree of a million jobs inserted in order has half-empty nodes and takes twice the memory.

use std::collections::{BTreeMap, VecDeque};

use super::job::{BatchJob, JobKey};

/// The jobs of one cluster, starting at its first unfinished job.
#[derive(Debug, Default)]
struct ClusterJobSlots {
    first: u32,
    slots: VecDeque<Option<BatchJob>>,
}

impl ClusterJobSlots {
    fn iter_from(
        &self,
        JobKey { cluster, proc }: JobKey,
    ) -> impl Iterator<Item = (JobKey, &BatchJob)> {
        let proc = proc.max(self.first);
        let skipped = ((proc - self.first) as usize).min(self.slots.len());
        let slots = self.slots.range(skipped..).zip(proc..=u32::MAX);
        slots.filter_map(move |(job, proc)| Some((JobKey { cluster, proc }, job.as_ref()?)))
    }
}

#[derive(Debug, Default)]
pub(super) struct UnfinishedJobs {
    clusters: BTreeMap<u32, ClusterJobSlots>,
    len: usize,
}

impl UnfinishedJobs {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// Reserves capacity for `additional` jobs of a cluster, so that a large one does not grow by
    /// doubling.
    pub(super) fn reserve(&mut self, cluster: u32, additional: usize) {
        if additional > 0 {
            let procs = self.clusters.entry(cluster).or_default();
            procs.slots.reserve_exact(additional);
        }
    }

    /// Adds a job with a higher number than all others of its cluster.
    pub(super) fn push(&mut self, key: JobKey, job: BatchJob) {
        let procs = self.clusters.entry(key.cluster).or_default();
        if procs.slots.is_empty() {
            procs.first = key.proc;
        }
        procs.slots.resize((key.proc - procs.first) as usize, None);
        procs.slots.push_back(Some(job));
        self.len += 1;
    }

    pub(super) fn get(&self, key: &JobKey) -> Option<&BatchJob> {
        let procs = self.clusters.get(&key.cluster)?;
        procs
            .slots
            .get(key.proc.checked_sub(procs.first)? as usize)?
            .as_ref()
    }

    pub(super) fn get_mut(&mut self, key: &JobKey) -> Option<&mut BatchJob> {
        let procs = self.clusters.get_mut(&key.cluster)?;
        procs
            .slots
            .get_mut(key.proc.checked_sub(procs.first)? as usize)?
            .as_mut()
    }

    pub(super) fn remove(&mut self, key: &JobKey) -> Option<BatchJob> {
        let procs = self.clusters.get_mut(&key.cluster)?;
        let index = key.proc.checked_sub(procs.first)? as usize;
        let job = procs.slots.get_mut(index)?.take()?;
        self.len -= 1;
        while procs.slots.front().is_some_and(Option::is_none) {
            procs.slots.pop_front();
            procs.first += 1;
        }
        while procs.slots.back().is_some_and(Option::is_none) {
            procs.slots.pop_back();
        }
        if procs.slots.is_empty() {
            self.clusters.remove(&key.cluster);
        } else if procs.slots.len() < procs.slots.capacity() / 4 {
            procs.slots.shrink_to_fit();
        }
        Some(job)
    }

    /// The jobs of one cluster, starting at `proc`.
    pub(super) fn of_cluster(
        &self,
        cluster: u32,
        proc: u32,
    ) -> impl Iterator<Item = (JobKey, &BatchJob)> {
        let procs = self.clusters.get(&cluster).into_iter();
        procs.flat_map(move |procs| procs.iter_from(JobKey { cluster, proc }))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (JobKey, &BatchJob)> {
        self.clusters
            .keys()
            .flat_map(|cluster| self.of_cluster(*cluster, 0))
    }
}
