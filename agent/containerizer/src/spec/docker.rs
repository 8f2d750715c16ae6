//! Turns a task's Docker `parameters` into the agent's own types.

use std::collections::BTreeSet;

use allotment_images::run_options::{self, Ignored, RunOptionError, VolumeSource};
use allotment_proto::mesos;

use super::confinement::{Confinement, ContainerVolume, MountSource, Rlimit};

pub use run_options::RunOptions;

/// The directory of a sandbox that holds its anonymous volumes.
const ANONYMOUS: &str = ".volumes";

/// Keeps the warning short enough for a status update.
const WARNINGS_MAX: usize = 20;

/// A file system in memory.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Tmpfs {
    /// The mount point.
    #[prost(string, tag = "1")]
    pub path: String,
    /// The options, as `mount` takes them.
    #[prost(string, tag = "2")]
    pub options: String,
}

/// A kernel setting of one of the container's namespaces.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Sysctl {
    /// With dots, as `sysctl` takes it.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The new value.
    #[prost(string, tag = "2")]
    pub value: String,
}

/// Why the Docker options of a container are rejected. The text follows "asks for".
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DockerOptionsError {
    #[error(transparent)]
    Privileged(RunOptionError),
    #[error("the parameter {key}={value:?}, but {error}")]
    Parameter {
        key: String,
        value: String,
        error: Box<RunOptionError>,
    },
}

/// Reads the options of a container; none unless its type is DOCKER.
///
/// # Errors
/// The rejected option and the reason, to follow "asks for".
pub fn options(container: &mesos::ContainerInfo) -> Result<RunOptions, DockerOptionsError> {
    let mut options = RunOptions::default();
    let Some(docker) = &container.docker else {
        return Ok(options);
    };
    options
        .read("privileged", &docker.privileged().to_string())
        .map_err(DockerOptionsError::Privileged)?;
    for mesos::Parameter { key, value } in &docker.parameters {
        if Ignored::of(key, value).is_some() {
            continue;
        }
        let read = options.read(key, value);
        read.map_err(|error| DockerOptionsError::Parameter {
            key: key.clone(),
            value: value.clone(),
            error: Box::new(error),
        })?;
    }
    Ok(options)
}

/// Names the parameters that [`options`] skips, with the reasons. Values may be secrets.
pub fn ignored_parameters_warning(container: Option<&mesos::ContainerInfo>) -> Option<String> {
    let parameters = &container?.docker.as_ref()?.parameters;
    let ignored = parameters
        .iter()
        .filter_map(|mesos::Parameter { key, value }| {
            let reason = Ignored::of(key, value)?;
            let key = key.trim_start_matches('-');
            Some(format!("the Docker parameter {key} is ignored: {reason}"))
        });
    let ignored: BTreeSet<String> = ignored.collect();
    let listed: Vec<String> = ignored.into_iter().take(WARNINGS_MAX).collect();
    (!listed.is_empty()).then(|| listed.join("; "))
}

/// Adds the options that concern isolation.
pub(super) fn apply_isolation_options(options: RunOptions, confinement: &mut Confinement) {
    let volumes = options.volumes.into_iter().map(volume);
    confinement.volumes.extend(volumes);
    let limits = options.ulimits.iter().filter_map(|(name, soft, hard)| {
        let name = format!("RLMT_{}", name.to_ascii_uppercase());
        Some(Rlimit {
            kind: mesos::r_limit_info::r_limit::Type::from_str_name(&name)?.into(),
            soft: *soft,
            hard: *hard,
        })
    });
    confinement.rlimits.extend(limits);
    confinement.added_capabilities |= options.added_capabilities;
    confinement.dropped_capabilities |= options.dropped_capabilities;
    confinement.seccomp_unconfined |= options.seccomp_unconfined;
    confinement.no_new_privileges |= options.no_new_privileges;
    confinement.host_ipc |= options.host_ipc;
    confinement.host_pid |= options.host_pid;
    confinement.pids_limit = options.pids_limit;
    confinement.shm_bytes = confinement.shm_bytes.or(options.shm_bytes);
}

fn volume(requested: run_options::DockerVolumeOption) -> ContainerVolume {
    let source = match requested.source {
        VolumeSource::Anonymous => anonymous_volume_source(&requested.path),
        VolumeSource::Named(name) => MountSource::Named(name),
        VolumeSource::Host(path) => MountSource::Host(path),
    };
    ContainerVolume {
        container_path: requested.path,
        read_only: requested.read_only,
        populate: requested.populate,
        source: Some(source),
    }
}

/// The source of an anonymous volume at an absolute path.
pub(crate) fn anonymous_volume_source(path: &str) -> MountSource {
    MountSource::Sandbox(format!("{ANONYMOUS}{path}"))
}
