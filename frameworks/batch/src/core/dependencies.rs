//! Clusters that wait for other jobs.
//!
//! A job has ended when it is no longer in the queue. The history is pruned, so the queue keeps a
//! durable record of each unsuccessful job for as long as a *dependent* cluster names its cluster.
//! Everything else is derived. Waiting jobs are [deferred](super::deferral).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use allotment_types::Timestamp;

use super::job::{JobCluster, JobKey};
use super::{QueueCore, QueueRecord};
use crate::internal::job_options;
use crate::internal::job_options::dependency::{Dependencies, DependencyKind, JobCondition};

/// How many ranges of recently failed jobs are remembered. They cover the moment between a
/// submission's look into the history and its arrival here.
const RECENT_FAILURES_MAX: usize = 4096;

/// Ordered so that the minimum is the state of "all of", and the maximum that of "one of".
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DependencyState {
    Unsatisfiable,
    Waiting,
    Satisfied,
}

/// The events of a cluster that concern a dependent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WatchedEvent {
    ClusterEnd,
    EveryJob,
    Job(u32),
}

#[derive(Debug)]
struct DependentCluster {
    dependencies: Dependencies,
    removes: bool,
    /// The state of the conditions that all its jobs share.
    shared: DependencyState,
    /// For a singleton: the cluster with its name that it waits for.
    predecessor: Option<u32>,
}

#[derive(Debug, Default)]
pub(super) struct JobDependencies {
    dependents: BTreeMap<u32, DependentCluster>,
    /// The awaited cluster, the event and the dependent.
    watches: BTreeSet<(u32, WatchedEvent, u32)>,
    /// The unsuccessful jobs of awaited clusters.
    pub(super) failed: BTreeSet<JobKey>,
    recent_failures: VecDeque<(u32, Range<u32>)>,
    /// The dependents to evaluate again, with the proc of the job that changed.
    due: BTreeSet<(u32, Option<u32>)>,
}

const fn watched_event(condition: &JobCondition) -> WatchedEvent {
    match (condition.proc, condition.kind) {
        (Some(proc), _) => WatchedEvent::Job(proc),
        (None, DependencyKind::Started | DependencyKind::Corresponding) => WatchedEvent::EveryJob,
        (None, _) => WatchedEvent::ClusterEnd,
    }
}

fn all_of(cluster: u32) -> std::ops::RangeInclusive<JobKey> {
    let key = |proc| JobKey { cluster, proc };
    key(0)..=key(u32::MAX)
}

impl JobDependencies {
    /// Registers a cluster if it has dependencies, and returns whether it does.
    pub(super) fn register(&mut self, id: u32, cluster: &JobCluster) -> bool {
        let Some(dependencies) = job_options::dependencies(&cluster.template) else {
            return false;
        };
        let conditions = dependencies.conditions.iter();
        (self.watches).extend(conditions.map(|it| (it.cluster, watched_event(it), id)));
        let dependent = DependentCluster {
            dependencies,
            removes: job_options::of(&cluster.template).remove_if_unsatisfiable(),
            shared: DependencyState::Waiting,
            predecessor: None,
        };
        self.dependents.insert(id, dependent);
        self.due.insert((id, None));
        true
    }

    fn is_awaited(&self, cluster: u32) -> bool {
        let next = self.watches.range((cluster, WatchedEvent::ClusterEnd, 0)..);
        next.take(1).any(|(awaited, ..)| *awaited == cluster)
    }

    fn notify(&mut self, cluster: u32, event: WatchedEvent, proc: Option<u32>) {
        let watches = (self.watches).range((cluster, event, 0)..=(cluster, event, u32::MAX));
        self.due.extend(watches.map(|(.., id)| (*id, proc)));
    }

    /// Notes that a job has started or ended.
    pub(super) fn on_job_changed(&mut self, key: JobKey) {
        self.notify(key.cluster, WatchedEvent::EveryJob, Some(key.proc));
        self.notify(key.cluster, WatchedEvent::Job(key.proc), None);
    }

    /// Whether an evaluation is outstanding.
    pub(super) fn is_due(&self) -> bool {
        !self.due.is_empty()
    }
}

