//! The reserved room that other tasks may use meanwhile.
//!
//! As in EASY backfilling, a task may start if it ends before the room is needed, or if it takes only
//! what will be left over then. A replacement may also borrow the room that its predecessor returns.

use std::cmp::Reverse;

use allotment_proto::policy::RunTime;
use allotment_types::{Resources, Timestamp};

use super::host::{ForecastCertainty, HostOccupant, RoomForecast};
use super::search::{PlacementCandidate, PlannedTask};
use super::{DemandPlanner, PlanningEntry, PlanningHost};
use crate::internal::core::agents::gpus::gpus_of;
use crate::internal::core::demand::HoldStage;

/// Without declared run times, a hold counts only on tasks that are expected to end within this many
/// times its own expected wait. Otherwise backfill could leave it waiting for a task that runs for weeks.
const GUESS_TOLERANCE: u32 = 4;

/// The node of a framework in a role, and the user if the framework shares among users.
pub(super) type ShareOwner = (usize, Option<u32>);

impl PlanningEntry<'_> {
    pub(super) fn owner(&self) -> ShareOwner {
        let user = &self.entry.waiting.user;
        (self.leaf, (user.step > 0).then_some(user.id))
    }
}

/// What is known about the start of a unit that has a claim.
#[derive(Debug, Clone, Copy)]
pub(super) enum BackfillRule {
    Never,
    /// It starts then.
    Until(Timestamp),
    /// It starts once some tasks have ended that already ran when its hold was made.
    Guessed {
        made_at: Timestamp,
        owner: ShareOwner,
    },
}

/// What one claim and those before it leave to later tasks.
#[derive(Debug)]
pub(super) struct BackfillLimit {
    /// Tasks that end by then are not limited.
    until: Option<Timestamp>,
    /// The resources that are left over once the unit has started.
    spare: Resources,
    /// A guess may delay the unit, so only its owner's tasks rely on one. Others would gain share by it.
    only_for: Option<ShareOwner>,
}

impl BackfillLimit {
    fn applies(&self, now: Timestamp, run_time: RunTime) -> bool {
        !matches!(run_time, RunTime::AtMost(time) if Some(now + time) <= self.until)
    }

    pub(super) fn on_start(&mut self, now: Timestamp, resources: &Resources, run_time: RunTime) {
        if self.applies(now, run_time) {
            self.spare.subtract(resources);
        }
    }
}

fn common(left: &Resources, right: &Resources) -> Resources {
    left.minus(&left.minus(right))
}

