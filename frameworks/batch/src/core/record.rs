//! The queue's persisted records, as compact messages, and recovery from them.
//!
//! A job that is unchanged since submission has no record of its own, so ten thousand such jobs
//! cost only their cluster's record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_proto::internal::allot::{JobSpec, JobTable, JobUser};
use allotment_types::{AgentId, FrameworkId, TaskId, Timestamp};

use super::QueueCore;
use super::accounts::StoredAccount;
use super::actions::HELD_BY_USER;
use super::eviction::Eviction;
use super::factory::StoredFactory;
use super::job::{
    ActiveRun, BatchJob, BatchJobState, JobCluster, JobKey, JobRun, KeptOutput, NodeState,
    ParallelNode, RunEnding, RunExit,
};
use super::remote_files::needs_machine;
use super::schedules::StoredSchedule;
use super::sharing::DirectFileAccess;
use super::submit_machine::SubmitMachine;
use crate::internal::job_options;
use crate::internal::table::IndexedJobTable;
use crate::summary::JobPhase;
pub use crate::wire::StoredExit;

/// HTCondor's code for jobs that were submitted held.
pub(super) const HELD_AT_SUBMISSION: u32 = 15;

/// One durable change.
#[derive(Debug, Clone, PartialEq)]
pub enum QueueRecord {
    /// The id of the next cluster.
    NextCluster(u32),
    /// The framework's id. `None` if the master has removed the framework.
    Framework(Option<FrameworkId>),
    /// A new cluster, or one that was relocated.
    Cluster(u32, Box<StoredCluster>),
    /// How far a cluster's jobs are materialized. Deleted when the cluster ends.
    Factory(u32, Box<StoredFactory>),
    /// The state of an unfinished job.
    Job(JobKey, Box<StoredJob>),
    /// The job has ended: its state is deleted and an entry is added to the history.
    Ended(JobKey, Box<StoredEnd>),
    /// A completed job is no longer left in the queue. Holds the sequence number of its history
    /// entry. If the job is unfinished again, that entry is deleted.
    Dismissed(JobKey, u64),
    /// No job of the cluster is left.
    ClusterEnded(u32),
    /// The fair-share state of an account.
    Account(String, Box<StoredAccount>),
    /// A schedule. `None` deletes it.
    Schedule(String, Option<Box<StoredSchedule>>),
    /// A job that other jobs depend on has ended without success.
    Failure(JobKey),
    /// No job depends on that job any more.
    FailureForgotten(JobKey),
    /// Event-log text, to be appended to `path` exactly once.
    Log {
        /// The absolute path of the log.
        path: String,
        /// Complete events.
        text: String,
        /// The user as whom the log is written. `None` means the queue's own user.
        user: Option<JobUser>,
        /// The machine that has the log. `None` means any.
        machine: Option<Arc<SubmitMachine>>,
    },
}

/// A cluster as it was submitted.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredCluster {
    /// The user who submitted it.
    #[prost(string, tag = "1")]
    pub owner: String,
    /// The display name.
    #[prost(string, tag = "2")]
    pub batch_name: String,
    /// Nanoseconds since the epoch.
    #[prost(fixed64, tag = "3")]
    pub submitted: u64,
    /// The description that its jobs share.
    #[prost(message, optional, tag = "4")]
    pub template: Option<JobSpec>,
    /// The changes to the template, for each range of consecutive jobs.
    #[prost(message, repeated, tag = "5")]
    pub runs: Vec<StoredChanges>,
    /// The number of jobs.
    #[prost(uint32, tag = "6")]
    pub total: u32,
    /// These replace `runs` for their jobs.
    #[prost(message, repeated, tag = "7")]
    pub tables: Vec<JobTable>,
    /// The machine with its files.
    #[prost(message, optional, tag = "8")]
    pub machine: Option<SubmitMachine>,
}

/// The changes to the template for the jobs from `first` on.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredChanges {
    /// The first job.
    #[prost(uint32, tag = "1")]
    pub first: u32,
    /// `None` means no changes.
    #[prost(message, optional, tag = "2")]
    pub changes: Option<JobSpec>,
}

