//! The queue's summaries as Slurm's job records.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use allotment_batch::internal::client::summaries::resuming;
use allotment_batch::internal::client::{BatchConnection, Connect};
use allotment_batch::internal::job_options::array::{ArrayIndices, format_indices};
use allotment_batch::internal::job_options::file_pattern::FileNameValues;
use allotment_batch::internal::job_options::slurm::{SlurmJob, state_names};
use allotment_batch::summary::{
    ClusterSummary, JobPhase, JobReference, JobRow, SummaryRequest, WaitCause,
};
use allotment_proto::internal::allot::JobId;
use allotment_security::accounts;

use crate::step_records::{self, StepRecord};
use crate::submit::site::DEFAULT_PARTITION;
use crate::{SlurmError, hostlist, times, values};

/// Slurm's states with their abbreviations. The queue has those that [`JobRecord::state`] returns.
const STATES: &str = "PENDING=PD RUNNING=R COMPLETING=CG COMPLETED=CD FAILED=F CANCELLED=CA \
    TIMEOUT=TO OUT_OF_MEMORY=OOM NODE_FAIL=NF SUSPENDED=S PREEMPTED=PR BOOT_FAIL=BF DEADLINE=DL \
    CONFIGURING=CF RESIZING=RS RESV_DEL_HOLD=RD REQUEUED=RQ REQUEUE_FED=RF REQUEUE_HOLD=RH \
    REVOKED=RV SIGNALING=SI SPECIAL_EXIT=SE STAGE_OUT=SO STOPPED=ST";

/// The full names of the states in a list, which may abbreviate them.
pub(crate) fn parse_states(names: &[String]) -> Result<BTreeSet<&'static str>, SlurmError> {
    let all = || {
        STATES
            .split_whitespace()
            .filter_map(|it| it.split_once('='))
    };
    let mut states = BTreeSet::new();
    for name in names.iter().map(|name| name.to_ascii_uppercase()) {
        let found = all().filter(|(long, short)| ["ALL", long, short].contains(&name.as_str()));
        let found = Vec::from_iter(found.map(|(long, _)| long));
        if found.is_empty() {
            let valid = Vec::from_iter(all().map(|it| it.0)).join(",");
            return Err(SlurmError::Rejected(format!(
                "Invalid job state specified: {name}; use {valid}"
            )));
        }
        states.extend(found);
    }
    Ok(states)
}

/// The jobs in a list of ids, which must name no steps.
pub(crate) fn parse_ids<'a>(
    lists: impl Iterator<Item = &'a str>,
) -> Result<Vec<JobReference>, SlurmError> {
    let jobs = lists
        .flat_map(values::split_jobs)
        .map(|text| match values::jobs(text) {
            Some((jobs, None)) => Ok(jobs),
            _ => Err(SlurmError::Rejected(format!(
                "Invalid job id: {text}; use 12, 12_3 or 12_[1-5]"
            ))),
        });
    Ok(jobs.collect::<Result<Vec<_>, _>>()?.concat())
}

/// The names of the users in a list, which may give their uids.
pub(crate) fn user_names(users: Vec<String>) -> Vec<String> {
    let name = |user: &str| accounts::user_name(user.parse().ok()?);
    users
        .into_iter()
        .map(|user| name(&user).unwrap_or(user))
        .collect()
}

/// A submission, with what is derived from it on demand.
#[derive(Debug)]
pub(crate) struct Submission {
    pub(crate) summary: ClusterSummary,
    settings: OnceCell<Box<SlurmJob>>,
    indices: OnceCell<Option<ArrayIndices>>,
    /// The time of the listing.
    pub(crate) now: u64,
}

/// One job, or several of an array that have never run.
#[derive(Debug, Clone)]
pub(crate) struct JobRecord {
    pub(crate) submission: Rc<Submission>,
    pub(crate) row: JobRow,
    /// Where it is expected to start.
    pub(crate) expected_hosts: Vec<String>,
}

/// Lists jobs, by cluster. Jobs that have run come first, by index.
pub(crate) async fn list(
    queue: &dyn Connect,
    batch: &mut BatchConnection,
    request: SummaryRequest,
) -> anyhow::Result<Vec<JobRecord>> {
    let page = resuming(queue, batch, async |batch, _| {
        batch.summarize(request.clone()).await
    });
    Ok(records_of(page.await?.clusters))
}

