//! Clusters, jobs and the data of each job state.
//!
//! - A *cluster* is HTCondor's term for the jobs of one submission. It is not a set of machines.
//! - A *proc* is a job's number within its cluster, and its index if that is an array.
//! - A *run* is one attempt to execute a job, as one task. A parallel job has one for each node.
//!   In the released names `ProcRun` and `StoredCluster::runs`, it is a range of consecutive procs.
//! - A job's *size* is its resource request, together with its account and autocluster.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use allotment_classads::{AdExpression, AdValue};
use allotment_framework_sdk::Call;
use allotment_proto::internal::allot::{FileTransfer, JobSpec};
use allotment_types::{AgentId, Fixed, ResourceName, Resources, TaskId, Timestamp};

use super::eviction::Eviction;
use super::limits::LimitShare;
use super::sharing::DirectFileAccess;
use super::submit_machine::SubmitMachine;
use crate::internal::job_options;
use crate::internal::job_options::array::ArrayIndices;
use crate::internal::submit::spec;
use crate::internal::table::{self, IndexedJobTable, JobTableRow};

/// `cluster.proc`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobKey {
    /// The cluster.
    pub cluster: u32,
    /// The number within the cluster, from 0.
    pub proc: u32,
}

impl fmt::Display for JobKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.cluster, self.proc)
    }
}

/// The jobs created by one submission. They share a template.
#[derive(Debug, Clone, PartialEq)]
pub struct JobCluster {
    /// The user who submitted it.
    pub owner: Arc<str>,
    /// The display name.
    pub batch_name: Arc<str>,
    /// The submission time.
    pub submitted: Timestamp,
    /// The description that all jobs share.
    pub template: JobSpec,
    /// Ranges of consecutive jobs that differ from the template in the same way: the first proc
    /// number and the changes.
    pub proc_ranges: Vec<(u32, Option<JobSpec>)>,
    /// These replace `runs` for their jobs. In ascending order.
    pub tables: Vec<IndexedJobTable>,
    /// The machine with its files. `None` if it is spooled, or from an earlier version.
    pub machine: Option<Arc<SubmitMachine>>,
    /// Its procs, unless they are numbered from 0.
    pub array: Option<Box<ArrayIndices>>,
    /// Its partition, if it was submitted with Slurm's commands.
    pub partition: Option<Box<str>>,
    /// How many jobs it was submitted with.
    pub total: u32,
    /// The number of jobs that succeeded.
    pub completed: u32,
    /// The number of jobs that failed.
    pub failed: u32,
    /// The number of jobs that were removed.
    pub removed: u32,
}

impl JobCluster {
    /// Whether it was submitted with this job.
    pub fn has_proc(&self, proc: u32) -> bool {
        (self.array.as_ref()).map_or(proc < self.total, |array| array.position(proc).is_some())
    }

