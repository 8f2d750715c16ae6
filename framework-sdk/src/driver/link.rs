//! The stream to a master, which is opening, open or closed.

use std::future::Future;
use std::pin::Pin;

use allotment_proto::allot::scheduler_client::SchedulerClient;
use allotment_proto::session::TERM;
use allotment_proto::{MESSAGE_LEN_MAX, scheduler};
use futures_util::StreamExt;
use futures_util::stream::ReadyChunks;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};

use super::BATCH;
use crate::cluster_binding::ClusterBinding;
use crate::{channel, leader};

pub(super) type SchedulerEventStream = Box<ReadyChunks<Streaming<scheduler::Event>>>;
pub(super) type LinkOpenResult = Result<SchedulerEventStream, LinkOpenError>;

/// The reason why a stream could not be opened.
pub(super) struct LinkOpenError {
    pub(super) reason: String,
    /// The master rejected the credentials or the permissions.
    pub(super) is_denied: bool,
}

/// The stream to a master.
pub(super) enum SchedulerLink {
    Closed,
    Opening {
        connection: u64,
        out: mpsc::Sender<scheduler::Call>,
        opening: Pin<Box<dyn Future<Output = LinkOpenResult> + Send>>,
    },
    Open {
        connection: u64,
        address: String,
        out: mpsc::Sender<scheduler::Call>,
        stream: SchedulerEventStream,
    },
}

/// An event of the link.
pub(super) enum SchedulerLinkEvent {
    Opened(LinkOpenResult),
    Batch(Vec<Result<scheduler::Event, tonic::Status>>),
    End,
}

impl SchedulerLink {
    pub(super) async fn next(&mut self) -> SchedulerLinkEvent {
        match self {
            Self::Closed => std::future::pending().await,
            Self::Opening { opening, .. } => SchedulerLinkEvent::Opened(opening.await),
            Self::Open { stream, .. } => stream
                .next()
                .await
                .map_or(SchedulerLinkEvent::End, SchedulerLinkEvent::Batch),
        }
    }

    pub(super) fn out(&self) -> Option<&mpsc::Sender<scheduler::Call>> {
        match self {
            Self::Closed => None,
            Self::Opening { out, .. } | Self::Open { out, .. } => Some(out),
        }
    }
}

/// Finds the leader through `master`, and streams `calls` to it.
pub(super) async fn open(
    master: &str,
    masters: &[String],
    binding: &ClusterBinding,
    calls: mpsc::Receiver<scheduler::Call>,
) -> LinkOpenResult {
    let found = leader::connect_in_cluster(master, masters, binding).await;
    let (leader, term) = found.map_err(|error| LinkOpenError {
        reason: error.to_string(),
        is_denied: false,
    })?;
    let mut client =
        SchedulerClient::new(leader.channel).max_decoding_message_size(MESSAGE_LEN_MAX);
    let mut request = tonic::Request::new(ReceiverStream::new(calls));
    if let Some(term) = term {
        // If the request arrives in another term, it is not meant for that leader.
        request.metadata_mut().insert(TERM, term.into());
    }
    match client.connect(request).await {
        Ok(response) => Ok(Box::new(response.into_inner().ready_chunks(BATCH))),
        Err(status) => {
            let address = leader.url.strip_prefix("http://").unwrap_or(&leader.url);
            let text = channel::status_text(&status);
            Err(LinkOpenError {
                reason: format!("master {address} rejected the subscription: {text}"),
                is_denied: matches!(
                    status.code(),
                    Code::Unauthenticated | Code::PermissionDenied
                ),
            })
        }
    }
}
