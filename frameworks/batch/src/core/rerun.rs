//! Returns finished jobs of `sbatch` from the history to the queue, for `scontrol requeue`.

use std::collections::{BTreeMap, BTreeSet};

use super::actions::HELD_BY_USER;
use super::job::{JobCluster, JobKey};
use super::record::{FinishedJobOutcome, StoredCluster, StoredEnd, StoredJob, restore_job_state};
use super::{QueueCore, QueueRecord};

/// Jobs of one cluster that are to run again, with what the history has about it.
#[derive(Debug)]
pub(crate) struct RerunRequest {
    pub(crate) id: u32,
    pub(crate) cluster: JobCluster,
    /// Whether the leader does not see its files.
    pub(crate) is_remote: bool,
    /// All its entries in the history.
    pub(crate) ends: BTreeMap<u32, StoredEnd>,
    pub(crate) procs: BTreeSet<u32>,
    /// The unsuccessful jobs that it depends on.
    pub(crate) failures: Vec<JobKey>,
    pub(crate) holds: bool,
    pub(crate) reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RerunError {
    /// The cluster may also have ended only after the history was read.
    #[error(
        "the history no longer has all jobs of array {0}; submit those indices again with \
         `sbatch --array`"
    )]
    Incomplete(u32),
    #[error(
        "the queue has reached its limit of {0} unfinished jobs; wait for some to finish, or raise \
         `allot batch --queue-max`"
    )]
    Full(u64),
}

impl QueueCore {
    /// Returns how many jobs are in the queue again.
    pub(crate) fn rerun(&mut self, mut request: RerunRequest) -> Result<u32, RerunError> {
        let id = request.id;
        let key = |proc| JobKey { cluster: id, proc };
        (request.procs)
            .retain(|proc| request.ends.contains_key(proc) && self.jobs.get(&key(*proc)).is_none());
        if request.procs.is_empty() {
            return Ok(0);
        }
        if (self.jobs.len() + request.procs.len()) as u64 > self.settings.queue_max {
            return Err(RerunError::Full(self.settings.queue_max));
        }
        if !self.clusters.contains_key(&id) {
            self.reopen(&request)?;
        }
        let Some(mut cluster) = self.clusters.remove(&id) else {
            return Ok(0);
        };
        let ends =
            || (request.procs.iter()).filter_map(|it| Some((key(*it), request.ends.get(it)?)));
        for (key, end) in ends() {
            *match end.outcome() {
                FinishedJobOutcome::Succeeded => &mut cluster.completed,
                FinishedJobOutcome::Failed => &mut cluster.failed,
                FinishedJobOutcome::Removed => &mut cluster.removed,
            } -= 1;
            let stored = StoredJob {
                status: if request.holds { 5 } else { 1 },
                hold_code: if request.holds { HELD_BY_USER } else { 0 },
                since: self.now.as_nanos(),
                starts: end.starts,
                completions: end.completions,
                reason: Some(request.reason.clone()),
                run: end.run.clone(),
                edits: end.edits.clone(),
                ..StoredJob::default()
            };
            let mut job = self.as_submitted((id, &cluster), key.proc);
            restore_job_state(&mut job, &stored);
            self.recompute_size((id, &cluster), key.proc, &mut job);
            self.register_periodic_policies(id, job.edits.as_deref());
            self.register_start_times(id, job.edits.as_deref());
            self.register_job(key, &mut job, cluster.submitted);
            self.jobs.insert(key, job);
            self.persist_job(key);
            (self.out.persist).push(QueueRecord::Dismissed(key, end.sequence));
        }
        self.clusters.insert(id, cluster);
        self.forget_failures(id, &request.procs);
        self.learn_failures(&request.failures);
        ends().for_each(|(key, _)| self.review_start_time(key));
        Ok(u32::try_from(request.procs.len()).unwrap_or(u32::MAX))
    }

