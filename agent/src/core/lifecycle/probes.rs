//! The schedule and the thresholds of startup, liveness and readiness probes. The edge runs them
//! like checks.

use std::time::Duration;

use allotment_types::Timestamp;

use super::super::check::{NOT_MADE_PAUSE, Probe, Probed, Which};

/// The first probe waits this long, or one interval if that is shorter. A server is rarely
/// listening at the instant it starts, and the second probe is a whole interval away.
const HEAD_START: Duration = Duration::from_secs(1);

/// The network action of a probe or hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// A port of the task.
    pub port: u16,
    /// Connect to the loopback address of the task's network instead of the task's address.
    pub on_loopback: bool,
    /// The protocol spoken after connecting.
    pub exchange: Exchange,
}

/// The protocol of a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Exchange {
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
pub(in super::super) struct Prober {
    pub(in super::super) which: Which,
    pub(in super::super) probe: Probe,
    pub(super) delay: Duration,
    pub(super) interval: Duration,
    pub(in super::super) timeout: Duration,
    /// The numbers of consecutive successes and failures at which the probe passes or fails.
    pub(super) thresholds: (u32, u32),
    pub(in super::super) grace: Option<Duration>,
    /// `None` while a probe is under way, and before the program runs.
    pub(in super::super) due_at: Option<Timestamp>,
    /// The current consecutive successes and failures.
    pub(super) streaks: (u32, u32),
}

/// The effect of one probe result, given the thresholds.
#[derive(Debug)]
pub(in super::super) enum Finding {
    Undecided,
    Passes,
    /// The first failure after a success or a start, below the threshold.
    Falters(String),
    Fails(String),
}

impl Prober {
    /// Schedules the first probe of a program that has run since `started_at`.
    pub(in super::super) fn begin(&mut self, now: Timestamp, started_at: Timestamp) {
        let soon = now + self.interval.min(HEAD_START);
        self.due_at = Some(soon.max(started_at + self.delay));
        self.streaks = (0, 0);
    }

    pub(in super::super) fn on_probed(&mut self, now: Timestamp, probed: &Probed) -> Finding {
        if matches!(probed, Probed::NotMade(_)) {
            self.due_at = Some(now + self.interval.min(NOT_MADE_PAUSE));
            return Finding::Undecided;
        }
        self.due_at = Some(now + self.interval);
        let fault = probed.fault();
        self.streaks = match fault {
            None => (self.streaks.0.saturating_add(1), 0),
            Some(_) => (0, self.streaks.1.saturating_add(1)),
        };
        match fault {
            None if self.streaks.0 >= self.thresholds.0 => Finding::Passes,
            Some(why) if self.streaks.1 >= self.thresholds.1 => Finding::Fails(why),
            Some(why) if self.streaks.1 == 1 => Finding::Falters(why),
            None | Some(_) => Finding::Undecided,
        }
    }

    /// Whether the latest result was the first failure in a row.
    pub(in super::super) const fn has_just_failed(&self) -> bool {
        self.streaks.1 == 1
    }
}
