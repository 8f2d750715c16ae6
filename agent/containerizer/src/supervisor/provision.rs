//! Provisions a container's image, which becomes its root, and its network.
//!
//! ```text
//! images/                 the images that this agent pulled
//! roots/CONTAINER/upper   the container's changes to its image
//! roots/CONTAINER/etc/    its files in `/etc`
//! roots/CONTAINER/record  the state that the agent's next run needs
//! external/CONTAINER      its external volumes
//! groups/RUN              the shared volumes of a default executor
//! network/                addresses and ports
//! ```
//!
//! All of this is recovered or removed when an agent starts. Mounts and network namespaces belong
//! to a container's processes and disappear with them.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allotment_images::import::Importer;
use allotment_images::login::DockerConfig;
use allotment_images::remove::remove_all;
use allotment_images::store::ImageStore;
use allotment_images::{ImagePuller, ImageReference, LayerUnpacker, layer};
use allotment_ingress::{IngressNode, IngressNodeSettings};
use allotment_network::{
    ClusterSettings, ContainerNetworkError, NetworkAttachRequest, Networks, RequestedNetwork,
};
use futures_util::TryFutureExt;
use tokio::sync::OnceCell;
use tokio::task::{JoinSet, spawn_blocking};

use super::ContainerEventSender;
use super::error::{ImageProvisionError, NetworkProvisionError};
use super::etc_files::{self, EtcFiles};
use super::group_volumes::{ExecutorVolumes, GroupVolumes, OpenedSharedVolumes};
use super::id_ranges::IdRanges;
use super::image_root::{self, ProvisionedImage, RootUser};
use super::launch_error::LaunchError;
use super::path_image::{self, ImageContents};
use super::root_directory::SpareRoots;
use super::rootless::{RootlessNetwork, is_rootless};
use super::shared_networks::SharedNetworks;
use super::user::ContainerUser;
use super::volume_plugins::VolumePlugins;
use crate::outcomes::OutcomeCounters;
use crate::provisioning::ProvisionSettings;
use crate::spec::image::{ContainerImageSpec, ImageName};
use crate::spec::shared::SharedVolumeCommand;
use crate::spec::{ContainerEvent, ContainerId, ContainerLaunch};

/// The interval between progress reports to the core.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// How long an unchanged root waits for a successor: a little less than the init that has it mounted.
const SPARE_ROOT_TIMEOUT: Duration = Duration::from_millis(800);

/// Provides containers with images and networks, and releases them afterwards.
#[derive(Debug, Clone)]
pub struct Provisioner(Arc<ProvisionerState>);

#[derive(Debug)]
struct ProvisionerState {
    images: ImagePuller,
    importer: Importer,
    images_max: u64,
    networks: allotment_network::AgentNetworkSettings,
    ingress: IngressNode,
    /// Opened at the start for the cluster network, or else for the first container that needs it.
    opened_networks: OnceCell<Result<Networks, Arc<ContainerNetworkError>>>,
    roots: PathBuf,
    spare_roots: SpareRoots,
    root_removals: OutcomeCounters,
    id_ranges: IdRanges,
    shared_networks: SharedNetworks,
    plugins: VolumePlugins,
    volumes: GroupVolumes,
    /// The containers that exited while no agent ran and still have external volumes.
    orphaned_mounts: Vec<String>,
    /// The containers that were running when this agent started.
    live: BTreeSet<String>,
    /// The cleanups in progress.
    cleanups: Mutex<JoinSet<()>>,
}

