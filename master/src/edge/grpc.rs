//! The gRPC services, which decode requests into core inputs and encode effects as responses.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use allotment_proto::MESSAGE_LEN_MAX;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::operator_server::OperatorServer;
use allotment_proto::internal::allot::store_server::StoreServer;
use allotment_proto::session::{HEIR, LOST, OF_CLUSTER, SPREAD, TERM};
use allotment_security::{Caller, Object, PrincipalKind, Right};
use futures_util::Stream;
use prost::Message as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::{Code, Request as GrpcRequest, Response, Status, Streaming};
use tracing::warn;

use super::access::gate::AuthenticatedCall;
use super::access::{PublishedAccessTable, Security};
use super::agent_stream::{self, OutgoingAgentMessage};
use super::driver::{CoreLoopEvent, CoreReplyResult};
use super::handover::LeaderHandover;
use super::masters::{MastersService, metadata_text, not_leading, wait_for_leader};
use super::outbox::{OutboxLimits, OutboxStream, outbox};
use super::replica::{LeadershipView, MasterCredentials};
use crate::internal::core::{
    ConnId, MasterInput, MasterReply, MasterRequest, MasterRequestError, REREGISTRATIONS_PER_SEC,
};

/// Implements the services that the event loop handles while this master is the leader.
#[derive(Debug, Clone)]
pub(super) struct CoreService {
    pub(super) events: mpsc::Sender<CoreLoopEvent>,
    next_conn: Arc<AtomicU64>,
    view: watch::Receiver<LeadershipView>,
    pub(super) address: Arc<str>,
    cluster: Arc<str>,
    redirect_pacer: Arc<RedirectPacer>,
    pub(super) handover: LeaderHandover,
    pub(super) table: watch::Receiver<Arc<PublishedAccessTable>>,
}

/// Staggers the redirection of agents that waited here when another master was elected, so that
/// they do not all reach the new leader at once.
#[derive(Debug, Default)]
struct RedirectPacer(Mutex<Option<Instant>>);

impl RedirectPacer {
    /// The time at which the next agent may be redirected.
    fn next(&self) -> Instant {
        let mut latest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        // Evenly spaced, which allows twice the rate of agents that choose a random delay.
        let free = latest.map(|at| at + Duration::from_secs(1) / (2 * REREGISTRATIONS_PER_SEC));
        let at = free.map_or(now, |free| free.max(now));
        *latest = Some(at);
        at
    }
}

/// How long an agent may wait here for this master to become the leader: the time of a few
/// elections.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(3);

pub(super) type BoxStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// How long the response headers wait for the first message, so that both are sent together.
const FIRST_MESSAGE_WAIT: Duration = Duration::from_secs(1);

pub(super) fn stopping() -> Status {
    Status::unavailable("the master is stopping; connect again")
}

impl CoreService {
    pub(super) fn new(
        events: mpsc::Sender<CoreLoopEvent>,
        view: watch::Receiver<LeadershipView>,
        credentials: &MasterCredentials,
        security: &Security,
    ) -> Self {
        Self {
            events,
            next_conn: Arc::new(AtomicU64::new(0)),
            view,
            address: credentials.address.as_str().into(),
            cluster: credentials.cluster_id.as_str().into(),
            redirect_pacer: Arc::default(),
            handover: LeaderHandover::default(),
            table: security.table.clone(),
        }
    }

    /// Checks leadership, but first holds an agent that lost its leader until the election is
    /// decided. If this master wins, all agents and their task reports are already here.
    pub(super) async fn wait_for_leadership(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let lost_leader = metadata_text(metadata, LOST);
        if lost_leader.is_empty() {
            return self.ensure_leader();
        }
        let cluster = metadata_text(metadata, OF_CLUSTER);
        if cluster != &*self.cluster {
            let truncated: String = cluster.chars().take(100).collect();
            return Err(Status::failed_precondition(format!(
                "the agent belongs to cluster {truncated:?}, but this master belongs to {}; check \
                 the agent's --master",
                self.cluster
            )));
        }
        let view = wait_for_leader(&self.view, &self.address, lost_leader, LEADER_WAIT_MAX).await;
        if !view.leading {
            tokio::time::sleep_until(self.redirect_pacer.next()).await;
        }
        self.ensure_leader()
    }

