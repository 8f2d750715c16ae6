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
    Caller, Certified, Credentials, Denied, Grant, Identity, Kind, Object, Peer, Right, cutoff,
    sealed,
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
const KEPT: Duration = Duration::from_secs(60);
/// How long the masters may take to identify a caller.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between two attempts to reach a master.
const PAUSE: Duration = Duration::from_millis(200);
/// How often a request is retried because the leader changed, before the caller gets an error.
const HANDOVER_RETRIES: u32 = 10;
/// The maximum number of cached callers.
const KNOWN_MAX: usize = 10_000;
/// The prefix of the error while no master responds.
const NO_MASTER: &str = "no master is available to authenticate the request";

/// The masters' description of a caller.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Said {
    caller: Caller,
    /// The role of the task that the request concerns.
    role: Option<String>,
    app: Option<String>,
    owner: Option<String>,
    /// The task belongs to the caller's own framework.
    own: bool,
    /// Set for a request about an access key.
    signing_key: Option<Bytes>,
}

/// The latest identity of a caller, or the reason why there is none. `None` before the first
/// response.
type News = Option<Result<Said, IdentifyError>>;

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
    known: Arc<Mutex<BTreeMap<Vec<u8>, watch::Receiver<News>>>>,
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
    noted: Arc<Noted>,
}

/// The data collected while handling a request, for [`AuthContext::finish`].
#[derive(Debug, Default)]
struct Noted {
    /// The caller at the first check, and later updates of their identity.
    caller: OnceLock<(Caller, watch::Receiver<News>)>,
    object: OnceLock<String>,
}

/// The former name of [`AccessPermit`].
pub use self::AccessPermit as Pass;

/// A permission that was granted to a caller. A long request uses it to notice revocation.
#[derive(Debug, Clone)]
pub struct AccessPermit {
    said: Option<watch::Receiver<News>>,
    right: Right,
}

impl Guard {
    /// Creates a guard for a process with these credentials. Without credentials, every caller has
    /// all permissions.
    pub fn new(credentials: Credentials) -> Self {
        Self {
            audit: Reporter::new(credentials.clone()),
            credentials,
            known: Arc::default(),
        }
    }

    /// Creates the context of a request from its TLS peer and `Authorization` header.
    pub fn door(&self, peer: Option<&Peer>, authorization: Option<&str>) -> AuthContext {
        AuthContext {
            guard: self.clone(),
            peer: peer.cloned(),
            authorization: authorization.map(ToOwned::to_owned),
            signer: None,
            noted: Arc::default(),
        }
    }

    /// Creates the context of an HTTP request. A peer with this process's service account may name
    /// the original caller in [`ASKED_BY`].
    pub fn of_headers(&self, peer: Option<&Peer>, headers: &HeaderMap) -> AuthContext {
        let text = |name: &str| headers.get(name)?.to_str().ok();
        let mut door = self.door(peer, text("authorization"));
        let Some(peer) = door
            .peer
            .as_mut()
            .filter(|_| headers.contains_key(ASKED_BY))
        else {
            return door;
        };
        // A process that forwards for another caller never uses its own permissions.
        let shown = std::mem::replace(&mut peer.certified, Certified::Nobody);
        let own = self.credentials.material().and_then(|held| held.identity());
        if let (Some(own), Certified::Somebody(shown)) = (own, shown)
            && own.kind == Kind::Program
            && (own.kind, &own.name) == (shown.kind, &shown.name)
            && let Some((kind, name)) = text(ASKED_BY).and_then(|asked| asked.split_once('/'))
            && let Ok(kind) = kind.parse()
        {
            if let Some(address) = name.strip_prefix(UNCERTIFIED) {
                peer.address = address.parse().unwrap_or(peer.address);
            } else {
                let name = name.to_owned();
                peer.certified = Certified::Somebody(Arc::new(Identity { kind, name, ..own }));
            }
        } else {
            // No other peer may act on behalf of a caller.
            door.authorization = None;
        }
        door
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<Vec<u8>, watch::Receiver<News>>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Subscribes to the masters' description of a caller. If the request is new, also returns its
    /// cache key.
    fn ask(&self, request: allot::IdentifyRequest) -> (watch::Receiver<News>, Option<Vec<u8>>) {
        let key = digest(&request);
        let mut known = self.known();
        if let Some(said) = known.get(&key).filter(|said| said.has_changed().is_ok()) {
            return (said.clone(), None);
        }
        known.retain(|_, said| said.has_changed().is_ok());
        let (news, said) = watch::channel(None);
        if known.len() < KNOWN_MAX {
            known.insert(key.clone(), said.clone());
        }
        tokio::spawn(hear(self.credentials.clone(), request, news));
        (said, Some(key))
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
    if let Some(own) = &request.signing {
        parts.extend([&*own.key_id, &own.date, &own.region, &own.service]);
    }
    sealed::hash(&parts.join("\0"))
}

/// Waits for the masters' first response.
async fn answered(said: &mut watch::Receiver<News>) -> Result<(), Status> {
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, said.wait_for(Option::is_some));
    match answer.await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(Status::unavailable(format!("{NO_MASTER}; try again"))),
    }
}

