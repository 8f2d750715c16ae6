//! The networks of one agent, and the state that all operations on them share.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allotment_proto::allot::{NetworkReport, NetworkUpdate};
use futures_util::future::BoxFuture;
use tokio::sync::{Notify, OnceCell, watch};
use tracing::info;

use crate::assignments::NetworkAssignments;
use crate::cluster::ClusterNetworkState;
use crate::cni;
use crate::error::ContainerNetworkError;
use crate::group_firewall::{InstalledFirewalls, RequestedFirewalls};
use crate::kernel::{self, Netfilter};
use crate::names::AgentNetworkNames;
use crate::ports::AbortOnDropTask;
use crate::request::{
    AgentNetworkSettings, AttachedNetwork, Dns, NetworkAttachRequest, NetworkScope,
    RequestedNetwork,
};
use crate::spares::SpareNamespaces;
use crate::store::{NetworkStateStore, is_id};
use crate::subnet::Subnet;
use crate::table::{Firewall, PortRulesChange};

/// The networks of one agent. Dropping it stops the agent's proxies. Links and rules remain for the
/// containers and for the next agent.
#[derive(Debug)]
pub struct Networks {
    agent: Arc<NetworkManager>,
}

/// Shared with tasks and threads. See also `attach`, `detach`, `resume` and `table`.
#[derive(Debug)]
pub(crate) struct NetworkManager {
    pub(crate) settings: AgentNetworkSettings,
    pub(crate) names: AgentNetworkNames,
    pub(crate) store: NetworkStateStore,
    pub(crate) assignments: Mutex<NetworkAssignments>,
    /// Wakes requests that wait for a port or an address to be released.
    pub(crate) released: Notify,
    /// The agent's subnet. It is set up, with everything else that containers need, for the first
    /// container that requests it.
    pub(crate) range: OnceCell<Subnet>,
    /// Held while the table changes, so that a recreated table matches the assignments. Lock this
    /// before `assignments`.
    pub(crate) firewall: Mutex<Firewall>,
    /// Separate from `firewall`, because scanning many connections is slow.
    pub(crate) connections: Mutex<Netfilter>,
    pub(crate) proxies: Mutex<BTreeMap<String, Vec<AbortOnDropTask>>>,
    /// The containers' namespaces. CNI plugins need theirs again for removal, and the others may be
    /// reused.
    pub(crate) namespaces: Mutex<BTreeMap<String, OwnedFd>>,
    pub(crate) spares: Mutex<SpareNamespaces>,
    /// Forwards DNS queries to a server that containers cannot reach.
    pub(crate) resolver: OnceCell<Vec<AbortOnDropTask>>,
    pub(crate) cluster: Option<ClusterNetworkState>,
    pub(crate) requested_firewalls: Mutex<RequestedFirewalls>,
    pub(crate) installed_firewalls: Mutex<InstalledFirewalls>,
}

