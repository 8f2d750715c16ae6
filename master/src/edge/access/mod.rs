//! Authentication, authorization, certificates and audit logging, on top of the table in
//! [`crate::access`].
//!
//! - This file: shared state and caller authentication. `passwords`: password verification.
//!   [`gate`](self::gate): the middleware in front of every request. `service`: the API for
//!   operators and enrolling clients. `cert_renewal`: this master's own certificate. `streams`:
//!   permission checks on open streams. `update`: writes to the registry. `audit`: the audit log.
//!   `vouchers`: the web UI's requests to other processes on a visitor's behalf.
//! - `call`: one request and its caller. `secrets`: the Secrets service. `references`: secrets in
//!   tasks.
//! - `providers`: OpenID discovery and keys. `login`: the OAuth flows. `sign_in`: their web pages.
//! - `provisioning`: the calls of the controller of agent pools. `access_keys`: keys for AWS
//!   clients. `rotation`: records of issued certificates, and the retirement of a CA.
//!
//! The *access table* is the one value in the store that holds the CAs, principals, permissions and
//! tokens. To *seal* a value is to encrypt it with the masters' shared secret.
//! Three released names differ from the usual terms: `Authority` is a CA, `Right` is a permission,
//! and `ClearView` describes a caller that has not authenticated.

mod access_keys;
pub(super) mod audit;
mod call;
pub(super) mod cert_renewal;
pub(super) mod gate;
mod login;
mod passwords;
mod providers;
mod provisioning;
mod references;
mod rotation;
pub(crate) mod secret_check;
mod secrets;
mod service;
pub(super) mod sign_in;
pub(super) mod streams;
mod update;
mod vouchers;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use allotment_proto::allot;
use allotment_security::{Caller, Credentials, Denied, Identity, Peer, PeerCertificate};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ipnet::IpNet;
use tokio::sync::watch;

use super::clock::now;
use crate::access::AccessControl;
use crate::access::jwt::{self, OidcTokenPurpose};
use passwords::{PasswordAttempt, PasswordVerdict, PasswordVerifier};
pub(super) use secrets::sealed_name as sealed_secret_name;
pub(super) use service::AccessService;

/// The maximum number of unauthenticated callers that are recorded.
const UNAUTHENTICATED_CALLERS_MAX: usize = 1000;
/// How long an unauthenticated caller stays recorded, in seconds.
const UNAUTHENTICATED_RETENTION_SECS: f64 = 24.0 * 3600.0;

/// The access table as of the last commit that this master applied.
#[derive(Debug, Default)]
pub(super) struct PublishedAccessTable {
    pub(super) access: AccessControl,
    /// The version of the table's key in the store.
    pub(super) version: u64,
    /// The fingerprints of the trusted CAs, sent to every client that looks up the leader.
    pub(super) fingerprints: Vec<String>,
}

/// The state shared by all code that authenticates callers.
#[derive(Debug, Clone)]
pub(super) struct Security {
    pub(super) table: watch::Receiver<Arc<PublishedAccessTable>>,
    pub(super) certificates: Credentials,
    pub(super) audit: audit::MasterAuditLog,
    pub(super) vouchers: Arc<vouchers::Vouchers>,
    passwords: Arc<PasswordVerifier>,
    providers: Arc<providers::ProviderKeyCache>,
    unauthenticated: Arc<Mutex<BTreeMap<(String, String), allot::ClearView>>>,
    /// Networks whose connections to the Mesos APIs count as encrypted.
    plaintext_from: Arc<[IpNet]>,
}

impl Security {
    pub(super) fn new(
        table: watch::Receiver<Arc<PublishedAccessTable>>,
        certificates: Credentials,
        audit: audit::MasterAuditLog,
    ) -> Self {
        Self {
            table,
            certificates,
            audit,
            vouchers: Arc::new(vouchers::Vouchers::new()),
            passwords: Arc::new(PasswordVerifier::new()),
            providers: Arc::default(),
            unauthenticated: Arc::default(),
            plaintext_from: Arc::default(),
        }
    }

    pub(super) fn with_plaintext_from(mut self, networks: &[IpNet]) -> Self {
        self.plaintext_from = networks.into();
        self
    }

    fn allows_plaintext_from(&self, peer: &Peer) -> bool {
        let address = peer.address.ip().to_canonical();
        self.plaintext_from
            .iter()
            .any(|network| network.contains(&address))
    }

    pub(super) fn published(&self) -> Arc<PublishedAccessTable> {
        Arc::clone(&self.table.borrow())
    }

