//! The operator's settings for images and networks.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use allotment_images::login::Logins;
use allotment_images::{RegistrySettings, TagResolver};
use allotment_network::{ClusterSettings, Subnet};

use crate::fetcher::{self, FetcherSettings};

/// Settings of images and networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProvisionSettings {
    /// Docker's `config.json` with credentials for registries (Mesos' `--docker_config`).
    pub docker_config: Option<PathBuf>,
    /// Registries, `host[:port]`, that use plaintext HTTP, in addition to those on this machine.
    pub plain_http: Vec<String>,
    /// For each registry, the mirrors to try first, in order.
    pub mirrors: BTreeMap<String, Vec<String>>,
    /// The total size limit of all images, in bytes. Above it, the least recently used images are
    /// removed. Images in use are kept.
    pub images_max: u64,
    /// The range that containers' addresses come from.
    pub network_pool: Subnet,
    /// Whether the agent takes part in the cluster network.
    pub cluster_network: bool,
    /// The address at which other agents reach this agent's tunnel; `None`: its advertised address,
    /// unless that is loopback.
    pub network_address: Option<Ipv4Addr>,
    /// The directory of CNI configurations (Mesos' `--network_cni_config_dir`).
    pub cni_config_dir: Option<PathBuf>,
    /// The directories of CNI plugins (Mesos' `--network_cni_plugins_dir`).
    pub cni_plugin_dirs: Vec<PathBuf>,
    /// The locations of Docker's volume plugins.
    pub volume_plugins: VolumePluginPaths,
}

/// Where to look for Docker's volume plugins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumePluginPaths {
    /// Directories with sockets, `.spec` and `.json` files; empty: no external volumes.
    pub dirs: Vec<PathBuf>,
    /// Docker's data root, which holds the mounts of managed plugins.
    pub docker_root: PathBuf,
}

impl Default for ProvisionSettings {
    fn default() -> Self {
        Self {
            docker_config: None,
            plain_http: Vec::new(),
            mirrors: BTreeMap::new(),
            images_max: 20 << 30,
            network_pool: Subnet::around([10, 213, 0, 0].into(), 16),
            cluster_network: true,
            network_address: None,
            cni_config_dir: None,
            volume_plugins: VolumePluginPaths {
                dirs: Vec::new(),
                docker_root: "/var/lib/docker".into(),
            },
            cni_plugin_dirs: ["/opt/cni/bin", "/usr/lib/cni"].map(PathBuf::from).to_vec(),
        }
    }
}

impl ProvisionSettings {
    /// A resolver that looks up image tags in registries as an agent with these settings would.
    pub fn tags(&self, web: FetcherSettings) -> TagResolver {
        TagResolver::new(
            fetcher::web(web, allotment_security::Credentials::none()),
            self.registries(),
        )
    }

    pub(crate) fn registries(&self) -> RegistrySettings {
        RegistrySettings {
            plain_http: self.plain_http.clone(),
            mirrors: self.mirrors.clone(),
            logins: self
                .docker_config
                .clone()
                .map_or(Logins::None, Logins::File),
        }
    }

    pub(crate) fn networks(
        &self,
        directory: &Path,
        cluster: Option<ClusterSettings>,
    ) -> allotment_network::AgentNetworkSettings {
        allotment_network::AgentNetworkSettings {
            directory: directory.to_owned(),
            pool: self.network_pool,
            cni_config_dir: self.cni_config_dir.clone(),
            cni_plugin_dirs: self.cni_plugin_dirs.clone(),
            cluster,
        }
    }
}
