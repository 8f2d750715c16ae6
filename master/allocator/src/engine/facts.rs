//! Handlers for framework inputs: subscriptions, demands, recovered resources, weights and quotas.

use std::collections::BTreeSet;

use allotment_types::{AgentId, FrameworkId, Role, Timestamp};

use super::books::Books;
use super::clients::{Asked, Constrained, least};
use super::progress::Budget;
use super::sizes::pending;
use super::slab::Slot;
use super::sums::holds;
use crate::{Demand, FrameworkSpec, Grant, Pending, Quota, Recovery, RoleSpec};

impl Books {
    pub(crate) fn add_framework(&mut self, id: &FrameworkId, spec: FrameworkSpec) {
        let slot = self.ensure_framework(id);
        let framework = &mut self.frameworks[slot];
        framework.known = true;
        framework.active = true;
        framework.capabilities = spec.capabilities;
        let left: Vec<(Role, Slot)> = framework
            .clients
            .iter()
            .filter(|(role, _)| !spec.roles.contains_key(*role))
            .map(|(role, client)| (role.clone(), *client))
            .collect();
        for (role, wanted) in spec.roles {
            let client = self.ensure_client(slot, &role);
            self.subscribe(client, wanted);
        }
        for (_, client) in left {
            self.leave(client);
            self.tidy(client);
        }
        self.maintenance.news = true;
    }

    fn subscribe(&mut self, client: Slot, wanted: RoleSpec) {
        let fresh = self.new_state();
        let wants = self.clients[client].wants.get_or_insert(fresh);
        let revived = wants.suppressed && !wanted.suppressed;
        wants.suppressed = wanted.suppressed;
        wants.constraints = wanted.constraints.map(Constrained::new);
        wants.least = wanted.min_allocatable.as_ref().map_or_else(
            || std::sync::Arc::clone(&self.least),
            |min| least(min, &mut self.bundles.kinds),
        );
        if revived {
            self.forget_filters(client);
        }
        self.end_row(client);
        self.wants_anew(client);
    }

    pub(crate) fn deactivate_framework(&mut self, id: &FrameworkId) {
        let Some(slot) = self.framework(id) else {
            return;
        };
        self.frameworks[slot].active = false;
        for client in self.clients_of(slot) {
            self.forget_filters(client);
            self.end_row(client);
            if let Some(wants) = &mut self.clients[client].wants {
                wants.demand = None;
                wants.pending = None;
            }
            self.wants_less(client);
        }
    }

    pub(crate) fn remove_framework(&mut self, id: &FrameworkId) {
        let Some(slot) = self.framework(id) else {
            return;
        };
        self.frameworks[slot].active = false;
        for client in self.clients_of(slot) {
            self.leave(client);
            self.release_everything(client);
        }
        self.forget_asked(id);
        // Removing the last client also removes a framework that is not subscribed.
        self.frameworks[slot].known = false;
        let clients = self.clients_of(slot);
        if clients.is_empty() {
            self.tidy_framework(slot);
        }
        for client in clients {
            self.tidy(client);
        }
    }

    /// Frees all of a client's allocations. This scans all agents because it is rare; an index of
    /// holders would slow down every grant.
    fn release_everything(&mut self, client: Slot) {
        if self.clients[client].holds == 0 {
            return;
        }
        let agents = self.agents.iter();
        let holding: Vec<_> = agents
            .filter_map(|(slot, agent)| Some((slot, agent.held_by(client)?.clone())))
            .collect();
        for (agent, held) in holding {
            self.release(agent, client, &held);
            self.more_is_free(agent);
        }
        self.place(client);
    }

    /// Records that more resources are free on the agent.
    pub(crate) fn more_is_free(&mut self, agent: Slot) {
        if self.agents[agent].is_open() {
            self.news.agent(agent);
        }
    }

    pub(crate) fn clients_of(&self, framework: Slot) -> Vec<Slot> {
        self.frameworks[framework]
            .clients
            .values()
            .copied()
            .collect()
    }

    /// Unsubscribes the client from its role.
    fn leave(&mut self, client: Slot) {
        self.forget_filters(client);
        self.end_row(client);
        self.end_accumulations_of(client);
        self.clients[client].wants = None;
        self.wants_less(client);
    }

    /// The framework's subscribed clients in these roles, or in all roles if the set is empty.
    fn named(&self, framework: &FrameworkId, roles: &BTreeSet<Role>) -> Vec<Slot> {
        let Some(slot) = self.framework(framework) else {
            return Vec::new();
        };
        let clients = self.frameworks[slot].clients.iter();
        clients
            .filter(|(role, _)| roles.is_empty() || roles.contains(*role))
            .map(|(_, client)| *client)
            .filter(|client| self.clients[*client].wants.is_some())
            .collect()
    }

    pub(crate) fn suppress(&mut self, framework: &FrameworkId, roles: &BTreeSet<Role>) {
        for client in self.named(framework, roles) {
            if let Some(wants) = &mut self.clients[client].wants {
                wants.suppressed = true;
                // A framework that suppresses offers when idle is trusted when it wants them, so
                // reset its backoff.
                wants.cooling_until = None;
                wants.learned.vain = 0;
            }
            self.wants_less(client);
        }
    }

