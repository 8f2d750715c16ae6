//! Hourly sums that the master has not recorded yet, sent one numbered report at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_proto::allot::{UsageAccount, UsageAmounts, UsageLine, UsageReport};
use allotment_proto::usage::{HOUR, REPORT_LINES_MAX};
use allotment_types::Timestamp;

/// Each report costs the masters about 100 bytes of replicated log.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// A week of 100 accounts. Beyond this the oldest lines are dropped.
pub(super) const LINES_MAX: usize = 17_000;

#[derive(Debug)]
pub(super) struct UsageOutbox {
    process: u64,
    sequence: u64,
    lines: BTreeMap<(u64, UsageAccount), UsageAmounts>,
    /// The unacknowledged report. Its lines never change: the master may have recorded them
    /// already.
    in_flight: Option<UsageReport>,
    /// `None` until the edge starts sampling.
    last_due: Option<Timestamp>,
}

/// The start of the hour, in seconds since the Unix epoch.
pub(super) const fn hour_start(time: Timestamp) -> u64 {
    time.as_millis() / 1000 / HOUR * HOUR
}

impl UsageOutbox {
    pub(super) const fn new(process: u64) -> Self {
        Self {
            process,
            sequence: 0,
            lines: BTreeMap::new(),
            in_flight: None,
            last_due: None,
        }
    }

    pub(super) fn add(&mut self, hour: u64, account: UsageAccount, amounts: UsageAmounts) {
        *self.lines.entry((hour, account)).or_default() += amounts;
        if self.lines.len() > LINES_MAX {
            self.lines.pop_first();
        }
    }

    pub(super) fn count_task(&mut self, now: Timestamp, account: UsageAccount) {
        let amounts = UsageAmounts {
            tasks_started: 1,
            ..UsageAmounts::default()
        };
        self.add(hour_start(now), account, amounts);
    }

    /// The report to send or resend now.
    pub(super) fn due(&mut self, now: Timestamp) -> Option<UsageReport> {
        if self
            .last_due
            .is_some_and(|last| (last..last + REPORT_INTERVAL).contains(&now))
        {
            return None;
        }
        self.last_due = Some(now);
        self.in_flight = self.take_report(now);
        self.in_flight.clone()
    }

    /// All remaining reports, in order. An agent that never sampled reports nothing.
    pub(super) fn drain(&mut self, now: Timestamp) -> Vec<UsageReport> {
        if self.last_due.is_none() {
            return Vec::new();
        }
        std::iter::from_fn(|| self.take_report(now)).collect()
    }

    pub(super) fn on_recorded(&mut self, sequence: u64) {
        self.in_flight.take_if(|report| report.sequence <= sequence);
    }

    fn take_report(&mut self, now: Timestamp) -> Option<UsageReport> {
        let sent_at = now.as_millis() / 1000;
        if let Some(report) = self.in_flight.take() {
            return Some(UsageReport { sent_at, ..report });
        }
        if self.lines.is_empty() {
            return None;
        }
        self.sequence += 1;
        let lines = std::iter::from_fn(|| self.lines.pop_first())
            .take(REPORT_LINES_MAX)
            .map(|((hour, account), amounts)| UsageLine {
                hour,
                account,
                amounts,
            })
            .collect();
        Some(UsageReport {
            process: self.process,
            sequence: self.sequence,
            sent_at,
            lines,
        })
    }
}
