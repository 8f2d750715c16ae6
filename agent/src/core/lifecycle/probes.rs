//! The schedule and the thresholds of startup, liveness and readiness probes. The edge runs them
//! like checks.

use std::time::Duration;

use allotment_types::Timestamp;

use super::super::check::{CheckKind, CheckProbe, CheckProbeResult, NOT_ATTEMPTED_RETRY_DELAY};

/// The first probe waits this long, or one interval if that is shorter. A server is rarely
/// listening at the instant it starts, and the second probe is a whole interval away.
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(1);

/// The network action of a probe or hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeRequest {
    /// A port of the task.
    pub port: u16,
    /// Connect to the loopback address of the task's network instead of the task's address.
    pub on_loopback: bool,
    /// The protocol spoken after connecting.
    pub protocol: ProbeProtocol,
}

/// The protocol of a [`ProbeRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeProtocol {
    /// A successful connection passes the probe.
    Tcp,
    /// A GET request.
    Http {
        /// Certificates are not verified.
        tls: bool,
        /// Starts with a slash.
        path: String,
        /// Headers that replace the default headers of the same name.
        headers: http::HeaderMap,
    },
    /// The gRPC health check of this service.
    Grpc(String),
}

/// One probe of one task.
#[derive(Debug)]
pub(in super::super) struct LifecycleProber {
    pub(in super::super) kind: CheckKind,
    pub(in super::super) probe: CheckProbe,
    pub(super) delay: Duration,
    pub(super) interval: Duration,
    pub(in super::super) timeout: Duration,
    /// The numbers of consecutive successes and failures at which the probe passes or fails.
    pub(super) thresholds: ProbeResultCounts,
    pub(in super::super) grace: Option<Duration>,
    /// `None` while a probe is under way, and before the program runs.
    pub(in super::super) due_at: Option<Timestamp>,
    /// The current consecutive successes and failures.
    pub(super) streaks: ProbeResultCounts,
}

/// Numbers of consecutive probe results.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ProbeResultCounts {
    pub(super) successes: u32,
    pub(super) failures: u32,
}

/// The effect of one probe result, given the thresholds.
#[derive(Debug)]
pub(in super::super) enum ProbeEvaluation {
    Undecided,
    Passes,
    /// The first failure after a success or a start, below the threshold.
    FirstFailure(String),
    Fails(String),
}

impl LifecycleProber {
    /// Schedules the first probe of a program that has run since `started_at`.
    pub(in super::super) fn start(&mut self, now: Timestamp, started_at: Timestamp) {
        let soon = now + self.interval.min(FIRST_PROBE_DELAY);
        self.due_at = Some(soon.max(started_at + self.delay));
        self.streaks = ProbeResultCounts::default();
    }

    pub(in super::super) fn on_probed(
        &mut self,
        now: Timestamp,
        probed: &CheckProbeResult,
    ) -> ProbeEvaluation {
        if matches!(probed, CheckProbeResult::NotAttempted(_)) {
            self.due_at = Some(now + self.interval.min(NOT_ATTEMPTED_RETRY_DELAY));
            return ProbeEvaluation::Undecided;
        }
        self.due_at = Some(now + self.interval);
        let fault = probed.failure_reason();
        self.streaks = match fault {
            None => ProbeResultCounts {
                successes: self.streaks.successes.saturating_add(1),
                failures: 0,
            },
            Some(_) => ProbeResultCounts {
                successes: 0,
                failures: self.streaks.failures.saturating_add(1),
            },
        };
        match fault {
            None if self.streaks.successes >= self.thresholds.successes => ProbeEvaluation::Passes,
            Some(reason) if self.streaks.failures >= self.thresholds.failures => {
                ProbeEvaluation::Fails(reason)
            }
            Some(reason) if self.streaks.failures == 1 => ProbeEvaluation::FirstFailure(reason),
            None | Some(_) => ProbeEvaluation::Undecided,
        }
    }

    /// Whether the latest result was the first failure in a row.
    pub(in super::super) const fn has_just_failed(&self) -> bool {
        self.streaks.failures == 1
    }
}
