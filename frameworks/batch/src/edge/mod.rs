//! The process around the queue.
//!
//! - [`driver`]: the loop that owns the core: events in, one durable write per turn, effects out.
//! - [`serve`](mod@serve): gRPC and HTTP of the process that has the queue; [`standby`]: the
//!   proxy in front of it, which passes on what another process is to answer.
//! - [`http`]: what is served beside gRPC; [`places`]: where jobs will write.
//! - [`transfer`]: output from the agents of ended runs; [`output_files`]: into its files here.
//! - [`spool`]: input goes to agents on other machines.
//! - [`kept`]: files of submitters on other machines; [`left`]: completed jobs that stay in sight.
//! - [`job_log`]: what a job wrote; [`usage`]: what it uses; [`chirp`]: what it asks for.
//! - [`graphs`]: how graphs of jobs stand.
//! - [`rights`]: who may do what to which jobs.
//! - [`waiters`]: callers that wait for jobs to end; [`why`]: reasons in sentences.

pub(crate) mod chirp;
pub(crate) mod driver;
mod graphs;
mod groups;
mod http;
mod job_log;
pub(crate) mod kept;
mod left;
mod output_files;
mod places;
pub(crate) mod rights;
pub(crate) mod serve;
pub(crate) mod spool;
pub(crate) mod standby;
pub(crate) mod transfer;
mod usage;
pub(crate) mod waiters;
pub(crate) mod why;

use allotment_proto::allot::{JobSelection, JobSpec, SetAccountRequest, WaitJobsEvent};
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use crate::core::job::JobKey;
use crate::core::{Action, Answer, Core, Input, Ticket};

/// How many requests wait for the loop; beyond it callers wait, too.
const REQUESTS_MAX: usize = 256;

/// What a caller wants of the loop.
pub(crate) enum Request {
    /// Something the core answers.
    Core(QueueRequest, oneshot::Sender<Answer>),
    /// Something the core takes in without an answer.
    Tell(Box<Input>),
    /// Reads the queue.
    Inspect(Box<dyn FnOnce(&Core) + Send>),
    /// Hear of the ends of jobs.
    Wait {
        selection: JobSelection,
        events: mpsc::Sender<Result<WaitJobsEvent, Status>>,
        found: oneshot::Sender<waiters::Found>,
    },
}

/// What the core answers.
pub(crate) enum QueueRequest {
    Reserve(u32),
    Dismiss(Vec<(JobKey, u64)>),
    Submit(allotment_proto::allot::SubmitJobsRequest),
    Act(Action, JobSelection, Option<String>),
    Edit(JobSelection, Box<JobSpec>),
    SetAccount(SetAccountRequest),
    Chirp(allotment_types::TaskId, crate::core::chirp::Chirp),
}

/// The way to the loop.
pub(crate) fn requests() -> (mpsc::Sender<Request>, mpsc::Receiver<Request>) {
    mpsc::channel(REQUESTS_MAX)
}

impl QueueRequest {
    fn into_input(self, ticket: Ticket) -> Input {
        match self {
            Self::Reserve(count) => Input::Reserve { ticket, count },
            Self::Dismiss(jobs) => Input::Dismiss { ticket, jobs },
            Self::Submit(request) => Input::Submit { ticket, request },
            Self::Act(action, selection, reason) => Input::Act {
                ticket,
                action,
                selection,
                reason,
            },
            Self::Chirp(task, chirp) => Input::Chirp {
                ticket,
                task,
                chirp,
            },
            Self::SetAccount(request) => Input::SetAccount { ticket, request },
            Self::Edit(selection, changes) => Input::Edit {
                ticket,
                selection,
                changes,
            },
        }
    }
}
