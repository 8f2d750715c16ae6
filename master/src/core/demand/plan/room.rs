//! A unit that waits for room: preemption, the choice of its hold, and why it gets none.

use std::cmp::Ordering;

use allotment_proto::policy::RunTime;
use allotment_types::Resources;
use allotment_types::random::mix;

use super::backfill::BackfillRule;
use super::budget::could_use;
use super::host::{ForecastCertainty, RoomForecast};
use super::search::{PlannedTask, SearchScope};
use super::{DemandPlanner, PlanningEntry, PlanningHost, WaitCause, WaitRemedy};
use crate::internal::core::demand::{DemandHold, HoldClaim};

/// The most alternate agents of one hold.
const ALTERNATES_MAX: usize = 2;
/// While searches take samples, a hold looks for an alternate in one of this many plans.
const PLANS_PER_ALTERNATE: u64 = 8;

impl<'a> DemandPlanner<'a> {
    /// Handles a unit that quota allows but that fits nowhere now: preempts for it if that is due,
    /// or else tries to hold the room that is expected to be free first.
    pub(super) fn wait_for_room(
        &mut self,
        item: &mut PlanningEntry<'a>,
        mut hold: DemandHold,
        is_new: bool,
    ) -> WaitCause {
        let is_first = item.outcome.cause.is_none();
        let is_due = !is_new && hold.guaranteed && self.is_preemption_due(item);
        if is_due || hold.preempted {
            let in_place = hold
                .preempted
                .then(|| self.search_victims(item, &hold.claims))
                .flatten();
            let found = in_place.or_else(|| self.search_victims(item, &[]));
            if let Some(placements) = found.filter(|placements| {
                is_due
                    || placements
                        .iter()
                        .all(|placement| placement.victims.is_empty())
            }) {
                self.preempt(item, &placements);
                item.outcome.is_starved = true;
                hold.preempted |= placements
                    .iter()
                    .any(|placement| !placement.victims.is_empty());
                self.reserve(item, hold, &placements, BackfillRule::Never);
                return WaitCause::Preempting {
                    agent: self.hosts[placements[0].host].id.clone(),
                };
            }
            hold.preempted = false;
        }
        if let Some(placements) = self.search_yielding(item, &hold, is_new) {
            return self.wait_for_movable(item, hold, &placements);
        }
        let found = if is_new {
            (self.may_hold_any(item))
                .then(|| self.search_later(item, &[], self.reservable(item)))
                .flatten()
        } else {
            self.room_later(item, &hold)
        };
        let can_preempt = hold.guaranteed
            && !is_due
            && (is_first || found.is_none())
            && self.search_victims(item, &[]).is_some();
        if can_preempt && is_first {
            item.outcome.remedy = if self.preempt_after.is_some() {
                WaitRemedy::AwaitPreemption
            } else {
                WaitRemedy::EnablePreemption
            };
        }
        let Some(placements) = found else {
            let cause = self.diagnose(item);
            if cause == WaitCause::Queued
                && is_new
                && !item.is_replacement()
                && item.entry.timed_out.is_empty()
            {
                self.refuse_later_holds(item);
            }
            let displaces_holds = is_new
                && hold.guaranteed
                && cause == WaitCause::Queued
                && self
                    .units
                    .iter()
                    .any(|unit| !unit.hold.guaranteed && !unit.hold.claims.is_empty());
            item.outcome.is_starved |=
                hold.guaranteed && matches!(cause, WaitCause::Queued | WaitCause::Occupied);
            if hold.guaranteed && (displaces_holds || (can_preempt && self.preempt_after.is_some()))
            {
                self.plan.repeat |= is_new;
                self.reserve(item, hold, &[], BackfillRule::Never);
                self.confirm_tentative_holds();
            }
            return cause;
        };
        item.outcome.is_starved |= hold.guaranteed;
        let certainty = placements
            .iter()
            .map(|placement| placement.forecast.certainty)
            .max()
            .unwrap_or_default();
        if certainty == ForecastCertainty::MayNeverEnd && self.times_out(&mut hold, &placements) {
            return WaitCause::Queued;
        }
        let by = placements
            .iter()
            .map(|placement| placement.forecast.at)
            .max()
            .filter(|_| certainty == ForecastCertainty::Declared);
        let cause = WaitCause::Reserved {
            agent: self.hosts[placements[0].host].id.clone(),
            n_awaited: placements
                .iter()
                .map(|placement| placement.forecast.n_awaited)
                .sum(),
            by,
        };
        let is_kept =
            !is_new || hold.guaranteed || item.is_replacement() || self.may_be_overtaken(item);
        if let [placement] = placements.as_slice()
            && !is_new
            && is_first
            && by.is_none()
        {
            self.reserve_alternates(item, &mut hold, placement.host);
        } else {
            hold.alternates.clear();
        }
        self.plan.repeat |= is_new && hold.guaranteed;
        let backfill = match by {
            // A backfilled task would only become another victim.
            _ if hold.guaranteed && self.preempt_after.is_some() => BackfillRule::Never,
            Some(at) => BackfillRule::Until(at),
            None if hold.guaranteed || certainty == ForecastCertainty::MayNeverEnd => {
                BackfillRule::Never
            }
            None => BackfillRule::Guessed {
                made_at: hold.made_at,
                owner: item.owner(),
            },
        };
        hold.is_transient = is_new
            && certainty != ForecastCertainty::MayNeverEnd
            && matches!(placements.as_slice(), [only] if only.forecast.n_awaited <= 1)
            && !is_kept
            && self.needs_no_seniority(item, &hold);
        self.reserve(item, hold, &placements, backfill);
        if !is_kept {
            return WaitCause::Queued;
        }
        self.confirm_tentative_holds();
        cause
    }

