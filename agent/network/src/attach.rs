//! Connecting a container.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::assignments::{NetworkAssignmentError, NetworkAssignments, NetworkProvider};
use crate::cni::Attachment;
use crate::error::{ContainerNetworkError, HostPortError};
use crate::kernel::{self, ContainerLink};
use crate::networks::{NetworkManager, blocking, lock};
use crate::ports::{BoundPort, ProxyTraffic};
use crate::request::{
    AttachedNetwork, Dns, HostPortMapping, NetworkAttachRequest, NetworkScope, Protocol,
};
use crate::resolver::Resolver;
use crate::subnet::Subnet;
use crate::table::PortRulesChange;

/// The DNS port.
const DNS_PORT: u16 = 53;

impl NetworkManager {
    /// Gives a container an address of the agent's own range.
    pub(crate) async fn attach_bridge(
        self: &Arc<Self>,
        request: &NetworkAttachRequest,
    ) -> Result<AttachedNetwork, ContainerNetworkError> {
        let container = request.container.as_str();
        let subnet = self.range().await?;
        let assign = |assignments: &mut NetworkAssignments| {
            let address = assignments.assign(container, &request.ports, subnet)?;
            assignments.set_scope(container, &request.scope);
            Ok((address, assignments.next()))
        };
        let (address, next) = self.reserve(assign).await?;
        self.store.write_next(next);
        let gateway = subnet.at(1);
        let link = ContainerLink {
            name: self.names.link(address),
            address,
            gateway,
            mtu_max: self
                .cluster
                .as_ref()
                .and_then(|cluster_state| cluster_state.container_defaults().mtu),
        };
        let make = async {
            let bound = bind(&request.ports)?;
            self.persist(container)?;
            if request.scope.closed_for.is_some() {
                let closed = self
                    .with_cluster(|cluster, agent| cluster.close(agent))
                    .await;
                closed.ok_or(ContainerNetworkError::CloseAborted)??;
            }
            if lock(&self.requested_firewalls).names(container) {
                let agent = self.clone();
                blocking(move || Ok(agent.install_firewalls()?)).await?;
            }
            let connect = async {
                let spare = lock(&self.spares).take(address);
                match spare {
                    Some(namespace) if kernel::has_link(&link.name) => Ok(namespace),
                    _ => kernel::isolate(Some(link)).await,
                }
            };
            let (namespace, ()) = tokio::join!(connect, self.publish(container, subnet));
            let namespace = namespace?;
            self.keep_namespace(container, &namespace)?;
            self.serve(container, bound, address.into());
            Ok(AttachedNetwork {
                namespace,
                addresses: vec![address.into()],
                gateway: Some(gateway.into()),
                dns: match self.cluster_dns(&request.scope) {
                    Some(dns) => dns,
                    None => self.resolver(subnet).await,
                },
            })
        };
        let result = make.await;
        self.or_undo(container, result).await
    }

    /// Connects a container to one of the operator's networks.
    pub(crate) async fn attach_cni(
        self: &Arc<Self>,
        request: &NetworkAttachRequest,
        network: &str,
    ) -> Result<AttachedNetwork, ContainerNetworkError> {
        let container = request.container.as_str();
        let config = self.cni_configs().take(network)?;
        let plugin_dirs = &self.settings.cni_plugin_dirs;
        let mut attachment = Attachment::plan(config, request, plugin_dirs)?;
        let subnet = self.range().await?;
        let enter = |assignments: &mut NetworkAssignments, attachment: &Attachment| {
            let by = NetworkProvider::Plugins(Box::new(attachment.clone()));
            assignments.insert(container, by, request.ports.clone());
        };
        let reserve = |assignments: &mut NetworkAssignments| {
            assignments.check(container, &request.ports)?;
            enter(assignments, &attachment);
            Ok(())
        };
        self.reserve(reserve).await?;
        let make = async {
            let bound = bind(&request.ports)?;
            self.persist(container)?;
            let namespace = kernel::isolate(None).await?;
            self.keep_namespace(container, &namespace)?;
            attachment
                .add(container, namespace.as_fd(), plugin_dirs)
                .await?;
            enter(&mut lock(&self.assignments), &attachment);
            self.persist(container)?;
            let agent = self.clone();
            blocking(move || {
                agent.forward();
                Ok(())
            })
            .await?;
            self.publish(container, subnet).await;
            if let Some(address) = attachment.address() {
                self.serve(container, bound, address);
            }
            let dns = match attachment.dns() {
                Some(dns) => dns,
                None => self.resolver(subnet).await,
            };
            Ok(AttachedNetwork {
                namespace,
                addresses: attachment.addresses(),
                gateway: attachment.gateway(),
                dns,
            })
        };
        let result = make.await;
        self.or_undo(container, result).await
    }

