//! The clocks of this crate, for token expiry and for evicting the least recently used image.

use std::time::{Instant, SystemTime};

#[expect(clippy::disallowed_methods, reason = "the one place that reads it")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// Wall-clock time, which stays meaningful across restarts.
#[expect(clippy::disallowed_methods, reason = "the one place that reads it")]
pub(crate) fn date() -> SystemTime {
    SystemTime::now()
}