    pub(crate) fn revive(&mut self, framework: &FrameworkId, roles: &BTreeSet<Role>) {
        for client in self.named(framework, roles) {
            if let Some(wants) = &mut self.clients[client].wants {
                wants.suppressed = false;
            }
            self.forget_filters(client);
            self.end_row(client);
            self.wants_anew(client);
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
        let Some(wants) = self.clients[client].wants.as_mut().filter(|_| active) else {
            return;
        };
        self.demands += 1;
        let asked = demand.map(|demand| Asked::new(demand, self.demands, &mut self.bundles.kinds));
        wants.demand = asked;
        self.end_unless_said(client);
        self.end_row(client);
        self.wants_anew(client);
    }

    pub(crate) fn set_pending(
        &mut self,
        framework: &FrameworkId,
        role: &Role,
        tasks: Option<&[Pending]>,
    ) {
        let framework = self.framework(framework);
        let active = framework.filter(|slot| self.frameworks[*slot].active);
        let Some(client) = active.and_then(|slot| self.client(slot, role)) else {
            return;
        };
        let Some(wants) = &mut self.clients[client].wants else {
            return;
        };
        wants.pending = tasks.map(|tasks| pending(tasks, &mut self.bundles.kinds));
        self.end_unless_said(client);
        self.end_surplus(client);
        self.list_waiting(client);
    }

    /// Ends the client's accumulations if it has neither a demand nor pending tasks any more.
    fn end_unless_said(&mut self, client: Slot) {
        let wants = self.clients[client].wants.as_ref();
        if wants.is_some_and(|wants| wants.demand.is_none() && wants.pending.is_none()) {
            self.end_accumulations_of(client);
        }
    }

    /// Handles a change after which the client may accept resources that it did not before.
    fn wants_anew(&mut self, client: Slot) {
        self.wants_less(client);
        if self.clients[client].place.is_some() {
            self.news.client(client);
        }
    }

    /// Handles a change after which the client may no longer accept offers.
    pub(crate) fn wants_less(&mut self, client: Slot) {
        self.place(client);
        if self.clients[client].place.is_none() {
            self.end_accumulations_of(client);
        } else {
            self.end_surplus(client);
        }
        self.list_waiting(client);
    }
}

/// Recovered resources, filters and deprioritization.
impl Books {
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
        let named = self.bundles.keep(&grant.resources);
        let back = self.release(agent, client, &named);
        let kept = self.agents[agent].granted_kept.as_ref();
        let kept = kept.filter(|(whose, _)| *whose == client);
        let used = matches!(recovery, Recovery::Declined { used_some, .. } if used_some);
        // Declining a fragment that was offered earlier reveals nothing about the accumulation.
        let was_kept = recovery != Recovery::Ended
            && kept.is_some_and(|(_, size)| used || holds(back.scalars(), &size.scalars));
        if was_kept {
            self.agents[agent].granted_kept = None;
        }
        match recovery {
            Recovery::Declined {
                refuse_for,
                used_some,
            } if self.frameworks[framework].active && self.clients[client].wants.is_some() => {
                if !refuse_for.is_zero() && !back.is_empty() {
                    self.filter(agent, client, &back, now + refuse_for);
                }
                self.note_return(now, client, &back, used_some);
                if used_some {
                    self.learn_used(agent, client, was_kept);
                } else if !back.scalars().is_empty() {
                    self.learn_declined(now, agent, client, &back, was_kept);
                }
            }
            Recovery::Ended => self.learn_ended(client, &back),
            Recovery::Declined { .. } | Recovery::Rescinded => {}
        }
        if !back.is_empty() {
            self.more_is_free(agent);
        }
        self.place(client);
        self.tidy(client);
    }

    fn filter(
        &mut self,
        agent: Slot,
        client: Slot,
        refused: &super::bundle::Bundle,
        until: Timestamp,
    ) {
        let on = (agent, &mut self.agents[agent].filters);
        let of = (client, &mut self.clients[client].filters);
        self.expiries.add(on, of, refused, until);
    }

    fn forget_filters(&mut self, client: Slot) {
        if self.clients[client].filters.is_empty() {
            return;
        }
        for agent in self.clients[client].filters.take_agents() {
            if self.agents.get(agent).is_some() {
                let on = &mut self.agents[agent].filters;
                let of = (client, &mut self.clients[client].filters);
                self.expiries.forget(on, of);
            }
        }
        let agents = &self.agents;
        self.expiries
            .sweep(|agent| Some(&agents.get(agent)?.filters));
    }

    /// Expires filters, deprioritizations, accumulations and inverse offer delays. Filters may use
    /// at most half of the budget.
    pub(crate) fn end_by_time(&mut self, now: Timestamp, budget: &mut Budget) {
        let due = self.expiries.due(now, budget.half());
        budget.spend(due.len() as u64);
        for (agent, client) in due {
            if self.agents.get(agent).is_none() || self.clients.get(client).is_none() {
                continue;
            }
            let on = &mut self.agents[agent].filters;
            let of = (client, &mut self.clients[client].filters);
            if self.expiries.expire(now, on, of) && self.news.open.contains(agent as usize) {
                self.news.pairs.push((agent, client));
            }
        }
        let agents = &self.agents;
        self.expiries
            .sweep(|agent| Some(&agents.get(agent)?.filters));
        self.end_deprioritised(now);
        self.end_accumulations(now);
        self.maintenance.end_by_time(now);
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        [
            self.expiries.next(),
            self.accumulations.next_deadline(),
            self.maintenance.next_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    pub(crate) fn set_weight(&mut self, role: &Role, weight: u64) {
        let slot = self.roles.set_weight(role, weight);
        self.place_role(slot);
        self.roles.tidy(slot);
    }

    pub(crate) fn set_quota(&mut self, role: &Role, quota: Quota) {
        let slot = self.roles.ensure(role);
        self.roles.set_quota(slot, quota, &mut self.bundles.kinds);
        // Any client that was held back may now be eligible.
        self.news.everything = true;
        self.place_role(slot);
        self.roles.tidy(slot);
    }
}
