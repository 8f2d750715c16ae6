//! The pace of *scrubbing*: reading data at rest to find damage before it is needed.

use std::fs::File;
use std::time::Duration;

/// The bytes per second that a pass reads.
const RATE: u32 = 4 << 20;
/// Each read counts as at least this many bytes, because it costs a seek.
const READ_LEN_MIN: u64 = 16 << 10;
const PAUSE_MIN: Duration = Duration::from_secs(30);
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);

/// Keeps a pass to 4 MiB per second, and all passes to a tenth of the time. Its methods sleep.
#[derive(Debug, Default)]
pub struct ScrubPace {
    /// The time that this pass has slept.
    elapsed: Duration,
}

impl ScrubPace {
    /// Waits after a read of `len` bytes.
    pub fn on_read(&mut self, len: u64) {
        let len = u32::try_from(len.max(READ_LEN_MIN)).unwrap_or(u32::MAX);
        let time = Duration::from_secs(len.into()) / RATE;
        self.elapsed += time;
        std::thread::sleep(time);
    }

    /// Waits until the next pass is due.
    pub fn wait_for_next_pass(&mut self) {
        let pause = std::mem::take(&mut self.elapsed) * 9;
        std::thread::sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

/// Makes the next read of this range come from the disk and not from memory. A `len` of 0 means
/// all. Pages that are not yet written stay.
pub fn drop_cache(file: &File, offset: u64, len: u64) {
    let advice = rustix::fs::Advice::DontNeed;
    let _only_advice = rustix::fs::fadvise(file, offset, len.try_into().ok(), advice);
}
