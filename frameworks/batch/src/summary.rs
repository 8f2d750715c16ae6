//! The messages of [`SUMMARIZE_PATH`], which lists many jobs cheaply for `squeue` and `sacct`.
//!
//! A cluster's description is sent once, and its jobs with equal states share a row. The messages
//! are written here because the `Batch` service is a released type.

use allotment_proto::mesos;

/// The server-streaming gRPC method from [`SummaryRequest`] to [`SummaryPage`].
pub const SUMMARIZE_PATH: &str = "/allot.batch.Summaries/Summarize";

/// What to list.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SummaryRequest {
    /// Only these jobs. Empty: all.
    #[prost(message, repeated, tag = "1")]
    pub jobs: Vec<JobReference>,
    /// Only the jobs of these owners. Empty: all.
    #[prost(string, repeated, tag = "2")]
    pub owners: Vec<String>,
    /// Only the jobs with these names. Empty: all.
    #[prost(string, repeated, tag = "3")]
    pub names: Vec<String>,
    /// List the unfinished jobs.
    #[prost(bool, tag = "4")]
    pub unfinished: bool,
    /// List the jobs that ended at this Unix time or later.
    #[prost(uint64, optional, tag = "5")]
    pub ended_since: Option<u64>,
    /// Include [`SummaryPage::site`].
    #[prost(bool, tag = "6")]
    pub site: bool,
    /// Include the directories and Slurm settings, without which a long list is much shorter.
    #[prost(bool, tag = "7")]
    pub details: bool,
}

/// A job as Slurm's commands name it.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct JobReference {
    /// A cluster, or the id of one job of a Slurm array.
    #[prost(uint32, tag = "1")]
    pub id: u32,
    /// One job of the cluster.
    #[prost(uint32, optional, tag = "2")]
    pub index: Option<u32>,
}

/// A part of the response. Unfinished jobs come first, so one that ends meanwhile is listed twice.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SummaryPage {
    /// A cluster may occur several times, with different rows.
    #[prost(message, repeated, tag = "1")]
    pub clusters: Vec<ClusterSummary>,
    /// The agents and teams.
    #[prost(message, optional, tag = "2")]
    pub site: Option<SiteSummary>,
}

/// The metadata of a summary that tells a queue which enforces the limits of users from an older one.
pub(crate) const USER_LIMITS_HEADER: &str = "allot-user-limits";

/// What a submission can ask for.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SiteSummary {
    /// The agents that take tasks, and the pools.
    #[prost(message, repeated, tag = "1")]
    pub node_classes: Vec<NodeClass>,
    /// The roles that an accounting group can name.
    #[prost(string, repeated, tag = "2")]
    pub roles: Vec<String>,
    /// The roles that the caller's jobs must run in. Empty: any.
    #[prost(string, repeated, tag = "3")]
    pub own_roles: Vec<String>,
    /// The names of the concurrency limits.
    #[prost(string, repeated, tag = "4")]
    pub limits: Vec<String>,
}

/// Agents that have the same resources and attributes, or one pool.
#[derive(Clone, PartialEq, prost::Message)]
pub struct NodeClass {
    /// Their host names. Empty for a pool.
    #[prost(string, repeated, tag = "1")]
    pub hosts: Vec<String>,
    /// The scalar resources of each.
    #[prost(message, repeated, tag = "2")]
    pub resources: Vec<mesos::Resource>,
    /// `name:value`.
    #[prost(string, repeated, tag = "3")]
    pub attributes: Vec<String>,
}

