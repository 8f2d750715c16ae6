//! Late materialization: a cluster with `max_materialize` or `max_idle` creates its jobs on demand.
//!
//! A job that is not materialized has no state, no events and no history. It costs only its
//! description. If it is removed alone, it is materialized out of order and ends at once.
//!
//! A *factory* is the state from which such a cluster creates (*materializes*) its remaining jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use allotment_proto::internal::allot::{JobSpec, JobView};
use allotment_types::Timestamp;

use super::event_log::JobLogEvent;
use super::job::{BatchJob, JobCluster, JobKey};
use super::{JobAction, QueueCore, QueueEffect, QueueRecord, edits};

/// The durable state of a factory.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredFactory {
    /// The number of the next job.
    #[prost(uint32, tag = "1")]
    pub next: u32,
    /// The whole cluster was held.
    #[prost(bool, tag = "2")]
    pub paused: bool,
    /// Edits of the whole cluster, which later jobs get too.
    #[prost(message, optional, tag = "3")]
    pub edits: Option<JobSpec>,
}

#[derive(Debug)]
struct JobFactory {
    stored: StoredFactory,
    /// Its jobs that have started and not ended. As in HTCondor, they do not count for `max_idle`.
    started: BTreeSet<u32>,
    /// Its jobs after the next one that have been removed. Their history records store this.
    removed_early: BTreeSet<u32>,
}

/// The jobs of a cluster that are not materialized yet.
#[derive(Debug, Clone)]
pub struct UnmaterializedJobs<'a> {
    bounds: Range<u32>,
    removed: &'a BTreeSet<u32>,
}

impl<'a> UnmaterializedJobs<'a> {
    /// The numbers from the first of them to the cluster's end, which include removed jobs.
    pub fn bounds(&self) -> Range<u32> {
        self.bounds.clone()
    }

    pub(crate) fn contains(&self, proc: u32) -> bool {
        self.bounds.contains(&proc) && !self.removed.contains(&proc)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bounds.is_empty()
    }

    pub(crate) fn count(&self) -> u32 {
        u32::try_from(self.bounds.len() - self.removed.len()).unwrap_or(u32::MAX)
    }

    pub(crate) fn procs(self) -> impl Iterator<Item = u32> + 'a {
        self.bounds.filter(|proc| !self.removed.contains(proc))
    }
}

/// The clusters that materialize jobs on demand.
#[derive(Debug, Default)]
pub(super) struct Factories {
    by_cluster: BTreeMap<u32, JobFactory>,
    /// Those that may have room for more jobs.
    due: BTreeSet<u32>,
}

/// Why a factory creates no job now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FactoryStopReason {
    Done,
    Paused,
    MaxMaterialize(u32),
    MaxIdle(u32),
    QueueFull,
}

fn has_started(job: &BatchJob) -> bool {
    job.running().is_some() || (job.starts > 0 && job.hold().is_some())
}

impl JobFactory {
    /// Notes that job `proc` exists or has existed, and moves on to the first that has not.
    fn mark_materialized(&mut self, proc: u32) {
        self.removed_early.insert(proc);
        while self.removed_early.remove(&self.stored.next) {
            self.stored.next += 1;
        }
    }

    fn stop_reason(&self, cluster: &JobCluster) -> Option<FactoryStopReason> {
        let limit = |field: fn(&JobSpec) -> Option<u32>| {
            let edited = self.stored.edits.as_ref().and_then(field);
            edited
                .or_else(|| field(&cluster.template))
                .unwrap_or(u32::MAX)
        };
        let (max_jobs, max_idle) = (limit(|s| s.max_running), limit(|s| s.max_idle));
        let ended = cluster.completed + cluster.failed + cluster.removed;
        let present = self.stored.next as usize + self.removed_early.len() - ended as usize;
        let idle = present.saturating_sub(self.started.len());
        if self.stored.next >= cluster.total {
            Some(FactoryStopReason::Done)
        } else if self.stored.paused {
            Some(FactoryStopReason::Paused)
        } else if present >= max_jobs as usize {
            Some(FactoryStopReason::MaxMaterialize(max_jobs))
        } else {
            (idle >= max_idle as usize).then_some(FactoryStopReason::MaxIdle(max_idle))
        }
    }
}

