//! Plan updates for frameworks: the agents, the configured roles, and why entries wait.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_allocator::{Allocation, Allocator, Unavailability};
use allotment_proto::allot::{PlanUpdate, plan_update};
use allotment_types::{AgentId, FrameworkId, Resources, Timestamp};
use prost::Message;

use super::{ClusterDemand, PlanningView};
use crate::core::io::ConnId;
use crate::core::offers::{OfferBatches, offer_to_wire};
use crate::core::operator::shares::RoleWeightsAndQuotas;

/// The minimum time between two lists of reasons for one framework.
const REASONS_INTERVAL: Duration = Duration::from_millis(200);
/// The pause between two comparisons of the catalog with the agents, for each agent.
const COMPARE_PAUSE: Duration = Duration::from_micros(100);
/// One update describes agents up to about this many bytes; the next round continues.
const AGENTS_LEN_MAX: usize = 512 * 1024;

/// An agent's session, resources and maintenance window.
type CatalogEntry = (Option<ConnId>, Resources, Option<Unavailability>);

/// The agents that take tasks, as frameworks know them. Attributes change only with the session.
#[derive(Debug, Default)]
pub(super) struct AgentCatalog {
    agents: BTreeMap<AgentId, CatalogEntry>,
    next_comparison: Timestamp,
}

impl AgentCatalog {
    /// The agents to report to a new watcher.
    pub(super) fn watch(&self) -> BTreeSet<AgentId> {
        self.agents.keys().cloned().collect()
    }
}

impl ClusterDemand {
    /// A weight or a quota changed.
    pub(in crate::core) fn on_roles_changed(&mut self) {
        self.frameworks
            .values_mut()
            .for_each(|framework_demand| framework_demand.has_current_roles = false);
    }
}

impl ClusterDemand {
    /// Adds the plan changes to this round's events. `teams` lists the teams' names. Returns
    /// whether another round is needed.
    pub(in crate::core) fn report_plan(
        &mut self,
        view: PlanningView<'_>,
        teams: impl Fn() -> Vec<String>,
        outgoing: &mut OfferBatches,
    ) -> bool {
        let mut wants_round = self.expire_pools(view.cluster.now);
        let listeners: Vec<FrameworkId> = self
            .frameworks
            .iter()
            .filter(|(_, framework_demand)| framework_demand.receives_plans)
            .map(|(id, _)| id.clone())
            .collect();
        if !listeners.is_empty() {
            self.compare_catalog(view);
        }
        for id in listeners {
            let Some((update, is_truncated)) = self.plan_update(view, &id, &teams) else {
                continue;
            };
            wants_round |= is_truncated;
            if update != PlanUpdate::default() {
                let plan = outgoing.entry(id).or_default().plan.get_or_insert_default();
                **plan = PlanUpdate {
                    earmarks: std::mem::take(&mut plan.earmarks),
                    ..update
                };
            }
        }
        wants_round
    }

    fn compare_catalog(&mut self, view: PlanningView<'_>) {
        let catalog = &mut self.catalog;
        if view.cluster.now < catalog.next_comparison {
            return;
        }
        catalog.next_comparison = view.cluster.now
            + COMPARE_PAUSE * u32::try_from(view.cluster.agents.len()).unwrap_or(u32::MAX);
        let offerable = view
            .cluster
            .agents
            .values()
            .filter(|agent| agent.is_offerable());
        let mut known = offerable.clone();
        let current = offerable.map(|agent| {
            (
                agent.id.clone(),
                (
                    agent.session(),
                    agent.total.clone(),
                    agent.maintenance.unavailability,
                ),
            )
        });
        let is_known = |(id, (session, total, window)): (&AgentId, &CatalogEntry)| {
            known.next().is_some_and(|agent| {
                (&agent.id, agent.session(), &agent.total) == (id, *session, total)
                    && agent.maintenance.unavailability == *window
            })
        };
        if catalog.agents.iter().all(is_known) && known.next().is_none() {
            return;
        }
        let before = std::mem::replace(&mut catalog.agents, current.collect());
        let changed: Vec<_> = before
            .keys()
            .chain(catalog.agents.keys())
            .filter(|id| before.get(*id) != catalog.agents.get(*id))
            .collect();
        for unreported in self
            .frameworks
            .values_mut()
            .filter_map(|framework_demand| framework_demand.unreported_agents.as_mut())
        {
            unreported.extend(changed.iter().copied().cloned());
        }
    }

    /// The update for one framework, and whether its list of agents reached the size limit.
    fn plan_update(
        &mut self,
        view: PlanningView<'_>,
        id: &FrameworkId,
        teams: impl Fn() -> Vec<String>,
    ) -> Option<(PlanUpdate, bool)> {
        let (now, framework) = (view.cluster.now, view.cluster.frameworks.get(id)?);
        let framework_demand = self.frameworks.get(id)?;
        let mut update = PlanUpdate {
            configured_roles: (!framework_demand.has_current_roles)
                .then(|| configured_roles(view.shares, teams())),
            ..PlanUpdate::default()
        };
        let entries = framework_demand
            .roles
            .iter()
            .flat_map(|(role, entries)| entries.iter().map(move |entry| (role, entry)));
        let reasons: Option<Vec<_>> = (framework_demand.next_reasons <= now).then(|| {
            entries
                .filter_map(|(role, entry)| self.wait_reason(view, id, role, entry))
                .chain(self.yield_reasons(view, id))
                .collect()
        });

        let framework_demand = self.frameworks.get_mut(id)?;
        framework_demand.has_current_roles = true;
        if let Some(reasons) = reasons {
            if !reasons.is_empty() {
                framework_demand.next_reasons = now + REASONS_INTERVAL;
            }
            if reasons != framework_demand.reasons {
                framework_demand.reasons.clone_from(&reasons);
                update.reasons = Some(plan_update::Reasons { reasons });
            }
        }
        let mut len = 0;
        while let Some(agent_id) = framework_demand
            .unreported_agents
            .as_mut()
            .and_then(BTreeSet::pop_first)
        {
            let Some(agent) = view
                .cluster
                .agents
                .get(&agent_id)
                .filter(|_| self.catalog.agents.contains_key(&agent_id))
                .or_else(|| Some(&self.pools.models.get(&agent_id)?.agent))
            else {
                update.removed_agents.push(agent_id.to_string());
                continue;
            };
            let all = Allocation {
                framework: id.clone(),
                role: framework.roles.first()?.clone(),
                agent: agent_id,
                resources: agent.total.clone(),
            };
            let description = offer_to_wire(agent.id.to_string(), &all, agent, framework);
            len += description.encoded_len();
            update.agents.push(description);
            if len >= AGENTS_LEN_MAX {
                break;
            }
        }
        Some((update, len >= AGENTS_LEN_MAX))
    }
}

/// The plan update sent with SUBSCRIBED. `None` if the allocation module does not support planning.
pub(in crate::core) fn first_plan_update(
    allocator: &dyn Allocator,
    shares: &RoleWeightsAndQuotas,
    teams: impl Fn() -> Vec<String>,
) -> Option<Box<PlanUpdate>> {
    allocator.plan_settings()?;
    Some(Box::new(PlanUpdate {
        configured_roles: Some(configured_roles(shares, teams())),
        ..PlanUpdate::default()
    }))
}

fn configured_roles(shares: &RoleWeightsAndQuotas, teams: Vec<String>) -> plan_update::Roles {
    let roles = shares.weights.keys().chain(shares.quotas.keys());
    plan_update::Roles {
        names: roles.map(ToString::to_string).chain(teams).collect(),
    }
}
