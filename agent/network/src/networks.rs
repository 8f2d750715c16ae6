//! The networks of one agent, and what all that happens to them shares.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allotment_proto::allot::{NetworkReport, NetworkUpdate};
use futures_util::future::BoxFuture;
use tokio::sync::{Notify, OnceCell, watch};
use tracing::info;

use crate::books::Books;
use crate::cluster::Cluster;
use crate::cni;
use crate::error::ContainerNetworkError;
use crate::kernel::{self, Netfilter};
use crate::names::Names;
use crate::ports::Served;
use crate::request::{Attached, Dns, Network, Request, Scope, Settings};
use crate::spares::Spares;
use crate::store::{Store, is_id};
use crate::subnet::Subnet;
use crate::table::{Change, Firewall};

/// The networks of one agent. Dropping it ends what the agent itself passes on; links and rules
/// stay, for the containers and for the next agent.
#[derive(Debug)]
pub struct Networks {
    agent: Arc<Agent>,
}

/// Shared with tasks and threads. See also `attach`, `detach`, `resume` and `table`.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) settings: Settings,
    pub(crate) names: Names,
    pub(crate) store: Store,
    pub(crate) books: Mutex<Books>,
    /// Wakes those who wait for a port or an address.
    pub(crate) given_back: Notify,
    /// The range of addresses, with everything around it that containers need. Made for the first
    /// one that asks.
    pub(crate) range: OnceCell<Subnet>,
    /// Held while the table changes, so that one made anew has what the books have. Whoever needs
    /// both takes this before the books.
    pub(crate) firewall: Mutex<Firewall>,
    /// Apart from the firewall, since looking through many connections takes a while.
    pub(crate) connections: Mutex<Netfilter>,
    pub(crate) served: Mutex<BTreeMap<String, Vec<Served>>>,
    /// Of containers; plugins want to see theirs once more, others may serve again.
    pub(crate) namespaces: Mutex<BTreeMap<String, OwnedFd>>,
    pub(crate) spares: Mutex<Spares>,
    /// Passes questions for names on to a server that containers do not reach.
    pub(crate) resolver: OnceCell<Vec<Served>>,
    pub(crate) cluster: Option<Cluster>,
}

impl Networks {
    /// `live` are the containers that still run: what belongs to them goes on working, everything
    /// else that an earlier agent left is removed.
    ///
    /// # Errors
    /// A sentence, when the folder or the range of addresses cannot be used.
    pub fn open(
        settings: Settings,
        live: &BTreeSet<String>,
    ) -> BoxFuture<'_, Result<Self, ContainerNetworkError>> {
        Box::pin(async move {
            if settings.pool.length() > 24 {
                return Err(ContainerNetworkError::PoolTooSmall {
                    pool: settings.pool,
                });
            }
            let store = Store::open(&settings.folder)?;
            let records = store.records()?;
            let has_tasks = !live.is_empty();
            let cluster = settings.cluster.clone();
            let cluster = cluster.map(|cluster| Cluster::open(cluster, &store, settings.pool));
            let (live, dead) = records
                .into_iter()
                .partition(|(name, _)| live.contains(name));
            let agent = Arc::new(Agent {
                names: Names::of(store.folder()),
                books: Mutex::new(Books::new(live, store.next())),
                given_back: Notify::new(),
                store,
                settings,
                range: OnceCell::new(),
                firewall: Mutex::default(),
                connections: Mutex::default(),
                served: Mutex::default(),
                namespaces: Mutex::default(),
                spares: Mutex::default(),
                resolver: OnceCell::new(),
                cluster,
            });
            agent.resume(dead, has_tasks).await;
            if agent.cluster.is_some() {
                tokio::spawn(Agent::upkeep(Arc::downgrade(&agent)));
            }
            Ok(Self { agent })
        })
    }

    /// Makes the network namespace that `request` asks for.
    ///
    /// A call that is given up midway is undone by [`Networks::detach`].
    ///
    /// # Errors
    /// A sentence that names what is in the way; nothing is left behind then.
    pub fn attach(
        &self,
        request: Request,
    ) -> BoxFuture<'_, Result<Attached, ContainerNetworkError>> {
        Box::pin(async move {
            if !is_id(&request.container) {
                return Err(ContainerNetworkError::InvalidContainerName {
                    container: request.container,
                });
            }
            if request.scope.closed_for.is_some() {
                if self.agent.cluster.is_none() {
                    return Err(ContainerNetworkError::ClosedWithoutCluster);
                }
                if let Network::Named(name) = &request.network {
                    return Err(ContainerNetworkError::ClosedOnCniNetwork {
                        network: name.clone(),
                    });
                }
            }
            match &request.network {
                Network::None if !request.ports.is_empty() => {
                    Err(ContainerNetworkError::PortsWithoutNetwork)
                }
                Network::None => Ok(Attached {
                    namespace: kernel::isolate(None).await?,
                    addresses: Vec::new(),
                    gateway: None,
                    dns: Dns::default(),
                }),
                Network::Bridge => self.agent.bridge(&request).await,
                Network::Named(name) => self.agent.plug(&request, name).await,
            }
        })
    }

    /// The network that an earlier agent attached for `request`; `None` if it must be attached anew.
    ///
    /// `namespace` is that of a process that is still in it. Without one, the namespace has ended,
    /// and the built-in bridge creates another with the same address.
    ///
    /// # Errors
    /// As [`Networks::attach`].
    pub fn reattach<'a>(
        &'a self,
        request: &'a Request,
        namespace: Option<OwnedFd>,
    ) -> BoxFuture<'a, Result<Option<Attached>, ContainerNetworkError>> {
        Box::pin(async move { self.agent.reattach(request, namespace).await })
    }

    /// Takes everything back that [`Networks::attach`] gave, after the container's end.
    pub async fn detach(&self, container: &str) {
        self.agent.detach(container).await;
    }

    /// As [`Networks::detach`], and the next container may have the same network, which spares the
    /// kernel most of the work.
    ///
    /// Only for a container whose processes are all gone, and were never able to change their
    /// network: without CAP_NET_ADMIN, and with `/proc/sys` read-only.
    pub async fn detach_unchanged(&self, container: &str) {
        self.agent.recycle(container).await;
    }

    /// Leaves nothing of this agent on the machine, when it goes for good; no container can be
    /// connected afterwards.
    pub async fn leave(&self) {
        self.agent.leave().await;
    }

    /// Where a container can be reached.
    pub fn address(&self, container: &str) -> Option<IpAddr> {
        lock(&self.agent.books).get(container)?.address()
    }

    /// What the master must know, now and after each change; `None` outside the cluster network.
    pub fn reports(&self) -> Option<watch::Receiver<NetworkReport>> {
        Some(self.agent.cluster.as_ref()?.report.subscribe())
    }

    /// Applies whole updates of the endpoint table, and returns when they are in effect.
    pub async fn follow(&self, updates: Vec<NetworkUpdate>) {
        self.agent.follow(updates).await;
    }

    /// The `resolv.conf` with which a task resolves the cluster's names, if this host serves them.
    pub async fn cluster_dns(&self, scope: &Scope) -> Option<Dns> {
        if let Some(cluster) = &self.agent.cluster {
            cluster.await_assignment().await;
            self.agent.join().await;
        }
        self.agent.cluster_dns(scope)
    }

    /// Whether [`Networks::cluster_dns`] is worth asking.
    pub fn may_serve_names(&self) -> bool {
        let serves = |own: &Cluster| own.is_eager() || own.offer().resolver.is_some();
        self.agent.cluster.as_ref().is_some_and(serves)
    }

    /// What can be asked for here: the built-in networks, and the operator's.
    pub fn names(&self) -> Vec<String> {
        self.agent.brought().names()
    }
}

