//! The middleware that authenticates every request and checks that the caller may use its path.
//!
//! One table maps each path to its requirement. A gRPC method that is not in the table requires
//! full administrator permission. Only the handler knows the object of a permission, such as a role
//! or a task: it checks that through the [`AuthenticatedCall`] attached to the request.

use std::sync::Arc;

use allotment_client::audit;
use allotment_client::guard::lost_permission;
use allotment_security::{Caller, Denied, Object, Peer, PrincipalKind, Right, cutoff, origin};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, StatusCode, header};
use tonic::{Code, Status};

use super::super::mesos::MesosEndpoint;
pub(in super::super) use super::call::AuthenticatedCall;
use super::call::CallerCredentials;
use super::{Security, sign_in};

/// The path under which the web UI is mounted.
const WEB_UI_PATH: &str = "/ui/";

pub(in super::super) fn denied(reason: Denied) -> Status {
    Status::permission_denied(reason.to_string())
}

/// The access requirement of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PathRequirement {
    /// No requirement, so that any client can discover the cluster.
    Public,
    /// A secret or token in the request itself, over an encrypted connection.
    Secret,
    /// The caller must be this kind of principal.
    Kind(PrincipalKind),
    /// This permission on at least one object. The handler checks the specific object.
    AnyObject(Right),
    /// This permission on the whole cluster.
    WholeCluster(Right),
    /// A client certificate, which may have expired.
    Certificate,
}

/// Which requests to a path are written to the audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AuditRule {
    Always,
    /// Denied requests, and those that their handler marks.
    OnDenial,
}

/// Returns a path's access requirement and audit rule.
fn path_requirement(path: &str) -> (PathRequirement, AuditRule) {
    let Some((service, method)) = path
        .strip_prefix("/allot.v1.")
        .and_then(|p| p.split_once('/'))
    else {
        // Their handlers check each call's object, and mark changes for the audit log.
        if let Some(endpoint) = MesosEndpoint::from_path(path) {
            return (
                endpoint
                    .required_permission()
                    .map_or(PathRequirement::Public, PathRequirement::AnyObject),
                AuditRule::OnDenial,
            );
        }
        return match path {
            "/metrics" => (PathRequirement::AnyObject(Right::View), AuditRule::OnDenial),
            _ if sign_in::PUBLIC_ROUTES.contains(&path) => {
                (PathRequirement::Secret, AuditRule::OnDenial)
            }
            _ if path.starts_with(WEB_UI_PATH) => {
                (PathRequirement::AnyObject(Right::View), AuditRule::OnDenial)
            }
            // Answered with 404.
            _ => (PathRequirement::Public, AuditRule::OnDenial),
        };
    };
    match (service, method) {
        // Masters of other clusters request the status to find out which cluster a master belongs
        // to.
        ("Masters", "GetLeader" | "GetStatus") | ("Access", "WhoAmI") => {
            (PathRequirement::Public, AuditRule::OnDenial)
        }
        ("Masters", "Deliver") | ("Access", "Login") => {
            (PathRequirement::Secret, AuditRule::OnDenial)
        }
        ("Masters", "Join") | ("Access", "Enroll") => (PathRequirement::Secret, AuditRule::Always),
        ("Access", "Renew") => (PathRequirement::Certificate, AuditRule::OnDenial),
        ("Access", "Identify" | "RecordAudit") => {
            (PathRequirement::Certificate, AuditRule::OnDenial)
        }
        ("Access", "List" | "ReadAudit") => (
            PathRequirement::WholeCluster(Right::Administer),
            AuditRule::OnDenial,
        ),
        ("Access", "ListAccessKeys") => {
            (PathRequirement::AnyObject(Right::View), AuditRule::OnDenial)
        }
        ("Access", "CreateAccessKey" | "DeleteAccessKey") => {
            (PathRequirement::AnyObject(Right::View), AuditRule::Always)
        }
        ("Secrets", "List") => (PathRequirement::AnyObject(Right::View), AuditRule::OnDenial),
        ("Secrets", "Get") => (PathRequirement::AnyObject(Right::Run), AuditRule::OnDenial),
        ("Secrets", "Put" | "Delete") => {
            (PathRequirement::AnyObject(Right::Run), AuditRule::Always)
        }
        ("Ingress", "Get" | "ReadLog") => {
            (PathRequirement::AnyObject(Right::View), AuditRule::OnDenial)
        }
        ("Ingress", "Configure") => (
            PathRequirement::WholeCluster(Right::Operate),
            AuditRule::Always,
        ),
        ("Agent", "Connect") | ("Relay", _) | ("Ingress", "Follow") => (
            PathRequirement::Kind(PrincipalKind::Agent),
            AuditRule::OnDenial,
        ),
        ("Provisioning", method) => (
            PathRequirement::AnyObject(Right::Administer),
            if method == "SyncPools" {
                AuditRule::OnDenial
            } else {
                AuditRule::Always
            },
        ),
        ("Scheduler", "Connect") => (PathRequirement::AnyObject(Right::Run), AuditRule::OnDenial),
        ("Store", _) => (PathRequirement::AnyObject(Right::Run), AuditRule::OnDenial),
        ("Operator", "KillTask" | "RemoveFramework") => {
            (PathRequirement::AnyObject(Right::Run), AuditRule::Always)
        }
        ("Operator", "SetWeight" | "SetQuota" | "Reserve" | "Unreserve")
        | ("Limits", "SetMaxRunTime") => (
            PathRequirement::AnyObject(Right::Operate),
            AuditRule::Always,
        ),
        ("Operator", "SetAgent" | "SetMaintenance" | "RemoveAgent" | "SetPreemption")
        | ("Limits", "SetUserLimit") => (
            PathRequirement::WholeCluster(Right::Operate),
            AuditRule::Always,
        ),
        ("Operator", _) | ("Limits", "GetLimits") => {
            (PathRequirement::AnyObject(Right::View), AuditRule::OnDenial)
        }
        ("Masters" | "Access", _) => (
            PathRequirement::WholeCluster(Right::Administer),
            AuditRule::Always,
        ),
        _ => (
            PathRequirement::WholeCluster(Right::Administer),
            AuditRule::Always,
        ),
    }
}

