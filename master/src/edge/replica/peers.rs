//! Sends Raft messages to the other masters, with one task and one stream for each.
//!
//! A message may be lost, and Raft then sends it again, so an unreachable peer costs only its
//! queue. Snapshots use a separate stream, so that heartbeats overtake them.
//!
//! A response uses the stream of the requesting master, which leads directly to the Raft thread
//! there. Messages that another master initiates arrive at the shared port, among the connections
//! of thousands of agents, and may be delayed. A master that agents connect to, because it is or is
//! about to be the leader, therefore never waits behind them when it requests votes or a majority.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use allotment_proto::allot;
use allotment_proto::allot::masters_client::MastersClient;
use allotment_raft::{RaftMemberInput, wire};
use allotment_security::{Credentials as Certificates, PrincipalKind};
use allotment_types::ExponentialBackoff;
use futures_util::stream;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tracing::{debug, info};

use super::ToReplica;
use super::frames::{FrameAssembler, split_into_frames};

/// The maximum number of messages queued for one master. Further ones are dropped, as a network
/// would drop them.
const QUEUE_MAX: usize = 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The reconnection backoff. Its maximum is below the election timeout, so that a restarted master
/// receives a message from the leader before it starts an election.
const RETRY: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_millis(50), Duration::from_millis(500));
/// Detects a peer whose machine has failed without closing the connection.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// Why a connection to another master failed.
#[derive(Debug, thiserror::Error)]
pub(in super::super) enum MasterConnectError {
    #[error("{address:?} is not a valid host:port: {error}")]
    InvalidAddress {
        address: String,
        error: tonic::transport::Error,
    },
    #[error("cannot reach master {address}: {cause}")]
    Unreachable { address: String, cause: String },
}

/// The identity that a master sends with every stream.
#[derive(Debug, Clone)]
pub(in super::super) struct MasterCredentials {
    pub(in super::super) cluster_id: String,
    pub(in super::super) secret: Option<String>,
    pub(in super::super) id: u64,
    /// The `host:port` at which other masters reach it.
    pub(in super::super) address: String,
    /// Clusters whose registry this one took over.
    pub(in super::super) predecessor_clusters: Vec<String>,
    /// How it connects to other masters.
    pub(in super::super) transport: MasterTransport,
}

/// The transport between masters: TLS once they have certificates.
#[derive(Debug, Clone, Default)]
pub(in super::super) struct MasterTransport {
    pub(in super::super) certificates: Certificates,
    /// Allows plaintext connections to a master that has no certificate yet. Until the cluster
    /// rejects plaintext, that master needs a way to learn of the CA.
    pub(in super::super) allows_plaintext: Arc<AtomicBool>,
}

pub(in super::super) const CLUSTER: &str = "allot-cluster";
pub(in super::super) const SECRET: &str = "allot-secret";
pub(in super::super) const FROM: &str = "allot-from";
pub(in super::super) const TO: &str = "allot-to";
pub(in super::super) const ADDRESS: &str = "allot-address";
/// The header that marks a stream as able to carry responses.
pub(in super::super) const ANSWERS: &str = "allot-answers";

/// The response direction of another master's stream. It closes with the stream.
pub(in super::super) type RaftResponseSender = mpsc::WeakSender<Result<allot::RaftFrame, Status>>;

impl MasterCredentials {
    /// Marks a request as coming from this master. `to` is the member that it is addressed to.
    pub(in super::super) fn add_headers<T>(&self, request: &mut Request<T>, to: Option<u64>) {
        let mut put = |name: &'static str, value: &str| {
            // Checked when they were made: hexadecimal digits and printable ASCII.
            if let Ok(value) = value.parse() {
                request.metadata_mut().insert(name, value);
            }
        };
        put(CLUSTER, &self.cluster_id);
        put(FROM, &format!("{:x}", self.id));
        put(ADDRESS, &self.address);
        if let Some(secret) = &self.secret {
            put(SECRET, secret);
        }
        if let Some(to) = to {
            put(TO, &format!("{to:x}"));
        }
    }
}