/// Publishes the masters' updates for as long as they have a subscriber, and for a while after.
async fn hear(
    credentials: Credentials,
    request: allot::IdentifyRequest,
    news: watch::Sender<News>,
) {
    // One receiver is held by the guard's cache.
    let unwanted = async {
        let mut idle = Duration::ZERO;
        while idle < KEPT && !news.is_closed() {
            tokio::time::sleep(PAUSE).await;
            idle = if news.receiver_count() > 1 {
                Duration::ZERO
            } else {
                idle + PAUSE
            };
        }
    };
    let hearing = async {
        let mut retries = HANDOVER_RETRIES;
        loop {
            let heard = match leader_known_to(&credentials).await {
                Ok(leader) => match AccessClient::new(leader).identify(request.clone()).await {
                    Err(status) if retries > 0 && is_handover(&status) => {
                        retries -= 1;
                        tokio::time::sleep(PAUSE).await;
                        continue;
                    }
                    heard => heard,
                },
                Err(reason) => Err(Status::unavailable(reason)),
            };
            let ended = match heard {
                Ok(answer) => {
                    let mut answers = answer.into_inner();
                    loop {
                        match answers.message().await {
                            Ok(Some(view)) => drop(news.send_replace(Some(Ok(said(view))))),
                            Ok(None) => break None,
                            Err(status) => break Some(status),
                        }
                    }
                }
                Err(status) => Some(status),
            };
            let known = matches!(&*news.borrow(), Some(Ok(_)));
            match ended {
                Some(status)
                    if matches!(
                        status.code(),
                        Code::Unauthenticated | Code::PermissionDenied
                    ) =>
                {
                    let reason = IdentifyError::Denied(status.message().to_owned());
                    news.send_replace(Some(Err(reason)));
                    return;
                }
                // While no master responds, the last known identity stays valid.
                Some(status) if !known => {
                    let reason = IdentifyError::NoMaster(status.message().to_owned());
                    news.send_replace(Some(Err(reason)));
                }
                _ => {}
            }
            tokio::time::sleep(PAUSE).await;
        }
    };
    tokio::select! {
        () = unwanted => {}
        () = hearing => {}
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

fn said(view: allot::CallerView) -> Said {
    let grants: Vec<Grant> = view
        .rights
        .iter()
        .filter_map(|right| right.parse().ok())
        .collect();
    let kind: Option<Kind> = view.kind.and_then(|kind| kind.parse().ok());
    let caller = match (kind, view.name) {
        _ if view.unlimited == Some(true) => Caller::anybody(),
        (Some(kind), Some(name)) => Caller::new(kind, name, grants),
        _ => Caller::anonymous(grants),
    };
    Said {
        caller,
        role: view.role,
        app: view.app,
        owner: view.owner,
        own: view.own == Some(true),
        signing_key: view.signing_key,
    }
}

fn unknown(why: impl Into<String>) -> Status {
    Status::unauthenticated(why)
}

impl AuthContext {
    fn said<'a>(
        &'a self,
        task: Option<(&'a str, &'a str)>,
    ) -> BoxFuture<'a, Result<Option<watch::Receiver<News>>, Status>> {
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
                Some(Certified::Somebody(identity)) => {
                    request.kind = Some(identity.kind.to_string());
                    request.name = Some(identity.name.clone());
                }
                Some(Certified::Worthless(why)) => return Err(unknown(why.to_string())),
                _ if self.signer.is_some() => request.signing = self.signer.as_deref().cloned(),
                Some(Certified::Nobody) | None => {
                    request.authorization.clone_from(&self.authorization);
                    let peer = self.peer.as_ref().filter(|_| self.authorization.is_some());
                    request.address = peer.map(|peer| peer.address.ip().to_string());
                }
            }
            let (mut said, _) = self.guard.ask(request);
            answered(&mut said).await?;
            self.note(&said);
            Ok(Some(said))
        })
    }

    /// Records an authenticated caller for [`Self::finish`]. The first one counts.
    fn note(&self, said: &watch::Receiver<News>) {
        if let Some(Ok(first)) = &*said.borrow() {
            let first = || (first.caller.clone(), said.clone());
            self.noted.caller.get_or_init(first);
        }
    }

    /// Whether the caller presented a certificate, here or to the standby that forwarded the request.
    pub fn is_certified(&self) -> bool {
        let shown = self.peer.as_ref().map(|peer| &peer.certified);
        matches!(shown, Some(Certified::Somebody(_)))
    }

    /// The identity in that certificate.
    pub fn identity(&self) -> Option<&Identity> {
        match &self.peer.as_ref()?.certified {
            Certified::Somebody(identity) => Some(identity),
            Certified::Nobody | Certified::Worthless(_) => None,
        }
    }

    /// Names the object of the request for the audit log. The first call counts.
    pub fn about(&self, object: impl Into<String>) {
        let _ = self.noted.object.set(object.into());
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
        let checked = self.noted.caller.get();
        if is_change || is_denial {
            let who = checked.map(|(caller, _)| caller.to_string());
            let who = who.or_else(|| Some(self.identity()?.to_string()));
            let from = self.peer.as_ref().map(|peer| peer.address.to_string());
            let record = allot::AuditRecord {
                who: who.unwrap_or_else(|| "anonymous".to_owned()),
                from: from.unwrap_or_default(),
                call: call.to_owned(),
                object: self.noted.object.get().cloned().unwrap_or_default(),
                outcome,
                ..allot::AuditRecord::default()
            };
            self.guard.audit.report(record).await;
        }
        match checked.cloned() {
            Some((first, news)) => cutoff::until(response, Box::pin(revoked(first, news))),
            None => response,
        }
    }

    /// The value of [`ASKED_BY`] for forwarding this request to another process of this program.
    pub fn asked_by(&self) -> Option<HeaderValue> {
        let peer = self.peer.as_ref()?;
        let named = match &peer.certified {
            Certified::Somebody(identity) => format!("{}/{}", identity.kind, identity.name),
            Certified::Nobody | Certified::Worthless(_) => {
                format!("{}/{UNCERTIFIED}{}", Kind::User, peer.address)
            }
        };
        HeaderValue::try_from(named).ok()
    }

    /// Authenticates the caller.
    ///
    /// # Errors
    /// The credentials are not valid, or no master answers.
    pub async fn caller(&self) -> Result<Caller, Status> {
        let Some(said) = self.said(None).await? else {
            return Ok(Caller::anybody());
        };
        let news = said.borrow().clone();
        match news {
            Some(Ok(said)) => Ok(said.caller),
            Some(Err(why)) => Err(unknown(why.to_string())),
            None => Err(unknown(NO_MASTER)),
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
        let said = self.said(Some((framework, task))).await?;
        let pass = AccessPermit { said, right };
        pass.check()?;
        Ok(pass)
    }

    /// Checks a permission on the cluster or on an object in it.
    ///
    /// # Errors
    /// As [`Self::may`].
    pub async fn may_in(&self, right: Right, object: Object<'_>) -> Result<(), Status> {
        let caller = self.caller().await?;
        caller
            .may(right, object)
            .map_err(|why| refused(&caller, &why))
    }
}

