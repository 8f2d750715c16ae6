//! Authenticates and authorizes the callers of a serving component, by asking the masters.
//!
//! A certificate is verified here. Only the masters know its owner's permissions, and the user that
//! a password belongs to. They are asked once, and send an update on every change, while the caller
//! is being served and for a minute after. So no agent holds a password table, and revoking a
//! permission ends the requests that depend on it.

mod signed;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use allotment_proto::allot;
use allotment_proto::allot::access_client::AccessClient;
use allotment_security::teams::TaskScope;
use allotment_security::{
    Caller, Credentials, Denied, Grant, Identity, Object, Peer, PeerCertificate, PrincipalKind,
    Right, cutoff, sealed,
};
use axum::response::Response;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue};
use tokio::sync::watch;
use tonic::{Code, Status};

use crate::audit::{self, Reporter};
use crate::enroll::leader_known_to;
pub use signed::SignedRequest;

/// How long an unused identity stays cached.
const CACHE_IDLE_TTL: Duration = Duration::from_secs(60);
/// How long the masters may take to identify a caller.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between two attempts to reach a master.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How often a request is retried because the leader changed, before the caller gets an error.
const HANDOVER_RETRIES: u32 = 10;
/// The maximum number of cached callers.
const CACHED_CALLERS_MAX: usize = 10_000;
/// The prefix of the error while no master responds.
const NO_MASTER: &str = "no master is available to authenticate the request";

/// The masters' description of a caller.
#[derive(Debug, Clone, PartialEq, Eq)]
struct IdentifiedCaller {
    caller: Caller,
    /// The role of the task that the request concerns.
    role: Option<String>,
    app: Option<String>,
    owner: Option<String>,
    /// The task belongs to the caller's own framework.
    is_own_task: bool,
    /// Set for a request about an access key.
    signing_key: Option<Bytes>,
}

/// The latest identity of a caller, or the reason why there is none. `None` before the first
/// response.
type IdentityUpdate = Option<Result<IdentifiedCaller, IdentifyError>>;

/// Why the masters did not identify a caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum IdentifyError {
    #[error("{0}")]
    Denied(String),
    #[error("{NO_MASTER}: {0}")]
    NoMaster(String),
}

/// Identifies callers through the masters. Clones share the cache.
#[derive(Debug, Clone)]
pub struct Guard {
    credentials: Credentials,
    /// The cached callers, by the digest of the request that identified them.
    callers: Arc<Mutex<BTreeMap<Vec<u8>, watch::Receiver<IdentityUpdate>>>>,
    audit: Reporter,
}

/// The header in which a standby names the original caller, such as `user/alice`, because it cannot
/// present that caller's certificate.
pub const ASKED_BY: &str = "allot-asked-by";
/// In that header, this precedes the address of a caller without a certificate, who is identified
/// only by `Authorization`.
///
/// No name begins with it, so a version that does not know the marker rejects the caller.
const UNCERTIFIED: char = '@';

/// The former name of [`AuthContext`].
pub use self::AuthContext as Door;

/// The credentials of one request. Use it to authenticate the caller and check permissions.
///
/// A [`Guard`] creates it, and HTTP handlers get it as a request extension.
#[derive(Debug, Clone)]
pub struct AuthContext {
    guard: Guard,
    peer: Option<Peer>,
    authorization: Option<String>,
    /// The access key whose signature was verified.
    signer: Option<Arc<allot::SigningScope>>,
    audit_info: Arc<RequestAuditInfo>,
}

/// The data collected while handling a request, for [`AuthContext::finish`].
#[derive(Debug, Default)]
struct RequestAuditInfo {
    /// The caller at the first check, and later updates of their identity.
    caller: OnceLock<(Caller, watch::Receiver<IdentityUpdate>)>,
    object: OnceLock<String>,
}

/// The former name of [`AccessPermit`].
pub use self::AccessPermit as Pass;

