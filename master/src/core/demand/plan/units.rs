//! The units planned so far, and the holds and restrictions that result from them.

use allotment_proto::policy::RunTime;
use allotment_types::{Resources, Role};

use super::backfill::BackfillRule;
use super::division::ContendedRoom;
use super::search::PlannedTask;
use super::{DemandPlanner, PlanningEntry, QuotaLedger};
use crate::internal::core::demand::devices::without_devices;
use crate::internal::core::demand::{DemandHold, HoldClaim, HoldStage};

/// How a unit that can start gets its room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartOffer {
    Earmarked,
    /// By an ordinary offer, unless other units want the room.
    IfContended,
    /// The same, but a framework without a statement is offered the room first.
    AfterUnstated,
    Ordinary,
}

/// A planned unit.
#[derive(Debug)]
pub(super) struct PlannedUnit {
    pub(super) hold: DemandHold,
    pub(super) charge: Resources,
    pub(super) offer: StartOffer,
    /// A hold that waits for its own role's tasks only, and needs no headroom.
    pub(super) awaits_limit: bool,
}

impl PlannedUnit {
    fn charge_to(&self, ledger: &mut QuotaLedger<'_>) {
        if self.awaits_limit {
            ledger.change_used(&self.hold.entry.role, &self.charge, Resources::add);
        } else {
            ledger.charge(&self.hold.entry.role, &self.charge);
        }
    }
}

impl<'a> DemandPlanner<'a> {
    pub(super) fn claim(&mut self, placements: &[PlannedTask], backfill: BackfillRule) {
        for placement in placements {
            self.hosts[placement.host].claim(&placement.claim, backfill);
        }
    }

    pub(super) fn reserve(
        &mut self,
        item: &mut PlanningEntry<'a>,
        hold: DemandHold,
        placements: &[PlannedTask],
        backfill: BackfillRule,
    ) {
        self.claim(placements, backfill);

        self.record_unit(
            item,
            placements,
            PlannedUnit {
                hold,
                charge: item.charge.clone(),
                offer: StartOffer::Earmarked,
                awaits_limit: false,
            },
        );
    }

    /// Counts a unit as allocated for the rest of the plan.
    pub(super) fn record_unit(
        &mut self,
        item: &mut PlanningEntry<'a>,
        placements: &[PlannedTask],
        mut unit: PlannedUnit,
    ) {
        let waiting = &item.entry.waiting;
        unit.hold.claims.clear();
        for placement in placements {
            let agent = self.hosts[placement.host].id;
            let eligible = waiting
                .shapes
                .get(placement.shape)
                .and_then(|shape| shape.eligible.as_ref());
            let group = eligible
                .and_then(|eligible| eligible.group_of.get(agent))
                .unwrap_or(&0);
            *item.in_group.entry((placement.shape, *group)).or_default() += 1;
            *item.on_host.entry(placement.host).or_default() += 1;
            unit.hold.claims.push(HoldClaim {
                shape: placement.shape,
                agent: agent.clone(),
                resources: placement.claim.clone(),
            });
        }
        if unit.hold.is_transient {
            // It stands for all the entry's units, each of which takes one task's place.
            item.is_done = true;
            if !placements.is_empty() && item.n_planned + 1 < waiting.count.min(waiting.ahead) {
                self.refuse_later_holds(item);
            }
        } else {
            item.n_planned += 1;
            self.shares.add(item.framework, item.role, &item.size);
        }
        unit.charge_to(&mut self.ledger);
        if waiting.run_time == RunTime::Unlimited {
            self.permanent.charge(item.role, &item.charge);
        }
        if unit.hold.stage == HoldStage::Waiting {
            self.has_tentative = true;
            self.budget.add_hold(item, !placements.is_empty());
        }
        self.units.push(unit);
    }

    /// The role and charge of each hold that waits for a limit.
    pub(super) fn charges_awaiting_limit(&self) -> impl Iterator<Item = (&Role, &Resources)> {
        let units = self.units.iter().filter(|unit| unit.awaits_limit);
        units.map(|unit| (&unit.hold.entry.role, &unit.charge))
    }