/// The image, network and volumes provided to one container.
#[derive(Debug)]
pub(crate) struct ProvisionedResources {
    pub(super) image: Option<ProvisionedImage>,
    /// The network namespace for its init; `None` once that has it.
    pub(super) namespace: Option<OwnedFd>,
    pub(super) address: Option<IpAddr>,
    pub(super) hostname: Option<String>,
    /// Whether its network is unreachable from the agent.
    pub(super) is_unreachable: bool,
    /// Whether it could not change its network, so that the next container may reuse that.
    pub(super) is_network_reusable: bool,
    /// Whether it has ended, and its init keeps the root of its image for a successor.
    pub(super) keeps_root: bool,
    /// Its network on an agent that is not root; `None`: the host's.
    pub(super) rootless_network: Option<RootlessNetwork>,
    /// Its shared volumes, until the launcher has them.
    pub(super) volumes: OpenedSharedVolumes,
}

impl Provisioner {
    /// Opens the state that an earlier run left, and keeps that of the `live` containers. Blocks.
    ///
    /// # Errors
    /// An I/O error.
    pub fn open(
        work_dir: &Path,
        (settings, unpacker): (&ProvisionSettings, LayerUnpacker),
        (cluster, ingress): (Option<ClusterSettings>, IngressNodeSettings),
        web: allotment_images::DownloadClient,
        mut live: BTreeSet<String>,
    ) -> io::Result<Self> {
        let roots = work_dir.join("roots");
        fs::create_dir_all(&roots)?;
        let root_removals = OutcomeCounters::default();
        for entry in fs::read_dir(&roots)? {
            let entry = entry?;
            if !live.contains(&*entry.file_name().to_string_lossy()) {
                remove_root_directory(&entry.path(), &root_removals);
            }
        }
        let store = Arc::new(ImageStore::open(&work_dir.join("images"))?);
        let limits = layer::LayerLimits::default();
        let bytes = limits.bytes.min(settings.images_max);
        let importer = Importer::new(Arc::clone(&store), layer::LayerLimits { bytes, ..limits });
        let shared_networks = SharedNetworks::recover(&roots, &live);
        live.extend(shared_networks.names());
        let plugins = VolumePlugins {
            paths: settings.volume_plugins.clone(),
            records: work_dir.join("external"),
            nfs_exports: std::sync::OnceLock::new(),
        };
        Ok(Self(Arc::new(ProvisionerState {
            images: ImagePuller::new(web, settings.registries(), store, limits)
                .unpacked_by(unpacker),
            importer,
            images_max: settings.images_max,
            networks: settings.networks(&work_dir.join("network"), cluster),
            opened_networks: OnceCell::new(),
            ingress: IngressNode::new(ingress),
            shared_networks,
            orphaned_mounts: plugins.orphaned_containers(&live),
            plugins,
            roots,
            spare_roots: SpareRoots::default(),
            root_removals,
            id_ranges: IdRanges::new(work_dir),
            volumes: GroupVolumes::new(work_dir),
            live,
            cleanups: Mutex::default(),
        })))
    }

    pub(super) fn plugins(&self) -> &VolumePlugins {
        &self.0.plugins
    }

    /// The images of this agent.
    pub fn images(&self) -> &ImagePuller {
        &self.0.images
    }

    /// Recovers what was provided to a container of an earlier run.
    pub(super) async fn recover(&self, container: &ContainerId) -> Option<ProvisionedResources> {
        let name = container.as_str();
        let image = ProvisionedImage::recover(self.0.images.store(), &self.0.roots.join(name));
        let shared = self
            .0
            .shared_networks
            .membership(name)
            .map(|(network, _)| network);
        let had_networks = self.0.networks.directory.exists();
        let address = if had_networks {
            let networks = self.networks().await.ok();
            networks.and_then(|networks| networks.address(shared.as_deref().unwrap_or(name)))
        } else {
            None
        };
        let rootless_network = RootlessNetwork::read(&self.0.roots.join(name));
        let has_other_resources = shared.is_some() || self.0.plugins.records.join(name).exists();
        if image.is_none()
            && address.is_none()
            && rootless_network.is_none()
            && !has_other_resources
        {
            return None;
        }
        Some(ProvisionedResources {
            image,
            namespace: None,
            address,
            hostname: None,
            is_unreachable: false,
            is_network_reusable: false,
            keeps_root: false,
            volumes: OpenedSharedVolumes::default(),
            rootless_network,
        })
    }

