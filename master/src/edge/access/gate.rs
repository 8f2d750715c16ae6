//! What stands before every request: who asks, and whether such may ask that at all.
//!
//! One table says what each path needs; one that is not in it needs everything. What a right is
//! about, a role or a task, is known to whoever answers: he finds the [`Call`] beside the request and
//! asks it.

use std::sync::{Arc, OnceLock};

use allotment_security::{Caller, Denied, Kind, Object, Peer, Right, origin};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, StatusCode, header};
use tonic::{Code, Status};

use super::Security;
use super::audit::Line;

/// Where a page is mounted.
const PAGE: &str = "/ui/";

/// Somebody who asks for something, until he is answered.
#[derive(Debug)]
pub(in super::super) struct Call {
    pub(in super::super) caller: Caller,
    /// What he asks it of, for the log.
    object: OnceLock<String>,
}

impl Call {
    fn new(caller: Caller) -> Arc<Self> {
        Arc::new(Self {
            caller,
            object: OnceLock::new(),
        })
    }

    /// Whoever sent this request.
    pub(in super::super) fn of<T>(request: &tonic::Request<T>) -> Arc<Self> {
        let found = request.extensions().get::<Arc<Self>>();
        // The gate puts one beside every request.
        found.map_or_else(|| Self::new(Caller::anonymous(Vec::new())), Arc::clone)
    }

    /// Whether he may, with a note of what it is about.
    pub(in super::super) fn may(&self, right: Right, object: Object<'_>) -> Result<(), Status> {
        self.about(match object {
            Object::Cluster | Object::Something => "cluster".to_owned(),
            Object::Role(role) => format!("role {role}"),
            Object::App(app) => format!("app {app}"),
        });
        self.caller.may(right, object).map_err(denied)
    }

    /// What he asks it of; the first word counts.
    pub(in super::super) fn about(&self, object: String) {
        let _ = self.object.set(object);
    }
}

pub(in super::super) fn denied(why: Denied) -> Status {
    Status::permission_denied(why.to_string())
}

/// What a path needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Needs {
    /// Nothing: whoever looks for a cluster must find it.
    Nothing,
    /// A secret or a token in the request itself, on a way where nobody reads along.
    Secret,
    /// To be of this kind.
    Kind(Kind),
    /// This right, somewhere; whoever answers knows where.
    Somewhere(Right),
    /// This right, everywhere.
    Everywhere(Right),
    /// To be somebody, or to have been.
    Known,
}

/// What a path needs, and whether the log tells of it also when it was allowed.
fn needs(path: &str) -> (Needs, bool) {
    let Some((service, method)) = path
        .strip_prefix("/allot.v1.")
        .and_then(|p| p.split_once('/'))
    else {
        return match path {
            "/health" | "/version" | "/redirect" => (Needs::Nothing, false),
            "/metrics" => (Needs::Somewhere(Right::View), false),
            _ if path.starts_with(PAGE) => (Needs::Somewhere(Right::View), false),
            // Answered with 404.
            _ => (Needs::Nothing, false),
        };
    };
    match (service, method) {
        // Masters of other clusters ask for the status, to find out whose a master is.
        ("Masters", "GetLeader" | "GetStatus") | ("Access", "WhoAmI") => (Needs::Nothing, false),
        ("Masters", "Deliver") => (Needs::Secret, false),
        ("Masters", "Join") | ("Access", "Enroll") => (Needs::Secret, true),
        ("Access", "Renew") => (Needs::Known, false),
        ("Access", "Identify") => (Needs::Known, false),
        ("Agent", "Connect") => (Needs::Kind(Kind::Agent), false),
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

/// Who comes in the clear, in the words of `allot secure status`; nobody whom nothing shuts out.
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
    /// Who asks, if such may ask that.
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
                "this cluster takes nothing in the clear; ask over TLS: newcomers give --join and a \
                 token of `allot token add`"
                    .to_owned(),
            ));
        }
        if matches!(needs, Needs::Nothing | Needs::Secret) {
            let caller = self.caller(peer, authorization).await;
            // What is worth nothing does no harm here.
            return Ok(caller.unwrap_or_else(|_| Caller::anonymous(Vec::new())));
        }
        if needs == Needs::Known && peer.and_then(super::known).is_some() {
            // Whoever answers looks again, with what he asks for.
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
                "only an {kind} may say that, and this is {caller}; start it with --join and a token \
                 of `allot token add {kind}`"
            ))),
        };
        match checked {
            Ok(()) => Ok(caller),
            Err(why) if caller.name().is_none() => Err(Refused::Unknown(why.to_string())),
            Err(why) => Err(Refused::Denied(caller, why.to_string())),
        }
    }
}

