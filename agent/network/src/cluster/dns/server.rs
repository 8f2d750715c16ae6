//! Serves DNS over UDP and TCP, and forwards what is not the cluster's to the host's name servers.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use allotment_proto::partial_table::Topic;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use hickory_proto::op::{Message, ResponseCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::answer::{self, DnsQueryClient, DnsQueryDecision};
use super::needs;
use super::standby::StandbyDnsProcess;
use crate::cluster::interest::is_tracked;
use crate::cluster::table::LocalEndpointTable;
use crate::ports::AbortOnDropTask;
use crate::request::Protocol;
use crate::resolver::Resolver;

/// The maximum number of queries waiting for a name server, and of TCP connections. Further queries
/// get SERVFAIL, so the cluster's own names are answered however slow that server is.
const WAITING_MAX: usize = 512;
/// How long a query waits for name servers, and a TCP connection for its next query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
/// After this long, the next name server is asked as well.
const HEAD_START: Duration = Duration::from_secs(1);
/// How long a query waits for the master to send endpoints. Most clients wait five seconds.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
const DATAGRAM_MAX: usize = 4096;

/// The data from which answers are built.
pub(in crate::cluster) trait DnsDataSource:
    Debug + Send + Sync + 'static
{
    fn with_table(&self, read: &mut dyn FnMut(&LocalEndpointTable));
    /// The search domains of the container with this address.
    fn search_of(&self, client: IpAddr) -> Vec<String>;
    /// Asks the master for endpoints. The future tells whether the host has got them.
    fn fetch(&self, _topics: Vec<Topic>) -> Option<BoxFuture<'static, bool>> {
        None
    }
}

/// The agent's DNS server. Its ports are arbitrary, and nftables redirects port 53 to them, because
/// another server may have port 53 on all addresses.
#[derive(Debug)]
pub(in crate::cluster) struct ClusterDnsServer {
    pub(in crate::cluster) ports: Vec<(Protocol, u16)>,
    pub(in crate::cluster) standby: StandbyDnsProcess,
    _task: AbortOnDropTask,
}

impl ClusterDnsServer {
    pub(in crate::cluster) fn start(
        gateway: Ipv4Addr,
        source: Arc<dyn DnsDataSource>,
        directory: &Path,
    ) -> io::Result<Self> {
        let udp = std::net::UdpSocket::bind((gateway, 0))?;
        let tcp = std::net::TcpListener::bind((gateway, 0))?;
        let ports = vec![
            (Protocol::Udp, udp.local_addr()?.port()),
            (Protocol::Tcp, tcp.local_addr()?.port()),
        ];
        let standby = StandbyDnsProcess::new(directory, udp.try_clone()?, tcp.try_clone()?);
        Ok(Self {
            ports,
            standby,
            _task: serve(udp, tcp, source)?,
        })
    }
}

/// Answers on both sockets until the result is dropped.
pub(super) fn serve(
    udp: std::net::UdpSocket,
    tcp: std::net::TcpListener,
    source: Arc<dyn DnsDataSource>,
) -> io::Result<AbortOnDropTask> {
    udp.set_nonblocking(true)?;
    tcp.set_nonblocking(true)?;
    let IpAddr::V4(gateway) = udp.local_addr()?.ip() else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let (udp, tcp) = (UdpSocket::from_std(udp)?, TcpListener::from_std(tcp)?);
    let responder = Arc::new(Responder {
        source,
        gateway,
        waiting: Semaphore::new(WAITING_MAX),
        fetching: Semaphore::new(WAITING_MAX),
    });
    Ok(AbortOnDropTask::new(tokio::spawn(async move {
        tokio::join!(responder.serve_udp(&udp), responder.serve_tcp(&tcp));
    })))
}

#[derive(Debug)]
struct Responder {
    source: Arc<dyn DnsDataSource>,
    gateway: Ipv4Addr,
    waiting: Semaphore,
    fetching: Semaphore,
}

impl Responder {
    async fn serve_udp(&self, socket: &UdpSocket) {
        let mut buffer = vec![0; DATAGRAM_MAX];
        let mut responses = FuturesUnordered::new();
        loop {
            tokio::select! {
                // Responses first, so that only those that wait for a name server pile up.
                biased;
                Some(()) = responses.next() => {}
                received = socket.recv_from(&mut buffer) => {
                    // An error here concerns a datagram that was sent earlier.
                    let Ok((length, client)) = received else { continue };
                    let query = buffer[..length].to_vec();
                    responses.push(async move {
                        if let Some(bytes) = self.respond(&query, client, Protocol::Udp).await {
                            let _ = socket.try_send_to(&bytes, client);
                        }
                    });
                }
            }
        }
    }

