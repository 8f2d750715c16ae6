//! What a container has that is not the machine's: an image as its root, and a network.
//!
//! ```text
//! images/                 what this agent pulled
//! roots/CONTAINER/upper   what the container changes of its image
//! roots/CONTAINER/etc/    files that it finds in `/etc`
//! roots/CONTAINER/record  what the next run of the agent has to know of it
//! external/CONTAINER      its external volumes
//! network/                addresses and ports
//! ```
//!
//! All of it is found again or removed when an agent starts. Mounts and network namespaces belong
//! to a container's processes and end with them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allotment_images::login::DockerConfig;
use allotment_images::process::{Asked, Identity, Process, identity};
use allotment_images::remove::remove_all;
use allotment_images::store::{Pin, Root, Store};
use allotment_images::{Images, Unpacker, layer};
use allotment_network::{Dns, Networks, Request};
use nix::unistd::{Gid, Uid, chown};
use serde::{Deserialize, Serialize};
use tokio::sync::{OnceCell, mpsc};
use tokio::task::{JoinSet, spawn_blocking};

use super::super::protocol::id_map::{IdMap, Mapping};
use super::super::protocol::messages;
use super::id_ranges::IdRanges;
use super::rootless::{Apart, is_rootless};
use super::shared_networks::SharedNetworks;
use super::user::User;
use super::volume_plugins::VolumePlugins;
use crate::core::image::{Image, SANDBOX};
use crate::core::network::Network;
use crate::core::{ContainerId, Input, Launch};
use crate::fetcher::Switch;
use crate::provisioning::ProvisionSettings;

/// How often somebody is told what is waited for.
const NEWS_INTERVAL: Duration = Duration::from_secs(2);

/// Gives containers images and networks, and takes them back.
#[derive(Debug, Clone)]
pub(crate) struct Provisioner(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    images: Images,
    images_max: u64,
    networks: allotment_network::Settings,
    /// Opened with the first container that wants one, or that has one.
    opened: OnceCell<Result<Networks, String>>,
    roots: PathBuf,
    id_ranges: IdRanges,
    shared: SharedNetworks,
    plugins: VolumePlugins,
    /// Containers that ended without an agent and still have external volumes.
    left_mounted: Vec<String>,
    /// Those that ran when this agent started.
    live: BTreeSet<String>,
    /// What is being taken back.
    cleanups: Mutex<JoinSet<()>>,
}

/// What one container was given.
#[derive(Debug)]
pub(crate) struct Provided {
    pub(super) image: Option<Provisioned>,
    /// For its first process; `None` once that has it.
    pub(super) namespace: Option<OwnedFd>,
    pub(super) address: Option<IpAddr>,
    pub(super) hostname: Option<String>,
    /// It cannot be reached from here.
    pub(super) is_alone: bool,
    /// It could not change its network, which the next one may have.
    pub(super) keeps_network: bool,
    /// Its network where the agent is not root; `None`: the machine's.
    pub(super) apart: Option<Apart>,
}

/// A container's image.
#[derive(Debug)]
pub(super) struct Provisioned {
    pub(super) root: Root,
    pub(super) record: Record,
    _pin: Pin,
}

/// What is kept of a container's image beside it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    image: String,
    pub(super) process: Process,
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
    home: String,
    pub(super) working_dir: String,
    /// Absent if its host user is root, and in records of older versions.
    #[serde(default)]
    id_map: Option<IdMap>,
}

impl Provisioner {
    /// Opens what an earlier run left, of which that of `live` containers stays. Blocks.
    ///
    /// # Errors
    /// What the system says.
    pub(crate) fn open(
        work_dir: &Path,
        (settings, unpacker): (&ProvisionSettings, Unpacker),
        web: allotment_images::Web,
        mut live: BTreeSet<String>,
    ) -> io::Result<Self> {
        let roots = work_dir.join("roots");
        fs::create_dir_all(&roots)?;
        for entry in fs::read_dir(&roots)? {
            let entry = entry?;
            if !live.contains(&*entry.file_name().to_string_lossy()) {
                remove(&entry.path());
            }
        }
        let store = Arc::new(Store::open(&work_dir.join("images"))?);
        let limits = layer::Limits::default();
        let shared = SharedNetworks::recover(&roots, &live);
        live.extend(shared.names());
        let plugins = VolumePlugins {
            sockets: settings.volume_plugins_dir.clone(),
            records: work_dir.join("external"),
        };
        Ok(Self(Arc::new(Inner {
            images: Images::new(web, settings.registries(), store, limits).unpacked_by(unpacker),
            images_max: settings.images_max,
            networks: settings.networks(&work_dir.join("network")),
            opened: OnceCell::new(),
            shared,
            left_mounted: plugins.left_behind(&live),
            plugins,
            roots,
            id_ranges: IdRanges::new(work_dir),
            live,
            cleanups: Mutex::default(),
        })))
    }

