//! The Ingress service, on top of the core's stored decisions. See `docs/design/ingress.md`.
//!
//! - This file: the RPCs. `admission`: the permissions for a framework's definitions.
//! - `controller`: the task that follows the store while this master leads.
//! - `hub`: its state, which the RPCs share. `feed`: the nodes' streams. `traffic`: their counts.
//! - `certificates`: which one each host gets. `pem`: reading and issuing them. `acme`: ordering them.
//! - `renewal`: the times that an ACME server asks for.
//! - `view`: what users see.

mod acme;
mod admission;
mod certificates;
mod controller;
mod feed;
mod hub;
mod pem;
mod renewal;
mod traffic;
mod view;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allotment_routes::PREVIEW_METADATA;
use allotment_routes::internal::timeout_entry;
use allotment_routes::internal::wire::ingress_server::{Ingress, IngressServer};
use allotment_routes::internal::wire::{
    AccessLog, AccessLogRequest, ConfigureIngressRequest, GetIngressRequest, IngressSettings,
    IngressView, NodeReport, NodeUpdate, ServiceDefinition,
};
use allotment_routes::route::ROUTES_MAX;
use allotment_security::{Caller, Object, PrincipalKind, Right};
use futures_util::future::join_all;
use prometheus_client::registry::Registry;
use prost::Message as _;
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use super::access::AccessService;
use super::access::gate::AuthenticatedCall;
use super::clock::now;
use super::driver::{CoreLoopEvent, query_loop};
use super::grpc::reply_mismatch;
use super::masters::not_leading;
use super::outbox::{OutboxLimits, OutboxStream, outbox};
use crate::internal::core::{MasterReply, MasterRequest};
pub(super) use admission::admit_definitions;
use hub::IngressHub;

/// The route of the service.
pub(super) const PATH: &str = "/allot.v1.Ingress/{*method}";
/// How long a request waits for the state after an election, and for the nodes' logs.
const WAIT_MAX: Duration = Duration::from_secs(10);
const LOG_LINES_MAX: u32 = 10_000;

#[derive(Debug, Clone)]
pub(super) struct IngressService {
    access: AccessService,
    /// `None` unless this master leads and has read the store.
    hub: watch::Sender<Option<SharedHub>>,
}

#[derive(Debug, Clone)]
struct SharedHub(Arc<Mutex<IngressHub>>);

impl SharedHub {
    fn lock(&self) -> MutexGuard<'_, IngressHub> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl IngressService {
    pub(super) fn new(access: AccessService) -> Self {
        Self {
            access,
            hub: watch::Sender::new(None),
        }
    }

    pub(super) fn server(&self) -> IngressServer<Self> {
        IngressServer::new(self.clone()).max_decoding_message_size(allotment_proto::MESSAGE_LEN_MAX)
    }

    /// Adds the metrics of the routes that the caller may view.
    pub(super) fn register_metrics(&self, registry: &mut Registry, caller: &Caller) {
        let hub = self.hub.borrow().clone();
        if let Some(hub) = hub {
            traffic::register(registry, &hub.lock(), caller);
        }
    }

    async fn hub(&self) -> Result<SharedHub, Status> {
        self.access.core.ensure_leader()?;
        let mut hub = self.hub.subscribe();
        let loaded = tokio::time::timeout(WAIT_MAX, hub.wait_for(Option::is_some)).await;
        let hub = loaded.ok().and_then(|hub| hub.ok()?.clone());
        hub.ok_or_else(|| not_leading(None))
    }

    /// Reads a node's reports until its stream ends or its agent is revoked.
    async fn read_reports(
        self,
        hub: SharedHub,
        stream: u64,
        call: Arc<AuthenticatedCall>,
        mut reports: Streaming<NodeReport>,
    ) {
        let reading = async {
            while let Ok(Some(report)) = reports.message().await {
                let traffic = hub.lock().on_report(now(), stream, report);
                if !traffic.is_empty() {
                    // Without a leader, these counts are lost.
                    let _ = self
                        .access
                        .core
                        .request(MasterRequest::IngressTraffic(traffic))
                        .await;
                }
            }
        };
        let is_admitted = |caller: &Caller| match caller.kind() {
            Some(PrincipalKind::Agent) => Ok(()),
            _ => caller.may(Right::Administer, Object::Cluster),
        };
        tokio::select! {
            () = reading => {}
            _ = call.until_revoked(is_admitted) => {}
        }
        hub.lock().feed.close(stream);
    }
}

