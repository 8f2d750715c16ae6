//! Finds the waiting tasks that need only another agent: they are within quota, and no agent has
//! room.
//!
//! This is a first fit on the current state. The last plan would not do, because it may be older
//! than an agent that has just registered.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_proto::allot::pool_fit::Verdict;
use allotment_proto::{allot, convert};
use allotment_types::{Fixed, FrameworkId, Resources, Role};

use super::devices::PlanningDevices;
use super::plan::{QuotaBlock, QuotaLedger};
use super::pools::{PoolAgentModel, is_empty, membership};
use super::statement::{WaitingShape, WaitingUnits};
use super::{ClusterDemand, DemandEntry, PlanningView, quota_charge};
use crate::internal::core::agents::agent::MasterAgent;

/// After this many tries of a task on an agent, further entries wait for a later call.
const WORK_MAX: usize = 500_000;
/// The most entries of one response.
const ENTRIES_MAX: usize = 1000;
/// A running controller has decided on a new entry by then.
const DECISION_TIME: Duration = Duration::from_secs(3);

/// The agents with idle resources, and what is left of these.
struct IdleCapacity<'a> {
    hosts: Vec<(&'a MasterAgent, Resources)>,
    work: usize,
}

/// The part of the [`IdleCapacity`] that one entry has taken.
#[derive(Default)]
struct TakenCapacity {
    hosts: BTreeSet<usize>,
    /// Tasks by shape and agent group.
    in_group: BTreeMap<(usize, usize), u32>,
    /// The room of the unit that is being placed, by host.
    claims: Vec<(usize, Resources)>,
}

impl IdleCapacity<'_> {
    /// Places up to `wanted` tasks of a shape, and returns how many found no room.
    fn place(
        &mut self,
        (index, shape): (usize, &WaitingShape),
        (role, team): (&Role, &str),
        mut wanted: u32,
        is_open: impl Fn(&MasterAgent) -> bool,
        used: &mut TakenCapacity,
    ) -> u32 {
        for (at, (agent, idle)) in self.hosts.iter_mut().enumerate() {
            if wanted == 0 || self.work >= WORK_MAX {
                return 0;
            }
            self.work += 1;
            let Some((group, capacity)) = group_of(shape, agent) else {
                continue;
            };
            let placed = used.in_group.entry((index, group)).or_default();
            while wanted > 0
                && *placed < capacity
                && self.work < WORK_MAX
                && let Some(claim) = shape.claim_on(idle, role, team).filter(|_| is_open(agent))
            {
                idle.subtract(&claim);
                used.hosts.insert(at);
                used.claims.push((at, claim));
                (*placed, wanted, self.work) = (*placed + 1, wanted - 1, self.work + 10);
            }
        }
        wanted
    }
}

/// An eligible agent's group, and how many more tasks that takes.
fn group_of(shape: &WaitingShape, agent: &MasterAgent) -> Option<(usize, u32)> {
    let Some(eligible) = &shape.eligible else {
        return Some((0, u32::MAX));
    };
    let group = *eligible.group_of.get(&agent.id)?;
    Some((group, eligible.groups[group].0))
}

fn verdict(
    model: &PoolAgentModel,
    role: &Role,
    waiting: &WaitingUnits,
    shape: &WaitingShape,
) -> Verdict {
    let times = model.wire.lifetime_seconds.zip(waiting.required_lifetime());
    if !model.roles.is_empty() && !model.roles.iter().any(|it| super::is_within(role, it)) {
        Verdict::Role
    } else if shape.claim_from(&model.agent.total, role).is_none() {
        Verdict::Size
    } else if group_of(shape, &model.agent).is_none() {
        Verdict::Constraints
    } else if times.is_some_and(|(lifetime, needed)| lifetime < needed.as_secs_f64()) {
        Verdict::Lifetime
    } else {
        Verdict::Fits
    }
}

fn scaled(resources: &Resources, n: u32) -> Resources {
    let scalars = resources.scalars();
    scalars.fold(Resources::EMPTY, |sum, (name, amount)| {
        let product = amount.thousandths().saturating_mul(n.into());
        sum.with_scalar(name.clone(), Fixed::from_thousandths(product))
    })
}

