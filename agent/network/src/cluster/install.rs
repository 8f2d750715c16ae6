//! Applies the table to the host's sockets, routes and rules, and reports failures. Blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use allotment_proto::allot::NetworkReport;
use allotment_proto::partial_table::Topic;
use tracing::{info, warn};

use super::ClusterNetworkState;
use super::dns::ClusterDnsServer;
use super::journal::EndpointJournal;
use super::published::Listeners;
use super::routes::Routing;
use super::table::{BalancerFrontend, EndpointTableChanges, LocalEndpointTable, range, subnet};
use crate::kernel::{
    BalancerSetMember, BalancerTableLayout, Changes, ClosedContainerTable, Netfilter,
    NftBalancerState,
};
use crate::networks::{NetworkManager, lock};
use crate::subnet::Subnet;

/// The maximum number of problems in a report.
const PROBLEMS_MAX: usize = 16;

/// A component of the cluster network, which can have one problem at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ClusterNetworkComponent {
    Subnet,
    Rules,
    Dns,
    Firewall,
    Standby,
    Journal,
    GroupFirewall,
}

/// The state that is installed on the host.
#[derive(Debug)]
pub(super) struct InstalledHostNetwork {
    pub(super) journal: EndpointJournal,
    pub(super) listeners: Listeners,
    /// The agent's subnet, once its gateway exists.
    pub(super) subnet: Option<Subnet>,
    pub(super) routing: Routing,
    pub(super) dns: Option<ClusterDnsServer>,
    /// The fixed part of the balancer's table, or `None` if the table must be replaced.
    pub(super) frame: Option<BalancerTableLayout>,
    balancer: NftBalancerState,
    trusted: BTreeSet<Ipv4Addr>,
    /// `None` if its table must be replaced.
    pub(super) closed: Option<ClosedContainerTable>,
    pub(super) netfilter: Netfilter,
    pub(super) problems: BTreeMap<ClusterNetworkComponent, String>,
    pub(super) tunnel_problems: Vec<String>,
    pub(super) has_left: bool,
}

impl InstalledHostNetwork {
    pub(super) fn new(journal: EndpointJournal) -> Self {
        Self {
            journal,
            listeners: Listeners::default(),
            subnet: None,
            routing: Routing::default(),
            dns: None,
            frame: None,
            balancer: NftBalancerState::default(),
            trusted: BTreeSet::new(),
            closed: None,
            netfilter: Netfilter::default(),
            problems: BTreeMap::new(),
            tunnel_problems: Vec::new(),
            has_left: false,
        }
    }

    pub(super) fn set_problem(&mut self, part: ClusterNetworkComponent, problem: Option<String>) {
        match problem {
            Some(problem) => self.problems.insert(part, problem),
            None => self.problems.remove(&part),
        };
    }
}

impl ClusterNetworkState {
    /// Installs what `touched` names, and whatever is missing altogether.
    pub(super) fn install(
        &self,
        agent: &Arc<NetworkManager>,
        host: &mut InstalledHostNetwork,
        table: &LocalEndpointTable,
        touched: &EndpointTableChanges,
    ) {
        if host.has_left {
            return;
        }
        host.listeners.update(table, touched.frontends.iter());
        if let Some(local_subnet) = host.subnet {
            if touched.has_peers {
                let names_and_directory = (&agent.names, agent.store.directory());
                host.routing
                    .update(names_and_directory, table, local_subnet, self.address());
            }
            self.start_dns(agent, host, local_subnet);
            let balanced = balance(agent, host, table, local_subnet, touched);
            let closed = close(agent, host, table, touched);
            let rules = balanced.and(closed).err().map(|error| {
                format!(
                    "cannot install the nftables rules for names and virtual IPs: {}; check \
                         that the kernel has nf_tables with NAT",
                    error.desc()
                )
            });
            host.set_problem(ClusterNetworkComponent::Rules, rules);
            forget_connections(host, local_subnet, touched);
            self.keep_standby(host);
        }
        self.report(host);
    }

