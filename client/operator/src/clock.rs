//! The one place where this crate reads a monotonic clock.

use std::time::Instant;

/// The current monotonic time.
#[expect(
    clippy::disallowed_methods,
    reason = "the command line is an edge; nothing it decides is replayed"
)]
pub fn now() -> Instant {
    Instant::now()
}