    /// The table row of job `proc`, if a table describes it.
    fn row(&self, proc: u32) -> Option<JobTableRow<'_>> {
        let table_index = self.tables.partition_point(|t| t.procs().end <= proc);
        self.tables.get(table_index)?.row(proc)
    }

    /// The index of the range in `runs` that contains job `proc`.
    fn proc_range_index(&self, proc: u32) -> usize {
        let after = self
            .proc_ranges
            .partition_point(|(first, _)| *first <= proc);
        after.saturating_sub(1)
    }

    /// The changes of job `proc` to the template. Its strings may contain a table's placeholders.
    pub(super) fn changes(&self, proc: u32) -> Option<&JobSpec> {
        match self.row(proc) {
            Some(row) => Some(row.pattern),
            None => self
                .proc_ranges
                .get(self.proc_range_index(proc))?
                .1
                .as_ref(),
        }
    }

    /// A key that is equal for jobs with the same range, table and pattern. Such jobs request the
    /// same resources.
    pub(super) fn variant(&self, proc: u32) -> (usize, usize, Option<usize>) {
        let table = self.tables.partition_point(|t| t.procs().end <= proc);
        (
            self.proc_range_index(proc),
            table,
            self.row(proc).map(|row| row.index),
        )
    }

    /// The template and all changes to it.
    pub(crate) fn descriptions(&self) -> impl Iterator<Item = &JobSpec> {
        let changes = self
            .proc_ranges
            .iter()
            .filter_map(|(_, spec)| spec.as_ref());
        let patterns = self.tables.iter().flat_map(IndexedJobTable::patterns);
        changes.chain(patterns).chain([&self.template])
    }

    /// The whole description of job `proc`.
    pub fn spec(&self, proc: u32) -> JobSpec {
        self.filled(&self.template, self.changes(proc), proc)
    }

    fn filled(&self, template: &JobSpec, changes: Option<&JobSpec>, proc: u32) -> JobSpec {
        let mut spec = spec::of_proc(template, changes, proc);
        if let Some(row) = self.row(proc) {
            table::fill_spec(&mut spec, &row.words());
        }
        spec
    }

    /// [`Self::spec`] with only the attributes, if one may have such a name. It copies no environment.
    pub(super) fn attributes(&self, proc: u32, names: &[&str]) -> Option<JobSpec> {
        let has_one = |spec: &JobSpec| {
            let mut attributes = spec.attributes.iter().flat_map(|list| &list.items);
            attributes.any(|it| names.iter().any(|name| it.name.eq_ignore_ascii_case(name)))
        };
        let changes = self.changes(proc);
        if !has_one(&self.template) && !changes.is_some_and(has_one) {
            return None;
        }
        let narrow = |spec: &JobSpec| JobSpec {
            attributes: spec.attributes.clone(),
            reset: spec.reset.clone(),
            numbered: spec.numbered,
            ..JobSpec::default()
        };
        Some(self.filled(&narrow(&self.template), changes.map(narrow).as_ref(), proc))
    }

    /// The event log of job `proc`, if it has one.
    pub fn log(&self, proc: u32) -> Option<Cow<'_, str>> {
        let changed = self.changes(proc);
        if changed.is_some_and(|spec| spec.reset.contains(&8)) {
            return None;
        }
        let job_log = changed.and_then(|spec| spec.log.as_deref());
        let log = job_log.or(self.template.log.as_deref());
        let log = log.filter(|log| !log.is_empty())?;
        if log.contains(spec::PROC_PLACEHOLDER) {
            return self.spec(proc).log.map(Cow::Owned);
        }
        Some(match job_log.and_then(|_| self.row(proc)) {
            Some(row) => table::fill(log, &row.words()),
            None => Cow::Borrowed(log),
        })
    }

    /// The container image of job `proc`, if it has one.
    pub fn image(&self, proc: u32) -> Option<&str> {
        let changed = self.changes(proc);
        if changed.is_some_and(|spec| spec.reset.contains(&25)) {
            return None;
        }
        let job_container = changed.and_then(|spec| spec.container.as_ref());
        let container = job_container.or(self.template.container.as_ref())?;
        Some(&container.image)
    }

    /// Whether job `proc` is submitted held.
    pub fn is_submitted_held(&self, proc: u32) -> bool {
        let changes = self.changes(proc);
        if changes.is_some_and(|spec| spec.reset.contains(&20)) {
            return false;
        }
        let job_hold = changes.and_then(|spec| spec.hold);
        job_hold.or(self.template.hold).unwrap_or(false)
    }

    /// The account that job `proc` is charged to: its accounting group, or its owner.
    pub fn account(&self, proc: u32) -> &str {
        let group = self
            .changes(proc)
            .and_then(|spec| spec.accounting_group.as_deref());
        let group = group.or(self.template.accounting_group.as_deref());
        group.unwrap_or(&self.owner)
    }

    /// Whether job `proc` has requirements, a rank, concurrency limits or custom resources.
    pub fn needs_autocluster(&self, proc: u32) -> bool {
        self.partition.is_some()
            || crate::internal::project::is_in(&self.template)
            || has_constraints(&self.template)
            || self.changes(proc).is_some_and(has_constraints)
    }

    /// The resource request and priority of job `proc`, after a user's `edits`.
    pub fn size_and_priority(
        &self,
        proc: u32,
        edits: Option<&JobSpec>,
        default_memory_mib: u64,
    ) -> (JobSize, i32) {
        let changes = self.changes(proc);
        let pick = |field: fn(&JobSpec) -> Option<u64>, field_number: u32| {
            let edited = edits.and_then(field);
            if edited.is_some() || changes.is_some_and(|spec| spec.reset.contains(&field_number)) {
                return edited;
            }
            changes.and_then(field).or_else(|| field(&self.template))
        };
        // The supervisors of a Slurm job's nodes listen for each other.
        let listens = self.partition.is_some() && self.template.parallel.is_some();
        let size = JobSize {
            cpus_milli: pick(|s| s.cpus_milli, 9)
                .unwrap_or_else(|| default_cpus_milli(self.template.universe)),
            memory_mib: pick(|s| s.memory_mib, 10).unwrap_or(default_memory_mib),
            disk_mib: pick(|s| s.disk_kib, 11).map_or(0, |kib| kib.div_ceil(1024)),
            runtime_secs: pick(|s| s.runtime_seconds, 24).unwrap_or(0),
            ports: pick(n_services, 25).unwrap_or_else(|| listens.into()),
            gpus_milli: pick(|s| s.gpus.map(|n| u64::from(n) * 1000), 30)
                .or_else(|| pick(gpu_fraction_milli, 48))
                .unwrap_or(0),
            nodes: pick(n_nodes, 37).unwrap_or(0),
            revocable: pick(allows_revocable, 21) == Some(1),
            account: 0,
            autocluster: 0,
        };
        let reset = changes.is_some_and(|spec| spec.reset.contains(&19));
        let prio = edits
            .and_then(|spec| spec.priority)
            .or_else(|| changes.and_then(|spec| spec.priority))
            .or_else(|| self.template.priority.filter(|_| !reset));
        (size, prio.unwrap_or(0))
    }
}