    /// Rejects a stream that was opened for an earlier term: the client has abandoned it, and its
    /// messages are stale. A stream without a term is accepted.
    pub(super) fn check_term(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let requested_term = metadata_text(metadata, TERM);
        let term = self.view.borrow().term;
        if requested_term.is_empty() || requested_term == term.to_string() {
            return Ok(());
        }
        let requested_term: String = requested_term.chars().take(20).collect();
        Err(Status::failed_precondition(format!(
            "this stream was opened for leadership term {requested_term}, but the current term is {term}; \
             look up the leader again"
        )))
    }

    /// The metadata that an agent needs for failover if this master is lost.
    fn failover_metadata(&self) -> MetadataMap {
        let view = self.view.borrow();
        let mut metadata = MetadataMap::new();
        let mut insert = |name, value: String| {
            // Addresses and numbers are ASCII.
            if let Ok(value) = value.parse() {
                metadata.insert(name, value);
            }
        };
        if let Some(successor) = &view.successor {
            insert(HEIR, successor.clone());
            insert(SPREAD, view.spread_seconds().to_string());
        }
        metadata
    }

    /// Returns `None` if this master is the leader, and otherwise the leader's `host:port` if it is
    /// known.
    pub(super) fn leader_elsewhere(&self) -> Option<Option<String>> {
        let view = self.view.borrow();
        (!view.leading).then(|| view.leader.clone())
    }

    /// Fails unless this master is the leader, so that a follower accepts no input and takes no
    /// action.
    pub(super) fn ensure_leader(&self) -> Result<(), Status> {
        match self.leader_elsewhere() {
            Some(leader) => Err(not_leading(leader.as_deref())),
            None => Ok(()),
        }
    }

    pub(super) fn routes(self, masters: MastersService) -> Routes {
        // Peers may send large calls. Replies are bounded by what the core generates.
        agent_stream::add_route(Routes::new(masters.server()), self.clone())
            .add_service(OperatorServer::new(self.clone()))
            .add_service(StoreServer::new(self).max_decoding_message_size(MESSAGE_LEN_MAX))
    }

    pub(super) fn next_conn_id(&self) -> ConnId {
        ConnId(self.next_conn.fetch_add(1, Ordering::Relaxed))
    }

    pub(super) async fn request(&self, request: MasterRequest) -> Result<MasterReply, Status> {
        self.exchange(|reply_sender| CoreLoopEvent::Request(request, reply_sender))
            .await
    }

    /// Sends an event to the loop and waits for the reply.
    pub(super) async fn exchange(
        &self,
        event: impl FnOnce(oneshot::Sender<CoreReplyResult>) -> CoreLoopEvent,
    ) -> Result<MasterReply, Status> {
        self.ensure_leader()?;
        let _admitted = self.handover.admit().ok_or_else(|| not_leading(None))?;
        let (reply_sender, reply_receiver) = oneshot::channel();
        self.events
            .send(event(reply_sender))
            .await
            .map_err(|_| stopping())?;
        let reply = reply_receiver.await.map_err(|_| {
            Status::unavailable("the master lost leadership before it responded; connect again")
        })?;
        reply.map_err(refusal_status)
    }

