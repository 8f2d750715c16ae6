//! Whether quotas let a unit start, and the quota that is held for one that must wait.

use super::units::{PlannedUnit, StartOffer};
use super::{DemandPlanner, PlanningEntry, QuotaBlock, QuotaLedger, WaitCause, WaitRemedy};
use crate::internal::core::demand::{DemandHold, HoldStage, is_within};

impl<'a> DemandPlanner<'a> {
    /// Whether quotas let the unit start.
    pub(super) fn check_quota(
        &self,
        item: &PlanningEntry<'_>,
        ledger: &QuotaLedger<'_>,
    ) -> Result<(), QuotaBlock> {
        if ledger.quotas.is_empty() {
            return Ok(());
        }
        self.spend(1 + ledger.n_unmet());
        ledger.check_limits(item.role, &item.charge)?;
        let (role, charge, credit) = (item.role, &item.charge, &item.credit);
        ledger.check_headroom(role, charge, credit, |owner| {
            self.preempt_after.is_none() || self.unlent.contains(owner)
        })?;
        if self.preempt_after.is_some() && item.entry.waiting.protected {
            self.permanent
                .check_headroom(role, charge, credit, |_| true)?;
        }
        Ok(())
    }

    /// Whether the quota would admit the unit but for the holds before it.
    fn is_blocked_by_holds(&self, blocked: &QuotaBlock) -> bool {
        let held = (self.units.iter()).filter(|it| it.hold.stage == HoldStage::Waiting);
        match blocked {
            QuotaBlock::Limit { role, needed } => {
                let held = held.filter(|it| is_within(&it.hold.entry.role, role));
                let needed = held.fold(needed.clone(), |rest, unit| rest.minus(&unit.charge));
                (self.ledger.quotas[role].limits.iter())
                    .all(|(name, limit)| needed.scalar(name) <= *limit)
            }
            QuotaBlock::Guarantees { name, short, .. } => {
                let held = held.filter(|it| !it.awaits_limit && !it.hold.guaranteed);
                held.fold(*short, |rest, unit| {
                    rest.saturating_sub(unit.charge.scalar(name))
                })
                .is_zero()
            }
        }
    }

    /// Reserves quota, but no agent: other roles can use the agents meanwhile.
    pub(super) fn wait_for_quota(
        &mut self,
        item: &mut PlanningEntry<'a>,
        mut hold: DemandHold,
        is_new: bool,
        blocked: QuotaBlock,
    ) -> WaitCause {
        item.is_done = true;
        let cause = self.diagnose(item);
        if matches!(
            cause,
            WaitCause::TooLarge | WaitCause::NoAgent | WaitCause::Unoffered
        ) {
            return cause;
        }
        let is_feasible = self.check_quota(item, &self.permanent).is_ok();
        let limited = match &blocked {
            QuotaBlock::Limit { role, .. } => Some(role),
            QuotaBlock::Guarantees { .. } => None,
        };
        if item.outcome.cause.is_none()
            && matches!(&blocked, QuotaBlock::Guarantees { role, .. } if !self.unlent.contains(role))
            && self.preempt_after.is_none()
            && (is_feasible || !item.entry.waiting.protected)
        {
            item.outcome.remedy = WaitRemedy::EnablePreemption;
        }
        if item.outcome.cause.is_none() {
            item.outcome.is_quota_held = self.is_blocked_by_holds(&blocked);
        }
        let may_hold = if is_new {
            self.may_hold_quota(item) && !item.entry.timed_out.contains_key(&None)
        } else {
            let mut endless = self.totals.roles_with_unknown_run_times();
            hold.claims.clear();
            !(endless.any(|role| limited.is_none_or(|root| is_within(role, root)))
                && self.times_out(&mut hold, &[]))
        };
        if cause == WaitCause::Queued && is_feasible && may_hold {
            let n_asked = limited.map_or(0, |root| self.ask_for_quota(item, &hold, root));
            if n_asked > 0 {
                hold.has_asked = true;
                item.outcome.remedy = WaitRemedy::AwaitYield { n_asked };
            }
            let is_kept = n_asked > 0 || self.may_be_overtaken(item);
            hold.is_transient = is_new
                && !is_kept
                && self.needs_no_seniority(item, &hold)
                && self.totals.roles_with_unknown_run_times().next().is_none();
            (hold.preempted, hold.alternates) = (false, Vec::new());
            self.record_unit(
                item,
                &[],
                PlannedUnit {
                    hold,
                    charge: item.charge.clone(),
                    offer: StartOffer::Earmarked,
                    awaits_limit: limited.is_some(),
                },
            );
            if is_kept {
                self.confirm_tentative_holds();
            }
        }
        if is_feasible {
            WaitCause::Quota(blocked)
        } else {
            WaitCause::ExceedsQuota(blocked)
        }
    }
}
