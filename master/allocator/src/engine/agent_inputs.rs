//! Handlers for agent inputs: registration, activation, removal and resource conversion.

use std::sync::Arc;

use allotment_types::{AgentId, FrameworkId, Resources, Role, Timestamp};

use super::agents::{AccumulationBackoff, AgentMetadata, AllocatorAgent};
use super::bundle::InternedBundle;
use super::filters::AgentFilters;
use super::slab::SlabSlot;
use super::state::{AllocatorState, without_shared};
use crate::{AgentSpec, ConvertError, Grant};

impl AllocatorState {
    pub(crate) fn add_agent(&mut self, id: &AgentId, spec: AgentSpec) {
        self.remove_agent(id);
        let total = self.bundles.intern(&spec.total);
        let free = without_shared(&mut self.bundles, &total);
        let n_slots = self.agents.slots();
        let slot = self.agents.insert(AllocatorAgent {
            id: id.clone(),
            registration: self.registrations,
            active: true,
            total: Arc::clone(&total),
            free,
            held: Vec::new(),
            metadata: Box::new(AgentMetadata {
                hostname: spec.hostname,
                attributes: spec.attributes,
                domain: spec.domain,
            }),
            filters: AgentFilters::default(),
            accumulation: None,
            accumulation_backoff: AccumulationBackoff {
                retry_at: Timestamp::ZERO,
                n_failures: 0,
            },
            granted_accumulation: None,
            maintenance: None,
            shared_offered: None,
        });
        self.registrations += 1;
        self.agent_slots.insert(id.clone(), slot);
        if (slot as usize) < n_slots {
            self.invalidate_constraint_caches(slot);
        }
        self.update_totals(&total, true);
        self.update_available(slot, true);
        // An agent's tasks are listed by framework, so most of them are registered as one sum.
        let is_same_client = |a: &Grant, b: &Grant| a.framework == b.framework && a.role == b.role;
        for grants in spec.used.chunk_by(is_same_client) {
            let mut sum = grants[0].clone();
            for grant in &grants[1..] {
                sum.resources.add(&grant.resources);
            }
            self.register_used(slot, &sum);
        }
        let offerable = self.agents[slot].is_offerable();
        self.pending_changes.set_has_free_resources(slot, offerable);
        self.on_resources_freed(slot);
        self.clear_all_declined();
    }

    /// Records an allocation that already exists on the agent, limited to the resources that the
    /// agent has.
    fn register_used(&mut self, agent: SlabSlot, grant: &Grant) {
        let state = &self.agents[agent];
        let available = state.free.resources.plus(&state.shared());
        let available = self.bundles.intern(&available);
        let requested = self.bundles.intern(&grant.resources);
        let unshared = without_shared(&mut self.bundles, &requested);
        let mut held = self.bundles.intersection(&unshared, &available);
        if requested.shared {
            // A shared volume stays available while copies of it are allocated.
            let copies = requested.resources.filter(|name, lot| {
                lot.is_shared() && available.resources.get(name, lot).is_some()
            });
            let copies = self.bundles.intern(&copies);
            held = self.bundles.plus(&held, &copies);
        }
        if held.is_empty() {
            return;
        }
        let framework = self.ensure_framework(&grant.framework);
        let client = self.ensure_client(framework, &grant.role);
        self.hold(agent, client, &held);
        self.reposition_client(client);
    }

    /// Invalidates every client's cached constraint result for this agent slot.
    fn invalidate_constraint_caches(&self, slot: SlabSlot) {
        for (_, client) in self.clients.iter() {
            if let Some(subscription) = &client.subscription
                && let Some(constraints) = &subscription.constraints
            {
                constraints.invalidate(slot);
            }
        }
    }