    /// Adds a cluster whose jobs have all ended.
    fn reopen(&mut self, request: &RerunRequest) -> Result<(), RerunError> {
        let (id, cluster) = (request.id, request.cluster.clone());
        // The next leader would run the jobs that have no entry.
        if request.ends.len() != cluster.total as usize {
            return Err(RerunError::Incomplete(id));
        }
        let stored = Box::new(StoredCluster::from(&cluster));
        self.out.persist.push(QueueRecord::Cluster(id, stored));
        let mut ended = BTreeMap::new();
        for (proc, end) in &request.ends {
            let key = JobKey {
                cluster: id,
                proc: *proc,
            };
            // The entry may have been pruned since it was read.
            (self.out.persist).push(QueueRecord::Ended(key, Box::new(end.clone())));
            ended.insert(key, end.outcome());
        }
        if request.is_remote {
            self.remote.clusters.insert(id);
        }
        let total = cluster.total;
        self.admit_cluster(id, cluster, total, &BTreeMap::new(), &ended);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use allotment_proto::internal::allot::{
        ClusterSubmission, JobSelection, JobSpec, ListHistoryRequest, ProcRun, SubmitJobsRequest,
    };
    use allotment_types::{Random, Role, Timestamp};

    use super::*;
    use crate::internal::core::sharing::FileSharing;
    use crate::internal::core::{JobAction, JobOrder, QueueInput, QueueSettings};
    use crate::internal::store::QueueStore;

    const N_JOBS: u32 = 6;
    const NOW: Timestamp = Timestamp::from_nanos(1);

    fn start(directory: &std::path::Path) -> (QueueStore, QueueCore) {
        let settings = QueueSettings {
            hostname: "login".to_owned(),
            default_memory_mib: 1,
            queue_max: 100,
            zone: jiff::tz::TimeZone::UTC,
            seed: 0,
            role: Role::star(),
            container_user: None,
            limits: BTreeMap::new(),
            spool_dir: "/spool".to_owned(),
            maps: allotment_classads::UserMaps::default(),
            unreachable_grace: Duration::ZERO,
            sharing: FileSharing::default(),
            order: JobOrder::FairShare,
        };
        let (store, stored) = QueueStore::open(directory, 100).unwrap();
        (store, QueueCore::recover(settings, stored, NOW))
    }

    fn submission() -> QueueInput {
        let cluster = ClusterSubmission {
            template: JobSpec {
                executable: Some("/bin/true".to_owned()),
                initial_dir: Some("/".to_owned()),
                ..JobSpec::default()
            },
            procs: vec![ProcRun {
                count: N_JOBS,
                changes: None,
            }],
            ..ClusterSubmission::default()
        };
        let request = SubmitJobsRequest {
            clusters: vec![cluster],
        };
        QueueInput::Submit { ticket: 0, request }
    }

    /// A ledger says which jobs are unfinished, through removals, requeues and restarts.
    #[test]
    fn every_job_is_in_either_the_queue_or_the_history() {
        let (directory, mut random) = (tempfile::tempdir().unwrap(), Random::new(1));
        let (mut store, mut core) = start(directory.path());
        store.commit(core.step(NOW, submission()).persist).unwrap();
        let (mut unfinished, mut sequences) = (BTreeSet::from_iter(0..N_JOBS), BTreeSet::new());
        let mut n_reopened = 0;
        for _ in 0..150 {
            let proc = u32::try_from(random.below(N_JOBS.into())).unwrap();
            let key = JobKey { cluster: 1, proc };
            if unfinished.remove(&proc) {
                let removal = QueueInput::Act {
                    ticket: 0,
                    action: JobAction::Remove,
                    selection: JobSelection {
                        jobs: vec![key.into()],
                        ..JobSelection::default()
                    },
                    reason: None,
                };
                store.commit(core.step(NOW, removal).persist).unwrap();
                let end = store.reader().show(key).unwrap().unwrap().end;
                assert!(sequences.insert(end.sequence), "{} recurs", end.sequence);
            } else if unfinished.is_empty() || random.below(4) == 0 {
                n_reopened += u32::from(unfinished.is_empty());
                let mut request = || RerunRequest {
                    id: 1,
                    cluster: (*store.reader().show(key).unwrap().unwrap().cluster).clone(),
                    is_remote: false,
                    ends: store
                        .reader()
                        .ends_of(1, None)
                        .unwrap()
                        .into_iter()
                        .collect(),
                    procs: [proc].into(),
                    failures: Vec::new(),
                    holds: random.below(2) == 0,
                    reason: String::new(),
                };
                if unfinished.is_empty() {
                    let mut pruned = request();
                    pruned.ends.remove(&((proc + 1) % N_JOBS));
                    assert_eq!(core.rerun(pruned), Err(RerunError::Incomplete(1)));
                }
                assert_eq!(core.rerun(request()), Ok(1));
                store
                    .commit(core.step(NOW, QueueInput::Tick).persist)
                    .unwrap();
                unfinished.insert(proc);
            }
            if random.below(4) == 0 {
                drop(store);
                (store, core) = start(directory.path());
            }
            assert!(
                core.jobs_of(1)
                    .map(|it| it.proc)
                    .eq(unfinished.iter().copied())
            );
            assert_eq!(core.is_empty(), unfinished.is_empty());
            let (history, _) =
                (store.reader().history(&ListHistoryRequest::default(), 100)).unwrap();
            let mut all = Vec::from_iter(
                history
                    .iter()
                    .map(|it| it.key.proc)
                    .chain(unfinished.clone()),
            );
            all.sort_unstable();
            assert!(all.into_iter().eq(0..N_JOBS));
        }
        assert!(n_reopened > 3, "{n_reopened}");
    }
}
