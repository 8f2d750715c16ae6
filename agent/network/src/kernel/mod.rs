//! Kernel configuration: namespaces, links, routes and rules.
//!
//! Most functions block. The agent's own links and rules are named by [`AgentNetworkNames`]. Only
//! two other things are changed: the host's IP forwarding setting with its
//! [`ForwardingGuardChange`], and the chains of `iptables` and firewalld if they drop forwarded
//! packets.

mod attributes;
mod balancer;
mod connections;
mod expression;
mod firewalld;
mod firewalls;
mod group_firewall;
mod guard;
mod links;
mod namespace;
mod netlink;
mod nft;
mod numbers;
mod rtnetlink;
mod rules;
mod team_isolation;
mod tunnel;
mod uplink;
mod watch;

use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::time::Duration;

use nix::errno::Errno;

pub(crate) use balancer::{BalancerSetMember, BalancerTableLayout, Changes, NftBalancerState};
pub use firewalls::firewall_advice;
pub(crate) use group_firewall::GroupFirewallTable;
pub(crate) use guard::ForwardingGuardChange;
pub(crate) use links::ContainerLink;
use netlink::{NetlinkRequest, NetlinkSocket};
pub(crate) use team_isolation::ClosedContainerTable;
use tokio::sync::oneshot;
pub(crate) use tunnel::{HostRoutes, Tunnel, route_vips};
pub(crate) use watch::NftablesWatch;

use crate::assignments::PublishedHostPort;
use crate::error::KernelNetworkError;
use crate::names::{AgentNetworkNames, LINK_PREFIX};
use crate::subnet::Subnet;

/// Creates a namespace with loopback and, optionally, a link to the host.
pub(crate) async fn isolate(link: Option<ContainerLink>) -> Result<OwnedFd, KernelNetworkError> {
    let result = on_dedicated_thread(move || namespace::enter(link.as_ref())).await;
    result.unwrap_or(Err(KernelNetworkError::Spawn))
}

/// Prepares the calling process's new network namespace for use by programs.
pub(crate) fn set_up_namespace() -> Result<(), Errno> {
    namespace::set_up_current()
}

/// Returns the namespace if no trace of its earlier use remains. The processes that used it must
/// not have been able to reconfigure it.
pub(crate) async fn if_reusable(namespace: OwnedFd) -> Option<OwnedFd> {
    let look = move || namespace::has_no_sockets(namespace.as_fd()).then_some(namespace);
    on_dedicated_thread(look).await.flatten()
}

/// Runs `work` on a thread that exits afterwards, because the thread may be left in another
/// namespace.
async fn on_dedicated_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (done, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("allot-network".to_owned());
    let started = thread.spawn(move || drop(done.send(work())));
    started.ok()?;
    result.await.ok()
}

/// Takes a /24 of `pool` that this host does not route yet, preferring the previous subnet if it is
/// still free.
pub(crate) fn take_subnet(
    names: &AgentNetworkNames,
    pool: Subnet,
    preferred: Option<Subnet>,
    start: u32,
) -> Result<Subnet, KernelNetworkError> {
    let _host_lock = lock_host();
    let route_error = |error: Errno| KernelNetworkError::Call {
        action: "read this machine's routes",
        error,
    };
    let mut socket = NetlinkSocket::route().map_err(route_error)?;
    let routed = links::routed(&mut socket).map_err(route_error)?;
    let preferred = preferred.filter(|preferred| preferred.is_free(pool, &routed));
    let subnet = preferred.or_else(|| pool.free_part(&routed, start));
    let subnet = subnet.ok_or(KernelNetworkError::NoFreeSubnet { pool })?;
    hold_subnet(names, subnet)?;
    Ok(subnet)
}

/// Assigns the subnet's gateway address to the host.
pub(crate) fn hold_subnet(
    names: &AgentNetworkNames,
    subnet: Subnet,
) -> Result<(), KernelNetworkError> {
    let held = NetlinkSocket::route()
        .and_then(|mut socket| links::hold(&mut socket, names.agent(), subnet));
    held.map_err(|error| KernelNetworkError::CreateInterface {
        name: names.agent().to_owned(),
        error,
    })
}

/// Takes a host-wide lock, waiting while another agent on this host chooses its range.
///
/// The lock is an abstract socket name. The kernel scopes these to a network namespace, and
/// releases them when their process exits.
pub(crate) fn lock_host() -> Option<UnixListener> {
    const WAIT: Duration = Duration::from_millis(2);
    const TRIES: u32 = 1000;
    let address = SocketAddr::from_abstract_name("allotment-network").ok()?;
    (0..TRIES).find_map(|_| {
        let lock = UnixListener::bind_addr(&address).ok();
        if lock.is_none() {
            std::thread::sleep(WAIT);
        }
        lock
    })
}

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

