//! One agent during planning: its idle and claimed resources, and when more becomes free.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::time::Duration;

use allotment_proto::policy::{RunTime, TaskPolicy};
use allotment_types::{AgentId, FrameworkId, Resources, Role, TaskId, Timestamp};

use super::backfill::{BackfillLimit, BackfillRule};
use crate::internal::core::agents::agent::MasterAgent;
use crate::internal::core::demand::devices::PlanningDevices;
use crate::internal::core::demand::snapshot::OccupantSource;
use crate::internal::core::demand::summary::{AgentSummary, MainAmounts};

/// A task without a declared run time is expected to run as long again as it has, and at least
/// this long. Among younger tasks the agent with the fewest to wait for is therefore chosen.
const FINITE_GUESS: Duration = Duration::from_secs(60);
/// The minimum expected remaining run time of a task that may never end.
const UNKNOWN_GUESS: Duration = Duration::from_secs(600);
/// Starting and stopping a container adds to a declared run time.
const OVERRUN: Duration = Duration::from_secs(2);

/// The unit of preemption: a task, or all tasks of a default executor.
#[derive(Debug)]
pub(in crate::internal::core::demand) struct HostOccupant<'a> {
    pub(in crate::internal::core::demand) framework: &'a FrameworkId,
    pub(in crate::internal::core::demand) role: &'a Role,
    pub(in crate::internal::core::demand) tasks: Vec<&'a TaskId>,
    pub(in crate::internal::core::demand) resources: Resources,
    pub(in crate::internal::core::demand) policy: &'a TaskPolicy,
    pub(in crate::internal::core::demand) launched_at: Timestamp,
    /// Its framework ends it on request, and it has not been asked in this plan.
    pub(in crate::internal::core::demand) is_movable: bool,
    /// Its replacement has borrowed reserved room, so it ends soon.
    pub(in crate::internal::core::demand) is_replaced: bool,
    pub(in crate::internal::core::demand) running: bool,
    pub(in crate::internal::core::demand) stopping: bool,
}

impl HostOccupant<'_> {
    pub(in crate::internal::core::demand) fn is_permanent(&self) -> bool {
        self.policy.run_time == RunTime::Unlimited && !self.stopping && !self.is_replaced
    }
}

/// How far an expected end can be trusted, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) enum ForecastCertainty {
    #[default]
    Declared,
    Guessed,
    MayNeverEnd,
}

/// When room is expected; better forecasts sort first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct RoomForecast {
    pub(super) at: Timestamp,
    pub(super) certainty: ForecastCertainty,
    pub(super) n_awaited: usize,
    pub(super) latest_launch: Timestamp,
}

#[derive(Debug)]
pub(in crate::internal::core::demand) struct PlanningHost<'a> {
    pub(super) id: &'a AgentId,
    /// This and `idle` are borrowed, because a plan changes few agents of a large cluster.
    pub(super) total: Cow<'a, Resources>,
    /// Not used by a task or by a planned start.
    pub(super) idle: Cow<'a, Resources>,
    /// The main amounts of `idle`, and of its part that is not claimed.
    pub(super) idle_amounts: MainAmounts,
    unclaimed_amounts: MainAmounts,
    pub(super) summary: &'a AgentSummary,
    /// The start of its maintenance window.
    pub(super) leaves_at: Option<Timestamp>,
    /// The resources that waiting units will take.
    pub(super) claimed: Resources,
    /// The part of `claimed` that is withheld from offers.
    pub(super) withheld: Resources,
    /// The part of `claimed` that is kept for restarts.
    pub(super) kept: Resources,
    /// What each claim leaves to later tasks. `None` if one of them allows no backfill.
    pub(super) backfill_limits: Option<Vec<BackfillLimit>>,
    /// The part of `claimed` that is kept for delayed restarts, and until when it may be lent.
    pub(super) lendable: Vec<(Resources, Timestamp)>,
    source: OccupantSource<'a>,
    agent: &'a MasterAgent,
    /// Loaded on first use, because a plan examines few agents of a large cluster.
    tasks: OnceCell<HostTasks<'a>>,
    /// The releases of the starts that were planned before `tasks` was loaded.
    planned_releases: Vec<(RoomForecast, Resources)>,
}

#[derive(Debug)]
struct HostTasks<'a> {
    occupants: Vec<HostOccupant<'a>>,
    /// The expected releases, earliest first.
    releases: Vec<(RoomForecast, Resources)>,
}

impl<'a> PlanningHost<'a> {
    pub(in crate::internal::core::demand) fn new(
        source: OccupantSource<'a>,
        agent: &'a MasterAgent,
        summary: &'a AgentSummary,
    ) -> Self {
        let (mut total, mut idle) = (Cow::Borrowed(&summary.total), Cow::Borrowed(&summary.idle));
        if let Some(devices) = PlanningDevices::of(agent, source.has_fractions) {
            total.to_mut().add(&devices.total);
            idle.to_mut().add(&devices.idle);
        }
        Self {
            id: &summary.id,
            total,
            idle,
            idle_amounts: summary.idle_amounts,
            unclaimed_amounts: summary.idle_amounts,
            summary,
            leaves_at: agent.maintenance.unavailability.map(|window| window.start),
            claimed: Resources::EMPTY,
            withheld: Resources::EMPTY,
            kept: Resources::EMPTY,
            backfill_limits: Some(Vec::new()),
            lendable: Vec::new(),
            source,
            agent,
            tasks: OnceCell::new(),
            planned_releases: Vec::new(),
        }
    }