    /// Reserves a container's address and ports.
    ///
    /// The ports and address of a container that has just exited may be offered to others before
    /// they are released, so a conflicting request waits briefly.
    async fn reserve<T>(
        &self,
        mut reserve: impl FnMut(&mut NetworkAssignments) -> Result<T, NetworkAssignmentError>,
    ) -> Result<T, ContainerNetworkError> {
        const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        loop {
            let released = self.released.notified();
            let conflict = match reserve(&mut lock(&self.assignments)) {
                Ok(reserved) => return Ok(reserved),
                Err(NetworkAssignmentError::Invalid(error)) => return Err(error.into()),
                Err(NetworkAssignmentError::InUse(conflict)) => conflict,
            };
            if timeout_at(deadline, released).await.is_err() {
                return Err(conflict.into());
            }
        }
    }

    async fn or_undo(
        self: &Arc<Self>,
        container: &str,
        result: Result<AttachedNetwork, ContainerNetworkError>,
    ) -> Result<AttachedNetwork, ContainerNetworkError> {
        if result.is_err() {
            self.detach(container).await;
        }
        result
    }

    /// Persists a container's record.
    fn persist(&self, container: &str) -> Result<(), ContainerNetworkError> {
        let record = lock(&self.assignments).get(container).cloned();
        Ok(record.map_or(Ok(()), |record| self.store.write(container, &record))?)
    }

    fn keep_namespace(
        &self,
        container: &str,
        namespace: &OwnedFd,
    ) -> Result<(), ContainerNetworkError> {
        let duplicate = namespace.try_clone();
        let duplicate = duplicate.map_err(ContainerNetworkError::DuplicateNamespace)?;
        lock(&self.namespaces).insert(container.to_owned(), duplicate);
        Ok(())
    }

    async fn publish(self: &Arc<Self>, container: &str, subnet: Subnet) {
        let published = lock(&self.assignments)
            .get(container)
            .map(|record| record.published());
        let Some(published) = published.filter(|published| !published.is_empty()) else {
            return;
        };
        let agent = self.clone();
        let publish = move || {
            agent.change_table(subnet, |_| PortRulesChange::Published(published));
            Ok(())
        };
        let _ = blocking(publish).await;
    }

    /// Proxies traffic that arrives at these sockets to the container.
    pub(crate) fn serve(
        &self,
        container: &str,
        bound: impl IntoIterator<Item = (HostPortMapping, BoundPort)>,
        address: IpAddr,
    ) {
        let serve = |(port, bound): (HostPortMapping, BoundPort)| {
            bound.serve(
                SocketAddr::new(address, port.container_port),
                ProxyTraffic::Any,
            )
        };
        let served: Vec<_> = bound.into_iter().map(serve).collect();
        let mut all = lock(&self.proxies);
        all.entry(container.to_owned()).or_default().extend(served);
    }

    /// The cluster's DNS server, with the scope's search domains before the machine's.
    pub(crate) fn cluster_dns(&self, scope: &NetworkScope) -> Option<Dns> {
        let server = self.cluster.as_ref()?.container_defaults().resolver?;
        let machine = Resolver::of_this_machine().dns;
        Some(Dns {
            servers: vec![server.into()],
            search: [&scope.search[..], &machine.search].concat(),
            options: machine.options,
        })
    }

    /// The DNS configuration for containers: the host's servers, or the host itself.
    pub(crate) async fn resolver(&self, subnet: Subnet) -> Dns {
        let Resolver {
            mut dns,
            host_only_server,
        } = Resolver::of_this_machine();
        if let Some(server) = host_only_server {
            let gateway = IpAddr::V4(subnet.at(1));
            let serve = async || {
                // If a server already listens on this port on all addresses, it answers the queries
                // itself.
                let bind =
                    |protocol| BoundPort::at(SocketAddr::new(gateway, DNS_PORT), protocol).ok();
                let bound = [Protocol::Tcp, Protocol::Udp].into_iter().filter_map(bind);
                let to = SocketAddr::new(server, DNS_PORT);
                bound
                    .map(|bound| bound.serve(to, ProxyTraffic::Dns))
                    .collect()
            };
            self.resolver.get_or_init(serve).await;
            dns.servers = vec![gateway];
        }
        dns
    }
}

fn bind(ports: &[HostPortMapping]) -> Result<Vec<(HostPortMapping, BoundPort)>, HostPortError> {
    let bind = |port: &HostPortMapping| Ok((*port, BoundPort::publish(*port)?));
    ports.iter().map(bind).collect()
}