    async fn networks(&self) -> Result<&Networks, NetworkProvisionError> {
        let open = || Networks::open(self.0.networks.clone(), &self.0.live).map_err(Arc::new);
        let opened = self.0.opened_networks.get_or_init(open).await;
        opened.as_ref().map_err(|error| Arc::clone(error).into())
    }

    pub fn ingress(&self) -> &IngressNode {
        &self.0.ingress
    }

    pub fn opened_networks(&self) -> Option<&Networks> {
        self.0.opened_networks.get()?.as_ref().ok()
    }

    /// Registers a container that is about to be provisioned, so that its shared network stays
    /// until it has joined.
    pub(super) fn expect_container(&self, launch: &ContainerLaunch) {
        if let Some(executor) = &launch.network.executor_container {
            self.0
                .shared_networks
                .join(executor.as_str(), launch.container.as_str());
            // Without root, a network belongs to one container's processes.
            if launch.attempt.is_some() && !is_rootless() {
                self.0.shared_networks.hold(executor.as_str());
            }
        }
    }

    pub fn shared_networks(&self) -> &SharedNetworks {
        &self.0.shared_networks
    }

    /// Replaces the firewall of a framework's groups. Networks that are created later have it.
    pub async fn set_firewall(&self, framework: &str, firewall: allotment_proto::allot::Firewall) {
        if is_rootless() || firewall.groups.is_empty() && self.opened_networks().is_none() {
            return;
        }
        // Without networks, the launch of each group fails with this error.
        if let Ok(networks) = self.networks().await {
            networks.set_firewall(framework, firewall);
        }
    }

    /// Lets the network of a default executor's run end with its last container.
    pub fn release_network(&self, run: &ContainerId) {
        let Some(unused_network) = self.0.shared_networks.release(run.as_str()) else {
            return;
        };
        let this = self.clone();
        self.cleanups().spawn(async move {
            if let Some(networks) = this.opened_networks() {
                networks.detach(&unused_network).await;
            }
        });
    }