/// Like [`list`], but a cancelled job is COMPLETING until its processes have ended.
pub(crate) async fn list_with_completing(
    queue: &dyn Connect,
    batch: &mut BatchConnection,
    request: SummaryRequest,
) -> anyhow::Result<Vec<JobRecord>> {
    let page = resuming(queue, batch, async |batch, _| {
        batch.summarize_with_completing(request.clone()).await
    });
    let mut records = records_of(page.await?.clusters);
    let key = |job: &JobRecord| (job.cluster().id, job.row.indices.first().copied());
    let is_completing = |job: &JobRecord| job.row.phase() == JobPhase::Stopping;
    let completing = BTreeSet::from_iter(records.iter().filter(|it| is_completing(it)).map(key));
    records.retain(|job| is_completing(job) || !completing.contains(&key(job)));
    Ok(records)
}

fn records_of(mut clusters: Vec<ClusterSummary>) -> Vec<JobRecord> {
    let now = times::now();
    clusters.sort_by_key(|cluster| cluster.id);
    let mut records = Vec::new();
    for summaries in clusters.chunk_by_mut(|a, b| a.id == b.id) {
        let mut own = Vec::new();
        for summary in summaries {
            let rows = std::mem::take(&mut summary.rows);
            let submission = Rc::new(Submission {
                summary: std::mem::take(summary),
                settings: OnceCell::new(),
                indices: OnceCell::new(),
                now,
            });
            own.extend(rows.into_iter().map(|row| JobRecord {
                submission: submission.clone(),
                row,
                expected_hosts: Vec::new(),
            }));
        }
        if own.len() > 1 {
            let ended = own.iter().filter(|it| it.row.end.is_some());
            let ended = BTreeSet::from_iter(ended.flat_map(|it| it.row.indices.clone()));
            for job in own.iter_mut().filter(|it| it.row.end.is_none()) {
                job.row.indices.retain(|index| !ended.contains(index));
            }
            own.retain(|it| !it.row.indices.is_empty());
            own.sort_by_key(|it| (it.row.starts == 0, it.row.indices.first().copied()));
        }
        records.append(&mut own);
    }
    records
}

/// The recorded steps of each job's last run.
pub(crate) async fn steps(
    batch: &BatchConnection,
    jobs: &[JobRecord],
) -> anyhow::Result<Vec<Vec<StepRecord>>> {
    let may_have_steps = |job: &JobRecord| {
        job.started()
            .and_then(|_| job.cluster().partition.as_ref())
            .is_some()
    };
    let ids = jobs
        .iter()
        .filter(|it| may_have_steps(it))
        .map(|job| JobId {
            cluster: job.cluster().id,
            proc: job.row.indices.first().copied().unwrap_or(0),
        });
    let mut pages = batch.step_pages(&Vec::from_iter(ids)).await?.into_iter();
    let steps = jobs.iter().map(|job| {
        let own = may_have_steps(job).then(|| pages.next()).flatten();
        step_records::from_pages(job.row.starts.saturating_sub(1), &own.unwrap_or_default())
    });
    Ok(steps.collect())
}

/// The request for some jobs, whether they have ended or not.
pub(crate) fn named(jobs: Vec<JobReference>) -> SummaryRequest {
    SummaryRequest {
        jobs,
        unfinished: true,
        ended_since: Some(0),
        details: true,
        ..SummaryRequest::default()
    }
}

thread_local! {
    static ACCOUNTS: RefCell<BTreeMap<String, [String; 3]>> = RefCell::default();
}

impl JobRecord {
    pub(crate) fn cluster(&self) -> &ClusterSummary {
        &self.submission.summary
    }

    /// Empty unless details were requested and the job is one of Slurm's commands.
    pub(crate) fn settings(&self) -> &SlurmJob {
        let parse = || {
            self.cluster()
                .slurm
                .as_deref()
                .and_then(SlurmJob::from_literal)
        };
        self.submission
            .settings
            .get_or_init(|| Box::new(parse().unwrap_or_default()))
    }

    pub(crate) fn label(&self, option: &str, default: &str) -> String {
        self.settings()
            .labels
            .get(option)
            .map_or(default, String::as_str)
            .to_owned()
    }

    /// One record for each job.
    pub(crate) fn split(mut self) -> impl Iterator<Item = Self> {
        std::mem::take(&mut self.row.indices)
            .into_iter()
            .map(move |index| {
                let mut one = self.clone();
                one.row.indices.push(index);
                one
            })
    }

