//! What an operator says of images and networks.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use allotment_images::login::Logins;
use allotment_images::{Registries, Tags};
use allotment_network::Subnet;

use crate::fetcher::{self, FetcherSettings};

/// Settings of images and networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProvisionSettings {
    /// Docker's `config.json` with credentials for registries (Mesos' `--docker_config`).
    pub docker_config: Option<PathBuf>,
    /// Registries, `host[:port]`, that speak HTTP without encryption, beside those on this machine.
    pub plain_http: Vec<String>,
    /// Who is asked before a registry itself, in order.
    pub mirrors: BTreeMap<String, Vec<String>>,
    /// Bytes that all images may have; beyond, those unused for longest go. Those in use stay.
    pub images_max: u64,
    /// The range that containers' addresses come from.
    pub network_pool: Subnet,
    /// Where CNI configurations are (Mesos' `--network_cni_config_dir`).
    pub cni_config_dir: Option<PathBuf>,
    /// Where CNI plugins are (Mesos' `--network_cni_plugins_dir`).
    pub cni_plugin_dirs: Vec<PathBuf>,
    /// Where Docker's volume plugins are.
    pub volume_plugins: PluginPlaces,
}

/// Where to look for Docker's volume plugins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PluginPlaces {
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
            cni_config_dir: None,
            volume_plugins: PluginPlaces {
                dirs: Vec::new(),
                docker_root: "/var/lib/docker".into(),
            },
            cni_plugin_dirs: ["/opt/cni/bin", "/usr/lib/cni"].map(PathBuf::from).to_vec(),
        }
    }
}

impl ProvisionSettings {
    /// Asks registries what tags mean, as an agent with these settings would.
    pub fn tags(&self, web: FetcherSettings) -> Tags {
        Tags::new(fetcher::web(web), self.registries())
    }

    pub(crate) fn registries(&self) -> Registries {
        Registries {
            plain_http: self.plain_http.clone(),
            mirrors: self.mirrors.clone(),
            logins: self
                .docker_config
                .clone()
                .map_or(Logins::None, Logins::File),
        }
    }

    pub(crate) fn networks(&self, folder: &Path) -> allotment_network::Settings {
        allotment_network::Settings {
            folder: folder.to_owned(),
            pool: self.network_pool,
            cni_config_dir: self.cni_config_dir.clone(),
            cni_plugin_dirs: self.cni_plugin_dirs.clone(),
        }
    }
}
