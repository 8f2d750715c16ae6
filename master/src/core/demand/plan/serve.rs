//! The decision for one unit: start it, preempt for it, reserve for it, or skip it.

use std::time::Duration;

use allotment_proto::policy::RunTime;
use allotment_types::{Resources, Timestamp};

use super::host::{Certainty, Forecast};

use super::search::Slot;
use super::{Blocked, Cause, Ledger, Line, Planner, Remedy};
use crate::core::demand::{Claim, Hold, Stage, is_within};

/// A unit that fits and is not launched on ordinary offers for this long gets an earmarked one.
const ORDINARY_PATIENCE: Duration = Duration::from_secs(1);
/// The most alternate agents of one hold.
const ALTERNATES_MAX: usize = 2;

/// A planned unit.
#[derive(Debug)]
pub(super) struct Unit {
    hold: Hold,
    charge: Resources,
    /// A start that ordinary offers are expected to bring about.
    is_ordinary: bool,
    /// A hold that waits for its own role's tasks only, and needs no headroom.
    awaits_limit: bool,
}

impl<'a> Planner<'a> {
    /// Continues a hold from the last plan.
    pub(super) fn serve_held(&mut self, line: &mut Line<'a>, hold: Hold) {
        if matches!(hold.stage, Stage::Offered(_)) {
            let slots = hold.claims.iter().filter_map(|claim| {
                Some(Slot {
                    host: self.host_index(&claim.agent)?,
                    shape: claim.shape,
                    ..Slot::of(claim.resources.clone())
                })
            });
            let slots: Vec<Slot> = slots.collect();
            return self.start(line, hold, &slots, false);
        }
        line.held = hold
            .claims
            .iter()
            .map(|claim| &claim.agent)
            .chain(&hold.alternates)
            .cloned()
            .collect();
        self.serve(line, Some(hold));
        line.held.clear();
        self.confirm();
    }

    pub(super) fn serve(&mut self, line: &mut Line<'a>, held: Option<Hold>) {
        line.guarantee = self.ledger.covering(line.role, &line.charge, &line.credit);
        if line.entry.waiting.preemption_only && line.guarantee.is_none() {
            return;
        }
        let is_new = held.is_none();
        let mut hold = held.unwrap_or_else(|| Hold {
            entry: line.id(),
            claims: Vec::new(),
            alternates: Vec::new(),
            stage: Stage::Waiting,
            guaranteed: false,
            preempted: false,
            since: self.now,
            progress: (Resources::EMPTY, self.now),
        });
        hold.guaranteed = line.guarantee.is_some();
        let admitted = self.admit(line, &self.ledger);
        if admitted.is_ok()
            && let Some(slots) = self.room_now(line, &hold)
        {
            // It overtakes every tentative hold.
            self.confirm();
            let is_backfill = slots.iter().any(|slot| slot.is_backfill);
            hold.stage = if is_backfill && is_new {
                Stage::Backfill
            } else {
                Stage::Ready
            };
            let is_ordinary =
                line.entry.waiting.preemption_only || (is_new && !self.needs_earmark(line, &slots));
            line.outcome.fits = true;
            return self.start(line, hold, &slots, is_ordinary);
        }
        if self.has_tentative
            && line.outcome.cause.is_none()
            && self.admit(line, &self.confirmed).is_ok()
            && self.would_fit(line, |host| host.idle.minus(&host.withheld))
        {
            // Only tentative holds block it, and an ordinary offer would ignore them.
            self.confirm();
        }
        hold.stage = Stage::Waiting;
        let cause = match admitted {
            Ok(()) => self.wait_for_room(line, hold, is_new),
            Err(blocked) => self.wait_for_quota(line, hold, is_new, blocked),
        };
        line.outcome.cause.get_or_insert(cause);
    }

    /// Whether quotas let the unit start.
    fn admit(&self, line: &Line<'_>, ledger: &Ledger<'_>) -> Result<(), Blocked> {
        if ledger.quotas.is_empty() {
            return Ok(());
        }
        self.spend(ledger.quotas.len());
        ledger.check_limits(line.role, &line.charge)?;
        let (role, charge, credit) = (line.role, &line.charge, &line.credit);
        ledger.check_headroom(role, charge, credit, |owner| {
            self.preempt_after.is_none() || self.unlent.contains(owner)
        })?;
        if self.preempt_after.is_some() && line.entry.waiting.protected {
            self.permanent
                .check_headroom(role, charge, credit, |_| true)?;
        }
        Ok(())
    }

