//! The UDP proxy.

use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nix::errno::Errno;
use nix::libc::{in6_addr, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
    sockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use super::{ProxyTraffic, Targets};

/// The maximum number of concurrent clients for one port. Datagrams of further clients are dropped.
const CLIENTS_MAX: usize = 1024;

/// How long a client's flow is kept after the last response.
fn idle_timeout(purpose: ProxyTraffic) -> Duration {
    Duration::from_secs(match purpose {
        ProxyTraffic::Any => 60,
        ProxyTraffic::Dns => 5,
    })
}

const DATAGRAM_MAX: usize = 64 << 10;

/// A client, and the host address that it sends to. Responses must come from that address, or the
/// client ignores them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct UdpProxyClient {
    address: SocketAddr,
    reached: Option<Ipv6Addr>,
}

/// Makes the kernel report each datagram's destination address.
pub(super) fn enable_packet_info(socket: &impl AsFd) -> Result<(), Errno> {
    match setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true) {
        // An IPv4-only socket. Responses use the route's source address.
        Err(Errno::ENOPROTOOPT | Errno::EOPNOTSUPP) => Ok(()),
        set => set,
    }
}

/// Forwards datagrams to `to` and responses back, until this future is dropped.
pub(super) async fn proxy(socket: UdpSocket, to: Targets, purpose: ProxyTraffic) {
    let mut servers: BTreeMap<UdpProxyClient, Arc<UdpSocket>> = BTreeMap::new();
    let mut answers = FuturesUnordered::new();
    loop {
        tokio::select! {
            received = receive(&socket) => {
                // An error here concerns a datagram that was sent earlier.
                let Ok((datagram, client)) = received else { continue };
                let known = servers.get(&client).and_then(|server| server.peer_addr().ok());
                if !known.is_some_and(|target| to.contains(target)) {
                    if answers.len() >= CLIENTS_MAX {
                        continue;
                    }
                    let Some(target) = to.next().first().copied() else { continue };
                    let Ok(server) = connect(target).await else { continue };
                    answers.push(forward_responses(&socket, server.clone(), client, idle_timeout(purpose)));
                    servers.insert(client, server);
                }
                if let Some(server) = servers.get(&client) {
                    // A full buffer drops the datagram, as any other hop may.
                    let _ = server.try_send(&datagram);
                }
            }
            Some((client, server)) = answers.next() => {
                // The client may have moved to another target.
                if servers.get(&client).is_some_and(|current| Arc::ptr_eq(current, &server)) {
                    servers.remove(&client);
                }
            }
        }
    }
}

async fn connect(to: SocketAddr) -> io::Result<Arc<UdpSocket>> {
    let any = match to {
        SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(to).await?;
    socket.writable().await?;
    Ok(Arc::new(socket))
}

/// Forwards responses to a client, and returns the client once they stop.
async fn forward_responses(
    socket: &UdpSocket,
    server: Arc<UdpSocket>,
    client: UdpProxyClient,
    timeout: Duration,
) -> (UdpProxyClient, Arc<UdpSocket>) {
    while let Ok(Ok(())) = tokio::time::timeout(timeout, server.readable()).await {
        // Allocated per response, so that a thousand idle clients need no buffers.
        let mut datagram = vec![0; DATAGRAM_MAX];
        // An error means that the target is not listening yet.
        if let Ok(length) = server.try_recv(&mut datagram) {
            let _ = send(socket, &datagram[..length], &client).await;
        }
    }
    (client, server)
}

/// The next datagram and its sender.
async fn receive(socket: &UdpSocket) -> io::Result<(Vec<u8>, UdpProxyClient)> {
    socket.readable().await?;
    let mut datagram = vec![0; DATAGRAM_MAX];
    let receive = || {
        let mut parts = [IoSliceMut::new(&mut datagram)];
        let mut control = nix::cmsg_space!(in6_pktinfo);
        let flags = MsgFlags::empty();
        let fd = socket.as_raw_fd();
        let received = recvmsg::<SockaddrStorage>(fd, &mut parts, Some(&mut control), flags)?;
        let reached = received.cmsgs()?.find_map(|control| match control {
            ControlMessageOwned::Ipv6PacketInfo(to) => Some(Ipv6Addr::from(to.ipi6_addr.s6_addr)),
            _ => None,
        });
        let address = received
            .address
            .as_ref()
            .and_then(address)
            .ok_or(Errno::EINVAL)?;
        Ok((received.bytes, UdpProxyClient { address, reached }))
    };
    let (length, client) = socket.async_io(Interest::READABLE, receive).await?;
    datagram.truncate(length);
    Ok((datagram, client))
}

fn address(address: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = || Some(SocketAddr::V4((*address.as_sockaddr_in()?).into()));
    let v6 = || Some(SocketAddr::V6((*address.as_sockaddr_in6()?).into()));
    v4().or_else(v6)
}

async fn send(socket: &UdpSocket, datagram: &[u8], client: &UdpProxyClient) -> io::Result<usize> {
    let from = client.reached.map(|from| in6_pktinfo {
        ipi6_addr: in6_addr {
            s6_addr: from.octets(),
        },
        // The route back chooses the link.
        ipi6_ifindex: 0,
    });
    let to = SockaddrStorage::from(client.address);
    let send = || {
        let from = from.as_ref().map(ControlMessage::Ipv6PacketInfo);
        let parts = [IoSlice::new(datagram)];
        let flags = MsgFlags::empty();
        Ok(sendmsg(
            socket.as_raw_fd(),
            &parts,
            from.as_slice(),
            flags,
            Some(&to),
        )?)
    };
    socket.async_io(Interest::WRITABLE, send).await
}