/// The CPUs of a job without a CPU request. A scheduler-universe job gets none, as in HTCondor:
/// otherwise a DAG's runner could take the last core from its own nodes.
pub const fn default_cpus_milli(universe: Option<u32>) -> u64 {
    if matches!(universe, Some(7)) { 0 } else { 1000 }
}

/// The job attribute that allows revocable cores.
pub const ALLOW_REVOCABLE: &str = "AllowRevocable";

fn allows_revocable(spec: &JobSpec) -> Option<u64> {
    let mut attributes = spec.attributes.as_ref()?.items.iter();
    Some(
        attributes
            .any(|attribute| {
                attribute.name.eq_ignore_ascii_case(ALLOW_REVOCABLE)
                    && attribute.value.trim().eq_ignore_ascii_case("true")
            })
            .into(),
    )
}

/// `None` only without a list of resources, because a job's list replaces its template's.
fn gpu_fraction_milli(spec: &JobSpec) -> Option<u64> {
    let fraction = || spec::gpu_fraction(spec).unwrap_or_default().thousandths();
    spec.resources.is_some().then(fraction)
}

/// How many nodes a parallel job has.
pub fn n_nodes(spec: &JobSpec) -> Option<u64> {
    let nodes = &spec.parallel.as_ref()?.nodes;
    Some(nodes.iter().map(|nodes| u64::from(nodes.count)).sum())
}

/// The number of host ports that the job's services need.
fn n_services(spec: &JobSpec) -> Option<u64> {
    let container = spec.container.as_ref()?;
    u64::try_from(container.services.len()).ok()
}

/// A job's resource request, with its account and autocluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobSize {
    /// Thousandths of a core.
    pub cpus_milli: u64,
    /// MiB.
    pub memory_mib: u64,
    /// MiB. 0 means no request.
    pub disk_mib: u64,
    /// How long the agent must remain available, in seconds. 0 means undeclared.
    pub runtime_secs: u64,
    /// The number of host ports. Any ports will do.
    pub ports: u64,
    /// Thousandths of a GPU: whole devices, or a fraction of one.
    pub gpus_milli: u64,
    /// The number of nodes that need these resources at once. 0 means that the job is not parallel.
    pub nodes: u64,
    /// It may run on revocable cores.
    pub revocable: bool,
    /// The number of the account that the job is charged to.
    pub account: u32,
    /// The job's autocluster. 0 means that any machine matches.
    pub autocluster: u32,
}

