//! Exponential backoff. It only computes delays: the caller sleeps or sets a deadline, and adds
//! jitter where many clients retry together.

use std::time::Duration;

/// Retry delays that start at `first` and double up to `max`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExponentialBackoff {
    /// The delay after the first failure.
    pub first: Duration,
    /// The longest delay.
    pub max: Duration,
}

impl ExponentialBackoff {
    /// Delays from `first` to `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max }
    }

    /// The delay after a failure that `n_earlier` consecutive failures preceded.
    pub fn delay(&self, n_earlier: u32) -> Duration {
        let factor = 2_u32.saturating_pow(n_earlier);
        self.first.saturating_mul(factor).min(self.max)
    }

    /// The delay that follows `previous`. It is `first` if `previous` is zero.
    pub fn after(&self, previous: Duration) -> Duration {
        previous.saturating_mul(2).max(self.first).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: ExponentialBackoff =
        ExponentialBackoff::new(Duration::from_secs(1), Duration::from_secs(60));

    #[test]
    fn delays_double_up_to_the_maximum_without_overflow() {
        let delays = [0, 1, 2, 6, u32::MAX].map(|n| BACKOFF.delay(n).as_secs());
        assert_eq!(delays, [1, 2, 4, 60, 60]);
        assert_eq!(BACKOFF.after(Duration::MAX), BACKOFF.max);
    }

    #[test]
    fn counting_failures_and_doubling_the_previous_delay_agree() {
        let mut previous = Duration::ZERO;
        for n in 0..10 {
            previous = BACKOFF.after(previous);
            assert_eq!(previous, BACKOFF.delay(n));
        }
    }
}