    /// Whether the unit fits as soon as any rival does. Such a unit needs no hold that keeps its place,
    /// and with one it would pass a role whose share has fallen since.
    pub(super) fn needs_no_seniority(&self, item: &PlanningEntry<'a>, hold: &DemandHold) -> bool {
        item.is_smallest
            && !self.is_large()
            && !hold.guaranteed
            && item.entry.waiting.run_time != RunTime::Unlimited
    }

    /// Holds room that only movable tasks still use, and asks them to end.
    fn wait_for_movable(
        &mut self,
        item: &mut PlanningEntry<'a>,
        mut hold: DemandHold,
        placements: &[PlannedTask],
    ) -> WaitCause {
        if !std::mem::replace(&mut hold.has_asked, true) {
            hold.progress.1 = self.now;
        }
        if self.times_out(&mut hold, placements) {
            return WaitCause::Queued;
        }
        let n_before = self.plan.yield_requests.len();
        for placement in placements {
            (placement.victims.iter()).for_each(|at| self.ask(item, placement.host, *at));
        }
        item.outcome.is_starved |= hold.guaranteed;
        hold.alternates.clear();
        self.reserve(item, hold, placements, BackfillRule::Never);
        self.confirm_tentative_holds();
        WaitCause::Yielding {
            agent: self.hosts[placements[0].host].id.clone(),
            n_asked: self.plan.yield_requests.len() - n_before,
        }
    }

    /// A hold stays on its agents unless declared run times show that others are free earlier.
    fn room_later(&self, item: &PlanningEntry<'a>, hold: &DemandHold) -> Option<Vec<PlannedTask>> {
        let declared = |placements: &[PlannedTask]| {
            let forecasts = || placements.iter().map(|placement| placement.forecast);
            forecasts()
                .map(|RoomForecast { at, .. }| at)
                .max()
                .filter(|_| {
                    forecasts().all(|forecast| forecast.certainty == ForecastCertainty::Declared)
                })
        };
        let Some(current) = (!hold.claims.is_empty())
            .then(|| self.search_later(item, &hold.claims, |_| true))
            .flatten()
        else {
            return self.search_later(item, &[], |_| true);
        };
        let better = declared(&current)
            .filter(|_| item.outcome.cause.is_none())
            .and_then(|at| {
                self.search_later(item, &[], |_| true)
                    .filter(|best| declared(best).is_some_and(|best| best < at))
            });
        better.or(Some(current))
    }

