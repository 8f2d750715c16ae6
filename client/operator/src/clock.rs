//! The one place where this crate reads a clock.

use std::time::Instant;

/// The current monotonic time.
#[expect(
    clippy::disallowed_methods,
    reason = "the command line is an edge; nothing it decides is replayed"
)]
pub fn now() -> Instant {
    Instant::now()
}

/// The time in seconds since the Unix epoch.
pub fn unix_seconds() -> f64 {
    let elapsed = std::time::UNIX_EPOCH.elapsed();
    elapsed.unwrap_or_default().as_secs_f64()
}