    /// Provides a container's image, network and external volumes. Progress is reported to the core
    /// through the given channel.
    ///
    /// # Errors
    /// The step that failed, with a message.
    pub(super) async fn provide(
        &self,
        launch: &mut ContainerLaunch,
        (user, sandbox): (&mut ContainerUser, &Path),
        inputs: &ContainerEventSender,
    ) -> Result<ProvisionedResources, LaunchError> {
        let host_user = user.clone();
        if launch.image.is_some() && host_user.switch_to.is_some() {
            check_host_ports(launch)?;
        }
        let container = launch.container.as_str();
        let image = match &launch.image {
            Some(image) => {
                let contents = self.load_image((&launch.container, image), (user, sandbox), inputs);
                Some((contents.await?, image))
            }
            None => None,
        };
        if let (Some((ImageContents::Stored(pulled), requested)), Some(_)) =
            (&image, &launch.attempt)
            && let ImageName::Registry(name) = &requested.name
        {
            let resolved = ContainerEvent::ImageResolved {
                container: launch.container.clone(),
                image_id: format!(
                    "{}/{}@{}",
                    name.registry(),
                    name.repository(),
                    pulled.digest
                ),
            };
            inputs.send(resolved).await;
        }
        let network = &launch.network;
        let shared = self.0.shared_networks.membership(container);
        let owner = shared.as_ref().map_or(container, |(name, _)| name);
        let rootless_network = match is_rootless() {
            true if shared.as_ref().is_some_and(|(_, n_members)| *n_members > 1) => {
                return Err(NetworkProvisionError::SharingNeedsRoot.into());
            }
            true => RootlessNetwork::for_spec(network)?,
            false => None,
        };
        let attached = match &network.kind {
            Some(network_kind) if !is_rootless() => {
                let request = NetworkAttachRequest {
                    container: owner.to_owned(),
                    network: network_kind.clone(),
                    ports: network.ports.clone(),
                    hostname: network.hostname.clone(),
                    labels: network.labels.clone(),
                    scope: network.scope.clone(),
                };
                let (networks, directory) = (self.networks().await?, self.0.roots.join(container));
                Some(match shared {
                    Some(_) => {
                        self.0
                            .shared_networks
                            .attach(networks, request, &directory)
                            .await?
                    }
                    None => networks
                        .attach(request)
                        .await
                        .map_err(NetworkProvisionError::Attach)?,
                })
            }
            _ => None,
        };
        let hostname = network.hostname.clone().or_else(|| {
            // The first 12 digits of the id, as in Docker.
            let short = || owner.chars().filter(|c| *c != '-').take(12).collect();
            network.kind.as_ref().map(|_| short())
        });
        let uses_cluster_dns = network.kind == Some(RequestedNetwork::Bridge)
            || network.kind.is_none() && network.resolves_names;
        let cluster_dns = match self.opened_networks().filter(|_| uses_cluster_dns) {
            Some(networks) => networks.cluster_dns(&network.scope).await,
            None => None,
        };
        let resolv_conf = cluster_dns
            .as_ref()
            .filter(|_| image.is_none() && network.resolves_names);
        let resolv_conf = resolv_conf.map(etc_files::resolv_conf_volume);
        let image = match image {
            Some((image, requested)) => {
                let dns = attached.as_ref().map(|attached| attached.dns.clone());
                let dns = dns.or(cluster_dns);
                let dns = dns.or_else(|| rootless_network.as_ref().and_then(RootlessNetwork::dns));
                let network_kind = attached.as_ref().map(|attached| &attached.addresses[..]);
                let gateway = attached.as_ref().and_then(|attached| attached.gateway);
                let files =
                    EtcFiles::generate(hostname.as_deref(), network, (network_kind, gateway), dns);
                let root = self.0.roots.join(container);
                let (this, root_user) = (self.clone(), RootUser::for_launch(launch));
                let (requested, sandbox) = (requested.clone(), sandbox.to_owned());
                let provisioned = spawn_blocking(move || {
                    image_root::provision_image(
                        (
                            this.0.images.store(),
                            &this.0.id_ranges,
                            &this.0.spare_roots,
                        ),
                        (&image, &requested),
                        (&host_user, root_user),
                        (&root, &sandbox),
                        &files,
                    )
                });
                Some(provisioned.await??)
            }
            None => None,
        };
        if let Some(rootless_network) = &rootless_network {
            let written = rootless_network.write(&self.0.roots.join(container));
            written.map_err(|error| NetworkProvisionError::RecordPorts { error })?;
        }
        launch.confinement.volumes.extend(resolv_conf);
        if let Some(image) = &image {
            *user = image.record.user();
        }
        self.0
            .plugins
            .mount(launch, user.host_credentials().as_ref())
            .await?;
        if let Some(image) = &image {
            image.add_volumes(launch);
        }
        let address = attached.as_ref().and_then(|a| a.addresses.first().copied());
        Ok(ProvisionedResources {
            image,
            is_unreachable: attached.is_some() && address.is_none(),
            is_network_reusable: false,
            keeps_root: false,
            volumes: OpenedSharedVolumes::default(),
            rootless_network,
            namespace: attached.map(|attached| attached.namespace),
            address,
            hostname,
        })
    }

    /// Pulls or opens an image.
    async fn load_image(
        &self,
        (container, image): (&ContainerId, &ContainerImageSpec),
        (user, sandbox): (&ContainerUser, &Path),
        inputs: &ContainerEventSender,
    ) -> Result<ImageContents, ImageProvisionError> {
        let contents = match &image.name {
            ImageName::Registry(name) => {
                ImageContents::Stored(self.pull((container, image, name), inputs).await?)
            }
            ImageName::Path(path) => {
                let opening =
                    path_image::open(&self.0.importer, (path, sandbox), user.switch_to.clone());
                with_progress(opening, (container, inputs), || format!("unpacking {path}")).await?
            }
        };
        self.evict_unused_images();
        Ok(contents)
    }

