//! Connecting a container.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::books::{Books, By, Refusal};
use crate::cni::Attachment;
use crate::error::{ContainerNetworkError, HostPortError};
use crate::kernel::{self, Link};
use crate::networks::{Agent, blocking, lock};
use crate::ports::{Bound, Purpose};
use crate::request::{Attached, Dns, PortMapping, Protocol, Request, Scope};
use crate::resolver::Resolver;
use crate::subnet::Subnet;
use crate::table::Change;

/// The DNS port.
const NAMES: u16 = 53;

impl Agent {
    /// Gives a container an address of the agent's own range.
    pub(crate) async fn bridge(
        self: &Arc<Self>,
        request: &Request,
    ) -> Result<Attached, ContainerNetworkError> {
        let container = request.container.as_str();
        let subnet = self.range().await?;
        let assign = |books: &mut Books| {
            let address = books.assign(container, &request.ports, subnet)?;
            books.set_scope(container, &request.scope);
            Ok((address, books.next()))
        };
        let (address, next) = self.reserve(assign).await?;
        self.store.write_next(next);
        let gateway = subnet.at(1);
        let link = Link {
            name: self.names.link(address),
            address,
            gateway,
            mtu_max: self.cluster.as_ref().and_then(|own| own.offer().mtu),
        };
        let make = async {
            let bound = bind(&request.ports)?;
            self.note(container)?;
            if request.scope.closed_for.is_some() {
                let closed = self
                    .with_cluster(|cluster, agent| cluster.close(agent))
                    .await;
                closed.ok_or(ContainerNetworkError::CloseAborted)??;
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
            self.remember(container, &namespace)?;
            self.serve(container, bound, address.into());
            Ok(Attached {
                namespace,
                addresses: vec![address.into()],
                gateway: Some(gateway.into()),
                dns: match self.cluster_dns(&request.scope) {
                    Some(dns) => dns,
                    None => self.resolver(subnet).await,
                },
            })
        };
        let made = make.await;
        self.or_undo(container, made).await
    }

    /// Connects a container to one of the operator's networks.
    pub(crate) async fn plug(
        self: &Arc<Self>,
        request: &Request,
        network: &str,
    ) -> Result<Attached, ContainerNetworkError> {
        let container = request.container.as_str();
        let config = self.brought().take(network)?;
        let folders = &self.settings.cni_plugin_dirs;
        let mut attachment = Attachment::plan(config, request, folders)?;
        let subnet = self.range().await?;
        let enter = |books: &mut Books, attachment: &Attachment| {
            let by = By::Plugins(Box::new(attachment.clone()));
            books.enter(container, by, request.ports.clone());
        };
        let reserve = |books: &mut Books| {
            books.check(container, &request.ports)?;
            enter(books, &attachment);
            Ok(())
        };
        self.reserve(reserve).await?;
        let make = async {
            let bound = bind(&request.ports)?;
            self.note(container)?;
            let namespace = kernel::isolate(None).await?;
            self.remember(container, &namespace)?;
            attachment
                .add(container, namespace.as_fd(), folders)
                .await?;
            enter(&mut lock(&self.books), &attachment);
            self.note(container)?;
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
            Ok(Attached {
                namespace,
                addresses: attachment.addresses(),
                gateway: attachment.gateway(),
                dns,
            })
        };
        let made = make.await;
        self.or_undo(container, made).await
    }

    /// Reserves a container's address and ports.
    ///
    /// The ports and address of a container that has just exited may be offered to others before
    /// they are released, so a conflicting request waits briefly.
    async fn reserve<T>(
        &self,
        mut reserve: impl FnMut(&mut Books) -> Result<T, Refusal>,
    ) -> Result<T, ContainerNetworkError> {
        const PATIENCE: Duration = Duration::from_secs(2);
        let deadline = Instant::now() + PATIENCE;
        loop {
            let given_back = self.given_back.notified();
            let conflict = match reserve(&mut lock(&self.books)) {
                Ok(reserved) => return Ok(reserved),
                Err(Refusal::Wrong(error)) => return Err(error.into()),
                Err(Refusal::Taken(conflict)) => conflict,
            };
            if timeout_at(deadline, given_back).await.is_err() {
                return Err(conflict.into());
            }
        }
    }

    async fn or_undo(
        self: &Arc<Self>,
        container: &str,
        made: Result<Attached, ContainerNetworkError>,
    ) -> Result<Attached, ContainerNetworkError> {
        if made.is_err() {
            self.detach(container).await;
        }
        made
    }

    /// Persists a container's record.
    fn note(&self, container: &str) -> Result<(), ContainerNetworkError> {
        let record = lock(&self.books).get(container).cloned();
        Ok(record.map_or(Ok(()), |record| self.store.write(container, &record))?)
    }

    fn remember(&self, container: &str, namespace: &OwnedFd) -> Result<(), ContainerNetworkError> {
        let kept = namespace.try_clone();
        let kept = kept.map_err(ContainerNetworkError::DuplicateNamespace)?;
        lock(&self.namespaces).insert(container.to_owned(), kept);
        Ok(())
    }

    async fn publish(self: &Arc<Self>, container: &str, subnet: Subnet) {
        let published = lock(&self.books)
            .get(container)
            .map(|record| record.published());
        let Some(published) = published.filter(|published| !published.is_empty()) else {
            return;
        };
        let agent = self.clone();
        let publish = move || {
            agent.change_table(subnet, |_| Change::Published(published));
            Ok(())
        };
        let _ = blocking(publish).await;
    }

    /// Proxies traffic that arrives at these sockets to the container.
    pub(crate) fn serve(
        &self,
        container: &str,
        bound: impl IntoIterator<Item = (PortMapping, Bound)>,
        address: IpAddr,
    ) {
        let serve = |(port, bound): (PortMapping, Bound)| {
            bound.serve(SocketAddr::new(address, port.container_port), Purpose::Any)
        };
        let served: Vec<_> = bound.into_iter().map(serve).collect();
        let mut all = lock(&self.served);
        all.entry(container.to_owned()).or_default().extend(served);
    }

    /// The cluster's DNS server, with the scope's search domains before the machine's.
    pub(crate) fn cluster_dns(&self, scope: &Scope) -> Option<Dns> {
        let server = self.cluster.as_ref()?.offer().resolver?;
        let machine = Resolver::of_this_machine().dns;
        Some(Dns {
            servers: vec![server.into()],
            search: [&scope.search[..], &machine.search].concat(),
            options: machine.options,
        })
    }

    /// The DNS configuration for containers: the host's servers, or the host itself.
    pub(crate) async fn resolver(&self, subnet: Subnet) -> Dns {
        let Resolver { mut dns, behind } = Resolver::of_this_machine();
        if let Some(server) = behind {
            let gateway = IpAddr::V4(subnet.at(1));
            let serve = async || {
                // If a server already listens on this port on all addresses, it answers the queries
                // itself.
                let bind = |protocol| Bound::at(SocketAddr::new(gateway, NAMES), protocol).ok();
                let bound = [Protocol::Tcp, Protocol::Udp].into_iter().filter_map(bind);
                let to = SocketAddr::new(server, NAMES);
                bound.map(|bound| bound.serve(to, Purpose::Names)).collect()
            };
            self.resolver.get_or_init(serve).await;
            dns.servers = vec![gateway];
        }
        dns
    }
}

fn bind(ports: &[PortMapping]) -> Result<Vec<(PortMapping, Bound)>, HostPortError> {
    let bind = |port: &PortMapping| Ok((*port, Bound::publish(*port)?));
    ports.iter().map(bind).collect()
}
