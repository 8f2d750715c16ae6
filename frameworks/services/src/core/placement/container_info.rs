//! Converts an app's container to Mesos' messages: image, volumes and networks.
//!
//! Docker containers are described by [`DockerInfo`], and Mesos containers by an image and separate
//! networks. Agents treat both alike. Secrets are passed by reference and filled in by the I/O
//! layer, so that none is in the store.

use std::borrow::Cow;

use allotment_framework_sdk::api::{Command, ContainerInfo};
use allotment_proto::mesos::container_info::docker_info::{self, Network as DockerNetwork};
use allotment_proto::mesos::container_info::{DockerInfo, MesosInfo, Type};
use allotment_proto::mesos::{self, image, linux_info, network_info, secret, volume};
use allotment_proto::mesos::{
    Image, NetworkInfo, Parameter, Secret, TtyInfo, Volume as WireVolume,
};
use prost::Message as _;

use crate::core::app::AppDefinition;
use crate::core::container::{
    AppContainer, AppContainerType, AppDockerInfo, AppNetwork, AppVolume, AppVolumeMode, LinuxInfo,
    NetworkMode,
};
use crate::core::names::ALIAS_PARAMETERS;
use crate::core::ports::{InstancePort, to_wire_labels};

/// The agents' name for a network with only loopback.
const NO_NETWORK: &str = "none";
/// The agents' name for their built-in bridge network.
pub(in crate::core) const BRIDGE: &str = "bridge";

/// The command and container of an instance with these ports.
pub fn command(app: &AppDefinition, ports: &[InstancePort<'_>]) -> Command {
    let program = program(app);
    if app.container.is_none() && !app.has_own_network() && !app.tty {
        return program;
    }
    Command::InContainer {
        command: Box::new(program),
        container: Box::new(to_container_info(app, ports)),
    }
}

fn program(app: &AppDefinition) -> Command {
    let args = app.args.as_deref().unwrap_or_default();
    match (&app.cmd, args) {
        (Some(line), _) => Command::Shell(line.clone()),
        (None, [program, arguments @ ..]) if app.image().is_none() => Command::Exec {
            program: program.clone(),
            arguments: arguments.to_vec(),
        },
        (None, arguments) => Command::OfImage {
            arguments: arguments.to_vec(),
        },
    }
}

pub(in crate::core) fn to_container_info(
    app: &AppDefinition,
    ports: &[InstancePort<'_>],
) -> ContainerInfo {
    let bare = AppContainer::empty(AppContainerType::Mesos);
    let container = app.container.as_ref().unwrap_or(&bare);
    let host = AppNetwork::of(NetworkMode::Host, None);
    let network = app.networks.first().unwrap_or(&host);
    let mut info = ContainerInfo {
        volumes: (container.volumes.iter().filter_map(|v| volume(app, v))).collect(),
        tty_info: app.tty.then(TtyInfo::default),
        linux_info: container.linux_info.as_ref().map(linux),
        ..Default::default()
    };
    let docker = container.docker.as_ref().map(|docker| pinned(app, docker));
    if let (AppContainerType::Docker, Some(docker)) = (container.engine, &docker) {
        info.r#type = Type::Docker.into();
        info.docker = Some(as_docker(docker, network, ports));
        // `DockerInfo` can name every network except user-defined ones.
        if as_docker_network(network) == DockerNetwork::User {
            info.network_infos = vec![network_info(network, &[])];
        }
        return info;
    }
    info.r#type = Type::Mesos.into();
    info.mesos = docker.as_ref().map(|docker| MesosInfo {
        image: Some(image(app, docker)),
    });
    if network.mode != NetworkMode::Host {
        info.network_infos = vec![network_info(network, ports)];
    }
    info
}

fn linux(requested: &LinuxInfo) -> mesos::LinuxInfo {
    let mode = requested
        .ipc_info
        .as_ref()
        .and_then(|ipc| linux_info::IpcMode::from_str_name(&ipc.mode));
    mesos::LinuxInfo {
        seccomp: requested
            .seccomp
            .as_ref()
            .map(|seccomp| mesos::SeccompInfo {
                unconfined: Some(seccomp.unconfined),
                profile_name: None,
            }),
        ipc_mode: mode.map(Into::into),
        shm_size: requested.ipc_info.as_ref().and_then(|ipc| ipc.shm_size),
        ..Default::default()
    }
}

/// The environment variables that pass external volumes to the agent.
pub(in crate::core) fn external_volumes(app: &AppDefinition) -> Vec<(String, String)> {
    let mut env = Vec::new();
    let mut digits = std::iter::once(String::new()).chain((1..).map(|n: u32| n.to_string()));
    for volume in app.container.iter().flat_map(|c| &c.volumes) {
        let AppVolume::External {
            container_path,
            mode,
            external,
        } = volume
        else {
            continue;
        };
        let mut options = external.options.clone();
        let driver = options.remove("dvdi/driver").unwrap_or_default();
        options.extend(
            external
                .size
                .map(|size| ("dvdi/size".to_owned(), size.to_string())),
        );
        let options = options
            .iter()
            .filter_map(|(key, value)| Some(format!("{}={value}", key.strip_prefix("dvdi/")?)));
        let digit = digits.next().unwrap_or_default();
        let variables = [
            ("NAME", external.name.clone()),
            ("DRIVER", driver),
            ("OPTS", options.collect::<Vec<_>>().join(",")),
            ("CONTAINERPATH", container_path.clone()),
            (
                "MODE",
                if *mode == AppVolumeMode::Ro {
                    "RO"
                } else {
                    "RW"
                }
                .to_owned(),
            ),
        ];
        env.extend(
            variables.map(|(suffix, value)| (format!("DVDI_VOLUME_{suffix}{digit}"), value)),
        );
    }
    env
}

/// Pins the image to its resolved digest, which needs no forced pull.
fn pinned<'a>(app: &AppDefinition, docker: &'a AppDockerInfo) -> Cow<'a, AppDockerInfo> {
    match &app.image_digest {
        Some(digest) => Cow::Owned(AppDockerInfo {
            image: format!("{}@{digest}", docker.image),
            force_pull_image: false,
            ..docker.clone()
        }),
        None => Cow::Borrowed(docker),
    }
}

