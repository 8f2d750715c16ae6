//! The only place in this crate that reads a clock.

use std::time::{SystemTime, UNIX_EPOCH};

use allotment_types::Timestamp;

/// The current time.
#[expect(
    clippy::disallowed_methods,
    reason = "certificates are checked at the edge, by the machine's own time"
)]
pub(crate) fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    Timestamp::ZERO + since.unwrap_or_default()
}