    /// The images of this agent.
    pub(crate) fn images(&self) -> &Images {
        &self.0.images
    }

    /// What a container of an earlier run was given.
    pub(super) async fn recover(&self, container: &ContainerId) -> Option<Provided> {
        let name = container.as_str();
        let image = self.recover_image(name);
        let shared = self.0.shared.of(name).map(|(network, _)| network);
        let had_networks = self.0.networks.folder.exists();
        let address = if had_networks {
            let networks = self.networks().await.ok();
            networks.and_then(|networks| networks.address(shared.as_deref().unwrap_or(name)))
        } else {
            None
        };
        let apart = Apart::read(&self.0.roots.join(name));
        let has_more = shared.is_some() || self.0.plugins.records.join(name).exists();
        if image.is_none() && address.is_none() && apart.is_none() && !has_more {
            return None;
        }
        Some(Provided {
            image,
            namespace: None,
            address,
            hostname: None,
            is_alone: false,
            keeps_network: false,
            apart,
        })
    }

    fn recover_image(&self, container: &str) -> Option<Provisioned> {
        let record = fs::read(self.0.roots.join(container).join("record")).ok()?;
        let record: Record = serde_json::from_slice(&record).ok()?;
        let (root, pin) = self.0.images.store().pin(&record.image)?;
        Some(Provisioned {
            root,
            record,
            _pin: pin,
        })
    }

    async fn networks(&self) -> Result<&Networks, String> {
        let open = || Networks::open(self.0.networks.clone(), &self.0.live);
        let opened = self.0.opened.get_or_init(open).await;
        opened.as_ref().map_err(String::clone)
    }

    /// A container is about to be provided for: what it shares with others waits for it.
    pub(super) fn await_container(&self, launch: &Launch) {
        if let Some(executor) = &launch.network.of_executor {
            self.0
                .shared
                .join(executor.as_str(), launch.container.as_str());
        }
    }

    /// Gives a container what it asks for; the core hears of `news` what is waited for.
    ///
    /// # Errors
    /// A sentence.
    pub(super) async fn provide(
        &self,
        launch: &mut Launch,
        (user, sandbox): (&mut User, &Path),
        news: &mpsc::Sender<Input>,
    ) -> Result<Provided, String> {
        let host_user = user.switch.clone();
        if launch.image.is_some() && host_user.is_some() {
            check_host_ports(launch)?;
        }
        self.0.plugins.mount(launch, host_user.as_ref()).await?;
        let container = launch.container.as_str();
        let image = match &launch.image {
            Some(image) => Some((self.pull((&launch.container, image), news).await?, image)),
            None => None,
        };
        let network = &launch.network;
        let shared = self.0.shared.of(container);
        let owner = shared.as_ref().map_or(container, |(name, _)| name);
        let apart = match is_rootless() {
            true if shared.as_ref().is_some_and(|(_, n_members)| *n_members > 1) => {
                return Err(
                    "tasks share a network of their own only where the agent is root; give \
                            them the host's network, or choose another agent"
                        .to_owned(),
                );
            }
            true => Apart::of(network)?,
            false => None,
        };
        let attached = match &network.own {
            Some(own) if !is_rootless() => {
                let request = Request {
                    container: owner.to_owned(),
                    network: own.clone(),
                    ports: network.ports.clone(),
                    hostname: network.hostname.clone(),
                    labels: network.labels.clone(),
                };
                let (networks, folder) = (self.networks().await?, self.0.roots.join(container));
                Some(match shared {
                    Some(_) => self.0.shared.attach(networks, request, &folder).await?,
                    None => networks.attach(request).await?,
                })
            }
            _ => None,
        };
        let hostname = network.hostname.clone().or_else(|| {
            // As Docker names containers.
            let short = || owner.chars().filter(|c| *c != '-').take(12).collect();
            network.own.as_ref().map(|_| short())
        });
        let image = match image {
            Some((image, asked)) => {
                let dns = attached.as_ref().map(|attached| attached.dns.clone());
                let dns = dns.or_else(|| apart.as_ref().and_then(Apart::dns));
                let own = attached.as_ref().map(|attached| &attached.addresses[..]);
                let files = Files::of(hostname.as_deref(), network, (own, dns.as_ref()));
                let root = self.0.roots.join(container);
                let this = self.clone();
                let (asked, sandbox) = (asked.clone(), sandbox.to_owned());
                let made = spawn_blocking(move || {
                    make(
                        &this.0,
                        (&image, &asked),
                        host_user,
                        (&root, &sandbox),
                        &files,
                    )
                });
                Some(made.await.map_err(|error| error.to_string())??)
            }
            None => None,
        };
        if let Some(image) = &image {
            *user = image.record.user();
        }
        if let Some(apart) = &apart {
            let written = apart.write(&self.0.roots.join(container));
            written.map_err(|error| format!("cannot write down the container's ports: {error}"))?;
        }
        let address = attached.as_ref().and_then(|a| a.addresses.first().copied());
        Ok(Provided {
            image,
            is_alone: attached.is_some() && address.is_none(),
            keeps_network: false,
            apart,
            namespace: attached.map(|attached| attached.namespace),
            address,
            hostname,
        })
    }

