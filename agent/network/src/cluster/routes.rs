//! Keeps the tunnel and the host's routes consistent with the table. Blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::Path;

use nix::errno::Errno;

use super::table::{LocalEndpointTable, subnet};
use crate::kernel::{self, HostRoutes, Tunnel};
use crate::names::AgentNetworkNames;
use crate::subnet::Subnet;

/// Describes the tunnel that exists, so that the next agent can keep it.
const FILE: &str = "tunnel";
/// A wider route, such as a VPN's 10.0.0.0/8, is treated like a default route.
const OVERLAP_LENGTH_MIN: u8 = 16;

#[derive(Debug, Default)]
pub(super) struct Routing {
    /// The tunnel and its MTU.
    pub(super) tunnel: Option<(Tunnel, u32)>,
    /// The host address of each subnet that is routed through the tunnel.
    pub(super) peers: BTreeMap<Subnet, Ipv4Addr>,
    vip_ranges: BTreeSet<Subnet>,
    pub(super) problems: Vec<String>,
}

impl Routing {
    /// `local_subnet` is the agent's subnet, and `address` its host's.
    pub(super) fn update(
        &mut self,
        (names, directory): (&AgentNetworkNames, &Path),
        table: &LocalEndpointTable,
        local_subnet: Subnet,
        address: Option<Ipv4Addr>,
    ) {
        self.problems.clear();
        let Some(settings) = &table.settings else {
            return;
        };
        let port = u16::try_from(settings.tunnel_port).ok();
        let wanted = address.zip(port).map(|(address, port)| Tunnel {
            subnet: local_subnet,
            address,
            port,
        });
        self.open(names, directory, wanted);
        let routed = HostRoutes::read(names).and_then(|routes| {
            let ranges = settings.vip_ranges.iter().map(subnet);
            self.route_vips(names, local_subnet, ranges, &routes)?;
            self.route_peers(names, table, &routes)
        });
        if let Err(error) = routed {
            let problem = format!("cannot add the cluster's routes: {}", error.desc());
            self.problems.push(problem);
        }
    }

    fn open(&mut self, names: &AgentNetworkNames, directory: &Path, wanted: Option<Tunnel>) {
        let name = names.tunnel();
        let exists = kernel::has_link(&name);
        if self.tunnel.map(|(tunnel, _)| tunnel) == wanted && exists == wanted.is_some() {
            return;
        }
        (self.tunnel, self.peers) = Default::default();
        let described = wanted.map_or_else(String::new, |tunnel| {
            format!("{} {}:{}\n", tunnel.subnet, tunnel.address, tunnel.port)
        });
        let file = directory.join(FILE);
        if exists && std::fs::read_to_string(&file).ok().as_ref() != Some(&described) {
            let failed = kernel::remove_links(std::slice::from_ref(&name)).err();
            self.problems.extend(failed.map(|error| error.to_string()));
        }
        let Some(tunnel) = wanted else { return };
        // Without the file, the next agent creates the device again.
        let _ = std::fs::write(file, described);
        match tunnel.open(names) {
            Ok(mtu) => self.tunnel = Some((tunnel, mtu)),
            Err(error) => {
                let cause = match error {
                    Errno::EADDRNOTAVAIL => format!(
                        "this host does not have the address {}; set --network-address",
                        tunnel.address
                    ),
                    Errno::EADDRINUSE => format!(
                        "UDP port {} is in use; set --network-tunnel-port on the masters",
                        tunnel.port
                    ),
                    Errno::EOPNOTSUPP => "the kernel lacks VXLAN; load the module vxlan".to_owned(),
                    error => error.desc().to_owned(),
                };
                // The kernel keeps a device that it could not bring up.
                let _ = kernel::remove_links(&[name]);
                let problem = format!("cannot create the tunnel to other agents: {cause}");
                self.problems.push(problem);
            }
        }
    }

    fn route_vips(
        &mut self,
        names: &AgentNetworkNames,
        local_subnet: Subnet,
        ranges: impl Iterator<Item = Subnet>,
        routes: &HostRoutes,
    ) -> Result<(), Errno> {
        let mut wanted = BTreeSet::new();
        for range in ranges {
            match overlap(range, routes) {
                Some(route) => self.problems.push(format!(
                    "the virtual IP range {range} overlaps this host's route to {route}; set \
                     --network-vip-range on the masters"
                )),
                None => drop(wanted.insert(range)),
            }
        }
        for &range in self.vip_ranges.symmetric_difference(&wanted) {
            kernel::route_vips(names, local_subnet, range, wanted.contains(&range))?;
        }
        self.vip_ranges = wanted;
        Ok(())
    }

    fn route_peers(
        &mut self,
        names: &AgentNetworkNames,
        table: &LocalEndpointTable,
        routes: &HostRoutes,
    ) -> Result<(), Errno> {
        let Some((tunnel, _)) = self.tunnel else {
            return Ok(());
        };
        let mut wanted = BTreeMap::new();
        for peer in table.peers.values() {
            let (Some(range), Some(address)) = (&peer.subnet, peer.address) else {
                continue;
            };
            let (range, address) = (subnet(range), Ipv4Addr::from(address));
            if !peer.has_tunnel() || table.is_on_this_host(peer) || range.overlaps(tunnel.subnet) {
                continue;
            }
            match overlap(range, routes) {
                Some(route) => self.problems.push(format!(
                    "the subnet {range} of the agent at {address} overlaps this host's route to \
                     {route}; give that agent another --network-pool"
                )),
                None => drop(wanted.insert(range, address)),
            }
        }
        let gone = routes
            .tunnel
            .iter()
            .filter(|routed_subnet| !wanted.contains_key(routed_subnet));
        let new = wanted.iter().filter(|(range, address)| {
            self.peers.get(range) != Some(address) || !routes.tunnel.contains(range)
        });
        let changes: Vec<_> = (gone.map(|range| (*range, None)))
            .chain(new.map(|(range, address)| (*range, Some(*address))))
            .collect();
        tunnel.route(names, &changes)?;
        self.peers = wanted;
        Ok(())
    }
}

/// A route of the host that a route to `range` would compete with.
fn overlap(range: Subnet, routes: &HostRoutes) -> Option<Subnet> {
    let mut foreign = routes.foreign.iter().copied();
    foreign.find(|route| {
        route.length() >= range.length().min(OVERLAP_LENGTH_MIN) && route.overlaps(range)
    })
}