    /// Reads from a peer until either side closes the stream or the peer's access is revoked.
    pub(super) fn spawn_reader<T: Send + 'static, F: Future<Output: Into<CoreLoopEvent>> + Send>(
        &self,
        mut from: Streaming<T>,
        (mut dropped, revoked): (
            oneshot::Receiver<()>,
            impl Future<Output = Status> + Send + 'static,
        ),
        to_input: impl Fn(T) -> F + Send + 'static,
        closed: MasterInput,
    ) {
        let events = self.events.clone();
        let mut revoked = Box::pin(revoked);
        tokio::spawn(async move {
            loop {
                let message = tokio::select! {
                    message = from.message() => message,
                    _ = &mut dropped => break,
                    _ = &mut revoked => break,
                };
                let message = match message {
                    Ok(Some(message)) => message,
                    Ok(None) => break,
                    Err(status) => {
                        // The peer can diagnose a broken connection better. An undecodable message,
                        // however, would be resent forever with no visible cause, so it is logged.
                        if matches!(status.code(), Code::OutOfRange | Code::Internal) {
                            warn!(%status, "cannot read a message from a framework or an agent");
                        }
                        break;
                    }
                };
                let input = to_input(message);
                let event = input.await.into();
                if events.send(event).await.is_err() {
                    return;
                }
            }
            // If the loop has exited, there is nothing to notify.
            let _ = events.send(CoreLoopEvent::Input(Box::new(closed))).await;
        });
    }
}

/// Converts a rejection from the core to a gRPC status.
pub(super) fn refusal_status(refusal: MasterRequestError) -> Status {
    match refusal {
        MasterRequestError::NotFound(message) => Status::not_found(message),
        MasterRequestError::Invalid(message) => Status::invalid_argument(message),
        MasterRequestError::Precondition(message) => Status::failed_precondition(message),
        MasterRequestError::Conflict(conflict) => {
            let details = conflict.encode_to_vec().into();
            let message = MasterRequestError::Conflict(conflict).to_string();
            Status::with_details(Code::Aborted, message, details)
        }
        MasterRequestError::Exhausted(message) => Status::resource_exhausted(message),
    }
}

/// The error for a reply from the core whose type does not match the request.
pub(super) fn reply_mismatch() -> Status {
    Status::internal("the master's response does not match the request; this is a bug")
}

impl CoreService {
    /// Serves `Agent.Connect`.
    pub(super) async fn connect_agent(
        &self,
        request: GrpcRequest<Streaming<allot::AgentMessage>>,
    ) -> Result<Response<OutboxStream<OutgoingAgentMessage>>, Status> {
        self.wait_for_leadership(request.metadata()).await?;
        self.check_term(request.metadata())?;
        let conn = self.next_conn_id();
        let (outbox, outgoing, dropped) = outbox(OutboxLimits::PEER);
        let opened = CoreLoopEvent::Agent(conn, outbox);
        self.events.send(opened).await.map_err(|_| stopping())?;
        let call = AuthenticatedCall::from_request(&request);
        let certificate = call.caller.name().map(ToOwned::to_owned);
        // An agent without a certificate stays for as long as anonymous callers may run tasks.
        let is_admitted = |caller: &Caller| match caller.kind() {
            Some(PrincipalKind::Agent) => Ok(()),
            _ => caller.may(Right::Run, Object::Something),
        };
        let revoked = async move { call.until_revoked(is_admitted).await };
        let to_input = move |mut message: allot::AgentMessage| {
            if let Some(AgentMessageKind::Register(register)) = &mut message.message {
                register.agent.certificate.clone_from(&certificate);
            }
            std::future::ready(MasterInput::AgentMessage { conn, message })
        };
        let closed = MasterInput::AgentClosed { conn };
        self.spawn_reader(request.into_inner(), (dropped, revoked), to_input, closed);
        // An agent registers immediately, so waiting lets the headers and the reply share one
        // packet.
        let _ = tokio::time::timeout(FIRST_MESSAGE_WAIT, outgoing.wait_for_first_item()).await;
        let mut response = Response::new(outgoing);
        *response.metadata_mut() = self.failover_metadata();
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_agents_are_redirected_one_at_a_time() {
        let departures = RedirectPacer::default();
        let first = departures.next();
        let last = (0..20_000).map(|_| departures.next()).last();
        assert!(last >= Some(first + Duration::from_secs(1)));
    }
}