    async fn pull(
        &self,
        (container, image): (&ContainerId, &Image),
        news: &mpsc::Sender<Input>,
    ) -> Result<allotment_images::Pulled, String> {
        let images = match &image.login {
            None => self.0.images.clone(),
            Some(login) => {
                let text = String::from_utf8_lossy(login);
                let config = DockerConfig::parse(&text).map_err(|why| {
                    format!("the login that came with the task cannot be read: {why}")
                })?;
                self.0.images.with_login(config)
            }
        };
        let pulling = images.pull(&image.name, image.anew);
        tokio::pin!(pulling);
        let pulled = loop {
            tokio::select! {
                pulled = &mut pulling => break pulled,
                () = tokio::time::sleep(NEWS_INTERVAL) => {
                    let progress = images.progress(&image.name).unwrap_or_default();
                    let message = format!("pulling {}: {progress}", image.name);
                    let container = container.clone();
                    let _ = news.send(Input::Preparing { container, message }).await;
                }
            }
        };
        let pulled = pulled.map_err(|error| error.to_string())?;
        self.sweep();
        Ok(pulled)
    }

    /// Deletes images that nobody uses where there are too many.
    fn sweep(&self) {
        let (store, max) = (Arc::clone(self.0.images.store()), self.0.images_max);
        if store.used_bytes() > max {
            spawn_blocking(move || {
                for image in store.sweep(max) {
                    tracing::info!(image = ?image.names, "an image that nobody uses is deleted");
                }
            });
        }
    }

    /// A container is over: what it had is taken back.
    pub(super) fn take_back(&self, container: &ContainerId, provided: Option<Provided>) {
        let (this, name) = (self.clone(), container.as_str().to_owned());
        let keeps_network = provided.as_ref().is_some_and(|p| p.keeps_network);
        let deserted = self.0.shared.leave(&name);
        let mut cleanups = self.cleanups();
        // Forgets those that are done.
        while cleanups.try_join_next().is_some() {}
        cleanups.spawn(async move {
            match this.0.opened.get() {
                Some(Ok(networks)) if keeps_network => networks.detach_unchanged(&name).await,
                Some(Ok(networks)) => networks.detach(&name).await,
                Some(Err(_)) | None => {}
            }
            if let (Some(Ok(networks)), Some(deserted)) = (this.0.opened.get(), deserted) {
                networks.detach(&deserted).await;
            }
            this.0.plugins.unmount(&name).await;
            let root = this.0.roots.join(&name);
            let _ = spawn_blocking(move || {
                remove(&root);
                drop(provided);
            })
            .await;
        });
    }

    fn cleanups(&self) -> MutexGuard<'_, JoinSet<()>> {
        let cleanups = self.0.cleanups.lock();
        cleanups.unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens the networks of an earlier run, so that nothing of containers that ended meanwhile stays.
    pub(crate) async fn tidy(&self) {
        for container in self.0.left_mounted.clone() {
            let this = self.clone();
            self.cleanups()
                .spawn(async move { this.0.plugins.unmount(&container).await });
        }
        if self.0.networks.folder.exists()
            && let Err(error) = self.networks().await
        {
            tracing::warn!(%error, "networks of an earlier run cannot be looked after");
        }
    }

