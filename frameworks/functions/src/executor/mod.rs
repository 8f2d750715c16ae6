//! Carries the calls of a Python executor, which are a map whose items only Python can read.
//!
//! - [`record`]: the messages. [`relay`]: the caller's end of the link.
//!   `sync`: the files that change after the start.
//! - [`origin`]: what workers know about the caller. `crate::worker::python` is their end.

pub mod origin;
pub mod record;
pub mod relay;
pub(crate) mod sync;

/// The request id of an item that is no call, but a reply to the running call with its index.
pub(crate) const REPLY_ID: &str = "reply";
