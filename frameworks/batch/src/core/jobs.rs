//! The unfinished jobs, stored contiguously per cluster and indexed by proc number.
//!
//! A B-tree of a million jobs inserted in order has half-empty nodes and takes twice the memory.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use super::job::{BatchJob, JobKey};

/// The most empty slots that a new job adds. A larger gap, as in a sparse array, starts a segment.
const GAP_MAX: usize = 3;

/// A segment: jobs of one cluster with nearby numbers, starting at an unfinished job.
#[derive(Debug, Default)]
struct ClusterJobSlots {
    first: u32,
    slots: VecDeque<Option<BatchJob>>,
}

impl ClusterJobSlots {
    fn has_slot(&self, proc: u32) -> bool {
        (proc.checked_sub(self.first)).is_some_and(|index| (index as usize) < self.slots.len())
    }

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
    /// By the job that started each.
    segments: BTreeMap<JobKey, ClusterJobSlots>,
    len: usize,
    /// The capacity of the next segment.
    reserved: usize,
}

fn up_to(key: JobKey) -> RangeInclusive<JobKey> {
    JobKey { proc: 0, ..key }..=key
}

impl UnfinishedJobs {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// Reserves capacity for the jobs of the next cluster, so that a large one does not grow by
    /// doubling.
    pub(super) const fn reserve(&mut self, n_jobs: usize) {
        self.reserved = n_jobs;
    }

    /// Adds a job with a higher number than all others of its segment.
    pub(super) fn push(&mut self, key: JobKey, job: BatchJob) {
        self.len += 1;
        if let Some((_, last)) = self.segments.range_mut(up_to(key)).next_back() {
            let index = (key.proc - last.first) as usize;
            if index <= last.slots.len() + GAP_MAX {
                last.slots.resize(index, None);
                return last.slots.push_back(Some(job));
            }
        }
        let mut slots = VecDeque::with_capacity(std::mem::take(&mut self.reserved).max(1));
        slots.push_back(Some(job));
        let first = key.proc;
        self.segments.insert(key, ClusterJobSlots { first, slots });
    }

    /// Adds a job that has been removed.
    pub(super) fn insert(&mut self, key: JobKey, job: BatchJob) {
        let segment = self.segments.range_mut(up_to(key)).next_back();
        let is_inside = |it: &ClusterJobSlots| key.proc < it.first || it.has_slot(key.proc);
        let Some((_, segment)) = segment.filter(|(_, it)| is_inside(it)) else {
            self.reserved = 0;
            return self.push(key, job);
        };
        while segment.first > key.proc {
            segment.slots.push_front(None);
            segment.first -= 1;
        }
        segment.slots[(key.proc - segment.first) as usize] = Some(job);
        self.len += 1;
    }

    pub(super) fn get(&self, key: &JobKey) -> Option<&BatchJob> {
        let (_, segment) = self.segments.range(up_to(*key)).next_back()?;
        let index = key.proc.checked_sub(segment.first)? as usize;
        segment.slots.get(index)?.as_ref()
    }

    pub(super) fn get_mut(&mut self, key: &JobKey) -> Option<&mut BatchJob> {
        let (_, segment) = self.segments.range_mut(up_to(*key)).next_back()?;
        let index = key.proc.checked_sub(segment.first)? as usize;
        segment.slots.get_mut(index)?.as_mut()
    }

    pub(super) fn remove(&mut self, key: &JobKey) -> Option<BatchJob> {
        let (&start, segment) = self.segments.range_mut(up_to(*key)).next_back()?;
        let index = key.proc.checked_sub(segment.first)? as usize;
        let job = segment.slots.get_mut(index)?.take()?;
        self.len -= 1;
        while segment.slots.front().is_some_and(Option::is_none) {
            segment.slots.pop_front();
            segment.first += 1;
        }
        while segment.slots.back().is_some_and(Option::is_none) {
            segment.slots.pop_back();
        }
        if segment.slots.is_empty() {
            self.segments.remove(&start);
        } else if segment.slots.len() < segment.slots.capacity() / 4 {
            segment.slots.shrink_to_fit();
        }
        Some(job)
    }

    /// The jobs of one cluster, starting at `proc`.
    pub(super) fn of_cluster(
        &self,
        cluster: u32,
        proc: u32,
    ) -> impl Iterator<Item = (JobKey, &BatchJob)> {
        let key = JobKey { cluster, proc };
        let containing = (proc > 0).then(|| self.segments.range(up_to(key)).next_back());
        let start = containing.flatten().map_or(key, |(start, _)| *start);
        let segments = self.segments.range(start..);
        segments
            .take_while(move |(start, _)| start.cluster == cluster)
            .flat_map(move |(_, segment)| segment.iter_from(key))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (JobKey, &BatchJob)> {
        (self.segments.iter()).flat_map(|(start, segment)| segment.iter_from(*start))
    }
}

#[cfg(test)]
mod tests {
    use allotment_types::{Random, Timestamp};

    use super::*;
    use crate::internal::core::job::JobCluster;
    use crate::internal::core::record::StoredCluster;

    #[test]
    fn jobs_that_leave_and_return_are_those_of_a_set() {
        let cluster: JobCluster = StoredCluster::default().restore();
        let (size, _) = cluster.size_and_priority(0, None, 1);
        let job = |proc: u32| BatchJob::new(size, proc.cast_signed(), Timestamp::from_nanos(0));
        for seed in 0..200 {
            let (mut random, mut jobs) = (Random::new(seed), UnfinishedJobs::default());
            let mut expected = std::collections::BTreeSet::new();
            for _ in 0..200 {
                let [cluster, proc] = [2, 30].map(|n| u32::try_from(random.below(n)).unwrap());
                let key = JobKey { cluster, proc };
                if expected.remove(&key) {
                    assert_eq!(jobs.remove(&key), Some(job(proc)));
                } else {
                    expected.insert(key);
                    jobs.insert(key, job(proc));
                }
                assert!(
                    jobs.iter().map(|it| it.0).eq(expected.iter().copied()),
                    "{seed}"
                );
                assert_eq!(jobs.len(), expected.len());
            }
        }
    }
}
