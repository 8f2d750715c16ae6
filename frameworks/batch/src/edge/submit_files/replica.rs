//! A replica's end of its link: it serves the files of its machine to the elected leader, and stops
//! when it learns that the election has changed.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use allotment_framework_sdk::runtime::{Process, Status};
use allotment_framework_sdk::security::PrincipalKind;
use allotment_types::ExponentialBackoff;
use bytes::Bytes;
use http::uri::PathAndQuery;
use prost::Message as _;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;
use tonic::metadata::BinaryMetadataValue;
use tonic::transport::Endpoint;

use super::links::{FRAME_LEN_MAX, HEARTBEAT, LINK_PATH, LinkFrame, SILENCE_MAX};
use super::operations::{FileError, OpenFiles};
use crate::edge::service::BatchQueueService;
use crate::internal::core::spool::JobFileAccess;
use crate::internal::protocol::ORIGIN_HEADER;
use crate::owner;

const RETRY: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// The most operations in progress. A hung file system must leave threads for replication.
const THREADS_MAX: u32 = 128;

/// `None` before the session's first operation.
type SessionFiles = Arc<Mutex<Option<OpenFiles>>>;
/// It holds at most one response of each session.
type ResponseSender = mpsc::UnboundedSender<LinkFrame>;

/// Runs until the process stops.
pub(in crate::edge) async fn serve_leaders(process: &Process<BatchQueueService>) {
    let threads = Arc::new(Semaphore::new(THREADS_MAX as usize));
    let mut statuses = process.status();
    loop {
        let status = statuses.borrow_and_update().clone();
        let serve = async {
            match &status {
                Status::Standby(url) => serve_leader(process, url, &threads).await,
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            changed = statuses.wait_for(|new| *new != status) => if changed.is_err() {
                return;
            },
            never = serve => match never {},
        }
    }
}

async fn serve_leader(
    process: &Process<BatchQueueService>,
    url: &str,
    threads: &Arc<Semaphore>,
) -> Infallible {
    let mut pause = RETRY.first;
    loop {
        // The leader repeats the operations of a broken link, so those should finish first.
        drop(timeout(SILENCE_MAX, threads.acquire_many(THREADS_MAX)).await);
        let connected = timeout(SILENCE_MAX, connect(process, url)).await;
        match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok((requests, responses)) => {
                serve_link(requests, &responses, threads).await;
                pause = RETRY.first;
            }
            Err(error) => tracing::debug!(url, %error, "cannot serve files to the leader"),
        }
        tokio::time::sleep(pause).await;
        pause = RETRY.after(pause);
    }
}

async fn connect(
    process: &Process<BatchQueueService>,
    url: &str,
) -> anyhow::Result<(Streaming<LinkFrame>, ResponseSender)> {
    let Some(machine) = process.service.follower_machine() else {
        anyhow::bail!("this process is not a follower in a replica group");
    };
    let endpoint = Endpoint::from_shared(url.to_owned())?;
    let channel = (process.config.credentials).connect(&endpoint, PrincipalKind::Program);
    let mut grpc =
        tonic::client::Grpc::new(channel.await?).max_decoding_message_size(FRAME_LEN_MAX);
    let (responses, outgoing) = mpsc::unbounded_channel();
    let mut request = tonic::Request::new(UnboundedReceiverStream::new(outgoing));
    let origin = BinaryMetadataValue::from_bytes(&machine.encode_to_vec());
    request.metadata_mut().insert_bin(ORIGIN_HEADER, origin);
    grpc.ready().await?;
    let path = PathAndQuery::from_static(LINK_PATH);
    let requests = grpc.streaming(request, path, tonic_prost::ProstCodec::default());
    Ok((requests.await?.into_inner(), responses))
}

async fn serve_link(
    mut requests: Streaming<LinkFrame>,
    responses: &ResponseSender,
    threads: &Arc<Semaphore>,
) {
    let (mut sessions, mut tasks) = (BTreeMap::<u64, SessionFiles>::new(), JoinSet::new());
    while let Ok(Ok(Some(request))) = timeout(SILENCE_MAX, requests.message()).await {
        while tasks.try_join_next().is_some() {}
        let session = request.session;
        if session == HEARTBEAT {
            let _closed = responses.send(request);
        } else if request.json.is_none() {
            // This deletes the temporary files of output that was not committed.
            let files = sessions.remove(&session);
            tasks.spawn(on_thread(Arc::clone(threads), move || drop(files)));
        } else {
            let (files, responses) = (
                Arc::clone(sessions.entry(session).or_default()),
                responses.clone(),
            );
            tasks.spawn(on_thread(Arc::clone(threads), move || {
                let (data, json) = match perform(&files, request) {
                    Ok(data) => (data, None),
                    Err(error) => (Bytes::new(), Some(serde_json::json!(error).to_string())),
                };
                let _closed = responses.send(LinkFrame {
                    session,
                    json,
                    data,
                    user: None,
                });
            }));
        }
    }
}

async fn on_thread(threads: Arc<Semaphore>, work: impl FnOnce() + Send + 'static) {
    let permit = threads.acquire_owned().await;
    tokio::task::spawn_blocking(move || {
        work();
        drop(permit);
    });
}

fn perform(files: &SessionFiles, request: LinkFrame) -> Result<Bytes, FileError> {
    let operation = serde_json::from_str(request.json()).map_err(io::Error::other)?;
    let mut files = files.lock().unwrap_or_else(PoisonError::into_inner);
    let files = match &mut *files {
        Some(files) => files,
        unopened => unopened.insert(OpenFiles::new(access_of(request.user.as_deref())?)),
    };
    files.perform(operation, request.data)
}

/// The account is looked up here, because its ids may be another user's on the leader's machine.
fn access_of(user: Option<&str>) -> io::Result<JobFileAccess> {
    let find = |name| {
        let missing = || format!("{name} has no Unix account on the submit machine; create it");
        owner::find(name)?.ok_or_else(|| io::Error::new(io::ErrorKind::PermissionDenied, missing()))
    };
    Ok(JobFileAccess {
        user: user.map(find).transpose()?,
        spool_dir: String::new(),
    })
}
