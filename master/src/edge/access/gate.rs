//! The middleware that authenticates every request and checks that the caller may use its path.
//!
//! One table maps each path to its requirement. A gRPC method that is not in the table requires
//! full administrator permission. Only the handler knows the object of a permission, such as a role
//! or a task: it checks that through the [`Call`] attached to the request.

use std::sync::Arc;

use allotment_client::audit;
use allotment_client::guard::lost_permission;
use allotment_security::{Caller, Denied, Kind, Object, Peer, Right, cutoff, origin};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, StatusCode, header};
use tonic::{Code, Status};

use super::super::mesos::Endpoint;
pub(in super::super) use super::call::Call;
use super::call::Proof;
use super::{Security, sign_in};

/// The path under which the web UI is mounted.
const PAGE: &str = "/ui/";

pub(in super::super) fn denied(why: Denied) -> Status {
    Status::permission_denied(why.to_string())
}

/// The access requirement of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Needs {
    /// No requirement, so that any client can discover the cluster.
    Nothing,
    /// A secret or token in the request itself, over an encrypted connection.
    Secret,
    /// The caller must be this kind of principal.
    Kind(Kind),
    /// This permission on at least one object. The handler checks the specific object.
    Somewhere(Right),
    /// This permission on the whole cluster.
    Everywhere(Right),
    /// A client certificate, which may have expired.
    Known,
}

/// Returns a path's requirement, and whether allowed requests are audited too.
fn needs(path: &str) -> (Needs, bool) {
    let Some((service, method)) = path
        .strip_prefix("/allot.v1.")
        .and_then(|p| p.split_once('/'))
    else {
        // Their handlers check each call's object, and mark changes for the audit log.
        if let Some(endpoint) = Endpoint::of(path) {
            return (
                endpoint.right().map_or(Needs::Nothing, Needs::Somewhere),
                false,
            );
        }
        return match path {
            "/metrics" => (Needs::Somewhere(Right::View), false),
            _ if sign_in::OPEN.contains(&path) => (Needs::Secret, false),
            _ if path.starts_with(PAGE) => (Needs::Somewhere(Right::View), false),
            // Answered with 404.
            _ => (Needs::Nothing, false),
        };
    };
    match (service, method) {
        // Masters of other clusters request the status to find out which cluster a master belongs
        // to.
        ("Masters", "GetLeader" | "GetStatus") | ("Access", "WhoAmI") => (Needs::Nothing, false),
        ("Masters", "Deliver") | ("Access", "Login") => (Needs::Secret, false),
        ("Masters", "Join") | ("Access", "Enroll") => (Needs::Secret, true),
        ("Access", "Renew") => (Needs::Known, false),
        ("Access", "Identify" | "RecordAudit") => (Needs::Known, false),
        ("Access", "List" | "ReadAudit") => (Needs::Everywhere(Right::Administer), false),
        ("Access", "ListAccessKeys") => (Needs::Somewhere(Right::View), false),
        ("Access", "CreateAccessKey" | "DeleteAccessKey") => (Needs::Somewhere(Right::View), true),
        ("Secrets", "List") => (Needs::Somewhere(Right::View), false),
        ("Secrets", "Get") => (Needs::Somewhere(Right::Run), false),
        ("Secrets", "Put" | "Delete") => (Needs::Somewhere(Right::Run), true),
        ("Agent", "Connect") | ("Relay", _) => (Needs::Kind(Kind::Agent), false),
        ("Provisioning", method) => (Needs::Somewhere(Right::Administer), method != "SyncPools"),
        ("Scheduler", "Connect") => (Needs::Somewhere(Right::Run), false),
        ("Store", _) => (Needs::Somewhere(Right::Run), false),
        ("Operator", "KillTask" | "RemoveFramework") => (Needs::Somewhere(Right::Run), true),
        ("Operator", "SetWeight" | "SetQuota" | "Reserve" | "Unreserve") => {
            (Needs::Somewhere(Right::Operate), true)
        }
        ("Operator", "SetAgent" | "SetMaintenance" | "RemoveAgent" | "SetPreemption") => {
            (Needs::Everywhere(Right::Operate), true)
        }
        ("Operator", _) => (Needs::Somewhere(Right::View), false),
        ("Masters" | "Access", _) => (Needs::Everywhere(Right::Administer), true),
        _ => (Needs::Everywhere(Right::Administer), true),
    }
}

