//! The network between masters and their peers.
//!
//! - `streams`: ordered streams that can be delayed or cut. `message_faults`: which messages may be
//!   lost or duplicated.
//! - `message_size`: message size limits. `older_version`: the wire format of an earlier version.

pub(super) mod message_faults;
pub(super) mod message_size;
pub(super) mod older_version;
pub(super) mod streams;
