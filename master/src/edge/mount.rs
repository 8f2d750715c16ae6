//! The master's interface for the web UI on its port: cluster data, the caller's identity, and
//! requests on the caller's behalf.

use std::sync::Arc;

use allotment_proto::allot;
use allotment_proto::allot::operator_client::OperatorClient;
use allotment_security::{Caller, Credentials, Peer, PeerCertificate};
use axum::Router;
use axum::extract::FromRequestParts;
use http::request::Parts;
use http::{StatusCode, header};
use tokio::sync::watch;
use tonic::Status;

use super::access::Security;
use super::access::gate::AuthenticatedCall;
use super::clock;
use super::grpc::{CoreService, reply_mismatch};
use super::replica::LeadershipView;
use crate::internal::core::rows::{UiQuery, UiQueryReply};
use crate::internal::core::{MasterReply, MasterRequest};

/// The handle through which the in-process web UI accesses the master.
#[derive(Debug, Clone)]
pub struct WebUiMount {
    pub(super) core: CoreService,
    pub(super) security: Security,
    pub(super) view: watch::Receiver<LeadershipView>,
    /// The master's own routes, behind the authentication middleware.
    pub(super) authenticated_routes: Router,
}

/// The sender of an HTTP request. Under `/ui`, the sender has the `view` permission on at least one
/// object.
#[derive(Clone)]
pub struct HttpVisitor {
    /// The sender's identity and permissions.
    pub caller: Caller,
    peer: Option<Peer>,
    authorization: Option<String>,
    has_session: bool,
}

impl std::fmt::Debug for HttpVisitor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Visitor({})", self.caller)
    }
}

impl<S: Sync> FromRequestParts<S> for HttpVisitor {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        let call = parts.extensions.get::<Arc<AuthenticatedCall>>();
        let header_value = parts.headers.get(header::AUTHORIZATION);
        Ok(Self {
            caller: call.ok_or(StatusCode::UNAUTHORIZED)?.caller.clone(),
            has_session: super::access::sign_in::has_cookie(&parts.headers),
            peer: parts.extensions.get().cloned(),
            authorization: header_value
                .and_then(|header_value| Some(header_value.to_str().ok()?.to_owned())),
        })
    }
}

impl HttpVisitor {
    /// Whether the visitor signed in with a session, which they can end.
    pub const fn has_session(&self) -> bool {
        self.has_session
    }

    /// Builds a request for [`WebUiMount::operator`] on the visitor's behalf. It is authorized and
    /// audited as the visitor's own request.
    pub fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(peer) = &self.peer {
            request.extensions_mut().insert(peer.clone());
        }
        if let Some(Ok(header_value)) = self.authorization.as_deref().map(str::parse) {
            request.metadata_mut().insert("authorization", header_value);
        }
        request
    }

    /// The former name of [`Self::request`].
    pub fn asks<T>(&self, message: T) -> tonic::Request<T> {
        self.request(message)
    }
}

impl WebUiMount {
    /// Queries rows for the whole cluster. The web UI must filter them by the visitor's
    /// permissions.
    ///
    /// # Errors
    /// This master is not the leader, or the task does not exist.
    pub async fn survey(&self, query: UiQuery) -> Result<UiQueryReply, Status> {
        match self.core.request(MasterRequest::UiQuery(query)).await? {
            MasterReply::UiQuery(reply) => Ok(reply),
            _ => Err(reply_mismatch()),
        }
    }

    /// The recent events, oldest first.
    ///
    /// # Errors
    /// This master is not the leader.
    pub async fn events(&self) -> Result<Vec<Arc<allot::ClusterEvent>>, Status> {
        let past = allot::EventsRequest {
            replay: true,
            follow: Some(false),
        };
        match self.core.request(MasterRequest::Events(past)).await? {
            MasterReply::Events(events) => Ok(events),
            _ => Err(reply_mismatch()),
        }
    }

    /// A client of the operator API, for requests on behalf of a [`HttpVisitor`].
    pub fn operator(&self) -> OperatorClient<Router> {
        OperatorClient::new(self.authenticated_routes.clone())
    }

    /// The transport for a client of any other gRPC service of this master, as in [`Self::operator`].
    pub fn services(&self) -> Router {
        self.authenticated_routes.clone()
    }

    /// Returns `None` if this master is the leader, and otherwise the leader's `host:port` if it is
    /// known.
    pub fn leader_elsewhere(&self) -> Option<Option<String>> {
        self.core.leader_elsewhere()
    }

    /// All masters, each as `host:port`.
    pub fn masters(&self) -> Vec<String> {
        self.view.borrow().masters.clone()
    }

    /// Returns when the master has stopped.
    pub async fn ended(&self) {
        self.core.events.closed().await;
    }

    /// Prepares a request on a visitor's behalf to the process whose certificate names `audience`.
    ///
    /// Returns the TLS credentials, which never include the master's own certificate, and the value
    /// of the `Authorization` header.
    ///
    /// # Errors
    /// The cluster's CA is unusable.
    pub fn on_behalf(
        &self,
        visitor: &HttpVisitor,
        audience: Option<&str>,
    ) -> Result<(Credentials, Option<String>), Status> {
        let is_plaintext =
            audience.is_none() && self.security.published().access.allows_anonymous_admin();
        let material = self.security.certificates.material();
        let Some(mut trust) = material.filter(|_| !is_plaintext) else {
            return Ok((Credentials::none(), None));
        };
        trust.key.clear();
        trust.chain.clear();
        let trust = Credentials::new(trust).map_err(|error| Status::internal(error.to_string()))?;
        let peer = visitor.peer.as_ref();
        let mut proof = allot::IdentifyRequest::default();
        if let Some(PeerCertificate::Somebody(identity)) = peer.map(|peer| &peer.certified) {
            proof.kind = Some(identity.kind.to_string());
            proof.name = Some(identity.name.clone());
        } else {
            proof.authorization.clone_from(&visitor.authorization);
            proof.address = peer.map(|peer| peer.address.ip().to_string());
        }
        let vouchers = &self.security.vouchers;
        let voucher = audience.map(|audience| vouchers.issue(clock::now(), proof, audience));
        Ok((trust, voucher))
    }
}