/// The kind of an unauthenticated caller, as `allot secure status` shows it. `None` if the path
/// never rejects such callers.
fn kind_of(needs: Needs) -> Option<&'static str> {
    match needs {
        Needs::Nothing | Needs::Secret => None,
        Needs::Kind(kind) => Some(kind.as_str()),
        Needs::Somewhere(Right::Run) => Some("program"),
        Needs::Somewhere(_) | Needs::Everywhere(_) | Needs::Known => Some("client"),
    }
}

fn authorization(headers: &HeaderMap) -> Option<&str> {
    headers.get(header::AUTHORIZATION)?.to_str().ok()
}

impl Security {
    /// Authenticates the caller and checks the path's requirement.
    async fn admit(
        &self,
        needs: Needs,
        peer: Option<&Peer>,
        authorization: Option<&str>,
    ) -> Result<Caller, Refused> {
        let takes_anybody = self.published().access.takes_anybody();
        let in_the_clear = peer.is_none_or(|peer| !peer.is_encrypted);
        if in_the_clear && !takes_anybody && needs == Needs::Secret {
            return Err(Refused::Unknown(
                "this cluster rejects plaintext requests; use TLS, and start new components with \
                 --join and a token from `allot token add`"
                    .to_owned(),
            ));
        }
        if matches!(needs, Needs::Nothing | Needs::Secret) {
            let caller = self.caller(peer, authorization).await;
            // Invalid credentials are harmless here.
            return Ok(caller.unwrap_or_else(|_| Caller::anonymous(Vec::new())));
        }
        if needs == Needs::Known && peer.and_then(super::known).is_some() {
            // The handler checks the caller again, against the contents of the request.
            return Ok(Caller::anonymous(Vec::new()));
        }
        let caller = self.caller(peer, authorization).await;
        let caller = caller.map_err(|why| Refused::Unknown(why.to_string()))?;
        if caller.name().is_none()
            && let (Some(kind), Some(peer)) = (kind_of(needs), peer)
        {
            self.note_clear(kind, peer);
        }
        let checked = match needs {
            Needs::Nothing | Needs::Secret => Ok(()),
            Needs::Known => caller.may(Right::Administer, Object::Cluster),
            Needs::Somewhere(right) => caller.may(right, Object::Something),
            Needs::Everywhere(right) => caller.may(right, Object::Cluster),
            Needs::Kind(kind) if caller.kind() == Some(kind) => Ok(()),
            Needs::Kind(_) if takes_anybody && caller.kind().is_none() => Ok(()),
            Needs::Kind(kind) => Err(Denied::because(format!(
                "only an {kind} may make this call, but the caller is {caller}; start it with \
                 --join and a token from `allot token add {kind}`"
            ))),
        };
        match checked {
            Ok(()) => Ok(caller),
            Err(why) if caller.name().is_none() => Err(Refused::Unknown(why.to_string())),
            Err(why) => Err(Refused::Denied(caller, why.to_string())),
        }
    }
}

/// The reason that a request is rejected.
enum Refused {
    /// The caller is not authenticated.
    Unknown(String),
    /// The caller does not have the permission.
    Denied(Caller, String),
}

impl Refused {
    fn into_response(self, is_grpc: bool) -> Response {
        let (code, status, why) = match self {
            Self::Unknown(why) => (Code::Unauthenticated, StatusCode::UNAUTHORIZED, why),
            Self::Denied(_, why) => (Code::PermissionDenied, StatusCode::FORBIDDEN, why),
        };
        if is_grpc {
            return Status::new(code, why).into_http();
        }
        let mut response = (status, format!("{why}\n")).into_response();
        if status == StatusCode::UNAUTHORIZED {
            let realm = http::HeaderValue::from_static("Basic realm=\"Allotment\"");
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, realm);
        }
        response
    }
}

