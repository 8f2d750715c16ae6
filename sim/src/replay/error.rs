//! Errors of reading a trace, of changing a setting, and of a replay.

use allotment_master::internal::core::MasterRequestError;
use allotment_types::text::TextError;

use crate::error::SimulationError;

/// The columns that a replay uses, as `sacct` names them.
pub(super) const SACCT_COMMAND: &str = "sacct --allusers --allocations --parsable2 --starttime \
     now-30days --format \
     JobID,User,Account,Submit,Eligible,Start,End,Elapsed,Timelimit,State,AllocTRES";

/// Why a trace, or a list of agents or roles, cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TraceError {
    #[error("the gzip data is damaged or incomplete ({reason}); copy the file again")]
    Gzip { reason: std::io::Error },
    #[error("the file has more than {max_mib} MiB of text; split it, or export a shorter period")]
    TooLarge { max_mib: u64 },
    #[error(transparent)]
    Text(#[from] TextError),
    #[error(
        "the format is unknown (the file starts with {start:?}); use the Standard Workload Format, \
         Alibaba's pod list, the output of `sacct` with its header, or that of `allot job history \
         -o json`"
    )]
    UnknownFormat { start: String },
    #[error("the column {column} is missing; add it to the header")]
    MissingColumn { column: &'static str },
    #[error("the `sacct` output has no {columns} column; export it with `{SACCT_COMMAND}`")]
    MissingSacctColumn { columns: &'static str },
    #[error("it is not the output of `{command}`: {reason}")]
    Json {
        command: &'static str,
        reason: serde_json::Error,
    },
    #[error(
        "the agent {agent} has the invalid {field} {value:?}; use a number that is not negative, and \
         a whole number of GPUs"
    )]
    InvalidAgent {
        agent: String,
        field: &'static str,
        value: String,
    },
    #[error("line {line} {reason}; correct or remove it")]
    InvalidRow { line: usize, reason: String },
    #[error("no agent is reachable and active; check `allot node list`, or use another list")]
    NoAgents,
    #[error(transparent)]
    Role(#[from] allotment_types::role::RoleError),
    #[error(transparent)]
    Io(std::io::Error),
    #[error("the file has more than {max} rows; split it, or export a shorter period")]
    TooManyRows { max: usize },
    #[error("line {line} is longer than {max_kib} KiB; write one row per line")]
    LineTooLong { line: usize, max_kib: usize },
    #[error("there is not enough memory for {mib} MiB of text; export a shorter period")]
    OutOfMemory { mib: u64 },
    #[error("the file is {kind}; extract it or save it as CSV, with or without gzip")]
    NotText { kind: &'static str },
    #[error(
        "the number {value:?} on line {line} may have a decimal mark or a thousands separator; \
         save the file without thousands separators, and with one kind of decimal mark"
    )]
    AmbiguousNumber { line: usize, value: String },
    #[error(
        "the date {value:?} on line {line} may start with the day or with the month; format all \
         dates as YYYY-MM-DD HH:MM:SS"
    )]
    AmbiguousDate { line: usize, value: String },
    #[error(
        "the time {value:?} on line {line} is rounded or has an unknown unit; use the original \
         export, or format the times as YYYY-MM-DD HH:MM:SS"
    )]
    InexactTime { line: usize, value: String },
    #[error(
        "the duration {value:?} on line {line} is rounded or has an unknown unit; use the original \
         export, or format the durations as HH:MM:SS"
    )]
    InexactDuration { line: usize, value: String },
}

/// Why a `KEY=VALUE` change is invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SettingError {
    #[error(
        "unknown setting {text:?}; write KEY=VALUE with one of agents, weight.ROLE, \
         guarantee.ROLE, limit.ROLE, factor.ACCOUNT, order, preemption, allocator, \
         allocator.OPTION, share-gpus-between-teams, load, run-times, users or timers"
    )]
    Unknown { text: String },
    #[error("invalid value {value:?} for {key}; use {expected}")]
    Invalid {
        key: String,
        value: String,
        expected: &'static str,
    },
    #[error(transparent)]
    Role(#[from] allotment_types::role::RoleError),
    #[error(transparent)]
    Resources(#[from] allotment_types::resources::ParseError),
    #[error("no job of the trace belongs to the {kind} {name}; its {kind}s are: {known}")]
    NoJobs {
        kind: &'static str,
        name: String,
        known: String,
    },
    #[error("the change leaves {count} agents; a replay needs between 1 and {max}")]
    AgentCount { count: i64, max: usize },
    #[error("there is no agent to copy; give the size too, as in agents=10@cpus:8;mem:32g")]
    NoAgentToCopy,
    #[error("{key} has no effect when jobs fill the cluster and never end; remove it")]
    NotForFill { key: String },
}

/// Why a replay could not start or finish.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    #[error(transparent)]
    Setting(#[from] SettingError),
    #[error(transparent)]
    Simulation(#[from] SimulationError),
    #[error(
        "the trace does not describe its machines; list them with --agents FILE, or use for \
         example --set 'agents=16@cpus:64;mem:256g'"
    )]
    NoAgents,
    #[error("the trace has no job to replay{skipped}")]
    NoJobs { skipped: String },
    #[error("the trace has no submit and run times; only --fill without --last can use it")]
    NoTimes,
    #[error("all jobs arrive at the same time, so their load cannot be changed; remove load")]
    NoArrivalSpan,
    #[error(
        "the jobs arrive over {years:.0} years and the limit is 10; select a period with --last, \
         or raise load"
    )]
    TooLong { years: f64 },
    #[error("--fill needs GPUs, but the {what} have none")]
    NoGpus { what: &'static str },
    #[error(
        "filling the GPUs needs more than {max} jobs, because few of the trace's jobs use GPUs; \
         use fewer agents or a lower --fill"
    )]
    TooManyDraws { max: usize },
    #[error("the master rejected a setting: {reason}")]
    Master { reason: MasterRequestError },
    #[error("the queue rejected a request: {reason}")]
    Queue {
        reason: allotment_batch::internal::core::QueueRejection,
    },
    #[error("the simulated cluster failed: {description}; please report this with the trace")]
    Cluster { description: String },
}
