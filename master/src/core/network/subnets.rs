//! Agents' network reports, and the subnet reserved for each agent.

use std::collections::{BTreeMap, BTreeSet};

use allotment_proto::allot::NetworkReport;
use allotment_types::AgentId;
use ipnet::Ipv4Net;

use super::super::registry::StoreNamespace;
use super::super::text::shortened;
use super::durable::{self, AgentClaim, PendingNetworkWrites};
use super::{NetworkConfig, overlap, range_from_wire};

const PREFIX_LEN: u8 = 24;
/// These limits bound the cost of one report.
const ROUTED_MAX: usize = 4096;
const PROBLEMS_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct Subnets {
    vip_ranges: Vec<Ipv4Net>,
    agents: BTreeMap<AgentId, AgentSubnetState>,
    /// Agents that cannot reach each other may have the same subnet.
    holders: BTreeMap<Ipv4Net, BTreeSet<AgentId>>,
    /// Agents with a [`SubnetFault`]. They are reviewed when a subnet is released.
    faulty: BTreeSet<AgentId>,
    dirty: BTreeSet<AgentId>,
}

#[derive(Debug, Default)]
pub(super) struct AgentSubnetState {
    pub(super) report: NetworkReport,
    pub(super) fault: Option<SubnetFault>,
    assigned: Option<Ipv4Net>,
    saved: Option<AgentClaim>,
}

/// Why an agent has no usable subnet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SubnetFault {
    Exhausted { pool: Ipv4Net },
    Overlap { subnet: Ipv4Net, with: AgentId },
    InVipRange { subnet: Ipv4Net, range: Ipv4Net },
}

/// The result of re-evaluating one agent's subnet.
pub(super) struct AgentSubnetChange {
    pub(super) agent: AgentId,
    /// Whether its assigned subnet differs from the stored one.
    pub(super) has_new_subnet: bool,
    pub(super) has_fault_changed: bool,
}

impl AgentSubnetState {
    fn configured(&self) -> Option<Ipv4Net> {
        let subnet = self.report.subnet.as_ref().and_then(range_from_wire);
        subnet.filter(|subnet| subnet.prefix_len() == PREFIX_LEN)
    }

    /// Its configured subnet, unless that is another agent's.
    pub(super) fn subnet(&self) -> Option<Ipv4Net> {
        self.configured()
            .filter(|subnet| self.assigned == Some(*subnet))
    }

    fn can_conflict_with(&self, other: &Self) -> bool {
        self.report.machine == other.report.machine
            || self.report.address.is_some() && other.report.address.is_some()
    }
}

impl Subnets {
    pub(super) fn load(config: &NetworkConfig, stored: &StoreNamespace) -> Self {
        let mut subnets = Self {
            vip_ranges: config.vip_ranges().collect(),
            agents: BTreeMap::new(),
            holders: BTreeMap::new(),
            faulty: BTreeSet::new(),
            dirty: BTreeSet::new(),
        };
        for (id, claim) in durable::load::<AgentClaim>(stored) {
            let Ok(id) = AgentId::parse(id) else {
                continue;
            };
            let subnet = claim
                .subnet
                .map(|first| Ipv4Net::new_assert(first.into(), PREFIX_LEN));
            let entry = AgentSubnetState {
                report: claim.report.clone(),
                saved: Some(claim),
                ..AgentSubnetState::default()
            };
            subnets.agents.insert(id.clone(), entry);
            subnets.assign(&id, subnet);
        }
        subnets
    }

    pub(super) fn get(&self, id: &AgentId) -> Option<&AgentSubnetState> {
        self.agents.get(id)
    }

    pub(super) fn assigned(&self, id: &AgentId) -> Option<Ipv4Net> {
        self.agents.get(id)?.assigned
    }

    /// The reserved subnets.
    pub(super) fn all(&self) -> impl Iterator<Item = Ipv4Net> {
        self.holders.keys().copied()
    }

    /// Sets the ranges of virtual IPs, in which no new subnet may lie.
    pub(super) fn set_vip_ranges(&mut self, vip_ranges: Vec<Ipv4Net>) {
        self.vip_ranges = vip_ranges;
        self.dirty.extend(self.faulty.iter().cloned());
    }

    pub(super) fn on_report(&mut self, id: &AgentId, mut report: NetworkReport) {
        report.machine = shortened(&report.machine, 256);
        report.routed.truncate(ROUTED_MAX);
        report.problems.truncate(PROBLEMS_MAX);
        for problem in &mut report.problems {
            *problem = shortened(problem, 1000);
        }
        self.agents.entry(id.clone()).or_default().report = report;
        self.dirty.insert(id.clone());
    }

