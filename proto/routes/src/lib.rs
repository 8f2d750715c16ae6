//! The routes of the ingress, as frameworks, masters, proxies and the CLI share them. Pure.
//!
//! - [`wire`]: the messages of `proto/allot/v1/`.
//! - [`route`]: one route: construction and validation. [`settings`]: the operator's settings.
//! - [`table`]: which route a request takes. [`path`]: paths as routes see them.
//! - [`publisher`]: keeps the master's copy of a framework's definitions current.
//! - [`explain`]: why a URL gets 404.
//!
//! Allotment's own crates use the current messages, and the table and the publisher for them, from
//! `internal`. The other paths keep their released types.

/// The product's own code. It is not offered, and may change in any release.
#[doc(hidden)]
#[path = "."]
pub mod internal {
    pub mod publisher;
    pub mod table;
    pub mod timeout_entry;

    /// The current version of every message and service. Those that have not changed since their
    /// release are the types of [`crate::wire`].
    #[allow(
        clippy::all,
        clippy::cast_possible_truncation,
        clippy::or_fun_call,
        missing_debug_implementations,
        unreachable_pub,
        reason = "generated"
    )]
    pub mod wire {
        pub use crate::wire::*;

        include!(concat!(env!("OUT_DIR"), "/internal/allot.v1.rs"));
    }
}

#[cfg_attr(clippy, deprecated = "only for released programs; use `internal`")]
mod compat;
// Inside `compat`, the tests themselves would be deprecated.
#[cfg(test)]
#[path = "compat/tests.rs"]
mod compat_tests;
pub mod explain;
pub mod path;
pub mod route;
pub mod settings;

#[allow(
    clippy::all,
    clippy::cast_possible_truncation,
    clippy::or_fun_call,
    missing_debug_implementations,
    unreachable_pub,
    reason = "generated"
)]
pub mod wire {
    tonic::include_proto!("allot.v1");
}

use std::fmt;

#[cfg_attr(clippy, expect(deprecated, reason = "the released paths"))]
pub use compat::paths::{publisher, table};

/// The agent id of a MESSAGE between a framework and the master itself.
pub const MASTER_AGENT_ID: &str = "master";
/// The executor id of such a MESSAGE with definitions or their status.
pub const ROUTES_EXECUTOR_ID: &str = "routes";

/// The binary metadata of `Ingress/Get` with a `ServiceDefinition`. The answer's only warnings are
/// then the reasons why the master would not publish its routes.
pub const PREVIEW_METADATA: &str = "allot-preview-bin";
/// The secret with `KEY_ID:HMAC_KEY`, which binds a new ACME account to one that the CA has issued.
pub const ACME_BINDING_SECRET: &str = "/allot.ingress/acme-binding";

/// The upper bounds of the latency buckets, in microseconds. One more bucket has no bound.
pub const LATENCY_BOUNDS: [u64; 9] = [
    1_000, 5_000, 25_000, 100_000, 250_000, 1_000_000, 2_500_000, 10_000_000, 60_000_000,
];

/// The record in the endpoint table that tells an agent that it is an ingress node.
pub fn node_record(agent_id: &str) -> String {
    format!("{}._ingress.allot", agent_id.to_ascii_lowercase())
}

/// The team that a role belongs to.
pub fn team_of(role: &str) -> &str {
    role.split_once('/').map_or(role, |(team, _)| team)
}

impl fmt::Debug for wire::InlineCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "InlineCertificate({})", self.name)
    }
}

impl fmt::Debug for wire::ServedCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServedCertificate")
    }
}
