//! Handlers for framework inputs: subscriptions, demands, recovered resources, weights and quotas.

use std::collections::BTreeSet;

use allotment_types::{AgentId, FrameworkId, Role, Timestamp};

use super::clients::{ActiveDemand, CachedConstraints, to_minimum_request};
use super::progress::EvaluationBudget;
use super::sizes::group_pending;
use super::slab::SlabSlot;
use super::state::AllocatorState;
use super::sums::contains_amounts;
use crate::{Demand, FrameworkSpec, Grant, PendingTasks, Quota, Recovery, RoleSpec};

impl AllocatorState {
    pub(crate) fn add_framework(&mut self, id: &FrameworkId, spec: FrameworkSpec) {
        let slot = self.ensure_framework(id);
        let framework = &mut self.frameworks[slot];
        framework.subscribed = true;
        framework.active = true;
        framework.capabilities = spec.capabilities;
        let dropped_roles: Vec<(Role, SlabSlot)> = framework
            .clients
            .iter()
            .filter(|(role, _)| !spec.roles.contains_key(*role))
            .map(|(role, client)| (role.clone(), *client))
            .collect();
        for (role, role_spec) in spec.roles {
            let client = self.ensure_client(slot, &role);
            self.subscribe(client, role_spec);
        }
        for (_, client) in dropped_roles {
            self.unsubscribe(client);
            self.remove_client_if_unused(client);
        }
        self.maintenance.needs_check = true;
    }

    fn subscribe(&mut self, client: SlabSlot, role_spec: RoleSpec) {
        let fresh = self.new_subscription();
        let subscription = self.clients[client].subscription.get_or_insert(fresh);
        let revived = subscription.suppressed && !role_spec.suppressed;
        subscription.suppressed = role_spec.suppressed;
        subscription.constraints = role_spec.constraints.map(CachedConstraints::new);
        subscription.own_minimum = None;
        subscription.min_allocatable = role_spec.min_allocatable.as_ref().map_or_else(
            || std::sync::Arc::clone(&self.min_allocatable),
            |min| to_minimum_request(min, &mut self.bundles.kinds),
        );
        if revived {
            self.clear_filters(client);
        }
        self.reset_decline_streak(client);
        self.on_interest_increased(client);
    }

    pub(crate) fn deactivate_framework(&mut self, id: &FrameworkId) {
        let Some(slot) = self.framework(id) else {
            return;
        };
        self.frameworks[slot].active = false;
        for client in self.clients_of(slot) {
            self.clear_filters(client);
            self.reset_decline_streak(client);
            if let Some(subscription) = &mut self.clients[client].subscription {
                subscription.demand = None;
                subscription.pending = None;
            }
            self.refresh_client(client);
        }
    }

    pub(crate) fn remove_framework(&mut self, id: &FrameworkId) {
        let Some(slot) = self.framework(id) else {
            return;
        };
        self.frameworks[slot].active = false;
        for client in self.clients_of(slot) {
            self.unsubscribe(client);
            self.release_everything(client);
        }
        self.clear_inverse_offers(id);
        // Removing the last client also removes a framework that is not subscribed.
        self.frameworks[slot].subscribed = false;
        let clients = self.clients_of(slot);
        if clients.is_empty() {
            self.remove_framework_if_unused(slot);
        }
        for client in clients {
            self.remove_client_if_unused(client);
        }
    }

    /// Frees all of a client's allocations. This scans all agents because it is rare; an index of
    /// holders would slow down every grant.
    fn release_everything(&mut self, client: SlabSlot) {
        if self.clients[client].n_agents_held == 0 {
            return;
        }
        let agents = self.agents.iter();
        let holding: Vec<_> = agents
            .filter_map(|(slot, agent)| Some((slot, agent.held_by(client)?.clone())))
            .collect();
        for (agent, held) in holding {
            self.release(agent, client, &held);
            self.on_resources_freed(agent);
        }
        self.reposition_client(client);
    }

    /// Records that more resources are free on the agent.
    pub(crate) fn on_resources_freed(&mut self, agent: SlabSlot) {
        if self.agents[agent].is_offerable() {
            self.pending_changes.mark_agent(agent);
        }
    }

    pub(crate) fn clients_of(&self, framework: SlabSlot) -> Vec<SlabSlot> {
        self.frameworks[framework]
            .clients
            .values()
            .copied()
            .collect()
    }

