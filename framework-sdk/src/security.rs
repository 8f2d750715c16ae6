//! Authentication and authorization for frameworks that serve requests, and this process' own
//! credentials.
//!
//! A program joins a secured cluster with `allot login TOKEN --credentials FILE`, and finds the
//! file through the environment variable `ALLOT_CREDENTIALS`. Everything in this crate then uses
//! TLS, at the same addresses as before. Without credentials everything is plaintext, and no
//! permissions are checked.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use allotment_framework_sdk::security::{Credentials, Guard, Incoming, Object, Right};
//!
//! let credentials = Credentials::of_process()?.clone();
//! let listener = tokio::net::TcpListener::bind("0.0.0.0:7000").await?;
//! // Accepts TLS and plaintext on one port, and identifies the peer.
//! let incoming = Incoming::new(listener, credentials.clone());
//! let guard = Guard::new(credentials);
//! # let (peer, headers) = todo!();
//! // For each request:
//! guard.of_headers(peer, headers).may_in(Right::Run, Object::Role("eng")).await?;
//! # Ok(())
//! # }
//! ```

use std::sync::Arc;

/// The former name of [`PeerCertificate`].
pub use self::PeerCertificate as Certified;
/// The former name of [`PrincipalKind`].
pub use self::PrincipalKind as Kind;
pub use allotment_client::enroll::{Enrolled, EnrollmentRequest, Newcomer, enroll, keep};
pub use allotment_client::guard::{ASKED_BY, AccessPermit, AuthContext, Door, Guard, Pass};
pub use allotment_client::secrets::SecretReader;
pub use allotment_security::credentials::Material;
pub use allotment_security::dial::Dial;
pub use allotment_security::http::Pool;
pub use allotment_security::origin::refuse_foreign_pages;
pub use allotment_security::{
    Caller, Credentials, Denied, Grant, Identity, Incoming, Invitation, Object, Peer,
    PeerCertificate, PrincipalKind, Right,
};
pub use allotment_security::{accounts, sigv4, teams};

/// A client for `http` and `https` addresses outside the cluster, which trusts the system's CAs.
/// It reads them from disk, so create one and clone it.
///
/// # Errors
/// TLS cannot be set up.
pub fn web_client() -> Result<Pool, String> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider);
    let config = config.with_safe_default_protocol_versions();
    let config = config.map_err(|error| error.to_string())?;
    Ok(Pool::of_web(
        config.with_root_certificates(roots).with_no_client_auth(),
    ))
}
