//! The unary gRPC methods that only Slurm's commands call. Their messages are written here because
//! the `Batch` service is a released type.

use allotment_proto::allot::JobId;

/// From [`RequeueRequest`] to `JobActionResponse`: finished jobs run again.
pub(crate) const REQUEUE_PATH: &str = "/allot.batch.SlurmJobs/Requeue";
/// From [`StepsRequest`] to [`StepsResponse`].
pub(crate) const LIST_STEPS_PATH: &str = "/allot.batch.SlurmJobs/ListSteps";
/// From `Empty` to `BoolValue`: whether the leader's machine can send mail.
pub(crate) const CAN_MAIL_PATH: &str = "/allot.batch.SlurmJobs/CanMail";
/// The most jobs in one request.
pub(crate) const JOBS_MAX: usize = 10_000;

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RequeueRequest {
    #[prost(message, repeated, tag = "1")]
    pub(crate) jobs: Vec<JobId>,
    #[prost(bool, tag = "2")]
    pub(crate) holds: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct StepsRequest {
    #[prost(message, repeated, tag = "1")]
    pub(crate) jobs: Vec<JobId>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct StepsResponse {
    /// One for each of the first jobs of the request. The caller asks again for the others.
    #[prost(message, repeated, tag = "1")]
    pub(crate) jobs: Vec<StepPages>,
}

/// The values of a job's [`STEPS_PREFIX`](crate::job_options::slurm::STEPS_PREFIX) attributes.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct StepPages {
    #[prost(string, repeated, tag = "1")]
    pub(crate) pages: Vec<String>,
}