impl Networks {
    /// Recovers the agent's networks. Those of the `live` containers keep working, and everything
    /// else that an earlier agent left is removed.
    ///
    /// # Errors
    /// The directory or the address range cannot be used.
    pub fn open(
        settings: AgentNetworkSettings,
        live: &BTreeSet<String>,
    ) -> BoxFuture<'_, Result<Self, ContainerNetworkError>> {
        Box::pin(async move {
            if settings.pool.length() > 24 {
                return Err(ContainerNetworkError::PoolTooSmall {
                    pool: settings.pool,
                });
            }
            let store = NetworkStateStore::open(&settings.directory)?;
            let records = store.records()?;
            let firewalls = RequestedFirewalls::read(store.directory(), live);
            let has_tasks = !live.is_empty();
            let cluster = settings.cluster.clone();
            let cluster =
                cluster.map(|cluster| ClusterNetworkState::open(cluster, &store, settings.pool));
            let (live, dead) = records
                .into_iter()
                .partition(|(name, _)| live.contains(name));
            let agent = Arc::new(NetworkManager {
                names: AgentNetworkNames::of(store.directory()),
                assignments: Mutex::new(NetworkAssignments::new(live, store.next())),
                released: Notify::new(),
                store,
                settings,
                range: OnceCell::new(),
                firewall: Mutex::default(),
                connections: Mutex::default(),
                proxies: Mutex::default(),
                namespaces: Mutex::default(),
                spares: Mutex::default(),
                resolver: OnceCell::new(),
                requested_firewalls: Mutex::new(firewalls),
                installed_firewalls: Mutex::default(),
                cluster,
            });
            agent.resume(dead, has_tasks).await;
            agent.install_firewalls_later();
            if agent.cluster.is_some() {
                tokio::spawn(NetworkManager::upkeep(Arc::downgrade(&agent)));
                tokio::spawn(NetworkManager::track_uses(Arc::downgrade(&agent)));
            }
            Ok(Self { agent })
        })
    }

    /// Creates the network namespace that `request` asks for.
    ///
    /// If the call is cancelled midway, [`Networks::detach`] undoes it.
    ///
    /// # Errors
    /// A message that names the cause. Nothing is left behind in that case.
    pub fn attach(
        &self,
        request: NetworkAttachRequest,
    ) -> BoxFuture<'_, Result<AttachedNetwork, ContainerNetworkError>> {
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
                if let RequestedNetwork::Named(name) = &request.network {
                    return Err(ContainerNetworkError::ClosedOnCniNetwork {
                        network: name.clone(),
                    });
                }
            }
            match &request.network {
                RequestedNetwork::None if !request.ports.is_empty() => {
                    Err(ContainerNetworkError::PortsWithoutNetwork)
                }
                RequestedNetwork::None => Ok(AttachedNetwork {
                    namespace: kernel::isolate(None).await?,
                    addresses: Vec::new(),
                    gateway: None,
                    dns: Dns::default(),
                }),
                RequestedNetwork::Bridge => self.agent.attach_bridge(&request).await,
                RequestedNetwork::Named(name) => self.agent.attach_cni(&request, name).await,
            }
        })
    }

    /// The network that an earlier agent attached for `request`, or `None` if it must be attached
    /// again.
    ///
    /// `namespace` is that of a process that is still in it. Without one, the namespace no longer
    /// exists, and the built-in bridge creates another with the same address.
    ///
    /// # Errors
    /// As [`Networks::attach`].
    pub fn reattach(
        &self,
        request: &NetworkAttachRequest,
        namespace: Option<OwnedFd>,
    ) -> BoxFuture<'_, Result<Option<AttachedNetwork>, ContainerNetworkError>> {
        // The future borrows only one argument, so that this function is an `AsyncFn`.
        let request = request.clone();
        Box::pin(async move { self.agent.reattach(&request, namespace).await })
    }

    /// Releases everything that [`Networks::attach`] set up, after the container has exited.
    pub async fn detach(&self, container: &str) {
        self.agent.detach(container).await;
    }

    /// As [`Networks::detach`], but the next container may reuse the network, which saves most of
    /// the kernel's work.
    ///
    /// Use it only for a container whose processes have all exited and were never able to change
    /// their network: without CAP_NET_ADMIN, and with `/proc/sys` read-only.
    pub async fn detach_unchanged(&self, container: &str) {
        self.agent.recycle(container).await;
    }

    /// Removes all of this agent's network state from the host when the agent leaves permanently.
    /// No container can be attached afterwards.
    pub async fn leave(&self) {
        self.agent.leave().await;
    }

    /// Replaces a framework's firewall, whose groups are named like their networks. A network that
    /// is attached after this call has it from the start.
    pub fn set_firewall(&self, framework: &str, firewall: allotment_proto::allot::Firewall) {
        lock(&self.agent.requested_firewalls).set(framework, firewall);
        self.agent.install_firewalls_later();
    }

    /// A container's address.
    pub fn address(&self, container: &str) -> Option<IpAddr> {
        lock(&self.agent.assignments).get(container)?.address()
    }

    /// The current report for the master, updated on each change. `None` outside the cluster
    /// network.
    pub fn reports(&self) -> Option<watch::Receiver<NetworkReport>> {
        Some(self.agent.cluster.as_ref()?.report.subscribe())
    }

    /// The endpoints that this host uses, for a new session. `None` outside the cluster network.
    pub fn interest(&self) -> Option<crate::InterestChanges> {
        Some(self.agent.cluster.as_ref()?.interest.changes())
    }

    /// Applies whole updates of the endpoint table, and returns when they are in effect.
    pub async fn follow(&self, updates: Vec<NetworkUpdate>) {
        self.agent.follow(updates).await;
    }

    /// Updates that rebuild the endpoint table.
    pub fn table_snapshot(&self) -> Vec<NetworkUpdate> {
        let cluster = self.agent.cluster.as_ref();
        cluster
            .map(ClusterNetworkState::snapshot)
            .unwrap_or_default()
    }

    /// The agent's id according to the endpoint table, and whether that has the record that
    /// `name_of` derives from the id.
    pub fn own_record(&self, name_of: fn(&str) -> String) -> Option<(String, bool)> {
        self.agent.cluster.as_ref()?.own_record(name_of)
    }

    /// The `resolv.conf` with which a task resolves the cluster's names, if this host serves them.
    pub async fn cluster_dns(&self, scope: &NetworkScope) -> Option<Dns> {
        if let Some(cluster) = &self.agent.cluster {
            cluster.await_assignment().await;
            self.agent.join().await;
        }
        self.agent.cluster_dns(scope)
    }

    /// Whether [`Networks::cluster_dns`] can return a configuration.
    pub fn may_serve_names(&self) -> bool {
        let serves = |cluster_state: &ClusterNetworkState| {
            cluster_state.is_eager() || cluster_state.container_defaults().resolver.is_some()
        };
        self.agent.cluster.as_ref().is_some_and(serves)
    }

    /// The names of the available networks: the built-in ones and the operator's.
    pub fn names(&self) -> Vec<String> {
        self.agent.cni_configs().names()
    }
}