/// The kind of an unauthenticated caller, as `allot secure status` shows it. `None` if the path
/// never rejects such callers.
fn unauthenticated_kind(requirement: PathRequirement) -> Option<&'static str> {
    match requirement {
        PathRequirement::Public | PathRequirement::Secret => None,
        PathRequirement::Kind(kind) => Some(kind.as_str()),
        PathRequirement::AnyObject(Right::Run) => Some("program"),
        PathRequirement::AnyObject(_)
        | PathRequirement::WholeCluster(_)
        | PathRequirement::Certificate => Some("client"),
    }
}

fn authorization(headers: &HeaderMap) -> Option<&str> {
    headers.get(header::AUTHORIZATION)?.to_str().ok()
}

impl Security {
    /// Authenticates the caller and checks the path's requirement.
    async fn admit(
        &self,
        requirement: PathRequirement,
        peer: Option<&Peer>,
        authorization: Option<&str>,
    ) -> Result<Caller, AccessRejection> {
        let allows_anonymous = self.published().access.allows_anonymous_admin();
        let is_plaintext = peer.is_none_or(|peer| !peer.is_encrypted);
        if is_plaintext && !allows_anonymous && requirement == PathRequirement::Secret {
            return Err(AccessRejection::Unauthenticated(
                "this cluster rejects plaintext requests; use TLS, and start new components with \
                 --join and a token from `allot token add`"
                    .to_owned(),
            ));
        }
        if matches!(
            requirement,
            PathRequirement::Public | PathRequirement::Secret
        ) {
            let caller = self.authenticate(peer, authorization).await;
            // Invalid credentials are harmless here.
            return Ok(caller.unwrap_or_else(|_| Caller::anonymous(Vec::new())));
        }
        if requirement == PathRequirement::Certificate
            && peer.and_then(super::certificate_identity).is_some()
        {
            // The handler checks the caller again, against the contents of the request.
            return Ok(Caller::anonymous(Vec::new()));
        }
        let caller = self.authenticate(peer, authorization).await;
        let caller = caller.map_err(|error| AccessRejection::Unauthenticated(error.to_string()))?;
        if caller.name().is_none()
            && let (Some(kind), Some(peer)) = (unauthenticated_kind(requirement), peer)
        {
            self.record_unauthenticated(kind, peer);
        }
        let checked = match requirement {
            PathRequirement::Public | PathRequirement::Secret => Ok(()),
            PathRequirement::Certificate => caller.may(Right::Administer, Object::Cluster),
            PathRequirement::AnyObject(right) => caller.may(right, Object::Something),
            PathRequirement::WholeCluster(right) => caller.may(right, Object::Cluster),
            PathRequirement::Kind(kind) if caller.kind() == Some(kind) => Ok(()),
            PathRequirement::Kind(_) if allows_anonymous && caller.kind().is_none() => Ok(()),
            PathRequirement::Kind(kind) => Err(Denied::because(format!(
                "only an {kind} may make this call, but the caller is {caller}; start it with \
                 --join and a token from `allot token add {kind}`"
            ))),
        };
        match checked {
            Ok(()) => Ok(caller),
            Err(error) if caller.name().is_none() => {
                Err(AccessRejection::Unauthenticated(error.to_string()))
            }
            Err(error) => Err(AccessRejection::Denied(caller, error.to_string())),
        }
    }
}

/// The reason that a request is rejected.
enum AccessRejection {
    /// The caller is not authenticated.
    Unauthenticated(String),
    /// The caller does not have the permission.
    Denied(Caller, String),
}

