//! The endpoint table as the agents receive it. The first agent keeps a copy of the whole table, and
//! each agent with a partial one keeps its own endpoints.

use std::collections::{BTreeMap, BTreeSet};

use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::internal::allot::{
    Ipv4Range, MasterMessage, NetworkInterest, NetworkReport, NetworkUpdate,
};
use allotment_proto::partial_table::{PARTIAL_RECORD, Topic, WHOLE_TABLE_MAX};
use prost::Message as _;

use super::teams::Teams;

/// How many services the tasks of each agent call.
pub(super) const SERVICES_USED: usize = 10;

/// The rows that the benchmark checks.
#[derive(Debug, Default)]
pub(super) struct TableCopy {
    pub(super) is_partial: bool,
    /// The latest revision that changed peers or services, which every agent gets.
    pub(super) common_revision: u64,
    peers: BTreeSet<String>,
    /// The virtual IP of each service.
    vips: BTreeMap<String, u32>,
    /// The virtual IPs behind which each ready endpoint is.
    backends: BTreeMap<String, Vec<u32>>,
}

impl TableCopy {
    /// Applies an encoded `MasterMessage`, except for compressed rows.
    pub(super) fn apply(&mut self, message: &[u8]) {
        if let Ok(MasterMessage {
            message: Some(MasterMessageKind::Network(update)),
            ..
        }) = MasterMessage::decode(message)
        {
            self.apply_update(update);
        }
    }

    fn apply_update(&mut self, update: NetworkUpdate) {
        if update.reset() {
            *self = Self::default();
        }
        self.is_partial |= update.records.iter().any(|it| it.name == PARTIAL_RECORD);
        if !update.peers.is_empty() || !update.services.is_empty() {
            self.common_revision = update.revision;
        }
        for id in &update.removed_peers {
            self.peers.remove(id);
        }
        for name in &update.removed_services {
            self.vips.remove(name);
        }
        for id in &update.removed_endpoints {
            self.backends.remove(id);
        }
        let peers = update
            .peers
            .into_iter()
            .filter(|peer| peer.subnet.is_some());
        self.peers.extend(peers.map(|peer| peer.agent_id));
        let services = update.services.into_iter();
        (self.vips).extend(services.filter_map(|service| Some((service.name, service.vip?))));
        for endpoint in update.endpoints {
            let backends = endpoint.backends.iter().filter(|_| endpoint.ready());
            let vips = backends.map(|backend| backend.frontend.address).collect();
            self.backends.insert(endpoint.id, vips);
        }
    }

    /// The agents with a subnet.
    pub(super) fn n_peers(&self) -> usize {
        self.peers.len()
    }

    pub(super) fn n_endpoints(&self) -> usize {
        self.backends.len()
    }

    pub(super) fn n_ready_backends(&self) -> usize {
        self.backends
            .values()
            .filter(|vips| !vips.is_empty())
            .count()
    }

    /// The services whose virtual IP has exactly one ready backend.
    pub(super) fn n_served(&self) -> usize {
        let mut n_backends: BTreeMap<u32, usize> = BTreeMap::new();
        for vip in self.backends.values().flatten() {
            *n_backends.entry(*vip).or_default() += 1;
        }
        let vips = self.vips.values();
        vips.filter(|vip| n_backends.get(vip) == Some(&1)).count()
    }
}

/// What each agent asks for: one service that all use, and others spread over the cluster. The first
/// agent gets the whole table, as an ingress node would.
pub(super) fn interests(
    teams: Teams,
    n_agents: usize,
    n_apps: usize,
) -> Vec<Option<NetworkInterest>> {
    let interest = |agent: usize| {
        let others = (0..).map(|n| 1 + (agent * SERVICES_USED + n) % (n_apps - 1));
        let apps = [0]
            .into_iter()
            .chain(others)
            .take(SERVICES_USED.min(n_apps));
        let mut interest = NetworkInterest::default();
        interest.added = Vec::from_iter(apps.map(|app| Topic::name(&teams.tasks_name(app)).into()));
        (agent > 0 && n_agents > WHOLE_TABLE_MAX as usize).then_some(interest)
    };
    (0..n_agents).map(interest).collect()
}

/// The report of an agent that has its own machine, subnet and tunnel. Nothing connects to these
/// addresses.
pub(super) fn network_report(agent: usize) -> NetworkReport {
    let number = u32::try_from(agent).unwrap_or(u32::MAX);
    let range = |address, prefix_length| {
        Some(Ipv4Range {
            address,
            prefix_length,
        })
    };
    NetworkReport {
        address: Some(u32::from_be_bytes([127, 1, 0, 1]) + number),
        machine: format!("machine-{agent}"),
        pool: range(10 << 24, 9),
        subnet: range((10 << 24) + (number << 8), 24),
        has_tunnel: Some(true),
        ..NetworkReport::default()
    }
}
