//! Authentication by Spark's tokens, and permissions: `view` in a role to see its applications, and
//! `run` for everything else.

use std::sync::Arc;

use allotment_framework_sdk::Role;
use allotment_framework_sdk::runtime::{self, Failure, Leader, Process};
use allotment_framework_sdk::security::{
    AuthContext, Caller, Denied, Identity, Material, Object, Peer, PeerCertificate, Right,
};
use axum::extract::{ConnectInfo, FromRequestParts};
use http::request::Parts;
use http::{StatusCode, header};

use super::SparkService;
use super::token::{PREFIX, SparkTokenSigner};
use crate::core::SparkResponse;

/// An authenticated client.
pub(super) struct SparkVisitor {
    pub(super) auth: AuthContext,
    pub(super) caller: Caller,
    /// The token that a driver sends on the caller's behalf: a new token for a caller with a
    /// certificate, or else the one in the request.
    pub(super) token: Option<String>,
    peer: Peer,
}

fn bearer(request: &Parts) -> Option<&str> {
    let authorization = request.headers.get(header::AUTHORIZATION)?;
    authorization.to_str().ok()?.strip_prefix("Bearer ")
}

fn peer(request: &Parts) -> Option<&Peer> {
    request.extensions.get().map(|ConnectInfo(peer)| peer)
}

fn own_identity(process: &Process<SparkService>) -> Option<Identity> {
    process.config.credentials.material()?.identity()
}

fn auth_context_of(
    process: &Process<SparkService>,
    peer: &Peer,
    identity: Identity,
) -> AuthContext {
    let peer = Peer {
        certified: PeerCertificate::Somebody(Arc::new(identity)),
        ..peer.clone()
    };
    process.guard.door(Some(&peer), None)
}

/// Identifies a caller without a certificate by Spark's token, if the request has one.
pub(super) fn authenticate(
    process: &Process<SparkService>,
    signer: Option<&SparkTokenSigner>,
    request: &Parts,
    auth: AuthContext,
) -> Result<AuthContext, Failure> {
    let token = bearer(request).filter(|token| token.starts_with(PREFIX) && !auth.is_certified());
    let (Some(token), Some(signer), Some(framework_identity), Some(peer)) =
        (token, signer, own_identity(process), peer(request))
    else {
        return Ok(auth);
    };
    let (kind, name) = signer.verify(token, runtime::now()).ok_or_else(|| {
        let reason =
            "the token has expired or belongs to another cluster; run `allot spark conf` again";
        Failure::new(StatusCode::UNAUTHORIZED, reason)
    })?;
    Ok(auth_context_of(
        process,
        peer,
        Identity {
            kind,
            name,
            ..framework_identity
        },
    ))
}

/// The cluster's CA certificates, in PEM.
pub(super) fn authorities(process: &Process<SparkService>) -> Option<String> {
    let roots = process.config.credentials.material()?.roots;
    let text = Material {
        roots,
        ..Material::default()
    }
    .to_pem();
    Some(text[text.find("-----BEGIN")?..].trim_end().to_owned())
}

impl FromRequestParts<Arc<Process<SparkService>>> for SparkVisitor {
    type Rejection = SparkResponse;

    async fn from_request_parts(
        request: &mut Parts,
        process: &Arc<Process<SparkService>>,
    ) -> Result<Self, SparkResponse> {
        let known = &request.extensions;
        let (Some(auth), Some(caller), Some(leader), Some(peer)) = (
            known.get::<AuthContext>(),
            known.get::<Caller>(),
            known.get::<Leader<SparkService>>(),
            peer(request),
        ) else {
            return Err(SparkResponse::error(
                500,
                "the request was not authenticated; this is a bug",
            ));
        };
        // Only a real certificate gets a new token, so that tokens expire and are revoked with it.
        let presented = process.guard.of_headers(Some(peer), &request.headers);
        let token = match (&*leader.state, presented.identity()) {
            (Some(signer), Some(identity)) => {
                Some(signer.sign(identity.kind, &identity.name, runtime::now()))
            }
            (Some(_), None) => bearer(request).map(str::to_owned),
            (None, _) => None,
        };
        Ok(Self {
            auth: auth.clone(),
            caller: caller.clone(),
            token,
            peer: peer.clone(),
        })
    }
}

impl SparkVisitor {
    pub(super) fn may(&self, right: Right, object: Object<'_>) -> Result<(), SparkResponse> {
        self.caller
            .may(right, object)
            .map_err(|error| self.refusal(&error))
    }

    pub(super) fn may_run_as(&self, user: &str) -> Result<(), SparkResponse> {
        self.caller
            .may_run_as(user)
            .map_err(|error| self.refusal(&error))
    }

    /// Whether the framework itself may work in a role. If not, the master would reject all its roles.
    pub(super) async fn check_framework(
        &self,
        process: &Process<SparkService>,
        role: &Role,
    ) -> Result<(), SparkResponse> {
        let Some(framework_identity) = own_identity(process) else {
            return Ok(());
        };
        let framework_identity = auth_context_of(process, &self.peer, framework_identity)
            .caller()
            .await
            .map_err(Failure::from)?;
        framework_identity
            .may(Right::Run, Object::Role(role.as_str()))
            .map_err(|error| SparkResponse::error(403, error.to_string()))
    }

    fn refusal(&self, reason: &Denied) -> SparkResponse {
        Failure::denied(&self.caller, reason).into()
    }
}
