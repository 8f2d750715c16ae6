//! The only place where the master reads a clock.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use allotment_types::Timestamp;

/// A clock that starts at the wall-clock time and then advances monotonically, so that stepping the
/// system clock moves no deadline.
#[derive(Debug, Clone, Copy)]
pub(super) struct MasterClock {
    started: Instant,
    epoch: Timestamp,
}

impl MasterClock {
    #[expect(clippy::disallowed_methods, reason = "the edge's clock")]
    pub(super) fn start() -> Self {
        let since_epoch = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        Self {
            started: Instant::now(),
            epoch: Timestamp::ZERO + since_epoch,
        }
    }

    pub(super) fn now(&self) -> Timestamp {
        self.epoch + self.started.elapsed()
    }
}

/// The wall-clock time, for timestamps that people and other machines interpret: certificates,
/// tokens and logs.
#[expect(clippy::disallowed_methods, reason = "the edge's clock")]
pub(super) fn now() -> Timestamp {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    Timestamp::ZERO + since_epoch.unwrap_or_default()
}
