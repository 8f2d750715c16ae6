//! The unary gRPC methods that only Slurm's commands call. `slurm_jobs.proto` defines them.

pub(crate) use crate::wire::{RequeueRequest, StepPages, StepsRequest, StepsResponse};

pub(crate) const REQUEUE_PATH: &str = "/allot.batch.SlurmJobs/Requeue";
pub(crate) const LIST_STEPS_PATH: &str = "/allot.batch.SlurmJobs/ListSteps";
pub(crate) const CAN_MAIL_PATH: &str = "/allot.batch.SlurmJobs/CanMail";
/// The most jobs in one request.
pub(crate) const JOBS_MAX: usize = 10_000;