    fn room_now(&self, line: &mut Line<'a>, hold: &Hold) -> Option<Vec<Slot>> {
        let in_place = (!hold.claims.is_empty())
            .then(|| self.search_now(line, &hold.claims))
            .flatten();
        // Starting elsewhere would waste the preemption.
        if in_place.is_some() || hold.preempted || line.has_no_room {
            return in_place;
        }
        let slots = self.search_now(line, &[]);
        line.has_no_room = slots.is_none();
        slots
    }

    /// Whether ordinary offers would start the unit late, elsewhere or never.
    fn needs_earmark(&self, line: &Line<'a>, slots: &[Slot]) -> bool {
        let waiting = &line.entry.waiting;
        let is_its_turn = || {
            self.first_eager
                .as_ref()
                .is_none_or(|first| self.shares.position(line.framework, line.role) <= *first)
        };
        let spreads = waiting.spread && slots.iter().any(|slot| slot.had_choice);
        slots.len() > 1
            || line.is_replacement()
            || (waiting.protected && self.preempt_after.is_some() && !self.ledger.quotas.is_empty())
            || line
                .entry
                .fits_since
                .is_some_and(|since| since + ORDINARY_PATIENCE <= self.now)
            || (spreads && is_its_turn())
    }

    fn start(&mut self, line: &mut Line<'a>, hold: Hold, slots: &[Slot], is_ordinary: bool) {
        for slot in slots {
            self.hosts[slot.host].occupy(self.now, &slot.claim, line.entry.waiting.run_time);
        }
        self.confirmed.charge(line.role, &line.charge);
        self.record(
            line,
            slots,
            Unit {
                hold,
                charge: line.charge.clone(),
                is_ordinary,
                awaits_limit: false,
            },
        );
    }

    fn wait_for_room(&mut self, line: &mut Line<'a>, mut hold: Hold, is_new: bool) -> Cause {
        let is_first = line.outcome.cause.is_none();
        let is_due = !is_new && hold.guaranteed && self.is_due(line);
        if is_due || hold.preempted {
            let in_place = hold
                .preempted
                .then(|| self.search_victims(line, &hold.claims))
                .flatten();
            let found = in_place.or_else(|| self.search_victims(line, &[]));
            if let Some(slots) =
                found.filter(|slots| is_due || slots.iter().all(|slot| slot.victims.is_empty()))
            {
                self.preempt(line, &slots);
                line.outcome.is_starved = true;
                hold.preempted |= slots.iter().any(|slot| !slot.victims.is_empty());
                self.reserve(line, hold, &slots, None);
                return Cause::Preempting {
                    agent: self.hosts[slots[0].host].id.clone(),
                };
            }
            hold.preempted = false;
        }
        let found = if is_new {
            self.search_later(line, &[], self.reservable(line))
        } else {
            self.room_later(line, &hold)
        };
        let can_preempt = hold.guaranteed
            && !is_due
            && (is_first || found.is_none())
            && self.search_victims(line, &[]).is_some();
        if can_preempt && is_first {
            line.outcome.remedy = if self.preempt_after.is_some() {
                Remedy::AwaitPreemption
            } else {
                Remedy::EnablePreemption
            };
        }
        let Some(slots) = found else {
            let cause = self.diagnose(line);
            if cause == Cause::Queued
                && is_new
                && !line.is_replacement()
                && line.entry.timed_out.is_empty()
            {
                self.budget.refuse(line);
            }
            let displaces_holds = is_new
                && cause == Cause::Queued
                && self
                    .units
                    .iter()
                    .any(|unit| !unit.hold.guaranteed && !unit.hold.claims.is_empty());
            line.outcome.is_starved |=
                hold.guaranteed && matches!(cause, Cause::Queued | Cause::Occupied);
            if hold.guaranteed && (displaces_holds || (can_preempt && self.preempt_after.is_some()))
            {
                self.plan.repeat |= is_new;
                self.reserve(line, hold, &[], None);
                self.confirm();
            }
            return cause;
        };
        line.outcome.is_starved |= hold.guaranteed;
        let certainty = slots
            .iter()
            .map(|slot| slot.forecast.certainty)
            .max()
            .unwrap_or_default();
        if certainty == Certainty::MayNeverEnd && self.times_out(&mut hold, &slots) {
            return Cause::Queued;
        }
        let by = slots
            .iter()
            .map(|slot| slot.forecast.at)
            .max()
            .filter(|_| certainty == Certainty::Declared);
        let cause = Cause::Reserved {
            agent: self.hosts[slots[0].host].id.clone(),
            n_awaited: slots.iter().map(|slot| slot.forecast.n_awaited).sum(),
            by,
        };
        let is_kept =
            !is_new || hold.guaranteed || line.is_replacement() || self.is_threatened(line);
        if let [slot] = slots.as_slice()
            && !is_new
            && is_first
            && by.is_none()
        {
            self.hedge(line, &mut hold, slot.host);
        } else {
            hold.alternates.clear();
        }
        self.plan.repeat |= is_new && hold.guaranteed;
        // A backfilled task would only become another victim.
        let backfill_until = by.filter(|_| !(hold.guaranteed && self.preempt_after.is_some()));
        self.reserve(line, hold, &slots, backfill_until);
        if !is_kept {
            return Cause::Queued;
        }
        self.confirm();
        cause
    }

