//! The only place where the agent reads a clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use allotment_types::Timestamp;
use nix::time::{ClockId, clock_gettime};

/// The current wall-clock time.
#[expect(
    clippy::disallowed_methods,
    reason = "the edge tells the core the time"
)]
pub(crate) fn now() -> Timestamp {
    to_timestamp(SystemTime::now())
}

/// Converts a system time to the core's timestamp.
pub(crate) fn to_timestamp(time: SystemTime) -> Timestamp {
    Timestamp::ZERO + time.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO)
}

/// Waits until new files get a later timestamp than those that exist. Before Linux 6.13, file
/// timestamps advance only with the kernel's tick, every 1 to 10 ms.
pub(crate) async fn next_file_time() {
    let coarse = || clock_gettime(ClockId::CLOCK_REALTIME_COARSE).ok();
    let before = coarse();
    while before.is_some() && coarse() == before {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