    /// The indices with the limit on running jobs, if the job is in an array.
    pub(crate) fn array_tasks(&self) -> Option<String> {
        self.cluster().array.as_ref()?;
        let throttle = self
            .cluster()
            .throttle
            .filter(|_| self.row.indices.len() > 1);
        let throttle = throttle.map(|n| format!("%{n}")).unwrap_or_default();
        Some(format_indices(&self.row.indices) + &throttle)
    }

    /// `12`, `12_3` or `12_[4-9%2]`.
    pub(crate) fn id(&self) -> String {
        match (self.cluster().id, self.array_tasks()) {
            (id, None) => id.to_string(),
            (id, Some(index)) if self.row.indices.len() == 1 => format!("{id}_{index}"),
            (id, Some(indices)) => format!("{id}_[{indices}]"),
        }
    }

    /// The number that identifies the job, also in an array.
    pub(crate) fn raw_id(&self) -> u32 {
        let cluster = self.cluster();
        let parse = || {
            cluster
                .array
                .as_ref()
                .filter(|_| cluster.partition.is_some())?
                .parse()
                .ok()
        };
        match (
            self.submission.indices.get_or_init(parse),
            &self.row.indices[..],
        ) {
            (Some(array), [index]) => array.job_id(cluster.id, *index),
            _ => cluster.id,
        }
    }

    pub(crate) fn partition(&self) -> &str {
        self.cluster()
            .partition
            .as_deref()
            .unwrap_or(DEFAULT_PARTITION)
    }

    /// The state's name and its abbreviation.
    pub(crate) fn state(&self) -> (&'static str, &'static str) {
        state_names(self.row.phase())
    }