    /// A hold stays on its agents unless declared run times show that others are free earlier.
    fn room_later(&self, line: &Line<'a>, hold: &Hold) -> Option<Vec<Slot>> {
        let declared = |slots: &[Slot]| {
            let forecasts = || slots.iter().map(|slot| slot.forecast);
            forecasts()
                .map(|Forecast { at, .. }| at)
                .max()
                .filter(|_| forecasts().all(|forecast| forecast.certainty == Certainty::Declared))
        };
        let Some(current) = (!hold.claims.is_empty())
            .then(|| self.search_later(line, &hold.claims, |_| true))
            .flatten()
        else {
            return self.search_later(line, &[], |_| true);
        };
        let better = declared(&current)
            .filter(|_| line.outcome.cause.is_none())
            .and_then(|at| {
                self.search_later(line, &[], |_| true)
                    .filter(|best| declared(best).is_some_and(|best| best < at))
            });
        better.or(Some(current))
    }

    /// Without declared run times the chosen agent is a guess. An agent that would be free by now
    /// had it been chosen is reserved as well.
    fn hedge(&mut self, line: &Line<'a>, hold: &mut Hold, chosen: usize) {
        hold.alternates
            .retain(|agent| agent != self.hosts[chosen].id);
        if hold.alternates.len() < ALTERNATES_MAX {
            let faster = self.search(line, &[], |candidate| {
                let host = candidate.host;
                if candidate.at == chosen
                    || self.held_before.contains(host.id)
                    || hold.alternates.contains(host.id)
                {
                    return None;
                }
                (candidate.take)(&host.idle_without(|occupant| {
                    occupant.launched_at >= hold.since && !occupant.is_permanent()
                }))?;
                host.forecast(candidate.take)
                    .map(|(forecast, claim)| (forecast, Slot::of(claim)))
            });
            for slot in faster.into_iter().flatten() {
                hold.alternates.push(self.hosts[slot.host].id.clone());
                hold.since = self.now;
            }
        }
        hold.alternates.retain(|agent| {
            let pinned = [Claim {
                shape: 0,
                agent: agent.clone(),
                resources: Resources::EMPTY,
            }];
            self.search_later(line, &pinned, |_| true)
                .map(|slots| self.claim(&slots, None))
                .is_some()
        });
    }

    /// Reserves quota, but no agent: other roles can use the agents meanwhile.
    fn wait_for_quota(
        &mut self,
        line: &mut Line<'a>,
        mut hold: Hold,
        is_new: bool,
        blocked: Blocked,
    ) -> Cause {
        line.is_done = true;
        let cause = self.diagnose(line);
        if matches!(cause, Cause::TooLarge | Cause::NoAgent) {
            return cause;
        }
        let is_feasible = self.admit(line, &self.permanent).is_ok();
        let limited = match &blocked {
            Blocked::Limit { role, .. } => Some(role),
            Blocked::Guarantees { .. } => None,
        };
        if line.outcome.cause.is_none()
            && matches!(&blocked, Blocked::Guarantees { role, .. } if !self.unlent.contains(role))
            && self.preempt_after.is_none()
            && (is_feasible || !line.entry.waiting.protected)
        {
            line.outcome.remedy = Remedy::EnablePreemption;
        }
        let may_hold = if is_new {
            self.may_hold_quota(line) && !line.entry.timed_out.contains_key(&None)
        } else {
            let mut awaited = self
                .hosts
                .iter()
                .flat_map(|host| &host.occupants)
                .filter(|occupant| limited.is_none_or(|root| is_within(occupant.role, root)));
            hold.claims.clear();
            !(awaited.any(|occupant| occupant.policy.run_time == RunTime::Unknown)
                && self.times_out(&mut hold, &[]))
        };
        if cause == Cause::Queued && is_feasible && may_hold {
            let is_kept = self.is_threatened(line);
            (hold.preempted, hold.alternates) = (false, Vec::new());
            self.record(
                line,
                &[],
                Unit {
                    hold,
                    charge: line.charge.clone(),
                    is_ordinary: false,
                    awaits_limit: limited.is_some(),
                },
            );
            if is_kept {
                self.confirm();
            }
        }
        if is_feasible {
            Cause::Quota(blocked)
        } else {
            Cause::ExceedsQuota(blocked)
        }
    }

