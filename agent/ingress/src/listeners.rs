//! The proxy's ports, and the worker threads that serve their connections.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicUsize};
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

use crate::backend::{STREAM_KEEPALIVE, keepalive};
use crate::connection::{self, ClientConnection};
use crate::headers::ClientOrigin;
use crate::routing::SharedState;

/// Further clients wait in the kernel's backlog. Each connection also needs a file for its backend.
const CONNECTIONS_MAX: usize = 50_000;
const BACKLOG: i32 = 65_535;
/// A client that neither reads nor acknowledges for this long loses its connection.
const STALL_MAX: Duration = Duration::from_secs(120);
/// The pause after `accept` fails, for example because too many files are open.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// What a port serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortUse {
    Http,
    Https,
    OneRoute,
}

/// Hands connections to the workers.
struct Dispatcher {
    shared: Arc<SharedState>,
    tls: TlsAcceptor,
    /// Each thread ends when its sender is dropped.
    workers: Vec<(Handle, oneshot::Sender<()>)>,
    next_worker: AtomicUsize,
    permits: Arc<Semaphore>,
}

pub(crate) struct Listeners {
    dispatcher: Arc<Dispatcher>,
    n_permits: usize,
    open: BTreeMap<u16, (PortUse, Option<IpAddr>, JoinHandle<()>)>,
    /// The ports that could not be opened, with the cause and the fix.
    pub(crate) failed: BTreeMap<u16, String>,
}

impl std::fmt::Debug for Listeners {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.open.keys()).finish()
    }
}

impl Listeners {
    /// Starts the workers. Each has a runtime of its own, so that a request, its client's connection
    /// and its backend's connection share one thread.
    pub(crate) fn start(
        shared: Arc<SharedState>,
        tls: TlsAcceptor,
        n_workers: usize,
    ) -> io::Result<Self> {
        let mut workers = Vec::new();
        for _ in 0..n_workers {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            let (stop, stopped) = oneshot::channel::<()>();
            workers.push((runtime.handle().clone(), stop));
            let thread = std::thread::Builder::new().name("ingress-worker".into());
            thread.spawn(move || runtime.block_on(stopped))?;
        }
        let (n_files, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
        let n_permits = CONNECTIONS_MAX.min(usize::try_from(n_files / 3).unwrap_or(usize::MAX));
        let dispatcher = Arc::new(Dispatcher {
            shared,
            tls,
            workers,
            next_worker: AtomicUsize::new(0),
            permits: Arc::new(Semaphore::new(n_permits)),
        });
        Ok(Self {
            dispatcher,
            n_permits,
            open: BTreeMap::new(),
            failed: BTreeMap::new(),
        })
    }

    pub(crate) fn n_connections(&self) -> usize {
        self.n_permits - self.dispatcher.permits.available_permits()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.dispatcher.permits.available_permits() == 0
    }

    pub(crate) fn ports(&self) -> Vec<u16> {
        self.open
            .keys()
            .chain(self.failed.keys())
            .copied()
            .collect()
    }

    /// Opens or closes a port. Its connections stay.
    pub(crate) async fn set(
        &mut self,
        port: u16,
        wanted: Option<PortUse>,
        address: Option<IpAddr>,
    ) {
        let current = self
            .open
            .get(&port)
            .map(|(usage, address, _)| (*usage, *address));
        self.failed.remove(&port);
        if current == wanted.map(|usage| (usage, address)) {
            return;
        }
        if let Some((.., accepting)) = self.open.remove(&port) {
            accepting.abort();
            let _closed = accepting.await;
        }
        let Some(usage) = wanted else { return };
        match listen(address, port) {
            Ok(listener) => {
                let accepting = Arc::clone(&self.dispatcher).accept(listener, port, usage);
                self.open
                    .insert(port, (usage, address, tokio::spawn(accepting)));
            }
            Err(error) => {
                let fix = match error.kind() {
                    io::ErrorKind::AddrInUse => {
                        "stop the program that has it, or choose another port"
                    }
                    io::ErrorKind::PermissionDenied => {
                        "run the agent as root, or choose a port from 1024"
                    }
                    _ => "check `allot ingress enable --ip`",
                };
                self.failed.insert(
                    port,
                    format!("cannot listen on port {port}: {error}; {fix}"),
                );
            }
        }
    }
}

impl Drop for Listeners {
    fn drop(&mut self) {
        self.open
            .values()
            .for_each(|(.., accepting)| accepting.abort());
    }
}

/// Without an address, it listens on IPv4, and on IPv6 where the host has it.
fn listen(address: Option<IpAddr>, port: u16) -> io::Result<TcpListener> {
    let open = |ip: IpAddr| {
        Socket::new(Domain::for_address((ip, 0).into()), Type::STREAM, None).map(|it| (it, ip))
    };
    let (socket, ip) = match address {
        Some(ip) => open(ip)?,
        None => {
            open(Ipv6Addr::UNSPECIFIED.into()).or_else(|_| open(Ipv4Addr::UNSPECIFIED.into()))?
        }
    };
    if ip.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    // Connections inherit these.
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&keepalive(STREAM_KEEPALIVE))?;
    socket.set_tcp_user_timeout(Some(STALL_MAX))?;
    socket.bind(&SocketAddr::new(ip, port).into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

impl Dispatcher {
    async fn accept(self: Arc<Self>, listener: TcpListener, port: u16, usage: PortUse) {
        loop {
            let accepted = listener.accept().await;
            let Ok((stream, peer)) = accepted.and_then(|(it, peer)| Ok((it.into_std()?, peer)))
            else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let Ok(permit) = Arc::clone(&self.permits).acquire_owned().await else {
                return;
            };
            let worker = self.next_worker.fetch_add(1, Relaxed) % self.workers.len();
            let client = ClientConnection {
                shared: Arc::clone(&self.shared),
                worker,
                origin: ClientOrigin::new(peer.ip(), usage == PortUse::Https, port),
                own_port: (usage == PortUse::OneRoute).then_some(port),
                n_started: AtomicU32::new(0),
                n_active: AtomicU32::new(0),
                _permit: permit,
            };
            let tls = (usage == PortUse::Https).then(|| self.tls.clone());
            self.workers[worker].0.spawn(async move {
                if let Ok(stream) = TcpStream::from_std(stream) {
                    connection::serve(stream, client, tls).await;
                }
            });
        }
    }
}