/// Whether the host forwards IPv4 packets.
pub(crate) fn is_forwarding() -> std::io::Result<bool> {
    Ok(std::fs::read_to_string(FORWARDING)?.trim() != "0")
}

pub(crate) fn set_forwarding(on: bool) -> std::io::Result<()> {
    std::fs::write(FORWARDING, if on { "1" } else { "0" })
}

/// Identifies this network namespace in this boot, which is how long its settings last.
pub(crate) fn instance() -> std::io::Result<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let namespace = std::fs::read_link("/proc/thread-self/ns/net")?;
    Ok(format!("{} {}", boot.trim(), namespace.display()))
}

/// Whether any agent of this host has a link.
pub(crate) fn has_agent_links() -> Result<bool, Errno> {
    let all = links::names(&mut NetlinkSocket::route()?)?;
    Ok(all.iter().any(|link| link.starts_with(LINK_PREFIX)))
}

pub(crate) fn has_link(name: &str) -> bool {
    nix::net::if_::if_nametoindex(name).is_ok()
}

/// The agent's links on this machine.
pub(crate) fn links(names: &AgentNetworkNames) -> Result<Vec<String>, KernelNetworkError> {
    let all = NetlinkSocket::route().and_then(|mut socket| links::names(&mut socket));
    let mut all = all.map_err(|error| KernelNetworkError::Call {
        action: "list this machine's network interfaces",
        error,
    })?;
    all.retain(|link| link == names.agent() || names.is_container(link));
    Ok(all)
}

pub(crate) fn remove_links(links: &[String]) -> Result<(), KernelNetworkError> {
    if links.is_empty() {
        return Ok(());
    }
    let removed = NetlinkSocket::route().and_then(|mut socket| links::remove(&mut socket, links));
    removed.map_err(|error| KernelNetworkError::RemoveInterfaces {
        names: links.to_vec(),
        error,
    })
}

