//! What a page on the master's port gets of the master: its rows, who visits, and ways to act in
//! that one's name.

use std::sync::Arc;

use allotment_proto::allot;
use allotment_proto::allot::operator_client::OperatorClient;
use allotment_security::{Caller, Certified, Credentials, Peer};
use axum::Router;
use axum::extract::FromRequestParts;
use http::request::Parts;
use http::{StatusCode, header};
use tokio::sync::watch;
use tonic::Status;

use super::access::Security;
use super::access::gate::Call;
use super::clock;
use super::grpc::{CoreService, mismatch};
use super::replica::View;
use crate::core::rows::{Survey, Surveyed};
use crate::core::{Reply, Request};

/// The master, to a page in its process.
#[derive(Debug, Clone)]
pub struct Mount {
    pub(super) core: CoreService,
    pub(super) security: Security,
    pub(super) view: watch::Receiver<View>,
    /// The master's own routes, behind the gate.
    pub(super) gated: Router,
}

/// Whoever sent a request. Below `/ui` he has the right to view something.
#[derive(Clone)]
pub struct Visitor {
    /// Who he is, and what he may.
    pub caller: Caller,
    peer: Option<Peer>,
    authorization: Option<String>,
    has_session: bool,
}

impl std::fmt::Debug for Visitor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Visitor({})", self.caller)
    }
}

impl<S: Sync> FromRequestParts<S> for Visitor {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        let call = parts.extensions.get::<Arc<Call>>();
        let said = parts.headers.get(header::AUTHORIZATION);
        Ok(Self {
            caller: call.ok_or(StatusCode::UNAUTHORIZED)?.caller.clone(),
            has_session: super::access::sign_in::has_cookie(&parts.headers),
            peer: parts.extensions.get().cloned(),
            authorization: said.and_then(|said| Some(said.to_str().ok()?.to_owned())),
        })
    }
}

impl Visitor {
    /// Whether the visitor signed in with a session, which they can end.
    pub const fn has_session(&self) -> bool {
        self.has_session
    }

    /// A call for [`Mount::operator`] as if he had sent it: with his rights, and in the audit log.
    pub fn asks<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(peer) = &self.peer {
            request.extensions_mut().insert(peer.clone());
        }
        if let Some(Ok(said)) = self.authorization.as_deref().map(str::parse) {
            request.metadata_mut().insert("authorization", said);
        }
        request
    }
}

impl Mount {
    /// Rows of the whole cluster; who may see which is the page's to look at.
    ///
    /// # Errors
    /// This master does not lead, or there is no such task.
    pub async fn survey(&self, survey: Survey) -> Result<Surveyed, Status> {
        match self.core.ask(Request::Survey(survey)).await? {
            Reply::Surveyed(surveyed) => Ok(surveyed),
            _ => Err(mismatch()),
        }
    }

    /// The recent events, oldest first.
    ///
    /// # Errors
    /// This master does not lead.
    pub async fn events(&self) -> Result<Vec<Arc<allot::ClusterEvent>>, Status> {
        let past = allot::EventsRequest {
            replay: true,
            follow: Some(false),
        };
        match self.core.ask(Request::Events(past)).await? {
            Reply::Events(events) => Ok(events),
            _ => Err(mismatch()),
        }
    }

    /// The operators' API, for what a [`Visitor`] asks.
    pub fn operator(&self) -> OperatorClient<Router> {
        OperatorClient::new(self.gated.clone())
    }

    /// Who leads, when this master does not: `host:port`, if it is known.
    pub fn leader_elsewhere(&self) -> Option<Option<String>> {
        self.core.leader_elsewhere()
    }

    /// All masters, `host:port` each.
    pub fn masters(&self) -> Vec<String> {
        self.view.borrow().masters.clone()
    }

    /// Returns when the master has ended.
    pub async fn ended(&self) {
        self.core.events.closed().await;
    }

    /// How to ask the process whose certificate names `audience` for a visitor: what to connect
    /// with, which never shows the master's own certificate, and the value of `Authorization`.
    ///
    /// # Errors
    /// The cluster's authority cannot be used.
    pub fn on_behalf(
        &self,
        visitor: &Visitor,
        audience: Option<&str>,
    ) -> Result<(Credentials, Option<String>), Status> {
        let in_the_clear = audience.is_none() && self.security.published().access.takes_anybody();
        let held = self.security.certificates.material();
        let Some(mut trust) = held.filter(|_| !in_the_clear) else {
            return Ok((Credentials::none(), None));
        };
        trust.key.clear();
        trust.chain.clear();
        let trust = Credentials::new(trust).map_err(|why| Status::internal(why.to_string()))?;
        let peer = visitor.peer.as_ref();
        let mut proof = allot::IdentifyRequest::default();
        if let Some(Certified::Somebody(identity)) = peer.map(|peer| &peer.certified) {
            proof.kind = Some(identity.kind.to_string());
            proof.name = Some(identity.name.clone());
        } else {
            proof.authorization.clone_from(&visitor.authorization);
            proof.address = peer.map(|peer| peer.address.ip().to_string());
        }
        let vouchers = &self.security.vouchers;
        let voucher = audience.map(|audience| vouchers.give(clock::now(), proof, audience));
        Ok((trust, voucher))
    }
}