/// How many units the limits of `role` and its ancestors allow.
fn within_limits(ledger: &QuotaLedger<'_>, role: &Role, charge: &Resources) -> u32 {
    let counts = ledger.path(role).flat_map(|(_, quota, used)| {
        charge.scalars().filter_map(move |(name, amount)| {
            let left = quota.limits.get(name)?.saturating_sub(used.scalar(name));
            left.thousandths().checked_div(amount.thousandths())
        })
    });
    let min = counts.min().and_then(|n| u32::try_from(n).ok());
    min.unwrap_or(u32::MAX)
}

/// The quota charge of one unit.
fn charge_of(waiting: &WaitingUnits) -> Resources {
    waiting.shapes.iter().fold(Resources::EMPTY, |sum, shape| {
        sum.plus(&scaled(&quota_charge(&shape.resources), shape.copies))
    })
}

impl ClusterDemand {
    /// Advice for an entry that needs another agent but has no note from the pools.
    pub(super) fn advice_without_note(
        &self,
        view: PlanningView<'_>,
        role: &Role,
        entry: &DemandEntry,
    ) -> Option<String> {
        if self.pools.models.is_empty() {
            None
        } else if within_limits(&Self::ledger(view), role, &charge_of(&entry.waiting)) == 0 {
            Some(format!(
                "no pool grows for it, because it would exceed a quota limit of role {role}; see \
                 `allot role list`"
            ))
        } else {
            (view.cluster.now.since(entry.since) < DECISION_TIME)
                .then(|| "wait: the pools are about to decide whether to grow for it".to_owned())
        }
    }

    pub(super) fn shortfall(&self, view: PlanningView<'_>) -> Vec<allot::PoolDemand> {
        let mut entries: Vec<_> = self.active_entries(view).collect();
        if self.pools.models.is_empty() || entries.is_empty() {
            return Vec::new();
        }
        entries.sort_by_key(|(.., entry)| (Reverse(entry.waiting.priority), entry.since));
        let offerable = view
            .cluster
            .agents
            .values()
            .filter(|agent| agent.is_offerable());
        let has_fractions = entries.iter().any(|(.., it)| it.waiting.has_gpu_fraction());
        let hosts = offerable.map(|agent| {
            let devices = PlanningDevices::of(agent, has_fractions).map(|it| it.idle);
            let idle = agent.total.minus(&agent.allocated).unshared();
            (agent, idle.plus(&devices.unwrap_or_default()))
        });
        let mut room = IdleCapacity {
            hosts: hosts.collect(),
            work: 0,
        };
        let mut ledger = Self::ledger(view);
        for (_, idle) in room.hosts.iter().filter(|_| !ledger.quotas.is_empty()) {
            ledger.free.add(&quota_charge(idle));
        }
        let mut rows = Vec::new();
        for (framework, role, entry) in entries {
            if rows.len() < ENTRIES_MAX && room.work < WORK_MAX {
                rows.extend(self.pool_demand_rows(
                    view,
                    (framework, role, entry),
                    &mut room,
                    &mut ledger,
                ));
            }
        }
        rows
    }