    async fn pull(
        &self,
        (container, image, name): (&ContainerId, &ContainerImageSpec, &ImageReference),
        inputs: &ContainerEventSender,
    ) -> Result<allotment_images::PinnedImage, ImageProvisionError> {
        let images = match &image.login {
            None => self.0.images.clone(),
            Some(login) => {
                let text = String::from_utf8_lossy(login);
                let config = DockerConfig::parse(&text)
                    .map_err(|error| ImageProvisionError::TaskLogin { error })?;
                self.0.images.with_login(config)
            }
        };
        let progress = || {
            format!(
                "pulling {name}: {}",
                images.progress(name).unwrap_or_default()
            )
        };
        let pulled = with_progress(
            images.pull(name, image.force_pull),
            (container, inputs),
            progress,
        )
        .await;
        pulled.map_err(|error| ImageProvisionError::Pull(Box::new(error)))
    }

    /// Deletes unused images if the store exceeds its size limit.
    fn evict_unused_images(&self) {
        let (store, max) = (Arc::clone(self.0.images.store()), self.0.images_max);
        if store.used_bytes() > max {
            spawn_blocking(move || {
                for image in store.sweep(max) {
                    tracing::info!(image = ?image.names, "deleted an unused image");
                }
            });
        }
    }

    /// Releases everything that was provided to a terminated container.
    pub(super) fn release(
        &self,
        container: &ContainerId,
        mut provided: Option<ProvisionedResources>,
    ) {
        let (this, name) = (self.clone(), container.as_str().to_owned());
        let is_network_reusable = provided.as_ref().is_some_and(|p| p.is_network_reusable);
        let unused_network = self.0.shared_networks.leave(&name);
        let spare = provided
            .as_mut()
            .filter(|p| p.keeps_root)
            .and_then(|p| p.image.take());
        let is_spare = spare.is_some();
        if let Some(image) = spare {
            self.0.spare_roots.keep(&name, image);
        }
        let mut cleanups = self.cleanups();
        // Drop the cleanups that have finished.
        while cleanups.try_join_next().is_some() {}
        cleanups.spawn(async move {
            match this.0.opened_networks.get() {
                Some(Ok(networks)) if is_network_reusable => networks.detach_unchanged(&name).await,
                Some(Ok(networks)) => networks.detach(&name).await,
                Some(Err(_)) | None => {}
            }
            if let (Some(Ok(networks)), Some(unused_network)) =
                (this.0.opened_networks.get(), unused_network)
            {
                networks.detach(&unused_network).await;
            }
            this.0.plugins.unmount(&name).await;
            let mut unclaimed = None;
            if is_spare {
                tokio::time::sleep(SPARE_ROOT_TIMEOUT).await;
                unclaimed = this.0.spare_roots.take(|container, _| container == name);
                if unclaimed.is_none() {
                    return;
                }
            }
            let (root, removals) = (this.0.roots.join(&name), this.root_removals());
            let _ = spawn_blocking(move || {
                remove_root_directory(&root, &removals);
                drop((provided, unclaimed));
            })
            .await;
        });
    }

    /// The shared volumes that a container needs.
    pub(super) fn shared_volumes_for(
        &self,
        launch: &ContainerLaunch,
    ) -> Option<Arc<ExecutorVolumes>> {
        let run = launch
            .sandbox
            .group_run()
            .filter(|_| launch.uses_shared())?;
        Some(self.0.volumes.executor_volumes(run.as_str()))
    }

