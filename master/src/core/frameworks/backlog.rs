//! Tracks how long a framework has reported waiting tasks of each size. It affects no decision: it
//! is shown to operators, and replays use it as a task's submission time.

use std::collections::{BTreeMap, BTreeSet};

use allotment_types::{Role, Timestamp};

use super::super::views::rows::CpuMemSize;

/// The waiting task sizes of each role, with the start of each wait.
#[derive(Debug, Default)]
pub(in super::super) struct FrameworkBacklog(BTreeMap<Role, Vec<(CpuMemSize, Timestamp)>>);

impl FrameworkBacklog {
    /// Replaces the role's waiting sizes. Sizes that were already waiting keep their start time.
    pub(in super::super) fn set_waiting(
        &mut self,
        now: Timestamp,
        role: &Role,
        sizes: impl Iterator<Item = CpuMemSize>,
    ) {
        let dated = sizes.map(|size| (size, self.since(role, size).unwrap_or(now)));
        let dated = dated.collect();
        self.0.insert(role.clone(), dated);
    }

    /// Restarts the wait in suppressed roles that are among `revived` (all if empty), because
    /// nothing waited while they were suppressed.
    pub(super) fn revive(
        &mut self,
        now: Timestamp,
        suppressed: &BTreeSet<Role>,
        revived: &BTreeSet<Role>,
    ) {
        for (role, sizes) in &mut self.0 {
            if suppressed.contains(role) && (revived.is_empty() || revived.contains(role)) {
                sizes.iter_mut().for_each(|(_, since)| *since = now);
            }
        }
    }

    /// The start of the uninterrupted wait of tasks of this size.
    pub(in super::super) fn since(&self, role: &Role, size: CpuMemSize) -> Option<Timestamp> {
        let found = self.0.get(role)?.iter().find(|(known, _)| *known == size);
        found.map(|(_, since)| *since)
    }

    /// The size that has waited longest in a role.
    pub(in super::super) fn oldest(&self, role: &Role) -> Option<(CpuMemSize, Timestamp)> {
        let sizes = self.0.get(role)?.iter();
        sizes.min_by_key(|(_, since)| *since).copied()
    }
}