impl AccessRejection {
    fn into_response(self, is_grpc: bool) -> Response {
        let (code, status, reason) = match self {
            Self::Unauthenticated(reason) => {
                (Code::Unauthenticated, StatusCode::UNAUTHORIZED, reason)
            }
            Self::Denied(_, reason) => (Code::PermissionDenied, StatusCode::FORBIDDEN, reason),
        };
        if is_grpc {
            return Status::new(code, reason).into_http();
        }
        let mut response = (status, format!("{reason}\n")).into_response();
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
    if origin::is_foreign(&request, &[]) && !request.uri().path().starts_with(WEB_UI_PATH) {
        return origin::refusal();
    }
    let path = request.uri().path().to_owned();
    let published = security.published();
    let mut peer = request.extensions().get::<Peer>().cloned();
    if let Some(peer) = peer.as_mut().filter(|p| security.allows_plaintext_from(p)) {
        peer.is_encrypted |= MesosEndpoint::from_path(&path).is_some();
    }
    let is_encrypted = peer.as_ref().is_none_or(|peer| peer.is_encrypted);
    if path.starts_with(WEB_UI_PATH) && is_encrypted {
        sign_in::use_cookie(&published.access, request.headers_mut());
    }
    let credentials = CallerCredentials {
        authorization: authorization(request.headers()).map(ToOwned::to_owned),
        security,
        peer,
    };
    if !published.access.is_secured() {
        let call = AuthenticatedCall::new(Caller::anybody(), Some(credentials));
        request.extensions_mut().insert(call);
        return next.run(request).await;
    }
    let (requirement, audit_rule) = path_requirement(&path);
    let name = path.rsplit("allot.v1.").next().unwrap_or(&path).to_owned();
    let admitted = (credentials.security).admit(
        requirement,
        credentials.peer.as_ref(),
        credentials.authorization.as_deref(),
    );
    let rejection = match admitted.await {
        Ok(caller) => {
            let call = AuthenticatedCall::new(caller, Some(credentials));
            request.extensions_mut().insert(Arc::clone(&call));
            let response = next.run(request).await;
            let is_denial = audit::is_denial(&response);
            let (outcome, response) = audit::outcome(response).await;
            if audit_rule == AuditRule::Always || call.is_audited() || is_denial {
                call.record(name, call.object(), outcome);
            }
            return if is_stream(&path) {
                cutoff::until(response, Box::pin(revoked(call)))
            } else {
                response
            };
        }
        // The browser would prompt for a password and send it in plaintext.
        Err(_) if path.starts_with(WEB_UI_PATH) && !is_encrypted => return to_https(&request),
        Err(rejection) => rejection,
    };
    let (caller, reason) = match &rejection {
        AccessRejection::Unauthenticated(reason) => (Caller::anonymous(Vec::new()), reason),
        AccessRejection::Denied(caller, reason) => (caller.clone(), reason),
    };
    // A revoked certificate still identifies its owner.
    let revoked = credentials
        .peer
        .as_ref()
        .and_then(super::certificate_identity);
    let revoked = revoked.filter(|_| caller.name().is_none());
    let caller = revoked.map_or(caller, |identity| Caller::of(identity, Vec::new()));
    let is_unknown = matches!(rejection, AccessRejection::Unauthenticated(_));
    AuthenticatedCall::new(caller, Some(credentials)).record(
        name,
        String::new(),
        format!("denied: {reason}"),
    );
    if let Some(choices) =
        sign_in::sign_in_page(&published.access).filter(|_| is_unknown && path == WEB_UI_PATH)
    {
        return choices;
    }
    let mut response = rejection.into_response(cutoff::is_grpc(request.headers()));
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
        || MesosEndpoint::from_path(path) == Some(MesosEndpoint::Operator)
        || [
            "Operator/Events",
            "Store/Watch",
            "Masters/Backup",
            "Access/Identify",
        ]
        .contains(&method)
}

/// Returns when the caller of an open stream loses its credentials or a permission.
async fn revoked(call: Arc<AuthenticatedCall>) -> Status {
    let keeps_all = |caller: &Caller| {
        if caller.has_less_than(&call.caller) {
            return Err(Denied::because(lost_permission(caller).message()));
        }
        // A stream from before the cluster was secured had no permissions to compare with.
        match call.caller.is_limited() {
            true => Ok(()),
            false => caller.may(Right::View, Object::Cluster),
        }
    };
    call.until_revoked(keeps_all).await
}

fn to_https(request: &Request) -> Response {
    let reason =
        "this cluster requires TLS and authentication: use https or run `allot login TOKEN`\n";
    match origin::addressed(request) {
        Some(host) => {
            let location = [(header::LOCATION, format!("https://{host}{WEB_UI_PATH}"))];
            (StatusCode::TEMPORARY_REDIRECT, location, reason).into_response()
        }
        None => (StatusCode::BAD_REQUEST, reason).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlisted_method_requires_administrator() {
        let all = PathRequirement::WholeCluster(Right::Administer);
        assert_eq!(path_requirement("/allot.v1.Masters/Backup").0, all);
        assert_eq!(path_requirement("/allot.v1.Access/Change").0, all);
        assert_eq!(path_requirement("/allot.v1.New/Thing").0, all);
        assert_eq!(
            path_requirement("/allot.v1.Masters/GetLeader").0,
            PathRequirement::Public
        );
        assert_eq!(
            path_requirement("/allot.v1.Agent/Connect").0,
            PathRequirement::Kind(PrincipalKind::Agent)
        );
    }
}
