//! Mounts and unmounts external volumes: through the sockets of Docker's volume plugins, or itself for
//! NFS.
//!
//! Each mount is recorded before it is requested, so that the next agent can unmount the volumes of
//! containers that exited in the meantime. Volumes are never removed.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use allotment_images::internal::NfsVolume;
use allotment_security::http::{Body, ask};
use anyhow::Context as _;
use http_body_util::{BodyExt, Limited};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use super::error::VolumeProvisionError;
use super::nfs_mounts::{mount_export, mount_point, unmount_export};
use super::plugin_discovery::VolumePlugin;
use super::volume_owner::is_unused;
use crate::fetcher::FetchUser;
use crate::provisioning::VolumePluginPaths;
use crate::spec::confinement::MountSource;
use crate::spec::{ContainerLaunch, external};

/// Attaching a cloud disk takes up to about a minute.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// A response holds only a path or an error message.
const RESPONSE_LEN_MAX: usize = 64 * 1024;

/// The driver in the record of an NFS mount, whose name is its mount point. No plugin has this name.
const NFS_DRIVER: &str = "/nfs";

#[derive(Debug)]
pub(super) struct VolumePlugins {
    pub(super) paths: VolumePluginPaths,
    /// Holds a file for each container with volumes.
    pub(super) records: PathBuf,
    /// The exports that tasks may mount, separated by commas.
    pub(super) nfs_exports: OnceLock<String>,
}

impl VolumePlugins {
    /// Creates and mounts a container's external volumes, and replaces each source with its path on
    /// the host.
    pub(super) async fn mount(
        &self,
        launch: &mut ContainerLaunch,
        host_user: Option<&FetchUser>,
    ) -> Result<(), VolumeProvisionError> {
        let container = launch.container.as_str();
        let mut recorded = Vec::new();
        let mut record = |driver: &str, name: &str| {
            recorded.push((driver.to_owned(), name.to_owned()));
            super::permissions::make_private(&self.records)?;
            fs::write(self.records.join(container), serde_json::to_vec(&recorded)?)
        };
        let volumes = &mut launch.confinement.volumes;
        let n_described = volumes.len();
        volumes.extend(external::from_environment(&launch.environment)?);
        let is_docker = launch.image.as_ref().is_some_and(|image| !image.in_sandbox);
        for (index, volume) in volumes.iter_mut().enumerate() {
            let Some(MountSource::External(external)) = &volume.source else {
                continue;
            };
            let (driver, name) = (&external.driver, &external.name);
            let (nfs, mut may_fill) = (NfsVolume::parse(driver, &external.options), true);
            let mounted = async {
                if let Some(nfs) = nfs.transpose()? {
                    may_fill = !nfs.no_copy && !nfs.is_read_only;
                    let target = mount_point(container, index);
                    let host_path = target.to_string_lossy().into_owned();
                    record(NFS_DRIVER, &host_path)?;
                    let allowed = self.nfs_exports.get().cloned().unwrap_or_default();
                    let server = nfs.server.clone();
                    let mounting = spawn_blocking(move || mount_export(&nfs, &allowed, &target));
                    let mounted = tokio::time::timeout(RESPONSE_TIMEOUT, mounting).await;
                    mounted
                        .with_context(|| format!("the server {server} did not respond"))???;
                    return Ok(host_path);
                }
                let plugin = VolumePlugin::find(&self.paths, driver)?;
                let by_name = json!({ "Name": name });
                if call(&plugin, "Get", &by_name).await.is_err() {
                    let create = json!({ "Name": name, "Opts": external.options });
                    call(&plugin, "Create", &create).await?;
                }
                record(driver, name)?;
                let mount = json!({ "Name": name, "ID": container });
                let response = call(&plugin, "Mount", &mount).await?;
                plugin.host_path(response["Mountpoint"].as_str().unwrap_or_default())
            };
            let host_path =
                mounted
                    .await
                    .map_err(|error| VolumeProvisionError::ExternalUnavailable {
                        name: name.clone(),
                        driver: driver.clone(),
                        error,
                    })?;
            if let Some((uid, gid, _)) = host_user.filter(|_| may_fill && !volume.read_only)
                && is_unused(Path::new(&host_path))
                && let Err(error) = chown(&host_path, Some(*uid), Some(*gid))
            {
                tracing::warn!(driver, name, %error, "cannot change the owner of a new external volume to its task's user");
            }
            volume.populate |= may_fill && is_docker && index >= n_described;
            volume.source = Some(MountSource::Persistent(host_path));
        }
        Ok(())
    }

    /// Unmounts a container's volumes. If a plugin is unreachable, the next agent retries.
    pub(super) async fn unmount(&self, container: &str) {
        let record = self.records.join(container);
        let Ok(bytes) = fs::read(&record) else {
            return;
        };
        let volumes: Vec<(String, String)> = serde_json::from_slice(&bytes).unwrap_or_default();
        let mut needs_retry = false;
        for (driver, name) in volumes {
            let unmount = json!({ "Name": name, "ID": container });
            let unmounted = async {
                if driver == NFS_DRIVER {
                    let target = PathBuf::from(&name);
                    spawn_blocking(move || unmount_export(&target)).await??;
                    return Ok(Value::Null);
                }
                call(
                    &VolumePlugin::find(&self.paths, &driver)?,
                    "Unmount",
                    &unmount,
                )
                .await
            };
            if let Err(error) = unmounted.await {
                needs_retry |= !error.is::<VolumePluginError>();
                tracing::warn!(driver, name, %error, "an external volume may still be mounted");
            }
        }
        if !needs_retry {
            let _ = fs::remove_file(record);
        }
    }

    /// The containers with volumes that are not among the `live` ones.
    pub(super) fn orphaned_containers(&self, live: &BTreeSet<String>) -> Vec<String> {
        let files = fs::read_dir(&self.records).into_iter().flatten().flatten();
        let names = files.filter_map(|file| file.file_name().into_string().ok());
        names.filter(|name| !live.contains(name)).collect()
    }
}

async fn call(plugin: &VolumePlugin, method: &str, body: &Value) -> anyhow::Result<Value> {
    let exchange = async {
        let stream = plugin.connect().await?;
        let request = http::Request::post(format!("/VolumeDriver.{method}"))
            .header(http::header::HOST, "plugin")
            .header(http::header::CONTENT_TYPE, "application/json")
            .body(Body::from(body.to_string()))?;
        let (head, body) = ask(stream, request).await?.into_parts();
        let body = Limited::new(body, RESPONSE_LEN_MAX).collect().await;
        let body = body.map_err(|error| anyhow::anyhow!(error))?.to_bytes();
        let response: Value = serde_json::from_slice(&body).unwrap_or_default();
        match response["Err"].as_str() {
            Some(message) if !message.is_empty() => {
                Err(VolumePluginError(message.to_owned()).into())
            }
            _ if !head.status.is_success() => {
                Err(VolumePluginError(head.status.to_string()).into())
            }
            _ => Ok(response),
        }
    };
    let answered = tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await;
    answered.context("the plugin did not respond")?
}

#[derive(Debug, thiserror::Error)]
#[error("the plugin returned an error: {0}")]
struct VolumePluginError(String);
