//! The relay: a port on the leader for each agent whose own port is unreachable.
//!
//! It copies bytes outside the master's event loop, and does not inspect them. The relay announces
//! each client on the agent's `Listen` stream. The agent picks the client up with a `Carry` call,
//! the *carrier* of that connection's bytes. See `docs/design/relay.md`.
//!
//! - `ports`: assigns a port to an agent. `probe`: checks whether the agent needs one.

mod ports;
mod probe;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allotment_proto::allot::relay_event::Event;
use allotment_proto::allot::relay_server::{Relay, RelayServer};
use allotment_proto::allot::{RelayData, RelayEvent, RelayRequest};
use allotment_security::{Caller, Object, PrincipalKind, Right};
use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::access::gate::AuthenticatedCall;
use super::grpc::CoreService;
pub(super) use ports::RelayPorts;
use probe::ReachabilityProbe;

/// The route of the service.
pub(super) const PATH: &str = "/allot.v1.Relay/{*method}";
/// The maximum number of relayed agents. It exceeds the maximum size of all agent pools together.
const AGENTS_MAX: usize = 4096;
const CONNECTIONS_PER_AGENT_MAX: usize = 256;
/// The maximum number of relayed connections. Each costs two open files, and up to one stream
/// window while its client does not read.
const CONNECTIONS_MAX: usize = 8192;
const PROBES_MAX: usize = 256;
/// How long a client waits for the agent to pick up its connection.
const PICKUP_TIMEOUT: Duration = Duration::from_secs(10);
const CHUNK_LEN: usize = 32 * 1024;
const MESSAGE_LEN_MAX: usize = 2 * CHUNK_LEN;
/// The pause after `accept` fails, for example because too many files are open.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

type RelaySender<T> = mpsc::Sender<Result<T, Status>>;

/// An agent's `Carry` call.
#[derive(Debug)]
struct RelayCarrier {
    incoming: Streaming<RelayData>,
    outgoing: RelaySender<RelayData>,
    call: Arc<AuthenticatedCall>,
}

#[derive(Debug, Clone)]
pub(super) struct RelayService(Arc<RelayState>);

#[derive(Debug)]
struct RelayState {
    core: CoreService,
    ports: RelayPorts,
    /// Clients that wait for their agent, by connection id.
    waiting: Mutex<BTreeMap<String, oneshot::Sender<RelayCarrier>>>,
    agents: Arc<Semaphore>,
    connections: Arc<Semaphore>,
    probes: Semaphore,
}

