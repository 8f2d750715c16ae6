//! Authenticates requests that are signed with an access key.
//!
//! The masters provide the key's owner and the day's signing key, and the guard caches both like any
//! other caller. The signature is verified here.

use std::sync::Arc;

use allotment_proto::allot::{IdentifyRequest, SigningScope};
use allotment_security::PeerCertificate;
use allotment_security::sigv4::{self, EXPIRED, Signature, UNKNOWN_KEY};
use allotment_types::Timestamp;
use bytes::Bytes;
use http::request::Parts;
use http::{Method, Uri};
use tokio::sync::watch;
use tonic::Status;

use super::{AuthContext, IdentifyError, IdentityUpdate, NO_MASTER, first_response};

/// A request whose access key exists and whose signature is yet to be verified.
pub struct SignedRequest<'a> {
    auth: &'a AuthContext,
    method: &'a Method,
    signature: Signature<'a>,
    scope: SigningScope,
    updates: watch::Receiver<IdentityUpdate>,
    /// The cache entry that this request created. It stays only if the signature is valid:
    /// otherwise a key's id alone could fill the cache with invented regions.
    unverified_cache_key: Option<Vec<u8>>,
}

impl AuthContext {
    /// Whether the request has to be authenticated by its signature: it has one and no
    /// certificate, and the cluster is secured.
    pub fn is_signed(&self, head: &Parts) -> bool {
        let certified = self.peer.as_ref().map(|peer| &peer.certified);
        // `Guard::of_headers` ignores the header of a request that an untrusted peer forwarded.
        let is_ignored = self.authorization.is_none() && head.headers.contains_key(super::ASKED_BY);
        matches!(certified, None | Some(PeerCertificate::Nobody))
            && !is_ignored
            && sigv4::is_signed(head)
            && self.guard.credentials.are_there()
    }

    /// Looks up the access key of a request that [is signed](Self::is_signed).
    ///
    /// # Errors
    /// `PermissionDenied` if the key is unknown or the signature cannot be valid, and `Unavailable`
    /// if no master answers.
    pub async fn signed<'a>(
        &'a self,
        head: &'a Parts,
        now: Timestamp,
    ) -> Result<SignedRequest<'a>, Status> {
        let signature = Signature::read(&head.headers, now).map_err(denied)?;
        let scope = SigningScope {
            key_id: signature.key_id.to_owned(),
            date: signature.scope.date.to_owned(),
            region: signature.scope.region.to_owned(),
            service: signature.scope.service.to_owned(),
        };
        let (updates, unverified_cache_key) = self.guard.identify(IdentifyRequest {
            signing: Some(scope.clone()),
            ..IdentifyRequest::default()
        });
        let mut request = SignedRequest {
            auth: self,
            method: &head.method,
            signature,
            scope,
            updates,
            unverified_cache_key,
        };
        first_response(&mut request.updates).await?;
        request.signing_key()?;
        Ok(request)
    }
}

fn denied(reason: impl std::fmt::Display) -> Status {
    Status::permission_denied(reason.to_string())
}

impl SignedRequest<'_> {
    fn signing_key(&self) -> Result<Bytes, Status> {
        let reason = match &*self.updates.borrow() {
            Some(Ok(identified)) => match (&identified.signing_key, identified.caller.name()) {
                (Some(key), _) => return Ok(key.clone()),
                (None, Some(_)) => format!(
                    "{EXPIRED}: its date {} is more than a day from the masters' time; correct \
                     the clocks",
                    self.scope.date
                ),
                (None, None) => {
                    format!("{UNKNOWN_KEY}: the masters do not support access keys; upgrade them")
                }
            },
            Some(Err(reason @ IdentifyError::NoMaster(_))) => {
                return Err(Status::unavailable(reason.to_string()));
            }
            Some(Err(IdentifyError::Denied(reason))) => reason.clone(),
            None => return Err(Status::unavailable(NO_MASTER)),
        };
        Err(denied(reason))
    }

    /// Returns the auth context of the key's owner. `uri` is the URI as the client sent it.
    ///
    /// # Errors
    /// The signature does not match, or the key has just been revoked.
    pub fn verify(mut self, uri: &Uri, body: &[u8]) -> Result<AuthContext, Status> {
        let key = self.signing_key()?;
        let verified = self.signature.verify(&key, self.method, uri, body);
        verified.map_err(denied)?;
        self.unverified_cache_key = None;
        self.auth.record_caller(&self.updates);
        Ok(AuthContext {
            signer: Some(Arc::new(std::mem::take(&mut self.scope))),
            ..self.auth.clone()
        })
    }
}

impl Drop for SignedRequest<'_> {
    fn drop(&mut self) {
        if let Some(key) = &self.unverified_cache_key {
            self.auth.guard.cache().remove(key);
        }
    }
}

impl std::fmt::Debug for SignedRequest<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SignedRequest({})", self.signature.key_id)
    }
}