fn as_docker(
    docker: &AppDockerInfo,
    network: &AppNetwork,
    ports: &[InstancePort<'_>],
) -> DockerInfo {
    let mappings = published(ports).map(|(host, inside, protocol)| docker_info::PortMapping {
        host_port: host.into(),
        container_port: inside.into(),
        protocol: Some(protocol.to_owned()),
    });
    let is_host = network.mode == NetworkMode::Host;
    // Aliases go to the master as a label.
    let parameters = docker
        .parameters
        .iter()
        .filter(|parameter| !ALIAS_PARAMETERS.contains(&parameter.key.as_str()));
    let parameters = parameters.map(|parameter| Parameter {
        key: parameter.key.clone(),
        value: parameter.value.clone(),
    });
    DockerInfo {
        image: docker.image.clone(),
        network: Some(as_docker_network(network).into()),
        port_mappings: mappings.filter(|_| !is_host).collect(),
        privileged: Some(docker.privileged),
        parameters: parameters.collect(),
        force_pull_image: Some(docker.force_pull_image),
        volume_driver: None,
    }
}

fn as_docker_network(network: &AppNetwork) -> DockerNetwork {
    match (network.mode, network.name.as_deref()) {
        (NetworkMode::Host, _) => DockerNetwork::Host,
        (NetworkMode::Bridge, _) | (_, Some(BRIDGE)) => DockerNetwork::Bridge,
        (_, Some(NO_NETWORK)) => DockerNetwork::None,
        _ => DockerNetwork::User,
    }
}

fn network_info(network: &AppNetwork, ports: &[InstancePort<'_>]) -> NetworkInfo {
    let name = match network.mode {
        NetworkMode::Container => network.name.as_deref(),
        NetworkMode::Host | NetworkMode::Bridge => None,
    };
    let mappings = published(ports).map(|(host, inside, protocol)| network_info::PortMapping {
        host_port: host.into(),
        container_port: inside.into(),
        protocol: Some(protocol.to_owned()),
    });
    NetworkInfo {
        name: Some(name.unwrap_or(BRIDGE).to_owned()),
        labels: (!network.labels.is_empty()).then(|| to_wire_labels(&network.labels)),
        port_mappings: mappings.collect(),
        ..Default::default()
    }
}

/// The ports that the agent publishes: host port, container port and protocol.
fn published<'a>(ports: &'a [InstancePort<'a>]) -> impl Iterator<Item = (u16, u16, &'a str)> {
    ports.iter().flat_map(|port| {
        let host = port.host;
        let each = port.protocols();
        each.filter_map(move |protocol| Some((host?, port.inside, protocol)))
    })
}

fn image(app: &AppDefinition, docker: &AppDockerInfo) -> Image {
    let pull = docker.pull_config.as_ref();
    Image {
        r#type: image::Type::Docker.into(),
        docker: Some(image::Docker {
            name: docker.image.clone(),
            config: pull.map(|pull| reference(app, &pull.secret)),
            credential: None,
        }),
        cached: Some(!docker.force_pull_image),
    }
}

/// `None` for a volume that is passed in the task's resources or environment.
fn volume(app: &AppDefinition, volume: &AppVolume) -> Option<WireVolume> {
    Some(match volume {
        AppVolume::Persistent { .. } | AppVolume::External { .. } => return None,
        AppVolume::Host {
            container_path,
            host_path,
            mode,
        } => WireVolume {
            mode: match mode {
                AppVolumeMode::Rw => volume::Mode::Rw.into(),
                AppVolumeMode::Ro => volume::Mode::Ro.into(),
            },
            container_path: container_path.clone(),
            host_path: Some(host_path.clone()),
            ..Default::default()
        },
        AppVolume::Secret {
            container_path,
            secret,
        } => WireVolume {
            mode: volume::Mode::Ro.into(),
            container_path: container_path.clone(),
            source: Some(volume::Source {
                r#type: Some(volume::source::Type::Secret.into()),
                secret: Some(reference(app, secret)),
                ..Default::default()
            }),
            ..Default::default()
        },
    })
}

/// A reference to a secret by its source.
fn reference(app: &AppDefinition, name: &str) -> Secret {
    Secret {
        r#type: Some(secret::Type::Reference.into()),
        reference: Some(secret::Reference {
            name: app.source_of(name).to_owned(),
            key: None,
        }),
        value: None,
    }
}

/// Every secret that a container needs.
pub fn secrets(info: &mut ContainerInfo) -> impl Iterator<Item = &mut Secret> {
    let image = info.mesos.iter_mut().filter_map(|m| m.image.as_mut());
    let login = image.filter_map(|image| image.docker.as_mut()?.config.as_mut());
    let volumes = info.volumes.iter_mut();
    let files = volumes.filter_map(|volume| volume.source.as_mut()?.secret.as_mut());
    login.chain(files)
}

/// The approximate size of a container's message to the agent in bytes, including its secrets.
pub fn encoded_len_with_secrets(info: &ContainerInfo) -> usize {
    let login = info.mesos.iter().filter_map(|m| m.image.as_ref());
    let login = login.filter_map(|image| image.docker.as_ref()?.config.as_ref());
    let files = info.volumes.iter();
    let files = files.filter_map(|volume| volume.source.as_ref()?.secret.as_ref());
    info.encoded_len() + login.chain(files).count() * crate::core::secret::LEN_MAX
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::encoded_len_with_secrets as len;
