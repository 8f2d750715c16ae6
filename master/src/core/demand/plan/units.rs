//! The units planned so far, and the holds and restrictions that result from them.

use allotment_proto::policy::RunTime;
use allotment_types::{Resources, Role, Timestamp};

use super::search::PlannedTask;
use super::{DemandPlanner, PlanningEntry};
use crate::core::demand::devices::without_devices;
use crate::core::demand::{DemandHold, HoldClaim, HoldStage};

/// A planned unit.
#[derive(Debug)]
pub(super) struct PlannedUnit {
    pub(super) hold: DemandHold,
    pub(super) charge: Resources,
    /// A start that ordinary offers are expected to bring about.
    pub(super) is_ordinary: bool,
    /// A hold that waits for its own role's tasks only, and needs no headroom.
    pub(super) awaits_limit: bool,
}

impl<'a> DemandPlanner<'a> {
    pub(super) fn claim(&mut self, placements: &[PlannedTask], backfill_until: Option<Timestamp>) {
        for placement in placements {
            let host = &mut self.hosts[placement.host];
            host.claim(&placement.claim);
            host.backfill_until = host.backfill_until.min(backfill_until);
        }
    }

    pub(super) fn reserve(
        &mut self,
        item: &mut PlanningEntry<'a>,
        hold: DemandHold,
        placements: &[PlannedTask],
        backfill_until: Option<Timestamp>,
    ) {
        self.claim(placements, backfill_until);

        self.record_unit(
            item,
            placements,
            PlannedUnit {
                hold,
                charge: item.charge.clone(),
                is_ordinary: false,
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
        item.n_planned += 1;
        self.shares.add(item.framework, item.role, &item.size);
        if unit.awaits_limit {
            self.ledger
                .change_used(item.role, &item.charge, Resources::add);
        } else {
            self.ledger.charge(item.role, &item.charge);
        }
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
        for PlannedUnit { hold, .. } in &self.units[self.n_confirmed..] {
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
        self.confirmed = self.ledger.clone();
    }

    /// Writes the confirmed holds into the plan, with the starts that need an earmarked offer.
    pub(super) fn keep_confirmed(&mut self) {
        let restrictions = &mut self.plan.restrictions;
        let withheld = self.hosts.iter().filter(|host| !host.withheld.is_empty());
        restrictions.agents = withheld
            .map(|host| (host.id.clone(), without_devices(&host.withheld)))
            .collect();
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
        for (at, unit) in std::mem::take(&mut self.units).into_iter().enumerate() {
            let is_kept = if unit.hold.stage == HoldStage::Waiting {
                at < self.n_confirmed
            } else {
                // The restrictions would hide its room from ordinary offers.
                !unit.is_ordinary
                    || (holds_quota && at < self.n_confirmed)
                    || unit
                        .hold
                        .claims
                        .iter()
                        .any(|claim| restrictions.agents.contains_key(&claim.agent))
            };
            self.plan.holds.extend(is_kept.then_some(unit.hold));
        }
    }
}