/// Why somebody is not let in.
enum Refused {
    /// Nobody knows who he is.
    Unknown(String),
    /// He may not.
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

/// Every request comes by here.
pub(in super::super) async fn gate(
    State(security): State<Security>,
    mut request: Request,
    next: Next,
) -> Response {
    // The page knows more of its own names, and looks by itself.
    if origin::is_foreign(&request, &[]) && !request.uri().path().starts_with(PAGE) {
        return origin::refusal();
    }
    if !security.published().access.is_secured() {
        request
            .extensions_mut()
            .insert(Call::new(Caller::anybody()));
        return next.run(request).await;
    }
    let path = request.uri().path().to_owned();
    let (needs, is_told) = needs(&path);
    let peer = request.extensions().get::<Peer>().cloned();
    let peer = peer.as_ref();
    let said = authorization(request.headers()).map(ToOwned::to_owned);
    let from = peer
        .map(|peer| peer.address.to_string())
        .unwrap_or_default();
    let is_grpc = super::super::http::is_grpc(&request);
    let (who, object, outcome, response) = match security.admit(needs, peer, said.as_deref()).await
    {
        Ok(caller) => {
            let call = Call::new(caller);
            request.extensions_mut().insert(Arc::clone(&call));
            let response = next.run(request).await;
            let outcome = outcome(response.headers());
            let refused = outcome.starts_with("denied");
            if !is_told && !refused {
                return response;
            }
            let object = call.object.get().cloned().unwrap_or_default();
            (call.caller.to_string(), object, outcome, response)
        }
        // The browser would ask for a password, and send it in the clear.
        Err(_) if path.starts_with(PAGE) && peer.is_some_and(|peer| !peer.is_encrypted) => {
            return to_https(&request);
        }
        Err(refused) => {
            let (who, why) = match &refused {
                Refused::Unknown(why) => (String::new(), why),
                Refused::Denied(caller, why) => (caller.to_string(), why),
            };
            let outcome = format!("denied: {why}");
            (who, String::new(), outcome, refused.into_response(is_grpc))
        }
    };
    security.audit.write(&Line {
        who: if who.is_empty() { "anonymous" } else { &who },
        from: &from,
        call: path.rsplit("allot.v1.").next().unwrap_or(&path),
        object: &object,
        outcome: &outcome,
    });
    response
}

fn to_https(request: &Request) -> Response {
    let why = "this cluster asks who comes, and not in the clear: use https, or `allot login`\n";
    match origin::addressed(request) {
        Some(here) => {
            let there = [(header::LOCATION, format!("https://{here}{PAGE}"))];
            (StatusCode::TEMPORARY_REDIRECT, there, why).into_response()
        }
        None => (StatusCode::BAD_REQUEST, why).into_response(),
    }
}

/// How a call ended, as far as its head says it.
fn outcome(headers: &HeaderMap) -> String {
    let Some(status) = Status::from_header_map(headers) else {
        return "ok".to_owned();
    };
    match status.code() {
        Code::Ok => "ok".to_owned(),
        Code::PermissionDenied | Code::Unauthenticated => format!("denied: {}", status.message()),
        _ => format!("failed: {}", status.message()),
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
