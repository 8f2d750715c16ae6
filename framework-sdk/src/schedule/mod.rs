//! Schedules: when recurring work is due, and what happens to overlapping and missed runs.
//!
//! Everything here is pure. A framework stores one time for each schedule, the next one that is
//! due, in the same commit as the run that it starts. A failover then neither loses nor repeats a
//! run.
//!
//! ```
//! use allotment_framework_sdk::Timestamp;
//! use allotment_framework_sdk::schedule::{Schedule, Timetable};
//!
//! let created = Timestamp::from_secs(1000);
//! let schedule = Schedule::new(Timetable::parse("@every 30s", None)?, created);
//! let mut due = schedule.first_due();
//! assert!(schedule.advance(&mut due, Timestamp::from_secs(1029), None).is_none());
//! let firing = schedule.advance(&mut due, Timestamp::from_secs(1030), None).unwrap();
//! assert_eq!(firing.start, Some(Timestamp::from_secs(1030)));
//! assert_eq!(due, Some(Timestamp::from_secs(1060)));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! - this file: the policies. `timetable`: the times. `parse`: the expressions.

mod parse;
#[cfg(test)]
mod tests;
mod timetable;
mod wrapping;

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use allotment_types::Timestamp;

pub use parse::TimetableError;
pub use timetable::Timetable;

/// A run counts as missed once it is this late. A failover takes less.
pub const MISSED_AFTER: Duration = Duration::from_secs(60);
/// Missed runs are counted up to this number, so that a long outage costs little time.
pub const MISSED_COUNT_MAX: u32 = 100;

/// What happens to a run that is due while the previous one is unfinished.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OverlapPolicy {
    /// It does not run.
    #[default]
    Skip,
    /// It runs when the previous one has finished.
    Queue,
    /// It stops the previous one.
    Replace,
    /// Both run.
    Allow,
}

/// What happens to runs that are later than [`MISSED_AFTER`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum MissedPolicy {
    /// One run stands for all of them.
    #[default]
    Once,
    /// All run, one after another.
    All,
    /// None runs.
    Skip,
}

/// An invalid policy, or an invalid pair of them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SchedulePolicyError {
    /// Not the name of an [`OverlapPolicy`].
    #[error("\"{0:.100}\" is not a policy for overlapping runs; use skip, queue, replace or allow")]
    Overlap(String),
    /// Not the name of a [`MissedPolicy`].
    #[error("\"{0:.100}\" is not a policy for missed runs; use once, all or skip")]
    Missed(String),
    /// One policy would drop the runs that the other keeps.
    #[error("overlap {0} contradicts missed {1}; use missed once, or another policy for overlap")]
    Contradiction(OverlapPolicy, MissedPolicy),
}

impl FromStr for OverlapPolicy {
    type Err = SchedulePolicyError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        [Self::Skip, Self::Queue, Self::Replace, Self::Allow]
            .into_iter()
            .find(|policy| policy.to_string().eq_ignore_ascii_case(text.trim()))
            .ok_or_else(|| SchedulePolicyError::Overlap(text.to_owned()))
    }
}

impl FromStr for MissedPolicy {
    type Err = SchedulePolicyError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        [Self::Once, Self::All, Self::Skip]
            .into_iter()
            .find(|policy| policy.to_string().eq_ignore_ascii_case(text.trim()))
            .ok_or_else(|| SchedulePolicyError::Missed(text.to_owned()))
    }
}

impl fmt::Display for OverlapPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Skip => "skip",
            Self::Queue => "queue",
            Self::Replace => "replace",
            Self::Allow => "allow",
        })
    }
}

impl fmt::Display for MissedPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Once => "once",
            Self::All => "all",
            Self::Skip => "skip",
        })
    }
}

/// A timetable with its policies.
#[derive(Debug, Clone)]
pub struct Schedule {
    timetable: Timetable,
    created: Timestamp,
    overlap: OverlapPolicy,
    missed: MissedPolicy,
}

/// The decision about runs that have become due.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Firing {
    /// Start the run that was due at this time.
    pub start: Option<Timestamp>,
    /// Stop the unfinished runs first.
    pub replaces: bool,
    /// The runs that do not start.
    pub skipped: Option<SkippedRuns>,
}

/// Consecutive runs that do not start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct SkippedRuns {
    /// When the first was due.
    pub due: Timestamp,
    /// At most [`MISSED_COUNT_MAX`].
    pub count: u32,
    /// They were too late. Otherwise the previous run was unfinished.
    pub were_missed: bool,
}

