//! Who somebody is, how he proves it, and what he may do.
//!
//! - [`identity`]: the names in certificates. [`authority`]: who makes certificates.
//! - [`credentials`]: what a process has to show, in one file, exchanged while it runs.
//! - [`invitation`]: the word with which a machine or a person joins.
//! - [`rights`]: what somebody may do, and the sentence when he may not.
//! - [`teams`]: team accounts, and access to tasks. [`cutoff`]: streams that end on revocation.
//! - [`private`]: files that only their owner may read.
//! - [`origin`]: requests that a browser sends for a foreign page.
//! - [`verify`]: whether a certificate is worth anything now.
//! - [`incoming`]: connections on a port that takes TLS and clear text; [`dial`]: the other side.
//! - [`http`]: servers and clients on such connections. `crowd`: how many one stranger may have.
//! - [`site`]: an operator's own certificate. `tickets`: whoever comes again. [`sealed`]: secrets at
//!   rest.
//! - [`accounts`]: Unix accounts and groups of this host.
//! - [`sigv4`]: AWS Signature Version 4.
//!
//! Who exists and what he was granted is the masters' to know: they keep it in their registry.

pub mod accounts;
pub mod authority;
mod clock;
pub mod credentials;
mod crowd;
pub mod cutoff;
pub mod dial;
pub mod http;
pub mod identity;
pub mod incoming;
pub mod invitation;
pub mod origin;
pub mod private;
pub mod rights;
pub mod sealed;
pub mod sigv4;
pub mod site;
pub mod teams;
mod tickets;
pub mod verify;

pub use authority::{Authority, Leaf};
pub use credentials::Credentials;
pub use identity::{Identity, Kind};
pub use incoming::{Accepted, Certified, Incoming, Peer};
pub use invitation::Invitation;
pub use rights::{Caller, Denied, Grant, Object, Right};
pub use site::SiteCertificate;
