//! The only place where the agent reads a clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use allotment_types::Timestamp;
use nix::time::{ClockId, clock_gettime};

/// The current wall-clock time.
#[expect(
    clippy::disallowed_methods,
    reason = "the edge tells the core the time"
)]
pub fn now() -> Timestamp {
    to_timestamp(SystemTime::now())
}

/// Converts a system time to the core's timestamp.
pub fn to_timestamp(time: SystemTime) -> Timestamp {
    Timestamp::ZERO + time.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO)
}

/// Two ticks of the slowest kernel clock take fewer milliseconds than this.
const FILE_TIME_WAITS_MAX: u32 = 30;

/// Waits until new files get a later timestamp than those that exist. New files take the coarse
/// clock, which advances every 1 to 10 ms and lags. Since Linux 6.13, an existing file may have the
/// precise time.
pub(crate) async fn next_file_time() {
    let read = |clock| clock_gettime(clock).ok();
    let newest = read(ClockId::CLOCK_REALTIME);
    // The clock may be set back meanwhile.
    for _ in 0..FILE_TIME_WAITS_MAX {
        if read(ClockId::CLOCK_REALTIME_COARSE) > newest {
            return;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
