//! The operator's client: how commands reach the masters and frameworks of a cluster.
//!
//! - [`ClusterClient`]: the cluster's addresses. [`discover`]: the address of a framework.
//! - [`rpc`], [`http`]: requests and their errors. [`leader`]: retries across a change of leader.
//! - [`failure`]: the errors that have their own exit code. [`message`]: peers' message texts.
//! - [`access`], [`apps`], [`framework`], [`master`], [`network`], [`node`], [`role`], [`secret`],
//!   [`task`], [`volume`]: the calls that several commands share. [`view`]: helpers for their results.
//! - [`why`]: explanations of apps and jobs. [`doctor`]: checks of the host and the cluster.
//! - [`status`]: leaders, replicas and tolerated failures. [`replica`]: changes to replica groups.
//!   [`retire`]: takes a machine out of all of them.
//! - [`host`], [`clock`]: the local machine.
//! - `compat`: the released form of [`master`], which the product has under `internal`.
//!
//! This crate parses no arguments and prints nothing. Its API is internal to the workspace.

pub mod access;
pub mod apps;
pub mod clock;
mod cluster;
#[cfg_attr(clippy, deprecated = "only for released programs; use `internal`")]
mod compat;
pub mod discover;
pub mod doctor;
pub mod failure;
pub mod framework;
pub mod host;
pub mod http;
pub mod ingress;
pub mod leader;
pub mod message;
pub mod network;
pub mod node;
pub mod replica;
pub mod retire;
pub mod role;
pub mod rpc;
pub mod secret;
pub mod status;
pub mod task;
pub mod view;
pub mod volume;
pub mod why;

/// The product's own code. It is not offered, and may change in any release.
#[doc(hidden)]
#[path = "."]
pub mod internal {
    pub mod master;
}

pub use cluster::{ClusterClient, base_url};
#[cfg_attr(clippy, expect(deprecated, reason = "the released paths"))]
pub use compat::master;
