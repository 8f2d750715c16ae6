//! The times of a schedule, in its time zone.

use std::time::Duration;

use allotment_types::Timestamp;
use croner::Cron;
use jiff::Span;
use jiff::tz::{Offset, TimeZone};

/// The times that an expression names.
///
/// Around a change to or from summer time, a cron expression with fixed hours runs once for each
/// time that it names: right after the change if that time is skipped, and in the first pass if it
/// is repeated. With `*` as its hour, it follows the clock.
#[derive(Debug, Clone)]
pub struct Timetable {
    pub(super) rule: TimeRule,
    pub(super) zone: TimeZone,
}

#[derive(Debug, Clone)]
pub(super) enum TimeRule {
    Every(Duration),
    Cron {
        pattern: Box<Cron>,
        has_fixed_hours: bool,
    },
    /// An ISO 8601 repeating interval.
    Repeating {
        /// `None`: when the schedule is created.
        start: Option<jiff::Timestamp>,
        period: Box<Span>,
        count: Option<u32>,
    },
}

fn to_jiff(time: Timestamp) -> Option<jiff::Timestamp> {
    jiff::Timestamp::from_nanosecond(time.as_nanos().into()).ok()
}

fn from_jiff(time: jiff::Timestamp) -> Option<Timestamp> {
    time.as_nanosecond()
        .try_into()
        .ok()
        .map(Timestamp::from_nanos)
}

impl Timetable {
    /// The same expression in another time zone.
    #[must_use]
    pub fn in_zone(self, zone: TimeZone) -> Self {
        Self { zone, ..self }
    }

    pub(super) const fn starts_at_once(&self) -> bool {
        matches!(self.rule, TimeRule::Repeating { start: None, .. })
    }

    /// The first time that is later than `time`. Intervals count from `origin`.
    pub fn next_after(&self, origin: Timestamp, time: Timestamp) -> Option<Timestamp> {
        match &self.rule {
            TimeRule::Every(period) => {
                let n_periods = time.since(origin).as_nanos() / period.as_nanos() + 1;
                let elapsed = u64::try_from(n_periods * period.as_nanos()).ok()?;
                Some(origin + Duration::from_nanos(elapsed))
            }
            TimeRule::Cron {
                pattern,
                has_fixed_hours,
            } => from_jiff(self.next_match(pattern, *has_fixed_hours, to_jiff(time)?)?),
            TimeRule::Repeating {
                start,
                period,
                count,
            } => {
                let start = start.or_else(|| to_jiff(origin))?;
                from_jiff(self.next_repetition(start, **period, *count, to_jiff(time)?)?)
            }
        }
    }

    /// Searches one stretch of constant UTC offset after another.
    fn next_match(
        &self,
        pattern: &Cron,
        has_fixed_hours: bool,
        time: jiff::Timestamp,
    ) -> Option<jiff::Timestamp> {
        let (mut after, mut stretch) = (time.as_second(), time);
        loop {
            let offset = self.zone.to_offset(stretch);
            let seconds = |offset: Offset| i64::from(offset.seconds());
            let clock = chrono::DateTime::from_timestamp(after + seconds(offset), 0)?;
            let clock = pattern
                .find_next_occurrence(&clock, false)
                .ok()?
                .timestamp();
            let found = jiff::Timestamp::from_second(clock - seconds(offset)).ok()?;
            let change = self.zone.following(stretch).next();
            if let Some(change) = change.filter(|change| change.timestamp() <= found) {
                stretch = change.timestamp();
                if has_fixed_hours && clock < stretch.as_second() + seconds(change.offset()) {
                    return Some(stretch);
                }
                after = stretch.as_second() - 1;
                continue;
            }
            let first_pass = self.zone.to_ambiguous_timestamp(offset.to_datetime(found));
            if !has_fixed_hours || first_pass.earlier().ok()? == found {
                return Some(found);
            }
            after = found.as_second();
        }
    }

    /// A binary search, because months and days differ in length.
    fn next_repetition(
        &self,
        start: jiff::Timestamp,
        period: Span,
        count: Option<u32>,
        time: jiff::Timestamp,
    ) -> Option<jiff::Timestamp> {
        let start = start.to_zoned(self.zone.clone());
        let nth = |n: u32| {
            let elapsed = period.checked_mul(n.into()).ok()?;
            Some(start.checked_add(elapsed).ok()?.timestamp())
        };
        let count = count.unwrap_or(u32::MAX);
        let (mut low, mut high) = (0, count);
        while low < high {
            let middle = low + (high - low) / 2;
            match nth(middle).is_some_and(|at| at <= time) {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        nth(low).filter(|_| low < count)
    }
}