/// A change of the agent's table.
#[derive(Debug)]
pub(crate) enum NftTableChange<'a> {
    /// Recreates the table.
    Recreate(Subnet, &'a [PublishedHostPort]),
    Publish(&'a [PublishedHostPort]),
    Withdraw(&'a [PublishedHostPort]),
    /// Removes it, and the tables of the cluster network.
    None,
    /// Removes only the load balancer's table.
    NoBalancer,
}

/// A netlink connection to the kernel's firewall.
///
/// It stays open, because closing it waits about 10 ms until no processor references removed rules.
#[derive(Debug, Default)]
pub(crate) struct Netfilter(Option<NetlinkSocket>);

impl Netfilter {
    /// Changes the agent's table in one transaction.
    ///
    /// # Errors
    /// `ENOENT` if the table or an entry to withdraw does not exist.
    pub(crate) fn change(
        &mut self,
        names: &AgentNetworkNames,
        rules: &NftTableChange<'_>,
    ) -> Result<(), Errno> {
        let messages: Vec<NetlinkRequest> = match rules {
            NftTableChange::Recreate(subnet, published) => {
                rules::ruleset(names, *subnet, published)
            }
            NftTableChange::Publish(published) => rules::publish(names, published),
            NftTableChange::Withdraw(published) => rules::withdraw(names, published),
            NftTableChange::None => rules::remove(&[
                names.agent().to_owned(),
                names.balancer(),
                names.closed(),
                names.group_firewall(),
            ]),
            NftTableChange::NoBalancer => rules::remove(&[names.balancer()]),
        };
        self.with_socket(|socket| socket.request(&messages))
    }

    pub(crate) fn has_agent_table(&mut self, names: &AgentNetworkNames) -> Result<bool, Errno> {
        self.has_table(rules::table_query(names))
    }

    /// Changes the table that limits forwarding, in one transaction.
    pub(crate) fn change_guard(&mut self, change: &ForwardingGuardChange<'_>) -> Result<(), Errno> {
        self.with_socket(|socket| socket.request(&guard::messages(change)))
    }

    pub(crate) fn has_guard(&mut self) -> Result<bool, Errno> {
        self.has_table(guard::table_query())
    }

    /// Changes the load balancer in one transaction, or replaces it if a `frame` is given.
    pub(crate) fn balance(
        &mut self,
        names: &AgentNetworkNames,
        balancer: &mut NftBalancerState,
        frame: Option<&BalancerTableLayout>,
        changes: Changes,
    ) -> Result<(), Errno> {
        self.commit(&match frame {
            Some(frame) => balancer.replace_table(names, frame, changes),
            None => balancer.change(names, changes),
        })
    }

    /// The virtual IPs that got a packet in the last seconds.
    pub(crate) fn used_vips(&mut self, names: &AgentNetworkNames) -> Result<Vec<Ipv4Addr>, Errno> {
        self.with_socket(|socket| nft::addresses_in(socket, &names.balancer(), balancer::USED))
    }

    pub(crate) fn has_balancer(&mut self, names: &AgentNetworkNames) -> Result<bool, Errno> {
        self.has_table(balancer::table_query(names))
    }

    /// Replaces the table of closed containers.
    pub(crate) fn close(
        &mut self,
        names: &AgentNetworkNames,
        closed: &ClosedContainerTable,
        members: impl Fn(&str) -> Vec<Ipv4Addr>,
    ) -> Result<(), Errno> {
        self.commit(&closed.replace_table(names, members))
    }

    /// Grants (`true`) or revokes containers' access to the closed containers of their team.
    pub(crate) fn admit(
        &mut self,
        names: &AgentNetworkNames,
        closed: &ClosedContainerTable,
        members: &[(&str, Ipv4Addr, bool)],
    ) -> Result<(), Errno> {
        self.commit(&closed.change(names, members))
    }

    pub(crate) fn has_closed(&mut self, names: &AgentNetworkNames) -> Result<bool, Errno> {
        self.has_table(team_isolation::table_query(names))
    }

    /// Replaces the table of task groups' firewalls.
    pub(crate) fn protect_groups(
        &mut self,
        names: &AgentNetworkNames,
        groups: &GroupFirewallTable,
    ) -> Result<(), Errno> {
        self.commit(&groups.replace_table(names))
    }

    pub(crate) fn has_group_firewall(&mut self, names: &AgentNetworkNames) -> Result<bool, Errno> {
        self.has_table(group_firewall::table_query(names))
    }

    /// Why containers cannot reach the host's DNS server, with the fix.
    pub(crate) fn closed_input(&mut self) -> Result<Option<String>, Errno> {
        self.with_socket(firewalls::closed_input)
    }

    fn commit(&mut self, transaction: &[NetlinkRequest]) -> Result<(), Errno> {
        if transaction.is_empty() {
            return Ok(());
        }
        self.with_socket(|socket| socket.request(transaction))
    }

    fn has_table(&mut self, question: NetlinkRequest) -> Result<bool, Errno> {
        match self.with_socket(|socket| socket.exchange(&[question])) {
            Ok(_) => Ok(true),
            Err(Errno::ENOENT) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Lets container traffic through the host's other firewalls, or returns advice on how to do
    /// so.
    pub(crate) fn open_other_firewalls(
        &mut self,
        names: &AgentNetworkNames,
    ) -> Result<Vec<String>, Errno> {
        self.with_socket(|socket| firewalls::open(socket, names))
    }

    pub(crate) fn restore_other_firewalls(
        &mut self,
        names: &AgentNetworkNames,
    ) -> Result<(), Errno> {
        self.with_socket(|socket| firewalls::close(socket, names))
    }

    /// Deletes the conntrack entries of a container's clients, so that their next packet starts a
    /// new flow.
    pub(crate) fn forget_answers(&mut self, address: Ipv4Addr) -> Result<(), Errno> {
        self.with_socket(|socket| connections::forget_answers(socket, address))
    }

    /// Deletes the conntrack entries of UDP flows to a host port.
    pub(crate) fn forget_datagrams(&mut self, port: u16) -> Result<(), Errno> {
        self.with_socket(|socket| connections::forget_datagrams(socket, port))
    }

    /// Deletes the conntrack entries of UDP flows that an address answers, from one port or from
    /// any.
    pub(crate) fn forget_flows(
        &mut self,
        address: Ipv4Addr,
        port: Option<u16>,
    ) -> Result<(), Errno> {
        self.with_socket(|socket| connections::forget_flows(socket, address, port))
    }

    fn with_socket<T>(
        &mut self,
        ask: impl FnOnce(&mut NetlinkSocket) -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        let mut socket = match self.0.take() {
            Some(socket) => socket,
            None => NetlinkSocket::netfilter()?,
        };
        // After an error the socket may hold unread responses, so it is not reused.
        let answer = ask(&mut socket)?;
        self.0 = Some(socket);
        Ok(answer)
    }
}
