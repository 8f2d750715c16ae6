//! Since when a framework says that tasks wait, size by size. It decides nothing: people see it, and
//! a replay takes it for the time at which a task was submitted.

use std::collections::{BTreeMap, BTreeSet};

use allotment_types::{Role, Timestamp};

use super::super::views::rows::Size;

/// What waits in each role.
#[derive(Debug, Default)]
pub(in super::super) struct Backlog(BTreeMap<Role, Vec<(Size, Timestamp)>>);

impl Backlog {
    /// These sizes wait now, and no others.
    pub(in super::super) fn state(
        &mut self,
        now: Timestamp,
        role: &Role,
        sizes: impl Iterator<Item = Size>,
    ) {
        let dated = sizes.map(|size| (size, self.since(role, size).unwrap_or(now)));
        let dated = dated.collect();
        self.0.insert(role.clone(), dated);
    }

    /// Offers are wanted again in `revived` (empty: everywhere). Nothing waited where they were not.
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

    /// Since when tasks of this size wait without a break.
    pub(in super::super) fn since(&self, role: &Role, size: Size) -> Option<Timestamp> {
        let found = self.0.get(role)?.iter().find(|(known, _)| *known == size);
        found.map(|(_, since)| *since)
    }

    /// What waits longest in a role.
    pub(in super::super) fn oldest(&self, role: &Role) -> Option<(Size, Timestamp)> {
        let sizes = self.0.get(role)?.iter();
        sizes.min_by_key(|(_, since)| *since).copied()
    }
}
