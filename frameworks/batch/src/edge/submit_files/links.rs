//! The leader's end of the links: it accepts them, and matches responses with requests.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allotment_framework_sdk::runtime::{Failure, Process};
use allotment_framework_sdk::security::{Caller, Object, PrincipalKind, Right};
use allotment_proto::internal::allot::JobUser;
use axum::Extension;
use axum::extract::State;
use axum::response::IntoResponse as _;
use bytes::Bytes;
use futures_util::StreamExt as _;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::server::{Grpc, StreamingService};
use tonic::{Request, Response, Status, Streaming};

use super::FileHost;
use super::operations::{FileError, FileOperation};
use crate::edge::http::Streamed;
use crate::edge::serve::QueueServer;
use crate::edge::service::BatchQueueService;
use crate::edge::{submit_machines, transfer};
use crate::internal::core::submit_machine::SubmitMachine;
pub(super) use crate::wire::LinkFrame;

pub(in crate::edge) const LINK_PATH: &str = "/allot.batch.SubmitFiles/Serve";
/// The largest frame holds a submission.
pub(super) const FRAME_LEN_MAX: usize = 2 * allotment_proto::MESSAGE_LEN_MAX;
/// Both ends close a link that is silent for this long: the default lease of a leader.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(10);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The session of the empty frames that the leader sends and the replica returns.
pub(super) const HEARTBEAT: u64 = 0;

/// The links of one term.
#[derive(Debug, Default)]
pub(crate) struct ReplicaLinks {
    /// Oldest first.
    pub(super) open: watch::Sender<Vec<Arc<ReplicaLink>>>,
    has_ended: watch::Sender<bool>,
}

impl ReplicaLinks {
    /// The replica on a machine.
    pub(in crate::edge) fn to(&self, machine: &SubmitMachine) -> Result<FileHost, FileError> {
        let links = self.open.borrow();
        let link = links.iter().rfind(|link| link.machine.is_same(machine));
        (link.cloned().map(FileHost::Replica)).ok_or_else(|| disconnected(machine))
    }

    /// The machines that have a link.
    pub(in crate::edge) fn machines(&self) -> Vec<SubmitMachine> {
        Vec::from_iter(self.open.borrow().iter().map(|link| link.machine.clone()))
    }

    /// Closes all links, at the end of the term.
    pub(in crate::edge) fn close(&self) {
        self.has_ended.send_replace(true);
    }

    async fn run(self: Arc<Self>, link: Arc<ReplicaLink>, responses: Streaming<LinkFrame>) {
        let (host, mut has_ended) = (&link.machine.host, self.has_ended.subscribe());
        self.open.send_modify(|all| all.push(Arc::clone(&link)));
        tracing::info!(host, "a replica serves the files of its machine");
        let heartbeats = async {
            while link.send(LinkFrame::default()) {
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            }
        };
        tokio::select! {
            () = link.receive(responses) => {}
            () = heartbeats => {}
            _ = has_ended.wait_for(|has_ended| *has_ended) => {}
        }
        (self.open).send_modify(|all| all.retain(|it| !Arc::ptr_eq(it, &link)));
        *link.stream() = None;
        tracing::info!(host, "a replica no longer serves the files of its machine");
    }
}

fn disconnected(machine: &SubmitMachine) -> FileError {
    let host = machine.host.clone();
    FileError::Disconnected { host }
}

#[derive(Debug)]
pub(in crate::edge) struct ReplicaLink {
    machine: SubmitMachine,
    /// Each machine has its own slots for output, so a slow one delays no other.
    pub(in crate::edge) transfer_slots: Semaphore,
    next_session: AtomicU64,
    /// `None` once it is closed.
    stream: Mutex<Option<LinkStream>>,
}

#[derive(Debug)]
struct LinkStream {
    /// It holds at most one request of each session.
    requests: mpsc::UnboundedSender<LinkFrame>,
    awaited: BTreeMap<u64, oneshot::Sender<LinkFrame>>,
}

impl ReplicaLink {
    fn stream(&self) -> MutexGuard<'_, Option<LinkStream>> {
        self.stream.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the link is open.
    fn send(&self, frame: LinkFrame) -> bool {
        (self.stream().as_ref()).is_some_and(|stream| stream.requests.send(frame).is_ok())
    }

    fn take_awaited(&self, session: u64) -> Option<oneshot::Sender<LinkFrame>> {
        self.stream().as_mut()?.awaited.remove(&session)
    }

    async fn receive(&self, mut responses: Streaming<LinkFrame>) {
        while let Ok(Ok(Some(frame))) = tokio::time::timeout(SILENCE_MAX, responses.message()).await
        {
            if let Some(caller) = self.take_awaited(frame.session) {
                let _gone = caller.send(frame);
            }
        }
    }

