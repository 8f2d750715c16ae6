//! The waiting tasks that frameworks report, and the master's planning for them
//! (`docs/design/demand.md`).
//!
//! - `statement`: the wire format. `intake`: statements and launches change the state below.
//! - `snapshot`: the cluster as the planner sees it. `plan`: the decisions. `apply`: offers and
//!   kills.
//! - `summary`, `totals`: the part of the snapshot that is kept between plans.
//! - `handover`: holds that are offered between plans. `minimum`: offers that fit no entry.
//! - `division`: ordinary offers that would undo the division of contended room.
//! - `kept`: the room of services' ended tasks, also in the store. `devices`: GPUs as the planner counts them.
//! - `explain`: causes and advice. `report`: updates for frameworks. `operator`: views and
//!   settings.
//! - `pools`: the models of agent pools, and their agents. `shortfall`: the demand that needs more
//!   agents.
//!
//! [`ClusterDemand`] reads the cluster through [`PlanningView`]. It changes only itself and the
//! allocator, and returns the offers to make or rescind and the tasks to kill.
//!
//! # Terms
//!
//! - *Statement*: a framework's list of its waiting tasks in one role.
//! - *Unit*: one task, or several tasks that must start together. A *shape* is one kind of task in
//!   it.
//! - *Entry*: a number of identical units in a statement, identified by a key.
//! - *Room*: the resources on agents that a unit needs.
//! - *Hold*: room or quota that is withheld from offers for one unit. It has one *claim* per task.
//! - *Kept room*: the room of a service's ended task, which is withheld for its replacement.
//! - *Earmarked offer*: an offer of a hold's room, made for that entry. Other offers are
//!   *ordinary*.
//! - *Backfill*: starting a task in held room when that does not delay the hold.

mod apply;
mod devices;
mod division;
mod error;
mod explain;
mod handover;
mod intake;
mod kept;
mod minimum;
mod operator;
mod plan;
mod pools;
mod report;
mod shortfall;
mod snapshot;
mod statement;
mod summary;
#[cfg(test)]
mod tests;
mod totals;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use allotment_allocator::{Allocator, Restrictions};
use allotment_proto::plan::{PlanVersion, PlanWaits};
use allotment_types::{AgentId, FrameworkId, Resources, Role, TaskId, Timestamp};

use super::offers::OfferTracker;
use super::operator::shares::RoleWeightsAndQuotas;
use super::tables::ClusterTables;
pub(super) use division::give_back;
pub(super) use error::DemandStatementError;
pub(crate) use kept::stored::NAMESPACE as KEPT_ROOM_NAMESPACE;
use plan::EntryOutcome;
pub(super) use plan::PreemptionVictim;
pub(super) use pools::{agents_to_deactivate, agents_to_remove};
use report::AgentCatalog;
pub(super) use report::attach_first_report;
use statement::WaitingUnits;

/// A cluster with more agents is *large*. There the planner compares samples of agents and keeps
/// fewer holds, and frameworks get no offers that are too small for their entries.
const LARGE_CLUSTER: usize = 256;

/// The read-only inputs of planning, and of the explanations of a plan.
#[derive(Debug, Clone, Copy)]
pub(super) struct PlanningView<'a> {
    pub(super) cluster: ClusterTables<'a>,
    pub(super) allocator: &'a dyn Allocator,
    pub(super) shares: &'a RoleWeightsAndQuotas,
    pub(super) offers: &'a OfferTracker,
    /// The master is still waiting for agents after a restart.
    pub(super) is_recovering: bool,
    pub(super) has_connected_agents: bool,
}