    /// Unsubscribes the client from its role.
    fn unsubscribe(&mut self, client: SlabSlot) {
        self.clear_filters(client);
        self.reset_decline_streak(client);
        self.end_accumulations_of(client);
        self.clients[client].subscription = None;
        self.refresh_client(client);
    }

    /// The framework's subscribed clients in these roles, or in all roles if the set is empty.
    fn clients_in_roles(&self, framework: &FrameworkId, roles: &BTreeSet<Role>) -> Vec<SlabSlot> {
        let Some(slot) = self.framework(framework) else {
            return Vec::new();
        };
        let clients = self.frameworks[slot].clients.iter();
        clients
            .filter(|(role, _)| roles.is_empty() || roles.contains(*role))
            .map(|(_, client)| *client)
            .filter(|client| self.clients[*client].subscription.is_some())
            .collect()
    }

    pub(crate) fn suppress(&mut self, framework: &FrameworkId, roles: &BTreeSet<Role>) {
        for client in self.clients_in_roles(framework, roles) {
            if let Some(subscription) = &mut self.clients[client].subscription {
                subscription.suppressed = true;
                // A framework that suppresses offers when idle is trusted when it wants them, so
                // reset its backoff.
                subscription.cooldown_until = None;
                subscription.inferred_sizes.n_declined_accumulations = 0;
            }
            self.refresh_client(client);
        }
    }

    pub(crate) fn revive(&mut self, framework: &FrameworkId, roles: &BTreeSet<Role>) {
        for client in self.clients_in_roles(framework, roles) {
            if let Some(subscription) = &mut self.clients[client].subscription {
                subscription.suppressed = false;
            }
            self.clear_filters(client);
            self.reset_decline_streak(client);
            self.on_interest_increased(client);
        }
    }

    pub(crate) fn set_demand(
        &mut self,
        framework: &FrameworkId,
        role: &Role,
        demand: Option<Demand>,
    ) {
        let Some(slot) = self.framework(framework) else {
            return;
        };
        let Some(client) = self.client(slot, role) else {
            return;
        };
        let active = self.frameworks[slot].active;
        let Some(subscription) = self.clients[client]
            .subscription
            .as_mut()
            .filter(|_| active)
        else {
            return;
        };
        self.demands += 1;
        let active_demand =
            demand.map(|demand| ActiveDemand::new(demand, self.demands, &mut self.bundles.kinds));
        subscription.demand = active_demand;
        self.end_unrequested_accumulations(client);
        self.reset_decline_streak(client);
        self.on_interest_increased(client);
    }

    pub(crate) fn set_pending(
        &mut self,
        framework: &FrameworkId,
        role: &Role,
        tasks: Option<&[PendingTasks]>,
    ) {
        let framework = self.framework(framework);
        let active = framework.filter(|slot| self.frameworks[*slot].active);
        let Some(client) = active.and_then(|slot| self.client(slot, role)) else {
            return;
        };
        let Some(subscription) = &mut self.clients[client].subscription else {
            return;
        };
        subscription.pending = tasks.map(|tasks| group_pending(tasks, &mut self.bundles.kinds));
        self.end_unrequested_accumulations(client);
        self.end_surplus_accumulations(client);
        self.update_waiting(client);
    }

    /// Ends the client's accumulations if it has neither a demand nor pending tasks any more.
    fn end_unrequested_accumulations(&mut self, client: SlabSlot) {
        let subscription = self.clients[client].subscription.as_ref();
        if subscription.is_some_and(|subscription| {
            subscription.demand.is_none() && subscription.pending.is_none()
        }) {
            self.end_accumulations_of(client);
        }
    }

    /// Handles a change after which the client may accept resources that it did not before.
    pub(crate) fn on_interest_increased(&mut self, client: SlabSlot) {
        self.refresh_client(client);
        if self.clients[client].sort_key.is_some() {
            self.pending_changes.mark_client(client);
        }
    }

    /// Handles a change after which the client may no longer accept offers.
    pub(crate) fn refresh_client(&mut self, client: SlabSlot) {
        self.reposition_client(client);
        if self.clients[client].sort_key.is_none() {
            self.end_accumulations_of(client);
        } else {
            self.end_surplus_accumulations(client);
        }
        self.update_waiting(client);
    }
}

