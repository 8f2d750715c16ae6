//! The retry policy of a keyed task.

use std::time::Duration;

use allotment_types::ExponentialBackoff;
use serde::{Deserialize, Serialize};

/// How often, and how soon, a task runs again.
///
/// A *failure* is an attempt that exits with an error or cannot start. A *loss* is one that the
/// cluster ends: it is preempted, killed by an operator, or its agent is gone. Losses have their
/// own limit, because they say nothing about the task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[must_use]
pub struct RetryPolicy {
    pub(super) max_failures: Option<u32>,
    pub(super) max_losses: Option<u32>,
    pub(super) initial_delay: Duration,
    pub(super) max_delay: Duration,
    pub(super) fatal_exit_codes: Vec<i32>,
    pub(super) restarts_after_success: bool,
    pub(super) unreachable_timeout: Duration,
}

impl Default for RetryPolicy {
    /// Three attempts.
    fn default() -> Self {
        Self::attempts(3)
    }
}

impl RetryPolicy {
    /// Gives up after `count` failures, or after 10 losses.
    pub const fn attempts(count: u32) -> Self {
        Self {
            max_failures: Some(count),
            max_losses: Some(10),
            initial_delay: Duration::from_secs(1),
            max_delay: Duration::from_secs(60),
            fatal_exit_codes: Vec::new(),
            restarts_after_success: false,
            unreachable_timeout: Duration::from_secs(60),
        }
    }

    /// Runs the task at most once, even if it is lost.
    pub const fn never() -> Self {
        Self::attempts(1).losses(1)
    }

    /// Restarts the task whenever it ends, like a service, until it is cancelled.
    pub fn always() -> Self {
        Self {
            max_failures: None,
            max_losses: None,
            restarts_after_success: true,
            ..Self::default()
        }
    }

    /// Gives up after `count` losses.
    pub const fn losses(mut self, count: u32) -> Self {
        self.max_losses = Some(count);
        self
    }

    /// Sets the first delay before a retry, which doubles up to `max`. An attempt that lasts longer
    /// than `max` resets it. The default is 1 s to 60 s.
    pub const fn backoff(mut self, initial: Duration, max: Duration) -> Self {
        (self.initial_delay, self.max_delay) = (initial, max);
        self
    }

    /// Gives up at once after these exit codes.
    pub fn fatal_exit_codes(mut self, codes: impl IntoIterator<Item = i32>) -> Self {
        self.fatal_exit_codes.extend(codes);
        self
    }

    /// Sets how long an attempt on an unreachable agent is awaited before it counts as lost. It is
    /// killed if the agent returns later. The default is 60 s.
    pub const fn unreachable_timeout(mut self, timeout: Duration) -> Self {
        self.unreachable_timeout = timeout;
        self
    }

    /// The delay after `streak` short attempts in a row, counted from 1.
    pub(super) fn delay(&self, streak: u32) -> Duration {
        ExponentialBackoff::new(self.initial_delay, self.max_delay).delay(streak.saturating_sub(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_its_limit() {
        let policy = RetryPolicy::default();
        let delays = [1, 2, 3, 7, u32::MAX].map(|streak| policy.delay(streak).as_secs());
        assert_eq!(delays, [1, 2, 4, 60, 60]);
    }
}
