//! The submitting side of the queue: a typed client, and the interfaces that commands need from
//! their caller.
//!
//! - this file: the client. The caller finds the queue and opens the channel ([`Connect`]).
//! - [`submit`]: sends the jobs of a submit file. `spool`: file transfer to and from a remote
//!   queue.
//! - [`account`]: fair-share accounts. `ids`: job ids. `files`: text files.
//! - `output`: the destination of command output ([`Output`]).
//!
//! Errors are [`anyhow::Error`]s, because they include those of the caller's connection and output.
//! A [`Failure`] in the chain distinguishes usage and not-found errors from others.

pub mod account;
pub(crate) mod files;
mod ids;
mod output;
pub(crate) mod spool;
pub mod submit;

use allotment_proto::allot::batch_client::BatchClient;
use futures_util::future::LocalBoxFuture;
use tonic::metadata::BinaryMetadataValue;
use tonic::service::interceptor::{InterceptedService, Interceptor};
use tonic::transport::Channel;

pub(crate) use allotment_security::accounts::current_user as user;
pub use ids::{one, parse};
pub use output::{Output, Tone};

/// The errors that a caller may want to handle separately.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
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
    fn connect(&self) -> LocalBoxFuture<'_, anyhow::Result<Batch>>;
}

/// An interceptor that adds the calling Unix user's name to each request.
#[derive(Debug, Clone)]
pub struct AsUser(BinaryMetadataValue);

impl Interceptor for AsUser {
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

/// The gRPC client.
pub type Client = BatchClient<InterceptedService<Channel, AsUser>>;

/// Turns the status of a failed call into an error, given the queue's address.
pub type Explain = fn(&str, &tonic::Status) -> anyhow::Error;

/// A client of the batch framework, with the framework's URL.
#[derive(Debug)]
pub struct Batch {
    pub client: Client,
    pub(crate) url: String,
    explain: Explain,
}

impl Batch {
    /// A client on a channel to `url`, for the user that runs this process.
    pub fn new(channel: Channel, url: String, explain: Explain) -> Self {
        let user = BinaryMetadataValue::from_bytes(user().as_bytes());
        let client = BatchClient::with_interceptor(channel, AsUser(user))
            .max_decoding_message_size(allotment_proto::MESSAGE_LEN_MAX)
            .max_encoding_message_size(allotment_proto::MESSAGE_LEN_MAX);
        Self {
            client,
            url,
            explain,
        }
    }

    /// The error for a failed call.
    pub fn refused(&self, status: &tonic::Status) -> anyhow::Error {
        (self.explain)(&self.url, status)
    }
}
