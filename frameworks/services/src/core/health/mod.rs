//! Evaluates health as Marathon does, from the outcomes of probes that the I/O layer performs.
//!
//! One difference is deliberate. Within the grace period and until the first success, a failed
//! probe is retried soon (100 ms, doubling up to the interval) instead of a whole interval later.
//! An instance therefore counts as healthy shortly after it is.
//!
//! - [`check`]: checks that agents run. `probes`: those that this process runs.
//! - `suspects`: instances on agents that have stopped responding.
//! - [`listening`]: readiness without checks.

pub mod check;
pub mod listening;
pub(super) mod probes;
pub(super) mod suspects;

use std::time::Duration;

use allotment_types::Timestamp;
use serde::{Deserialize, Serialize};

use super::app::{HealthCheck, ReadinessCheck};

/// The result of one probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HealthProbeOutcome {
    /// An HTTP response with this status.
    Status(u16),
    /// The TCP connection was made.
    Connected,
    /// The probe failed: refused, timed out, or not HTTP.
    Failed(String),
}

/// The state of one health check for one task.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, Default)]
#[serde(rename_all = "camelCase")]
pub struct CheckState {
    /// The latest verdict.
    pub alive: bool,
    /// Failures since the last success, excluding those in the grace period.
    pub consecutive_failures: u32,
    /// When it first succeeded, in milliseconds.
    pub first_success: Option<u64>,
    /// When it last succeeded.
    pub last_success: Option<u64>,
    /// When it last failed.
    pub last_failure: Option<u64>,
    /// Why it last failed.
    pub last_failure_cause: Option<String>,
    /// The latest response status of a new instance that is not ready, if it responded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_status: Option<u16>,
    /// When the next probe is due. `None` while one is in progress or the task is not running.
    #[serde(skip)]
    pub due: Option<Timestamp>,
    /// The delay before the next early probe.
    #[serde(skip)]
    quick: Duration,
}

/// The effect of a probe's outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HealthVerdict {
    /// No change to report.
    Same,
    /// The check became alive or ceased to be.
    Changed,
    /// Too many consecutive failures, so the instance must be killed.
    Kill,
}

const EARLY_PROBE_DELAY: Duration = Duration::from_millis(100);

impl CheckState {
    /// Starts probing immediately, because the task is running.
    pub fn begin(&mut self, now: Timestamp) {
        self.due = Some(now);
        self.quick = EARLY_PROBE_DELAY;
    }

    /// Whether any verdict was reached.
    pub fn is_known(&self) -> bool {
        self.alive || self.consecutive_failures > 0
    }

    /// Applies the result of a check that the agent runs. The agent also counts failures and kills.
    /// `is_new` is false if this result was reported before.
    pub fn on_agent_result(
        &mut self,
        now: Timestamp,
        result: Result<(), &str>,
        is_new: bool,
    ) -> HealthVerdict {
        let previous = (self.is_known(), self.alive);
        match result {
            Ok(()) => {
                self.alive = true;
                self.consecutive_failures = 0;
                self.first_success.get_or_insert(now.as_millis());
                self.last_success = Some(now.as_millis());
            }
            Err(cause) => {
                self.alive = false;
                if is_new || self.consecutive_failures == 0 {
                    self.consecutive_failures = self.consecutive_failures.saturating_add(1);
                }
                self.last_failure = Some(now.as_millis());
                self.last_failure_cause = Some(cause.to_owned());
            }
        }
        if previous == (true, self.alive) {
            HealthVerdict::Same
        } else {
            HealthVerdict::Changed
        }
    }

    /// Applies the outcome of a readiness probe, and returns whether the instance is now ready.
    pub fn on_readiness_outcome(
        &mut self,
        check: &ReadinessCheck,
        now: Timestamp,
        outcome: &HealthProbeOutcome,
    ) -> bool {
        self.last_status = match outcome {
            HealthProbeOutcome::Status(status) => Some(*status),
            HealthProbeOutcome::Connected | HealthProbeOutcome::Failed(_) => None,
        };
        let cause = match outcome {
            HealthProbeOutcome::Status(status)
                if check.http_status_codes_for_ready.contains(status) =>
            {
                self.alive = true;
                self.due = None;
                self.first_success.get_or_insert(now.as_millis());
                return true;
            }
            HealthProbeOutcome::Status(status) => format!("the response has status {status}"),
            HealthProbeOutcome::Connected => "the response is not HTTP".to_owned(),
            HealthProbeOutcome::Failed(cause) => cause.clone(),
        };
        self.last_failure = Some(now.as_millis());
        self.last_failure_cause = Some(cause);
        self.quick = self.quick.max(EARLY_PROBE_DELAY);
        let interval = Duration::from_secs(check.interval_seconds);
        self.due = Some(now + self.quick.min(interval));
        self.quick = self.quick.saturating_mul(2);
        false
    }

