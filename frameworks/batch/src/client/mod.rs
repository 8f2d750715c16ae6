//! The submitting side of the queue: a typed client, and the interfaces that commands need from
//! their caller.
//!
//! - this file: the client. The caller finds the queue and opens the channel ([`Connect`]).
//! - [`submit`]: sends the jobs of a submit file. `spool`: file transfer to and from a remote
//!   queue.
//! - [`failover`]: calls that continue at the next leader. [`summaries`]: long lists, and waiting.
//! - [`interactive`]: signals and shells of interactive jobs. [`history`]: requests for replays.
//! - [`projects`]: uploads snapshots. [`fetch`]: downloads the output that waits in the queue.
//! - `newer_files`: which of two versions gets a name. [`remarks`]: what a download lacks.
//! - [`account`]: fair-share accounts. `ids`: job ids. `files`: text files.
//! - `slurm_jobs`: steps, mail and the requeue of finished jobs.
//! - `output`: the destination of command output ([`CommandOutput`]).
//!
//! Errors are [`anyhow::Error`]s, because they include those of the caller's connection and output.
//! A [`BatchClientError`] in the chain distinguishes usage and not-found errors from others.

pub mod account;
pub mod failover;
pub mod fetch;
pub(crate) mod files;
pub mod history;
mod ids;
pub mod interactive;
pub(crate) mod newer_files;
mod output;
pub mod projects;
pub mod remarks;
mod slurm_jobs;
pub(crate) mod spool;
pub mod submit;
pub mod summaries;

use std::sync::{Mutex, PoisonError};

use allotment_proto::allot::batch_client::BatchClient;
use futures_util::future::LocalBoxFuture;
use tonic::metadata::BinaryMetadataValue;
use tonic::service::interceptor::{InterceptedService, Interceptor};
use tonic::transport::Channel;

pub(crate) use allotment_security::accounts::current_user as user;
pub use ids::{parse, parse_job};
pub use output::{CommandOutput, OutputTone};

/// The errors that a caller may want to handle separately.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BatchClientError {
    /// An option, an argument or an input file is wrong and nothing was done.
    #[error("{0}")]
    Usage(String),
    /// The named object does not exist.
    #[error("{0}")]
    NotFound(String),
}

/// Finds the queue and connects to it.
pub trait Connect {
    /// A new connection. The queue may have moved since the last one.
    fn connect(&self) -> LocalBoxFuture<'_, anyhow::Result<BatchConnection>>;

    /// A connection for calls that are repeated after a failure. It may break sooner when the
    /// queue's machine does not respond.
    fn connect_for_retries(&self) -> LocalBoxFuture<'_, anyhow::Result<BatchConnection>> {
        self.connect()
    }
}

/// An interceptor that adds the calling Unix user's name to each request.
#[derive(Debug, Clone)]
pub struct UserHeaderInterceptor(BinaryMetadataValue);

impl Interceptor for UserHeaderInterceptor {
    fn call(
        &mut self,
        mut request: tonic::Request<()>,
    ) -> Result<tonic::Request<()>, tonic::Status> {
        request
            .metadata_mut()
            .insert_bin(crate::USER_HEADER, self.0.clone());
        Ok(request)
    }
}

/// The released gRPC client, which knows a job's options only as policies.
pub type BatchGrpcClient = BatchClient<InterceptedService<Channel, UserHeaderInterceptor>>;

/// The gRPC client.
pub type QueueClient =
    crate::wire::batch_client::BatchClient<InterceptedService<Channel, UserHeaderInterceptor>>;

/// Gives the gRPC client of a connection.
pub trait QueueCalls {
    /// A client that shares the connection's channel.
    fn queue(&self) -> QueueClient;
}

impl QueueCalls for BatchConnection {
    fn queue(&self) -> QueueClient {
        QueueClient::new(self.channel.clone())
            .max_decoding_message_size(allotment_proto::MESSAGE_LEN_MAX)
            .max_encoding_message_size(allotment_proto::MESSAGE_LEN_MAX)
    }
}

/// Turns the status of a failed call into an error, given the queue's address.
pub type StatusToError = fn(&str, &tonic::Status) -> anyhow::Error;

/// A client of the batch framework, with the framework's URL.
#[derive(Debug)]
pub struct BatchConnection {
    /// For released programs. The product uses [`QueueCalls::queue`].
    pub client: BatchGrpcClient,
    channel: InterceptedService<Channel, UserHeaderInterceptor>,
    pub(crate) url: String,
    status_to_error: StatusToError,
    last_failure: Mutex<Option<tonic::Status>>,
}

impl BatchConnection {
    /// A client on a channel to `url`, for the user that runs this process.
    pub fn new(channel: Channel, url: String, status_to_error: StatusToError) -> Self {
        let user = BinaryMetadataValue::from_bytes(user().as_bytes());
        let channel = InterceptedService::new(channel, UserHeaderInterceptor(user));
        let client = BatchClient::new(channel.clone())
            .max_decoding_message_size(allotment_proto::MESSAGE_LEN_MAX)
            .max_encoding_message_size(allotment_proto::MESSAGE_LEN_MAX);
        Self {
            client,
            channel,
            url,
            status_to_error,
            last_failure: Mutex::default(),
        }
    }

    /// The error for a failed call.
    pub fn call_error(&self, status: &tonic::Status) -> anyhow::Error {
        let last = self.last_failure.lock();
        *last.unwrap_or_else(PoisonError::into_inner) = Some(status.clone());
        (self.status_to_error)(&self.url, status)
    }

    /// The status behind the latest [`Self::call_error`], to decide whether to try again.
    pub fn take_failure(&self) -> Option<tonic::Status> {
        let last = self.last_failure.lock();
        last.unwrap_or_else(PoisonError::into_inner).take()
    }
}