    fn start_dns(
        &self,
        agent: &Arc<NetworkManager>,
        host: &mut InstalledHostNetwork,
        local_subnet: Subnet,
    ) {
        if host.dns.is_some() {
            return;
        }
        let source = Arc::new(Arc::downgrade(agent));
        let started = ClusterDnsServer::start(local_subnet.at(1), source, agent.store.directory());
        let problem = started.as_ref().err();
        let problem =
            problem.map(|error| format!("cannot serve DNS on {}: {error}", local_subnet.at(1)));
        host.set_problem(ClusterNetworkComponent::Dns, problem);
        host.dns = started.ok();
        host.note_firewall();
    }

    fn keep_standby(&self, host: &mut InstalledHostNetwork) {
        let Some(dns) = host.dns.as_mut().filter(|_| host.frame.is_some()) else {
            return;
        };
        let failed = dns.standby.keep_running(&self.settings.standby).err();
        let problem = failed.map(|error| format!("cannot start the standby DNS server: {error}"));
        host.set_problem(ClusterNetworkComponent::Standby, problem);
    }

    /// Publishes the state for containers and for the master, and logs new problems.
    pub(super) fn report(&self, host: &InstalledHostNetwork) {
        let is_usable = host.dns.is_some()
            && host.frame.is_some()
            && !host
                .problems
                .contains_key(&ClusterNetworkComponent::Firewall);
        *lock(&self.offer) = super::ContainerNetworkDefaults {
            resolver: host
                .subnet
                .filter(|_| is_usable)
                .map(|local_subnet| local_subnet.at(1)),
            mtu: host.routing.tunnel.map(|(_, mtu)| mtu),
        };
        let problems = (host.problems.values().chain(&host.routing.problems))
            .chain(host.listeners.problems())
            .chain(&host.tunnel_problems);
        let problems: Vec<String> = problems.take(PROBLEMS_MAX).cloned().collect();
        self.report.send_if_modified(|report| {
            for problem in problems.iter().filter(|new| !report.problems.contains(new)) {
                warn!("{problem}");
            }
            let new = NetworkReport {
                subnet: host.subnet.or_else(|| self.wanted()).map(range),
                has_tunnel: Some(host.routing.tunnel.is_some()),
                problems,
                ..report.clone()
            };
            std::mem::replace(report, new) != *report
        });
    }
}

impl InstalledHostNetwork {
    fn note_firewall(&mut self) {
        let problem = self.netfilter.closed_input().unwrap_or_default();
        self.set_problem(ClusterNetworkComponent::Firewall, problem);
    }

    /// Detects rules that a change of the host's firewall has removed or blocked.
    pub(super) fn inspect(&mut self, agent: &NetworkManager) {
        if self.frame.is_some() && self.netfilter.has_balancer(&agent.names) == Ok(false) {
            info!("the nftables rules of the load balancer were removed; recreating them");
            self.frame = None;
        }
        let closed = self.closed.as_ref();
        if closed.is_some_and(|closed| !closed.containers.is_empty())
            && self.netfilter.has_closed(&agent.names) == Ok(false)
        {
            self.closed = None;
        }
        self.note_firewall();
    }
}

fn vip_ranges(table: &LocalEndpointTable) -> Vec<Subnet> {
    let ranges = table.settings.iter().flat_map(|all| &all.vip_ranges);
    ranges.map(subnet).collect()
}

fn balance(
    agent: &NetworkManager,
    host: &mut InstalledHostNetwork,
    table: &LocalEndpointTable,
    local_subnet: Subnet,
    touched: &EndpointTableChanges,
) -> nix::Result<()> {
    let frame = BalancerTableLayout {
        subnet: local_subnet,
        vip_ranges: vip_ranges(table),
        tracks_vips: super::interest::is_tracked(table),
        tunnel_port: host.routing.tunnel.map(|(tunnel, _)| tunnel.port),
        dns: host.dns.iter().flat_map(|dns| dns.ports.clone()).collect(),
    };
    let mut peers = Vec::new();
    if touched.has_peers {
        let now: BTreeSet<Ipv4Addr> = host.routing.peers.values().copied().collect();
        let changed = host.trusted.symmetric_difference(&now);
        peers.extend(changed.map(|peer| (BalancerSetMember::Peer(*peer), now.contains(peer))));
        host.trusted = now;
    }
    if host.frame.as_ref() == Some(&frame) {
        let mut changes = changes(host, table, local_subnet, &touched.frontends);
        changes.members.extend(peers);
        let balancer = &mut host.balancer;
        // This fails after a firewall flush, and the table is then replaced.
        if (host
            .netfilter
            .balance(&agent.names, balancer, None, changes))
        .is_ok()
        {
            return Ok(());
        }
    }
    host.frame = None;
    let mut all = changes(host, table, local_subnet, &table.all_frontends());
    let peers = host
        .trusted
        .iter()
        .map(|peer| (BalancerSetMember::Peer(*peer), true));
    all.members.extend(peers);
    host.netfilter
        .balance(&agent.names, &mut host.balancer, Some(&frame), all)?;
    host.frame = Some(frame);
    Ok(())
}