    /// Starts a shared volume operation for the core. The result is sent to `inputs`.
    pub fn change_volumes(
        &self,
        run: ContainerId,
        command: SharedVolumeCommand,
        inputs: ContainerEventSender,
    ) {
        match command {
            SharedVolumeCommand::Replace(new) => {
                let replaced = self.0.volumes.replace(&run, *new);
                tokio::spawn(async move {
                    let answer = replaced.await;
                    inputs
                        .send(ContainerEvent::FilesReplaced { run, answer })
                        .await;
                });
            }
            SharedVolumeCommand::Remove => self.remove_volumes(run.as_str()),
        }
    }

    /// Removes the shared volumes of executors that ended with an earlier agent.
    pub fn remove_volumes_except(&self, live: &[ContainerId]) {
        for run in self.0.volumes.orphaned_runs(live) {
            self.remove_volumes(&run);
        }
    }

    fn remove_volumes(&self, run: &str) {
        let mut cleanups = self.cleanups();
        while cleanups.try_join_next().is_some() {}
        cleanups.spawn_blocking(self.0.volumes.removal_job(run));
    }

    fn cleanups(&self) -> MutexGuard<'_, JoinSet<()>> {
        let cleanups = self.0.cleanups.lock();
        cleanups.unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens the networks of an earlier run and cleans up after containers that exited in the
    /// meantime.
    pub async fn clean_up_earlier_run(&self) {
        for container in self.0.orphaned_mounts.clone() {
            let this = self.clone();
            self.cleanups()
                .spawn(async move { this.0.plugins.unmount(&container).await });
        }
        if (self.0.networks.cluster.is_some() || self.0.networks.directory.exists())
            && let Err(error) = self.networks().await
        {
            tracing::warn!(%error, "cannot set up container networks");
        }
    }

    /// Removes everything except images from the machine, when the agent shuts down permanently.
    pub async fn shut_down(&self) {
        let cleanups = std::mem::take(&mut *self.cleanups());
        cleanups.join_all().await;
        self.0.ingress.dismiss().await;
        if let Some(Ok(networks)) = self.0.opened_networks.get() {
            networks.leave().await;
        }
    }

    /// Counts the deletions of containers' root file systems.
    pub fn root_removals(&self) -> OutcomeCounters {
        self.0.root_removals.clone()
    }

    /// The directory with a container's changes to its image.
    pub(super) fn upper_dir(&self, container: &ContainerId) -> PathBuf {
        self.0.roots.join(container.as_str()).join("upper")
    }
}

/// Awaits `work`, and meanwhile reports its `progress` to the core.
async fn with_progress<T>(
    work: impl Future<Output = T>,
    (container, inputs): (&ContainerId, &ContainerEventSender),
    progress: impl Fn() -> String,
) -> T {
    tokio::pin!(work);
    loop {
        tokio::select! {
            done = &mut work => return done,
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {
                let (container, message) = (container.clone(), progress());
                inputs.send(ContainerEvent::Preparing { container, message }).await;
            }
        }
    }
}

/// Rejects a privileged port on the host's network, where the capabilities of a user namespace do
/// not apply.
fn check_host_ports(launch: &ContainerLaunch) -> Result<(), NetworkProvisionError> {
    let lowest = launch.resources.ports().numbers().next();
    let Some(lowest) = lowest.filter(|port| *port < 1024 && launch.network.kind.is_none()) else {
        return Ok(());
    };
    let start = fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start");
    let start = start.ok().and_then(|text| text.trim().parse().ok());
    if lowest >= start.unwrap_or(1024) {
        return Ok(());
    }
    Err(NetworkProvisionError::PrivilegedPort { port: lowest })
}

fn remove_root_directory(directory: &Path, removals: &OutcomeCounters) {
    let removed = remove_all(directory);
    removals.count(&removed);
    if let Err(error) = removed {
        tracing::warn!(folder = %directory.display(), %error, "cannot remove a container's root file system");
    }
}
