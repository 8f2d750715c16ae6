//! Finds a Docker volume plugin by its name, and its mount points on the host.

use std::fs;
use std::path::{Component, Path, PathBuf};
use std::pin::Pin;

use allotment_security::http::Duplex;
use anyhow::{Context as _, bail, ensure};
use serde_json::Value;
use tokio::net::{TcpStream, UnixStream};

use crate::provisioning::VolumePluginPaths;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum VolumePlugin {
    /// A process of the host behind a Unix socket.
    Unix(PathBuf),
    /// A process of the host behind `host:port`.
    Tcp(String),
    /// From `docker plugin install`. It runs in a container and reports paths of that container.
    Managed {
        socket: PathBuf,
        /// `DOCKER_ROOT/plugins/ID`, which holds `rootfs` and `propagated-mount`.
        plugin_directory: PathBuf,
        /// Where the plugin sees `propagated-mount`.
        propagated: Option<PathBuf>,
    },
}

impl VolumePlugin {
    /// Searches again at each call, because plugins can be added and removed while the agent runs.
    pub(super) fn find(paths: &VolumePluginPaths, driver: &str) -> anyhow::Result<Self> {
        ensure!(
            !paths.dirs.is_empty(),
            "volume plugins are disabled on this agent; start it with --volume-plugins-dir"
        );
        for dir in &paths.dirs {
            if let Some(plugin) = find_legacy_plugin(dir, driver)? {
                return Ok(plugin);
            }
            if let Some(plugin) = find_managed_plugin(dir, &paths.docker_root, driver)? {
                return Ok(plugin);
            }
        }
        let dirs: Vec<_> = paths.dirs.iter().map(|dir| dir.to_string_lossy()).collect();
        bail!(
            "no plugin listens at {driver}.sock, and none is named {driver}, in {}; start or enable \
             the plugin, or add its directory with --volume-plugins-dir",
            dirs.join(", ")
        )
    }

    pub(super) async fn connect(&self) -> anyhow::Result<Pin<Box<dyn Duplex>>> {
        Ok(match self {
            Self::Unix(socket) | Self::Managed { socket, .. } => {
                let stream = UnixStream::connect(socket).await;
                Box::pin(
                    stream.with_context(|| format!("no plugin listens at {}", socket.display()))?,
                )
            }
            Self::Tcp(address) => {
                let stream = TcpStream::connect(address).await;
                Box::pin(stream.with_context(|| format!("no plugin listens at {address}"))?)
            }
        })
    }

    /// The host's path of a mount point that the plugin returned.
    pub(super) fn host_path(&self, mountpoint: &str) -> anyhow::Result<String> {
        let path = Path::new(mountpoint);
        let Ok(relative) = path.strip_prefix("/") else {
            bail!("the plugin returned the mount point {mountpoint:?}, which is not absolute");
        };
        let Self::Managed {
            plugin_directory,
            propagated,
            ..
        } = self
        else {
            return Ok(mountpoint.to_owned());
        };
        ensure!(
            path.components().all(|part| part != Component::ParentDir),
            "the plugin returned the mount point {mountpoint:?}, which contains `..`"
        );
        let path = match propagated.as_ref().map(|mount| path.strip_prefix(mount)) {
            Some(Ok(below)) => plugin_directory.join("propagated-mount").join(below),
            _ => plugin_directory.join("rootfs").join(relative),
        };
        Ok(path.to_string_lossy().into_owned())
    }
}

/// `NAME.sock`, `NAME.spec` or `NAME.json`, in `dir` or in its subdirectory `NAME`.
fn find_legacy_plugin(dir: &Path, driver: &str) -> anyhow::Result<Option<VolumePlugin>> {
    if !is_file_name(driver) {
        return Ok(None);
    }
    let file = |extension: &str| {
        let dirs = [dir.to_owned(), dir.join(driver)];
        let files = dirs.map(|dir| dir.join(format!("{driver}.{extension}")));
        files.into_iter().find(|file| file.exists())
    };
    if let Some(socket) = file("sock") {
        return Ok(Some(VolumePlugin::Unix(socket)));
    }
    let (file, address) = if let Some(spec) = file("spec") {
        let text = fs::read_to_string(&spec);
        let text = text.with_context(|| format!("cannot read {}", spec.display()))?;
        (spec, text.trim().to_owned())
    } else if let Some(file) = file("json") {
        let spec = read_json(&file)?;
        ensure!(
            spec["TLSConfig"].is_null(),
            "{} has a TLSConfig, which is not supported; use a Unix socket",
            file.display()
        );
        (file, spec["Addr"].as_str().unwrap_or_default().to_owned())
    } else {
        return Ok(None);
    };
    Ok(Some(match address.split_once("://") {
        Some(("unix", socket)) => VolumePlugin::Unix(socket.into()),
        Some(("tcp" | "http", host)) => VolumePlugin::Tcp(host.trim_end_matches('/').to_owned()),
        _ => bail!(
            "{} has the invalid address {address:?}; write unix:///PATH or tcp://HOST:PORT",
            file.display()
        ),
    }))
}

