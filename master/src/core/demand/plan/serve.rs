//! The decision for one unit: it starts now, or it waits for room or for quota.

use std::cmp::Ordering;
use std::time::Duration;

use allotment_proto::policy::RunTime;
use allotment_types::AgentId;

use super::search::{PlannedTask, SearchScope};
use super::units::{PlannedUnit, StartOffer};
use super::{DemandPlanner, PlanningEntry};
use crate::internal::core::agents::gpus::gpus_of;
use crate::internal::core::demand::{DemandHold, HoldClaim, HoldStage};

/// A unit that fits and is not launched on ordinary offers for this long gets an earmarked one.
const ORDINARY_OFFER_TIMEOUT: Duration = Duration::from_secs(1);
/// After this many starts of an entry in one plan, each further unit joins the last one while it fits.
/// Packing would mostly choose that agent too, after comparing all others.
const COMPARED_STARTS: u32 = 8;

impl<'a> DemandPlanner<'a> {
    /// Continues a hold from the last plan.
    pub(super) fn serve_held(&mut self, item: &mut PlanningEntry<'a>, hold: DemandHold) {
        if matches!(hold.stage, HoldStage::Offered(_)) {
            let placements = hold.claims.iter().filter_map(|claim| {
                Some(PlannedTask {
                    host: self.host_index(&claim.agent)?,
                    shape: claim.shape,
                    ..PlannedTask::with_claim(claim.resources.clone())
                })
            });
            let placements: Vec<PlannedTask> = placements.collect();
            item.first_start.get_or_insert(hold.since);
            return self.plan_start(item, hold, &placements, StartOffer::Earmarked);
        }
        item.held = hold
            .claims
            .iter()
            .map(|claim| &claim.agent)
            .chain(&hold.alternates)
            .cloned()
            .collect();
        self.serve(item, Some(hold));
        item.held.clear();
        self.confirm_tentative_holds();
    }

    /// Plans the entry's next unit: starts it if quota and room allow, and otherwise records why it
    /// waits. `previous_hold` is its hold from the last plan.
    pub(super) fn serve(
        &mut self,
        item: &mut PlanningEntry<'a>,
        previous_hold: Option<DemandHold>,
    ) {
        item.guarantee = self.ledger.covering(item.role, &item.charge, &item.credit);
        if item.entry.waiting.preemption_only && item.guarantee.is_none() {
            return;
        }
        let is_new = previous_hold.is_none();
        let mut hold = previous_hold.unwrap_or_else(|| DemandHold::new(item.id(), self.now));
        hold.guaranteed = item.guarantee.is_some();
        hold.is_replacement = item.is_replacement();
        let quota_check = self.check_quota(item, &self.ledger);
        let borrows_quota = quota_check.is_err()
            && (self.may_borrow_kept_quota(item) || self.may_borrow_held_quota(item));
        if (quota_check.is_ok() || borrows_quota)
            && let Some(placements) = self.room_now(item, &hold)
            && (hold.is_restart || !self.waits_to_spread(item, &placements))
        {
            // It overtakes every tentative hold.
            self.confirm_tentative_holds();
            let is_backfill =
                borrows_quota || placements.iter().any(|placement| placement.is_backfill);
            hold.stage = if is_backfill && is_new {
                HoldStage::Backfill
            } else {
                HoldStage::Ready
            };
            let offer = if item.entry.waiting.preemption_only {
                StartOffer::Ordinary
            } else if !is_new || borrows_quota || self.needs_earmark(item, &placements) {
                StartOffer::Earmarked
            } else if self
                .compare_with(item, self.first_unstated)
                .is_some_and(Ordering::is_ge)
            {
                StartOffer::AfterUnstated
            } else {
                StartOffer::IfContended
            };
            if is_backfill && item.is_replacement() {
                self.record_borrowing(item, &placements);
            }
            item.outcome.fits = true;
            // The entry's further units start on ordinary offers, or in later plans.
            item.is_done |= self.is_sampling()
                && !self.may_divide()
                && is_new
                && placements.len() == 1
                && !item.entry.waiting.spread
                && !item.is_replacement();
            return self.plan_start(item, hold, &placements, offer);
        }
        if self.has_tentative
            && item.outcome.cause.is_none()
            && self.check_quota(item, &self.confirmed).is_ok()
            && self.would_fit(item, SearchScope::AnyIdle, |host| {
                host.idle.minus(&host.withheld)
            })
        {
            // Only tentative holds block it, and an ordinary offer would ignore them.
            self.confirm_tentative_holds();
        }
        hold.stage = HoldStage::Waiting;
        if item.outcome.cause.is_none() && quota_check.is_ok() {
            item.outcome.held_agent = self.agent_with_held_room(item);
            item.outcome.fragmentation = self.fragmentation(item);
        }
        let cause = match quota_check {
            Ok(()) => self.wait_for_room(item, hold, is_new),
            Err(blocked) => self.wait_for_quota(item, hold, is_new, blocked),
        };
        item.outcome.cause.get_or_insert(cause);
    }

