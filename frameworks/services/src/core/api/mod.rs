//! The REST API without HTTP.
//!
//! - [`request`], [`response`]: requests and responses. `authorize`: permissions that depend on
//!   state.
//! - `reads`, `writes`: the handlers. `view`, `task_stats`: Marathon's JSON.
//! - [`why`]: explanations. [`events`]: the events of the event stream.
//! - `storage`: the data of a group, for an import.

pub(super) mod authorize;
pub mod events;
pub(super) mod reads;
pub mod request;
pub mod response;
pub(crate) mod storage;
pub(super) mod task_stats;
pub(super) mod view;
pub mod why;
pub(super) mod writes;
