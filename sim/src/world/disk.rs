//! The masters' disks: every write takes time, and a crash loses or tears unfinished writes.
//!
//! As in the real I/O layer, all writes queued while the disk is busy become one block and one
//! sync, and a failed write terminates the process.

use std::time::Duration;

use allotment_master::internal::replica::ReplicaInput;
use allotment_raft::RaftMemberInput;
use allotment_types::Timestamp;
use fastrand::Rng;

use super::{InvariantResult, SimWorld, WorldEvent};
use crate::error::broken;
use crate::faults::SimCrashPoint;
use crate::faults::injected_bug::InjectedBug;
use crate::rng;

/// How long a master with a full disk stays down before it is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// How long a disk that acknowledges early keeps a write in its cache.
const CACHED: Duration = Duration::from_secs(5);
/// The maximum number of bytes of an unfinished write that may reach the disk.
const TORN_MAX: usize = 4096;

/// The condition of a master's disk.
#[derive(Debug)]
pub(super) struct SimMasterDisk {
    rng: Rng,
    pub(super) slow_until: Timestamp,
    pub(super) full_until: Timestamp,
}

impl SimMasterDisk {
    pub(super) fn new(rng: Rng) -> Self {
        Self {
            rng,
            slow_until: Timestamp::ZERO,
            full_until: Timestamp::ZERO,
        }
    }

    fn duration(&mut self, now: Timestamp) -> Duration {
        let (low, high) = if now < self.slow_until {
            (Duration::from_millis(20), Duration::from_secs(2))
        } else {
            (Duration::from_micros(100), Duration::from_millis(3))
        };
        rng::between(&mut self.rng, low, high)
    }

    /// How much of the unfinished write survives a crash, and whether it has a hole.
    fn torn(&mut self) -> (usize, bool) {
        (self.rng.usize(0..TORN_MAX), self.rng.bool())
    }
}

impl SimWorld {
    /// Starts writing the queued records, unless the disk is busy.
    pub(super) fn start_write(&mut self, master: usize) -> InvariantResult {
        let now = self.now();
        let Some(node) = self.masters.get_mut(master) else {
            return Ok(());
        };
        let Some(process) = &mut node.process else {
            return Ok(());
        };
        if !process.writing.is_empty() || process.writes.is_empty() {
            return Ok(());
        }
        if now < node.disk.full_until {
            self.trace
                .note(now, || format!("the disk of master {master} is full"));
            self.crash_master(master, Some(RESTART_DELAY));
            return Ok(());
        }
        process.writing = std::mem::take(&mut process.writes);
        if process.leadership.is_some()
            && let Some((SimCrashPoint::BeforeSync, down)) = node.crash
        {
            self.crash_master(master, Some(down));
            return Ok(());
        }
        let run = node.runs;
        let mut at = now + node.disk.duration(now);
        let cached = self
            .bug_injector
            .is_active(InjectedBug::AcknowledgedUnwritten);
        if cached {
            at = at + CACHED;
        }
        self.queue.at(at, WorldEvent::Written { master, run });
        if cached {
            self.report_written(master)?;
        }
        Ok(())
    }

    /// Handles the completion of a write by this run of a master.
    pub(super) fn on_written(&mut self, master: usize, run: u32) -> InvariantResult {
        let Some(node) = self.masters.get_mut(master).filter(|node| node.runs == run) else {
            return Ok(());
        };
        let Some(process) = &mut node.process else {
            return Ok(());
        };
        if let Err(error) = process.store.write(&process.writing) {
            return Err(broken!("an available disk is writable: {error}"));
        }
        if process.leadership.is_some()
            && let Some((SimCrashPoint::AfterSync, down)) = node.crash
        {
            process.writing.clear();
            self.crash_master(master, Some(down));
            return Ok(());
        }
        if !self
            .bug_injector
            .is_active(InjectedBug::AcknowledgedUnwritten)
        {
            self.report_written(master)?;
        }
        if let Some(process) = self.process(master) {
            process.writing.clear();
        }
        self.start_write(master)?;
        self.turn(master)
    }

    fn report_written(&mut self, master: usize) -> InvariantResult {
        let number = self.process(master).and_then(|p| p.writing.last());
        match number.map(|write| write.number) {
            Some(number) => self.step_replica(
                master,
                ReplicaInput::Raft(RaftMemberInput::Persisted(number)),
            ),
            None => Ok(()),
        }
    }

    /// Leaves the disk as it would be if the process crashed now.
    pub(super) fn tear(&mut self, master: usize) {
        let Some(node) = self.masters.get_mut(master) else {
            return;
        };
        if let Some(process) = &mut node.process
            && !process.writing.is_empty()
        {
            node.directory.break_sync();
            // The write is meant to fail.
            let _ = process.store.write(&process.writing);
        }
        let (keep, torn) = node.disk.torn();
        node.directory.crash(keep, torn);
    }
}
