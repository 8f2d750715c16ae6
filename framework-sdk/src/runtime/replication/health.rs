//! What a replica does about a sick disk, and what it tells operators and the other replicas.

use std::convert::Infallible;
use std::time::Duration;

use allotment_client::disk::{DiskFault, DiskFaultKind, DiskHealth, DiskSpace};
use serde::{Deserialize, Serialize};
use tracing::debug;

use super::directory::ReplicatedDirectory;
use super::error::blocking;
use super::group::ReplicaGroup;
use super::local::FORCE_START_FILE;
use super::position::Position;
use super::registry::GroupRecord;

/// How often a replica compares its report with the stored one.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A smaller change of the capacity is not reported, nor is one below a 64th of it.
const CAPACITY_STEP: u64 = 8 << 20;
pub(super) const FAULT_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The detail of [`DiskFaultKind::Reverted`].
pub(super) const LACKS_CHANGES: &str = "its copy lacks changes that it had acknowledged";

/// What a member says about its disk, in the masters' store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DiskReport {
    disk: Option<DiskHealth>,
    /// Its free space plus the size of its replicated files.
    capacity: Option<u64>,
    /// Its position, while it has a fault.
    position: Option<Position>,
}

impl DiskReport {
    fn is_sick(&self) -> bool {
        self.disk.as_ref().is_some_and(|it| it.is_active)
    }

    fn is_close_to(&self, stored: &Self) -> bool {
        let is_near = |(new, old): (u64, u64)| new.abs_diff(old) < CAPACITY_STEP.max(old / 64);
        let capacities = self.capacity.zip(stored.capacity);
        (&self.disk, self.position) == (&stored.disk, stored.position)
            && capacities.map_or(self.capacity == stored.capacity, is_near)
    }
}

impl GroupRecord {
    /// Names the best copy, if no in-sync replica has a healthy disk.
    fn best_of_sick_copies(&self, group: &ReplicaGroup) -> Option<String> {
        let is_sick = |id: &str| self.disks.get(id).is_some_and(DiskReport::is_sick);
        if (group.members.iter()).any(|(id, member)| member.in_sync && !is_sick(id)) {
            return None;
        }
        let rank = |id: &str| {
            let report = self.disks.get(id);
            let fault = report
                .and_then(|it| it.disk.as_ref())
                .filter(|it| it.is_active);
            let is_intact = fault.is_none_or(|it| it.fault.kind != DiskFaultKind::Damaged);
            let is_whole =
                group.is_in_sync(id) && fault.is_some_and(|it| !it.fault.kind.needs_repair());
            (is_whole, is_intact, report.and_then(|it| it.position))
        };
        let (id, best) = group.members.iter().max_by_key(|(id, _)| rank(id))?;
        Some(match rank(id) {
            (true, ..) => format!(
                "the copy on {} is complete, so fix that disk first",
                best.host
            ),
            (_, true, _) => format!(
                "no copy is complete, and the best one is on {}; to continue with it, create the \
                 file `{FORCE_START_FILE}` in its data directory and restart it, or restore a backup",
                best.host
            ),
            _ => format!(
                "every copy is damaged, and the most recent one is on {}; restore a backup",
                best.host
            ),
        })
    }
}

impl ReplicatedDirectory {
    /// Whether another replica has every acknowledged write.
    pub(super) fn has_substitute(&self) -> bool {
        let record = self.0.record.borrow();
        (record.group.as_ref()).map_or_else(|| self.has_peers(), |group| group.n_in_sync() > 1)
    }

    /// The fault for which this replica leaves the leadership to another one. Its term ends at once,
    /// because the tasks of that term may be waiting for the disk.
    pub(in crate::runtime) fn abandon_if_sick(&self) -> Option<String> {
        let fault = self.0.tree.disk.fault().filter(|_| self.has_substitute())?;
        self.log().inspect(|log| log.abandon());
        Some(self.describe(&fault))
    }

