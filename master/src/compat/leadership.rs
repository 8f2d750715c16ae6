//! A leadership with the released core.

use allotment_types::{Effects, Timestamp};

use super::io::MasterEffect;
use super::master_core::MasterCore;
use super::twin::convert;
use crate::internal::core::registry::RegistryRecord;
use crate::internal::replica::leadership::{self as current, RegistryProposal};

/// A core and its effects that wait for a commit.
#[derive(Debug)]
pub struct Leadership {
    /// The state machine that makes the decisions.
    pub core: MasterCore,
    /// Raft's term.
    pub term: u64,
    /// Identifies this leadership.
    pub epoch: u64,
    current: current::Leadership<()>,
}

impl Leadership {
    /// Creates a leadership that begins at `time`: the group's time, and the machine's time at the
    /// same moment.
    pub fn new(core: MasterCore, term: u64, epoch: u64, time: (Timestamp, Timestamp)) -> Self {
        let current = current::Leadership::new((), term, epoch, time);
        Self {
            core,
            term,
            epoch,
            current,
        }
    }

    /// The core's time at the machine's `now`.
    pub fn time_at(&self, now: Timestamp) -> Timestamp {
        self.current.time_at(now)
    }

    /// The machine's time at the core's `at`.
    pub fn machine_time(&self, at: Timestamp) -> Timestamp {
        self.current.machine_time(at)
    }

    /// Whether more input may be accepted.
    pub fn has_room(&self) -> bool {
        self.current.has_room()
    }

    /// Whether all of the core's effects have been released.
    pub fn is_settled(&self) -> bool {
        self.current.is_settled()
    }

    /// Queues the effects of a turn, and returns the proposals for its records.
    pub fn hold(
        &mut self,
        effects: Effects<RegistryRecord, MasterEffect>,
    ) -> Vec<RegistryProposal> {
        let (persist, then) = (effects.persist, convert(effects.then));
        self.current_mut().hold(Effects { persist, then })
    }

    /// Records that the proposals up to `sequence` are committed.
    pub fn on_committed(&mut self, epoch: u64, sequence: u64) {
        self.current_mut().on_committed(epoch, sequence);
    }

    /// The oldest effects whose records are committed.
    pub fn next_ready(&mut self) -> Option<Vec<MasterEffect>> {
        convert(self.current.next_ready())
    }

    fn current_mut(&mut self) -> &mut current::Leadership<()> {
        // The caller may have changed the public field.
        self.current.epoch = self.epoch;
        &mut self.current
    }
}