    pub(crate) fn set_agent_active(&mut self, id: &AgentId, active: bool) {
        let Some(slot) = self.agent(id) else {
            return;
        };
        if self.agents[slot].active == active {
            return;
        }
        self.agents[slot].active = active;
        self.update_available(slot, active);
        let offerable = self.agents[slot].is_offerable();
        self.pending_changes.set_has_free_resources(slot, offerable);
        self.on_resources_freed(slot);
        if !active {
            self.end_accumulation(slot);
        }
    }

    pub(crate) fn remove_agent(&mut self, id: &AgentId) {
        let Some(slot) = self.agent(id) else {
            return;
        };
        self.set_agent_active(id, false);
        let held = self.agents[slot].held.clone();
        for (client, bundle) in held {
            self.release(slot, client, &bundle);
            self.reposition_client(client);
            self.remove_client_if_unused(client);
        }
        let (clients, agents) = (&mut self.clients, &mut self.agents);
        let filters = &mut agents[slot].filters;
        self.filter_expiries
            .remove_agent(filters, |client| clients[client].filters.decrement());
        self.maintenance.remove_agent(slot);
        self.agent_slots.remove(id);
        if let Some(agent) = self.agents.remove(slot) {
            self.update_totals(&agent.total, false);
        }
        let agents = &self.agents;
        self.filter_expiries
            .sweep(|agent| Some(&agents.get(agent)?.filters));
    }

    pub(crate) fn convert(
        &mut self,
        id: &AgentId,
        holder: Option<(&FrameworkId, &Role)>,
        from: &Resources,
        to: &Resources,
    ) -> Result<(), ConvertError> {
        let Some(agent) = self.agent(id) else {
            return Err(ConvertError::UnknownAgent { agent: id.clone() });
        };
        let client = holder.and_then(|(framework, role)| {
            let framework = self.framework(framework)?;
            self.client(framework, role)
        });
        let state = &self.agents[agent];
        let available = match (holder, client) {
            (None, _) => state.free.resources.plus(&self.unheld_shared(state)),
            (Some(_), Some(client)) => state
                .held_by(client)
                .map(|held| held.resources.clone())
                .unwrap_or_default(),
            (Some(_), None) => Resources::EMPTY,
        };
        if !available.contains(from) {
            return Err(ConvertError::NotThere {
                agent: id.clone(),
                asked: from.clone(),
                held: available,
            });
        }
        let (from, to) = (self.bundles.intern(from), self.bundles.intern(to));
        self.exchange(agent, client, &from, &to);
        Ok(())
    }

    /// The shared lots of which no copy is allocated.
    fn unheld_shared(&self, agent: &AllocatorAgent) -> Resources {
        let held = |name: &_, lot: &_| {
            let mut holders = agent.held.iter();
            holders.any(|(_, held)| held.resources.get(name, lot).is_some())
        };
        agent.shared().filter(|name, lot| !held(name, lot))
    }

    /// Replaces `from` with `to` on the agent.
    fn exchange(
        &mut self,
        agent: SlabSlot,
        client: Option<SlabSlot>,
        from: &InternedBundle,
        to: &InternedBundle,
    ) {
        if let Some(client) = client {
            self.release(agent, client, from);
        }
        let active = self.agents[agent].active;
        if active {
            self.update_available(agent, false);
        }
        let old = Arc::clone(&self.agents[agent].total);
        let rest = self.bundles.minus(&old, from);
        let total = self.bundles.plus(&rest, to);
        self.update_totals(&total, true);
        self.update_totals(&old, false);
        let removed = without_shared(&mut self.bundles, from);
        let added = without_shared(&mut self.bundles, to);
        let state = &mut self.agents[agent];
        state.total = total;
        let rest = self.bundles.minus(&state.free, &removed);
        state.free = self.bundles.plus(&rest, &added);
        if active {
            self.update_available(agent, true);
        }
        if let Some(client) = client {
            self.hold(agent, client, to);
            self.reposition_client(client);
        }
        let offerable = self.agents[agent].is_offerable();
        self.pending_changes
            .set_has_free_resources(agent, offerable);
        self.on_resources_freed(agent);
    }
}
