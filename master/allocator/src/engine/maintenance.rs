//! Agents with scheduled maintenance, and the inverse offers for them.

use std::collections::{BTreeMap, BTreeSet};

use allotment_types::{AgentId, FrameworkId, Timestamp};

use super::agents::AgentMaintenance;
use super::slab::SlabSlot;
use super::state::AllocatorState;
use crate::{InverseAllocation, Unavailability};

/// Agents with an unavailability.
#[derive(Debug, Default)]
pub(crate) struct MaintenanceTracker {
    agents: BTreeSet<SlabSlot>,
    /// When a framework that answered may be sent another inverse offer.
    retry_times: BTreeSet<(Timestamp, SlabSlot)>,
    /// Whether inverse offers may be due.
    pub(crate) needs_check: bool,
}

impl MaintenanceTracker {
    pub(crate) fn remove_agent(&mut self, agent: SlabSlot) {
        self.agents.remove(&agent);
        self.retry_times.retain(|(_, slot)| *slot != agent);
    }

    pub(crate) fn expire(&mut self, now: Timestamp) {
        while let Some((at, _)) = self.retry_times.first()
            && *at <= now
        {
            self.retry_times.pop_first();
            self.needs_check = true;
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.retry_times.first().map(|(at, _)| *at)
    }
}

impl AllocatorState {
    pub(crate) fn set_unavailability(&mut self, id: &AgentId, window: Option<Unavailability>) {
        let Some(slot) = self.agent(id) else {
            return;
        };
        let agent = &mut self.agents[slot];
        let old = agent
            .maintenance
            .as_ref()
            .map(|maintenance| maintenance.unavailability);
        if old == window {
            return;
        }
        self.maintenance.remove_agent(slot);
        agent.maintenance = window.map(|unavailability| {
            Box::new(AgentMaintenance {
                unavailability,
                inverse_offers: BTreeMap::new(),
            })
        });
        if window.is_some() {
            self.maintenance.agents.insert(slot);
            self.maintenance.needs_check = true;
        }
    }

    pub(crate) fn answer_inverse(
        &mut self,
        agent: &AgentId,
        framework: &FrameworkId,
        until: Option<Timestamp>,
    ) {
        let Some(slot) = self.agent(agent) else {
            return;
        };
        let Some(maintenance) = &mut self.agents[slot].maintenance else {
            return;
        };
        match until {
            None => {
                maintenance.inverse_offers.remove(framework);
                self.maintenance.needs_check = true;
            }
            Some(until) => {
                maintenance
                    .inverse_offers
                    .insert(framework.clone(), Some(until));
                self.maintenance.retry_times.insert((until, slot));
            }
        }
    }

    /// Removes the inverse offer records of a removed framework.
    pub(crate) fn clear_inverse_offers(&mut self, framework: &FrameworkId) {
        for slot in &self.maintenance.agents {
            if let Some(maintenance) = &mut self.agents[*slot].maintenance {
                maintenance.inverse_offers.remove(framework);
            }
        }
    }

    /// Creates the inverse offers that are due, ordered by agent and framework.
    pub(crate) fn make_inverse_offers(&mut self, now: Timestamp) -> Vec<InverseAllocation> {
        let mut inverse_offers = Vec::new();
        if !std::mem::take(&mut self.maintenance.needs_check) {
            return inverse_offers;
        }
        for slot in &self.maintenance.agents {
            let agent = &mut self.agents[*slot];
            let holders: BTreeSet<&FrameworkId> = agent
                .held
                .iter()
                .map(|(client, _)| &self.frameworks[self.clients[*client].framework])
                .filter(|framework| framework.subscribed && framework.active)
                .map(|framework| &framework.id)
                .collect();
            let Some(maintenance) = &mut agent.maintenance else {
                continue;
            };
            for framework in holders {
                let is_due = match maintenance.inverse_offers.get(framework) {
                    None => true,
                    Some(None) => false,
                    Some(Some(until)) => *until <= now,
                };
                if is_due {
                    maintenance.inverse_offers.insert(framework.clone(), None);
                    inverse_offers.push(InverseAllocation {
                        framework: framework.clone(),
                        agent: agent.id.clone(),
                        unavailability: maintenance.unavailability,
                    });
                }
            }
        }
        inverse_offers
    }
}