/// The CPUs that a running job is charged for, and the account that pays for them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AccountCharge {
    /// The number of the account.
    pub account: u32,
    /// The CPUs of all nodes, in thousandths of a core.
    pub cpus_milli: u64,
}

impl JobSize {
    /// The charge for a running job of this size.
    pub fn charge(&self) -> AccountCharge {
        AccountCharge {
            account: self.account,
            cpus_milli: self.total_cpus_milli(),
        }
    }

    /// The CPUs of all nodes together, assuming that each is as large as node 0.
    pub fn total_cpus_milli(&self) -> u64 {
        self.cpus_milli * self.nodes.max(1)
    }

    /// Converts to offer resources, excluding ports, which are chosen once there is an offer.
    pub fn resources(&self) -> Resources {
        let cpus = Fixed::from_thousandths(self.cpus_milli);
        Resources::cpus_mem(cpus, Fixed::units(self.memory_mib))
            .with_scalar(ResourceName::DISK, Fixed::units(self.disk_mib))
            .with_scalar(ResourceName::GPUS, Fixed::from_thousandths(self.gpus_milli))
    }
}

/// The exit status and resource usage of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RunExit {
    /// The exit code, if the program exited normally.
    pub code: Option<i32>,
    /// The signal that terminated the program, if any.
    pub signal: Option<i32>,
    /// User CPU time of the whole process tree.
    pub user_cpu_ns: u64,
    /// System CPU time of the whole process tree.
    pub system_cpu_ns: u64,
    /// Peak resident memory of the whole process tree.
    pub max_rss_bytes: u64,
}

/// One run of a job.
#[derive(Debug, Clone, PartialEq)]
pub struct JobRun {
    /// Its task.
    pub task: TaskId,
    /// The agent that runs it.
    pub agent: AgentId,
    /// The agent's host name.
    pub host: Arc<str>,
    /// The agent's URL.
    pub agent_url: Arc<str>,
    /// When it was launched.
    pub launched: Timestamp,
    /// When it was first seen running.
    pub started: Option<Timestamp>,
    /// The host ports of its services, in the order of the services.
    pub ports: Vec<u16>,
    /// The destinations of its standard output and error, if they depend on the machine.
    pub outputs: Vec<String>,
    /// Which of the submitter's files it uses without a transfer.
    pub direct: DirectFileAccess,
    /// For node 0 of a parallel job: the hosts of the other nodes.
    pub other_hosts: Vec<String>,
}

/// The state of an unfinished job, with that state's data.
#[derive(Debug, Clone, PartialEq)]
pub enum BatchJobState {
    /// Waits for an offer.
    Idle,
    /// Launched.
    Running(Box<ActiveRun>),
    /// On hold until it is released.
    Held {
        /// HTCondor's HoldReasonCode.
        code: u32,
        /// HTCondor's HoldReasonSubCode.
        subcode: u32,
    },
}

/// A run whose end is not yet fully processed.
#[derive(Debug, Clone, PartialEq)]
pub struct ActiveRun {
    /// The run.
    pub run: JobRun,
    /// Since when the master has reported both the task and its agent as unknown.
    pub unknown_since: Option<Timestamp>,
    /// The agent's message about what the run is waiting for, such as an image pull.
    pub waits_for: Option<Arc<str>>,
    /// Set when the run has ended and its output is being transferred.
    pub ending: Option<RunEnding>,
    /// The amounts of concurrency limits that it consumes.
    pub shares: Arc<[LimitShare]>,
    /// The account that it is charged to, and the amount.
    pub charged_to: AccountCharge,
    /// For a parallel job, nodes 1 and above.
    pub nodes: Vec<ParallelNode>,
    /// The output of node 0 has been transferred, and the job waits for the other nodes.
    pub transferred: bool,
    /// Node 0 has ended, and the other nodes are being stopped.
    pub closing: bool,
    /// Set when the run is being killed and the queue waits for it to end.
    pub eviction: Option<Eviction>,
    /// Its CPU time and peak memory so far, and when they were measured.
    pub usage: Option<(RunExit, Timestamp)>,
    /// Its input URLs are invalid: an earlier leader launched it, or its submit machine was lost.
    pub is_inherited: bool,
    /// It was sent ahead, so the master may return it.
    pub is_sent_ahead: bool,
    /// How much of its output waits in the spool.
    pub kept: KeptOutput,
}

