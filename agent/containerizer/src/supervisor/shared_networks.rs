//! One network for all tasks of a default executor: created for the first and released after the
//! last.
//!
//! Tasks with a lifecycle also hold it while none of their containers runs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allotment_network::{AttachedNetwork, NetworkAttachRequest, Networks};
use tokio::sync::OnceCell;

use super::error::NetworkProvisionError;
use crate::spec::ContainerId;

/// The file in a container's directory with the name of the network that it shares.
const RECORD: &str = "shares";

/// Networks that several containers are in, each by the name of their executor's container.
#[derive(Debug, Default)]
pub struct SharedNetworks(Mutex<BTreeMap<String, SharedNetwork>>);

#[derive(Debug, Default)]
struct SharedNetwork {
    members: BTreeSet<String>,
    /// Whether it is kept even without members.
    is_held: bool,
    /// An earlier agent may have attached it.
    is_recovered: bool,
    /// The namespace of a member that has outlived that agent.
    recovered_namespace: Option<OwnedFd>,
    attached: Arc<OnceCell<AttachedNetwork>>,
}

impl SharedNetworks {
    /// Recovers the shared networks of the containers that an earlier agent left running.
    pub(super) fn recover(roots: &Path, live: &BTreeSet<String>) -> Self {
        let networks = Self::default();
        for container in live {
            if let Ok(name) = std::fs::read_to_string(roots.join(container).join(RECORD)) {
                networks.join(&name, container);
            }
        }
        networks
            .lock()
            .values_mut()
            .for_each(|shared_network| shared_network.is_recovered = true);
        networks
    }

    /// Holds the networks of these runs of default executors, as the earlier agent did.
    pub fn recover_held(&self, runs: &BTreeSet<ContainerId>) {
        let mut networks = self.lock();
        for run in runs {
            let shared = networks.entry(run.as_str().to_owned()).or_default();
            (shared.is_held, shared.is_recovered) = (true, true);
        }
    }

    /// Keeps a network until [`Self::release`], even without members.
    pub(super) fn hold(&self, name: &str) {
        self.lock().entry(name.to_owned()).or_default().is_held = true;
    }

    /// Releases the hold on a network. Returns its name if it has no members.
    pub(super) fn release(&self, name: &str) -> Option<String> {
        let mut networks = self.lock();
        let shared = networks.get_mut(name)?;
        shared.is_held = false;
        if !shared.members.is_empty() {
            return None;
        }
        networks.remove_entry(name).map(|(name, _)| name)
    }

    /// Keeps the namespace of a recovered member, whose first process is `init`, for later members.
    pub(super) fn find_namespace(&self, container: &str, init: i32) {
        let mut networks = self.lock();
        let is_wanted = |shared_network: &&mut SharedNetwork| {
            shared_network.is_recovered
                && shared_network.recovered_namespace.is_none()
                && shared_network.members.contains(container)
        };
        let Some(shared) = networks.values_mut().find(is_wanted) else {
            return;
        };
        let inode = |file: &File| file.metadata().map(|metadata| metadata.ino()).ok();
        let host_namespace = File::open("/proc/self/ns/net").ok();
        // The process may have just exited, and its PID may have been reused.
        let namespace = File::open(format!("/proc/{init}/ns/net")).ok();
        let namespace = namespace.filter(|shared_network| {
            inode(shared_network) != host_namespace.as_ref().and_then(inode)
        });
        shared.recovered_namespace = namespace.map(OwnedFd::from);
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.lock().keys().cloned().collect()
    }

    /// Adds a member. The network lasts until this container has left it too.
    pub(super) fn join(&self, name: &str, container: &str) {
        self.lock()
            .entry(name.to_owned())
            .or_default()
            .members
            .insert(container.to_owned());
    }

    /// The network that a container shares, and its number of members.
    pub(super) fn membership(&self, container: &str) -> Option<(String, usize)> {
        let networks = self.lock();
        let (name, shared) = networks
            .iter()
            .find(|(_, shared)| shared.members.contains(container))?;
        Some((name.clone(), shared.members.len()))
    }

    /// Attaches the member with this directory to the network that `request` names.
    pub(super) async fn attach(
        &self,
        networks: &Networks,
        request: NetworkAttachRequest,
        directory: &Path,
    ) -> Result<AttachedNetwork, NetworkProvisionError> {
        let cell = self
            .lock()
            .get(&request.container)
            .map(|shared| Arc::clone(&shared.attached));
        let cell = cell.ok_or(NetworkProvisionError::GroupExited)?;
        let failed = |error| NetworkProvisionError::EnterGroupNetwork { error };
        std::fs::create_dir_all(directory).map_err(failed)?;
        std::fs::write(directory.join(RECORD), &request.container).map_err(failed)?;
        let attach = async || {
            let earlier = self.lock().get(&request.container).and_then(|shared| {
                let cloned_namespace = || {
                    shared
                        .recovered_namespace
                        .as_ref()
                        .map(OwnedFd::try_clone)
                        .transpose()
                };
                shared.is_recovered.then(cloned_namespace)
            });
            if let Some(cloned_namespace) = earlier
                && let Some(attached) = networks
                    .reattach(&request, cloned_namespace.map_err(failed)?)
                    .await?
            {
                return Ok(attached);
            }
            networks
                .attach(request)
                .await
                .map_err(NetworkProvisionError::Attach)
        };
        let attached = cell.get_or_try_init(attach).await?;
        Ok(AttachedNetwork {
            namespace: attached.namespace.try_clone().map_err(failed)?,
            addresses: attached.addresses.clone(),
            gateway: attached.gateway,
            dns: attached.dns.clone(),
        })
    }

    /// Removes a terminated container. Returns the network's name if it is now unused.
    pub(super) fn leave(&self, container: &str) -> Option<String> {
        let mut unused = None;
        self.lock().retain(|name, shared| {
            shared.members.remove(container);
            let stays = shared.is_held || !shared.members.is_empty();
            if !stays {
                unused = Some(name.clone());
            }
            stays
        });
        unused
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, SharedNetwork>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