/// An unfinished job.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredJob {
    /// 1 idle, 2 running, 5 held: HTCondor's JobStatus.
    #[prost(uint32, tag = "1")]
    pub status: u32,
    /// Nanoseconds since the epoch.
    #[prost(fixed64, tag = "2")]
    pub since: u64,
    /// The number of launches.
    #[prost(uint32, tag = "3")]
    pub starts: u32,
    /// The number of runs that exited on their own.
    #[prost(uint32, tag = "4")]
    pub completions: u32,
    /// HTCondor's `HoldReasonCode`.
    #[prost(uint32, tag = "5")]
    pub hold_code: u32,
    /// HTCondor's `HoldReasonSubCode`.
    #[prost(uint32, tag = "6")]
    pub hold_subcode: u32,
    /// Why the job is held or runs again.
    #[prost(string, optional, tag = "7")]
    pub reason: Option<String>,
    /// How the latest finished run ended.
    #[prost(message, optional, tag = "8")]
    pub exit: Option<StoredExit>,
    /// The current run, or else the latest.
    #[prost(message, optional, tag = "9")]
    pub run: Option<StoredRun>,
    /// The user's changes to its description.
    #[prost(message, optional, tag = "10")]
    pub edits: Option<JobSpec>,
    /// How many checkpoints it made.
    #[prost(uint32, tag = "11")]
    pub checkpoints: u32,
    /// The runs of nodes 1 and above.
    #[prost(message, repeated, tag = "12")]
    pub nodes: Vec<StoredRun>,
    /// Node 0 has ended, and the other nodes are being stopped.
    #[prost(bool, tag = "13")]
    pub closing: bool,
    /// How often it was held.
    #[prost(uint32, tag = "14")]
    pub holds: u32,
    /// Its run is being stopped for `reason`, and it is then held if it has a `hold_code`.
    #[prost(bool, tag = "15")]
    pub evicting: bool,
    /// Output of its run is kept in the spool.
    #[prost(bool, tag = "16")]
    pub has_kept_output: bool,
    /// The end of its run, if only the delivery of that output remains.
    #[prost(message, optional, tag = "17")]
    pub undelivered: Option<StoredEnding>,
    /// The program and files in `edits` at the latest launch, if they have been edited since.
    #[prost(message, optional, boxed, tag = "18")]
    pub launched_with: Option<Box<JobSpec>>,
    /// It leaves the queue after its eviction. It has a `hold_code` too, so that release 0.3.0 holds it.
    #[prost(bool, tag = "19")]
    pub is_removed: bool,
}

/// A run that has ended and whose last update is acknowledged.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredEnding {
    /// The exit status.
    #[prost(message, optional, tag = "1")]
    pub exit: Option<StoredExit>,
    /// The agent's remark.
    #[prost(string, optional, tag = "2")]
    pub remark: Option<String>,
    /// Bytes of output.
    #[prost(uint64, tag = "3")]
    pub sent: u64,
    /// The run reached its time limit.
    #[prost(bool, tag = "4")]
    pub has_timed_out: bool,
}

/// A run.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredRun {
    /// Task id.
    #[prost(string, tag = "1")]
    pub task: String,
    /// Agent id.
    #[prost(string, tag = "2")]
    pub agent: String,
    /// The agent's host.
    #[prost(string, tag = "3")]
    pub host: String,
    /// The agent's URL.
    #[prost(string, tag = "4")]
    pub agent_url: String,
    /// Nanoseconds since the epoch.
    #[prost(fixed64, tag = "5")]
    pub launched: u64,
    /// When it was seen running.
    #[prost(fixed64, optional, tag = "6")]
    pub started: Option<u64>,
    /// The host ports of its services.
    #[prost(uint32, repeated, tag = "7")]
    pub ports: Vec<u32>,
    /// For a node of a parallel job: whether it is fully processed.
    #[prost(bool, tag = "8")]
    pub done: bool,
    /// The destinations of its standard output and error, if they depend on the machine.
    #[prost(string, repeated, tag = "9")]
    pub outputs: Vec<String>,
    /// Which of the submitter's files it uses without a transfer.
    #[prost(message, optional, tag = "10")]
    pub direct: Option<DirectFileAccess>,
    /// For node 0 of a parallel job: the hosts of the other nodes.
    #[prost(string, repeated, tag = "11")]
    pub other_hosts: Vec<String>,
}