impl QueueCore {
    /// Lets a cluster that was just admitted create the rest of its jobs on demand, except those
    /// that are `removed_early`.
    pub(super) fn add_factory(&mut self, id: u32, stored: StoredFactory, removed_early: &[u32]) {
        let started = self
            .jobs
            .of_cluster(id, 0)
            .filter(|(_, job)| has_started(job));
        let mut factory = JobFactory {
            stored,
            started: started.map(|(key, _)| key.proc).collect(),
            removed_early: BTreeSet::new(),
        };
        if let Some(cluster) = self.clusters.get_mut(&id) {
            for proc in removed_early {
                factory.mark_materialized(*proc);
                cluster.removed += 1;
            }
        }
        self.factories.by_cluster.insert(id, factory);
        self.factories.due.insert(id);
    }

    /// Updates the factory after one of its jobs changed or ended.
    pub(super) fn note_for_factory(&mut self, key: JobKey) {
        let Some(factory) = self.factories.by_cluster.get_mut(&key.cluster) else {
            return;
        };
        if self.jobs.get(&key).is_some_and(has_started) {
            factory.started.insert(key.proc);
        } else {
            factory.started.remove(&key.proc);
        }
        self.factories.due.insert(key.cluster);
    }

    /// The jobs of a cluster that are not materialized yet.
    pub fn unmaterialized(&self, id: u32) -> UnmaterializedJobs<'_> {
        static NONE: BTreeSet<u32> = BTreeSet::new();
        let factory_and_cluster = self
            .factories
            .by_cluster
            .get(&id)
            .zip(self.clusters.get(&id));
        let (bounds, removed) = factory_and_cluster.map_or((0..0, &NONE), |(factory, cluster)| {
            (factory.stored.next..cluster.total, &factory.removed_early)
        });
        UnmaterializedJobs { bounds, removed }
    }

    fn factory_stop_reason(&self, id: u32) -> Option<FactoryStopReason> {
        let Some((factory, cluster)) = self
            .factories
            .by_cluster
            .get(&id)
            .zip(self.clusters.get(&id))
        else {
            return Some(FactoryStopReason::Done);
        };
        let is_full = self.jobs.len() as u64 >= self.settings.queue_max;
        factory
            .stop_reason(cluster)
            .or_else(|| is_full.then_some(FactoryStopReason::QueueFull))
    }

    /// Creates all jobs for which there is room.
    pub(super) fn materialize(&mut self, now: Timestamp) {
        for id in std::mem::take(&mut self.factories.due) {
            let next = |core: &Self| core.unmaterialized(id).bounds.start;
            let first = next(self);
            let stop = loop {
                match self.factory_stop_reason(id) {
                    Some(stop) => break stop,
                    None => self.materialize_job(now, id, next(self)),
                }
            };
            if next(self) > first {
                self.persist_factory(id);
            }
            // The end of any job makes room in the queue.
            if stop == FactoryStopReason::QueueFull {
                self.factories.due.insert(id);
            }
        }
    }

    /// Materializes a job that is not yet, whatever the limits. The caller must remove it at once.
    pub(super) fn materialize_for_removal(&mut self, now: Timestamp, key: JobKey) {
        if self.unmaterialized(key.cluster).contains(key.proc) {
            self.materialize_job(now, key.cluster, key.proc);
            self.persist_factory(key.cluster);
        }
    }

    fn materialize_job(&mut self, now: Timestamp, id: u32, proc: u32) {
        let Some(factory) = self.factories.by_cluster.get_mut(&id) else {
            return;
        };
        let edits = factory.stored.edits.clone();
        factory.mark_materialized(proc);
        let Some(cluster) = self.clusters.remove(&id) else {
            return;
        };
        let key = JobKey { cluster: id, proc };
        let mut job = self.as_submitted((id, &cluster), proc);
        self.register_job(key, &mut job, cluster.submitted);
        self.jobs.push(key, job);
        self.clusters.insert(id, cluster);
        self.review_start_time(key);
        if let Some(edits) = edits {
            self.edit(key, &edits, edits::EditSource::User);
        }
        self.log_submission(now, id, proc..proc + 1);
    }

    pub(super) fn persist_factory(&mut self, id: u32) {
        if let Some(factory) = self.factories.by_cluster.get(&id) {
            let stored = Box::new(factory.stored.clone());
            self.out.persist.push(QueueRecord::Factory(id, stored));
        }
    }

    /// Applies an action on a whole cluster to its factory, after it was applied to the cluster's
    /// jobs. Returns whether the factory changed.
    pub(super) fn act_on_factory(
        &mut self,
        now: Timestamp,
        id: u32,
        action: JobAction,
        reason: &str,
    ) -> bool {
        let pending = self.unmaterialized(id);
        let (procs, n_pending) = (pending.bounds(), pending.count());
        let factory = self.factories.by_cluster.get_mut(&id);
        let Some(factory) = factory.filter(|_| !procs.is_empty()) else {
            return false;
        };
        let event = match (action, factory.stored.paused) {
            (JobAction::Remove | JobAction::RemoveAs(_), _) => {
                if let Some(cluster) = self.clusters.get_mut(&id) {
                    cluster.removed += n_pending;
                }
                self.note_failures(id, procs.clone());
                self.out.then.push(QueueEffect::Dropped(id, procs));
                self.close_if_done(now, id, None);
                return true;
            }
            (JobAction::Hold | JobAction::HoldWith(_), false) => {
                JobLogEvent::FactoryPaused { reason }
            }
            (JobAction::Release, true) => JobLogEvent::FactoryResumed { reason },
            _ => return false,
        };
        factory.stored.paused = action != JobAction::Release;
        self.factories.due.insert(id);
        self.persist_factory(id);
        self.log_cluster(now, id, event);
        true
    }

    /// Stores an edit of a whole cluster for the jobs that are not materialized yet. Returns
    /// whether there are any.
    pub(super) fn edit_factory(&mut self, id: u32, changes: &JobSpec) -> bool {
        let has_more = !self.unmaterialized(id).is_empty();
        let Some(factory) = self.factories.by_cluster.get_mut(&id).filter(|_| has_more) else {
            return false;
        };
        let before = factory.stored.edits.take().unwrap_or_default();
        factory.stored.edits = Some(edits::merge_changes(&before, changes));
        self.factories.due.insert(id);
        self.persist_factory(id);
        true
    }

    /// The edits that job `proc` gets when it is materialized.
    pub(super) fn pending_edits(&self, id: u32, proc: u32) -> Option<JobSpec> {
        let changes = self.factories.by_cluster.get(&id)?.stored.edits.as_ref()?;
        let cluster = self.clusters.get(&id)?;
        let submitted = cluster.spec(proc);
        let edited = edits::edited_job(cluster, proc, &submitted, changes);
        crate::internal::submit::spec::difference(&submitted, edited)
    }

    /// Logs the end of a cluster that has a factory, and removes the factory.
    pub(super) fn end_factory(&mut self, now: Timestamp, id: u32, last: Option<u32>) {
        let is_complete = self.unmaterialized(id).is_empty();
        if let Some(factory) = self.factories.by_cluster.remove(&id) {
            let jobs = factory.stored.next;
            // Each spooled job has its own log, and they are downloaded in the order of their ends.
            let is_spooled = (self.clusters.get(&id)).is_some_and(|it| it.template.spool.is_some());
            let proc = last.filter(|_| is_spooled).unwrap_or(0);
            let event = JobLogEvent::ClusterRemoved { jobs, is_complete };
            self.log(now, JobKey { cluster: id, proc }, event);
        }
    }

    /// The view of a job that is not materialized yet, with the reason.
    pub fn preview(&self, key: JobKey) -> Option<JobView> {
        let id = key.cluster;
        let pending = self.unmaterialized(id);
        let cluster = self.clusters.get(&id)?;
        if !pending.contains(key.proc) {
            return None;
        }
        let reason = match self.factory_stop_reason(id)? {
            FactoryStopReason::Paused => {
                format!("its cluster is held; run `allot job release {id}`")
            }
            FactoryStopReason::MaxMaterialize(max) => {
                format!("max_materialize allows {max} jobs in the queue at a time")
            }
            FactoryStopReason::MaxIdle(max) => format!("max_idle allows {max} idle jobs at a time"),
            FactoryStopReason::QueueFull | FactoryStopReason::Done => {
                "the queue is full".to_owned()
            }
        };
        let (size, priority) =
            cluster.size_and_priority(key.proc, None, self.settings.default_memory_mib);
        let mut job = BatchJob::new(size, priority, cluster.submitted);
        let next = pending.bounds.start;
        job.reason = Some(
            format!("it is not materialized yet (the next job is {id}.{next}): {reason}").into(),
        );
        Some(self.view(key, &job, cluster))
    }
}