    pub(super) fn open(self: &Arc<Self>, user: Option<JobUser>) -> LinkSession {
        LinkSession {
            link: Arc::clone(self),
            id: self.next_session.fetch_add(1, Ordering::Relaxed),
            user: user.map(|user| user.name),
        }
    }
}

#[derive(Debug)]
pub(in crate::edge) struct LinkSession {
    link: Arc<ReplicaLink>,
    id: u64,
    user: Option<String>,
}

impl LinkSession {
    pub(super) async fn call(
        &mut self,
        operation: &FileOperation,
        data: Bytes,
    ) -> Result<Bytes, FileError> {
        let request = LinkFrame {
            session: self.id,
            json: Some(serde_json::to_string(operation).map_err(io::Error::other)?),
            data,
            user: self.user.clone(),
        };
        // It would break the link for all users.
        if prost::Message::encoded_len(&request) > FRAME_LEN_MAX {
            return Err(io::Error::from(io::ErrorKind::ArgumentListTooLong).into());
        }
        let (respond, response) = oneshot::channel();
        match self.link.stream().as_mut() {
            Some(stream) if stream.requests.send(request).is_ok() => {
                stream.awaited.insert(self.id, respond);
            }
            _ => drop(respond),
        }
        let response = (response.await).map_err(|_| disconnected(&self.link.machine))?;
        match response.json {
            None => Ok(response.data),
            Some(error) => Err(serde_json::from_str(&error).map_err(io::Error::other)?),
        }
    }
}

impl Drop for LinkSession {
    fn drop(&mut self) {
        self.link.take_awaited(self.id);
        self.link.send(LinkFrame {
            session: self.id,
            ..LinkFrame::default()
        });
    }
}

impl QueueServer {
    /// Keeps the core informed of the machines that have a link.
    pub(in crate::edge) async fn run_link_reports(&self) -> std::convert::Infallible {
        let mut changes = self.links.open.subscribe();
        loop {
            let machines = self.links.machines();
            let _ended = (self
                .handle
                .update(|core| core.set_connected_machines(machines)))
            .await;
            let _never_closed = changes.changed().await;
        }
    }

    fn accept_link(
        &self,
        request: Request<Streaming<LinkFrame>>,
    ) -> Result<Streamed<LinkFrame>, Status> {
        let members = self.directory.group().map(|group| group.members);
        let machine = submit_machines::origin(request.metadata())?
            .filter(|it| members.is_some_and(|members| members.contains_key(&it.replica)))
            .ok_or_else(|| Status::failed_precondition("join the replica group first"))?;
        let ((requests, outgoing), awaited) = (mpsc::unbounded_channel(), BTreeMap::new());
        let link = Arc::new(ReplicaLink {
            machine,
            transfer_slots: Semaphore::new(transfer::PARALLEL),
            next_session: AtomicU64::new(HEARTBEAT + 1),
            stream: Mutex::new(Some(LinkStream { requests, awaited })),
        });
        tokio::spawn(Arc::clone(&self.links).run(link, request.into_inner()));
        Ok(Box::pin(UnboundedReceiverStream::new(outgoing).map(Ok)))
    }
}

struct LinkService(Arc<QueueServer>);

impl StreamingService<LinkFrame> for LinkService {
    type Response = LinkFrame;
    type ResponseStream = Streamed<LinkFrame>;
    type Future = std::future::Ready<Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<LinkFrame>>) -> Self::Future {
        std::future::ready(self.0.accept_link(request).map(Response::new))
    }
}

/// A link carries every user's files, so it has the permissions of replication: the queue's own
/// service account, or `administer`.
pub(in crate::edge) async fn grpc(
    State(process): State<Arc<Process<BatchQueueService>>>,
    Extension(caller): Extension<Caller>,
    request: axum::extract::Request,
) -> axum::response::Response {
    let material = process.config.credentials.material();
    let is_own = material.and_then(|it| it.identity()).is_some_and(|own| {
        own.kind == PrincipalKind::Program
            && caller.kind() == Some(own.kind)
            && caller.name() == Some(own.principal())
    });
    if !is_own && let Err(reason) = caller.may(Right::Administer, Object::Cluster) {
        return Status::from(Failure::denied(&caller, &reason)).into_http();
    }
    let Some(leader) = process.leading() else {
        return Status::unavailable("this process is not the leader; try again").into_http();
    };
    let codec = tonic_prost::ProstCodec::default();
    let mut grpc = Grpc::new(codec).max_decoding_message_size(FRAME_LEN_MAX);
    (grpc.streaming(LinkService(leader.state), request).await).into_response()
}
