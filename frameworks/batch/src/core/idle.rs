//! Idle jobs in scheduling order, grouped by resource request.
//!
//! Jobs of one size form a line (a sorted queue), so filling an offer examines only the head of
//! each line and not every job. The cost of a launch grows with the number of distinct sizes in its
//! role.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use allotment_types::Timestamp;

use super::job::{JobKey, JobSize};
use super::order::JobOrder;

/// The sort key of an idle job: priority, then submission time with the delay of the [`JobOrder`],
/// then job id.
pub type IdleOrderKey = (Reverse<i32>, Timestamp, JobKey);

/// All idle jobs.
#[derive(Debug, Default)]
pub struct IdleJobs {
    order: JobOrder,
    lines: BTreeMap<JobSize, BTreeSet<IdleOrderKey>>,
    len: usize,
    /// The clusters whose idle jobs are only counted, because they wait for their files.
    parked: BTreeMap<u32, usize>,
    /// The idle jobs that are in no line, because they wait for their start time or for other jobs.
    deferred: BTreeSet<JobKey>,
    /// The sizes of each account's lines.
    by_account: BTreeMap<u32, BTreeSet<JobSize>>,
    /// The accounts whose lines have changed since [`Self::take_changed_accounts`].
    changed_accounts: BTreeSet<u32>,
}

impl IdleJobs {
    /// No jobs yet.
    pub fn new(order: JobOrder) -> Self {
        Self {
            order,
            ..Self::default()
        }
    }

    /// The sort key of a job.
    pub fn position(
        &self,
        size: JobSize,
        priority: i32,
        submitted: Timestamp,
        job: JobKey,
    ) -> IdleOrderKey {
        (Reverse(priority), submitted + self.order.delay(size), job)
    }

    /// The number of idle jobs that are not parked.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no idle jobs.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The accounts whose lines have changed since the last call.
    pub fn take_changed_accounts(&mut self) -> BTreeSet<u32> {
        std::mem::take(&mut self.changed_accounts)
    }

    /// The accounts that have lines, each with their sizes.
    pub fn accounts(&self) -> impl Iterator<Item = (u32, &BTreeSet<JobSize>)> {
        (self.by_account.iter()).map(|(account, sizes)| (*account, sizes))
    }

    /// The first job of a line.
    pub fn head(&self, size: JobSize) -> Option<IdleOrderKey> {
        self.lines.get(&size)?.first().copied()
    }

    /// Keeps the jobs of a cluster out of the lines. None of them may be inserted at this time.
    pub fn park(&mut self, cluster: u32) {
        self.parked.insert(cluster, 0);
    }

    /// Reverses [`Self::park`], under the same condition.
    pub fn unpark(&mut self, cluster: u32) {
        self.parked.remove(&cluster);
    }

    /// Whether the jobs of a cluster are parked.
    pub fn is_parked(&self, cluster: u32) -> bool {
        self.parked.contains_key(&cluster)
    }

    /// The number of parked jobs.
    pub fn n_parked(&self) -> usize {
        self.parked.values().sum()
    }

    /// Makes insertions and removals of a job do nothing, or work again. It must be in no line.
    pub fn set_deferred(&mut self, job: JobKey, is_deferred: bool) {
        match is_deferred {
            true => self.deferred.insert(job),
            false => self.deferred.remove(&job),
        };
    }

    /// Whether a job waits for its start time.
    pub fn is_deferred(&self, job: JobKey) -> bool {
        self.deferred.contains(&job)
    }

    /// All such jobs.
    pub fn deferred(&self) -> impl Iterator<Item = JobKey> {
        self.deferred.iter().copied()
    }

    /// The number of such jobs.
    pub fn n_deferred(&self) -> usize {
        self.deferred.len()
    }

    /// Adds a job to its line.
    pub fn insert(&mut self, size: JobSize, priority: i32, submitted: Timestamp, job: JobKey) {
        if self.is_deferred(job) {
            return;
        }
        if let Some(n_parked) = self.parked.get_mut(&job.cluster) {
            *n_parked += 1;
            return;
        }
        let position = self.position(size, priority, submitted, job);
        let line = self.lines.entry(size).or_insert_with(|| {
            self.by_account
                .entry(size.account)
                .or_default()
                .insert(size);
            BTreeSet::new()
        });
        if line.insert(position) {
            self.len += 1;
            self.changed_accounts.insert(size.account);
        }
    }

    /// Removes a job from its line.
    pub fn remove(&mut self, size: JobSize, priority: i32, submitted: Timestamp, job: JobKey) {
        self.remove_at(size, self.position(size, priority, submitted, job));
    }

    /// Removes the job with this sort key.
    pub fn remove_at(&mut self, size: JobSize, position: IdleOrderKey) {
        if self.is_deferred(position.2) {
            return;
        }
        if let Some(n_parked) = self.parked.get_mut(&position.2.cluster) {
            *n_parked = n_parked.saturating_sub(1);
            return;
        }
        let Some(line) = self.lines.get_mut(&size) else {
            return;
        };
        if line.remove(&position) {
            self.len -= 1;
            self.changed_accounts.insert(size.account);
        }
        if line.is_empty() {
            self.lines.remove(&size);
            let sizes = self.by_account.entry(size.account).or_default();
            sizes.remove(&size);
            if sizes.is_empty() {
                self.by_account.remove(&size.account);
            }
        }
    }

    /// The length of a line.
    pub fn count(&self, size: JobSize) -> usize {
        self.lines.get(&size).map_or(0, BTreeSet::len)
    }

    /// The jobs of a line that sort before `end`, or all of them for `None`.
    pub fn before(
        &self,
        size: JobSize,
        end: Option<IdleOrderKey>,
    ) -> impl Iterator<Item = IdleOrderKey> {
        let line = self.lines.get(&size).into_iter().flatten().copied();
        line.take_while(move |position| end.is_none_or(|end| *position < end))
    }

    /// The first job of each size.
    pub fn heads(&self) -> impl Iterator<Item = (JobSize, IdleOrderKey)> {
        self.heads_where(|_| true)
    }

    /// The first job of each selected size. Reading a head costs more than testing its size.
    pub(super) fn heads_where(
        &self,
        selects: impl Fn(JobSize) -> bool,
    ) -> impl Iterator<Item = (JobSize, IdleOrderKey)> {
        self.lines
            .iter()
            .filter(move |(size, _)| selects(**size))
            .filter_map(|(size, line)| Some((*size, *line.first()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_are_grouped_by_size_and_ordered_by_priority() {
        let small = JobSize {
            cpus_milli: 500,
            memory_mib: 1,
            disk_mib: 0,
            runtime_secs: 0,
            ports: 0,
            gpus_milli: 0,
            nodes: 0,
            revocable: false,
            account: 0,
            autocluster: 0,
        };
        let big = JobSize {
            cpus_milli: 4000,
            ..small
        };
        let key = |proc| JobKey { cluster: 1, proc };
        let mut idle = IdleJobs::default();
        idle.insert(small, 0, Timestamp::ZERO, key(0));
        idle.insert(big, 5, Timestamp::ZERO, key(1));
        idle.insert(small, 1, Timestamp::ZERO, key(2));
        let first = idle.heads().min_by_key(|(_, position)| *position);
        assert_eq!(first.unwrap().0, big, "the big one has priority");
        assert_eq!([idle.count(big), idle.count(small)], [1, 2]);
        for expected in [2, 0, 1] {
            let (size, (priority, submitted, job)) = idle.heads().next().unwrap();
            assert_eq!(job, key(expected));
            idle.remove(size, priority.0, submitted, job);
        }
        assert!(idle.is_empty());
    }
}
