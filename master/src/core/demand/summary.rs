//! Sums over the agents and their tasks, kept from one plan to the next.
//!
//! A plan needs totals over all tasks, such as the quota that finite tasks will release. Each agent's
//! part of them is stored, and is computed again only if its tasks may have changed.

use std::collections::BTreeMap;

use allotment_proto::mesos::TaskState;
use allotment_proto::policy::RunTime;
use allotment_types::{AgentId, Fixed, FrameworkId, ResourceName, Resources, Role, Timestamp};

use super::LARGE_CLUSTER;
use super::devices::without_devices;
use super::plan::HostOccupant;
use super::snapshot::OccupantSource;
use super::totals::{Change, OccupantTotals};
use crate::internal::core::agents::agent::MasterAgent;
use crate::internal::core::agents::gpus::gpus_of;
use crate::internal::core::tables::ClusterTables;
use crate::internal::core::tasks::task::MasterTask;

/// The cores, memory and GPUs of a bundle, over all lots. They rule out most agents at little cost.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MainAmounts {
    pub(super) cpus: Fixed,
    mem: Fixed,
    gpus: Fixed,
}

impl MainAmounts {
    pub(super) fn of(resources: &Resources) -> Self {
        Self {
            cpus: resources.cpus(),
            mem: resources.mem(),
            gpus: gpus_of(resources),
        }
    }

    /// The smallest amount of one resource.
    pub(super) fn least_of(name: &ResourceName) -> Self {
        Self::of(&Resources::EMPTY.with_scalar(name.clone(), Fixed::from_thousandths(1)))
    }

    pub(super) fn covers(self, needs: Self) -> bool {
        self.cpus >= needs.cpus && self.mem >= needs.mem && self.gpus >= needs.gpus
    }
}

/// Occupants that count alike in every total.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OccupantClass<Text> {
    pub(super) key: Option<Text>,
    /// Its disruption budget, while it runs and is not stopping.
    pub(super) budget: Option<Text>,
    pub(super) resources: Resources,
    pub(super) role: Role,
    pub(super) framework: FrameworkId,
    pub(super) is_permanent: bool,
    pub(super) is_stopping: bool,
    pub(super) is_movable: bool,
    pub(super) has_unknown_run_time: bool,
}

impl<'a> OccupantClass<&'a str> {
    fn of(occupant: &HostOccupant<'a>) -> Self {
        let is_serving = occupant.running && !occupant.stopping;
        Self {
            key: occupant.policy.demand.as_deref(),
            budget: occupant.policy.budget.as_deref().filter(|_| is_serving),
            resources: without_devices(&occupant.resources),
            role: occupant.role.clone(),
            framework: occupant.framework.clone(),
            is_permanent: occupant.is_permanent(),
            is_stopping: occupant.stopping,
            is_movable: occupant.is_movable,
            has_unknown_run_time: occupant.policy.run_time == RunTime::Unknown,
        }
    }

    fn into_owned(self) -> OccupantClass<String> {
        OccupantClass {
            key: self.key.map(str::to_owned),
            budget: self.budget.map(str::to_owned),
            resources: self.resources,
            role: self.role,
            framework: self.framework,
            is_permanent: self.is_permanent,
            is_stopping: self.is_stopping,
            is_movable: self.is_movable,
            has_unknown_run_time: self.has_unknown_run_time,
        }
    }
}

/// One agent that takes tasks.
#[derive(Debug)]
pub(super) struct AgentSummary {
    pub(super) id: AgentId,
    pub(super) total: Resources,
    /// Shares its memory with the agent's own sum, which is therefore copied by its next change.
    allocated: Resources,
    idle_since: Timestamp,
    /// The resources that no task uses.
    pub(super) idle: Resources,
    pub(super) idle_amounts: MainAmounts,
    pub(super) total_amounts: MainAmounts,
    pub(super) n_occupants: usize,
    pub(super) latest_launch: Option<Timestamp>,
    /// All its tasks run, and none is stopping.
    pub(super) is_settled: bool,
    pub(super) has_movable: bool,
    pub(super) has_reservations: bool,
    pub(super) classes: Vec<(OccupantClass<String>, u32)>,
}

