//! How long the loop's allocation rounds and commits take, for Mesos' timer metrics.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_types::Timestamp;

use crate::internal::core::ActivityCounts;

/// The number of samples kept, as in a Mesos timer.
const SAMPLES_MAX: usize = 1000;

/// Mesos' suffixes, with their ranks in ten-thousandths.
const PERCENTILES: [(&str, usize); 8] = [
    ("min", 0),
    ("p50", 5000),
    ("p90", 9000),
    ("p95", 9500),
    ("p99", 9900),
    ("p999", 9990),
    ("p9999", 9999),
    ("max", 10_000),
];

/// The latest durations of one kind of work, oldest first.
#[derive(Debug, Clone, Default)]
pub(super) struct DurationSamples(VecDeque<Duration>);

impl DurationSamples {
    pub(super) fn record(&mut self, took: Duration) {
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(took);
    }

    /// The latest sample as `name`, and `name/count` and the percentiles, in milliseconds.
    pub(super) fn metrics(&self, name: &str) -> Vec<(String, f64)> {
        let millis =
            |took: Option<&Duration>| took.map_or(0.0, |duration| duration.as_secs_f64() * 1e3);
        let mut sorted = Vec::from(self.0.clone());
        sorted.sort_unstable();
        let count = super::http::number(sorted.len() as u64);
        let mut metrics = vec![
            (name.to_owned(), millis(self.0.back())),
            (format!("{name}/count"), count),
        ];
        metrics.extend(PERCENTILES.map(|(suffix, rank)| {
            let index = (sorted.len() * rank).div_ceil(10_000).saturating_sub(1);
            (format!("{name}/{suffix}"), millis(sorted.get(index)))
        }));
        metrics
    }
}

/// The timers of one leadership.
#[derive(Debug, Clone, Default)]
pub(super) struct Timings {
    /// Building the core from the registry.
    pub(super) recovery: Duration,
    pub(super) round: DurationSamples,
    /// From the request for a round to its start.
    pub(super) round_wait: DurationSamples,
    /// From a proposal to its commit.
    pub(super) commit: DurationSamples,
    /// The last sequence number and the start of each uncommitted proposal.
    proposed: VecDeque<(u64, Timestamp)>,
}

impl Timings {
    pub(super) fn on_proposed(&mut self, now: Timestamp, sequence: u64) {
        self.proposed.push_back((sequence, now));
    }

    /// Everything up to `sequence` is committed.
    pub(super) fn on_committed(&mut self, now: Timestamp, sequence: u64) {
        while let Some(&(last, since)) = self.proposed.front()
            && last <= sequence
        {
            self.proposed.pop_front();
            self.commit.record(now.since(since));
        }
    }
}

/// The loop's part of `/metrics/snapshot`.
#[derive(Debug, Default)]
pub(super) struct Statistics {
    pub(super) timings: Timings,
    pub(super) activity: ActivityCounts,
    pub(super) offered: BTreeMap<String, f64>,
    /// Proposals that are not committed yet.
    pub(super) proposals_queued: u64,
    pub(super) partial_tables: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rounded(timer: &DurationSamples) -> String {
        let all = timer.metrics("t").into_iter();
        let all: Vec<_> = all.map(|(name, n)| format!("{name}={n:.0}")).collect();
        all.join(" ")
    }

    #[test]
    fn percentiles_cover_the_latest_samples() {
        let mut timer = DurationSamples::default();
        for millis in (1..=1500).rev() {
            timer.record(Duration::from_millis(millis));
        }
        assert_eq!(
            rounded(&timer),
            "t=1 t/count=1000 t/min=1 t/p50=500 t/p90=900 t/p95=950 t/p99=990 t/p999=999 \
             t/p9999=1000 t/max=1000"
        );
    }

    #[test]
    fn one_commit_completes_all_earlier_proposals() {
        let at = |millis: u64| Timestamp::from_nanos(millis * 1_000_000);
        let mut timings = Timings::default();
        for (millis, sequence) in [(0, 1), (2, 4), (3, 6)] {
            timings.on_proposed(at(millis), sequence);
        }
        timings.on_committed(at(10), 5);
        assert!(rounded(&timings.commit).starts_with("t=8 t/count=2 t/min=8"));
    }
}