    pub(crate) fn reason(&self) -> &'static str {
        match (self.row.phase(), self.row.cause()) {
            (JobPhase::Failed, _) if self.exit().1 != 0 => "JobLaunchFailure",
            (JobPhase::Failed, _) => "NonZeroExitCode",
            (JobPhase::LaunchFailed, _) => "JobLaunchFailure",
            (JobPhase::TimedOut, _) => "TimeLimit",
            (JobPhase::OutOfMemory, _) => "OutOfMemory",
            (JobPhase::NodeFailed, _) => "NodeDown",
            (_, WaitCause::None) => "None",
            (_, WaitCause::Resources) => "Resources",
            (_, WaitCause::Priority) => "Priority",
            (_, WaitCause::HeldByUser) => "JobHeldUser",
            (_, WaitCause::HeldByQueue) => "JobHeldAdmin",
            (_, WaitCause::Dependency) => "Dependency",
            (_, WaitCause::Unsatisfiable) => "DependencyNeverSatisfied",
            (_, WaitCause::StartTime) => "BeginTime",
            (_, WaitCause::Throttle) => "JobArrayTaskLimit",
            (_, WaitCause::Limit) => "Licenses",
            (_, WaitCause::Quota) => "AssocGrpCpuLimit",
            (_, WaitCause::NoAgent) => "ReqNodeNotAvail",
        }
    }

    pub(crate) fn is_held(&self) -> bool {
        matches!(
            self.row.cause(),
            WaitCause::HeldByUser | WaitCause::HeldByQueue
        )
    }

    /// A number that orders a user's jobs. As in Slurm, it is 0 for a held job.
    pub(crate) fn priority(&self) -> i64 {
        if self.is_held() {
            0
        } else {
            i64::from(i32::MAX) + i64::from(self.row.priority) + 2
        }
    }

    /// The exit code and the signal.
    pub(crate) fn exit(&self) -> (i32, i32) {
        let exit = self.row.exit.as_ref().filter(|_| self.row.end.is_some());
        match self.row.phase() {
            JobPhase::OutOfMemory => (0, 125),
            JobPhase::Cancelled | JobPhase::TimedOut | JobPhase::NodeFailed => (0, 0),
            _ => exit.map_or((0, 0), |it| (it.code(), it.signal())),
        }
    }

    pub(crate) fn exit_text(&self) -> String {
        let (code, signal) = self.exit();
        format!("{code}:{signal}")
    }

    /// When its last run started.
    pub(crate) fn started(&self) -> Option<u64> {
        self.row.start.filter(|_| !self.row.hosts.is_empty())
    }

    pub(crate) fn elapsed(&self) -> u64 {
        let end = self.row.end.unwrap_or(self.submission.now);
        self.started().map_or(0, |start| end.saturating_sub(start))
    }

    /// When it has ended, or reaches its time limit.
    pub(crate) fn end(&self) -> Option<u64> {
        self.row
            .end
            .or_else(|| Some(self.row.start? + u64::from(self.cluster().time_limit?)))
    }

    pub(crate) fn eligible(&self) -> Option<u64> {
        match self.row.cause() {
            WaitCause::StartTime => self.row.start,
            WaitCause::None | WaitCause::Resources | WaitCause::Priority => {
                Some(self.cluster().submitted)
            }
            _ => None,
        }
    }

    pub(crate) fn node_list(&self) -> String {
        hostlist::compress(&self.row.hosts)
    }

    pub(crate) fn n_tasks(&self) -> u32 {
        self.settings()
            .tasks_per_node
            .iter()
            .sum::<u32>()
            .max(self.cluster().nodes)
    }

    /// The memory for each core if it was requested so, and otherwise that for each node.
    pub(crate) fn min_memory(&self) -> String {
        let per_node = self.row.memory / u64::from(self.cluster().nodes.max(1));
        values::format_mebibytes(self.settings().mem_per_cpu.unwrap_or(per_node))
    }

    /// The trackable resources, as `squeue` and `scontrol` order them.
    pub(crate) fn resources(&self) -> String {
        let JobRow { cpus, gpus, .. } = self.row;
        let (memory, nodes) = (
            values::format_mebibytes(self.row.memory),
            self.cluster().nodes,
        );
        let gpus = if gpus > 0 {
            format!(",gres/gpu={gpus}")
        } else {
            String::new()
        };
        format!("cpu={cpus},mem={memory},node={nodes},billing={cpus}{gpus}")
    }

    /// The paths of the script's input, output and errors.
    pub(crate) fn streams(&self) -> Option<[String; 3]> {
        let (cluster, job) = (self.cluster(), self.settings());
        cluster.slurm.as_ref().filter(|_| !job.is_allocation)?;
        let index = match self.row.indices[..] {
            [index] => index,
            _ => u32::MAX - 1,
        };
        let values = FileNameValues {
            cluster: cluster.id,
            index: cluster.array.as_ref().map(|_| index),
            job_id: self.raw_id(),
            host: self.row.hosts.first().map_or("%N", String::as_str),
            user: &cluster.owner,
            name: &cluster.name,
            ..FileNameValues::default()
        };
        let [output, error] = job.output_paths(&cluster.directory, &values);
        Some([
            values.path(
                &cluster.directory,
                job.input.as_deref().unwrap_or("/dev/null"),
            ),
            output,
            error,
        ])
    }

    /// The owner's uid, gid and group on this machine. They are empty if there is no such account.
    pub(crate) fn unix_account(&self) -> [String; 3] {
        let owner = &self.cluster().owner;
        let look_up = || {
            let account = accounts::by_name(owner).ok()??;
            let group =
                accounts::group_name(account.gid).unwrap_or_else(|| account.gid.to_string());
            Some([account.uid.to_string(), account.gid.to_string(), group])
        };
        ACCOUNTS.with_borrow_mut(|known| {
            known
                .entry(owner.clone())
                .or_insert_with(|| look_up().unwrap_or_default())
                .clone()
        })
    }

    /// The job for `--json`, with the keys of Slurm's.
    pub(crate) fn to_json(&self) -> serde_json::Value {
        let (cluster, streams) = (self.cluster(), self.streams().unwrap_or_default());
        serde_json::json!({
            "job_id": self.raw_id(),
            "array_job_id": cluster.array.as_ref().map(|_| cluster.id),
            "array_task_string": self.array_tasks(),
            "name": cluster.name,
            "user_name": cluster.owner,
            "account": cluster.account,
            "partition": self.partition(),
            "job_state": self.state().0,
            "state_reason": self.reason(),
            "state_description": self.row.reason,
            "exit_code": self.exit().0,
            "nodes": self.node_list(),
            "node_count": cluster.nodes,
            "cpus": self.row.cpus,
            "tres_req_str": self.resources(),
            "submit_time": cluster.submitted,
            "start_time": self.row.start,
            "end_time": self.end(),
            "time_limit": cluster.time_limit.map(|seconds| seconds / 60),
            "current_working_directory": cluster.directory,
            "standard_output": streams[1],
            "standard_error": streams[2],
        })
    }
}
