//! Allocated and used resources of one task or executor, multiplied by time.

use std::time::Duration;

use allotment_proto::allot::{TaskExit, UsageAccount, UsageAmounts};
use allotment_proto::usage::HOUR;
use allotment_types::{ResourceName, Resources, Timestamp};

use super::history::UsageHistory;
use super::outbox::{UsageOutbox, hour_start};

/// The longest interval charged at once. Samples are seconds apart, so a longer one means that the
/// clock was set forward or the machine was suspended.
const INTERVAL_MAX: Duration = Duration::from_secs(600);
const MIB: f64 = 1024.0 * 1024.0;

/// One sample of a container.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct UsageReading {
    /// CPU time since the container started.
    pub cpu_seconds: f64,
    /// Resident memory.
    pub memory_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MeterOrigin {
    Launched,
    /// An earlier agent process has charged an unknown part of the container's CPU time.
    Recovered,
}

#[derive(Debug)]
pub(super) struct Meter {
    account: UsageAccount,
    allocated: Resources,
    origin: MeterOrigin,
    charged_until: Timestamp,
    charged_cpu_seconds: f64,
    /// The CPU time of the task's earlier containers.
    earlier_cpu_seconds: f64,
    latest: Option<UsageReading>,
    pub(super) history: UsageHistory,
}

impl Meter {
    pub(super) fn new(
        now: Timestamp,
        account: UsageAccount,
        allocated: &Resources,
        origin: MeterOrigin,
    ) -> Self {
        Self {
            account,
            allocated: allocated.clone(),
            origin,
            charged_until: now,
            charged_cpu_seconds: 0.0,
            earlier_cpu_seconds: 0.0,
            latest: None,
            history: UsageHistory::default(),
        }
    }

    pub(super) fn on_reading(&mut self, now: Timestamp, mut reading: UsageReading) {
        reading.cpu_seconds += self.earlier_cpu_seconds;
        if self.origin == MeterOrigin::Recovered && self.latest.is_none() {
            self.charged_cpu_seconds = reading.cpu_seconds;
        }
        // A sample misses a process that exits while the tree is read. The next one includes its
        // CPU time again, in the parent's.
        reading.cpu_seconds = reading.cpu_seconds.max(self.charged_cpu_seconds);
        self.latest = Some(reading);
        self.history.push(now, reading);
    }

    /// Takes the kernel's totals, which also cover a task that exited before its first sample.
    pub(super) fn on_exit(&mut self, exit: &TaskExit) {
        // A destroyed container reports the totals of its init, which may have run earlier tasks.
        let was_destroyed = exit.signal == Some(libc::SIGKILL);
        if self.origin == MeterOrigin::Launched && !was_destroyed {
            let cpu = Duration::from_nanos(exit.user_cpu_ns.saturating_add(exit.system_cpu_ns));
            self.latest = Some(UsageReading {
                cpu_seconds: (self.earlier_cpu_seconds + cpu.as_secs_f64())
                    .max(self.charged_cpu_seconds),
                memory_bytes: self
                    .latest
                    .map_or(exit.max_rss_bytes, |last| last.memory_bytes),
            });
        }
    }

    /// Prepares the meter for the task's next container. Call it right after [`Self::charge`].
    pub(super) fn on_restart(&mut self) {
        self.earlier_cpu_seconds = self.charged_cpu_seconds;
        self.origin = MeterOrigin::Launched;
        if let Some(latest) = &mut self.latest {
            latest.memory_bytes = 0;
        }
    }

    /// Charges the time since the previous call, split at hour boundaries.
    pub(super) fn charge(&mut self, now: Timestamp, outbox: &mut UsageOutbox) {
        let interval = now.since(self.charged_until).min(INTERVAL_MAX);
        self.charged_until = now;
        let cpu_seconds = self.latest.map(|latest| {
            latest.cpu_seconds
                - std::mem::replace(&mut self.charged_cpu_seconds, latest.cpu_seconds)
        });
        let mut add = |hour, time: Duration, share: f64| {
            let seconds = time.as_secs_f64();
            let amounts = UsageAmounts {
                allocated_core_seconds: self.allocated.cpus().as_f64() * seconds,
                allocated_mib_seconds: self.allocated.mem().as_f64() * seconds,
                allocated_gpu_seconds: self.allocated.scalar(&ResourceName::GPUS).as_f64()
                    * seconds,
                used_core_seconds: cpu_seconds.map(|total_seconds| total_seconds * share),
                used_mib_seconds: self
                    .latest
                    .map(|last| last.memory_bytes as f64 / MIB * seconds),
                tasks_started: 0,
            };
            outbox.add(hour, self.account.clone(), amounts);
        };
        let hour = hour_start(now);
        let in_hour = now.since(Timestamp::from_secs(hour));
        if interval <= in_hour {
            add(hour, interval, 1.0);
        } else {
            let share = in_hour.div_duration_f64(interval);
            add(hour.saturating_sub(HOUR), interval - in_hour, 1.0 - share);
            add(hour, in_hour, share);
        }
    }
}