    /// Why no room can be reserved for the unit.
    fn diagnose(&self, line: &Line<'a>) -> Cause {
        if self.would_fit(line, |host| host.lasting_room()) {
            Cause::Queued
        } else if !line.entry.declined.is_empty() {
            Cause::Declined
        } else if self.would_fit(line, |host| host.total.clone()) {
            Cause::Occupied
        } else if self
            .search(line, &[], |_| Some(((), Slot::default())))
            .is_some()
        {
            Cause::TooLarge
        } else {
            Cause::NoAgent
        }
    }

    /// Whether a framework without a statement comes after the unit. It may take anything.
    fn is_threatened(&self, line: &Line<'a>) -> bool {
        self.last_unstated
            .as_ref()
            .is_some_and(|last| *last > self.shares.position(line.framework, line.role))
    }

    /// Gives up a hold that has made no progress for the timeout.
    fn times_out(&mut self, hold: &mut Hold, slots: &[Slot]) -> bool {
        let idle = slots.iter().fold(Resources::EMPTY, |sum, slot| {
            sum.plus(&self.hosts[slot.host].idle)
        });
        if idle != hold.progress.0 {
            hold.progress = (idle, self.now);
        }
        let is_over =
            !hold.guaranteed && self.now.since(hold.progress.1) >= self.settings.hold_timeout;
        self.plan.timed_out.extend(is_over.then(|| hold.clone()));
        is_over
    }

    fn claim(&mut self, slots: &[Slot], backfill_until: Option<Timestamp>) {
        for slot in slots {
            let host = &mut self.hosts[slot.host];
            host.claimed.add(&slot.claim);
            host.backfill_until = host.backfill_until.min(backfill_until);
        }
    }

    fn reserve(
        &mut self,
        line: &mut Line<'a>,
        hold: Hold,
        slots: &[Slot],
        backfill_until: Option<Timestamp>,
    ) {
        self.claim(slots, backfill_until);

        self.record(
            line,
            slots,
            Unit {
                hold,
                charge: line.charge.clone(),
                is_ordinary: false,
                awaits_limit: false,
            },
        );
    }

    /// Counts a unit as allocated for the rest of the plan.
    fn record(&mut self, line: &mut Line<'a>, slots: &[Slot], mut unit: Unit) {
        let waiting = &line.entry.waiting;
        unit.hold.claims.clear();
        for slot in slots {
            let agent = self.hosts[slot.host].id;
            let eligible = waiting
                .shapes
                .get(slot.shape)
                .and_then(|shape| shape.eligible.as_ref());
            let group = eligible
                .and_then(|eligible| eligible.group_of.get(agent))
                .unwrap_or(&0);
            *line.in_group.entry((slot.shape, *group)).or_default() += 1;
            *line.on_host.entry(slot.host).or_default() += 1;
            unit.hold.claims.push(Claim {
                shape: slot.shape,
                agent: agent.clone(),
                resources: slot.claim.clone(),
            });
        }
        line.n_planned += 1;
        self.shares.add(line.framework, line.role, &line.size);
        if unit.awaits_limit {
            self.ledger
                .change_used(line.role, &line.charge, Resources::add);
        } else {
            self.ledger.charge(line.role, &line.charge);
        }
        if waiting.run_time == RunTime::Unlimited {
            self.permanent.charge(line.role, &line.charge);
        }
        if unit.hold.stage == Stage::Waiting {
            self.has_tentative = true;
            self.budget.count(line, !slots.is_empty());
        }
        self.units.push(unit);
    }

    /// Keeps the tentative holds.
    fn confirm(&mut self) {
        if !std::mem::take(&mut self.has_tentative) {
            return;
        }
        for Unit { hold, .. } in &self.units[self.n_confirmed..] {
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
            .map(|host| (host.id.clone(), host.withheld.clone()))
            .collect();
        let mut holds_quota = false;
        for unit in self.units[..self.n_confirmed]
            .iter()
            .filter(|unit| unit.hold.stage == Stage::Waiting)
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
            let is_kept = if unit.hold.stage == Stage::Waiting {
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