    /// One row, or two if guarantees must be covered before the entry's first unit can start.
    fn pool_demand_rows(
        &self,
        view: PlanningView<'_>,
        (framework, role, entry): (&FrameworkId, &Role, &DemandEntry),
        room: &mut IdleCapacity<'_>,
        ledger: &mut QuotaLedger<'_>,
    ) -> Vec<allot::PoolDemand> {
        let waiting = &entry.waiting;
        let charge = charge_of(waiting);
        let units =
            (waiting.count.min(waiting.startable)).min(within_limits(ledger, role, &charge));
        if units == 0 {
            return Vec::new();
        }
        let mut row = self.pool_demand_row(view, framework, role, entry);
        let has_pool = |shape: &allot::PoolShape| {
            let mut pools = shape.pools.iter();
            pools.any(|fit| fit.verdict() == Verdict::Fits)
        };
        if !row.shapes.iter().any(has_pool) {
            return vec![with_missing(row, waiting, units)];
        }
        let headroom = self.headroom_units(ledger, role, waiting, &charge);
        ledger.change_used(role, &scaled(&charge, units), Resources::add);
        if let Some(needed) = headroom {
            let idle = room.hosts.iter().map(|(agent, _)| *agent);
            let idle = idle.filter(|agent| is_empty(agent) && membership(agent).is_some());
            let mut first = with_missing(row.clone(), waiting, needed);
            first.agents = idle.map(|agent| agent.id.to_string()).collect();
            (first.together, first.includes_headroom) = (Some(true), Some(true));
            let rest = (units > 1 && waiting.n_tasks() == 1)
                .then(|| with_missing(row, waiting, units - 1));
            return std::iter::once(first).chain(rest).collect();
        }
        let is_open = |agent: &MasterAgent| {
            let leaves = agent.maintenance.unavailability.map(|window| window.start);
            (leaves.zip(waiting.required_lifetime()))
                .is_none_or(|(at, time)| view.cluster.now + time <= at)
                && view.allocator.may_offer(framework, role, &agent.id)
        };
        // A unit of several tasks is placed at a time, and the first incomplete one is reported.
        let is_gang = waiting.n_tasks() > 1;
        let (rounds, per_round) = if is_gang { (units, 1) } else { (1, units) };
        let mut consumed = TakenCapacity::default();
        for _ in 0..rounds {
            consumed.claims.clear();
            for (index, shape) in waiting.hardest_first() {
                let wanted = shape.copies * per_round;
                row.shapes[index].missing = room.place(
                    (index, shape),
                    (role, &waiting.team),
                    wanted,
                    is_open,
                    &mut consumed,
                );
            }
            if row.shapes.iter().any(|shape| shape.missing > 0) || room.work >= WORK_MAX {
                // An incomplete unit may never start, so later entries can use its room.
                for (at, claim) in consumed.claims.iter().filter(|_| is_gang) {
                    room.hosts[*at].1.add(claim);
                }
                break;
            }
        }
        for (index, shape) in waiting.shapes.iter().enumerate() {
            let models = self.pools.models.values();
            for (fit, model) in row.shapes[index].pools.iter_mut().zip(models) {
                let group = group_of(shape, &model.agent).filter(|(_, limit)| *limit < u32::MAX);
                fit.capacity = group.map(|(group, limit)| {
                    limit.saturating_sub(*consumed.in_group.get(&(index, group)).unwrap_or(&0))
                });
            }
        }
        let used = consumed.hosts.iter().map(|at| room.hosts[*at].0);
        let used = used.filter(|agent| membership(agent).is_some());
        row.agents = used.map(|agent| agent.id.to_string()).collect();
        row.together = Some(is_gang);
        vec![row]
    }

    /// If guarantees that are not lent out block the next unit: the shortage, in such units.
    fn headroom_units(
        &self,
        ledger: &QuotaLedger<'_>,
        role: &Role,
        waiting: &WaitingUnits,
        charge: &Resources,
    ) -> Option<u32> {
        let is_kept = |owner: &Role| {
            self.preempt_after.is_none()
                || waiting.protected
                || self.restrictions.unlent.contains(owner)
        };
        let checked = ledger.check_headroom(role, charge, &Resources::EMPTY, is_kept);
        let Err(QuotaBlock::Guarantees { name, short, .. }) = checked else {
            return None;
        };
        let each = charge.scalar(&name).thousandths().max(1);
        Some(u32::try_from(short.thousandths().div_ceil(each)).unwrap_or(u32::MAX))
    }

    /// An entry's row, with nothing missing yet.
    fn pool_demand_row(
        &self,
        view: PlanningView<'_>,
        framework: &FrameworkId,
        role: &Role,
        entry: &DemandEntry,
    ) -> allot::PoolDemand {
        let waiting = &entry.waiting;
        let shapes = waiting.shapes.iter().map(|shape| {
            let models = self.pools.models.values();
            let pools = models.map(|model| allot::PoolFit {
                pool: model.wire.name.clone(),
                verdict: verdict(model, role, waiting, shape).into(),
                capacity: None,
            });
            allot::PoolShape {
                resources: convert::resources_to_wire(&shape.resources, None),
                any_ports: u32::try_from(shape.any_ports).ok(),
                missing: 0,
                pools: pools.collect(),
            }
        });
        allot::PoolDemand {
            framework_id: framework.to_string(),
            framework_name: view.cluster.framework_name(framework),
            role: role.to_string(),
            key: waiting.key.to_string(),
            waited_seconds: view.cluster.now.since(entry.since).as_secs_f64(),
            shapes: shapes.collect(),
            needs_seconds: waiting.required_lifetime().map(|time| time.as_secs_f64()),
            ..allot::PoolDemand::default()
        }
    }
}

fn with_missing(
    mut row: allot::PoolDemand,
    waiting: &WaitingUnits,
    units: u32,
) -> allot::PoolDemand {
    for (wire, shape) in row.shapes.iter_mut().zip(&waiting.shapes) {
        wire.missing = shape.copies.saturating_mul(units);
    }
    row
}
