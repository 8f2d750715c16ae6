//! The status of each job, as it follows from the events of a log.

use std::collections::BTreeMap;

use super::event_log::{ParsedLogEvent, code};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LoggedJobStatus {
    Idle,
    Running,
    Held,
    Suspended,
    Completed,
    Removed,
}

impl LoggedJobStatus {
    /// The status that an event leaves its job in, if it sets one.
    pub(super) const fn after(event: &ParsedLogEvent) -> Option<Self> {
        Some(match event.code {
            code::SUBMITTED
            | code::EVICTED
            | code::SHADOW_EXCEPTION
            | code::RELEASED
            | code::RECONNECT_FAILED => Self::Idle,
            code::EXECUTING | code::UNSUSPENDED => Self::Running,
            code::HELD => Self::Held,
            code::SUSPENDED => Self::Suspended,
            code::TERMINATED => Self::Completed,
            code::ABORTED => Self::Removed,
            _ => return None,
        })
    }

    pub(super) const fn is_active(self) -> bool {
        !matches!(self, Self::Completed | Self::Removed)
    }
}

/// The number of jobs in each status.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct JobStatusCounts([usize; 6]);

impl JobStatusCounts {
    pub(super) const fn of(&self, status: LoggedJobStatus) -> usize {
        self.0[status as usize]
    }

    pub(super) fn total(&self) -> usize {
        self.0.iter().sum()
    }

    pub(super) const fn ended(&self) -> usize {
        self.of(LoggedJobStatus::Completed) + self.of(LoggedJobStatus::Removed)
    }

    pub(super) fn active(&self) -> usize {
        self.total() - self.ended()
    }

    pub(super) fn add(&mut self, other: &Self) {
        for (total, other) in self.0.iter_mut().zip(other.0) {
            *total += other;
        }
    }

    fn change(&mut self, from: Option<LoggedJobStatus>, to: LoggedJobStatus) {
        if let Some(from) = from {
            self.0[from as usize] -= 1;
        }
        self.0[to as usize] += 1;
    }
}

#[derive(Debug, Default)]
pub(super) struct LoggedCluster {
    pub(super) jobs: BTreeMap<u32, LoggedJobStatus>,
    pub(super) counts: JobStatusCounts,
    /// Between events 035 and 036, when more jobs may appear.
    is_materializing: bool,
}

#[derive(Debug, Default)]
pub(super) struct LogState {
    pub(super) clusters: BTreeMap<u32, LoggedCluster>,
    pub(super) counts: JobStatusCounts,
    n_materializing: usize,
}

impl LogState {
    pub(super) fn apply(&mut self, event: &ParsedLogEvent) {
        if let code::CLUSTER_SUBMITTED | code::CLUSTER_REMOVED = event.code {
            let cluster = self.clusters.entry(event.cluster).or_default();
            self.n_materializing -= usize::from(cluster.is_materializing);
            cluster.is_materializing = event.code == code::CLUSTER_SUBMITTED;
            self.n_materializing += usize::from(cluster.is_materializing);
        } else if let (Some(proc), Some(status)) = (event.proc, LoggedJobStatus::after(event)) {
            let cluster = self.clusters.entry(event.cluster).or_default();
            let before = cluster.jobs.get(&proc).copied();
            // A new queue reuses job ids, so a submission replaces a job that has ended.
            if event.code == code::SUBMITTED || before.is_none_or(LoggedJobStatus::is_active) {
                cluster.jobs.insert(proc, status);
                cluster.counts.change(before, status);
                self.counts.change(before, status);
            }
        }
    }

    /// Whether a cluster may still materialize jobs.
    pub(super) const fn is_materializing(&self) -> bool {
        self.n_materializing > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_open_between_its_cluster_events() {
        let mut state = LogState::default();
        let mut apply = |code, proc| {
            state.apply(&ParsedLogEvent {
                code,
                cluster: 1,
                proc,
                text: String::new(),
            });
            (state.counts.active(), state.is_materializing())
        };
        assert_eq!(apply(code::CLUSTER_SUBMITTED, None), (0, true));
        assert_eq!(apply(code::SUBMITTED, Some(0)), (1, true));
        assert_eq!(apply(code::ABORTED, Some(0)), (0, true));
        assert_eq!(apply(code::EVICTED, Some(0)), (0, true));
        assert_eq!(apply(code::IMAGE_SIZE, Some(1)), (0, true));
        assert_eq!(apply(code::CLUSTER_REMOVED, None), (0, false));
        assert_eq!(apply(code::SUBMITTED, Some(0)), (1, false));
    }
}