/// The history entry of a finished job.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredEnd {
    /// Increases with each finished job.
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    /// Removed rather than completed.
    #[prost(bool, tag = "2")]
    pub removed: bool,
    /// Whether the job succeeded.
    #[prost(bool, tag = "3")]
    pub success: bool,
    /// Nanoseconds since the epoch.
    #[prost(fixed64, tag = "4")]
    pub at: u64,
    /// The number of launches.
    #[prost(uint32, tag = "5")]
    pub starts: u32,
    /// The number of runs that exited on their own.
    #[prost(uint32, tag = "6")]
    pub completions: u32,
    /// The removal reason, or a remark on how the job ended.
    #[prost(string, optional, tag = "7")]
    pub reason: Option<String>,
    /// How its last run ended.
    #[prost(message, optional, tag = "8")]
    pub exit: Option<StoredExit>,
    /// Its last run.
    #[prost(message, optional, tag = "9")]
    pub run: Option<StoredRun>,
    /// The user's changes to its description.
    #[prost(message, optional, tag = "10")]
    pub edits: Option<JobSpec>,
    /// The job stays in the queue while its `LeaveJobInQueue` is true.
    #[prost(bool, tag = "11")]
    pub left: bool,
    /// How it failed, unless its program did.
    #[prost(enumeration = "JobPhase", optional, tag = "12")]
    pub failure: Option<i32>,
    /// The uid that `scancel` stated.
    #[prost(uint32, optional, tag = "13")]
    pub cancelled_by: Option<u32>,
}

/// How a job left the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FinishedJobOutcome {
    /// It completed successfully.
    Succeeded,
    /// It completed unsuccessfully.
    Failed,
    /// It was removed.
    Removed,
}

impl StoredEnd {
    /// The state in which the job ended.
    pub fn final_phase(&self) -> JobPhase {
        match self.outcome() {
            FinishedJobOutcome::Succeeded => JobPhase::Completed,
            FinishedJobOutcome::Removed => JobPhase::Cancelled,
            FinishedJobOutcome::Failed => self.failure.map_or(JobPhase::Failed, |_| self.failure()),
        }
    }

    /// How the job left the queue.
    pub const fn outcome(&self) -> FinishedJobOutcome {
        outcome(self.removed, self.success)
    }
}

pub(crate) const fn outcome(is_removed: bool, is_success: bool) -> FinishedJobOutcome {
    match (is_removed, is_success) {
        (true, _) => FinishedJobOutcome::Removed,
        (false, true) => FinishedJobOutcome::Succeeded,
        (false, false) => FinishedJobOutcome::Failed,
    }
}

/// The persisted state that is loaded when the process starts.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StoredQueue {
    /// The framework's id.
    pub framework: Option<FrameworkId>,
    /// The id of the next cluster.
    pub next_cluster: u32,
    /// The sequence number of the next history entry.
    pub next_sequence: u64,
    /// The fair-share accounts.
    pub accounts: BTreeMap<String, StoredAccount>,
    /// Clusters with unfinished jobs.
    pub clusters: Vec<(u32, StoredCluster)>,
    /// Those of them that materialize jobs on demand.
    pub factories: BTreeMap<u32, StoredFactory>,
    /// Their unfinished jobs that have changed since submission.
    pub jobs: BTreeMap<JobKey, StoredJob>,
    /// The outcomes of their finished jobs.
    pub ended: BTreeMap<JobKey, FinishedJobOutcome>,
    /// The unsuccessful jobs that other jobs depend on.
    pub failures: BTreeSet<JobKey>,
    /// The clusters whose files this process does not see. The I/O layer adds them.
    pub remote: BTreeSet<u32>,
    /// The schedules, by name.
    pub schedules: BTreeMap<String, StoredSchedule>,
    /// As `remote`, for schedules.
    pub remote_schedules: BTreeSet<String>,
}

impl From<RunExit> for StoredExit {
    fn from(exit: RunExit) -> Self {
        Self {
            code: exit.code,
            signal: exit.signal,
            user_cpu_ns: exit.user_cpu_ns,
            system_cpu_ns: exit.system_cpu_ns,
            max_rss_bytes: exit.max_rss_bytes,
        }
    }
}

impl From<&StoredExit> for RunExit {
    fn from(exit: &StoredExit) -> Self {
        Self {
            code: exit.code,
            signal: exit.signal,
            user_cpu_ns: exit.user_cpu_ns,
            system_cpu_ns: exit.system_cpu_ns,
            max_rss_bytes: exit.max_rss_bytes,
        }
    }
}