    /// The fault, and what happens next or what an operator must do.
    pub(super) fn describe(&self, fault: &DiskFault) -> String {
        let record = self.0.record.borrow().clone();
        let group = record.group.as_ref().filter(|_| self.has_substitute());
        let outlook = match group.map(|group| record.best_of_sick_copies(group)) {
            None => fault.kind.advice().to_owned(),
            Some(Some(best)) => best,
            Some(None) if fault.kind.needs_repair() => {
                "this replica takes a new copy as soon as an intact one leads".to_owned()
            }
            Some(None) => format!("{}, and this replica then catches up", fault.kind.advice()),
        };
        format!("{fault}; {outlook}")
    }

    /// Why `/health` fails. A single copy still serves everything but a damaged file.
    pub(in crate::runtime) fn sickness(&self) -> Option<String> {
        let is_decisive = |it: &DiskFault| self.has_substitute() || !it.kind.needs_repair();
        let fault = self.0.tree.disk.fault().filter(is_decisive)?;
        Some(self.describe(&fault))
    }

    pub(in crate::runtime) fn disk_health(&self) -> Option<DiskHealth> {
        self.0.tree.disk.health()
    }

    /// The faults of all members, because only the leader's metrics may be collected.
    pub(in crate::runtime) fn disk_healths(&self) -> Vec<DiskHealth> {
        let others = self
            .reports_of_others()
            .into_iter()
            .filter_map(|it| it.disk);
        self.disk_health().into_iter().chain(others).collect()
    }

    /// How many bytes of files the smallest of the other replicas can hold, including those that it
    /// has. One with a sick disk does not count. `None` if no other has reported.
    pub fn smallest_peer_capacity(&self) -> Option<u64> {
        let healthy = self
            .reports_of_others()
            .into_iter()
            .filter(|it| !it.is_sick());
        healthy.filter_map(|it| it.capacity).min()
    }

    fn reports_of_others(&self) -> Vec<DiskReport> {
        let (own, record) = (self.replica_id(), self.0.record.borrow());
        let members = record.group.iter().flat_map(|group| group.members.keys());
        let others = members.filter(|id| **id != own);
        others
            .filter_map(|id| record.disks.get(id).cloned())
            .collect()
    }

    /// Returns when the disk has a fault.
    pub(super) async fn wait_for_fault(&self) -> DiskFault {
        loop {
            if let Some(fault) = self.0.tree.disk.fault() {
                return fault;
            }
            tokio::time::sleep(FAULT_POLL_INTERVAL).await;
        }
    }

    /// Keeps this replica's report current while it has peers.
    pub(super) async fn report_disk(self) -> Infallible {
        let mut report = DiskReport::default();
        let mut measuring = None;
        loop {
            self.0.tree.disk.set_replicated(self.has_peers());
            self.wait_for_peers().await;
            let tree = self.0.tree.clone();
            let measure = move || {
                // In this order, a file that arrives meanwhile is not counted twice.
                let (files_len, free) = (tree.files_len(), DiskSpace::of(&tree.root).free_bytes);
                (free.map(|free| free + files_len), tree.hint())
            };
            // A stalled disk must still be reported, and must not take one thread after another.
            let running = measuring.get_or_insert_with(|| Box::pin(blocking(measure)));
            if let Ok((capacity, hint)) = tokio::time::timeout(REPORT_INTERVAL, running).await {
                (report.capacity, report.position, measuring) = (capacity, Some(hint), None);
            }
            report.disk = self.disk_health();
            report.position = report.position.filter(|_| report.is_sick());
            self.publish(&report).await;
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }

    /// The leader also deletes the reports of former members.
    async fn publish(&self, report: &DiskReport) {
        let (own, record) = (self.replica_id(), self.0.record.borrow().clone());
        let Some((membership, group)) = self.0.membership.get().zip(record.group) else {
            return;
        };
        let is_stored = record
            .disks
            .get(&own)
            .is_some_and(|it| report.is_close_to(it));
        let update =
            (group.members.contains_key(&own) && !is_stored).then_some((&own, Some(report)));
        let former = record
            .disks
            .keys()
            .filter(|id| !group.members.contains_key(*id));
        let deletions = former.filter(|_| group.leader == own).map(|id| (id, None));
        for (id, report) in Vec::from_iter(deletions.chain(update)) {
            if let Err(error) = membership.registry.put_disk(id, report).await {
                debug!(%error, "cannot report on the disk");
            }
        }
    }
}
