//! The only place where this crate reads a clock.

use allotment_types::Timestamp;
use tokio::time::Instant;

/// A source of [`Timestamp`]s that never go backwards.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SdkClock {
    start: Instant,
    start_at: Timestamp,
}

impl SdkClock {
    #[expect(
        clippy::disallowed_methods,
        reason = "the one clock function of this edge"
    )]
    pub(crate) fn start() -> Self {
        let epoch = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap_or_default();
        Self {
            start: Instant::now(),
            start_at: Timestamp::ZERO + epoch,
        }
    }

    pub(crate) fn now(self) -> Timestamp {
        self.start_at + self.start.elapsed()
    }

    /// Converts `at` to an instant to sleep until.
    pub(crate) fn instant(self, at: Timestamp) -> Instant {
        // A day is enough for any sleep, because the caller checks the time again when it wakes.
        let ahead = at
            .since(self.start_at)
            .min(self.start.elapsed() + std::time::Duration::from_secs(86_400));
        self.start + ahead
    }
}

/// The current time, for a framework's edge. A core gets the time as an argument.
#[expect(
    clippy::disallowed_methods,
    reason = "the one wall clock of the runtime"
)]
pub fn wall_clock() -> Timestamp {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    Timestamp::ZERO + since.unwrap_or_default()
}