    /// Applies the outcome of a health probe for a task that has run since `started`.
    pub fn on_outcome(
        &mut self,
        check: &HealthCheck,
        started: Timestamp,
        now: Timestamp,
        outcome: &HealthProbeOutcome,
    ) -> HealthVerdict {
        let interval = Duration::from_secs(check.interval_seconds);
        self.due = Some(now + interval);
        let cause = match outcome {
            HealthProbeOutcome::Connected => None,
            HealthProbeOutcome::Status(100..=199) if check.ignore_http1xx => {
                return HealthVerdict::Same;
            }
            HealthProbeOutcome::Status(200..=399) => None,
            HealthProbeOutcome::Status(status) => Some(format!("the response has status {status}")),
            HealthProbeOutcome::Failed(cause) => Some(cause.clone()),
        };
        let Some(cause) = cause else {
            let previous = self.alive;
            self.alive = true;
            self.consecutive_failures = 0;
            self.first_success.get_or_insert(now.as_millis());
            self.last_success = Some(now.as_millis());
            return if previous {
                HealthVerdict::Same
            } else {
                HealthVerdict::Changed
            };
        };
        self.last_failure = Some(now.as_millis());
        self.last_failure_cause = Some(cause);
        let grace = Duration::from_secs(check.grace_period_seconds);
        if self.first_success.is_none() && now < started + grace {
            self.quick = self.quick.max(EARLY_PROBE_DELAY);
            self.due = Some(now + self.quick.min(interval));
            self.quick = self.quick.saturating_mul(2);
            return HealthVerdict::Same;
        }
        let previous = self.alive;
        self.alive = false;
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
        let failures_max = check.max_consecutive_failures;
        if failures_max > 0 && self.consecutive_failures >= failures_max {
            HealthVerdict::Kill
        } else if previous || self.consecutive_failures == 1 {
            HealthVerdict::Changed
        } else {
            HealthVerdict::Same
        }
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{HealthProbeOutcome as Outcome, HealthVerdict as Verdict};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::app::CheckProtocol;

    fn check() -> HealthCheck {
        HealthCheck {
            grace_period_seconds: 10,
            ip_protocol: None,
            ignore_http1xx: false,
            interval_seconds: 5,
            max_consecutive_failures: 3,
            path: Some("/".to_owned()),
            command: None,
            port: None,
            port_index: Some(0),
            protocol: CheckProtocol::Http,
            timeout_seconds: 2,
            delay_seconds: 15,
        }
    }

    fn at(secs: u64) -> Timestamp {
        Timestamp::from_secs(secs)
    }

    #[test]
    fn each_agent_result_is_counted_once() {
        let mut state = CheckState::default();
        assert_eq!(
            state.on_agent_result(at(1), Err("sick"), true),
            HealthVerdict::Changed
        );
        assert_eq!(
            state.on_agent_result(at(2), Err("sick"), true),
            HealthVerdict::Same
        );
        assert_eq!(
            state.on_agent_result(at(3), Err("sick"), false),
            HealthVerdict::Same
        );
        assert_eq!((state.alive, state.consecutive_failures), (false, 2));
        assert_eq!(
            state.on_agent_result(at(4), Ok(()), true),
            HealthVerdict::Changed
        );
        assert_eq!(
            state.on_agent_result(at(5), Ok(()), false),
            HealthVerdict::Same
        );
        assert_eq!((state.alive, state.consecutive_failures), (true, 0));
        assert_eq!(state.last_failure_cause.as_deref(), Some("sick"));
    }

    #[test]
    fn failures_in_grace_before_any_success_do_not_count() {
        let mut state = CheckState::default();
        state.begin(at(0));
        let bad = HealthProbeOutcome::Failed("refused".to_owned());
        for second in 0..10 {
            assert_eq!(
                state.on_outcome(&check(), at(0), at(second), &bad),
                HealthVerdict::Same
            );
        }
        assert_eq!(state.consecutive_failures, 0);
        assert_eq!(
            state.on_outcome(&check(), at(0), at(10), &bad),
            HealthVerdict::Changed
        );
        assert_eq!(
            state.on_outcome(&check(), at(0), at(15), &bad),
            HealthVerdict::Same
        );
        assert_eq!(
            state.on_outcome(&check(), at(0), at(20), &bad),
            HealthVerdict::Kill
        );
    }

    #[test]
    fn the_first_success_ends_the_grace_period() {
        let mut state = CheckState::default();
        state.begin(at(0));
        assert_eq!(
            state.on_outcome(&check(), at(0), at(1), &HealthProbeOutcome::Status(200)),
            HealthVerdict::Changed
        );
        assert_eq!(
            state.on_outcome(&check(), at(0), at(2), &HealthProbeOutcome::Status(500)),
            HealthVerdict::Changed
        );
        assert!(!state.alive);
        assert_eq!(
            state.on_outcome(&check(), at(0), at(3), &HealthProbeOutcome::Status(399)),
            HealthVerdict::Changed
        );
        assert_eq!(state.consecutive_failures, 0);
    }

    #[test]
    fn zero_consecutive_failures_never_kill() {
        let never = HealthCheck {
            max_consecutive_failures: 0,
            grace_period_seconds: 0,
            ..check()
        };
        let mut state = CheckState::default();
        for second in 0..100 {
            let bad = HealthProbeOutcome::Failed("refused".to_owned());
            assert_ne!(
                state.on_outcome(&never, at(0), at(second), &bad),
                HealthVerdict::Kill
            );
        }
    }

    #[test]
    fn early_probes_come_soon_and_then_at_the_interval() {
        let mut state = CheckState::default();
        state.begin(at(0));
        let bad = HealthProbeOutcome::Failed("refused".to_owned());
        let mut now = at(0);
        let mut pauses = Vec::new();
        for _ in 0..8 {
            state.on_outcome(&check(), at(0), now, &bad);
            let due = state.due.unwrap();
            pauses.push(due.since(now).as_millis());
            now = due;
        }
        assert_eq!(pauses, [100, 200, 400, 800, 1600, 3200, 5000, 5000]);
    }
}
