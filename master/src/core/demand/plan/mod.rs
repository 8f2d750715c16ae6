//! The planner: a pure function from a snapshot and the current holds to a [`DemandPlan`].
//!
//! It walks the waiting units in order. Each one starts, gets a hold, or is skipped. A new hold is
//! tentative, and is kept only if a later unit would otherwise overtake it.
//!
//! - `entries`: the entries. `order`: shares. `hierarchy`: the next role. `turns`: the next unit.
//! - `serve`: the decision for one unit. `division`: the starts that get offers of their own.
//! - `backfill`: the use of reserved room.
//! - `room`, `quota`: a unit that waits for either. `outcome`: its reason. `units`: the result.
//! - `search`, `candidates`, `host`: placement. `victims`: preemption. `ledger`: quota arithmetic.
//! - `budget`: limits on reserved room. `fragmentation`: free room that a unit cannot use.
//! - `kept`: the room of services that restart. `spread`: their replicas. `yielding`: movable tasks.
//!
//! A *host* is an agent during planning, and an *occupant* is a task or task group that runs on it.
//! The parent module defines the other terms.

mod backfill;
mod budget;
mod candidates;
mod division;
mod entries;
mod fragmentation;
mod hierarchy;
mod host;
mod kept;
mod ledger;
mod order;
mod outcome;
mod quota;
mod room;
mod search;
mod serve;
mod spread;
mod turns;
mod units;
mod victims;
mod yielding;

use std::cell::{Cell, OnceCell};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_allocator::{Allocator, PlanSettings, Restrictions};
use allotment_types::packing::{AgentScarcity, Packer, TaskSize};
use allotment_types::random::mix;
use allotment_types::{AgentId, FrameworkId, Resources, Role, TaskId, Timestamp};

use super::kept::PlanningKeptRoom;
use super::statement::EligibleAgentGroups;
use super::totals::OccupantTotals;
use super::{DemandEntry, DemandEntryId, DemandHold, FrameworkDemand, HoldStage};
use crate::internal::core::tables::ClusterTables;
pub(super) use division::SEQUEL_TIMEOUT;
pub(super) use fragmentation::Fragmentation;
pub(super) use host::{HostOccupant, PlanningHost};
pub(super) use ledger::{QuotaBlock, QuotaLedger};
pub(super) use order::PlannerShares;
pub(super) use outcome::{EntryOutcome, WaitCause, WaitRemedy};
pub(super) use yielding::YieldRequest;

/// After this many evaluations of a task on an agent, a plan considers no further unit.
const WORK_MAX: usize = 200_000;
/// The most units of one entry in a plan. Further ones start on ordinary offers, or in the next plan.
const UNITS_MAX: u32 = 256;
/// Comparing the shares of this many roles costs about as much as one evaluation.
const RIVALS_PER_WORK: usize = 16;

/// The cluster at one instant.
#[derive(Debug)]
pub(super) struct PlannerSnapshot<'a> {
    pub(super) cluster: ClusterTables<'a>,
    pub(super) allocator: &'a dyn Allocator,
    /// The master is a new leader, and may not know all tasks and all demand yet.
    pub(super) awaits_returns: bool,
    pub(super) preempt_after: Option<Duration>,
    /// Roles whose guarantee is not lent out.
    pub(super) unlent: &'a BTreeSet<Role>,
    /// The agents that take tasks, ordered by id.
    pub(super) hosts: Vec<PlanningHost<'a>>,
    pub(super) entries: Vec<(&'a FrameworkId, &'a Role, &'a DemandEntry)>,
    pub(super) kept: Vec<PlanningKeptRoom<'a>>,
    /// Frameworks that take offers without a statement, and whether each used its last offer.
    pub(super) unstated: Vec<(&'a FrameworkId, &'a Role, bool)>,
    /// The frameworks and roles that have outstanding offers.
    pub(super) offer_holders: BTreeSet<(&'a FrameworkId, &'a Role)>,
    pub(super) demands: &'a BTreeMap<FrameworkId, FrameworkDemand>,
    pub(super) totals: &'a OccupantTotals,
    /// The work that it took to make this snapshot.
    pub(super) work: usize,
    pub(super) ledger: QuotaLedger<'a>,
    pub(super) shares: PlannerShares<'a>,
}