/// Connects to a master at `host:port`.
pub(in super::super) async fn connect(
    address: &str,
    transport: &MasterTransport,
) -> Result<MastersClient<Channel>, MasterConnectError> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| MasterConnectError::InvalidAddress {
            address: address.to_owned(),
            error,
        })?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE)
        .tcp_nodelay(true);
    let mut connected = transport
        .certificates
        .connect(&endpoint, PrincipalKind::Master)
        .await;
    if connected.is_err()
        && transport.certificates.are_there()
        && transport.allows_plaintext.load(Ordering::Relaxed)
    {
        connected = allotment_security::dial::connect_clear(&endpoint).await;
    }
    let channel = connected.map_err(|error| {
        let cause = allotment_client::channel::innermost(&error);
        MasterConnectError::Unreachable {
            address: address.to_owned(),
            cause,
        }
    })?;
    Ok(MastersClient::new(channel))
}

#[derive(Debug)]
struct RaftPeer {
    address: String,
    queue: mpsc::Sender<allot::RaftMessage>,
    task: JoinHandle<()>,
}

impl Drop for RaftPeer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// All other masters.
#[derive(Debug)]
pub(super) struct RaftPeers {
    credentials: MasterCredentials,
    replica: mpsc::Sender<ToReplica>,
    peers: BTreeMap<u64, RaftPeer>,
    response_senders: BTreeMap<u64, RaftResponseSender>,
}

impl RaftPeers {
    pub(super) fn new(credentials: MasterCredentials, replica: mpsc::Sender<ToReplica>) -> Self {
        Self {
            credentials,
            replica,
            peers: BTreeMap::new(),
            response_senders: BTreeMap::new(),
        }
    }

    /// Records the latest stream from member `from` that can carry responses.
    pub(super) fn set_response_sender(&mut self, from: u64, answers: RaftResponseSender) {
        self.response_senders.insert(from, answers);
    }

    /// Replaces the set of peers.
    pub(super) fn set_peers(&mut self, others: &BTreeMap<u64, String>) {
        self.peers
            .retain(|id, peer| others.get(id) == Some(&peer.address));
        self.response_senders
            .retain(|id, _| others.contains_key(id));
        for (id, address) in others {
            if !self.peers.contains_key(id) {
                let peer = self.start_peer(*id, address.clone());
                self.peers.insert(*id, peer);
            }
        }
    }

    fn start_peer(&self, id: u64, address: String) -> RaftPeer {
        let (queue, messages) = mpsc::channel(QUEUE_MAX);
        let task = PeerTask {
            id,
            address: address.clone(),
            credentials: self.credentials.clone(),
            replica: self.replica.clone(),
        };
        RaftPeer {
            address,
            queue,
            task: tokio::spawn(task.run(messages)),
        }
    }

    pub(super) fn send(&self, message: allot::RaftMessage) {
        if wire::is_response(&message) && self.send_response(&message) {
            return;
        }
        let Some(peer) = self.peers.get(&message.to) else {
            return;
        };
        if message.snapshot.is_some() {
            let task = PeerTask {
                id: message.to,
                address: peer.address.clone(),
                credentials: self.credentials.clone(),
                replica: self.replica.clone(),
            };
            tokio::spawn(task.send_snapshot(message));
            return;
        }
        // A full queue drops the message, as a network would.
        let _ = peer.queue.try_send(message);
    }

    /// Sends a response on the requester's stream. Returns whether that stream is open.
    fn send_response(&self, message: &allot::RaftMessage) -> bool {
        let answers = self.response_senders.get(&message.to);
        let Some(answers) = answers.and_then(mpsc::WeakSender::upgrade) else {
            return false;
        };
        for frame in split_into_frames(message) {
            // Here too, a full queue drops the message.
            let sent = answers.try_send(Ok(frame));
            if matches!(sent, Err(TrySendError::Closed(_))) {
                return false;
            }
        }
        true
    }
}

struct PeerTask {
    id: u64,
    address: String,
    credentials: MasterCredentials,
    replica: mpsc::Sender<ToReplica>,
}

/// The reason why a stream to another master ended or did not open.
struct RaftStreamFailure {
    /// The stream took more than one message, so the master was reachable.
    was_connected: bool,
    reason: String,
}

impl PeerTask {
    async fn run(self, mut messages: mpsc::Receiver<allot::RaftMessage>) {
        let mut pause = RETRY.first;
        loop {
            let Some(first) = messages.recv().await else {
                return;
            };
            match self.stream(first, &mut messages).await {
                Ok(()) => return,
                Err(RaftStreamFailure {
                    was_connected,
                    reason,
                }) => {
                    if was_connected {
                        info!(master = %self.address, %reason, "lost the connection to a master");
                        pause = RETRY.first;
                    } else {
                        debug!(master = %self.address, %reason, "no connection to a master");
                    }
                }
            }
            self.send_input(RaftMemberInput::Unreachable(self.id)).await;
            tokio::time::sleep(pause).await;
            pause = RETRY.after(pause);
            // The queued messages are stale.
            while messages.try_recv().is_ok() {}
        }
    }

