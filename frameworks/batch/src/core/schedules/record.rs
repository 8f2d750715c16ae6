//! A schedule as it is persisted.

use allotment_framework_sdk::schedule::{Schedule, Timetable};
use allotment_proto::internal::allot::ClusterSubmission;
use allotment_types::Timestamp;

use super::ScheduleRejection;
use crate::internal::core::submit_machine::SubmitMachine;

/// The number of finished runs that a schedule remembers.
const HISTORY_MAX: usize = 20;

/// A schedule.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredSchedule {
    /// When the job runs.
    #[prost(string, tag = "1")]
    pub expression: String,
    /// `None` means UTC.
    #[prost(string, optional, tag = "2")]
    pub time_zone: Option<String>,
    /// The policy for overlapping runs.
    #[prost(string, optional, tag = "3")]
    pub overlap: Option<String>,
    /// The policy for missed runs.
    #[prost(string, optional, tag = "4")]
    pub missed: Option<String>,
    /// What each run submits, already authorized.
    #[prost(message, required, tag = "5")]
    pub job: ClusterSubmission,
    /// The machine with the job's files.
    #[prost(message, optional, tag = "6")]
    pub machine: Option<SubmitMachine>,
    /// When it got its expression, in nanoseconds since the epoch.
    #[prost(fixed64, tag = "7")]
    pub created: u64,
    /// The earliest time for which no run is recorded.
    #[prost(fixed64, optional, tag = "8")]
    pub due: Option<u64>,
    /// No run starts by itself.
    #[prost(bool, tag = "9")]
    pub is_paused: bool,
    /// Oldest first.
    #[prost(message, repeated, tag = "10")]
    pub runs: Vec<StoredScheduleRun>,
}

/// One run, or consecutive ones that were skipped.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct StoredScheduleRun {
    /// When it was due, in nanoseconds since the epoch.
    #[prost(fixed64, tag = "1")]
    pub due: u64,
    /// Its job cluster.
    #[prost(uint32, optional, tag = "2")]
    pub cluster: Option<u32>,
    /// How it ended.
    #[prost(enumeration = "ScheduleRunState", tag = "3")]
    pub state: i32,
    /// The number of runs.
    #[prost(uint32, tag = "4")]
    pub count: u32,
    /// Why it was skipped, or that a user started it.
    #[prost(string, optional, tag = "5")]
    pub note: Option<String>,
}

/// The state of a schedule's run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
pub enum ScheduleRunState {
    /// Its cluster is in the queue.
    Unfinished = 0,
    /// All its jobs succeeded.
    Succeeded = 1,
    /// A job failed.
    Failed = 2,
    /// A job was removed.
    Removed = 3,
    /// No job was submitted.
    Skipped = 4,
}

impl ScheduleRunState {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Unfinished => "unfinished",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Removed => "removed",
            Self::Skipped => "skipped",
        }
    }
}

impl StoredSchedule {
    pub(super) fn parse(&self) -> Result<Schedule, ScheduleRejection> {
        let timetable = Timetable::parse(&self.expression, self.time_zone.as_deref());
        let timetable = timetable.map_err(|error| ScheduleRejection::Times(error.to_string()))?;
        let overlap = self.overlap.as_deref().map(str::parse).transpose()?;
        let missed = self.missed.as_deref().map(str::parse).transpose()?;
        let schedule = Schedule::new(timetable, Timestamp::from_nanos(self.created));
        Ok(schedule.with_policies(overlap.unwrap_or_default(), missed.unwrap_or_default())?)
    }

    /// The clusters of its unfinished runs, oldest first.
    pub(super) fn unfinished(&self) -> impl DoubleEndedIterator<Item = u32> {
        let runs = self.runs.iter();
        runs.filter_map(|run| {
            run.cluster
                .filter(|_| run.state() == ScheduleRunState::Unfinished)
        })
    }

    pub(super) fn add_run(&mut self, run: StoredScheduleRun) {
        // Otherwise the skips during one long run would be the whole history.
        if let Some(last) = self.runs.last_mut()
            && (last.cluster, run.cluster) == (None, None)
            && last.note == run.note
        {
            last.count = last.count.saturating_add(run.count);
            return;
        }
        self.runs.push(run);
        let n_finished = self.runs.len() - self.unfinished().count();
        let mut n_surplus = n_finished.saturating_sub(HISTORY_MAX);
        self.runs.retain(|run| {
            let is_dropped = n_surplus > 0 && run.state() != ScheduleRunState::Unfinished;
            n_surplus -= usize::from(is_dropped);
            !is_dropped
        });
    }
}