/// The demand of all frameworks. It is soft state: frameworks repeat it to a new leader.
#[derive(Debug, Default)]
pub(super) struct ClusterDemand {
    frameworks: BTreeMap<FrameworkId, FrameworkDemand>,
    /// Oldest first.
    holds: Vec<DemandHold>,
    /// On a large cluster, the agents on which room has become free since the holds were reviewed.
    freed: BTreeSet<AgentId>,
    kept: kept::KeptRooms,
    division: division::PendingDivision,
    /// The movable tasks that the last plan asked to end.
    yield_requests: Vec<plan::YieldRequest>,
    /// The restrictions last sent to the allocation module.
    restrictions: Restrictions,
    /// How long a guaranteed task waits before others are preempted; `None`: preemption is off.
    preempt_after: Option<Duration>,
    /// Planning is rate-limited on large clusters.
    next_plan: Timestamp,
    planned_at: Timestamp,
    /// When the planner next needs a round.
    wake_at: Option<Timestamp>,
    summary: summary::ClusterSummary,
    catalog: AgentCatalog,
    pools: pools::AgentPools,
}

/// The demand that one framework stated on its current connection.
#[derive(Debug, Default)]
struct FrameworkDemand {
    roles: BTreeMap<Role, StatedEntries>,
    /// Roles that get no offers because nothing waits in them.
    idle_roles: BTreeSet<Role>,
    budgets: BTreeMap<String, u32>,
    /// The roles in which it has waited for fractions of GPUs, with their teams.
    gpu_teams: BTreeMap<Role, Arc<str>>,
    protect_unlabelled: bool,
    /// It sent a statement, so it understands plan updates.
    receives_plans: bool,
    version: PlanVersion,
    /// The tasks whose replacements have borrowed reserved room, and until when their end is expected.
    replaced: BTreeMap<TaskId, Timestamp>,
    /// The agents with changes not yet sent to it. `None` if it does not watch agents.
    unreported_agents: Option<BTreeSet<AgentId>>,
    has_current_roles: bool,
    waits: PlanWaits,
    next_reasons: Timestamp,
}

/// The entries of one statement.
#[derive(Debug, Default)]
struct StatedEntries {
    in_order: Vec<DemandEntry>,
    by_key: BTreeMap<Arc<str>, usize>,
    /// The launches in the role since nothing last waited in it.
    n_launches: u64,
}

impl StatedEntries {
    fn iter(&self) -> impl Iterator<Item = &DemandEntry> {
        self.in_order.iter()
    }

    fn get(&self, key: &str) -> Option<&DemandEntry> {
        self.in_order.get(*self.by_key.get(key)?)
    }

    fn get_mut(&mut self, key: &str) -> Option<&mut DemandEntry> {
        self.in_order.get_mut(*self.by_key.get(key)?)
    }
}

impl FromIterator<DemandEntry> for StatedEntries {
    fn from_iter<Entries: IntoIterator<Item = DemandEntry>>(entries: Entries) -> Self {
        let in_order = Vec::from_iter(entries);
        let by_key = in_order
            .iter()
            .map(|it| it.waiting.key.clone())
            .zip(0..)
            .collect();
        Self {
            in_order,
            by_key,
            n_launches: 0,
        }
    }
}

