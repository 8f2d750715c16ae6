//! Translates a job's image, directories, network and ports to a Mesos `ContainerInfo`.
//!
//! No wrapper shell is used: an image may have none. Its entrypoint receives the program as
//! arguments, as in HTCondor.

use allotment_framework_sdk::Command;
use allotment_framework_sdk::api::ContainerInfo;
use allotment_images::apptainer::is_path;
use allotment_images::name::NameError;
use allotment_proto::internal::allot::JobContainer;
use allotment_proto::mesos;
use allotment_proto::mesos::container_info::docker_info::{Network, PortMapping};
use allotment_proto::mesos::container_info::{DockerInfo, Type};
use allotment_proto::mesos::volume::source::{SandboxPath, Type as SourceType, sandbox_path};
use allotment_proto::mesos::volume::{Mode, Source};
use allotment_types::{Random, Ranges};

use super::launch::{JOB_AD, JobProgram, MACHINE_AD, STDIN};
use super::output_transfer::is_inside_sandbox;

/// The sandbox's mount point in a container, as in Mesos.
const SANDBOX: &str = "/mnt/mesos/sandbox";

/// The writable directories of a read-only Apptainer image, and their hidden names in the sandbox.
const TEMPORARY: [(&str, &str); 2] = [("/tmp", ".tmp"), ("/var/tmp", ".var_tmp")];

/// The sandbox's path in the job's container.
pub(super) fn scratch(container: &JobContainer) -> &str {
    container.target_dir.as_deref().unwrap_or(SANDBOX)
}

/// The command that runs `program` in its container, with the host `ports` mapped to its services.
pub(super) fn command(
    container: &JobContainer,
    program: JobProgram,
    workdir: Option<&str>,
    ports: &[u16],
) -> Command {
    let mut volumes = Vec::new();
    let directories = container.scratch_dirs.iter();
    volumes.extend(
        directories.map(|directory| sandbox_volume(directory, directory.trim_start_matches('/'))),
    );
    let is_apptainer = is_path(&container.image);
    for (mount_point, name) in TEMPORARY.into_iter().filter(|_| is_apptainer) {
        let mount_points = container.scratch_dirs.iter().chain(&container.target_dir);
        if !mount_points
            .chain(&program.working_dir)
            .any(|other| other.trim_end_matches('/') == mount_point)
        {
            volumes.push(sandbox_volume(mount_point, name));
        }
    }
    if let Some(mount_point) = &container.target_dir {
        volumes.push(sandbox_volume(mount_point, "."));
    }
    if let Some([job, machine]) = program.ads {
        volumes.extend([
            text_file_volume(JOB_AD, job),
            text_file_volume(MACHINE_AD, machine),
        ]);
    }
    // Nothing is copied: the directory is mounted from the agent's machine, if its operator allows
    // that.
    if let Some(directory) = &program.working_dir {
        volumes.push(mesos::Volume {
            mode: Mode::Rw.into(),
            container_path: directory.clone(),
            host_path: Some(directory.clone()),
            ..Default::default()
        });
    }
    let starts_in = workdir.or(program.working_dir.as_deref());
    let starts_in = starts_in.unwrap_or_else(|| scratch(container));
    let (network, name) = match container.network.as_deref() {
        None => (Network::Bridge, None),
        Some("host") => (Network::Host, None),
        Some("none") => (Network::None, None),
        Some(name) => (Network::User, Some(name.to_owned())),
    };
    let named = name.map(|name| mesos::NetworkInfo {
        name: Some(name),
        ..Default::default()
    });
    let services = container.services.iter().zip(ports);
    let port_mappings = services.map(|(service, host)| PortMapping {
        host_port: (*host).into(),
        container_port: service.container_port,
        protocol: None,
    });
    let docker = DockerInfo {
        image: container.image.clone(),
        network: Some(network.into()),
        port_mappings: port_mappings.collect(),
        parameters: vec![mesos::Parameter {
            key: "workdir".to_owned(),
            value: starts_in.to_owned(),
        }],
        force_pull_image: container.always_pull,
        ..Default::default()
    };
    let container_info = ContainerInfo {
        r#type: Type::Docker.into(),
        volumes,
        docker: Some(docker),
        network_infos: named.into_iter().collect(),
        stderr_to_stdout: program.merges_stderr.then_some(true),
        stdin: program.stdin.map(|_| STDIN.to_owned()),
        ..Default::default()
    };
    let overrides = container.override_entrypoint == Some(true);
    Command::InContainer {
        command: Box::new(entrypoint_command(
            program.path,
            program.arguments,
            overrides,
        )),
        container: Box::new(container_info),
    }
}

/// The command to run: the image's entrypoint with the job's program and arguments, unless the
/// program overrides the entrypoint.
fn entrypoint_command(program: String, arguments: Vec<String>, overrides: bool) -> Command {
    if program.is_empty() {
        return Command::OfImage { arguments };
    }
    if overrides {
        return Command::Exec { program, arguments };
    }
    let arguments = std::iter::once(program).chain(arguments).collect();
    Command::OfImage { arguments }
}

