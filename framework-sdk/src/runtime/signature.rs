//! Authenticates requests that are signed with an access key (AWS Signature Version 4).

use axum::body::Body;
use http::StatusCode;
use http::request::Parts;

use super::failure::Failure;
use super::forward::read_body;
use super::process::Process;
use super::routes::OriginalTarget;
use super::service::Service;
use crate::clock::wall_clock;
use crate::security::{AuthContext, Peer};

impl<S: Service> Process<S> {
    /// Returns the auth context of the owner of the access key that signed this request. Call it
    /// before [`AuthContext::caller`], so that the audit record names the owner.
    ///
    /// Returns the given context unchanged if the request is unsigned or has a client certificate,
    /// or if the cluster is not secured.
    ///
    /// # Errors
    /// 403 with a message that starts with [`UNKNOWN_KEY`](crate::security::sigv4::UNKNOWN_KEY),
    /// [`MISMATCH`](crate::security::sigv4::MISMATCH) or
    /// [`EXPIRED`](crate::security::sigv4::EXPIRED), or 503 if no master responds.
    pub async fn verify_signature(
        &self,
        auth: AuthContext,
        head: &Parts,
        body: &[u8],
    ) -> Result<AuthContext, Failure> {
        if !auth.is_signed(head) {
            return Ok(auth);
        }
        let signed = auth.signed(head, wall_clock()).await?;
        Ok(signed.verify(OriginalTarget::from_parts(head), body)?)
    }
}

/// Verifies a request that [is signed](AuthContext::is_signed), and puts its body back. An unknown key is
/// rejected before the body is read.
pub(super) async fn verify(
    auth: &AuthContext,
    head: &Parts,
    body: &mut Body,
    limit: usize,
) -> Result<AuthContext, Failure> {
    let signed = auth.signed(head, wall_clock()).await?;
    let bytes = read_body(&head.headers, std::mem::take(body), limit).await?;
    let owner = signed.verify(OriginalTarget::from_parts(head), &bytes)?;
    *body = Body::from(bytes);
    Ok(owner)
}

/// Rejects plaintext from other machines, because anyone who sees a signed request can replay it.
pub(super) fn require_tls(peer: &Peer) -> Result<(), Failure> {
    if peer.is_encrypted || peer.address.ip().to_canonical().is_loopback() {
        return Ok(());
    }
    Err(Failure::new(
        StatusCode::FORBIDDEN,
        "signed requests from other machines need TLS; use an https endpoint URL, and set \
         AWS_CA_BUNDLE to the cluster's CA certificate",
    ))
}
