//! Kernel configuration: namespaces, links, routes and rules.
//!
//! Most functions block. The agent's own links and rules are named by [`Names`]. Only two other
//! things are changed: the host's IP forwarding setting with its [`Guard`], and the chains of
//! `iptables` and firewalld if they drop forwarded packets.

mod attributes;
mod balancer;
mod closed;
mod connections;
mod expression;
mod firewalld;
mod firewalls;
mod guard;
mod links;
mod namespace;
mod netlink;
mod nft;
mod numbers;
mod rtnetlink;
mod rules;
mod tunnel;
mod uplink;
mod watch;

use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::time::Duration;

use nix::errno::Errno;

pub(crate) use balancer::{Balancer, Changes, Frame, Member};
pub(crate) use closed::Closed;
pub use firewalls::firewall_advice;
pub(crate) use guard::Guard;
pub(crate) use links::Link;
use netlink::{Message, Socket};
use tokio::sync::oneshot;
pub(crate) use tunnel::{Routes, Tunnel, route_vips};
pub(crate) use watch::Watch;

use crate::books::Published;
use crate::error::KernelNetworkError;
use crate::names::{EVERY, Names};
use crate::subnet::Subnet;

/// Creates a namespace with loopback and, optionally, a link to the host.
pub(crate) async fn isolate(link: Option<Link>) -> Result<OwnedFd, KernelNetworkError> {
    let made = on_a_thread(move || namespace::enter(link.as_ref())).await;
    made.unwrap_or(Err(KernelNetworkError::Spawn))
}

/// Prepares the calling process's new network namespace for use by programs.
pub(crate) fn furnish() -> Result<(), Errno> {
    namespace::furnish()
}

/// Returns the namespace if no trace of its earlier use remains. The processes that used it must
/// not have been able to reconfigure it.
pub(crate) async fn if_quiet(namespace: OwnedFd) -> Option<OwnedFd> {
    let look = move || namespace::is_quiet(namespace.as_fd()).then_some(namespace);
    on_a_thread(look).await.flatten()
}

/// Runs `work` on a thread that exits afterwards, because the thread may be left in another
/// namespace.
async fn on_a_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (done, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("allot-network".to_owned());
    let started = thread.spawn(move || drop(done.send(work())));
    started.ok()?;
    result.await.ok()
}

/// Takes a /24 of `pool` that this host does not route yet, preferring the previous subnet if it is
/// still free.
pub(crate) fn take_subnet(
    names: &Names,
    pool: Subnet,
    kept: Option<Subnet>,
    start: u32,
) -> Result<Subnet, KernelNetworkError> {
    let _alone = take_turns();
    let said = |error: Errno| KernelNetworkError::Call {
        action: "read this machine's routes",
        error,
    };
    let mut socket = Socket::route().map_err(said)?;
    let routed = links::routed(&mut socket).map_err(said)?;
    let kept = kept.filter(|kept| kept.is_free(pool, &routed));
    let subnet = kept.or_else(|| pool.free_part(&routed, start));
    let subnet = subnet.ok_or(KernelNetworkError::NoFreeSubnet { pool })?;
    hold_subnet(names, subnet)?;
    Ok(subnet)
}

/// Assigns the subnet's gateway address to the host.
pub(crate) fn hold_subnet(names: &Names, subnet: Subnet) -> Result<(), KernelNetworkError> {
    let held =
        Socket::route().and_then(|mut socket| links::hold(&mut socket, names.agent(), subnet));
    held.map_err(|error| KernelNetworkError::CreateInterface {
        name: names.agent().to_owned(),
        error,
    })
}

/// Takes a host-wide lock, waiting while another agent on this host chooses its range.
///
/// The lock is an abstract socket name. The kernel scopes these to a network namespace, and
/// releases them when their process exits.
pub(crate) fn take_turns() -> Option<UnixListener> {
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
    let all = links::names(&mut Socket::route()?)?;
    Ok(all.iter().any(|link| link.starts_with(EVERY)))
}

pub(crate) fn has_link(name: &str) -> bool {
    nix::net::if_::if_nametoindex(name).is_ok()
}

/// The agent's links on this machine.
pub(crate) fn links(names: &Names) -> Result<Vec<String>, KernelNetworkError> {
    let all = Socket::route().and_then(|mut socket| links::names(&mut socket));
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
    let removed = Socket::route().and_then(|mut socket| links::remove(&mut socket, links));
    removed.map_err(|error| KernelNetworkError::RemoveInterfaces {
        names: links.to_vec(),
        error,
    })
}