impl Agent {
    /// The operator's networks.
    pub(crate) fn brought(&self) -> cni::Folder {
        let folder = self.settings.cni_config_dir.as_deref();
        folder.map(cni::Folder::read).unwrap_or_default()
    }

    pub(crate) async fn range(self: &Arc<Self>) -> Result<Subnet, ContainerNetworkError> {
        if let Some(subnet) = self.range.get() {
            return Ok(*subnet);
        }
        // On a task of its own: whoever asked first may give up, but half a range helps nobody.
        let agent = self.clone();
        let make = tokio::spawn(async move {
            let make = || async {
                if let Some(cluster) = &agent.cluster {
                    cluster.await_assignment().await;
                }
                let maker = agent.clone();
                let subnet = blocking(move || maker.make_range()).await?;
                agent.keep_table(subnet).await;
                Ok(subnet)
            };
            agent.range.get_or_try_init(make).await.copied()
        });
        make.await
            .unwrap_or_else(|error| Err(ContainerNetworkError::Aborted(error)))
    }

    fn make_range(self: &Arc<Self>) -> Result<Subnet, ContainerNetworkError> {
        let assigned = self.cluster.as_ref().and_then(Cluster::assigned);
        let kept = assigned.or_else(|| self.store.subnet());
        let start = start_of_search(self.store.folder());
        let subnet = kernel::take_subnet(&self.names, self.settings.pool, kept, start)?;
        self.store.write_subnet(subnet)?;
        self.forward();
        self.change_table(subnet, |_| Change::Whole);
        if let Some(cluster) = &self.cluster {
            cluster.activate(self, Some(subnet));
        }
        info!(%subnet, link = self.names.agent(), "container subnet configured");
        Ok(subnet)
    }
}

/// Machines should differ, so that a site may route to all of them one day.
fn start_of_search(folder: &std::path::Path) -> u32 {
    let machine = nix::unistd::gethostname().unwrap_or_default();
    let both = [
        machine.as_encoded_bytes(),
        folder.as_os_str().as_encoded_bytes(),
    ];
    crc32fast::hash(&both.concat())
}

/// Runs what waits for the kernel where it holds nobody up.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ContainerNetworkError> + Send + 'static,
) -> Result<T, ContainerNetworkError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(ContainerNetworkError::Aborted(error)))
}

/// What is guarded is whole between any two statements, so a panic elsewhere does not spoil it.
pub(crate) fn lock<T>(guarded: &Mutex<T>) -> MutexGuard<'_, T> {
    guarded.lock().unwrap_or_else(PoisonError::into_inner)
}
