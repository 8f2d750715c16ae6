//! The REST API without HTTP.
//!
//! - [`request`], [`answer`]: requests and responses. `authorize`: permissions that depend on
//!   state.
//! - `reads`, `writes`: the handlers. `view`, `task_stats`: Marathon's JSON.
//! - [`why`]: explanations. [`event`]: the events of the event stream.

pub mod answer;
pub(super) mod authorize;
pub(super) mod reads;
pub mod request;
pub(super) mod task_stats;
pub mod told;
pub(super) mod view;
pub mod why;
pub(super) mod writes;