impl NetworkManager {
    /// The upkeep repeats and reports a failure.
    fn install_firewalls_later(self: &Arc<Self>) {
        let agent = self.clone();
        tokio::task::spawn_blocking(move || agent.install_firewalls());
    }

    /// The operator's networks.
    pub(crate) fn cni_configs(&self) -> cni::CniConfigDirectory {
        let directory = self.settings.cni_config_dir.as_deref();
        directory
            .map(cni::CniConfigDirectory::read)
            .unwrap_or_default()
    }

    pub(crate) async fn range(self: &Arc<Self>) -> Result<Subnet, ContainerNetworkError> {
        if let Some(subnet) = self.range.get() {
            return Ok(*subnet);
        }
        // Run on a separate task, so that cancelling the first caller does not leave the range half
        // configured.
        let agent = self.clone();
        let make = tokio::spawn(async move {
            let make = || async {
                if let Some(cluster) = &agent.cluster {
                    cluster.await_assignment().await;
                }
                let maker = agent.clone();
                let subnet = blocking(move || maker.make_range()).await?;
                agent.maintain_table(subnet).await;
                Ok(subnet)
            };
            agent.range.get_or_try_init(make).await.copied()
        });
        make.await
            .unwrap_or_else(|error| Err(ContainerNetworkError::Aborted(error)))
    }

    fn make_range(self: &Arc<Self>) -> Result<Subnet, ContainerNetworkError> {
        let assigned = self
            .cluster
            .as_ref()
            .and_then(ClusterNetworkState::assigned);
        let preferred = assigned.or_else(|| self.store.subnet());
        let start = start_of_search(self.store.directory());
        let subnet = kernel::take_subnet(&self.names, self.settings.pool, preferred, start)?;
        self.store.write_subnet(subnet)?;
        self.forward();
        self.change_table(subnet, |_| PortRulesChange::Recreate);
        if let Some(cluster) = &self.cluster {
            cluster.activate(self, Some(subnet));
        }
        info!(%subnet, link = self.names.agent(), "container subnet configured");
        Ok(subnet)
    }
}

/// Differs between hosts, so that they tend to choose distinct subnets and a site could route to
/// all of them.
fn start_of_search(directory: &std::path::Path) -> u32 {
    let machine = nix::unistd::gethostname().unwrap_or_default();
    let both = [
        machine.as_encoded_bytes(),
        directory.as_os_str().as_encoded_bytes(),
    ];
    crc32fast::hash(&both.concat())
}

/// Runs blocking kernel calls on the blocking thread pool.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ContainerNetworkError> + Send + 'static,
) -> Result<T, ContainerNetworkError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(ContainerNetworkError::Aborted(error)))
}

/// Ignores poisoning: the guarded state is consistent between any two statements, so a panic cannot
/// corrupt it.
pub(crate) fn lock<T>(guarded: &Mutex<T>) -> MutexGuard<'_, T> {
    guarded.lock().unwrap_or_else(PoisonError::into_inner)
}
