//! The port at which a node's API server and scheduler call the framework. It leads to the leader's
//! `listener`, in this process or on another node, and TLS passes through unchanged.
//!
//! Connections are closed when the leader changes, because their clients would keep using them.

use std::net::SocketAddr;
use std::time::Duration;

use allotment_framework_sdk::proto::allot::Candidate;
use allotment_framework_sdk::runtime::host_and_port;
use allotment_framework_sdk::store::fence::LEADER;
use allotment_framework_sdk::{Store, StoreError, WatchEvent};
use anyhow::Context as _;
use prost::Message as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::forwarder::pipe;

/// How long a connection waits for a leader. Clients give up on a TLS handshake after this long.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(250);
/// Further connections wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 4096;

#[derive(Debug, Default)]
struct RelayTargets {
    /// This process's listener, while it leads.
    own: Option<SocketAddr>,
    /// The elected process's relay, if that is on another node.
    elected: Option<String>,
}

impl RelayTargets {
    /// A connection from another node is not passed on again, so there are no loops.
    fn for_peer(&self, peer: SocketAddr) -> Option<String> {
        let elected = self.elected.clone().filter(|_| peer.ip().is_loopback());
        self.own.map(|own| own.to_string()).or(elected)
    }
}

/// Relays until it is dropped.
pub(super) struct LeaderRelay {
    port: u16,
    targets: watch::Sender<RelayTargets>,
    tasks: JoinSet<()>,
}

/// Connections go to this process's listener until this is dropped.
pub(super) struct LocalRelayTarget(watch::Sender<RelayTargets>, SocketAddr);

impl Drop for LocalRelayTarget {
    fn drop(&mut self) {
        let is_this = |own: &mut SocketAddr| *own == self.1;
        self.0
            .send_if_modified(|it| it.own.take_if(is_this).is_some());
    }
}

impl LeaderRelay {
    pub(super) async fn bind(address: SocketAddr) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(address).await.with_context(|| {
            format!("cannot listen on {address}; free the port, or pass another --port to `allot kubernetes add`")
        })?;
        let (targets, receiver) = watch::channel(RelayTargets::default());
        let mut tasks = JoinSet::new();
        tasks.spawn(accept(listener, receiver));
        Ok(Self {
            port: address.port(),
            targets,
            tasks,
        })
    }

    /// Follows the election in `store`, in which this process advertises `own_host`.
    pub(super) fn follow(&mut self, store: Store, own_host: String) {
        let (targets, port) = (self.targets.clone(), self.port);
        self.tasks.spawn(async move {
            let on_elected = |host: Option<String>| {
                let other = host.filter(|host| *host != own_host);
                let address = other.map(|host| format!("{host}:{port}"));
                targets.send_modify(|it| it.elected = address);
            };
            loop {
                if let Err(error) = watch_election(&store, &on_elected).await {
                    tracing::debug!(%error, "cannot follow the election");
                }
                sleep(RETRY).await;
            }
        });
    }

    pub(super) fn lead(&self, listener: SocketAddr) -> LocalRelayTarget {
        self.targets.send_modify(|it| it.own = Some(listener));
        LocalRelayTarget(self.targets.clone(), listener)
    }
}

/// Reports the elected process's host after each write of the election's key.
async fn watch_election(
    store: &Store,
    on_elected: &(dyn Fn(Option<String>) + Sync),
) -> Result<(), StoreError> {
    let mut events = store.watch(LEADER).await?;
    loop {
        match events.next().await? {
            WatchEvent::Put(entry) if entry.key == LEADER => {
                let url = Candidate::decode(entry.value).unwrap_or_default().url;
                let address = host_and_port(&url).rsplit_once(':');
                on_elected(address.map(|(host, _)| host.to_owned()));
            }
            WatchEvent::Deleted { key, .. } if key == LEADER => on_elected(None),
            _ => {}
        }
    }
}

async fn accept(mut listener: TcpListener, targets: watch::Receiver<RelayTargets>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            (client, peer) = axum::serve::Listener::accept(&mut listener), if connections.len() < CONNECTIONS_MAX => {
                connections.spawn(relay(client, peer, targets.clone()));
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn relay(client: TcpStream, peer: SocketAddr, mut targets: watch::Receiver<RelayTargets>) {
    let connect = async {
        loop {
            let target = targets.borrow().for_peer(peer);
            let attempt = async {
                if let Some(address) = target.as_deref()
                    && let Ok(server) = TcpStream::connect(address).await
                {
                    return Some(server);
                }
                sleep(RETRY).await;
                None
            };
            let server = tokio::select! {
                server = attempt => server,
                () = await_change(&mut targets, peer, target.as_deref()) => None,
            };
            if let Some(server) = server {
                return (server, target);
            }
        }
    };
    if let Ok((server, target)) = timeout(CONNECT_TIMEOUT, connect).await {
        tokio::select! {
            () = pipe(client, server) => {}
            () = await_change(&mut targets, peer, target.as_deref()) => {}
        }
    }
}

async fn await_change(
    targets: &mut watch::Receiver<RelayTargets>,
    peer: SocketAddr,
    target: Option<&str>,
) {
    let has_changed = |it: &RelayTargets| it.for_peer(peer).as_deref() != target;
    let _stopped = targets.wait_for(has_changed).await.is_err();
}
