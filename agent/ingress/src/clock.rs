//! The proxy's clocks.

use std::time::Instant;

#[expect(clippy::disallowed_methods, reason = "the one clock of this edge")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// The time of day, for the access log.
pub(crate) fn calendar_time() -> jiff::Timestamp {
    jiff::Timestamp::now()
}