    /// Keeps the tentative holds.
    pub(super) fn confirm_tentative_holds(&mut self) {
        if !std::mem::take(&mut self.has_tentative) {
            return;
        }
        for unit @ PlannedUnit { hold, .. } in &self.units[self.n_confirmed..] {
            // A start is confirmed as soon as it is planned.
            if hold.stage == HoldStage::Waiting {
                unit.charge_to(&mut self.confirmed);
            }
            for agent in hold
                .claims
                .iter()
                .map(|claim| &claim.agent)
                .chain(&hold.alternates)
            {
                if let Some(at) = self.host_index(agent) {
                    self.hosts[at].withheld = self.hosts[at].claimed.clone();
                }
            }
        }
        self.n_confirmed = self.units.len();
    }

    /// Writes the confirmed holds into the plan, with the starts that need an earmarked offer.
    pub(super) fn keep_confirmed(&mut self, contended: Option<&ContendedRoom>) {
        let holds_quota = self.write_restrictions();
        let mut units = std::mem::take(&mut self.units);
        for (at, unit) in units.iter_mut().enumerate() {
            // The restrictions would hide its room from ordinary offers.
            let restricted = &self.plan.restrictions.agents;
            if (holds_quota && at < self.n_confirmed)
                || (unit.hold.claims.iter()).any(|claim| restricted.contains_key(&claim.agent))
            {
                unit.offer = StartOffer::Earmarked;
            }
        }
        let is_earmarked_start = |unit: &PlannedUnit| {
            unit.hold.stage != HoldStage::Waiting && unit.offer == StartOffer::Earmarked
        };
        // On ordinary offers, a framework follows its own order without the planner's help.
        let n_known = (self.division.n_in_known_order)
            .filter(|n| contended.is_some() || units[*n..].iter().any(is_earmarked_start));
        self.plan.is_partial = n_known.is_some();
        for (
            at,
            PlannedUnit {
                mut hold, offer, ..
            },
        ) in units.into_iter().enumerate()
        {
            let is_premature = n_known.is_some_and(|n| at >= n);
            if hold.stage == HoldStage::Waiting {
                hold.is_transient |= is_premature && !hold.guaranteed && !hold.has_asked;
                self.plan
                    .holds
                    .extend((at < self.n_confirmed).then_some(hold));
                continue;
            }
            let is_divided =
                n_known.is_some() || contended.is_some_and(|room| self.is_contended(room, &hold));
            match offer {
                _ if is_premature => {}
                StartOffer::Earmarked => self.plan.holds.push(hold),
                StartOffer::IfContended if is_divided => self.plan.holds.push(hold),
                StartOffer::AfterUnstated if is_divided => self.plan.deferred.push(hold),
                StartOffer::IfContended | StartOffer::AfterUnstated | StartOffer::Ordinary => {}
            }
        }
    }

    /// Withholds the room and quota of the confirmed holds. Returns whether any holds only quota.
    fn write_restrictions(&mut self) -> bool {
        let restrictions = &mut self.plan.restrictions;
        let withheld = self.hosts.iter().filter(|host| !host.withheld.is_empty());
        (restrictions.agents)
            .extend(withheld.map(|host| (host.id.clone(), without_devices(&host.withheld))));
        let mut holds_quota = !self.kept_quota.is_empty() && !self.ledger.quotas.is_empty();
        for kept in &self.kept_quota {
            let limited = self
                .ledger
                .path(kept.role)
                .filter(|(_, quota, _)| !quota.limits.is_empty());
            for (role, ..) in limited {
                restrictions
                    .limits
                    .entry(role)
                    .or_default()
                    .add(&kept.charge);
            }
        }
        for unit in self.units[..self.n_confirmed]
            .iter()
            .filter(|unit| unit.hold.stage == HoldStage::Waiting)
        {
            holds_quota |= unit.hold.claims.is_empty();
            for (role, ..) in self
                .ledger
                .path(&unit.hold.entry.role)
                .filter(|(_, quota, _)| !quota.limits.is_empty())
            {
                restrictions
                    .limits
                    .entry(role)
                    .or_default()
                    .add(&unit.charge);
            }
            if !unit.awaits_limit && !unit.hold.guaranteed {
                restrictions.headroom.add(&unit.charge);
            }
        }
        holds_quota
    }
}