impl AgentSummary {
    fn new<'a>(source: OccupantSource<'a>, agent: &'a MasterAgent) -> Self {
        let occupants = source.occupants(agent);
        let mut classes: BTreeMap<OccupantClass<&str>, u32> = BTreeMap::new();
        for occupant in &occupants {
            *classes.entry(OccupantClass::of(occupant)).or_default() += 1;
        }
        let idle = agent.total.minus(&agent.allocated).unshared();
        Self {
            id: agent.id.clone(),
            total: agent.total.clone(),
            allocated: agent.allocated.clone(),
            idle_since: agent.idle_since,
            idle_amounts: MainAmounts::of(&idle),
            total_amounts: MainAmounts::of(&agent.total),
            idle,
            n_occupants: occupants.len(),
            latest_launch: occupants.iter().map(|it| it.launched_at).max(),
            is_settled: !(agent.tasks.iter())
                .filter_map(|(framework, id)| source.cluster.task(framework, id))
                .any(is_unsettled),
            has_movable: occupants.iter().any(|occupant| occupant.is_movable),
            has_reservations: (agent.total.iter()).any(|(_, lot, _)| lot.reserved_for().is_some()),
            classes: (classes.into_iter())
                .map(|(class, n)| (class.into_owned(), n))
                .collect(),
        }
    }

    /// Whether no task was added or released since, and the agent has the same resources.
    fn is_current(&self, agent: &MasterAgent) -> bool {
        self.allocated.is_same(&agent.allocated)
            && self.idle_since == agent.idle_since
            && self.total == agent.total
    }
}

fn is_unsettled(task: &MasterTask) -> bool {
    task.holds_resources && (task.state != TaskState::TaskRunning || task.kill.is_some())
}

/// The summaries of the agents that take tasks, and their totals.
#[derive(Debug, Default)]
pub(super) struct ClusterSummary {
    /// Ordered by id.
    pub(super) agents: Vec<AgentSummary>,
    pub(super) totals: OccupantTotals,
    /// The frameworks with `protect_unlabelled`, which changes the policy of their tasks.
    protecting: Vec<FrameworkId>,
}

impl ClusterSummary {
    pub(super) const fn is_large(&self) -> bool {
        self.agents.len() > LARGE_CLUSTER
    }

    fn index_of(&self, agent: &AgentId) -> Option<usize> {
        self.agents.binary_search_by(|it| it.id.cmp(agent)).ok()
    }

    /// Makes the next refresh read the agent's tasks.
    pub(super) fn invalidate(&mut self, agent: &AgentId) {
        if let Some(at) = self.index_of(agent) {
            self.agents[at].is_settled = false;
        }
    }

    /// Whether a task changed without a call of [`Self::invalidate`]. It reads every task.
    fn has_missed_a_change(&self, cluster: ClusterTables<'_>) -> bool {
        (cluster.frameworks.values())
            .flat_map(|framework| framework.tasks.values())
            .filter(|task| is_unsettled(task))
            .filter_map(|task| self.index_of(&task.agent))
            .any(|at| self.agents[at].is_settled)
    }

    /// Brings the summaries up to date. Returns their agents in the same order, and the work done.
    pub(super) fn refresh<'a>(
        &mut self,
        source: OccupantSource<'a>,
    ) -> (Vec<&'a MasterAgent>, usize) {
        let protecting = (source.demands.iter()).filter(|(_, demand)| demand.protect_unlabelled);
        let protecting: Vec<FrameworkId> = protecting.map(|(id, _)| id.clone()).collect();
        if protecting != self.protecting {
            *self = Self {
                protecting,
                ..Self::default()
            };
        }
        let mut work = source.cluster.agents.len();
        let agents = source.cluster.agents.values();
        let agents: Vec<&MasterAgent> = agents.filter(|agent| agent.is_offerable()).collect();
        let before = std::mem::replace(&mut self.agents, Vec::with_capacity(agents.len()));
        let mut before = before.into_iter().peekable();
        for agent in &agents {
            while let Some(gone) = before.next_if(|summary| summary.id < agent.id) {
                self.totals.change(&gone, Change::Remove);
            }
            match before.next_if(|summary| summary.id == agent.id) {
                Some(known) if known.is_settled && known.is_current(agent) => {
                    self.agents.push(known);
                }
                outdated => {
                    if let Some(outdated) = outdated {
                        self.totals.change(&outdated, Change::Remove);
                    }
                    let summary = AgentSummary::new(source, agent);
                    work += 1 + 2 * summary.n_occupants;
                    self.totals.change(&summary, Change::Add);
                    self.agents.push(summary);
                }
            }
        }
        before.for_each(|gone| self.totals.change(&gone, Change::Remove));
        debug_assert!(!self.has_missed_a_change(source.cluster));
        (agents, work)
    }
}