    fn room_now(
        &self,
        item: &mut PlanningEntry<'a>,
        hold: &DemandHold,
    ) -> Option<Vec<PlannedTask>> {
        let in_place = (!hold.claims.is_empty())
            .then(|| self.search_now(item, &hold.claims))
            .flatten();
        // Starting elsewhere would waste the preemption.
        if in_place.is_some() || hold.preempted || item.has_no_room {
            return in_place;
        }
        let placements = self
            .beside_last_start(item)
            .or_else(|| self.search_now(item, &[]));
        item.has_no_room = placements.is_none();
        placements
    }

    fn beside_last_start(&self, item: &PlanningEntry<'a>) -> Option<Vec<PlannedTask>> {
        let waiting = &item.entry.waiting;
        let host = &self.hosts[item
            .last_host
            .filter(|_| item.n_started >= COMPARED_STARTS)?];
        if waiting.spread || waiting.n_tasks() > 1 || !gpus_of(&host.idle).is_zero() {
            return None;
        }
        self.search_now(item, &[HoldClaim::on(host.id)])
    }

    /// An agent on which the unit would fit but for the room that is reserved for others.
    fn agent_with_held_room(&self, item: &PlanningEntry<'a>) -> Option<AgentId> {
        let placements = self.search(item, &[], SearchScope::AnyIdle, |candidate| {
            Some((
                (),
                PlannedTask::with_claim((candidate.take)(&candidate.host.idle)?),
            ))
        })?;
        let mut hosts = placements
            .iter()
            .map(|placement| &self.hosts[placement.host]);
        Some(hosts.find(|host| !host.claimed.is_empty())?.id.clone())
    }

    /// Whether ordinary offers would start the unit late, elsewhere or never.
    fn needs_earmark(&self, item: &PlanningEntry<'a>, placements: &[PlannedTask]) -> bool {
        let waiting = &item.entry.waiting;
        let is_its_turn = || {
            self.compare_with(item, self.first_eager)
                .is_none_or(Ordering::is_le)
        };
        let is_overdue =
            (item.entry.fits_since).is_some_and(|since| since + ORDINARY_OFFER_TIMEOUT <= self.now);
        // A framework may need longer than the timeout to fill the offers of a large cluster.
        let is_still_placing =
            self.is_large() && self.offer_holders.contains(&(item.framework, item.role));
        let spreads = waiting.spread && placements.iter().any(|placement| placement.had_choice);
        placements.len() > 1
            || item.is_replacement()
            || (waiting.protected && self.preempt_after.is_some() && !self.ledger.quotas.is_empty())
            || (is_overdue && !is_still_placing)
            || (spreads && is_its_turn())
            || (item.entry.has_waited && waiting.spread && waiting.run_time == RunTime::Unlimited)
    }

    fn plan_start(
        &mut self,
        item: &mut PlanningEntry<'a>,
        hold: DemandHold,
        placements: &[PlannedTask],
        offer: StartOffer,
    ) {
        item.n_started += 1;
        item.first_start.get_or_insert(self.now);
        item.last_host = placements.last().map(|placement| placement.host);
        self.division.n_starts += 1;
        for placement in placements {
            self.hosts[placement.host].occupy(
                self.now,
                &placement.claim,
                item.entry.waiting.run_time,
            );
        }
        self.confirmed.charge(item.role, &item.charge);
        self.record_unit(
            item,
            placements,
            PlannedUnit {
                hold,
                charge: item.charge.clone(),
                offer,
                awaits_limit: false,
            },
        );
    }
}