impl PlanningHost<'_> {
    /// The limit of the latest claim.
    pub(super) fn backfill_limit(
        &self,
        now: Timestamp,
        rule: BackfillRule,
    ) -> Option<BackfillLimit> {
        let (until, pool, only_for) = match rule {
            BackfillRule::Never => return None,
            BackfillRule::Until(at) => {
                let in_time = (self.releases().iter()).filter(|(end, _)| {
                    end.at <= at && end.certainty == ForecastCertainty::Declared
                });
                let mut pool = Resources::clone(&self.idle);
                in_time.for_each(|(_, resources)| pool.add(resources));
                (Some(at), pool, None)
            }
            BackfillRule::Guessed { made_at, owner } => {
                (None, self.guessed_room(now, made_at)?, Some(owner))
            }
        };
        Some(BackfillLimit {
            until,
            only_for,
            spare: pool.minus(&self.claimed),
        })
    }

    /// The room once tasks have ended that make way for all claims: the fewest, or those that are
    /// expected first, whichever free more. Tasks that are newer than the hold do not count, so that a
    /// series of them cannot delay it for ever.
    fn guessed_room(&self, now: Timestamp, made_at: Timestamp) -> Option<Resources> {
        let older = self.releases().iter().filter(|(end, _)| {
            end.latest_launch <= made_at && end.certainty != ForecastCertainty::MayNeverEnd
        });
        let mut older = Vec::from_iter(older);
        let first_enough = |releases: &[&(RoomForecast, Resources)]| {
            let mut pool = Resources::clone(&self.idle);
            let (end, _) = releases.iter().find(|(_, resources)| {
                pool.add(resources);
                pool.contains(&self.claimed)
            })?;
            Some((end.at, pool))
        };
        let (expected, of_first) =
            first_enough(&older).filter(|_| !self.idle.contains(&self.claimed))?;
        older.retain(|(end, _)| end.at.since(now) <= expected.since(now) * GUESS_TOLERANCE);
        let lacking = self.claimed.minus(&self.idle);
        let usefulness = |resources: &Resources| {
            let useful = resources.filter(|name, _| !lacking.scalar(name).is_zero());
            (gpus_of(&useful), useful.cpus(), useful.mem())
        };
        older.sort_by_cached_key(|(_, resources)| Reverse(usefulness(resources)));
        let (_, of_fewest) = first_enough(&older)?;
        [of_first, of_fewest].into_iter().max_by_key(usefulness)
    }

    /// The idle resources that a task may use without delaying any claim.
    pub(super) fn backfill_room(
        &self,
        now: Timestamp,
        run_time: RunTime,
        owner: ShareOwner,
    ) -> Option<Resources> {
        let limits = self.backfill_limits.as_ref().filter(|it| !it.is_empty())?;
        if limits
            .iter()
            .any(|limit| limit.only_for.is_some_and(|it| it != owner))
        {
            return None;
        }
        let limits = limits.iter().filter(|limit| limit.applies(now, run_time));
        Some(limits.fold(Resources::clone(&self.idle), |room, limit| {
            common(&room, &limit.spare)
        }))
    }

    /// The idle resources that a task may use if it borrows kept room. Holds do not count on that room.
    pub(super) fn lent_room(&self, now: Timestamp, run_time: RunTime) -> Option<Resources> {
        let RunTime::AtMost(time) = run_time else {
            return None;
        };
        let in_time = self
            .lendable
            .iter()
            .filter(|(_, until)| now + time <= *until);
        let lent = in_time
            .map(|(room, _)| room.clone())
            .reduce(|sum, room| sum.plus(&room))?;
        let allowed = lent.plus(&self.idle.minus(&self.claimed));
        Some(common(&self.idle, &allowed))
    }
}

fn replaced_by<'h, 'a>(
    item: &'h PlanningEntry<'a>,
    host: &'h PlanningHost<'a>,
) -> impl Iterator<Item = &'h HostOccupant<'a>> {
    host.occupants().iter().filter(|occupant| {
        occupant.framework == item.framework
            && (occupant.tasks.iter()).any(|task| item.entry.waiting.replaces.contains(*task))
    })
}

impl<'a> DemandPlanner<'a> {
    /// The claim of a replacement on held room, if the holds still fit once its predecessors on that
    /// agent have ended.
    pub(super) fn borrow_held_room(
        item: &PlanningEntry<'a>,
        candidate: &PlacementCandidate<'_, 'a>,
    ) -> Option<Resources> {
        let host = candidate.host;
        item.replaced_on
            .get(&candidate.at)
            .filter(|n| **n > 0 && item.is_replacement())?;
        let mut later = host.lasting_room();
        for occupant in replaced_by(item, host).filter(|occupant| occupant.is_permanent()) {
            later.add(&occupant.resources);
        }
        (candidate.take)(&later.minus(&host.claimed))?;
        (candidate.take)(&host.idle.minus(&host.kept))
    }

    /// Whether quotas let a replacement start if it borrows what is held for waiting units.
    pub(super) fn may_borrow_held_quota(&self, item: &PlanningEntry<'a>) -> bool {
        item.is_replacement() && {
            let mut ledger = self.ledger.clone();
            for unit in self
                .units
                .iter()
                .filter(|it| it.hold.stage == HoldStage::Waiting)
            {
                ledger.change_used(&unit.hold.entry.role, &unit.charge, Resources::subtract);
            }
            self.check_quota(item, &ledger).is_ok()
        }
    }

    /// Lets later plans count on the end of the tasks that a borrower replaces. Otherwise the hold
    /// would look hopeless while both run, and lose its room.
    pub(super) fn record_borrowing(
        &mut self,
        item: &mut PlanningEntry<'a>,
        placements: &[PlannedTask],
    ) {
        for placement in placements {
            item.replaced_on
                .entry(placement.host)
                .and_modify(|n| *n = n.saturating_sub(1));
            let tasks = replaced_by(item, &self.hosts[placement.host]).flat_map(|it| &it.tasks);
            (self.plan.replaced)
                .extend(tasks.map(|task| (item.framework.clone(), (*task).clone())));
        }
    }
}