/// The middleware that every request passes through.
pub(in super::super) async fn gate(
    State(security): State<Security>,
    mut request: Request,
    next: Next,
) -> Response {
    // The web UI knows additional hostnames of its own, and checks the origin itself.
    if origin::is_foreign(&request, &[]) && !request.uri().path().starts_with(PAGE) {
        return origin::refusal();
    }
    let path = request.uri().path().to_owned();
    let published = security.published();
    let mut peer = request.extensions().get::<Peer>().cloned();
    if let Some(peer) = peer.as_mut().filter(|p| security.allows_plaintext_from(p)) {
        peer.is_encrypted |= Endpoint::of(&path).is_some();
    }
    let is_encrypted = peer.as_ref().is_none_or(|peer| peer.is_encrypted);
    if path.starts_with(PAGE) && is_encrypted {
        sign_in::use_cookie(&published.access, request.headers_mut());
    }
    let proof = Proof {
        authorization: authorization(request.headers()).map(ToOwned::to_owned),
        security,
        peer,
    };
    if !published.access.is_secured() {
        let call = Call::new(Caller::anybody(), Some(proof));
        request.extensions_mut().insert(call);
        return next.run(request).await;
    }
    let (needs, is_change) = needs(&path);
    let name = path.rsplit("allot.v1.").next().unwrap_or(&path).to_owned();
    let admitted =
        (proof.security).admit(needs, proof.peer.as_ref(), proof.authorization.as_deref());
    let refused = match admitted.await {
        Ok(caller) => {
            let call = Call::new(caller, Some(proof));
            request.extensions_mut().insert(Arc::clone(&call));
            let (outcome, response) = audit::outcome(next.run(request).await).await;
            if is_change || call.is_audited() || outcome.starts_with("denied") {
                call.record(name, call.object(), outcome);
            }
            return if is_stream(&path) {
                cutoff::until(response, Box::pin(revoked(call)))
            } else {
                response
            };
        }
        // The browser would prompt for a password and send it in plaintext.
        Err(_) if path.starts_with(PAGE) && !is_encrypted => return to_https(&request),
        Err(refused) => refused,
    };
    let (caller, why) = match &refused {
        Refused::Unknown(why) => (Caller::anonymous(Vec::new()), why),
        Refused::Denied(caller, why) => (caller.clone(), why),
    };
    // A revoked certificate still identifies its owner.
    let revoked = proof.peer.as_ref().and_then(super::known);
    let revoked = revoked.filter(|_| caller.name().is_none());
    let caller = revoked.map_or(caller, |identity| Caller::of(identity, Vec::new()));
    let is_unknown = matches!(refused, Refused::Unknown(_));
    Call::new(caller, Some(proof)).record(name, String::new(), format!("denied: {why}"));
    if let Some(choices) =
        sign_in::choices(&published.access).filter(|_| is_unknown && path == PAGE)
    {
        return choices;
    }
    let mut response = refused.into_response(cutoff::is_grpc(request.headers()));
    if path.starts_with("/ui/api/") && sign_in::has_cookie(request.headers()) {
        // The session has ended. A password prompt would be the wrong way to sign in again.
        response.headers_mut().remove(header::WWW_AUTHENTICATE);
    }
    response
}

/// Whether the response can be long-lived. Agent and framework streams are closed by their readers
/// instead, which must also notify the core.
fn is_stream(path: &str) -> bool {
    let method = path.strip_prefix("/allot.v1.").unwrap_or_default();
    path.starts_with("/ui/api/")
        || Endpoint::of(path) == Some(Endpoint::Operator)
        || [
            "Operator/Events",
            "Store/Watch",
            "Masters/Backup",
            "Access/Identify",
        ]
        .contains(&method)
}

async fn revoked(call: Arc<Call>) -> Status {
    let keeps_all = |now: &Caller| {
        if now.has_less_than(&call.caller) {
            return Err(Denied::because(lost_permission(now).message()));
        }
        // A stream from before the cluster was secured had no permissions to compare with.
        match call.caller.is_limited() {
            true => Ok(()),
            false => now.may(Right::View, Object::Cluster),
        }
    };
    call.until(keeps_all).await
}

fn to_https(request: &Request) -> Response {
    let why =
        "this cluster requires TLS and authentication: use https or run `allot login TOKEN`\n";
    match origin::addressed(request) {
        Some(here) => {
            let there = [(header::LOCATION, format!("https://{here}{PAGE}"))];
            (StatusCode::TEMPORARY_REDIRECT, there, why).into_response()
        }
        None => (StatusCode::BAD_REQUEST, why).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_nobody_thought_of_needs_everything() {
        let all = Needs::Everywhere(Right::Administer);
        assert_eq!(needs("/allot.v1.Masters/Backup").0, all);
        assert_eq!(needs("/allot.v1.Access/Change").0, all);
        assert_eq!(needs("/allot.v1.New/Thing").0, all);
        assert_eq!(needs("/allot.v1.Masters/GetLeader").0, Needs::Nothing);
        assert_eq!(needs("/allot.v1.Agent/Connect").0, Needs::Kind(Kind::Agent));
    }
}
