//! The samples of one task over its whole life, in bounded memory.

use allotment_types::Timestamp;

use super::UsageReading;

/// About one point for every two pixels of a plot. Even, because points are merged in pairs.
pub(super) const POINTS_MAX: usize = 240;

/// One or more consecutive samples: the last time, the last CPU time and the highest memory.
pub type UsagePoint = (Timestamp, UsageReading);

#[derive(Debug, Default)]
pub(super) struct UsageHistory {
    points: Vec<UsagePoint>,
    n_samples: u64,
    /// Each point covers 2 to the power of this many samples.
    n_halvings: u32,
}

fn merge((_, earlier): UsagePoint, (time, later): UsagePoint) -> UsagePoint {
    let memory_bytes = earlier.memory_bytes.max(later.memory_bytes);
    (
        time,
        UsageReading {
            memory_bytes,
            ..later
        },
    )
}

impl UsageHistory {
    pub(super) fn points(&self) -> &[UsagePoint] {
        &self.points
    }

    pub(super) fn push(&mut self, now: Timestamp, reading: UsageReading) {
        let starts_point = self.n_samples.is_multiple_of(1 << self.n_halvings);
        self.n_samples += 1;
        if !starts_point && let Some(last) = self.points.last_mut() {
            *last = merge(*last, (now, reading));
            return;
        }
        if self.points.len() == POINTS_MAX {
            let (pairs, _) = self.points.as_chunks();
            self.points = pairs.iter().map(|[a, b]| merge(*a, *b)).collect();
            self.n_halvings += 1;
        }
        self.points.push((now, reading));
    }
}
