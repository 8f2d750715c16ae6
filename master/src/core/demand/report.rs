//! Plan updates for frameworks: the agents, the configured roles, and why entries wait.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_allocator::{Allocation, Allocator, Unavailability};
use allotment_proto::plan::{ConfiguredRoles, PlanReport, PlanVersion, PlanWaits};
use allotment_proto::scheduler;
use allotment_types::{AgentId, FrameworkId, Resources, Timestamp};
use prost::Message;

use super::statement::ENTRIES_MAX;
use super::{ClusterDemand, PlanningView};
use crate::internal::core::io::ConnId;
use crate::internal::core::offers::{OfferBatches, offer_to_wire};

/// The minimum time between two lists of reasons for one framework.
const REASONS_INTERVAL: Duration = Duration::from_millis(200);
/// On a large cluster that time grows with the list, because writing and reading it delays launches.
const PAUSE_PER_REASON: Duration = Duration::from_millis(1);
const REASONS_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The pause between two comparisons of the catalog with the agents, for each agent.
const COMPARE_PAUSE: Duration = Duration::from_micros(100);
/// One update describes agents up to about this many bytes; the next round continues.
const AGENTS_LEN_MAX: usize = 512 * 1024;
/// Further reasons are left out, so that an update stays below the limit on messages.
const REASONS_LEN_MAX: usize = allotment_proto::MESSAGE_LEN_MAX / 2;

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
    /// A weight, a quota or a usage limit changed.
    pub(in crate::internal::core) fn on_roles_changed(&mut self) {
        self.frameworks
            .values_mut()
            .for_each(|framework_demand| framework_demand.has_current_roles = false);
    }

    /// Whether a framework has stated that its tasks without policy labels are services.
    pub(in crate::internal::core) fn protects_unlabelled(&self, id: &FrameworkId) -> bool {
        self.frameworks
            .get(id)
            .is_some_and(|it| it.protect_unlabelled)
    }

    /// Whether a framework has yet to learn of such a change.
    pub(in crate::internal::core) fn has_unreported_roles(&self) -> bool {
        (self.frameworks.values()).any(|it| it.receives_plans && !it.has_current_roles)
    }
}

impl ClusterDemand {
    /// Adds the plan changes to this round's events. Returns whether another round is needed.
    pub(in crate::internal::core) fn report_plan(
        &mut self,
        view: PlanningView<'_>,
        roles: impl Fn() -> ConfiguredRoles,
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
            let Some((mut update, is_truncated)) = self.plan_update(view, &id, &roles) else {
                continue;
            };
            wants_round |= is_truncated;
            if update != PlanReport::default() {
                let version = self.frameworks[&id].version;
                let report = outgoing.entry(id).or_default().report(version);
                update.earmarks = std::mem::take(&mut report.earmarks);
                *report = update;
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
        roles: impl Fn() -> ConfiguredRoles,
    ) -> Option<(PlanReport, bool)> {
        let (now, framework) = (view.cluster.now, view.cluster.frameworks.get(id)?);
        let framework_demand = self.frameworks.get(id)?;
        let mut update = PlanReport::default();
        update.configured_roles = (!framework_demand.has_current_roles).then(roles);
        let entries = framework_demand
            .roles
            .iter()
            .flat_map(|(role, entries)| entries.iter().map(move |entry| (role, entry)));
        let waits = (framework_demand.next_reasons <= now).then(|| {
            let (mut waits, mut len) = (PlanWaits::default(), 0);
            let reasons =
                entries.filter_map(|(role, entry)| self.wait_reason(view, id, role, entry));
            waits.reasons.extend(reasons.take_while(|reason| {
                len += reason.encoded_len();
                len < REASONS_LEN_MAX
            }));
            waits.yield_requests.extend(self.yield_requests(view, id));
            waits
        });

        let framework_demand = self.frameworks.get_mut(id)?;
        framework_demand.has_current_roles = true;
        if let Some(waits) = waits {
            if waits != PlanWaits::default() {
                let n_costly = if self.summary.is_large() {
                    waits.reasons.len()
                } else {
                    0
                };
                let pause = PAUSE_PER_REASON * u32::try_from(n_costly).unwrap_or(u32::MAX);
                framework_demand.next_reasons =
                    now + pause.clamp(REASONS_INTERVAL, REASONS_INTERVAL_MAX);
            }
            if waits != framework_demand.waits {
                framework_demand.waits.clone_from(&waits);
                update.waits = Some(waits);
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

/// Adds the first report to SUBSCRIBED, in both versions, if the allocation module supports planning.
pub(in crate::internal::core) fn attach_first_report(
    event: &mut scheduler::Event,
    allocator: &dyn Allocator,
    roles: impl Fn() -> ConfiguredRoles,
) {
    if allocator.plan_settings().is_some() {
        let mut report = PlanReport::default();
        report.entries_max = ENTRIES_MAX;
        report.configured_roles = Some(roles());
        report.clone().attach(event, PlanVersion::V1);
        report.attach(event, PlanVersion::V2);
    }
}
