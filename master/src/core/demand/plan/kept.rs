//! What precedes the waiting units: existing holds, and kept room. That is withheld, lent to short
//! tasks, or becomes a hold.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use allotment_proto::policy::RunTime;
use allotment_types::{Resources, Role, Timestamp};

use super::backfill::BackfillRule;
use super::{DemandPlanner, PlanningEntry, WORK_MAX};
use crate::internal::core::demand::devices::with_devices;
use crate::internal::core::demand::kept::PlanningKeptRoom;
use crate::internal::core::demand::{DemandEntryId, DemandHold, HoldStage, quota_charge};

/// A borrower must end this long before the restart, to leave time for its start and its exit.
const LENDING_MARGIN: Duration = Duration::from_secs(2);

/// The quota of kept room.
#[derive(Debug)]
pub(super) struct KeptQuota<'a> {
    pub(super) role: &'a Role,
    pub(super) charge: Resources,
    lent_until: Option<Timestamp>,
}

impl<'a> DemandPlanner<'a> {
    /// Continues the holds of the last plan, and withholds the kept room among them.
    pub(super) fn serve_holds(
        &mut self,
        items: &mut [PlanningEntry<'a>],
        mut holds: Vec<DemandHold>,
        kept: Vec<PlanningKeptRoom<'a>>,
    ) {
        let index: BTreeMap<DemandEntryId, usize> =
            items.iter().map(PlanningEntry::id).zip(0..).collect();
        let (due, kept): (Vec<_>, Vec<_>) = kept.into_iter().partition(|kept| kept.is_due);
        let n_tasks = |id: &DemandEntryId| {
            index
                .get(id)
                .map_or(0, |at| items[*at].entry.waiting.n_tasks())
        };
        let mut restarts = self.add_restart_holds(due, &mut holds, n_tasks);
        holds.retain(|hold| index.contains_key(&hold.entry));
        // Kept room gives way only to offers and to preemption, as the ended task would have.
        let urgency = |hold: &DemandHold| {
            let is_due = hold.guaranteed && self.is_preemption_due(&items[index[&hold.entry]]);
            [
                matches!(hold.stage, HoldStage::Offered(_)),
                hold.preempted,
                is_due,
            ]
        };
        holds.sort_by_key(|hold| Reverse((urgency(hold), hold.is_restart, hold.guaranteed)));
        let others = holds.split_off(holds.partition_point(|hold| urgency(hold).contains(&true)));
        let mut serve = |planner: &mut Self, hold: DemandHold| {
            let room = restarts
                .get_mut(&hold.entry)
                .filter(|_| hold.is_restart)
                .and_then(Vec::pop);
            planner.serve_hold(&mut items[index[&hold.entry]], hold, room.as_ref());
        };
        holds.into_iter().for_each(|hold| serve(self, hold));
        kept.iter().for_each(|room| self.withhold_kept_room(room));
        others.into_iter().for_each(|hold| serve(self, hold));
    }

    /// If a hold for kept room cannot be continued, for example during a reboot, the room stays kept.
    fn serve_hold(
        &mut self,
        item: &mut PlanningEntry<'a>,
        hold: DemandHold,
        room: Option<&PlanningKeptRoom<'a>>,
    ) {
        // After the loss of many agents, each of their tasks would search the whole cluster.
        let is_deferred = room.is_some()
            && self.work.get() > WORK_MAX / 2
            && (hold.claims.iter()).any(|claim| self.host_index(&claim.agent).is_none());
        let n_planned = item.n_planned;
        if item.has_more() && !is_deferred {
            self.serve_held(item, hold);
        }
        if let Some(room) = room.filter(|_| item.n_planned == n_planned) {
            self.withhold_kept_room(room);
        }
    }

    /// Gives each kept room that is due a hold: one that its entry has, or a new one on its agent.
    /// Returns the rooms by entry.
    fn add_restart_holds(
        &self,
        due: Vec<PlanningKeptRoom<'a>>,
        holds: &mut Vec<DemandHold>,
        n_tasks: impl Fn(&DemandEntryId) -> u32,
    ) -> BTreeMap<DemandEntryId, Vec<PlanningKeptRoom<'a>>> {
        let mut by_entry: BTreeMap<DemandEntryId, Vec<PlanningKeptRoom<'a>>> = BTreeMap::new();
        for kept in due {
            by_entry
                .entry(kept.room.entry.clone())
                .or_default()
                .push(kept);
        }
        let mut uncovered: BTreeMap<_, Vec<_>> = (by_entry
            .iter()
            .map(|(id, rooms)| (id, rooms.iter().collect())))
        .collect();
        for hold in holds.iter_mut() {
            let rooms = uncovered
                .get_mut(&hold.entry)
                .filter(|rooms| !rooms.is_empty());
            hold.is_restart = rooms.is_some();
            if let Some(rooms) = rooms {
                let agent = hold.claims.first().map(|claim| &claim.agent);
                let same = rooms
                    .iter()
                    .position(|kept| Some(&kept.room.agent) == agent);
                rooms.swap_remove(same.unwrap_or(0));
            }
        }
        let uncovered = uncovered.into_values().flatten();
        holds.extend(uncovered.map(|kept| kept.room.hold(self.now, n_tasks(&kept.room.entry))));
        by_entry
    }

    /// Withholds kept room and its quota from all later units, and from offers.
    fn withhold_kept_room(&mut self, kept: &PlanningKeptRoom<'a>) {
        let (room, lent_until) = (kept.room, kept.lent_until.map(|at| at - LENDING_MARGIN));
        if let Some(at) = self.host_index(&room.agent).filter(|_| kept.is_on_agent) {
            let host = &mut self.hosts[at];
            let unclaimed = host.idle.minus(&host.claimed);
            let claim = with_devices(room.resources.clone(), &unclaimed, "");
            let claim = claim.as_ref().unwrap_or(&room.resources);
            host.claim(
                claim,
                lent_until.map_or(BackfillRule::Never, BackfillRule::Until),
            );
            host.kept.add(claim);
            host.withheld.add(claim);
            host.lendable
                .extend(lent_until.map(|until| (claim.clone(), until)));
        } else if kept.is_on_agent {
            // The agent may register before the next plan.
            let withheld = self.plan.restrictions.agents.entry(room.agent.clone());
            withheld.or_default().add(&room.resources);
        }
        let (role, charge) = (&room.entry.role, quota_charge(&room.resources));
        self.ledger.charge(role, &charge);
        self.confirmed.charge(role, &charge);
        self.kept_quota.push(KeptQuota {
            role,
            charge,
            lent_until,
        });
    }

    /// Whether quotas let the unit start, given that it ends before kept quota is needed again.
    pub(super) fn may_borrow_kept_quota(&self, item: &PlanningEntry<'a>) -> bool {
        let RunTime::AtMost(time) = item.entry.waiting.run_time else {
            return false;
        };
        let in_time = |kept: &&KeptQuota<'_>| kept.lent_until >= Some(self.now + time);
        let mut lent = self.kept_quota.iter().filter(in_time).peekable();
        lent.peek().is_some() && {
            let mut ledger = self.ledger.clone();
            lent.for_each(|kept| ledger.release(kept.role, &kept.charge));
            // These wait for their role's tasks to end, and could not use the kept quota.
            for (role, charge) in self.charges_awaiting_limit() {
                ledger.change_used(role, charge, Resources::subtract);
            }
            self.check_quota(item, &ledger).is_ok()
        }
    }
}
