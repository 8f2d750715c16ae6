//! Identities, authentication and access control.
//!
//! - [`identity`]: the names in certificates. [`authority`]: the certificate authority (CA).
//! - [`credentials`]: a process' key and certificates, in one file, replaceable while it runs.
//! - [`invitation`]: the token with which a machine or a user joins.
//! - [`rights`]: permissions, and the error message for a denial.
//! - [`teams`]: team accounts, and access to tasks. [`cutoff`]: streams that end on revocation.
//! - [`private`]: files that only their owner may read.
//! - [`origin`]: cross-origin requests from browsers.
//! - [`verify`]: whether a certificate is currently valid.
//! - [`incoming`]: connections on a port that accepts TLS and plaintext. [`dial`]: the client side.
//! - [`http`]: servers and clients on such connections. `connection_limit`: the connection limit
//!   for one address.
//! - [`site`]: an operator's own certificate. `tickets`: TLS session resumption. [`sealed`]:
//!   secrets at rest.
//! - [`proxy`]: the HTTP proxies for servers outside of the cluster.
//! - [`accounts`]: Unix accounts and groups of this host.
//! - [`sigv4`]: AWS Signature Version 4.
//!
//! The masters keep the principals and their permissions in their registry.

pub mod accounts;
pub mod authority;
mod clock;
mod connection_limit;
pub mod credentials;
pub mod cutoff;
pub mod dial;
pub mod http;
pub mod identity;
pub mod incoming;
#[doc(hidden)]
pub mod internal;
pub mod invitation;
pub mod origin;
pub mod private;
pub mod proxy;
pub mod rights;
pub mod sealed;
pub mod sigv4;
pub mod site;
pub mod teams;
mod tickets;
pub mod verify;

/// The former name of [`PeerCertificate`].
pub use self::PeerCertificate as Certified;
/// The former name of [`PrincipalKind`].
pub use self::PrincipalKind as Kind;
pub use authority::{Authority, Leaf};
pub use credentials::Credentials;
pub use identity::{Identity, PrincipalKind};
pub use incoming::{Accepted, Incoming, Peer, PeerCertificate};
pub use invitation::Invitation;
pub use rights::{Caller, Denied, Grant, Object, Right};
pub use site::SiteCertificate;
