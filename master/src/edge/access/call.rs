//! One request and its caller, who is authenticated again for as long as a stream is open.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use allotment_proto::allot::AuditRecord;
use allotment_security::{Caller, Denied, Object, Peer, Right};
use tonic::Status;

use super::Security;
use super::gate::denied;

/// How often a token that can expire is checked while a stream depends on it.
const EXPIRY_CHECK: Duration = Duration::from_secs(5);

/// Returns when it is time to check this `Authorization` for expiry; never, unless it is a JWT.
pub(super) async fn expiry_check(authorization: Option<&str>) {
    if authorization.is_some_and(|value| value.contains('.')) {
        tokio::time::sleep(EXPIRY_CHECK).await;
    } else {
        std::future::pending::<()>().await;
    }
}

/// How a caller authenticated.
pub(super) struct CallerCredentials {
    pub(super) security: Security,
    pub(super) peer: Option<Peer>,
    pub(super) authorization: Option<String>,
}

impl std::fmt::Debug for CallerCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Proof({:?})", self.peer)
    }
}

/// A request that the gate admitted.
#[derive(Debug)]
pub(in super::super) struct AuthenticatedCall {
    /// The caller when the request arrived.
    pub(in super::super) caller: Caller,
    /// The caller after a later change, while [`Self::until_revoked`] runs.
    latest: Mutex<Option<Arc<Caller>>>,
    credentials: Option<CallerCredentials>,
    object: OnceLock<String>,
    is_audited: AtomicBool,
}

impl AuthenticatedCall {
    pub(super) fn new(caller: Caller, credentials: Option<CallerCredentials>) -> Arc<Self> {
        Arc::new(Self {
            caller,
            latest: Mutex::default(),
            credentials,
            object: OnceLock::new(),
            is_audited: AtomicBool::new(false),
        })
    }

    /// The call that the gate attached to this request.
    pub(in super::super) fn from_request<T>(request: &tonic::Request<T>) -> Arc<Self> {
        let found = request.extensions().get::<Arc<Self>>();
        found.map_or_else(
            || Self::new(Caller::anonymous(Vec::new()), None),
            Arc::clone,
        )
    }

    /// Checks a permission, and notes its object for the audit log.
    pub(in super::super) fn may(&self, right: Right, object: Object<'_>) -> Result<(), Status> {
        self.set_audit_object(match object {
            Object::Cluster | Object::Something => "cluster".to_owned(),
            Object::Role(role) => format!("role {role}"),
            Object::App(app) => format!("app {app}"),
        });
        self.caller.may(right, object).map_err(denied)
    }

    /// Names the object for the audit log. The first call counts.
    pub(in super::super) fn set_audit_object(&self, object: String) {
        let _ = self.object.set(object);
    }

    pub(super) fn object(&self) -> String {
        self.object.get().cloned().unwrap_or_default()
    }

    /// Marks the request to be written to the audit log even if it succeeds.
    pub(in super::super) fn audit(&self) {
        self.is_audited.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_audited(&self) -> bool {
        self.is_audited.load(Ordering::Relaxed)
    }

    /// Writes an audit record, for example of one message on this call's stream.
    pub(super) fn record(&self, call: String, object: String, outcome: String) {
        let Some(credentials) = &self.credentials else {
            return;
        };
        let from = credentials
            .peer
            .as_ref()
            .map(|peer| peer.address.to_string());
        credentials.security.audit.write(AuditRecord {
            who: self.caller.to_string(),
            from: from.unwrap_or_default(),
            call,
            object,
            outcome,
            ..AuditRecord::default()
        });
    }

    /// Calls `read` with the caller's current permissions.
    pub(in super::super) fn with_current<T>(&self, read: impl FnOnce(&Caller) -> T) -> T {
        let latest = self
            .latest
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        read(latest.as_deref().unwrap_or(&self.caller))
    }

    /// Returns when the caller's credentials are revoked or expired, or `allows` no longer holds.
    pub(in super::super) async fn until_revoked(
        &self,
        allows: impl Fn(&Caller) -> Result<(), Denied>,
    ) -> Status {
        let Some(credentials) = &self.credentials else {
            return std::future::pending().await;
        };
        let (peer, authorization) = (
            credentials.peer.as_ref(),
            credentials.authorization.as_deref(),
        );
        let mut table = credentials.security.table.clone();
        loop {
            if table.borrow_and_update().access.is_secured() {
                let caller = match credentials.security.authenticate(peer, authorization).await {
                    Ok(caller) => caller,
                    Err(error) => return Status::unauthenticated(error.to_string()),
                };
                if let Err(error) = allows(&caller) {
                    return denied(error);
                }
                *self.latest.lock().unwrap_or_else(PoisonError::into_inner) =
                    (caller != self.caller).then(|| Arc::new(caller));
            }
            tokio::select! {
                changed = table.changed() => if changed.is_err() {
                    // The master is stopping, and ends the stream itself.
                    return std::future::pending().await;
                },
                () = expiry_check(authorization) => {}
            }
        }
    }
}