    /// Authenticates a caller by client certificate, or else by the `authorization` header.
    ///
    /// # Errors
    /// The credentials are invalid.
    pub(super) async fn authenticate(
        &self,
        peer: Option<&Peer>,
        authorization: Option<&str>,
    ) -> Result<Caller, Denied> {
        let published = self.published();
        let access = &published.access;
        match peer.map(|peer| &peer.certified) {
            Some(PeerCertificate::Somebody(identity)) => return access.by_certificate(identity),
            Some(PeerCertificate::Worthless(reason)) => {
                return Err(Denied::because(reason.to_string()));
            }
            Some(PeerCertificate::Nobody) | None => {}
        }
        let Some(header_value) = authorization else {
            return Ok(access.anonymous());
        };
        let is_remote_plaintext =
            peer.is_some_and(|p| !p.is_encrypted && !p.address.ip().is_loopback());
        if is_remote_plaintext && !access.allows_anonymous_admin() {
            return Err(Denied::because(
                "a password was sent in plaintext, and others may have read it: change it, and \
                 use https",
            ));
        }
        let from = peer.map(|peer| peer.address.ip().to_string());
        self.authenticate_header(access, header_value, &from.unwrap_or_default())
            .await
    }

    /// Authenticates a caller by an `Authorization` header that was sent from the address `from`.
    ///
    /// # Errors
    /// The credentials are invalid.
    pub(super) async fn authenticate_header(
        &self,
        access: &AccessControl,
        header_value: &str,
        from: &str,
    ) -> Result<Caller, Denied> {
        let wrong = || {
            Denied::because(
                "incorrect name or password; an administrator can reset the password with `allot \
                 user password`",
            )
        };
        let (scheme, value) = header_value.trim().split_once(' ').ok_or_else(wrong)?;
        let value = value.trim();
        if scheme.eq_ignore_ascii_case("bearer") {
            if !value.contains('.') {
                let caller = access.by_token(None, value);
                return caller.or_else(|| access.by_cookie(value)).ok_or_else(wrong);
            }
            let invalid = |reason: jwt::OidcTokenError| Denied::because(reason.to_string());
            let issuer = jwt::issuer_of(value, access.issuers()).map_err(invalid)?;
            let claims = self
                .providers
                .validate(value, issuer, OidcTokenPurpose::Bearer)
                .await;
            return access.by_claims(issuer, &claims.map_err(invalid)?);
        }
        if !scheme.eq_ignore_ascii_case("basic") {
            return Err(Denied::because(
                "unsupported `Authorization` scheme; use Basic or Bearer",
            ));
        }
        let decoded = STANDARD.decode(value).map_err(|_| wrong())?;
        let decoded = String::from_utf8(decoded).map_err(|_| wrong())?;
        let (name, password) = decoded.split_once(':').ok_or_else(wrong)?;
        if let Some(caller) = access.by_token(Some(name), password) {
            return Ok(caller);
        }
        let hash = access.password_of(name).map(ToOwned::to_owned);
        let claim = PasswordAttempt {
            name,
            password,
            from,
        };
        match self.passwords.verify(claim, hash).await {
            PasswordVerdict::Correct => access.by_name(name).ok_or_else(wrong),
            PasswordVerdict::Incorrect => Err(wrong()),
            PasswordVerdict::RateLimited => Err(Denied::because(
                "too many failed password attempts; wait a minute and try again",
            )),
        }
    }

    /// Records a caller that would be rejected once authentication is required.
    fn record_unauthenticated(&self, kind: &str, peer: &Peer) {
        let address = peer.address.ip().to_string();
        let last = now().as_secs_f64();
        let mut callers = self
            .unauthenticated
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        callers.retain(|_, seen| last - seen.last < UNAUTHENTICATED_RETENTION_SECS);
        if callers.len() < UNAUTHENTICATED_CALLERS_MAX {
            let seen = allot::ClearView {
                kind: kind.to_owned(),
                name: String::new(),
                address: address.clone(),
                last,
            };
            callers.insert((kind.to_owned(), address), seen);
        }
    }

    pub(super) fn unauthenticated_callers(&self) -> Vec<allot::ClearView> {
        let callers = self
            .unauthenticated
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        callers.values().cloned().collect()
    }
}

/// The identity in a peer's certificate. An expired certificate counts too, so that its holder can
/// renew it.
pub(super) fn certificate_identity(peer: &Peer) -> Option<&Identity> {
    match &peer.certified {
        PeerCertificate::Somebody(identity) => Some(identity),
        PeerCertificate::Worthless(reason) => match &**reason {
            allotment_security::verify::InvalidCertificate::Expired { identity, .. } => {
                Some(identity)
            }
            _ => None,
        },
        PeerCertificate::Nobody => None,
    }
}

/// Converts an error to the gRPC status `FAILED_PRECONDITION`.
fn failed_precondition(error: impl std::error::Error) -> tonic::Status {
    tonic::Status::failed_precondition(error.to_string())
}