/// The output of a run that is in the spool because its destination is on another machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeptOutput {
    /// None.
    Nothing,
    /// That of some of its tasks.
    Partial,
    /// All that remains. The run has no tasks any more, and waits only for the delivery.
    Complete,
}

impl ActiveRun {
    /// A run that is not yet charged to any limit or account.
    pub fn new(run: JobRun) -> Self {
        Self {
            run,
            unknown_since: None,
            waits_for: None,
            ending: None,
            shares: Arc::default(),
            charged_to: AccountCharge::default(),
            nodes: Vec::new(),
            transferred: false,
            closing: false,
            eviction: None,
            usage: None,
            is_inherited: false,
            is_sent_ahead: false,
            kept: KeptOutput::Nothing,
        }
    }

    /// Its run and those of its nodes that are not done.
    pub fn runs(&self) -> impl Iterator<Item = &JobRun> {
        let nodes = self
            .nodes
            .iter()
            .filter(|node| node.state != NodeState::Done);
        std::iter::once(&self.run).chain(nodes.map(|node| &node.run))
    }

    /// The run of `task`, among those that are not done.
    pub fn run_of_task(&self, task: &TaskId) -> Option<&JobRun> {
        self.runs().find(|run| run.task == *task)
    }
}

/// A node of a parallel job.
#[derive(Debug, Clone, PartialEq)]
pub struct ParallelNode {
    /// Its run.
    pub run: JobRun,
    /// The node's state.
    pub state: NodeState,
}

impl ParallelNode {
    /// A node that was just launched.
    pub const fn new(run: JobRun) -> Self {
        Self {
            run,
            state: NodeState::Running,
        }
    }
}

/// The state of a node of a parallel job.
#[derive(Debug, Clone, PartialEq)]
pub enum NodeState {
    /// Launched.
    Running,
    /// Exited with this status. The acknowledgement is sent once its output is transferred.
    Ending(RunExit, Option<Call>),
    /// Fully processed.
    Done,
}

/// A run that has ended.
#[derive(Debug, Clone, PartialEq)]
pub struct RunEnding {
    /// The exit status.
    pub exit: RunExit,
    /// The end time, by the agent's clock or the queue's.
    pub at: Timestamp,
    /// A remark from the agent, for example that the disk was full.
    pub remark: Option<String>,
    /// The run reached its time limit, so it fails whatever its exit status is.
    pub has_timed_out: bool,
    /// Bytes being transferred.
    pub sent: u64,
    /// The acknowledgement to send once everything is persisted.
    pub acknowledgement: Option<Call>,
}

impl RunEnding {
    /// Appends a remark, unless an earlier attempt at the transfer has made it.
    pub(super) fn add_remark(&mut self, remark: &str) {
        match &mut self.remark {
            Some(earlier) if earlier.contains(remark) => {}
            Some(earlier) => *earlier = format!("{earlier}; {remark}"),
            None => self.remark = Some(remark.to_owned()),
        }
    }
}

/// An unfinished job.
#[derive(Debug, Clone, PartialEq)]
pub struct BatchJob {
    /// Its state.
    pub state: BatchJobState,
    /// When the state began.
    pub since: Timestamp,
    /// Its resource request.
    pub size: JobSize,
    /// Higher values run first.
    pub priority: i32,
    /// How often it was launched.
    pub starts: u32,
    /// How often a run ended by itself.
    pub completions: u32,
    /// How many checkpoints it made.
    pub checkpoints: u32,
    /// How often it was held.
    pub holds: u32,
    /// How the latest finished run ended.
    pub exit: Option<RunExit>,
    /// The latest run, once it has ended.
    pub last_run: Option<Box<JobRun>>,
    /// Why it is held or runs again.
    pub reason: Option<Arc<str>>,
    /// The changes that a user made to its description after submission.
    pub edits: Option<Box<JobSpec>>,
    /// The program and files in `edits` at the latest launch, if they have been edited since.
    pub launched_with: Option<Box<JobSpec>>,
    /// It was removed, and leaves the queue once its run has returned its files.
    pub is_removed: bool,
    /// The hold code and subcode while the transfer of its results waits for a release. It is not
    /// stored, so the next leader tries the transfer again.
    pub stall: Option<(u8, u8)>,
}