impl From<&JobRun> for StoredRun {
    fn from(run: &JobRun) -> Self {
        Self {
            done: false,
            outputs: run.outputs.clone(),
            other_hosts: run.other_hosts.clone(),
            direct: Some(run.direct).filter(|direct| *direct != DirectFileAccess::default()),
            task: run.task.to_string(),
            agent: run.agent.to_string(),
            host: run.host.to_string(),
            agent_url: run.agent_url.to_string(),
            launched: run.launched.as_nanos(),
            started: run.started.map(Timestamp::as_nanos),
            ports: run.ports.iter().map(|port| u32::from(*port)).collect(),
        }
    }
}

impl StoredRun {
    fn restore(&self) -> Option<JobRun> {
        Some(JobRun {
            outputs: self.outputs.clone(),
            other_hosts: self.other_hosts.clone(),
            direct: self.direct.unwrap_or_default(),
            task: TaskId::parse(&self.task).ok()?,
            agent: AgentId::parse(&self.agent).ok()?,
            host: self.host.as_str().into(),
            agent_url: self.agent_url.as_str().into(),
            launched: Timestamp::from_nanos(self.launched),
            started: self.started.map(Timestamp::from_nanos),
            ports: self
                .ports
                .iter()
                .filter_map(|port| u16::try_from(*port).ok())
                .collect(),
        })
    }
}

impl From<&BatchJob> for StoredJob {
    fn from(job: &BatchJob) -> Self {
        let status = match &job.state {
            BatchJobState::Idle => 1,
            BatchJobState::Running(_) => 2,
            BatchJobState::Held { .. } => 5,
        };
        let removal = job.is_removed.then_some((HELD_BY_USER, 0));
        let (hold_code, hold_subcode) = removal.or_else(|| job.stored_hold()).unwrap_or_default();
        let run = match &job.state {
            BatchJobState::Running(running) => Some(&running.run),
            BatchJobState::Idle | BatchJobState::Held { .. } => job.last_run.as_deref(),
        };
        let nodes = job.running().into_iter().flat_map(|running| &running.nodes);
        let nodes = nodes.map(|node| StoredRun {
            done: node.state == NodeState::Done,
            ..(&node.run).into()
        });
        let kept = job.running().filter(|it| it.kept != KeptOutput::Nothing);
        let undelivered = kept.filter(|running| running.kept == KeptOutput::Complete);
        let undelivered = undelivered.and_then(|running| running.ending.as_ref());
        Self {
            status,
            has_kept_output: kept.is_some(),
            undelivered: undelivered.map(|ending| StoredEnding {
                exit: Some(ending.exit.into()),
                remark: ending.remark.clone(),
                sent: ending.sent,
                has_timed_out: ending.has_timed_out,
            }),
            evicting: job.running().is_some_and(|run| run.eviction.is_some()),
            checkpoints: job.checkpoints,
            holds: job.holds,
            nodes: nodes.collect(),
            closing: job.running().is_some_and(|running| running.closing),
            since: job.since.as_nanos(),
            starts: job.starts,
            completions: job.completions,
            hold_code,
            hold_subcode,
            reason: job.reason.as_deref().map(str::to_owned),
            exit: job.exit.map(Into::into),
            run: run.map(Into::into),
            edits: job.edits.as_deref().cloned(),
            launched_with: job.launched_with.clone(),
            is_removed: job.is_removed,
        }
    }
}

impl From<&JobCluster> for StoredCluster {
    fn from(cluster: &JobCluster) -> Self {
        let runs = cluster.proc_ranges.iter().cloned();
        Self {
            owner: cluster.owner.to_string(),
            batch_name: cluster.batch_name.to_string(),
            submitted: cluster.submitted.as_nanos(),
            template: Some(cluster.template.clone()),
            runs: Vec::from_iter(runs.map(|(first, changes)| StoredChanges { first, changes })),
            total: cluster.total,
            tables: cluster.tables.iter().map(JobTable::from).collect(),
            machine: cluster.machine.as_deref().cloned(),
        }
    }
}

impl StoredCluster {
    /// The cluster before any job has ended.
    pub fn restore(self) -> JobCluster {
        let template = self.template.unwrap_or_default();
        JobCluster {
            array: job_options::array_indices(&template).map(Box::new),
            partition: job_options::slurm_job(&template).map(|job| job.partition.into()),
            owner: self.owner.into(),
            batch_name: self.batch_name.into(),
            submitted: Timestamp::from_nanos(self.submitted),
            template,
            proc_ranges: self
                .runs
                .into_iter()
                .map(|run| (run.first, run.changes))
                .collect(),
            // They were validated at submission.
            tables: self
                .tables
                .into_iter()
                .flat_map(IndexedJobTable::new)
                .collect(),
            machine: self.machine.map(Arc::new),
            total: self.total,
            completed: 0,
            failed: 0,
            removed: 0,
        }
    }
}