impl QueueCore {
    /// Notes that jobs have ended without success.
    pub(super) fn note_failures(&mut self, cluster: u32, procs: Range<u32>) {
        let recent = &mut self.dependencies.recent_failures;
        match recent.back_mut() {
            Some((id, last)) if *id == cluster && last.end == procs.start => last.end = procs.end,
            _ => recent.push_back((cluster, procs.clone())),
        }
        if recent.len() > RECENT_FAILURES_MAX {
            recent.pop_front();
        }
        self.keep_failures(cluster, procs);
    }

    fn keep_failures(&mut self, cluster: u32, procs: Range<u32>) {
        if !self.dependencies.is_awaited(cluster) {
            return;
        }
        for key in procs.map(|proc| JobKey { cluster, proc }) {
            if self.dependencies.failed.insert(key) {
                self.out.persist.push(QueueRecord::Failure(key));
                self.dependencies.on_job_changed(key);
            }
        }
    }

    /// Notes that jobs which had ended are in the queue again.
    pub(super) fn forget_failures(&mut self, cluster: u32, procs: &BTreeSet<u32>) {
        let all = &mut self.dependencies;
        for (id, range) in std::mem::take(&mut all.recent_failures) {
            let mut start = range.start;
            for proc in procs.range(range.clone()).filter(|_| id == cluster) {
                (all.recent_failures).extend((start < *proc).then_some((id, start..*proc)));
                start = proc + 1;
            }
            (all.recent_failures).extend((start < range.end).then_some((id, start..range.end)));
        }
        for proc in procs.iter().copied() {
            let key = JobKey { cluster, proc };
            if all.failed.remove(&key) {
                self.out.persist.push(QueueRecord::FailureForgotten(key));
            }
            all.on_job_changed(key);
        }
        all.notify(cluster, WatchedEvent::ClusterEnd, None);
    }

    /// Adds the failures from before a submission: those in the history, and the most recent ones.
    pub(super) fn learn_failures(&mut self, from_history: &[JobKey]) {
        if !self.dependencies.is_due() {
            return;
        }
        let earlier = from_history
            .iter()
            .map(|it| (it.cluster, it.proc..it.proc + 1));
        for (cluster, procs) in earlier.chain(self.dependencies.recent_failures.clone()) {
            self.keep_failures(cluster, procs);
        }
    }

    /// Notifies the dependents of a cluster that has ended, and forgets its own dependencies.
    pub(super) fn end_dependencies(&mut self, id: u32) {
        let all = &mut self.dependencies;
        all.notify(id, WatchedEvent::ClusterEnd, None);
        all.notify(id, WatchedEvent::EveryJob, None);
        let Some(dependent) = all.dependents.remove(&id) else {
            return;
        };
        let conditions = dependent.dependencies.conditions.iter();
        let watches = conditions.map(|it| (it.cluster, watched_event(it)));
        let predecessor = dependent
            .predecessor
            .map(|it| (it, WatchedEvent::ClusterEnd));
        for (awaited, event) in watches.chain(predecessor) {
            self.unwatch(awaited, event, id);
        }
    }

    fn unwatch(&mut self, awaited: u32, event: WatchedEvent, dependent: u32) {
        let all = &mut self.dependencies;
        all.watches.remove(&(awaited, event, dependent));
        if !all.is_awaited(awaited) {
            for key in Vec::from_iter(all.failed.range(all_of(awaited)).copied()) {
                all.failed.remove(&key);
                self.out.persist.push(QueueRecord::FailureForgotten(key));
            }
        }
    }

