//! The definitions of apps, pods and groups, and their parsers.
//!
//! - [`id`], [`app`], [`container`], [`secret`], [`constraint`], [`amounts`]: the parts of an app.
//! - [`pod`]: several containers as one instance. [`group`]: groups of apps.
//! - [`parse`], [`json`], [`label`]: parsing and validation.
//! - `data`: which data an instance has, and how that restricts its replacement.
//! - `host_access`: what it needs of a host. `templates`: Swarm's templates.
//! - `admit`: rules that need more than the definition. [`history`]: earlier versions.
//! - [`options`]: settings in labels. [`names`]: DNS names. `exposure`: published ports, closed
//!   groups. `routes`: ingress routes in labels. `canary`: canaries in labels.

pub(super) mod admit;
pub mod amounts;
pub mod app;
pub(super) mod canary;
pub mod constraint;
pub mod container;
pub(crate) mod data;
pub(super) mod exposure;
pub mod group;
pub mod history;
mod host_access;
pub mod id;
pub mod json;
pub mod label;
pub mod names;
pub mod options;
pub mod parse;
pub mod pod;
pub(super) mod policies;
pub(super) mod routes;
pub mod secret;
pub(crate) mod templates;