    pub(super) fn remove(&mut self, id: &AgentId) {
        self.assign(id, None);
        self.faulty.remove(id);
        if self.agents.remove(id).is_some() {
            self.dirty.insert(id.clone());
        }
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&AgentId) -> bool) {
        for id in Vec::from_iter(self.agents.keys().filter(|id| !is_kept(id)).cloned()) {
            self.remove(&id);
        }
    }

    /// Re-evaluates one changed agent. Returns `None` if there is none.
    pub(super) fn apply_next_change(
        &mut self,
        writes: &mut PendingNetworkWrites,
    ) -> Option<AgentSubnetChange> {
        let id = self.dirty.pop_first()?;
        let Some(entry) = self.agents.get(&id) else {
            writes.put::<AgentClaim>(id.as_str(), None);
            return Some(AgentSubnetChange {
                agent: id,
                has_new_subnet: false,
                has_fault_changed: false,
            });
        };
        let (subnet, fault) = self.choose_subnet(&id, entry);
        // An agent that had the subnet reserved, but has not configured it, gets another.
        for rival in Vec::from_iter(
            subnet
                .into_iter()
                .flat_map(|s| self.conflicting_holders(&id, entry, s))
                .map(|(id, _)| id.clone()),
        ) {
            self.assign(&rival, None);
            self.dirty.insert(rival);
        }
        self.assign(&id, subnet);
        match fault {
            Some(_) => self.faulty.insert(id.clone()),
            None => self.faulty.remove(&id),
        };
        let entry = self.agents.get_mut(&id)?;
        let has_fault_changed = entry.fault != fault;
        entry.fault = fault;
        let claim = AgentClaim {
            report: NetworkReport {
                routed: Vec::new(),
                problems: Vec::new(),
                ..entry.report.clone()
            },
            subnet: subnet.map(|subnet| subnet.network().into()),
        };
        let has_new_subnet = entry.saved.as_ref().and_then(|saved| saved.subnet) != claim.subnet;
        if entry.saved.as_ref() != Some(&claim) {
            writes.put(id.as_str(), Some(&claim));
            entry.saved = Some(claim);
        }
        Some(AgentSubnetChange {
            agent: id,
            has_new_subnet,
            has_fault_changed,
        })
    }

    /// Keeps the configured subnet if no other agent has configured it, and otherwise the assigned
    /// one.
    fn choose_subnet(
        &self,
        id: &AgentId,
        entry: &AgentSubnetState,
    ) -> (Option<Ipv4Net>, Option<SubnetFault>) {
        let in_vips = |subnet| {
            self.vip_ranges
                .iter()
                .copied()
                .find(|range| overlap(*range, subnet))
        };
        let mut fault = None;
        if let Some(subnet) = entry.configured() {
            let mut rivals = self.conflicting_holders(id, entry, subnet);
            let Some((with, _)) = rivals.find(|(_, rival)| rival.subnet().is_some()) else {
                return (
                    Some(subnet),
                    in_vips(subnet).map(|range| SubnetFault::InVipRange { subnet, range }),
                );
            };
            let with = with.clone();
            fault = Some(SubnetFault::Overlap { subnet, with });
        }
        let Some(pool) = entry.report.pool.as_ref().and_then(range_from_wire) else {
            return (None, fault);
        };
        let routed = Vec::from_iter(entry.report.routed.iter().filter_map(range_from_wire));
        let is_usable = |subnet: &Ipv4Net| {
            pool.contains(subnet)
                && self
                    .conflicting_holders(id, entry, *subnet)
                    .next()
                    .is_none()
                && in_vips(*subnet).is_none()
                && !routed.iter().any(|range| overlap(*range, *subnet))
        };
        let candidates = pool.subnets(PREFIX_LEN).into_iter().flatten().take(1 << 16);
        match entry.assigned.into_iter().chain(candidates).find(is_usable) {
            Some(subnet) => (Some(subnet), fault),
            None => (None, fault.or(Some(SubnetFault::Exhausted { pool }))),
        }
    }

    /// The other agents that hold a subnet and cannot share it with this agent.
    fn conflicting_holders<'a>(
        &'a self,
        id: &'a AgentId,
        entry: &'a AgentSubnetState,
        subnet: Ipv4Net,
    ) -> impl Iterator<Item = (&'a AgentId, &'a AgentSubnetState)> {
        let others = self
            .holders
            .get(&subnet)
            .into_iter()
            .flatten()
            .filter(move |other| *other != id);
        let others = others.filter_map(|other| self.agents.get_key_value(other));
        others.filter(|(_, other)| entry.can_conflict_with(other))
    }

    fn assign(&mut self, id: &AgentId, subnet: Option<Ipv4Net>) {
        let Some(entry) = self
            .agents
            .get_mut(id)
            .filter(|entry| entry.assigned != subnet)
        else {
            return;
        };
        if let Some(old) = std::mem::replace(&mut entry.assigned, subnet) {
            let holders = self.holders.entry(old).or_default();
            holders.remove(id);
            if holders.is_empty() {
                self.holders.remove(&old);
            }
            self.dirty
                .extend(self.faulty.iter().filter(|other| *other != id).cloned());
        }
        if let Some(subnet) = subnet {
            self.holders.entry(subnet).or_default().insert(id.clone());
        }
    }
}