#[derive(Debug, Default)]
pub(super) struct DemandPlan {
    pub(super) holds: Vec<DemandHold>,
    /// Starts that get their room unless the module offers it to a framework without a statement.
    pub(super) deferred: Vec<DemandHold>,
    /// Several frameworks or roles wait for room that the planner divides.
    pub(super) is_contended: bool,
    /// The next plan divides the rest of the free room.
    pub(super) is_partial: bool,
    /// The tasks whose replacements borrow reserved room.
    pub(super) replaced: Vec<(FrameworkId, TaskId)>,
    pub(super) timed_out: Vec<DemandHold>,
    pub(super) victims: Vec<PreemptionVictim>,
    pub(super) yield_requests: Vec<YieldRequest>,
    /// The resources that waiting holds withhold from offers.
    pub(super) restrictions: Restrictions,
    pub(super) outcomes: Vec<(DemandEntryId, EntryOutcome)>,
    /// A new guaranteed hold must be planned ahead of the older holds.
    pub(super) repeat: bool,
    pub(super) work: usize,
}

#[derive(Debug)]
pub(in crate::internal::core) struct PreemptionVictim {
    pub(in crate::internal::core) agent: AgentId,
    pub(in crate::internal::core) framework: FrameworkId,
    pub(in crate::internal::core) task: TaskId,
    pub(in crate::internal::core) for_role: Role,
    pub(in crate::internal::core) for_size: Resources,
}

/// An entry during planning.
#[derive(Debug)]
struct PlanningEntry<'a> {
    framework: &'a FrameworkId,
    role: &'a Role,
    entry: &'a DemandEntry,
    /// The node of its framework and role in the shares.
    leaf: usize,
    /// A unit fits some empty agent, and its role's limits.
    is_feasible: bool,
    /// No other entry with its dominant resource needs less of it.
    is_smallest: bool,
    /// The amounts of one unit, and the part that counts against quotas.
    size: Resources,
    charge: Resources,
    /// The running tasks that it replaces: their number and their quota charge.
    n_replaced: u32,
    credit: Resources,
    /// How many of them are on each host, less the units that borrow room there.
    replaced_on: BTreeMap<usize, u32>,
    n_planned: u32,
    /// The planned units that have room: their number, when the first got it, and the last host.
    n_started: u32,
    first_start: Option<Timestamp>,
    last_host: Option<usize>,
    /// Planned tasks by shape and agent group; planned and running tasks by agent.
    in_group: BTreeMap<(usize, usize), u32>,
    on_host: BTreeMap<usize, u32>,
    /// For the current unit: the role whose guarantee covers it, and the agents held for it.
    guarantee: Option<Role>,
    held: BTreeSet<AgentId>,
    /// A unit found no room now, so later ones will not either.
    has_no_room: bool,
    is_done: bool,
    outcome: EntryOutcome,
}

impl PlanningEntry<'_> {
    fn id(&self) -> DemandEntryId {
        DemandEntryId {
            framework: self.framework.clone(),
            role: self.role.clone(),
            key: self.entry.waiting.key.clone(),
        }
    }

    /// Whether it takes part in the division of free room.
    const fn is_rival(&self) -> bool {
        self.is_feasible && !self.entry.waiting.preemption_only
    }

    fn has_more(&self) -> bool {
        self.is_feasible
            && self.n_planned
                < self
                    .entry
                    .waiting
                    .count
                    .min(self.entry.waiting.startable)
                    .min(UNITS_MAX)
    }

    fn is_replacement(&self) -> bool {
        self.n_planned < self.n_replaced
    }
}