/// Containers' packets cannot be sent to loopback, so the gateway's address replaces it.
fn for_kernel(socket: SocketAddrV4, local_subnet: Subnet) -> SocketAddrV4 {
    match socket.ip().is_loopback() {
        true => SocketAddrV4::new(local_subnet.at(1), socket.port()),
        false => socket,
    }
}

fn changes(
    host: &InstalledHostNetwork,
    table: &LocalEndpointTable,
    local_subnet: Subnet,
    all: &BTreeSet<BalancerFrontend>,
) -> Changes {
    let mut changes = Changes::default();
    let name_server = SocketAddrV4::new(allotment_proto::network::NAME_SERVER, 53);
    for &frontend in all {
        let is_served = match frontend {
            BalancerFrontend::Published {
                address: Some(_), ..
            } => continue,
            BalancerFrontend::Published {
                address: None,
                protocol,
                port,
            } => {
                // A port that another program holds is not redirected.
                let is_bound = host.listeners.is_bound(frontend);
                let member = BalancerSetMember::Port(protocol, port);
                changes.members.push((member, is_bound));
                is_bound
            }
            BalancerFrontend::AllPorts(_) | BalancerFrontend::Port { .. } => true,
        };
        if let Some(vip) = frontend.vip() {
            let exists = table.has_vip(vip);
            let is_missing = exists && !table.has_topic(Topic::address(vip));
            changes.members.extend([
                (BalancerSetMember::Vip(vip), exists),
                (BalancerSetMember::Unfetched(vip), is_missing),
            ]);
        }
        let backends = is_served.then(|| table.backends(frontend));
        let backends = backends.into_iter().flatten();
        let backends = backends.filter_map(|backend| match (backend == name_server, frontend) {
            (true, BalancerFrontend::Port { protocol, .. }) => {
                let mut ports = host.dns.iter().flat_map(|dns| &dns.ports);
                let (_, port) = ports.find(|(served, _)| *served == protocol)?;
                Some(SocketAddrV4::new(local_subnet.at(1), *port))
            }
            _ => Some(for_kernel(backend, local_subnet)),
        });
        changes.frontends.push((frontend, backends.collect()));
    }
    changes
}

/// Updates the table of closed containers.
pub(super) fn close(
    agent: &NetworkManager,
    host: &mut InstalledHostNetwork,
    table: &LocalEndpointTable,
    touched: &EndpointTableChanges,
) -> nix::Result<()> {
    let closed = ClosedContainerTable {
        containers: lock(&agent.assignments).closed(),
        vip_ranges: vip_ranges(table),
    };
    if host.closed.as_ref() == Some(&closed) {
        let members = touched.members.iter();
        let members = members.map(|one| (one.0.as_str(), one.1, table.by_member.contains(one)));
        let members: Vec<_> = members.collect();
        if (host.netfilter.admit(&agent.names, &closed, &members)).is_ok() {
            return Ok(());
        }
    }
    host.closed = None;
    host.netfilter
        .close(&agent.names, &closed, |team| table.members(team))?;
    host.closed = Some(closed);
    Ok(())
}

/// Moves UDP clients off withdrawn backends. TCP connections end only with their container.
fn forget_connections(
    host: &mut InstalledHostNetwork,
    local_subnet: Subnet,
    touched: &EndpointTableChanges,
) {
    // If these fail, the entries expire by themselves.
    for &backend in &touched.withdrawn {
        let backend = for_kernel(backend, local_subnet);
        if !touched.exited.contains(backend.ip()) {
            let port = Some(backend.port()).filter(|port| *port != 0);
            let _ = host.netfilter.forget_flows(*backend.ip(), port);
        }
    }
    for &address in &touched.exited {
        let _ = host.netfilter.forget_answers(address);
    }
}
