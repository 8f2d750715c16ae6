//! The unfinished jobs, stored contiguously per cluster and indexed by proc number.
//!
//! A B-tree of a million jobs inserted in order has half-empty nodes and takes twice the memory.

use std::collections::{BTreeMap, VecDeque};

use super::job::{BatchJob, JobKey};

/// The jobs of one cluster, starting at its first unfinished job.
#[derive(Debug, Default)]
struct Procs {
    first: u32,
    all: VecDeque<Option<BatchJob>>,
}

impl Procs {
    fn from(&self, JobKey { cluster, proc }: JobKey) -> impl Iterator<Item = (JobKey, &BatchJob)> {
        let proc = proc.max(self.first);
        let skipped = ((proc - self.first) as usize).min(self.all.len());
        let all = self.all.range(skipped..).zip(proc..=u32::MAX);
        all.filter_map(move |(job, proc)| Some((JobKey { cluster, proc }, job.as_ref()?)))
    }
}

#[derive(Debug, Default)]
pub(super) struct UnfinishedJobs {
    clusters: BTreeMap<u32, Procs>,
    len: usize,
}

impl UnfinishedJobs {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// Reserves capacity for `more` jobs of a cluster, so that a large one does not grow by
    /// doubling.
    pub(super) fn reserve(&mut self, cluster: u32, more: usize) {
        if more > 0 {
            let procs = self.clusters.entry(cluster).or_default();
            procs.all.reserve_exact(more);
        }
    }

    /// Adds a job with a higher number than all others of its cluster.
    pub(super) fn push(&mut self, key: JobKey, job: BatchJob) {
        let procs = self.clusters.entry(key.cluster).or_default();
        if procs.all.is_empty() {
            procs.first = key.proc;
        }
        procs.all.resize((key.proc - procs.first) as usize, None);
        procs.all.push_back(Some(job));
        self.len += 1;
    }

    pub(super) fn get(&self, key: &JobKey) -> Option<&BatchJob> {
        let procs = self.clusters.get(&key.cluster)?;
        procs
            .all
            .get(key.proc.checked_sub(procs.first)? as usize)?
            .as_ref()
    }

    pub(super) fn get_mut(&mut self, key: &JobKey) -> Option<&mut BatchJob> {
        let procs = self.clusters.get_mut(&key.cluster)?;
        procs
            .all
            .get_mut(key.proc.checked_sub(procs.first)? as usize)?
            .as_mut()
    }

    pub(super) fn remove(&mut self, key: &JobKey) -> Option<BatchJob> {
        let procs = self.clusters.get_mut(&key.cluster)?;
        let at = key.proc.checked_sub(procs.first)? as usize;
        let job = procs.all.get_mut(at)?.take()?;
        self.len -= 1;
        while procs.all.front().is_some_and(Option::is_none) {
            procs.all.pop_front();
            procs.first += 1;
        }
        while procs.all.back().is_some_and(Option::is_none) {
            procs.all.pop_back();
        }
        if procs.all.is_empty() {
            self.clusters.remove(&key.cluster);
        } else if procs.all.len() < procs.all.capacity() / 4 {
            procs.all.shrink_to_fit();
        }
        Some(job)
    }

    /// The jobs of one cluster, starting at `proc`.
    pub(super) fn of(&self, cluster: u32, proc: u32) -> impl Iterator<Item = (JobKey, &BatchJob)> {
        let procs = self.clusters.get(&cluster).into_iter();
        procs.flat_map(move |procs| procs.from(JobKey { cluster, proc }))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (JobKey, &BatchJob)> {
        self.clusters
            .keys()
            .flat_map(|cluster| self.of(*cluster, 0))
    }
}