#[tonic::async_trait]
impl Ingress for IngressService {
    async fn configure(
        &self,
        request: Request<ConfigureIngressRequest>,
    ) -> Result<Response<IngressSettings>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        call.set_audit_object("ingress".to_owned());
        let (request, hub) = (request.into_inner(), self.hub().await?);
        let settings = request.settings.as_ref();
        let known = hub.lock().settings.certificates.clone();
        for path in settings
            .iter()
            .flat_map(|it| &it.certificates)
            .filter(|path| !known.contains(path))
        {
            call.may(Right::Run, Object::App(path))?;
            let checked = pem::HeldCertificate::read(self.access.reveal(path).await?);
            checked.map_err(|error| Status::invalid_argument(format!("secret {path}: {error}")))?;
        }
        if let Some(acme) = settings.and_then(|it| it.acme.as_ref()) {
            acme::http_client(acme).map_err(|error| Status::invalid_argument(error.to_string()))?;
        }
        let mut changes = hub.lock().changed.subscribe();
        let MasterReply::IngressSettings(settings) = self
            .access
            .core
            .request(MasterRequest::ConfigureIngress(Box::new(request)))
            .await?
        else {
            return Err(reply_mismatch());
        };
        // The caller's next request must see the change.
        let is_applied = async {
            while hub.lock().settings.version < settings.version && changes.changed().await.is_ok()
            {
            }
        };
        let _ = tokio::time::timeout(WAIT_MAX, is_applied).await;
        Ok(Response::new(*settings))
    }

    async fn get(
        &self,
        request: Request<GetIngressRequest>,
    ) -> Result<Response<IngressView>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let hub = self.hub().await?;
        let mut view = view::ingress_view(&hub.lock(), request.get_ref(), &call.caller);
        if let Some(encoded) = request.metadata().get_bin(PREVIEW_METADATA) {
            let definition = encoded
                .to_bytes()
                .ok()
                .and_then(|it| ServiceDefinition::decode(it).ok())
                .map(timeout_entry::incoming);
            let definition = definition
                .filter(|it| it.routes.len() <= ROUTES_MAX && view::can_view(&call.caller, it))
                .ok_or_else(|| {
                    Status::invalid_argument(
                        "the definition is invalid, or not one that you may view",
                    )
                })?;
            let is_visible = call.caller.can(Right::View, Object::Role(&definition.role));
            let preview = |answer| CoreLoopEvent::PreviewRoutes(Box::new(definition), answer);
            let problems = query_loop(&self.access.core.events, preview).await;
            let problems = problems.ok_or_else(|| not_leading(None))?;
            // A cause can name other workloads of the role's team.
            let shown = |(route, cause): (String, String)| match is_visible {
                true => format!("the route {route} would not be published: {cause}"),
                false => format!("the route {route} would not be published, because it is taken"),
            };
            view.warnings = problems.into_iter().map(shown).collect();
        }
        Ok(Response::new(view))
    }

    async fn read_log(
        &self,
        request: Request<AccessLogRequest>,
    ) -> Result<Response<AccessLog>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        if request.lines > LOG_LINES_MAX {
            return Err(Status::invalid_argument(format!(
                "{} lines are requested, and the limit is {LOG_LINES_MAX}; read the files on the nodes",
                request.lines
            )));
        }
        let replies = self.hub().await?.lock().query_logs(&request, &call.caller);
        let replies = replies.into_iter().map(|(node, reply)| async move {
            (node, tokio::time::timeout(WAIT_MAX, reply).await)
        });
        let mut log = AccessLog::default();
        for (node, reply) in join_all(replies).await {
            match reply {
                Ok(Ok(lines)) => log.lines.extend(lines),
                Ok(Err(_)) | Err(_) => log.missing_nodes.push(node),
            }
        }
        // Each line starts with its time.
        log.lines
            .sort_by(|a, b| a.split(',').next().cmp(&b.split(',').next()));
        log.lines
            .drain(..log.lines.len().saturating_sub(request.lines as usize));
        Ok(Response::new(log))
    }

    type FollowStream = OutboxStream<NodeUpdate>;

    async fn follow(
        &self,
        request: Request<Streaming<NodeReport>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let (hub, mut reports) = (self.hub().await?, request.into_inner());
        let first = tokio::time::timeout(WAIT_MAX, reports.message()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("send the agent's id first"))??;
        let (outbox, updates, _) = outbox(OutboxLimits::PEER);
        let stream = hub.lock().open_stream(
            first.unwrap_or_default().agent_id,
            call.caller.name(),
            outbox,
        )?;
        if let Some(stream) = stream {
            tokio::spawn(self.clone().read_reports(hub, stream, call, reports));
        }
        Ok(Response::new(updates))
    }
}
