//! The leader's side of the gRPC service `Replication`.

use std::sync::Arc;

use allotment_proto::allot::follower_message::Message;
use allotment_proto::allot::replication_server::{Replication, ReplicationServer};
use allotment_proto::allot::{FollowerMessage, ReplicationBatch};
use axum::Extension;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::Service as _;
use tonic::{Status, Streaming};

use super::directory::ReplicatedDirectory;
use super::log::ChangeLog;
use super::position::FollowerCopy;
use super::tree::{EntryStamp, TreeListing, path_from_wire};
use crate::runtime::{Failure, Process, Service};
use crate::security::{Caller, Object, PrincipalKind, Right};

pub(in crate::runtime) const FOLLOW_PATH: &str = "/allot.v1.Replication/Follow";
/// The response header with the name of the database file.
pub(super) const DATABASE_HEADER: &str = "allot-database";
/// The request header with a [`FollowerCopy`], as JSON.
pub(super) const COPY_HEADER: &str = "allot-copy";

/// How long the reason for a stream's end waits behind the batches that were sent before it.
const ERROR_PATIENCE: std::time::Duration = std::time::Duration::from_secs(10);

type BatchSender = mpsc::Sender<Result<ReplicationBatch, Status>>;

/// The directory holds every user's data, so only the framework itself and administrators get it.
pub(in crate::runtime) async fn follow<S: Service>(
    State(process): State<Arc<Process<S>>>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Response {
    let own = process
        .config
        .credentials
        .material()
        .and_then(|it| it.identity());
    let is_own = own.is_some_and(|own| {
        own.kind == PrincipalKind::Program
            && caller.kind() == Some(own.kind)
            && caller.name() == Some(own.principal())
    });
    if !is_own && let Err(reason) = caller.may(Right::Administer, Object::Cluster) {
        return Status::from(Failure::denied(&caller, &reason)).into_http();
    }
    serve(process.service.directory().cloned(), request).await
}

/// Not generic, so that it is compiled once.
fn serve(
    directory: Option<ReplicatedDirectory>,
    request: Request,
) -> futures_util::future::BoxFuture<'static, Response> {
    Box::pin(async move {
        let Some(log) = directory
            .and_then(|it| it.log())
            .filter(|log| log.lock().is_loaded)
        else {
            return not_leader().into_http();
        };
        let Ok(response) = ReplicationServer::new(FollowService(log))
            .call(request)
            .await;
        response.into_response()
    })
}

fn not_leader() -> Status {
    Status::unavailable("this process is not the current leader; try again")
}

struct FollowService(Arc<ChangeLog>);

#[tonic::async_trait]
impl Replication for FollowService {
    type FollowStream = ReceiverStream<Result<ReplicationBatch, Status>>;

    async fn follow(
        &self,
        request: tonic::Request<Streaming<FollowerMessage>>,
    ) -> Result<tonic::Response<Self::FollowStream>, Status> {
        // When it is full, changes stay in the log's queue, which has the limits.
        let (batches, received) = mpsc::channel(2);
        let log = Arc::clone(&self.0);
        let copy = request.metadata().get(COPY_HEADER);
        let copy = copy.and_then(|it| serde_json::from_slice(it.as_bytes()).ok());
        tokio::spawn(async move {
            let follower = (request.into_inner(), copy.unwrap_or_default());
            if let Err(status) = stream_changes(log, follower, &batches).await {
                let _stalled_or_gone = batches.send_timeout(Err(status), ERROR_PATIENCE).await;
            }
        });
        let mut response = tonic::Response::new(ReceiverStream::new(received));
        if let Some(name) = self
            .0
            .tree
            .database
            .as_ref()
            .and_then(|name| name.parse().ok())
        {
            response.metadata_mut().insert(DATABASE_HEADER, name);
        }
        Ok(response)
    }
}

async fn stream_changes(
    log: Arc<ChangeLog>,
    (mut requests, copy): (Streaming<FollowerMessage>, FollowerCopy),
    batches: &BatchSender,
) -> Result<(), Status> {
    let (mut listing, mut digests) = (TreeListing::new(), Vec::new());
    let hello = loop {
        match requests.message().await?.and_then(|it| it.message) {
            Some(Message::Inventory(inventory)) => {
                for entry in &inventory.entries {
                    listing.insert(
                        path_from_wire(&entry.path).into(),
                        EntryStamp::from_entry(entry),
                    );
                }
                digests.extend(inventory.block_digests);
            }
            Some(Message::Hello(hello)) => break hello,
            Some(Message::Acknowledged(_)) | None => {
                return Err(Status::invalid_argument(
                    "send the inventory, and then a hello",
                ));
            }
        }
    };
    let (stream, ended) = log
        .start_stream((hello, copy), listing)
        .ok_or_else(not_leader)?;
    let id = stream.id;
    let differences = async {
        let tree = log.tree.clone();
        match tree.run(move |_| log.send_differences(id, &digests)).await {
            Ok(()) => std::future::pending().await,
            Err(error) => Status::internal(error.to_string()),
        }
    };
    let send = async { while batches.send(Ok(stream.next_batch().await)).await.is_ok() {} };
    let receive = async {
        while let Ok(Some(request)) = requests.message().await {
            if let Some(Message::Acknowledged(barrier)) = request.message {
                stream.on_acknowledged(barrier);
            }
        }
    };
    tokio::select! {
        () = receive => Ok(()),
        () = send => Ok(()),
        status = differences => Err(status),
        _ = ended => Err(Status::unavailable("the term has ended, or the receiver was too slow")),
    }
}