    /// Leaves nothing on the machine but images, when the agent goes for good.
    pub(crate) async fn leave(&self) {
        let cleanups = std::mem::take(&mut *self.cleanups());
        cleanups.join_all().await;
        if let Some(Ok(networks)) = self.0.opened.get() {
            networks.leave().await;
        }
    }

    /// The folder with what a container changed of its image.
    pub(super) fn changes(&self, container: &ContainerId) -> PathBuf {
        self.0.roots.join(container.as_str()).join("upper")
    }
}

impl Record {
    pub(super) fn user(&self) -> User {
        let ids = (self.uid, self.gid, self.groups.clone());
        User::in_image(self.home.clone(), ids, self.id_map.clone())
    }

    /// The variables of a program in this image that is given `set`.
    pub(super) fn environment(&self, set: &[(String, String)]) -> Vec<(String, String)> {
        let set: BTreeMap<String, String> = set.iter().cloned().collect();
        self.process
            .environment(&self.home, &set)
            .into_iter()
            .collect()
    }
}

/// Files that a container finds in `/etc`.
struct Files([(&'static str, String); 3]);

impl Files {
    fn of(
        hostname: Option<&str>,
        network: &Network,
        (addresses, dns): (Option<&[IpAddr]>, Option<&Dns>),
    ) -> Self {
        let machines = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let name = hostname.map_or_else(|| machines("/etc/hostname"), |name| format!("{name}\n"));
        let mut hosts = match addresses {
            None => machines("/etc/hosts"),
            Some(addresses) => {
                let own = addresses.iter();
                let own = own.map(|address| format!("{address}\t{}\n", name.trim()));
                "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n".to_owned()
                    + &own.collect::<String>()
            }
        };
        if !hosts.ends_with('\n') {
            hosts.push('\n');
        }
        for (name, address) in &network.hosts {
            hosts.push_str(&format!("{address}\t{name}\n"));
        }
        let asked = (network.dns != Dns::default()).then_some(&network.dns);
        let resolv = match asked.or(dns) {
            None => machines("/etc/resolv.conf"),
            Some(dns) => resolv(dns),
        };
        Self([
            ("hosts", hosts),
            ("hostname", name),
            ("resolv.conf", resolv),
        ])
    }
}

fn resolv(dns: &Dns) -> String {
    let servers = dns.servers.iter();
    let mut text: String = servers
        .map(|server| format!("nameserver {server}\n"))
        .collect();
    for (word, values) in [("search", &dns.search), ("options", &dns.options)] {
        if !values.is_empty() {
            text.push_str(&format!("{word} {}\n", values.join(" ")));
        }
    }
    text
}

/// Capabilities in a user namespace do not apply to the host's network.
fn check_host_ports(launch: &Launch) -> Result<(), String> {
    let lowest = launch.resources.ports().numbers().next();
    let Some(lowest) = lowest.filter(|port| *port < 1024 && launch.network.own.is_none()) else {
        return Ok(());
    };
    let start = fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start");
    let start = start.ok().and_then(|text| text.trim().parse().ok());
    if lowest >= start.unwrap_or(1024) {
        return Ok(());
    }
    Err(format!(
        "only the host user root can bind port {lowest} on the host's network; publish the port \
         from a bridge network, or lower the sysctl net.ipv4.ip_unprivileged_port_start"
    ))
}

/// Makes the folders of a container with an image, and gives it its sandbox. Blocks.
fn make(
    provisioner: &Inner,
    (image, asked): (&allotment_images::Image, &Image),
    host_user: Option<Switch>,
    (folder, sandbox): (&Path, &Path),
    files: &Files,
) -> Result<Provisioned, String> {
    let (root, pin) = provisioner
        .images
        .store()
        .pin(&image.id)
        .ok_or_else(|| format!("{} was deleted just now; start the task again", asked.name))?;
    let user = asked.user.as_deref().unwrap_or(&image.process.user);
    let Identity {
        uid,
        gid,
        groups,
        home,
    } = identity(user, &root.text("etc/passwd"), &root.text("etc/group"))
        .map_err(|why| format!("{}: {why}", asked.name))?;
    let mut process = image.process.clone();
    if let Some(entrypoint) = &asked.entrypoint {
        process.entrypoint.clone_from(entrypoint);
        process.cmd.clear();
    }
    let of_image = (!process.working_dir.is_empty()).then_some(&process.working_dir);
    let otherwise = if asked.in_sandbox { SANDBOX } else { "/" };
    let working_dir = asked.working_dir.as_ref().or(of_image);
    let working_dir = working_dir.map_or(otherwise, String::as_str).to_owned();
    let id_map = match host_user {
        Some((host_uid, host_gid, host_groups)) => {
            let base = provisioner.id_ranges.base_of(host_uid)?;
            Some(IdMap {
                uids: Mapping {
                    main: uid,
                    host: host_uid,
                    base,
                },
                gids: Mapping {
                    main: gid,
                    host: host_gid,
                    base,
                },
                host_groups,
            })
        }
        None => None,
    };
    let record = Record {
        id_map,
        image: image.id.clone(),
        process,
        uid,
        gid,
        groups,
        home,
        working_dir,
    };
    let written = (|| -> io::Result<()> {
        for part in ["upper", "work", "root", "etc"] {
            fs::create_dir_all(folder.join(part))?;
        }
        for (name, text) in &files.0 {
            fs::write(folder.join("etc").join(name), text)?;
        }
        let give = |path: &Path, (uid, gid)| {
            chown(path, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))
        };
        if let Some(id_map) = &record.id_map {
            give(&folder.join("upper"), id_map.root())?;
            for (name, _) in &files.0 {
                give(&folder.join("etc").join(name), id_map.root())?;
            }
        } else if !is_rootless() {
            give(sandbox, (uid, gid))?;
        }
        fs::write(folder.join("record"), serde_json::to_vec(&record)?)
    })();
    written.map_err(|error| format!("cannot make the container's folders: {error}"))?;
    Ok(Provisioned {
        root,
        record,
        _pin: pin,
    })
}

impl Provisioned {
    /// Who runs in it: whom the container was made for, or another one that it knows.
    ///
    /// # Errors
    /// It knows no such user.
    pub(super) fn user(&self, asked: Option<&str>) -> Result<User, String> {
        let Some(asked) = asked else {
            return Ok(self.record.user());
        };
        let (passwd, group) = (self.root.text("etc/passwd"), self.root.text("etc/group"));
        let identity = identity(asked, &passwd, &group)?;
        let ids = (identity.uid, identity.gid, identity.groups);
        Ok(User::in_image(
            identity.home,
            ids,
            self.record.id_map.clone(),
        ))
    }

    /// What the launcher makes a container's root of.
    pub(super) fn to_wire(&self, container: &ContainerId, asked: &Image) -> messages::Root {
        messages::Root {
            layers_dir: self.root.layers_dir.as_os_str().as_encoded_bytes().to_vec(),
            layers: self.root.layers.clone(),
            // Both lie in the work folder.
            folder: format!("../../roots/{container}"),
            read_only: asked.read_only,
            tmpfs: asked.tmpfs.clone(),
        }
    }

    /// The program and its arguments, where the task leaves them to the image.
    ///
    /// # Errors
    /// The image names none.
    pub(super) fn command(
        &self,
        image: &Image,
        arguments: &[String],
    ) -> Result<Vec<String>, String> {
        // Only containers of type MESOS start in their sandbox, and only they follow Mesos' rules.
        let asked = if image.in_sandbox {
            Asked::Arguments(arguments)
        } else {
            Asked::Words(arguments)
        };
        self.record.process.command(asked)
    }
}

/// The number of the signal that ends a program kindly, as images write it; 0 for SIGTERM to all.
pub(super) fn stop_signal(text: &str) -> i32 {
    let name = text.trim().to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    let real_time = |text: &str, from: i32| text.parse().map_or(0, |n: i32| from + n);
    if let Ok(number) = name.parse::<i32>() {
        return if (1..=64).contains(&number) && number != libc::SIGTERM {
            number
        } else {
            0
        };
    }
    if let Some(above) = name.strip_prefix("RTMIN") {
        return real_time(above.trim_start_matches('+'), libc::SIGRTMIN());
    }
    match format!("SIG{name}").parse::<nix::sys::signal::Signal>() {
        Ok(nix::sys::signal::Signal::SIGTERM) | Err(_) => 0,
        Ok(signal) => signal as i32,
    }
}

fn remove(folder: &Path) {
    if let Err(error) = remove_all(folder) {
        tracing::warn!(folder = %folder.display(), %error, "what a container left of its image stays");
    }
}