/// Recovered resources, filters and deprioritisation.
impl AllocatorState {
    pub(crate) fn recover(
        &mut self,
        now: Timestamp,
        agent: &AgentId,
        grant: &Grant,
        recovery: Recovery,
    ) {
        let (Some(agent), Some(framework)) = (self.agent(agent), self.framework(&grant.framework))
        else {
            return;
        };
        let Some(client) = self.client(framework, &grant.role) else {
            return;
        };
        let requested = self.bundles.intern(&grant.resources);
        let released = self.release(agent, client, &requested);
        let granted = self.agents[agent].granted_accumulation.as_ref();
        let granted = granted.filter(|(owner, _)| *owner == client);
        let used = matches!(recovery, Recovery::Declined { used_some, .. } if used_some);
        // Declining a fragment that was offered earlier reveals nothing about the accumulation.
        let was_accumulated = recovery != Recovery::Ended
            && granted.is_some_and(|(_, size)| {
                used || contains_amounts(released.scalars(), &size.scalars)
            });
        if was_accumulated {
            self.agents[agent].granted_accumulation = None;
        }
        match recovery {
            Recovery::Declined {
                refuse_for,
                used_some,
            } if self.frameworks[framework].active
                && self.clients[client].subscription.is_some() =>
            {
                if !refuse_for.is_zero() && !released.is_empty() {
                    self.add_filter(agent, client, &released, now + refuse_for);
                }
                self.record_decline(now, client, &released, used_some);
                if used_some {
                    self.learn_used(agent, client, was_accumulated);
                } else if !released.scalars().is_empty() {
                    self.learn_declined(now, agent, client, &released, was_accumulated);
                }
            }
            Recovery::Ended => self.learn_ended(client, &released),
            Recovery::Declined { .. } | Recovery::Rescinded => {}
        }
        if !released.is_empty() {
            self.on_resources_freed(agent);
        }
        self.reposition_client(client);
        self.remove_client_if_unused(client);
    }

    fn add_filter(
        &mut self,
        agent: SlabSlot,
        client: SlabSlot,
        refused: &super::bundle::InternedBundle,
        until: Timestamp,
    ) {
        let agent_filters = (agent, &mut self.agents[agent].filters);
        let client_filters = (client, &mut self.clients[client].filters);
        self.filter_expiries
            .add(agent_filters, client_filters, refused, until);
    }

    fn clear_filters(&mut self, client: SlabSlot) {
        if self.clients[client].filters.is_empty() {
            return;
        }
        for agent in self.clients[client].filters.take_agents() {
            if self.agents.get(agent).is_some() {
                let agent_filters = &mut self.agents[agent].filters;
                let client_filters = (client, &mut self.clients[client].filters);
                self.filter_expiries
                    .remove_client(agent_filters, client_filters);
            }
        }
        let agents = &self.agents;
        self.filter_expiries
            .sweep(|agent| Some(&agents.get(agent)?.filters));
    }

    /// Expires filters, deprioritisations, accumulations and inverse offer delays. Filters may use
    /// at most half of the budget.
    pub(crate) fn expire(&mut self, now: Timestamp, budget: &mut EvaluationBudget) {
        let due = self.filter_expiries.due(now, budget.half());
        budget.spend(due.len() as u64);
        for (agent, client) in due {
            if self.agents.get(agent).is_none() || self.clients.get(client).is_none() {
                continue;
            }
            let agent_filters = &mut self.agents[agent].filters;
            let client_filters = (client, &mut self.clients[client].filters);
            if self
                .filter_expiries
                .expire(now, agent_filters, client_filters)
                && self
                    .pending_changes
                    .agents_with_free_resources
                    .contains(agent as usize)
            {
                self.pending_changes.expired_filters.push((agent, client));
            }
        }
        let agents = &self.agents;
        self.filter_expiries
            .sweep(|agent| Some(&agents.get(agent)?.filters));
        self.expire_deprioritised(now);
        self.expire_accumulations(now);
        self.maintenance.expire(now);
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        [
            self.filter_expiries.next(),
            self.accumulations.next_deadline(),
            self.maintenance.next_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    pub(crate) fn set_weight(&mut self, role: &Role, weight: u64) {
        let slot = self.roles.set_weight(role, weight);
        self.reposition_role(slot);
        self.roles.remove_if_unused(slot);
    }

    pub(crate) fn set_quota(&mut self, role: &Role, quota: Quota) {
        let slot = self.roles.ensure(role);
        self.roles.set_quota(slot, quota, &mut self.bundles.kinds);
        // Any client that was held back may now be eligible.
        self.pending_changes.everything = true;
        self.reposition_role(slot);
        self.roles.remove_if_unused(slot);
    }
}