/// A permission that was granted to a caller. A long request uses it to notice revocation.
#[derive(Debug, Clone)]
pub struct AccessPermit {
    updates: Option<watch::Receiver<IdentityUpdate>>,
    right: Right,
}

impl Guard {
    /// Creates a guard for a process with these credentials. Without credentials, every caller has
    /// all permissions.
    pub fn new(credentials: Credentials) -> Self {
        Self {
            audit: Reporter::new(credentials.clone()),
            credentials,
            callers: Arc::default(),
        }
    }

    /// Creates the context of a request from its TLS peer and `Authorization` header.
    ///
    /// "Door" is the released name for an `AuthContext`.
    pub fn door(&self, peer: Option<&Peer>, authorization: Option<&str>) -> AuthContext {
        AuthContext {
            guard: self.clone(),
            peer: peer.cloned(),
            authorization: authorization.map(ToOwned::to_owned),
            signer: None,
            audit_info: Arc::default(),
        }
    }

    /// Creates the context of an HTTP request. A peer with this process's service account may name
    /// the original caller in [`ASKED_BY`].
    pub fn of_headers(&self, peer: Option<&Peer>, headers: &HeaderMap) -> AuthContext {
        let text = |name: &str| headers.get(name)?.to_str().ok();
        let mut auth = self.door(peer, text("authorization"));
        let Some(peer) = auth
            .peer
            .as_mut()
            .filter(|_| headers.contains_key(ASKED_BY))
        else {
            return auth;
        };
        // A process that forwards for another caller never uses its own permissions.
        let certified = std::mem::replace(&mut peer.certified, PeerCertificate::Nobody);
        let local_identity = self
            .credentials
            .material()
            .and_then(|material| material.identity());
        if let (Some(local_identity), PeerCertificate::Somebody(certified)) =
            (local_identity, certified)
            && local_identity.kind == PrincipalKind::Program
            && (local_identity.kind, &local_identity.name) == (certified.kind, &certified.name)
            && let Some((kind, name)) = text(ASKED_BY).and_then(|asked_by| asked_by.split_once('/'))
            && let Ok(kind) = kind.parse()
        {
            if let Some(address) = name.strip_prefix(UNCERTIFIED) {
                peer.address = address.parse().unwrap_or(peer.address);
            } else {
                let name = name.to_owned();
                peer.certified = PeerCertificate::Somebody(Arc::new(Identity {
                    kind,
                    name,
                    ..local_identity
                }));
            }
        } else {
            // No other peer may act on behalf of a caller.
            auth.authorization = None;
        }
        auth
    }

    fn cache(&self) -> MutexGuard<'_, BTreeMap<Vec<u8>, watch::Receiver<IdentityUpdate>>> {
        self.callers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Subscribes to the masters' description of a caller. If the request is new, also returns its
    /// cache key.
    fn identify(
        &self,
        request: allot::IdentifyRequest,
    ) -> (watch::Receiver<IdentityUpdate>, Option<Vec<u8>>) {
        let key = digest(&request);
        let mut callers = self.cache();
        if let Some(identified) = callers
            .get(&key)
            .filter(|identified| identified.has_changed().is_ok())
        {
            return (identified.clone(), None);
        }
        callers.retain(|_, identified| identified.has_changed().is_ok());
        let (update, identified) = watch::channel(None);
        if callers.len() < CACHED_CALLERS_MAX {
            callers.insert(key.clone(), identified.clone());
        }
        tokio::spawn(stream_identity(self.credentials.clone(), request, update));
        (identified, Some(key))
    }
}

/// The cache key of a request, which does not retain its password.
fn digest(request: &allot::IdentifyRequest) -> Vec<u8> {
    let parts = [
        &request.kind,
        &request.name,
        &request.authorization,
        &request.framework_id,
        &request.task_id,
        &request.address,
    ];
    let mut parts = parts
        .map(|part| part.as_deref().unwrap_or_default())
        .to_vec();
    if let Some(signing) = &request.signing {
        parts.extend([
            &*signing.key_id,
            &signing.date,
            &signing.region,
            &signing.service,
        ]);
    }
    sealed::hash(&parts.join("\0"))
}

