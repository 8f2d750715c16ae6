//! The errors of validating job descriptions and building tasks from them.

use allotment_classads::AdParseError;
use allotment_proto::limits::RunTimeExceeded;
use allotment_types::IdError;

use super::accounts::SetAccountError;
use super::container::JobContainerError;
use super::job::JobKey;
use super::machine_macros::UndefinedMachineMacro;
use super::submit::NODES_MAX;
use crate::internal::submit::error::JobEditError;
use crate::internal::table::{JobTableError, MARKS_MAX};

/// Why the queue rejects a request as invalid.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidQueueRequest {
    #[error("cannot reserve {count} clusters; request 1 to {max}")]
    ReservationCount { count: u32, max: u32 },
    #[error("cluster IDs are exhausted; start with a new data directory")]
    ReservationIdsExhausted,
    #[error("the request has {n_clusters} clusters; send 1 to {max}")]
    ClusterCount { n_clusters: u32, max: u32 },
    #[error(
        "cluster ID {id} is not reserved, or its reservation expired; submit again with a new \
         one"
    )]
    NotReserved { id: u32 },
    #[error("cluster IDs are exhausted")]
    ClusterIdsExhausted,
    #[error(transparent)]
    Spec(#[from] JobSpecError),
    #[error(transparent)]
    Edit(#[from] JobEditError),
    #[error(
        "the request changes nothing, or has a field that is fixed at submission, even with its \
         present value, such as hold, user, spool, file_transfer or transfer_executable; send only \
         the fields that you change, or remove the job and submit it again"
    )]
    NotEditable,
    #[error("the edits of job {job} would exceed {max} bytes; keep large values in files")]
    EditsTooLarge { job: JobKey, max: usize },
    #[error("changing {subject} would have no effect on job {job}; submit it again instead")]
    EditWithoutEffect { job: JobKey, subject: &'static str },
    #[error("the text has {len} bytes; the limit is {max}")]
    ChirpTooLong { len: usize, max: usize },
    #[error(transparent)]
    Account(#[from] SetAccountError),
    #[error(transparent)]
    RunTime(#[from] RunTimeExceeded),
}

/// Why a cluster or the description of a job is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JobSpecError {
    #[error("owner and batch_name must not be longer than {max} bytes")]
    NameTooLong { max: usize },
    #[error("a cluster or one of its job ranges has no jobs")]
    NoJobs,
    #[error("a cluster has {jobs} jobs, which exceeds the range of job IDs")]
    TooManyJobs { jobs: u64 },
    #[error(
        "a parallel job cannot share GPUs, but requests {amount} for a node; request whole GPUs"
    )]
    ParallelGpuFraction { amount: allotment_types::Fixed },
    #[error("a job has no executable; specify the program to run")]
    NoExecutable,
    #[error("a job has no initial directory; give it as an absolute path")]
    NoInitialDirectory,
    #[error(transparent)]
    Table(#[from] JobTableError),
    #[error("job tables overlap or have more rows than the cluster has jobs")]
    TablesOverlap,
    #[error("a pattern of a job table has more than {MARKS_MAX} marks")]
    TooManyMarks,
    #[error("an argument is {len} bytes and the Linux limit is {max}; put it in a file")]
    ArgumentTooLong { len: usize, max: usize },
    #[error(
        "environment variable {name} is {len} bytes and the Linux limit is {max}; put it in a \
         file"
    )]
    VariableTooLong {
        name: String,
        len: usize,
        max: usize,
    },
    #[error(
        "a job's arguments and environment total {len} bytes and the Linux limit is {max}; \
         put them in files"
    )]
    CommandTooLong { len: usize, max: usize },
    #[error("a parallel job has {n_nodes} nodes, or an empty node group; request 1 to {NODES_MAX}")]
    InvalidNodeCount { n_nodes: u64 },
    #[error("{}", crate::internal::job_options::attributes::rejection(name))]
    InvalidOption { name: &'static str },
    #[error("{text:?} contains a NUL byte, which cannot be passed to a program")]
    NulByte { text: String },
    #[error("{field} {path:?} is not an absolute path")]
    RelativePath { field: &'static str, path: String },
    #[error("{destination:?} is not a valid output destination; use a URL or an absolute path")]
    InvalidOutputDestination { destination: String },
    #[error("cannot request {amount:?} of resource {name:?}")]
    InvalidResource { amount: String, name: String },
    #[error("output file {path:?} is not a path inside the sandbox")]
    OutputOutsideSandbox { path: String },
    #[error("{name:?} is not a valid environment variable name")]
    InvalidVariableName { name: String },
    #[error(transparent)]
    Container(#[from] JobContainerError),
    #[error(
        "cannot remap output file {name:?} to {destination:?}; use a path inside the sandbox \
         and an absolute destination"
    )]
    InvalidRemap { name: String, destination: String },
    #[error("a job's CPU request is zero or too large")]
    CpusOutOfRange,
    #[error("a job's memory request is zero or too large")]
    MemoryOutOfRange,
    #[error("a job's disk request is zero or too large")]
    DiskOutOfRange,
    #[error("{text:?} is not a valid ClassAd expression: {error}")]
    InvalidExpression { text: String, error: AdParseError },
}

/// Why no task can be built for a job's next run.
#[derive(Debug, thiserror::Error)]
pub(super) enum PrepareTaskError {
    #[error("it has left the queue")]
    JobGone,
    #[error(transparent)]
    Spec(#[from] JobSpecError),
    #[error(transparent)]
    MachineMacro(#[from] UndefinedMachineMacro),
    #[error(transparent)]
    TaskId(#[from] IdError),
}
