//! Simulated wall clocks with skew and drift.

use std::time::Duration;

use allotment_types::Timestamp;

/// The base offset of every clock from simulation time, which leaves room for backward jumps.
const BASE: Duration = Duration::from_secs(10 * 3600);

/// The denominator of a rate in parts per million.
const MILLION: u128 = 1_000_000;

/// The clock of one process. As in the real drivers, it is set once at process start and then
/// advances at a constant rate, slightly fast or slow.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SkewedClock {
    ahead: Duration,
    /// The microseconds that the clock advances per second.
    rate: u32,
}

impl SkewedClock {
    /// A clock with a skew of `seconds` and no drift.
    pub(crate) fn off_by(seconds: i32) -> Self {
        Self {
            ahead: BASE,
            rate: 1_000_000,
        }
        .jumped(seconds)
    }

    /// This clock with an added drift in parts per million; negative values make it slow.
    pub(crate) fn drifting(self, millionths: i32) -> Self {
        Self {
            rate: self.rate.saturating_add_signed(millionths),
            ..self
        }
    }

    /// This clock moved forward or back by `seconds`. It never falls behind simulation time.
    pub(crate) fn jumped(self, seconds: i32) -> Self {
        let by = Duration::from_secs(seconds.unsigned_abs().into());
        let ahead = if seconds < 0 {
            self.ahead.saturating_sub(by)
        } else {
            self.ahead + by
        };
        Self { ahead, ..self }
    }

    /// Converts simulation time to this clock's time.
    pub(crate) fn local(self, now: Timestamp) -> Timestamp {
        let elapsed = u128::from(now.as_nanos()) * u128::from(self.rate) / MILLION;
        nanos(elapsed) + self.ahead
    }

    /// The earliest simulation time at which this clock reads at least `local`. A time before the
    /// clock's start maps to zero, and `Timestamp::MAX` to itself.
    pub(crate) fn global(self, local: Timestamp) -> Timestamp {
        if local == Timestamp::MAX {
            return local;
        }
        let elapsed = u128::from((local - self.ahead).as_nanos()) * MILLION;
        nanos(elapsed.div_ceil(u128::from(self.rate.max(1))))
    }
}

fn nanos(nanos: u128) -> Timestamp {
    Timestamp::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_on_a_skewed_clock_fires_on_time() {
        let now = Timestamp::from_secs(100);
        for seconds in [-3600, 0, 250] {
            let clock = SkewedClock::off_by(seconds);
            let deadline = clock.local(now) + Duration::from_secs(5);
            assert_eq!(clock.global(deadline), Timestamp::from_secs(105));
        }
    }

    #[test]
    fn a_deadline_on_a_drifting_clock_never_fires_early() {
        for millionths in [-20_000, -7, 3, 20_000] {
            let clock = SkewedClock::off_by(5).drifting(millionths);
            let deadline = clock.local(Timestamp::from_nanos(123_456_789_012_345)) + BASE;
            let at = clock.global(deadline);
            assert!(clock.local(at) >= deadline);
            assert!(clock.local(at - Duration::from_nanos(1)) < deadline);
        }
    }
}