    async fn serve_tcp(self: &Arc<Self>, listener: &TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < WAITING_MAX => match accepted {
                    Ok((stream, client)) => {
                        connections.spawn(self.clone().serve_connection(stream, client));
                    }
                    // The process has no descriptor left.
                    Err(_) => sleep(HEAD_START).await,
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }

    async fn serve_connection(
        self: Arc<Self>,
        mut stream: TcpStream,
        client: SocketAddr,
    ) -> Option<()> {
        loop {
            let query = timeout(QUERY_TIMEOUT, read(&mut stream)).await.ok()?.ok()?;
            let response = self.respond(&query, client, Protocol::Tcp).await?;
            timeout(QUERY_TIMEOUT, write(&mut stream, &response))
                .await
                .ok()?
                .ok()?;
        }
    }

    /// Waits for the endpoints that a query needs. Returns SERVFAIL if the answer would be wrong.
    async fn fetch_endpoints(&self, bytes: &[u8], search: &[String]) -> Option<Vec<u8>> {
        let mut found = None;
        self.source.with_table(&mut |table| {
            if is_tracked(table)
                && let Ok(query) = Message::from_vec(bytes)
                && let Some(needs) = needs::of_query(table, &query, search)
            {
                let has_all = needs.topics.iter().all(|it| table.has_topic(*it));
                found = Some((query, needs.topics, needs.decide_answer && !has_all));
            }
        });
        let (query, topics, must_fetch) = found?;
        let is_fetched = match (self.source.fetch(topics), self.fetching.try_acquire()) {
            (Some(fetched), Ok(_permit)) => timeout(FETCH_TIMEOUT, fetched).await == Ok(true),
            _ => false,
        };
        (must_fetch && !is_fetched).then(|| answer::failure(&query))
    }

    async fn respond(&self, bytes: &[u8], from: SocketAddr, protocol: Protocol) -> Option<Vec<u8>> {
        let client = DnsQueryClient {
            protocol,
            search: &self.source.search_of(from.ip()),
            gateway: self.gateway,
        };
        if let Some(failure) = self.fetch_endpoints(bytes, client.search).await {
            return Some(failure);
        }
        let mut decision = DnsQueryDecision::Ignore;
        self.source
            .with_table(&mut |table| decision = answer::decide(table, bytes, &client));
        let (query, lookup) = match decision {
            DnsQueryDecision::Ignore => return None,
            DnsQueryDecision::Respond(response) => return Some(response),
            DnsQueryDecision::Resolve(query, lookup) => (query, Some(lookup)),
            DnsQueryDecision::Forward(query) => (query, None),
        };
        let ask = async {
            let _permit = self.waiting.try_acquire().ok()?;
            match lookup {
                Some(lookup) => Some(answer::with_addresses(
                    &query,
                    (&lookup, resolve(&lookup.hosts).await),
                    &client,
                )),
                None => {
                    let servers = Resolver::servers_of_this_machine().into_iter();
                    forward(
                        servers.map(|server| SocketAddr::new(server, 53)),
                        bytes,
                        protocol,
                    )
                    .await
                }
            }
        };
        let response = timeout(QUERY_TIMEOUT, ask).await.ok().flatten();
        Some(response.unwrap_or_else(|| answer::failure(&query)))
    }
}

async fn resolve(hosts: &[String]) -> BTreeSet<Ipv4Addr> {
    let mut addresses = BTreeSet::new();
    for host in hosts {
        let found = tokio::net::lookup_host((host.as_str(), 0)).await;
        for socket in found.into_iter().flatten() {
            if let IpAddr::V4(address) = socket.ip() {
                addresses.insert(address);
            }
        }
    }
    addresses
}

/// The first answer of one of the servers. If they all fail or refuse, the last of those responses.
async fn forward(
    mut servers: impl Iterator<Item = SocketAddr>,
    query: &[u8],
    protocol: Protocol,
) -> Option<Vec<u8>> {
    let mut pending_queries = FuturesUnordered::new();
    let mut refusal = None;
    loop {
        pending_queries.extend(servers.next().map(|server| ask(server, query, protocol)));
        match timeout(HEAD_START, pending_queries.next()).await {
            Ok(None) => return refusal,
            Ok(Some(Ok(response))) if is_refusal(&response) => refusal = Some(response),
            Ok(Some(Ok(response))) => return Some(response),
            Ok(Some(Err(_))) | Err(_) => {}
        }
    }
}

/// Whether the response has a code after which glibc asks its next server.
fn is_refusal(response: &[u8]) -> bool {
    let code = response
        .get(3)
        .map(|flags| ResponseCode::from_low(flags & 0x0f));
    matches!(
        code,
        None | Some(ResponseCode::ServFail | ResponseCode::NotImp | ResponseCode::Refused)
    )
}

async fn ask(server: SocketAddr, query: &[u8], protocol: Protocol) -> io::Result<Vec<u8>> {
    if protocol == Protocol::Tcp {
        let mut stream = TcpStream::connect(server).await?;
        write(&mut stream, query).await?;
        return read(&mut stream).await;
    }
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut response = Vec::with_capacity(DATAGRAM_MAX);
    socket.recv_buf(&mut response).await?;
    Ok(response)
}

async fn read(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes(), message].concat())
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A name server that answers one query with this code.
    async fn server(code: ResponseCode) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut header = [0; 12];
            let (_, client) = socket.recv_from(&mut header).await.unwrap();
            header[3] = code.low();
            socket.send_to(&header, client).await.unwrap();
        });
        address
    }

    #[tokio::test]
    async fn the_next_server_is_asked_after_a_refusal_but_not_after_an_answer() {
        use ResponseCode::{NXDomain, NoError, Refused, ServFail};
        for (codes, expected) in [
            (vec![ServFail, Refused, NoError], NoError),
            (vec![NXDomain, NoError], NXDomain),
            (vec![ServFail, Refused], Refused),
        ] {
            let servers = futures_util::future::join_all(codes.into_iter().map(server)).await;
            let response = forward(servers.into_iter(), &[0; 12], Protocol::Udp).await;
            assert_eq!(response.unwrap()[3], expected.low());
        }
    }
}