/// Waits for the masters' first response.
async fn first_response(identified: &mut watch::Receiver<IdentityUpdate>) -> Result<(), Status> {
    let answer = tokio::time::timeout(IDENTIFY_TIMEOUT, identified.wait_for(Option::is_some));
    match answer.await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(Status::unavailable(format!("{NO_MASTER}; try again"))),
    }
}

/// Publishes the masters' updates for as long as they have a subscriber, and for a while after.
async fn stream_identity(
    credentials: Credentials,
    request: allot::IdentifyRequest,
    update: watch::Sender<IdentityUpdate>,
) {
    // One receiver is held by the guard's cache.
    let idle_timeout = async {
        let mut idle = Duration::ZERO;
        while idle < CACHE_IDLE_TTL && !update.is_closed() {
            tokio::time::sleep(RETRY_DELAY).await;
            idle = if update.receiver_count() > 1 {
                Duration::ZERO
            } else {
                idle + RETRY_DELAY
            };
        }
    };
    let streaming = async {
        let mut retries = HANDOVER_RETRIES;
        loop {
            let response = match leader_known_to(&credentials).await {
                Ok(leader) => match AccessClient::new(leader).identify(request.clone()).await {
                    Err(status) if retries > 0 && is_handover(&status) => {
                        retries -= 1;
                        tokio::time::sleep(RETRY_DELAY).await;
                        continue;
                    }
                    response => response,
                },
                Err(reason) => Err(Status::unavailable(reason)),
            };
            let ended = match response {
                Ok(answer) => {
                    let mut answers = answer.into_inner();
                    loop {
                        match answers.message().await {
                            Ok(Some(view)) => {
                                drop(update.send_replace(Some(Ok(caller_from_view(view)))))
                            }
                            Ok(None) => break None,
                            Err(status) => break Some(status),
                        }
                    }
                }
                Err(status) => Some(status),
            };
            let was_identified = matches!(&*update.borrow(), Some(Ok(_)));
            match ended {
                Some(status)
                    if matches!(
                        status.code(),
                        Code::Unauthenticated | Code::PermissionDenied
                    ) =>
                {
                    let reason = IdentifyError::Denied(status.message().to_owned());
                    update.send_replace(Some(Err(reason)));
                    return;
                }
                // While no master responds, the last known identity stays valid.
                Some(status) if !was_identified => {
                    let reason = IdentifyError::NoMaster(status.message().to_owned());
                    update.send_replace(Some(Err(reason)));
                }
                _ => {}
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    tokio::select! {
        () = idle_timeout => {}
        () = streaming => {}
    }
}

/// Whether a master that has just been the leader rejected a call or closed its connection.
fn is_handover(status: &Status) -> bool {
    use Code::{Cancelled, FailedPrecondition, Unavailable, Unknown};
    matches!(
        status.code(),
        FailedPrecondition | Unavailable | Cancelled | Unknown
    )
}

fn caller_from_view(view: allot::CallerView) -> IdentifiedCaller {
    let grants: Vec<Grant> = view
        .rights
        .iter()
        .filter_map(|right| right.parse().ok())
        .collect();
    let kind: Option<PrincipalKind> = view.kind.and_then(|kind| kind.parse().ok());
    let caller = match (kind, view.name) {
        _ if view.unlimited == Some(true) => Caller::anybody(),
        (Some(kind), Some(name)) => Caller::new(kind, name, grants),
        _ => Caller::anonymous(grants),
    };
    IdentifiedCaller {
        caller,
        role: view.role,
        app: view.app,
        owner: view.owner,
        is_own_task: view.own == Some(true),
        signing_key: view.signing_key,
    }
}

fn unauthenticated(reason: impl Into<String>) -> Status {
    Status::unauthenticated(reason)
}

impl AuthContext {
    /// Identifies the caller through the masters, and subscribes to changes. `task` is the
    /// framework id and task id that the request concerns. Returns `None` if this process has no
    /// credentials.
    fn identity_updates<'a>(
        &'a self,
        task: Option<(&'a str, &'a str)>,
    ) -> BoxFuture<'a, Result<Option<watch::Receiver<IdentityUpdate>>, Status>> {
        Box::pin(async move {
            if !self.guard.credentials.are_there() {
                return Ok(None);
            }
            let mut request = allot::IdentifyRequest {
                framework_id: task.map(|(framework, _)| framework.to_owned()),
                task_id: task.map(|(_, task)| task.to_owned()),
                ..allot::IdentifyRequest::default()
            };
            match self.peer.as_ref().map(|peer| &peer.certified) {
                Some(PeerCertificate::Somebody(identity)) => {
                    request.kind = Some(identity.kind.to_string());
                    request.name = Some(identity.name.clone());
                }
                Some(PeerCertificate::Worthless(reason)) => {
                    return Err(unauthenticated(reason.to_string()));
                }
                _ if self.signer.is_some() => request.signing = self.signer.as_deref().cloned(),
                Some(PeerCertificate::Nobody) | None => {
                    request.authorization.clone_from(&self.authorization);
                    let peer = self.peer.as_ref().filter(|_| self.authorization.is_some());
                    request.address = peer.map(|peer| peer.address.ip().to_string());
                }
            }
            let (mut identified, _) = self.guard.identify(request);
            first_response(&mut identified).await?;
            self.record_caller(&identified);
            Ok(Some(identified))
        })
    }

    /// Records an authenticated caller for [`Self::finish`]. The first one counts.
    fn record_caller(&self, identified: &watch::Receiver<IdentityUpdate>) {
        if let Some(Ok(first)) = &*identified.borrow() {
            let first = || (first.caller.clone(), identified.clone());
            self.audit_info.caller.get_or_init(first);
        }
    }

    /// Whether the caller presented a certificate, here or to the standby that forwarded the request.
    pub fn is_certified(&self) -> bool {
        let certified = self.peer.as_ref().map(|peer| &peer.certified);
        matches!(certified, Some(PeerCertificate::Somebody(_)))
    }

    /// The identity in that certificate.
    pub fn identity(&self) -> Option<&Identity> {
        match &self.peer.as_ref()?.certified {
            PeerCertificate::Somebody(identity) => Some(identity),
            PeerCertificate::Nobody | PeerCertificate::Worthless(_) => None,
        }
    }

    /// Names the object of the request for the audit log. The first call counts.
    pub fn about(&self, object: impl Into<String>) {
        let _ = self.audit_info.object.set(object.into());
    }

    /// Completes a request that this process handled itself.
    ///
    /// Writes an audit record if the request was a change or was denied. If the response is a
    /// stream, it ends when the caller is removed or loses a permission.
    pub async fn finish(&self, call: &str, is_change: bool, response: Response) -> Response {
        if !self.guard.credentials.are_there() {
            return response;
        }
        let is_denial = audit::is_denial(&response);
        let (outcome, response) = audit::outcome(response).await;
        let checked = self.audit_info.caller.get();
        if is_change || is_denial {
            let principal = checked.map(|(caller, _)| caller.to_string());
            let principal = principal.or_else(|| Some(self.identity()?.to_string()));
            let from = self.peer.as_ref().map(|peer| peer.address.to_string());
            let record = allot::AuditRecord {
                who: principal.unwrap_or_else(|| "anonymous".to_owned()),
                from: from.unwrap_or_default(),
                call: call.to_owned(),
                object: self.audit_info.object.get().cloned().unwrap_or_default(),
                outcome,
                ..allot::AuditRecord::default()
            };
            self.guard.audit.report(record).await;
        }
        match checked.cloned() {
            Some((initial_caller, update)) => {
                cutoff::until(response, Box::pin(revoked(initial_caller, update)))
            }
            None => response,
        }
    }

    /// The value of [`ASKED_BY`] for forwarding this request to another process of this program.
    pub fn asked_by(&self) -> Option<HeaderValue> {
        let peer = self.peer.as_ref()?;
        let named = match &peer.certified {
            PeerCertificate::Somebody(identity) => format!("{}/{}", identity.kind, identity.name),
            PeerCertificate::Nobody | PeerCertificate::Worthless(_) => {
                format!("{}/{UNCERTIFIED}{}", PrincipalKind::User, peer.address)
            }
        };
        HeaderValue::try_from(named).ok()
    }

    /// Authenticates the caller.
    ///
    /// # Errors
    /// The credentials are not valid, or no master answers.
    pub async fn caller(&self) -> Result<Caller, Status> {
        let Some(identified) = self.identity_updates(None).await? else {
            return Ok(Caller::anybody());
        };
        let update = identified.borrow().clone();
        match update {
            Some(Ok(identified)) => Ok(identified.caller),
            Some(Err(reason)) => Err(unauthenticated(reason.to_string())),
            None => Err(unauthenticated(NO_MASTER)),
        }
    }

    /// Checks a permission on a task. The task's framework has all permissions.
    ///
    /// # Errors
    /// The permission is missing, or no master answers.
    pub async fn may(
        &self,
        right: Right,
        framework: &str,
        task: &str,
    ) -> Result<AccessPermit, Status> {
        self.about(format!("task {task}"));
        let identified = self.identity_updates(Some((framework, task))).await?;
        let permit = AccessPermit {
            updates: identified,
            right,
        };
        permit.check()?;
        Ok(permit)
    }

    /// Checks a permission on the cluster or on an object in it.
    ///
    /// # Errors
    /// As [`Self::may`].
    pub async fn may_in(&self, right: Right, object: Object<'_>) -> Result<(), Status> {
        let caller = self.caller().await?;
        caller
            .may(right, object)
            .map_err(|reason| denial_status(&caller, &reason))
    }
}

/// Returns when the caller is no longer authenticated, or has fewer permissions than
/// `initial_caller`.
async fn revoked(initial_caller: Caller, mut update: watch::Receiver<IdentityUpdate>) -> Status {
    loop {
        match &*update.borrow_and_update() {
            Some(Err(reason)) => return unauthenticated(reason.to_string()),
            Some(Ok(identified)) if identified.caller.has_less_than(&initial_caller) => {
                return lost_permission(&initial_caller);
            }
            Some(Ok(_)) | None => {}
        }
        if update.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// The status that ends a stream when its caller loses a permission.
pub fn lost_permission(caller: &Caller) -> Status {
    Status::permission_denied(format!(
        "a permission of {caller} was revoked; run the command again, or see `allot whoami`"
    ))
}

fn denial_status(caller: &Caller, reason: &Denied) -> Status {
    match caller.name() {
        Some(_) => Status::permission_denied(reason.to_string()),
        None => unauthenticated(reason.to_string()),
    }
}

impl AccessPermit {
    fn check(&self) -> Result<(), Status> {
        let Some(identified) = &self.updates else {
            return Ok(());
        };
        let update = identified.borrow().clone();
        let identified = match update {
            Some(Ok(identified)) => identified,
            Some(Err(reason)) => return Err(unauthenticated(reason.to_string())),
            None => {
                return Err(unauthenticated(NO_MASTER));
            }
        };
        if identified.is_own_task {
            return Ok(());
        }
        let task = TaskScope {
            role: identified.role.as_deref(),
            app: identified.app.as_deref(),
            owner: identified.owner.as_deref(),
        };
        let checked = identified.caller.may_access(self.right, task);
        checked.map_err(|reason| denial_status(&identified.caller, &reason))
    }

    /// Waits until the permission is revoked, and returns the reason.
    pub async fn is_over(mut self) -> Status {
        loop {
            if let Err(status) = self.check() {
                return status;
            }
            let Some(identified) = &mut self.updates else {
                return std::future::pending().await;
            };
            if identified.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}
