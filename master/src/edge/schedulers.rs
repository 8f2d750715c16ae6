//! The path of framework calls into the core, shared by gRPC and HTTP: rate limiting, permissions
//! and secret references. Also the gRPC `Scheduler` service.

use std::sync::{Arc, Mutex, PoisonError};

use allotment_proto::allot::scheduler_server::{Scheduler, SchedulerServer};
use allotment_proto::{CALL_LEN_MAX, scheduler};
use tokio::sync::oneshot;
use tonic::{Request, Response, Status, Streaming};

use super::access::AccessService;
use super::access::gate::AuthenticatedCall;
use super::access::streams::{AuthorizedSubscription, admit};
use super::clock::MasterClock;
use super::driver::CoreLoopEvent;
use super::grpc::{CoreService, stopping};
use super::ingress::admit_definitions;
use super::outbox::{OutboxLimits, OutboxStream, outbox};
use crate::internal::core::{ConnId, MasterInput};
use crate::rate_limits::{CapacityExceeded, RateLimits, Throttle};

#[derive(Debug, Clone)]
pub(super) struct Schedulers {
    access: AccessService,
    throttle: Option<Arc<(MasterClock, Mutex<Throttle>)>>,
}

/// One event stream of a framework.
#[derive(Debug)]
pub(super) struct SchedulerConnection {
    pub(super) conn: ConnId,
    /// The request that opened the stream.
    pub(super) opener: Arc<AuthenticatedCall>,
    pub(super) subscription: AuthorizedSubscription,
}

impl SchedulerConnection {
    /// Returns when the subscriber's credentials or permissions no longer suffice.
    pub(super) async fn revoked(self: Arc<Self>) -> Status {
        self.opener
            .until_revoked(|caller| self.subscription.allows(caller))
            .await
    }
}

/// A new connection, its event stream, and a receiver that resolves when that stream is dropped.
pub(super) type OpenedSchedulerStream = (
    Arc<SchedulerConnection>,
    OutboxStream<scheduler::Event>,
    oneshot::Receiver<()>,
);

impl Schedulers {
    pub(super) fn new(access: AccessService, limits: &RateLimits) -> Self {
        let throttle =
            Throttle::new(limits).map(|t| Arc::new((MasterClock::start(), Mutex::new(t))));
        Self { access, throttle }
    }

    pub(super) fn server(self) -> SchedulerServer<Self> {
        SchedulerServer::new(self).max_decoding_message_size(CALL_LEN_MAX)
    }

    pub(super) const fn core(&self) -> &CoreService {
        &self.access.core
    }

    pub(super) async fn open(
        &self,
        opener: Arc<AuthenticatedCall>,
    ) -> Result<OpenedSchedulerStream, Status> {
        let conn = self.core().next_conn_id();
        let (outbox, outgoing, dropped) = outbox(OutboxLimits::PEER);
        let opened = CoreLoopEvent::Framework(conn, outbox);
        self.core()
            .events
            .send(opened)
            .await
            .map_err(|_| stopping())?;
        let connection = SchedulerConnection {
            conn,
            opener,
            subscription: AuthorizedSubscription::default(),
        };
        Ok((Arc::new(connection), outgoing, dropped))
    }

    /// Waits until the rate limit allows another call. As in Mesos, SUBSCRIBE is exempt.
    pub(super) async fn wait_for_turn(
        &self,
        connection: &SchedulerConnection,
    ) -> Result<(), CapacityExceeded> {
        let Some((clock, throttle)) = self.throttle.as_deref() else {
            return Ok(());
        };
        let wait = connection.subscription.with_info(|info| {
            let mut throttle = throttle.lock().unwrap_or_else(PoisonError::into_inner);
            throttle.reserve(clock.now(), info.principal.as_deref())
        });
        if let Some(wait) = wait.transpose()?.filter(|wait| !wait.is_zero()) {
            tokio::time::sleep(wait).await;
        }
        Ok(())
    }

    /// Authorizes a call and prepares it for the core. `request` is the request that carried it.
    pub(super) async fn prepare(
        &self,
        connection: &SchedulerConnection,
        request: &AuthenticatedCall,
        call: scheduler::Call,
    ) -> scheduler::Call {
        let has_mesos_semantics = connection.subscription.has_mesos_semantics();
        let mut call = admit(request, call, has_mesos_semantics);
        connection.subscription.record(&call);
        // Shared frameworks may read every secret, so their users' input must not be able to
        // trigger such a read.
        if has_mesos_semantics && call.accept.is_some() {
            Box::pin(self.access.resolve_references(request, &mut call)).await;
        }
        if call.message.is_some() {
            Box::pin(admit_definitions(&self.access, request, &mut call)).await;
        }
        call
    }
}

#[tonic::async_trait]
impl Scheduler for Schedulers {
    type ConnectStream = OutboxStream<scheduler::Event>;

    async fn connect(
        &self,
        request: Request<Streaming<scheduler::Call>>,
    ) -> Result<Response<Self::ConnectStream>, Status> {
        self.core().ensure_leader()?;
        self.core().check_term(request.metadata())?;
        let (connection, outgoing, dropped) =
            self.open(AuthenticatedCall::from_request(&request)).await?;
        let conn = connection.conn;
        let revoked = Arc::clone(&connection).revoked();
        let shared = Arc::new((self.clone(), connection));
        let to_input = move |call| {
            let shared = Arc::clone(&shared);
            async move {
                let (schedulers, from) = &*shared;
                // A stream has one call in flight, and the others wait in the client.
                while let Err(full) = schedulers.wait_for_turn(from).await {
                    tokio::time::sleep(full.retry_after).await;
                }
                let call = schedulers.prepare(from, &from.opener, call).await;
                MasterInput::FrameworkCall { conn, call }
            }
        };
        let closed = MasterInput::FrameworkClosed { conn };
        self.core()
            .spawn_reader(request.into_inner(), (dropped, revoked), to_input, closed);
        Ok(Response::new(outgoing))
    }
}