impl QueueCore {
    /// Loads the records into memory. Runs with an unparsable agent or task id are lost.
    pub(super) fn restore(&mut self, durable: StoredQueue) {
        let StoredQueue {
            accounts,
            clusters,
            mut factories,
            jobs,
            ended,
            failures,
            remote,
            schedules,
            remote_schedules,
            ..
        } = durable;
        self.remote.clusters = remote;
        self.dependencies.failed = failures;
        for (name, stored) in accounts {
            self.autoclusters.accounts.restore(&name, stored);
        }
        for (id, stored) in clusters {
            let factory = factories.remove(&id);
            let n_materialized = factory.as_ref().map_or(stored.total, |f| f.next);
            self.admit_cluster(id, stored.restore(), n_materialized, &jobs, &ended);
            if let Some(factory) = factory {
                let [next, last] =
                    [factory.next, u32::MAX].map(|proc| JobKey { cluster: id, proc });
                let removed_early = Vec::from_iter(ended.range(next..=last).map(|it| it.0.proc));
                self.add_factory(id, factory, &removed_early);
            }
        }
        for (name, stored) in schedules {
            let is_remote = remote_schedules.contains(&name);
            self.schedules.insert(name, stored, is_remote);
        }
        self.resume_remote_files();
    }

    /// Adds a cluster and its first `n_materialized` jobs, applying their changes since submission.
    pub(super) fn admit_cluster(
        &mut self,
        id: u32,
        mut cluster: JobCluster,
        n_materialized: u32,
        changed: &BTreeMap<JobKey, StoredJob>,
        ended: &BTreeMap<JobKey, FinishedJobOutcome>,
    ) {
        let key = |proc| JobKey { cluster: id, proc };
        let procs: Vec<u32> = match &cluster.array {
            Some(array) => array.iter().collect(),
            None => (0..n_materialized).collect(),
        };
        let n_ended = ended.range(key(0)..=key(u32::MAX)).count();
        self.jobs.reserve(procs.len().saturating_sub(n_ended));
        if self.remote.is_disconnected(id, &cluster) && needs_machine(&cluster) {
            self.idle.park(id);
        }
        let mut variants = BTreeMap::new();
        let mut has_start_times = self.register_start_times(id, cluster.descriptions());
        if self.dependencies.register(id, &cluster) {
            self.deferrals.clusters.insert(id);
            has_start_times = true;
        }
        for key in procs.into_iter().map(key) {
            if let Some(end) = ended.get(&key) {
                match end {
                    FinishedJobOutcome::Removed => cluster.removed += 1,
                    FinishedJobOutcome::Succeeded => cluster.completed += 1,
                    FinishedJobOutcome::Failed => cluster.failed += 1,
                }
                continue;
            }
            let submitted = || self.as_submitted((id, &cluster), key.proc);
            let variant = variants.entry(cluster.variant(key.proc));
            let mut job = variant.or_insert_with(submitted).clone();
            // A record has over a kilobyte, and removing it would move its neighbours in the map.
            if let Some(stored) = changed.get(&key) {
                restore_job_state(&mut job, stored);
                self.recompute_size((id, &cluster), key.proc, &mut job);
                self.register_periodic_policies(id, job.edits.as_deref());
                has_start_times |= self.register_start_times(id, job.edits.as_deref());
            }
            self.register_job(key, &mut job, cluster.submitted);
            self.jobs.push(key, job);
        }
        self.register_periodic_policies(id, cluster.descriptions());
        self.clusters.insert(id, cluster);
        self.register_mail(id);
        if has_start_times {
            for key in Vec::from_iter(self.jobs_of(id)) {
                self.review_start_time(key);
            }
        }
    }

    /// Job `proc` of a new cluster.
    pub(super) fn as_submitted(
        &mut self,
        (id, cluster): (u32, &JobCluster),
        proc: u32,
    ) -> BatchJob {
        let default = self.settings.default_memory_mib;
        let (size, priority) = self.autoclusters.size_and_priority(
            (id, cluster, self.remote.clusters.contains(&id)),
            proc,
            None,
            default,
        );
        let mut job = BatchJob::new(size, priority, cluster.submitted);
        if cluster.is_submitted_held(proc) {
            job.state = BatchJobState::Held {
                code: HELD_AT_SUBMISSION,
                subcode: 0,
            };
            job.reason = Some("submitted on hold at user's request".into());
        }
        job
    }