    fn tasks(&self) -> &HostTasks<'a> {
        self.tasks.get_or_init(|| {
            let (now, occupants) = (self.source.cluster.now, self.source.occupants(self.agent));
            let releases = occupants.iter().filter_map(|occupant| {
                let end = if occupant.stopping {
                    RoomForecast {
                        at: now,
                        certainty: ForecastCertainty::Guessed,
                        ..RoomForecast::default()
                    }
                } else if occupant.is_movable || occupant.is_replaced {
                    // It ends soon after it is the last obstacle, or its replacement is ready.
                    expected_end(now, now, RunTime::Finite)?
                } else {
                    expected_end(now, occupant.launched_at, occupant.policy.run_time)?
                };
                Some((end, occupant.resources.unshared()))
            });
            let mut releases: Vec<_> = releases.collect();
            releases.extend_from_slice(&self.planned_releases);
            releases.sort_by_key(|(end, _)| *end);
            HostTasks {
                occupants,
                releases,
            }
        })
    }

    /// The expected releases, earliest first.
    pub(super) fn releases(&self) -> &[(RoomForecast, Resources)] {
        &self.tasks().releases
    }

    pub(super) fn is_loaded(&self) -> bool {
        self.tasks.get().is_some()
    }

    pub(super) fn occupants(&self) -> &[HostOccupant<'a>] {
        &self.tasks().occupants
    }

    pub(super) fn occupants_mut(&mut self) -> &mut [HostOccupant<'a>] {
        self.tasks();
        (self.tasks.get_mut()).map_or(&mut [], |tasks| &mut tasks.occupants)
    }

    /// Plans a task that starts now.
    pub(super) fn occupy(&mut self, now: Timestamp, resources: &Resources, run_time: RunTime) {
        self.idle.to_mut().subtract(resources);
        for limit in self.backfill_limits.iter_mut().flatten() {
            limit.on_start(now, resources, run_time);
        }
        self.update_amounts();
        if let Some(end) = expected_end(now, now, run_time) {
            let releases = match self.tasks.get_mut() {
                Some(tasks) => &mut tasks.releases,
                None => &mut self.planned_releases,
            };
            let at = releases.partition_point(|(other, _)| *other <= end);
            releases.insert(at, (end, resources.clone()));
        }
    }

    /// Sets resources aside for a waiting unit.
    pub(super) fn claim(&mut self, resources: &Resources, backfill: BackfillRule) {
        self.claimed.add(resources);
        self.backfill_limits = self.backfill_limits.take().and_then(|mut limits| {
            limits.push(self.backfill_limit(self.source.cluster.now, backfill)?);
            Some(limits)
        });
        self.update_amounts();
    }

    fn update_amounts(&mut self) {
        self.idle_amounts = MainAmounts::of(&self.idle);
        self.unclaimed_amounts = MainAmounts::of(&self.idle.minus(&self.claimed));
    }

    /// A quick test that a task must pass to start now, in unclaimed room or as backfill.
    pub(super) fn may_start(&self, needs: MainAmounts) -> bool {
        self.unclaimed_amounts.covers(needs)
            || (self.idle_amounts.covers(needs)
                && (self.backfill_limits.is_some() || !self.lendable.is_empty()))
    }

    /// When `take` first succeeds on what earlier claims leave, and its result.
    pub(super) fn forecast(
        &self,
        take: impl Fn(&Resources) -> Option<Resources>,
    ) -> Option<(RoomForecast, Resources)> {
        let (mut pool, mut forecast) = (Resources::clone(&self.idle), RoomForecast::default());
        let mut releases = self.tasks().releases.iter();
        loop {
            if let Some(claim) = take(&pool.minus(&self.claimed)) {
                return Some((forecast, claim));
            }
            let (end, resources) = releases.next()?;
            pool.add(resources);
            forecast = RoomForecast {
                at: end.at,
                certainty: forecast.certainty.max(end.certainty),
                n_awaited: forecast.n_awaited + 1,
                latest_launch: forecast.latest_launch.max(end.latest_launch),
            };
        }
    }

    /// The resources that are idle once all finite tasks have ended.
    pub(super) fn lasting_room(&self) -> Resources {
        let mut pool = Resources::clone(&self.idle);
        self.tasks()
            .releases
            .iter()
            .for_each(|(_, resources)| pool.add(resources));
        pool
    }

    /// The resources that would be idle if no finite task had started since this time.
    pub(super) fn idle_if_held_since(&self, since: Timestamp) -> Resources {
        if self.summary.latest_launch < Some(since) {
            return Resources::clone(&self.idle);
        }
        self.idle_without(|occupant| occupant.launched_at >= since && !occupant.is_permanent())
    }

    /// The resources that are idle without the selected occupants.
    pub(super) fn idle_without(&self, is_gone: impl Fn(&HostOccupant<'_>) -> bool) -> Resources {
        let mut pool = Resources::clone(&self.idle);
        for occupant in self.occupants().iter().filter(|occupant| is_gone(occupant)) {
            pool.add(&occupant.resources);
        }
        pool
    }
}

fn expected_end(now: Timestamp, launched_at: Timestamp, run_time: RunTime) -> Option<RoomForecast> {
    let age = now.since(launched_at);
    let (at, certainty) = match run_time {
        RunTime::Unlimited => return None,
        RunTime::AtMost(time) if age <= time + OVERRUN => {
            (launched_at + time, ForecastCertainty::Declared)
        }
        RunTime::AtMost(_) | RunTime::Finite => {
            (now + age.max(FINITE_GUESS), ForecastCertainty::Guessed)
        }
        RunTime::Unknown => (now + age.max(UNKNOWN_GUESS), ForecastCertainty::MayNeverEnd),
    };
    Some(RoomForecast {
        at,
        certainty,
        n_awaited: 0,
        latest_launch: launched_at,
    })
}