/// The jobs of one submission.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ClusterSummary {
    /// The cluster.
    #[prost(uint32, tag = "1")]
    pub id: u32,
    /// Its owner.
    #[prost(string, tag = "2")]
    pub owner: String,
    /// Its name, or else that of its program.
    #[prost(string, tag = "3")]
    pub name: String,
    /// Its accounting group, without the user.
    #[prost(string, optional, tag = "4")]
    pub account: Option<String>,
    /// Unix time.
    #[prost(uint64, tag = "5")]
    pub submitted: u64,
    /// The indices, if it is an array or has several jobs.
    #[prost(string, optional, tag = "6")]
    pub array: Option<String>,
    /// How many of its jobs may run at once.
    #[prost(uint32, optional, tag = "7")]
    pub throttle: Option<u32>,
    /// Seconds.
    #[prost(uint32, optional, tag = "8")]
    pub time_limit: Option<u32>,
    /// The dependencies that are not satisfied, as Slurm shows them.
    #[prost(string, optional, tag = "9")]
    pub dependencies: Option<String>,
    /// Set for a job of Slurm's commands.
    #[prost(string, optional, tag = "10")]
    pub partition: Option<String>,
    /// With details: the working directory.
    #[prost(string, tag = "11")]
    pub directory: String,
    /// With details: the program.
    #[prost(string, tag = "12")]
    pub command: String,
    /// With details: the literal of its `SlurmJob`.
    #[prost(string, optional, tag = "13")]
    pub slurm: Option<String>,
    /// The jobs.
    #[prost(message, repeated, tag = "14")]
    pub rows: Vec<JobRow>,
    /// The number of nodes of each job.
    #[prost(uint32, tag = "15")]
    pub nodes: u32,
}

/// One job that has run, or several equal ones that have not. Times are Unix times.
#[derive(Clone, PartialEq, prost::Message)]
pub struct JobRow {
    /// The procs, in ascending order.
    #[prost(uint32, repeated, tag = "1")]
    pub indices: Vec<u32>,
    /// The state.
    #[prost(enumeration = "JobPhase", tag = "2")]
    pub phase: i32,
    /// Why it is pending.
    #[prost(enumeration = "WaitCause", tag = "3")]
    pub cause: i32,
    /// Cores on all nodes, rounded up.
    #[prost(uint32, tag = "4")]
    pub cpus: u32,
    /// MiB on all nodes.
    #[prost(uint64, tag = "5")]
    pub memory: u64,
    /// GPUs on all nodes, rounded up.
    #[prost(uint32, tag = "6")]
    pub gpus: u32,
    /// Its priority within its account.
    #[prost(sint32, tag = "7")]
    pub priority: i32,
    /// The number of launches.
    #[prost(uint32, tag = "8")]
    pub starts: u32,
    /// When it started, or the time that it waits for.
    #[prost(uint64, optional, tag = "9")]
    pub start: Option<u64>,
    /// When it ended.
    #[prost(uint64, optional, tag = "10")]
    pub end: Option<u64>,
    /// Its hosts.
    #[prost(string, repeated, tag = "11")]
    pub hosts: Vec<String>,
    /// The tasks of its nodes, once the first one runs.
    #[prost(string, repeated, tag = "12")]
    pub tasks: Vec<String>,
    /// How it exited, and what its first node has used.
    #[prost(message, optional, tag = "13")]
    pub exit: Option<crate::core::record::StoredExit>,
    /// The uid that `scancel` stated.
    #[prost(uint32, optional, tag = "14")]
    pub cancelled_by: Option<u32>,
    /// Why it is held or has ended, as a clause.
    #[prost(string, optional, tag = "15")]
    pub reason: Option<String>,
}

/// The state of a job. The numbers are stored in the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub enum JobPhase {
    /// Idle or held.
    Pending = 0,
    /// Launched.
    Running = 1,
    /// Its run is being stopped.
    Stopping = 2,
    /// It succeeded.
    Completed = 3,
    /// Its program failed.
    Failed = 4,
    /// It was removed.
    Cancelled = 5,
    /// It reached its time limit.
    TimedOut = 6,
    /// It reached its memory limit.
    OutOfMemory = 7,
    /// It lost a node, and may not run again.
    NodeFailed = 8,
    /// Its program could not be started.
    LaunchFailed = 9,
}

/// Why a job is pending.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub enum WaitCause {
    /// It is not pending.
    None = 0,
    /// It is first in its line.
    Resources = 1,
    /// Other jobs are ahead of it.
    Priority = 2,
    /// A user holds it.
    HeldByUser = 3,
    /// The queue holds it.
    HeldByQueue = 4,
    /// It waits for other jobs.
    Dependency = 5,
    /// Its dependencies can no longer be satisfied.
    Unsatisfiable = 6,
    /// It waits for its start time.
    StartTime = 7,
    /// Enough jobs of its cluster run.
    Throttle = 8,
    /// A concurrency limit is used up.
    Limit = 9,
    /// Its account or role is at its quota, or it exceeds a usage limit.
    Quota = 10,
    /// No agent could run it.
    NoAgent = 11,
}