    /// The state of one condition. `own` is the proc of the waiting job.
    fn condition_state(&self, condition: &JobCondition, own: u32) -> DependencyState {
        let JobCondition {
            kind,
            cluster,
            proc,
        } = *condition;
        let proc = proc.or_else(|| (kind == DependencyKind::Corresponding).then_some(own));
        let later = self.unmaterialized(cluster);
        let (is_unfinished, has_failed) = match proc.map(|proc| JobKey { cluster, proc }) {
            Some(key) => (
                self.jobs.get(&key).is_some() || later.contains(key.proc),
                self.dependencies.failed.contains(&key),
            ),
            None => (
                self.clusters.contains_key(&cluster),
                (self.dependencies.failed.range(all_of(cluster)).next()).is_some(),
            ),
        };
        let has_started = || match proc {
            Some(proc) => {
                (self.jobs.get(&JobKey { cluster, proc })).is_some_and(|it| it.starts > 0)
            }
            None => later.is_empty() && self.jobs.of_cluster(cluster, 0).all(|it| it.1.starts > 0),
        };
        match (kind, has_failed) {
            (DependencyKind::Started, _) if has_started() => DependencyState::Satisfied,
            _ if is_unfinished => DependencyState::Waiting,
            (DependencyKind::Succeeded | DependencyKind::Corresponding, true)
            | (DependencyKind::Failed, false) => DependencyState::Unsatisfiable,
            _ => DependencyState::Satisfied,
        }
    }

    /// Whether a job's dependencies let it start.
    pub(super) fn dependency_state(&self, key: JobKey) -> DependencyState {
        let dependent = self.dependencies.dependents.get(&key.cluster);
        let has_run = || self.jobs.get(&key).is_some_and(|job| job.starts > 0);
        let Some(dependent) = dependent.filter(|_| !has_run()) else {
            return DependencyState::Satisfied;
        };
        let conditions = dependent.dependencies.conditions.iter();
        let own = conditions.filter(|it| it.kind == DependencyKind::Corresponding);
        own.map(|it| self.condition_state(it, key.proc))
            .fold(dependent.shared, Ord::min)
    }

    /// Lets a singleton wait for the latest earlier cluster with its name and owner.
    fn find_predecessor(&mut self, id: u32) {
        let Some((dependent, own)) = (self.dependencies.dependents.get_mut(&id))
            .zip(self.clusters.get(&id))
            .filter(|(dependent, _)| dependent.dependencies.is_singleton)
        else {
            return;
        };
        let mut earlier = self.clusters.range(..id).rev();
        let found =
            earlier.find(|(_, it)| it.owner == own.owner && it.batch_name == own.batch_name);
        let found = found.map(|(id, _)| *id);
        let previous = std::mem::replace(&mut dependent.predecessor, found);
        if let Some(previous) = previous.filter(|it| Some(*it) != found) {
            // It has ended. Its failures stay, in case a condition names it too.
            let conditions = &dependent.dependencies.conditions;
            if conditions.iter().all(|it| it.cluster != previous) {
                self.unwatch(previous, WatchedEvent::ClusterEnd, id);
            }
        }
        let watch = found.map(|found| (found, WatchedEvent::ClusterEnd, id));
        self.dependencies.watches.extend(watch);
    }

    fn shared_state(&self, dependent: &DependentCluster) -> DependencyState {
        let dependencies = &dependent.dependencies;
        let singleton = dependencies
            .is_singleton
            .then_some(match dependent.predecessor {
                Some(_) => DependencyState::Waiting,
                None => DependencyState::Satisfied,
            });
        let conditions = dependencies.conditions.iter();
        let shared = conditions.filter(|it| it.kind != DependencyKind::Corresponding);
        let states = shared
            .map(|it| self.condition_state(it, 0))
            .chain(singleton);
        let state = match dependencies.needs_only_one {
            true => states.max(),
            false => states.min(),
        };
        state.unwrap_or(DependencyState::Satisfied)
    }

