//! The master's state as the planner's input.

use std::collections::{BTreeMap, BTreeSet};

use allotment_proto::mesos::TaskState;
use allotment_proto::policy::{RunTime, TaskPolicy};
use allotment_types::{AgentId, ExecutorId, FrameworkId, Resources, Role};

use super::devices::PlanningDevices;
use super::plan::{
    HostOccupant, PlannerShares, PlannerSnapshot, PlanningHost, QuotaLedger, SEQUEL_TIMEOUT,
};
use super::summary::ClusterSummary;
use super::{ClusterDemand, DemandEntry, FrameworkDemand, PlanningView, quota_charge};
use crate::internal::core::agents::agent::MasterAgent;
use crate::internal::core::tables::ClusterTables;

/// The policy of a task without labels.
static UNLABELLED: TaskPolicy = TaskPolicy {
    priority: 0,
    run_time: RunTime::Unknown,
    demand: None,
    budget: None,
};
/// The policy of an unlabelled task under `protect_unlabelled`. Its budget is never stated, so it
/// allows no preemption.
static PROTECTED: TaskPolicy = TaskPolicy {
    priority: 0,
    run_time: RunTime::Unlimited,
    demand: None,
    budget: Some(String::new()),
};

pub(super) fn takes_offers(view: PlanningView<'_>, id: &FrameworkId, role: &Role) -> bool {
    (view.cluster.frameworks.get(id))
        .is_some_and(|it| it.roles.contains(role) && !it.suppressed.contains(role))
}

impl ClusterDemand {
    /// A task on this agent has a new state, or is to be killed.
    pub(in crate::internal::core) fn on_task_changed(&mut self, agent: &AgentId) {
        self.summary.invalidate(agent);
    }

    /// The entries that wait in roles that take offers, and the delayed ones.
    pub(super) fn active_entries(
        &self,
        view: PlanningView<'_>,
    ) -> impl Iterator<Item = (&FrameworkId, &Role, &DemandEntry)> {
        self.entries().filter(move |(id, role, entry)| {
            entry.waiting.count > 0
                && (entry.waiting.not_before.is_some() || takes_offers(view, id, role))
        })
    }

    /// `None` when there is nothing to plan.
    pub(super) fn snapshot<'a>(
        &'a self,
        view: PlanningView<'a>,
        summary: &'a mut ClusterSummary,
    ) -> Option<PlannerSnapshot<'a>> {
        let preempt_after = self.preempt_after;
        let frameworks = &self.frameworks;
        let kept = self.planning_kept_rooms(view);
        if view.is_recovering
            || (preempt_after.is_none()
                && kept.is_empty()
                && !frameworks
                    .values()
                    .any(|framework_demand| framework_demand.receives_plans))
        {
            return None;
        }
        // The next statement follows the launch of such an entry's last unit.
        let exhausted = self.entries().filter(|(.., entry)| {
            entry.waiting.count == 0
                && entry.waiting.has_sequel
                && view.cluster.now < entry.since + SEQUEL_TIMEOUT
        });
        let entries: Vec<_> = self
            .active_entries(view)
            .chain(exhausted)
            .filter(|(.., entry)| preempt_after.is_some() || !entry.waiting.preemption_only)
            .collect();
        if entries.is_empty() && kept.is_empty() {
            return None;
        }
        let has_fractions = entries.iter().any(|(.., it)| it.waiting.has_gpu_fraction());
        let source = OccupantSource {
            cluster: view.cluster,
            demands: frameworks,
            has_fractions,
        };
        let (agents, work) = summary.refresh(source);
        let ClusterSummary {
            agents: summaries,
            totals,
            ..
        } = &*summary;
        let hosts = agents.into_iter().zip(summaries);
        let hosts = hosts.map(|(agent, summary)| PlanningHost::new(source, agent, summary));
        let mut ledger = Self::ledger(view);
        ledger.free = totals.idle_charge();
        let excluded = view
            .allocator
            .plan_settings()
            .unwrap_or_default()
            .share_excluded;
        let mut shares = PlannerShares::new(
            &totals.capacity().filter(|name, _| !excluded.contains(name)),
            view.allocator,
        );
        let (mut unstated, mut offer_holders) = (Vec::new(), BTreeSet::new());
        for (id, framework) in view.cluster.frameworks {
            for (role, held) in &framework.role_allocations {
                shares.add(id, role, &held.allocated.to_resources());
                offer_holders.extend((!held.offered.is_empty()).then_some((id, role)));
            }
            if framework.conn().is_some()
                && !frameworks
                    .get(id)
                    .is_some_and(|framework_demand| framework_demand.receives_plans)
            {
                unstated.extend(
                    framework
                        .roles
                        .difference(&framework.suppressed)
                        .map(|role| (id, role, framework.used_last_offer)),
                );
            }
        }
        unstated.extend(
            self.division
                .declining
                .iter()
                .map(|(id, role)| (id, role, false)),
        );
        Some(PlannerSnapshot {
            cluster: view.cluster,
            allocator: view.allocator,
            awaits_returns: self.division.awaits_returns_until.is_some(),
            preempt_after,
            hosts: hosts.collect(),
            unlent: &self.restrictions.unlent,
            entries,
            kept,
            unstated,
            offer_holders,
            demands: frameworks,
            totals,
            work,
            ledger,
            shares,
        })
    }

    /// The guaranteed roles of frameworks that state no demand, and so could not reclaim a loan.
    pub(super) fn unlent_roles(&self, view: PlanningView<'_>) -> BTreeSet<Role> {
        if view.shares.quotas.is_empty() {
            return BTreeSet::new();
        }
        let is_guaranteed = |role: &Role| {
            view.shares
                .quotas
                .get(role)
                .is_some_and(|quota| !quota.guarantees.is_empty())
        };
        let silent = view.cluster.frameworks.values().filter(|framework| {
            framework.conn().is_some() && !self.frameworks.contains_key(&framework.id)
        });
        silent
            .flat_map(|framework| &framework.roles)
            .filter_map(|role| role.path().filter(is_guaranteed).max())
            .collect()
    }

    /// Consumption without outstanding offers.
    pub(super) fn ledger(view: PlanningView<'_>) -> QuotaLedger<'_> {
        let quotas = &view.shares.quotas;
        let consumed = |role: &Role| {
            view.allocator
                .consumed(role)
                .into_iter()
                .fold(Resources::EMPTY, |sum, (name, amount)| {
                    sum.with_scalar(name, amount)
                })
        };
        let mut ledger = QuotaLedger::new(quotas, consumed);
        for (_, offer) in view.offers.iter().filter(|_| !quotas.is_empty()) {
            ledger.change_used(
                &offer.grant.role,
                &quota_charge(&offer.grant.resources),
                Resources::subtract,
            );
        }
        ledger
    }
}