#[derive(Debug)]
struct DemandPlanner<'a> {
    now: Timestamp,
    allocator: &'a dyn Allocator,
    settings: PlanSettings,
    unlent: &'a BTreeSet<Role>,
    preempt_after: Option<Duration>,
    hosts: Vec<PlanningHost<'a>>,
    /// The indexes of the hosts, fewest idle cores first.
    by_idle_cores: OnceCell<Vec<usize>>,
    /// Where the next sample of hosts begins.
    sample_offset: Cell<usize>,
    /// The hosts examined so far to explain fragmentation.
    n_examined: Cell<usize>,
    cluster: ClusterTables<'a>,
    totals: &'a OccupantTotals,
    demands: &'a BTreeMap<FrameworkId, FrameworkDemand>,
    offer_holders: BTreeSet<(&'a FrameworkId, &'a Role)>,
    /// How many occupants each disruption budget loses in this plan.
    disrupted: BTreeMap<(&'a FrameworkId, &'a str), u32>,
    shares: PlannerShares<'a>,
    /// Quota consumption with all planned units.
    ledger: QuotaLedger<'a>,
    /// Quota consumption without the tentative holds.
    confirmed: QuotaLedger<'a>,
    /// Quota consumption of the tasks that are not stopping.
    surviving: QuotaLedger<'a>,
    /// Quota consumption of the tasks that never end.
    permanent: QuotaLedger<'a>,
    /// Among the frameworks without a statement: the first and the last in the module's order, and
    /// the first that used its last offer.
    first_unstated: Option<(&'a FrameworkId, &'a Role)>,
    last_unstated: Option<(&'a FrameworkId, &'a Role)>,
    first_eager: Option<(&'a FrameworkId, &'a Role)>,
    division: division::DivisionProgress,
    /// The agents on which the allocation module has an accumulation.
    accumulating: BTreeSet<AgentId>,
    /// The agents that had a waiting hold before this plan.
    held_before: BTreeSet<AgentId>,
    kept_quota: Vec<kept::KeptQuota<'a>>,
    /// The frameworks and roles that run movable tasks.
    movable_owners: BTreeSet<(&'a FrameworkId, &'a Role)>,
    waiting_sizes: Vec<(TaskSize, u32)>,
    /// The distinct lists of agents to which waiting GPU tasks are confined.
    agent_lists: Vec<&'a EligibleAgentGroups>,
    /// With the scarcity of each host.
    packer: OnceCell<(Packer, Vec<AgentScarcity>)>,
    /// The units planned so far. The holds among the first `n_confirmed` are kept.
    units: Vec<units::PlannedUnit>,
    n_confirmed: usize,
    has_tentative: bool,
    budget: budget::HoldBudget<'a>,
    work: Cell<usize>,
    plan: DemandPlan,
}

/// Plans the waiting units: first those that already have a hold or kept room, then the rest.
pub(super) fn plan(mut snapshot: PlannerSnapshot<'_>, holds: Vec<DemandHold>) -> DemandPlan {
    let (entries, kept) = (snapshot.entries.clone(), std::mem::take(&mut snapshot.kept));
    let mut planner = DemandPlanner::new(snapshot, &holds);
    let mut items = planner.planning_entries(entries);
    planner.screen(&mut items);
    let mut standings = BTreeMap::new();
    for PlanningEntry {
        framework, role, ..
    } in &items
    {
        (standings.entry(*role)).or_insert_with(|| planner.shares.standing(framework, role));
    }
    planner.serve_holds(&mut items, holds, kept);
    let n_held = planner.units.len();
    planner.serve_in_order(&mut items);
    planner.postpone_until_returns(&items, n_held);
    planner.into_plan(items, standings)
}

