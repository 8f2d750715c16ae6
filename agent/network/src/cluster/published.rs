//! The sockets of published ports. They reserve the ports, and proxy what the kernel does not
//! redirect: loopback, IPv6, and everything on an agent without root.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use nix::errno::Errno;

use super::table::{BalancerFrontend, LocalEndpointTable};
use crate::ports::{AbortOnDropTask, BoundPort, ProxyTraffic, Targets, holder};
use crate::request::HostPortMapping;

#[derive(Debug, Default)]
pub(super) struct Listeners {
    bound: BTreeMap<BalancerFrontend, (Targets, AbortOnDropTask)>,
    /// With the problem, or `None` if another agent of this host serves the port.
    refused: BTreeMap<BalancerFrontend, Option<String>>,
}

impl Listeners {
    /// Updates the sockets of these frontends to match the table.
    pub(super) fn update<'a>(
        &mut self,
        table: &LocalEndpointTable,
        all: impl Iterator<Item = &'a BalancerFrontend>,
    ) {
        for &frontend in all {
            let BalancerFrontend::Published {
                address,
                protocol,
                port,
            } = frontend
            else {
                continue;
            };
            let Some(service) = table.services_by_frontend.keys(&frontend).next() else {
                self.bound.remove(&frontend);
                self.refused.remove(&frontend);
                continue;
            };
            let backends = table.backends(frontend).into_iter().map(SocketAddr::V4);
            if let Some((targets, _)) = self.bound.get(&frontend) {
                targets.set(backends.collect());
                continue;
            }
            let port = HostPortMapping {
                host_port: port,
                container_port: port,
                protocol,
                host_ip: address.map(IpAddr::V4),
            };
            let bound = match BoundPort::try_publish(port) {
                Ok(bound) => bound,
                Err(error) => {
                    // Finding the holder reads much of `/proc`, so a retry keeps the reason.
                    let problem = || problem(table, service, port, error);
                    self.refused.entry(frontend).or_insert_with(problem);
                    continue;
                }
            };
            let targets = Targets::default();
            targets.set(backends.collect());
            let served = bound.serve(targets.clone(), ProxyTraffic::Any);
            self.bound.insert(frontend, (targets, served));
            self.refused.remove(&frontend);
        }
    }

    pub(super) fn is_bound(&self, frontend: BalancerFrontend) -> bool {
        self.bound.contains_key(&frontend)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bound.is_empty() && self.refused.is_empty()
    }

    pub(super) fn refused(&self) -> impl Iterator<Item = BalancerFrontend> {
        self.refused.keys().copied()
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = &String> {
        self.refused.values().flatten()
    }
}

fn problem(
    table: &LocalEndpointTable,
    service: &str,
    port: HostPortMapping,
    error: Errno,
) -> Option<String> {
    let cause = match error {
        Errno::EADDRINUSE => {
            let holder = holder::name(port);
            let agents = table.peers.values();
            let is_shared = agents.filter(|peer| table.is_on_this_host(peer)).count() > 1;
            let is_agent = ["allot ", "exe "]
                .iter()
                .any(|name| holder.starts_with(name));
            if is_shared && is_agent {
                return None;
            }
            format!("it is in use by {holder}; stop that, or publish another port")
        }
        Errno::EACCES => "the agent does not run as root; publish a port above 1023".to_owned(),
        error => error.desc().to_owned(),
    };
    Some(format!("cannot publish port {port} of {service}: {cause}"))
}