    /// Without declared run times the chosen agent is a guess. An agent that would be free by now
    /// had it been chosen is reserved as well.
    fn reserve_alternates(
        &mut self,
        item: &PlanningEntry<'a>,
        hold: &mut DemandHold,
        chosen: usize,
    ) {
        hold.alternates
            .retain(|agent| agent != self.hosts[chosen].id);
        let is_due = !self.is_sampling()
            || mix(self.now.as_nanos() ^ chosen as u64).is_multiple_of(PLANS_PER_ALTERNATE);
        if is_due && hold.alternates.len() < ALTERNATES_MAX {
            let faster = self.search(item, &[], SearchScope::BestNearby, |candidate| {
                let host = candidate.host;
                if candidate.at == chosen
                    || self.held_before.contains(host.id)
                    || hold.alternates.contains(host.id)
                {
                    return None;
                }
                (candidate.take)(&host.idle_if_held_since(hold.since))?;
                host.forecast(candidate.take)
                    .map(|(forecast, claim)| (forecast, PlannedTask::with_claim(claim)))
            });
            for placement in faster.into_iter().flatten() {
                hold.alternates.push(self.hosts[placement.host].id.clone());
                hold.since = self.now;
            }
        }
        hold.alternates.retain(|agent| {
            let pinned = [HoldClaim::on(agent)];
            self.search_later(item, &pinned, |_| true)
                .map(|placements| self.claim(&placements, BackfillRule::Never))
                .is_some()
        });
    }

    /// Why no room can be reserved for the unit.
    pub(super) fn diagnose(&self, item: &PlanningEntry<'a>) -> WaitCause {
        if self.would_fit(item, SearchScope::Any, |host| host.lasting_room()) {
            WaitCause::Queued
        } else if item.entry.declined.is_empty()
            && self.would_fit(item, SearchScope::Any, |host| Resources::clone(&host.total))
        {
            WaitCause::Occupied
        } else {
            self.diagnose_misfit(item)
        }
    }

    /// Why the unit fits no agent that it may use, even an empty one.
    pub(super) fn diagnose_misfit(&self, item: &PlanningEntry<'a>) -> WaitCause {
        let waiting = &item.entry.waiting;
        let is_unoffered = |host: &PlanningHost<'a>| {
            could_use(waiting, host)
                && !self.allocator.may_offer(item.framework, item.role, host.id)
        };
        if !item.entry.declined.is_empty() {
            WaitCause::Declined
        } else if waiting.n_tasks() == 1 && self.hosts.iter().any(is_unoffered) {
            WaitCause::Unoffered
        } else if (self.search(item, &[], SearchScope::AnySize, |_| {
            Some(((), PlannedTask::default()))
        }))
        .is_some()
        {
            WaitCause::TooLarge
        } else {
            WaitCause::NoAgent
        }
    }

    /// Whether a framework without a statement comes after the unit. It may take anything.
    pub(super) fn may_be_overtaken(&self, item: &PlanningEntry<'a>) -> bool {
        self.compare_with(item, self.last_unstated) == Some(Ordering::Less)
    }

    /// Gives up a hold that has made no progress for the timeout.
    pub(super) fn times_out(&mut self, hold: &mut DemandHold, placements: &[PlannedTask]) -> bool {
        let idle = placements.iter().fold(Resources::EMPTY, |sum, placement| {
            sum.plus(&self.hosts[placement.host].idle)
        });
        if idle != hold.progress.0 {
            hold.progress = (idle, self.now);
        }
        let timed_out =
            !hold.guaranteed && self.now.since(hold.progress.1) >= self.settings.hold_timeout;
        self.plan.timed_out.extend(timed_out.then(|| hold.clone()));
        timed_out
    }
}