/// Reads the occupants of agents.
#[derive(Debug, Clone, Copy)]
pub(super) struct OccupantSource<'a> {
    pub(super) cluster: ClusterTables<'a>,
    pub(super) demands: &'a BTreeMap<FrameworkId, FrameworkDemand>,
    /// Whether a fraction of a GPU waits, so that agents need their devices.
    pub(super) has_fractions: bool,
}

impl<'a> OccupantSource<'a> {
    pub(super) fn occupants(self, agent: &'a MasterAgent) -> Vec<HostOccupant<'a>> {
        let mut devices = PlanningDevices::of(agent, self.has_fractions);
        let mut occupants: Vec<HostOccupant<'a>> = Vec::with_capacity(agent.tasks.len());
        let mut groups: BTreeMap<&(FrameworkId, ExecutorId), usize> = BTreeMap::new();
        for key @ (framework, id) in &agent.tasks {
            let task = self
                .cluster
                .frameworks
                .get(framework)
                .and_then(|framework| framework.tasks.get(id));
            let Some(task) = task.filter(|task| task.holds_resources) else {
                continue;
            };
            let mut resources = task.grant.resources.clone();
            if let Some(devices) = &mut devices {
                resources = devices.attach(resources, agent.gpus.shares.get(key));
            }
            let executor = task.executor.as_ref().and_then(|executor| {
                agent
                    .executors
                    .get_key_value(&(framework.clone(), executor.clone()))
            });
            if let Some((key, executor)) =
                executor.filter(|(_, executor)| executor.info.command.is_none())
            {
                if let Some(group) = groups.get(key).map(|at| &mut occupants[*at]) {
                    group.tasks.push(id);
                    group.resources.add(&resources);
                    group.policy = task
                        .policy
                        .as_deref()
                        .filter(|policy| policy.demand.is_some())
                        .unwrap_or(group.policy);
                    continue;
                }
                groups.insert(key, occupants.len());
                resources.add(&executor.grant.resources);
            }
            let policy = task.policy.as_deref().unwrap_or_else(|| {
                if self
                    .demands
                    .get(framework)
                    .is_some_and(|framework_demand| framework_demand.protect_unlabelled)
                {
                    &PROTECTED
                } else {
                    &UNLABELLED
                }
            });
            occupants.push(HostOccupant {
                framework,
                role: &task.grant.role,
                tasks: vec![id],
                resources,
                policy,
                launched_at: task.launched_at,
                is_movable: task.is_movable,
                is_replaced: policy.run_time == RunTime::Unlimited
                    && (self.demands.get(framework)).is_some_and(|it| it.replaced.contains_key(id)),
                running: task.state == TaskState::TaskRunning,
                stopping: task.kill.is_some() || task.state == TaskState::TaskKilling,
            });
        }
        occupants
    }
}