impl RelayService {
    pub(super) fn server(core: CoreService, ports: RelayPorts) -> RelayServer<Self> {
        let service = Self(Arc::new(RelayState {
            core,
            ports,
            waiting: Mutex::default(),
            agents: Arc::new(Semaphore::new(AGENTS_MAX)),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            probes: Semaphore::new(PROBES_MAX),
        }));
        RelayServer::new(service).max_decoding_message_size(MESSAGE_LEN_MAX)
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<String, oneshot::Sender<RelayCarrier>>> {
        self.0
            .waiting
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Accepts clients forever. Those beyond the limits are disconnected.
    async fn accept(&self, listener: TcpListener, events: &RelaySender<RelayEvent>) {
        let agent_permits = Arc::new(Semaphore::new(CONNECTIONS_PER_AGENT_MAX));
        loop {
            let Ok((client, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let permits = [&agent_permits, &self.0.connections]
                .map(|semaphore| Arc::clone(semaphore).try_acquire_owned());
            if permits.iter().any(Result::is_err) {
                tracing::debug!("closing a client of the relay, which has too many connections");
                continue;
            }
            let id = uuid::Uuid::new_v4().to_string();
            let (sender, carrier_receiver) = oneshot::channel();
            self.waiting().insert(id.clone(), sender);
            let announcement = event(Event::Connection(id.clone()));
            let service = self.clone();
            tokio::spawn(async move {
                let carrier = tokio::time::timeout(PICKUP_TIMEOUT, carrier_receiver).await;
                service.waiting().remove(&id);
                if let Ok(Ok(carrier)) = carrier {
                    carrier.carry(client).await;
                }
                drop(permits);
            });
            // If the agent has disconnected, this loop is about to be cancelled.
            let _ = events.send(Ok(announcement)).await;
        }
    }
}

const fn event(event: Event) -> RelayEvent {
    RelayEvent {
        event: Some(event),
        reason: None,
    }
}

/// Returns when the caller may no longer be an agent, by the rule for an agent's session.
async fn revoked(call: &AuthenticatedCall) {
    let is_admitted = |caller: &Caller| match caller.kind() {
        Some(PrincipalKind::Agent) => Ok(()),
        _ => caller.may(Right::Run, Object::Something),
    };
    call.until_revoked(is_admitted).await;
}

impl RelayCarrier {
    /// Copies bytes until the agent closes its side, or either side fails.
    async fn carry(mut self, client: TcpStream) {
        let _ = client.set_nodelay(true);
        let (mut reader, mut writer) = client.into_split();
        let to_agent = async {
            loop {
                let mut chunk = BytesMut::with_capacity(CHUNK_LEN);
                let Ok(n) = reader.read_buf(&mut chunk).await else {
                    return;
                };
                let data = RelayData {
                    connection: None,
                    data: Some(chunk.freeze()),
                    end: Some(n == 0),
                };
                if self.outgoing.send(Ok(data)).await.is_err() || n == 0 {
                    // The agent's response may still be on its way.
                    return std::future::pending().await;
                }
            }
        };
        let to_client = async {
            while let Ok(Some(message)) = self.incoming.message().await {
                if writer.write_all(message.data()).await.is_err() || message.end() {
                    return;
                }
            }
        };
        tokio::select! {
            () = to_agent => {}
            () = to_client => {}
            () = self.outgoing.closed() => {}
            () = revoked(&self.call) => {}
        }
    }
}

#[tonic::async_trait]
impl Relay for RelayService {
    type ListenStream = ReceiverStream<Result<RelayEvent, Status>>;
    type CarryStream = ReceiverStream<Result<RelayData, Status>>;

    async fn listen(
        &self,
        request: Request<RelayRequest>,
    ) -> Result<Response<Self::ListenStream>, Status> {
        self.0.core.wait_for_leadership(request.metadata()).await?;
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        let probe = ReachabilityProbe::from_request(&request)?;
        let (events, stream) = mpsc::channel(16);
        let response = Response::new(ReceiverStream::new(stream));
        // A probe that times out would delay every failover of an agent that was relayed before.
        if request.preferred_port.is_none()
            && let Some(probe) = &probe
            && probe.succeeds(&self.0.probes).await
        {
            let _ = events.try_send(Ok(event(Event::Reachable(true))));
            return Ok(response);
        }
        let permit = Arc::clone(&self.0.agents)
            .try_acquire_owned()
            .map_err(|_| {
                Status::resource_exhausted(format!(
                    "the master relays its limit of {AGENTS_MAX} agents; make this agent's port \
                 reachable from the masters"
                ))
            })?;
        let (url, listener) = self.0.ports.open(request.preferred_port)?;
        let _ = events.try_send(Ok(RelayEvent {
            event: Some(Event::Url(url)),
            reason: probe.as_ref().map(ReachabilityProbe::failure_message),
        }));
        let service = self.clone();
        tokio::spawn(async move {
            let becomes_reachable = async {
                match &probe {
                    Some(probe) => probe.retry_until_reachable(&service.0.probes).await,
                    None => std::future::pending().await,
                }
            };
            // The agent closes this stream together with its session, so also after an election.
            tokio::select! {
                () = service.accept(listener, &events) => {}
                () = events.closed() => {}
                () = revoked(&call) => {}
                () = becomes_reachable => drop(events.try_send(Ok(event(Event::Reachable(true))))),
            }
            drop(permit);
        });
        Ok(response)
    }

    async fn carry(
        &self,
        request: Request<Streaming<RelayData>>,
    ) -> Result<Response<Self::CarryStream>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let mut incoming = request.into_inner();
        let first = tokio::time::timeout(PICKUP_TIMEOUT, incoming.message()).await;
        let first = first.unwrap_or(Ok(None))?.unwrap_or_default();
        let client = self.waiting().remove(first.connection());
        let (outgoing, stream) = mpsc::channel(2);
        let carrier = RelayCarrier {
            incoming,
            outgoing,
            call,
        };
        if client.is_none_or(|client| client.send(carrier).is_err()) {
            return Err(Status::not_found(
                "no client waits for this connection id; it may have timed out",
            ));
        }
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}