/// An entry of a statement, with its history.
#[derive(Debug, Default)]
struct DemandEntry {
    waiting: WaitingUnits,
    /// The start of its current wait without a launch.
    since: Timestamp,
    /// When a unit within a guarantee first failed to start.
    starved_since: Option<Timestamp>,
    /// When a unit first fit without being launched.
    fits_since: Option<Timestamp>,
    /// The agents that are excluded until the given time, because the framework did not use an
    /// earmarked offer there.
    declined: BTreeMap<AgentId, Timestamp>,
    n_declines: u32,
    /// A unit found no room at some time.
    has_waited: bool,
    /// Until when replicas wait for agents without a peer; set by the first launch after a wait.
    spreads_until: Option<Timestamp>,
    /// Agents (`None`: quota) that are not reserved until then, because a hold timed out.
    timed_out: BTreeMap<Option<AgentId>, Timestamp>,
    outcome: EntryOutcome,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct DemandEntryId {
    framework: FrameworkId,
    role: Role,
    key: Arc<str>,
}

/// Room that is reserved for one waiting unit. "Reservation" in the code means Mesos' resource
/// reservations, hence the other word.
#[derive(Debug, Clone)]
struct DemandHold {
    entry: DemandEntryId,
    /// The room of each task; empty while only quota is reserved.
    claims: Vec<HoldClaim>,
    /// Further agents that are kept free in case they empty first.
    alternates: Vec<AgentId>,
    stage: HoldStage,
    guaranteed: bool,
    /// Tasks were preempted for it, so it stays on its agents.
    preempted: bool,
    /// It takes the place of kept room.
    is_restart: bool,
    /// Its unit replaces a running task.
    is_replacement: bool,
    /// Movable tasks were asked to end for it.
    has_asked: bool,
    /// It lasts for one plan, and so does not keep its place.
    is_transient: bool,
    /// Its framework launched other tasks on its offer, which is no decline.
    is_used: bool,
    made_at: Timestamp,
    /// When it was made, last gained an alternate, or was offered.
    since: Timestamp,
    /// The idle resources of its agents, and since when they are unchanged.
    progress: (Resources, Timestamp),
}

#[derive(Debug, Clone)]
struct HoldClaim {
    shape: usize,
    agent: AgentId,
    resources: Resources,
}

impl HoldClaim {
    /// A claim that only fixes the agent of a search.
    fn on(agent: &AgentId) -> Self {
        Self {
            shape: 0,
            agent: agent.clone(),
            resources: Resources::EMPTY,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum HoldStage {
    /// Tasks have to end first.
    Waiting,
    /// No task uses the room; outstanding offers may still hold it.
    Ready,
    /// Like `Ready`, but in room that is reserved for another unit.
    Backfill,
    /// The room is in these offers.
    Offered(Vec<u64>),
}

impl DemandHold {
    const fn new(entry: DemandEntryId, now: Timestamp) -> Self {
        Self {
            entry,
            claims: Vec::new(),
            alternates: Vec::new(),
            stage: HoldStage::Waiting,
            guaranteed: false,
            preempted: false,
            is_restart: false,
            is_replacement: false,
            has_asked: false,
            is_transient: false,
            is_used: false,
            made_at: now,
            since: now,
            progress: (Resources::EMPTY, now),
        }
    }

    fn offers(&self) -> &[u64] {
        match &self.stage {
            HoldStage::Offered(offers) => offers,
            HoldStage::Waiting | HoldStage::Ready | HoldStage::Backfill => &[],
        }
    }
}

impl ClusterDemand {
    /// When the planner needs the next allocation round.
    pub(super) const fn wake(&self) -> Option<Timestamp> {
        self.wake_at
    }

    fn entries(&self) -> impl Iterator<Item = (&FrameworkId, &Role, &DemandEntry)> {
        self.frameworks.iter().flat_map(|(id, framework_demand)| {
            framework_demand
                .roles
                .iter()
                .flat_map(move |(role, entries)| entries.iter().map(move |entry| (id, role, entry)))
        })
    }

    /// The number of kept rooms, and of tasks that are asked to end.
    pub(super) fn n_kept_and_asked(&self) -> (usize, usize) {
        (self.kept.len(), self.yield_requests.len())
    }

    fn entry(&self, id: &DemandEntryId) -> Option<&DemandEntry> {
        let entries = self.frameworks.get(&id.framework)?.roles.get(&id.role)?;
        entries.get(&id.key)
    }

    fn entry_mut(&mut self, id: &DemandEntryId) -> Option<&mut DemandEntry> {
        let entries = self
            .frameworks
            .get_mut(&id.framework)?
            .roles
            .get_mut(&id.role)?;
        entries.get_mut(&id.key)
    }
}

/// Whether `role` is `root` or below it.
fn is_within(role: &Role, root: &Role) -> bool {
    role == root || root.is_ancestor_of(role)
}

/// The amounts that count against quotas when these resources are allocated.
fn quota_charge(resources: &Resources) -> Resources {
    let unreserved =
        resources.filter(|_, lot| lot.reservations().is_empty() && !lot.is_revocable());
    unreserved
        .scalars()
        .fold(Resources::EMPTY, |sum, (name, amount)| {
            sum.with_scalar(name.clone(), amount)
        })
}