impl fmt::Display for SkippedRuns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let late = MISSED_AFTER.as_secs();
        match (self.were_missed, self.count) {
            (false, _) => f.write_str("the previous run was unfinished"),
            (true, 1) => write!(f, "it was more than {late} s late"),
            (true, MISSED_COUNT_MAX) => write!(
                f,
                "{MISSED_COUNT_MAX} or more runs were more than {late} s late"
            ),
            (true, count) => write!(f, "{count} runs were more than {late} s late"),
        }
    }
}

impl Schedule {
    /// A schedule with the default policies. Intervals count from `created`.
    pub fn new(timetable: Timetable, created: Timestamp) -> Self {
        Self {
            timetable,
            created,
            overlap: OverlapPolicy::default(),
            missed: MissedPolicy::default(),
        }
    }

    /// Sets the policies.
    ///
    /// # Errors
    /// They contradict each other.
    pub fn with_policies(
        self,
        overlap: OverlapPolicy,
        missed: MissedPolicy,
    ) -> Result<Self, SchedulePolicyError> {
        match (overlap, missed) {
            (OverlapPolicy::Queue, MissedPolicy::Skip)
            | (OverlapPolicy::Replace, MissedPolicy::All) => {
                Err(SchedulePolicyError::Contradiction(overlap, missed))
            }
            _ => Ok(Self {
                overlap,
                missed,
                ..self
            }),
        }
    }

    /// The policy for overlapping runs.
    pub const fn overlap(&self) -> OverlapPolicy {
        self.overlap
    }

    /// The policy for missed runs.
    pub const fn missed(&self) -> MissedPolicy {
        self.missed
    }

    /// When the first run is due; `None` if all times are in the past.
    pub fn first_due(&self) -> Option<Timestamp> {
        match self.timetable.starts_at_once() {
            true => Some(self.created),
            false => self.next_after(self.created),
        }
    }

    /// The first time that is later than `time`.
    pub fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        self.timetable.next_after(self.created, time)
    }

    /// Decides about the run that is `due`, and moves `due` past all runs that it has decided.
    /// `unfinished_since` is the start of the latest unfinished run.
    ///
    /// Returns `None` if there is nothing to decide yet. Call it again at `due`, or, if that has
    /// passed, when the unfinished run ends.
    pub fn advance(
        &self,
        due: &mut Option<Timestamp>,
        now: Timestamp,
        unfinished_since: Option<Timestamp>,
    ) -> Option<Firing> {
        let time = due.filter(|time| *time <= now)?;
        let is_missed = time + MISSED_AFTER < now;
        if is_missed && self.missed == MissedPolicy::Skip {
            return Some(Firing {
                skipped: self.skip_missed(due, now),
                ..Firing::default()
            });
        }
        let mut firing = Firing {
            start: Some(time),
            ..Firing::default()
        };
        match (self.overlap, unfinished_since) {
            (_, None) => {}
            (OverlapPolicy::Replace, Some(_)) => firing.replaces = true,
            (OverlapPolicy::Allow, Some(_)) if !is_missed || self.missed != MissedPolicy::All => {}
            // A run that was due before the unfinished one started is only late.
            (OverlapPolicy::Skip, Some(since)) if !is_missed && since <= time => {
                firing.start = None;
                firing.skipped = Some(SkippedRuns {
                    due: time,
                    count: 1,
                    were_missed: false,
                });
            }
            (_, Some(_)) => return None,
        }
        *due = self.next_after(time);
        if is_missed && self.missed == MissedPolicy::Once {
            firing.skipped = self.skip_missed(due, now);
        }
        Some(firing)
    }

    /// Moves `due` past the missed runs.
    fn skip_missed(&self, due: &mut Option<Timestamp>, now: Timestamp) -> Option<SkippedRuns> {
        let is_missed = |time: &Timestamp| *time + MISSED_AFTER < now;
        let mut skipped = SkippedRuns {
            due: due.filter(is_missed)?,
            count: 0,
            were_missed: true,
        };
        while let Some(time) = due.filter(is_missed) {
            skipped.count += 1;
            if skipped.count == MISSED_COUNT_MAX {
                let last_missed = now.since(Timestamp::ZERO + MISSED_AFTER);
                *due = self.next_after(Timestamp::ZERO + last_missed);
                break;
            }
            *due = self.next_after(time);
        }
        Some(skipped)
    }
}
