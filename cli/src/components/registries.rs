//! Image registry flags, shared by the agent and the services framework.

use std::path::PathBuf;

use allotment_agent::ProvisionSettings;

/// Where images come from.
#[derive(Debug, clap::Args)]
pub(super) struct RegistryFlags {
    /// Read registry credentials from this Docker config.json [default: none]
    #[arg(long, value_name = "FILE")]
    docker_config: Option<PathBuf>,
    /// Allow plaintext HTTP to these registries [default: only registries on this machine]
    #[arg(long, value_name = "HOST[:PORT],...", value_delimiter = ',')]
    insecure_registries: Vec<String>,
    /// Try a mirror before a registry, such as docker.io=mirror.example:5000 (repeatable)
    /// [default: none]
    #[arg(long, value_name = "REGISTRY=HOST", value_parser = mirror)]
    registry_mirror: Vec<(String, String)>,
}

impl RegistryFlags {
    pub(super) fn apply(self, settings: &mut ProvisionSettings) {
        settings.docker_config = self.docker_config;
        settings.plain_http = self.insecure_registries;
        for (registry, mirror) in self.registry_mirror {
            settings.mirrors.entry(registry).or_default().push(mirror);
        }
    }
}

/// `docker.io=mirror.example:5000`.
fn mirror(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((registry, mirror)) if !registry.is_empty() && !mirror.is_empty() => {
            let mirror = mirror.split_once("://").map_or(mirror, |(_, host)| host);
            Ok((registry.to_owned(), mirror.trim_end_matches('/').to_owned()))
        }
        _ => Err(
            "specify a registry and its mirror, such as docker.io=mirror.example:5000".to_owned(),
        ),
    }
}