    async fn send_input(&self, input: RaftMemberInput) {
        // The replica loop ends only when the master stops.
        let _ = self.replica.send(ToReplica::Raft(input)).await;
    }

    /// Sends messages and receives responses until the stream breaks.
    async fn stream(
        &self,
        first: allot::RaftMessage,
        messages: &mut mpsc::Receiver<allot::RaftMessage>,
    ) -> Result<(), RaftStreamFailure> {
        let client = connect(&self.address, &self.credentials.transport)
            .await
            .map_err(|error| RaftStreamFailure {
                was_connected: false,
                reason: error.to_string(),
            })?;
        let (frames, outgoing) = mpsc::channel(64);
        let mut request = Request::new(ReceiverStream::new(outgoing));
        self.credentials.add_headers(&mut request, Some(self.id));
        request
            .metadata_mut()
            .insert(ANSWERS, MetadataValue::from_static("1"));
        let mut was_connected = false;
        tokio::select! {
            reason = self.receive_responses(client, request) => {
                Err(RaftStreamFailure { was_connected, reason })
            }
            () = forward_messages(first, messages, frames, &mut was_connected) => Ok(()),
        }
    }

    /// Receives responses until the stream ends, and returns the reason.
    async fn receive_responses(
        &self,
        mut client: MastersClient<Channel>,
        request: Request<ReceiverStream<allot::RaftFrame>>,
    ) -> String {
        // An earlier version sends nothing before the stream ends.
        let mut responses = match client.deliver(request).await {
            Ok(response) => response.into_inner(),
            Err(status) => return self.end_reason(&status).await,
        };
        let mut assembler = FrameAssembler::default();
        loop {
            let assembled = match responses.message().await {
                Ok(Some(frame)) => assembler.add(frame),
                Ok(None) => return "it closed the stream".to_owned(),
                Err(status) => return self.end_reason(&status).await,
            };
            match assembled {
                Ok(None) => {}
                Ok(Some(answer)) if answer.from == self.id && wire::is_response(&answer) => {
                    self.send_input(RaftMemberInput::Message(Box::new(answer)))
                        .await;
                }
                Ok(Some(_)) => return "it sent an unexpected response".to_owned(),
                Err(status) => return status.message().to_owned(),
            }
        }
    }

    /// The reason why the peer ended the stream.
    async fn end_reason(&self, status: &Status) -> String {
        if status.code() == Code::NotFound {
            // The peer knows that this master was removed.
            let _ = self.replica.send(ToReplica::Removed).await;
        }
        status.message().to_owned()
    }

    async fn send_snapshot(self, message: allot::RaftMessage) {
        let sent = async {
            let mut client = connect(&self.address, &self.credentials.transport)
                .await
                .map_err(|error| error.to_string())?;
            let mut request = Request::new(stream::iter(split_into_frames(&message)));
            self.credentials.add_headers(&mut request, Some(self.id));
            let to_message = |status: Status| status.message().to_owned();
            let response = client.deliver(request).await.map_err(to_message)?;
            match response.into_inner().message().await.map_err(to_message)? {
                Some(_) => Ok(()),
                None => Err("it closed the stream".to_owned()),
            }
        };
        let result = sent.await;
        if let Err(reason) = &result {
            info!(master = %self.address, %reason, "cannot deliver a snapshot");
        }
        let delivered = result.is_ok();
        let to = self.id;
        self.send_input(RaftMemberInput::SnapshotSent { to, delivered })
            .await;
    }
}

/// Forwards messages until the queue closes. The response side reports why the peer ends the
/// stream.
async fn forward_messages(
    first: allot::RaftMessage,
    messages: &mut mpsc::Receiver<allot::RaftMessage>,
    frames: mpsc::Sender<allot::RaftFrame>,
    was_connected: &mut bool,
) {
    let mut next = Some(first);
    while let Some(message) = next {
        for frame in split_into_frames(&message) {
            if frames.send(frame).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
        next = messages.recv().await;
        // The first message may have been lost. Getting to a second one shows that the peer is
        // reachable.
        *was_connected |= next.is_some();
    }
}