    /// Recomputes a job's size and priority after edits.
    pub(super) fn recompute_size(
        &mut self,
        (id, cluster): (u32, &JobCluster),
        proc: u32,
        job: &mut BatchJob,
    ) {
        if let Some(edits) = job.edits.as_deref() {
            let default = self.settings.default_memory_mib;
            (job.size, job.priority) = self.autoclusters.size_and_priority(
                (id, cluster, self.remote.clusters.contains(&id)),
                proc,
                Some(edits),
                default,
            );
        }
    }

    /// Inserts an idle job into the idle queue, or charges a running job to its limits and account.
    pub(super) fn register_job(&mut self, key: JobKey, job: &mut BatchJob, submitted: Timestamp) {
        match &mut job.state {
            BatchJobState::Idle => {
                self.idle.insert(job.size, job.priority, submitted, key);
                self.scheduler.wake();
            }
            BatchJobState::Running(running) if running.kept == KeptOutput::Complete => {
                running.charged_to.account = job.size.account;
                self.remote.kept.insert(running.run.task.clone(), key);
            }
            BatchJobState::Running(running) => {
                running.shares = self.autoclusters.shares(job.size.autocluster);
                self.limits.acquire(&running.shares);
                let charge = self.autoclusters.charge(job.size);
                running.charged_to = charge.account_charge();
                self.charges.insert(running.run.task.clone(), charge);
                (self.autoclusters.accounts).record_usage(charge, true, self.now);
                self.tasks
                    .extend(running.runs().map(|run| (run.task.clone(), key)));
            }
            BatchJobState::Held { .. } => {}
        }
    }

    /// Makes a job's state durable.
    pub(super) fn persist_job(&mut self, key: JobKey) {
        if let Some(job) = self.jobs.get(&key) {
            let record = QueueRecord::Job(key, Box::new(job.into()));
            self.out.persist.push(record);
        }
        self.note_for_factory(key);
        self.mail_requeue(key);
    }
}

/// Restores the persisted state of a job on top of the job as it was submitted.
pub(super) fn restore_job_state(job: &mut BatchJob, stored: &StoredJob) {
    job.since = Timestamp::from_nanos(stored.since);
    job.starts = stored.starts;
    job.holds = stored.holds;
    job.checkpoints = stored.checkpoints;
    let nodes = stored.nodes.iter().filter_map(|node| {
        let state = if node.done {
            NodeState::Done
        } else {
            NodeState::Running
        };
        Some(ParallelNode {
            state,
            ..ParallelNode::new(node.restore()?)
        })
    });
    job.completions = stored.completions;
    job.exit = stored.exit.as_ref().map(Into::into);
    job.reason = stored.reason.as_deref().map(Arc::from);
    job.edits = stored.edits.clone().map(Box::new);
    job.launched_with.clone_from(&stored.launched_with);
    job.is_removed = stored.is_removed;
    let run = stored.run.as_ref().and_then(StoredRun::restore);
    job.state = match (stored.status, run) {
        (2, Some(run)) => BatchJobState::Running(Box::new(ActiveRun {
            nodes: nodes.collect(),
            closing: stored.closing,
            is_inherited: true,
            kept: match (&stored.undelivered, stored.has_kept_output) {
                (Some(_), _) => KeptOutput::Complete,
                (None, true) => KeptOutput::Partial,
                (None, false) => KeptOutput::Nothing,
            },
            ending: stored.undelivered.as_ref().map(|ending| RunEnding {
                exit: ending.exit.as_ref().map(Into::into).unwrap_or_default(),
                at: Timestamp::from_nanos(stored.since),
                remark: ending.remark.clone(),
                has_timed_out: ending.has_timed_out,
                sent: ending.sent,
                acknowledgement: None,
            }),
            eviction: stored.evicting.then(|| Eviction {
                hold: (stored.hold_code > 0 && !stored.is_removed)
                    .then_some((stored.hold_code, stored.hold_subcode)),
            }),
            ..ActiveRun::new(run)
        })),
        (5, run) => {
            job.last_run = run.map(Box::new);
            BatchJobState::Held {
                code: stored.hold_code,
                subcode: stored.hold_subcode,
            }
        }
        (_, run) => {
            job.last_run = run.map(Box::new);
            BatchJobState::Idle
        }
    };
}