/// The plugin in a subdirectory `ID` of `dir` whose name or alias is `driver`, or else the only one
/// whose socket is `DRIVER.sock`.
fn find_managed_plugin(
    dir: &Path,
    docker_root: &Path,
    driver: &str,
) -> anyhow::Result<Option<VolumePlugin>> {
    let own_socket = format!("{driver}.sock");
    let mut by_socket = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let plugin_directory = docker_root.join("plugins").join(entry.file_name());
        let has_own_socket = is_file_name(driver) && entry.path().join(&own_socket).exists();
        let config = match read_json(&plugin_directory.join("config.json")) {
            Ok(config) => config,
            Err(error) if has_own_socket => {
                return Err(error.context("set --docker-data-root to Docker's data root"));
            }
            Err(_) => continue,
        };
        let described = &config["plugin"];
        let socket = described["Config"]["Interface"]["Socket"].as_str();
        let propagated = described["Config"]["PropagatedMount"].as_str();
        let plugin = VolumePlugin::Managed {
            socket: entry.path().join(socket.unwrap_or(&own_socket)),
            plugin_directory,
            propagated: propagated
                .filter(|path| !path.is_empty())
                .map(|path| Path::new("/").join(path)),
        };
        let name = described["Name"].as_str().unwrap_or_default();
        if name == driver || name.strip_suffix(":latest") == Some(driver) {
            return Ok(Some(plugin));
        }
        by_socket.extend(has_own_socket.then_some(plugin));
    }
    ensure!(
        by_socket.len() < 2,
        "{} managed plugins have the socket {own_socket}; use the name from `docker plugin ls`",
        by_socket.len()
    );
    Ok(by_socket.pop())
}

/// A name such as `vieux/sshfs` is only ever compared, so that a task cannot choose a socket by path.
fn is_file_name(driver: &str) -> bool {
    !driver.contains('/')
}

fn read_json(file: &Path) -> anyhow::Result<Value> {
    let read = || anyhow::Ok(serde_json::from_slice(&fs::read(file)?)?);
    read().with_context(|| format!("cannot read {}", file.display()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    struct TestPluginHost(tempfile::TempDir);

    impl TestPluginHost {
        fn write(&self, path: &str, text: &str) -> PathBuf {
            let path = self.0.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            path
        }

        fn install(&self, id: &str, name: &str) {
            self.write(&format!("run/{id}/disks.sock"), "");
            let config = json!({"plugin": {"Name": name, "Config": {
                "Interface": {"Socket": "disks.sock"}, "PropagatedMount": "/mnt/volumes"}}});
            self.write(
                &format!("docker/plugins/{id}/config.json"),
                &config.to_string(),
            );
        }

        fn find(&self, driver: &str) -> Result<VolumePlugin, String> {
            let paths = VolumePluginPaths {
                dirs: ["run", "etc"].map(|dir| self.0.path().join(dir)).into(),
                docker_root: self.0.path().join("docker"),
            };
            VolumePlugin::find(&paths, driver).map_err(|error| format!("{error:#}"))
        }
    }

    #[test]
    fn a_managed_plugins_mount_points_are_below_dockers_data_root() {
        let host = TestPluginHost(tempfile::tempdir().unwrap());
        host.install("1a", "acme/disks:latest");
        let on_host = |driver, path| {
            let path = host
                .find(driver)?
                .host_path(path)
                .map_err(|error| error.to_string())?;
            Ok::<_, String>(path.replace(host.0.path().to_str().unwrap(), ""))
        };
        for (inside, outside) in [
            ("/mnt/volumes/v", "/docker/plugins/1a/propagated-mount/v"),
            (
                "/mnt/volumes2/v",
                "/docker/plugins/1a/rootfs/mnt/volumes2/v",
            ),
        ] {
            assert_eq!(on_host("disks", inside).unwrap(), outside);
            assert_eq!(on_host("acme/disks", inside).unwrap(), outside);
        }
        assert!(
            on_host("disks", "/mnt/volumes/../../x")
                .unwrap_err()
                .contains("..")
        );
        assert!(host.find("1a/disks").is_err());
        host.install("2b", "fast:latest");
        assert_eq!(
            on_host("fast", "/v").unwrap(),
            "/docker/plugins/2b/rootfs/v"
        );
        assert!(
            host.find("disks")
                .unwrap_err()
                .contains("2 managed plugins")
        );
        host.write("run/3c/lost.sock", "");
        assert!(
            host.find("lost")
                .unwrap_err()
                .contains("--docker-data-root")
        );
    }

    #[test]
    fn legacy_plugins_are_found_by_socket_spec_and_json() {
        let host = TestPluginHost(tempfile::tempdir().unwrap());
        let socket = host.write("run/a/a.sock", "");
        assert_eq!(host.find("a"), Ok(VolumePlugin::Unix(socket)));
        host.write("etc/b.spec", "unix:///b.sock\n");
        assert_eq!(host.find("b"), Ok(VolumePlugin::Unix("/b.sock".into())));
        host.write(
            "etc/c.json",
            r#"{"Name": "c", "Addr": "tcp://127.0.0.1:9"}"#,
        );
        assert_eq!(
            host.find("c"),
            Ok(VolumePlugin::Tcp("127.0.0.1:9".to_owned()))
        );
        host.write("etc/d.spec", "https://127.0.0.1:9");
        assert!(host.find("d").unwrap_err().contains("tcp://HOST:PORT"));
        assert!(host.find("e").unwrap_err().contains("e.sock"));
    }
}