/// A volume that mounts a sandbox directory (`.` for the whole sandbox) at another path.
fn sandbox_volume(mount_point: &str, path: &str) -> mesos::Volume {
    let source = Source {
        r#type: Some(SourceType::SandboxPath.into()),
        sandbox_path: Some(SandboxPath {
            r#type: Some(sandbox_path::Type::Self_.into()),
            path: path.to_owned(),
        }),
        ..Default::default()
    };
    mesos::Volume {
        mode: Mode::Rw.into(),
        container_path: mount_point.to_owned(),
        source: Some(source),
        ..Default::default()
    }
}

/// A volume that creates a sandbox file containing `text` before anything runs.
fn text_file_volume(name: &str, text: String) -> mesos::Volume {
    let secret = mesos::Secret {
        r#type: Some(mesos::secret::Type::Value.into()),
        value: Some(mesos::secret::Value { data: text.into() }),
        ..Default::default()
    };
    let source = Source {
        r#type: Some(SourceType::Secret.into()),
        secret: Some(secret),
        ..Default::default()
    };
    mesos::Volume {
        mode: Mode::Ro.into(),
        container_path: name.to_owned(),
        source: Some(source),
        ..Default::default()
    }
}

/// Why a job's container settings are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JobContainerError {
    #[error(transparent)]
    Image(#[from] NameError),
    #[error("service {service} has port {port}; use 1 to 65535")]
    InvalidPort { service: String, port: u32 },
    #[error(
        "{path:?} is not a valid mount point in a container; give an absolute path without \
         `..`"
    )]
    InvalidMountPoint { path: String },
    #[error(
        "{name:?} is not a valid network; use host, none, or a name of letters, digits and \
         `-_.`"
    )]
    InvalidNetwork { name: String },
    #[error(
        "{name:?} is not a valid service name; use letters, digits and `_`, and do not start \
         with a digit"
    )]
    InvalidServiceName { name: String },
}

/// Validates a container description from an untrusted client.
///
/// # Errors
/// The image, the network, a mount point or a service is invalid.
pub(super) fn check(container: &JobContainer) -> Result<(), JobContainerError> {
    if !is_path(&container.image) {
        let image: Result<allotment_images::ImageReference, _> = container.image.parse();
        image?;
    }
    container
        .network
        .iter()
        .try_for_each(|name| check_network(name))?;
    let mut mount_points = container.target_dir.iter().chain(&container.scratch_dirs);
    mount_points.try_for_each(|mount_point| check_mount_point(mount_point))?;
    container.services.iter().try_for_each(|service| {
        check_service(&service.name)?;
        match service.container_port {
            1..=65535 => Ok(()),
            port => Err(JobContainerError::InvalidPort {
                service: service.name.clone(),
                port,
            }),
        }
    })
}

/// Validates a mount point in the container.
pub(crate) fn check_mount_point(path: &str) -> Result<(), JobContainerError> {
    let inside = path.strip_prefix('/').unwrap_or_default();
    if is_inside_sandbox(inside) && !path.contains('\0') {
        return Ok(());
    }
    Err(JobContainerError::InvalidMountPoint {
        path: path.to_owned(),
    })
}

/// Validates the name of a network that is configured on agents.
pub(crate) fn check_network(name: &str) -> Result<(), JobContainerError> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if !name.is_empty() && name.chars().all(plain) {
        return Ok(());
    }
    Err(JobContainerError::InvalidNetwork {
        name: name.to_owned(),
    })
}

/// Validates a service name, which is used as the prefix of attribute names.
pub(crate) fn check_service(name: &str) -> Result<(), JobContainerError> {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '_';
    if name.starts_with(|c: char| !c.is_ascii_digit()) && name.chars().all(plain) {
        return Ok(());
    }
    Err(JobContainerError::InvalidServiceName {
        name: name.to_owned(),
    })
}

/// The offered ports that a socket can bind: 1 to 65535.
pub(super) fn usable(ports: &Ranges) -> Ranges {
    let impossible = ports.difference(&Ranges::new([(1, u64::from(u16::MAX))]));
    ports.difference(&impossible)
}

/// Takes `n` ports from `free`, starting at a random position so that recently released ports are
/// not reused immediately.
pub(super) fn take_ports(free: &mut Ranges, n: u64, random: &mut Random) -> Vec<u16> {
    if n == 0 {
        return Vec::new();
    }
    let start = usize::try_from(random.below(free.count())).unwrap_or(0);
    let all = free.numbers().chain(free.numbers()).skip(start);
    let assigned: Vec<u64> = all.take(usize::try_from(n).unwrap_or(0)).collect();
    *free = free.difference(&Ranges::new(assigned.iter().map(|port| (*port, *port))));
    let ports = assigned.into_iter();
    ports.filter_map(|port| u16::try_from(port).ok()).collect()
}