impl BatchJob {
    /// A newly submitted job.
    pub fn new(size: JobSize, priority: i32, since: Timestamp) -> Self {
        Self {
            state: BatchJobState::Idle,
            since,
            size,
            priority,
            starts: 0,
            completions: 0,
            checkpoints: 0,
            holds: 0,
            exit: None,
            last_run: None,
            reason: None,
            edits: None,
            launched_with: None,
            is_removed: false,
            stall: None,
        }
    }

    /// Its run, when it has one.
    pub fn running(&self) -> Option<&ActiveRun> {
        match &self.state {
            BatchJobState::Running(running) => Some(running),
            BatchJobState::Idle | BatchJobState::Held { .. } => None,
        }
    }

    /// Records a run that has ended, with its measured usage.
    pub(super) fn record_last_run(&mut self, running: &ActiveRun) {
        self.last_run = Some(Box::new(running.run.clone()));
        self.exit = running.usage.map(|(usage, _)| usage).or(self.exit);
    }

    /// Its hold code and subcode. It counts as held while its run is stopped for a hold, and while
    /// the transfer of its results has stalled.
    pub fn hold(&self) -> Option<(u32, u32)> {
        let stall = self
            .stall
            .map(|(code, subcode)| (code.into(), subcode.into()));
        stall.or_else(|| self.stored_hold())
    }

    pub(super) fn stored_hold(&self) -> Option<(u32, u32)> {
        match &self.state {
            BatchJobState::Idle => None,
            BatchJobState::Running(running) => running.eviction.as_ref()?.hold,
            BatchJobState::Held { code, subcode } => Some((*code, *subcode)),
        }
    }

    /// Mutable access to its run, if it has one.
    pub fn running_mut(&mut self) -> Option<&mut ActiveRun> {
        match &mut self.state {
            BatchJobState::Running(running) => Some(running),
            BatchJobState::Idle | BatchJobState::Held { .. } => None,
        }
    }

    /// The job's complete current description, including edits. The job is `key` in `cluster`.
    pub fn spec(&self, key: JobKey, cluster: &JobCluster) -> JobSpec {
        let submitted = cluster.spec(key.proc);
        match &self.edits {
            Some(edits) => spec::overlay(&submitted, edits),
            None => submitted,
        }
    }

    /// Its edits, but with the program and files of its latest run.
    pub(super) fn edits_of_run(&self) -> Option<JobSpec> {
        let mut edits = self.edits.as_deref()?.clone();
        if let Some(mut launched) = self.launched_with.clone() {
            spec::swap_program_and_files(&mut edits, &mut launched);
        }
        Some(edits)
    }

    /// [`Self::spec`], but with the program and files of its latest run.
    pub(super) fn spec_of_run(&self, key: JobKey, cluster: &JobCluster) -> JobSpec {
        let submitted = cluster.spec(key.proc);
        match self.edits_of_run() {
            Some(edits) => spec::overlay(&submitted, &edits),
            None => submitted,
        }
    }
}

/// A job's file transfer mode.
pub fn file_transfer(spec: &JobSpec) -> FileTransfer {
    spec.file_transfer
        .and_then(|mode| FileTransfer::try_from(mode).ok())
        .unwrap_or(FileTransfer::IfNeeded)
}

/// The value of one of a job's attributes, if it is a string.
pub(super) fn text_attribute(spec: &JobSpec, name: &str) -> Option<String> {
    let mut attributes = spec.attributes.iter().flat_map(|list| &list.items);
    match attributes
        .rfind(|attribute| attribute.name.eq_ignore_ascii_case(name))?
        .value
        .parse()
    {
        Ok(AdExpression::Literal(AdValue::Text(text))) => Some(text.to_string()),
        _ => None,
    }
}

/// Whether a template, a job's changes or its edits restrict where or when it may run.
pub(super) fn has_constraints(spec: &JobSpec) -> bool {
    spec.requirements.is_some()
        || spec.rank.is_some()
        || spec.limits.is_some()
        || job_options::throttle(spec).is_some()
        || spec::custom_resources(spec).next().is_some()
}