impl<'a> DemandPlanner<'a> {
    fn new(snapshot: PlannerSnapshot<'a>, holds: &[DemandHold]) -> Self {
        let PlannerSnapshot {
            cluster,
            allocator,
            awaits_returns,
            preempt_after,
            hosts,
            unlent,
            mut unstated,
            offer_holders,
            demands,
            totals,
            work,
            ledger,
            mut shares,
            ..
        } = snapshot;
        let (mut surviving, mut permanent) = (ledger.clone(), ledger.clone());
        if !ledger.quotas.is_empty() {
            for (role, charge) in totals.impermanent() {
                permanent.release(role, &charge);
            }
            for (role, charge) in totals.stopping() {
                surviving.release(role, &charge);
            }
        }
        let work = work + 2 * (unstated.len() + ledger.quotas.len());
        unstated.sort_by_cached_key(|(framework, role, _)| {
            shares.leaf(framework, role);
            shares.position(framework, role)
        });
        let client = |(framework, role, _): &(&'a FrameworkId, &'a Role, bool)| (*framework, *role);
        Self {
            movable_owners: totals.movable_owners().collect(),
            waiting_sizes: Vec::new(),
            agent_lists: Vec::new(),
            packer: OnceCell::new(),
            kept_quota: Vec::new(),
            first_unstated: unstated.first().map(client),
            last_unstated: unstated.last().map(client),
            first_eager: unstated.iter().find(|(.., is_eager)| *is_eager).map(client),
            division: division::DivisionProgress {
                awaits_returns,
                ..Default::default()
            },
            work: Cell::new(0),
            plan: DemandPlan {
                work,
                ..DemandPlan::default()
            },
            settings: allocator.plan_settings().unwrap_or_default(),
            accumulating: allocator
                .holes()
                .into_iter()
                .map(|hole| hole.agent)
                .collect(),
            held_before: holds
                .iter()
                .filter(|hold| hold.stage == HoldStage::Waiting)
                .flat_map(|hold| &hold.claims)
                .map(|claim| claim.agent.clone())
                .collect(),
            confirmed: ledger.clone(),
            units: Vec::new(),
            n_confirmed: 0,
            has_tentative: false,
            budget: budget::HoldBudget::default(),
            by_idle_cores: OnceCell::new(),
            sample_offset: Cell::new(
                usize::try_from(mix(cluster.now.as_nanos()) >> 32).unwrap_or(0),
            ),
            n_examined: Cell::new(0),
            disrupted: BTreeMap::new(),
            now: cluster.now,
            cluster,
            totals,
            demands,
            offer_holders,
            allocator,
            preempt_after,
            hosts,
            unlent,
            shares,
            ledger,
            surviving,
            permanent,
        }
    }

    fn into_plan(
        mut self,
        items: Vec<PlanningEntry<'a>>,
        mut standings: BTreeMap<&Role, order::RoleStanding>,
    ) -> DemandPlan {
        let contended = self.contended_room(&items);
        self.plan.is_contended = contended.is_some() && !self.is_large();
        self.keep_confirmed(contended.as_ref());
        let contending = items.iter().filter(|item| item.outcome.is_contending());
        let roles: BTreeSet<&Role> = contending.map(|item| item.role).collect();
        standings.retain(|role, _| roles.contains(role));
        for mut item in items {
            if item.outcome.cause == Some(WaitCause::Queued)
                && item.outcome.remedy == WaitRemedy::None
                && self.work.get() < WORK_MAX
            {
                self.spend(standings.len().div_ceil(RIVALS_PER_WORK));
                let (own, moved) = (&standings[item.role], self.shares.dominant(&item.size));
                let weights = (standings.values()).filter_map(|it| own.weight_to_pass(it, moved));
                if let Some((role, weight)) = weights.max_by_key(|(_, weight)| *weight) {
                    let role = role.clone();
                    item.outcome.remedy = WaitRemedy::Weight { role, weight };
                }
            }
            self.plan.outcomes.push((item.id(), item.outcome));
        }
        self.plan.work += self.work.get();
        self.plan
    }

    fn spend(&self, work: usize) {
        self.work.set(self.work.get() + work);
    }

    fn host_index(&self, agent: &AgentId) -> Option<usize> {
        self.hosts.binary_search_by(|host| host.id.cmp(agent)).ok()
    }

    /// Compares an entry with another framework in the allocation module's order.
    fn compare_with(
        &self,
        item: &PlanningEntry<'a>,
        other: Option<(&'a FrameworkId, &'a Role)>,
    ) -> Option<Ordering> {
        let (framework, role) = other?;
        Some(
            (self.shares.position(item.framework, item.role))
                .cmp(&self.shares.position(framework, role)),
        )
    }

    /// Whether the entry has waited long enough to preempt.
    fn is_preemption_due(&self, item: &PlanningEntry<'_>) -> bool {
        self.preempt_after
            .zip(item.entry.starved_since)
            .is_some_and(|(delay, since)| since + delay <= self.now)
    }
}