    /// Releases or removes the jobs whose dependencies have changed in this step.
    pub(super) fn settle_dependencies(&mut self, now: Timestamp) {
        let mut settled = None;
        while let Some((id, proc)) = self.dependencies.due.pop_first() {
            let mut keys = Vec::from_iter(proc.map(|proc| JobKey { cluster: id, proc }));
            if settled.replace(id) != Some(id) {
                self.find_predecessor(id);
                let dependent = self.dependencies.dependents.get(&id);
                let state = dependent.map(|dependent| self.shared_state(dependent));
                if let Some((dependent, state)) =
                    self.dependencies.dependents.get_mut(&id).zip(state)
                    && std::mem::replace(&mut dependent.shared, state) != state
                {
                    keys = self.jobs_of(id).collect();
                    if state == DependencyState::Unsatisfiable
                        && let Some(first) = keys.first()
                    {
                        self.mail_invalid_dependency(*first);
                    }
                }
            }
            let removes = (self.dependencies.dependents.get(&id)).is_some_and(|it| it.removes);
            for key in keys {
                self.review_start_time(key);
                if removes
                    && self.dependency_state(key) == DependencyState::Unsatisfiable
                    && let Some(cause) = self.describe_dependency(key)
                {
                    self.remove(now, key, &cause);
                }
            }
        }
    }

    /// The first condition that keeps a job from starting, as a clause.
    fn describe_dependency(&self, key: JobKey) -> Option<String> {
        let state = self.dependency_state(key);
        let dependent = self.dependencies.dependents.get(&key.cluster);
        let dependent = dependent.filter(|_| state != DependencyState::Satisfied)?;
        let mut conditions = dependent.dependencies.conditions.iter();
        let Some(condition) = conditions.find(|it| self.condition_state(it, key.proc) == state)
        else {
            let earlier = dependent.predecessor?;
            return Some(format!(
                "it waits for job {earlier}, which has the same name"
            ));
        };
        let own = (condition.kind == DependencyKind::Corresponding).then_some(key.proc);
        let job = match condition.proc.or(own) {
            Some(proc) => format!("{}.{proc}", condition.cluster),
            None => condition.cluster.to_string(),
        };
        Some(match (state, condition.kind) {
            (DependencyState::Unsatisfiable, DependencyKind::Failed) => {
                format!("it depends on a failure of job {job}, which has succeeded")
            }
            (DependencyState::Unsatisfiable, _) => {
                format!("it depends on job {job}, which has not succeeded")
            }
            (_, DependencyKind::Started) => format!("it waits for job {job} to start"),
            (_, DependencyKind::Ended) => format!("it waits for job {job} to end"),
            (_, DependencyKind::Failed) => format!("it waits for job {job} to fail"),
            _ => format!("it waits for job {job} to succeed"),
        })
    }

    /// Why a job's dependencies keep it from starting, if they do.
    pub(super) fn explain_dependency(&self, key: JobKey) -> Option<String> {
        let cause = self.describe_dependency(key)?;
        Some(match self.dependency_state(key) {
            DependencyState::Unsatisfiable => {
                format!("{cause}, so it will never start; remove it with `allot job rm {key}`")
            }
            _ => cause,
        })
    }

    /// The conditions of a cluster that are not satisfied, as Slurm shows them.
    pub(super) fn open_dependencies(&self, id: u32) -> Option<String> {
        let dependent = self.dependencies.dependents.get(&id)?;
        let dependencies = &dependent.dependencies;
        let (next, _) = self
            .jobs
            .of_cluster(id, 0)
            .find(|(_, job)| job.starts == 0)?;
        if self.dependency_state(next) == DependencyState::Satisfied {
            return None;
        }
        let open = dependencies.conditions.iter().filter_map(|condition| {
            let awaited = self.clusters.get(&condition.cluster);
            let is_array = condition.proc.is_none() && awaited.is_some_and(|it| it.array.is_some());
            let state = match self.condition_state(condition, next.proc) {
                DependencyState::Satisfied => return None,
                DependencyState::Waiting => "unfulfilled",
                DependencyState::Unsatisfiable => "failed",
            };
            Some(format!(
                "{condition}{}({state})",
                if is_array { "_*" } else { "" }
            ))
        });
        let singleton = dependent
            .predecessor
            .map(|_| "singleton(unfulfilled)".to_owned());
        Some(Vec::from_iter(open.chain(singleton)).join(dependencies.separator()))
    }

    /// The jobs that have never started, in clusters with dependencies that keep them waiting.
    pub fn n_waiting_for_dependencies(&self) -> usize {
        let keys = self.idle.deferred();
        keys.filter(|key| self.dependency_state(*key) != DependencyState::Satisfied)
            .count()
    }
}