/// A change of the agent's table.
#[derive(Debug)]
pub(crate) enum Rules<'a> {
    /// Recreates the table.
    Whole(Subnet, &'a [Published]),
    Publish(&'a [Published]),
    Withdraw(&'a [Published]),
    /// Removes it, and the tables of the cluster network.
    None,
    /// Removes only the load balancer's table.
    NoBalancer,
}

/// A netlink connection to the kernel's firewall.
///
/// It stays open, because closing it waits about 10 ms until no processor references removed rules.
#[derive(Debug, Default)]
pub(crate) struct Netfilter(Option<Socket>);

impl Netfilter {
    /// Changes the agent's table in one transaction.
    ///
    /// # Errors
    /// `ENOENT` if the table or an entry to withdraw does not exist.
    pub(crate) fn change(&mut self, names: &Names, rules: &Rules<'_>) -> Result<(), Errno> {
        let messages: Vec<Message> = match rules {
            Rules::Whole(subnet, published) => rules::whole(names, *subnet, published),
            Rules::Publish(published) => rules::publish(names, published),
            Rules::Withdraw(published) => rules::withdraw(names, published),
            Rules::None => {
                rules::remove(&[names.agent().to_owned(), names.balancer(), names.closed()])
            }
            Rules::NoBalancer => rules::remove(&[names.balancer()]),
        };
        self.ask(|socket| socket.request(&messages))
    }

    pub(crate) fn is_there(&mut self, names: &Names) -> Result<bool, Errno> {
        self.has_table(rules::question(names))
    }

    /// Changes the table that limits forwarding, in one transaction.
    pub(crate) fn change_guard(&mut self, change: &Guard<'_>) -> Result<(), Errno> {
        self.ask(|socket| socket.request(&guard::messages(change)))
    }

    pub(crate) fn has_guard(&mut self) -> Result<bool, Errno> {
        self.has_table(guard::question())
    }

    /// Changes the load balancer in one transaction, or replaces it if a `frame` is given.
    pub(crate) fn balance(
        &mut self,
        names: &Names,
        balancer: &mut Balancer,
        frame: Option<&Frame>,
        changes: Changes,
    ) -> Result<(), Errno> {
        self.commit(&match frame {
            Some(frame) => balancer.whole(names, frame, changes),
            None => balancer.change(names, changes),
        })
    }

    pub(crate) fn has_balancer(&mut self, names: &Names) -> Result<bool, Errno> {
        self.has_table(balancer::question(names))
    }

    /// Replaces the table of closed containers.
    pub(crate) fn close(
        &mut self,
        names: &Names,
        closed: &Closed,
        members: impl Fn(&str) -> Vec<Ipv4Addr>,
    ) -> Result<(), Errno> {
        self.commit(&closed.whole(names, members))
    }

    /// Grants (`true`) or revokes containers' access to the closed containers of their team.
    pub(crate) fn admit(
        &mut self,
        names: &Names,
        closed: &Closed,
        members: &[(&str, Ipv4Addr, bool)],
    ) -> Result<(), Errno> {
        self.commit(&closed.change(names, members))
    }

    pub(crate) fn has_closed(&mut self, names: &Names) -> Result<bool, Errno> {
        self.has_table(closed::question(names))
    }

    /// Why containers cannot reach the host's DNS server, with the fix.
    pub(crate) fn closed_input(&mut self) -> Result<Option<String>, Errno> {
        self.ask(firewalls::closed_input)
    }

    fn commit(&mut self, transaction: &[Message]) -> Result<(), Errno> {
        if transaction.is_empty() {
            return Ok(());
        }
        self.ask(|socket| socket.request(transaction))
    }

    fn has_table(&mut self, question: Message) -> Result<bool, Errno> {
        match self.ask(|socket| socket.exchange(&[question])) {
            Ok(_) => Ok(true),
            Err(Errno::ENOENT) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Lets container traffic through the host's other firewalls, or returns advice on how to do
    /// so.
    pub(crate) fn pass_others(&mut self, names: &Names) -> Result<Vec<String>, Errno> {
        self.ask(|socket| firewalls::open(socket, names))
    }

    pub(crate) fn leave_others(&mut self, names: &Names) -> Result<(), Errno> {
        self.ask(|socket| firewalls::close(socket, names))
    }

    /// Deletes the conntrack entries of a container's clients, so that their next packet starts a
    /// new flow.
    pub(crate) fn forget_answers(&mut self, address: Ipv4Addr) -> Result<(), Errno> {
        self.ask(|socket| connections::forget_answers(socket, address))
    }

    /// Deletes the conntrack entries of UDP flows to a host port.
    pub(crate) fn forget_datagrams(&mut self, port: u16) -> Result<(), Errno> {
        self.ask(|socket| connections::forget_datagrams(socket, port))
    }

    /// Deletes the conntrack entries of UDP flows that an address answers, from one port or from
    /// any.
    pub(crate) fn forget_flows(
        &mut self,
        address: Ipv4Addr,
        port: Option<u16>,
    ) -> Result<(), Errno> {
        self.ask(|socket| connections::forget_flows(socket, address, port))
    }

    fn ask<T>(&mut self, ask: impl FnOnce(&mut Socket) -> Result<T, Errno>) -> Result<T, Errno> {
        let mut socket = match self.0.take() {
            Some(socket) => socket,
            None => Socket::netfilter()?,
        };
        // After an error the socket may hold unread responses, so it is not reused.
        let answer = ask(&mut socket)?;
        self.0 = Some(socket);
        Ok(answer)
    }
}