/// Returns when the caller is no longer authenticated, or has fewer permissions than `first`.
async fn revoked(first: Caller, mut news: watch::Receiver<News>) -> Status {
    loop {
        match &*news.borrow_and_update() {
            Some(Err(why)) => return unknown(why.to_string()),
            Some(Ok(said)) if said.caller.has_less_than(&first) => return lost_permission(&first),
            Some(Ok(_)) | None => {}
        }
        if news.changed().await.is_err() {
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

fn refused(caller: &Caller, why: &Denied) -> Status {
    match caller.name() {
        Some(_) => Status::permission_denied(why.to_string()),
        None => unknown(why.to_string()),
    }
}

impl AccessPermit {
    fn check(&self) -> Result<(), Status> {
        let Some(said) = &self.said else {
            return Ok(());
        };
        let news = said.borrow().clone();
        let said = match news {
            Some(Ok(said)) => said,
            Some(Err(why)) => return Err(unknown(why.to_string())),
            None => {
                return Err(unknown(NO_MASTER));
            }
        };
        if said.own {
            return Ok(());
        }
        let task = TaskScope {
            role: said.role.as_deref(),
            app: said.app.as_deref(),
            owner: said.owner.as_deref(),
        };
        let checked = said.caller.may_access(self.right, task);
        checked.map_err(|why| refused(&said.caller, &why))
    }

    /// Returns the reason once the permission is revoked.
    pub async fn is_over(mut self) -> Status {
        loop {
            if let Err(status) = self.check() {
                return status;
            }
            let Some(said) = &mut self.said else {
                return std::future::pending().await;
            };
            if said.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}
