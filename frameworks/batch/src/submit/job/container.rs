//! The submit commands for containers: the docker and container universes.

use std::path::{Path, PathBuf};

use allotment_classads::{AdExpression, AdValue};
use allotment_images::ImageReference;
use allotment_images::apptainer::{self, is_path};
use allotment_proto::internal::allot::{FileTransfer, JobContainer, JobService, JobSpec};

use super::super::SubmitFileError;
use super::super::commands::SubmitCommand;
use super::super::error::{SubmitImageError, SubmitValueError};
use super::super::lines::shorten;
use super::super::submit_host::SubmitPathKind;
use super::super::values::{boolean, integer, list, unquoted};
use super::parallel::PARALLEL;
use super::{JobSpecBuilder, SubmitCommandReader, add_requirement, path_text};
use crate::internal::core::container::{
    JobContainerError, check_mount_point, check_network, check_service,
};
use crate::internal::core::output_transfer::is_inside_sandbox;

/// The commands that only apply to containers.
const CONTAINER_COMMANDS: [SubmitCommand; 6] = [
    SubmitCommand::ContainerServiceNames,
    SubmitCommand::ContainerTargetDir,
    SubmitCommand::DockerNetworkType,
    SubmitCommand::DockerOverrideEntrypoint,
    SubmitCommand::DockerPullPolicy,
    SubmitCommand::MountUnderScratch,
];

/// The attribute that specifies an image in pools with Apptainer: as users write it, and as a
/// macro.
const SINGULARITY_IMAGE: [&str; 2] = ["+SingularityImage", "my.singularityimage"];

const TRANSFER_CONTAINER: [&str; 1] = ["transfer_container"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Universe {
    /// The job runs in an image only if it names one.
    Vanilla,
    Docker,
    Container,
}

impl JobSpecBuilder<'_> {
    /// The container that a job runs in. `None` if it runs directly on the agent's host.
    pub(super) fn read_container(
        &mut self,
        reader: &mut SubmitCommandReader<'_, '_>,
    ) -> Option<JobContainer> {
        let universe = match reader.text(SubmitCommand::Universe) {
            Some(_) => reader.value(SubmitCommand::Universe, universe)?,
            None => Universe::Vanilla,
        };
        let image = self.read_image(reader, universe)?;
        let always_pull = reader
            .value(SubmitCommand::DockerPullPolicy, always_pull)
            .flatten();
        let network = reader.value(SubmitCommand::DockerNetworkType, network);
        let override_entrypoint = reader.value(SubmitCommand::DockerOverrideEntrypoint, boolean);
        let services = read_services(reader);
        let is_apptainer = is_path(&image) || !has_image_command(reader);
        let shares_network = is_apptainer && services.is_empty();
        Some(JobContainer {
            image,
            always_pull,
            network: network.unwrap_or_else(|| shares_network.then(|| "host".to_owned())),
            override_entrypoint: override_entrypoint.or_else(|| is_apptainer.then_some(true)),
            services,
            target_dir: reader.value(SubmitCommand::ContainerTargetDir, mount_point),
            scratch_dirs: reader
                .value(SubmitCommand::MountUnderScratch, |value| {
                    list(unquoted(value)).map(mount_point).collect()
                })
                .unwrap_or_default(),
        })
    }

    /// Whether the job names an image, valid or not.
    pub(super) fn names_image(reader: &mut SubmitCommandReader<'_, '_>) -> bool {
        has_image_command(reader) || singularity_image(reader).is_some()
    }

    /// Decides whether an image file is transferred, and requires agents that can run it.
    pub(super) fn place_image(
        &mut self,
        reader: &mut SubmitCommandReader<'_, '_>,
        spec: &mut JobSpec,
    ) {
        let Some(container) = &spec.container else {
            return;
        };
        let transfer = reader.macros.command(&TRANSFER_CONTAINER);
        let transfer = reader.record_error(transfer).flatten().and_then(|value| {
            let parsed = boolean(&value);
            parsed
                .map_err(|problem| reader.refuse_as(&TRANSFER_CONTAINER, &problem))
                .ok()
        });
        if !is_path(&container.image) {
            return;
        }
        let path = container.image.clone();
        let kind = self.environment.kind(Path::new(&path));
        let is_file = kind.map_or_else(|| is_sif(&path), |kind| kind == SubmitPathKind::File);
        add_requirement(spec, if is_file { "HasSIF" } else { "HasSandboxImage" });
        if spec.executable.is_none() {
            reader.refuse(
                SubmitCommand::Executable,
                "a SIF or directory image has no entrypoint; specify the program",
            );
        }
        let names = if has_image_command(reader) {
            SubmitCommand::ContainerImage.names()
        } else {
            &SINGULARITY_IMAGE
        };
        // `+SingularityImage` names a path on the agent, unless it is relative.
        let is_on_agent = !has_image_command(reader)
            && singularity_image(reader).is_some_and(|value| value.starts_with("\"/"));
        let is_not_transferred = is_on_agent || path.starts_with("/cvmfs/");
        if is_not_transferred
            || spec.file_transfer() == FileTransfer::No
            || kind == Some(SubmitPathKind::Directory)
        {
            return;
        }
        let name = apptainer::name(&path);
        let inputs = spec.transfer_input.iter().flat_map(|list| &list.items);
        let listed = inputs.clone().find(|input| apptainer::name(input) == name);
        let problem = match (listed, kind) {
            (Some(input), Some(_)) if *input != path => {
                format!("the input {input} has the same name; rename one of them")
            }
            (Some(_), _) => return use_transferred(spec, &path),
            (None, _) if transfer == Some(false) => return,
            (None, Some(_)) => {
                spec.transfer_input
                    .get_or_insert_default()
                    .items
                    .push(path.clone());
                return use_transferred(spec, &path);
            }
            (None, None) => format!(
                "{path} does not exist; correct the path, or set transfer_container = false if the agents have it"
            ),
        };
        reader.refuse_as(names, &problem);
    }

    /// The name of an image in a registry, or the absolute path of a file or directory.
    fn image_or_path(
        &self,
        reader: &mut SubmitCommandReader<'_, '_>,
        value: &str,
    ) -> Result<String, SubmitImageError> {
        let value = value.strip_prefix("file://").unwrap_or(value);
        if value.contains("://") {
            return image(value);
        }
        let directory = reader.text(SubmitCommand::InitialDir).unwrap_or_default();
        let path: PathBuf = self
            .environment
            .working_dir()
            .join(directory)
            .join(value)
            .components()
            .collect();
        let looks_like_path =
            value.starts_with(['/', '.']) || value.ends_with('/') || is_sif(value);
        if looks_like_path || self.environment.kind(&path).is_some() {
            return Ok(path_text(&path));
        }
        image(value)
    }

    /// The image in `+SingularityImage`, whose value is `expression`.
    fn read_attribute(
        &self,
        reader: &mut SubmitCommandReader<'_, '_>,
        expression: &str,
    ) -> Option<String> {
        let image = match expression.parse() {
            Ok(AdExpression::Literal(AdValue::Text(value))) => self.image_or_path(reader, &value),
            _ => Err(SubmitImageError::NotString {
                value: shorten(expression),
            }),
        };
        image
            .map_err(|problem| reader.refuse_as(&SINGULARITY_IMAGE, &problem))
            .ok()
    }

    fn read_image(
        &mut self,
        reader: &mut SubmitCommandReader<'_, '_>,
        universe: Universe,
    ) -> Option<String> {
        let general = reader.text(SubmitCommand::ContainerImage);
        let docker = reader.text(SubmitCommand::DockerImage);
        match (general, docker) {
            (Some(_), Some(_)) => {
                let problem = "`container_image` also specifies an image; remove one of the two";
                reader.refuse(SubmitCommand::DockerImage, problem);
                None
            }
            (Some(_), None) if universe == Universe::Docker => {
                let problem = "universe docker takes `docker_image`; write that, or `universe = \
                               container`";
                reader.refuse(SubmitCommand::ContainerImage, problem);
                None
            }
            (Some(value), None) => {
                let image = self.image_or_path(reader, unquoted(&value));
                image
                    .map_err(|problem| reader.refuse(SubmitCommand::ContainerImage, &problem))
                    .ok()
            }
            (None, Some(_)) => {
                reader.value(SubmitCommand::DockerImage, |value| image(unquoted(value)))
            }
            (None, None) => {
                if let Some(expression) = singularity_image(reader) {
                    return self.read_attribute(reader, &expression);
                }
                self.without_image(reader, universe);
                None
            }
        }
    }

    /// Reports the errors and warnings for a job that names no image.
    fn without_image(&mut self, reader: &mut SubmitCommandReader<'_, '_>, universe: Universe) {
        let example = match universe {
            Universe::Docker => "docker_image = debian:12",
            Universe::Container => "container_image = docker://debian:12",
            Universe::Vanilla => {
                for command in CONTAINER_COMMANDS {
                    if reader.text(command).is_some() {
                        let name = command.names().first().unwrap_or(&"");
                        self.warn(&format!("`{name}` has no effect on jobs without an image"));
                    }
                }
                return reject_want_attributes(reader);
            }
        };
        let problem = format!("an image is required; specify one, for example `{example}`");
        reader.refuse(SubmitCommand::Universe, &problem);
    }
}

/// Whether an executable is by default looked up in the job's SIF or directory image.
pub(super) fn is_in_image(spec: &JobSpec, executable: &str) -> bool {
    let container = spec.container.as_ref();
    container.is_some_and(|container| is_path(&container.image))
        && unquoted(executable).starts_with('/')
}

fn has_image_command(reader: &mut SubmitCommandReader<'_, '_>) -> bool {
    let images = [SubmitCommand::ContainerImage, SubmitCommand::DockerImage];
    images.into_iter().any(|image| reader.text(image).is_some())
}

/// The expression of `+SingularityImage`, unless it is empty or undefined.
fn singularity_image(reader: &mut SubmitCommandReader<'_, '_>) -> Option<String> {
    let value = reader.macros.command(&SINGULARITY_IMAGE[1..]);
    let value = reader.record_error(value).flatten();
    value.filter(|value| value != "\"\"" && !value.eq_ignore_ascii_case("undefined"))
}

fn is_sif(path: &str) -> bool {
    Path::new(path)
        .extension()
        .is_some_and(|end| end.eq_ignore_ascii_case("sif"))
}

/// Makes a job run from the copy of the input `path` in its sandbox.
fn use_transferred(spec: &mut JobSpec, path: &str) {
    let relative = Path::new(path)
        .strip_prefix(spec.initial_dir())
        .ok()
        .map(path_text);
    let is_listed = spec
        .transfer_input
        .iter()
        .flat_map(|list| &list.items)
        .any(|input| input == path);
    let preserved_path =
        relative.filter(|name| is_listed && spec.preserve_paths() && is_inside_sandbox(name));
    if let Some(container) = &mut spec.container {
        container.image = format!(
            "./{}",
            preserved_path
                .as_deref()
                .unwrap_or_else(|| apptainer::name(path))
        );
    }
}

/// Rejects `+WantDocker = true` and similar attributes without an image.
fn reject_want_attributes(reader: &mut SubmitCommandReader<'_, '_>) {
    for name in ["WantDocker", "WantContainer", "WantDockerImage"] {
        let key = format!("my.{}", name.to_ascii_lowercase());
        let value = reader.macros.command(&[&key]);
        let value = reader.record_error(value).flatten();
        if value.is_some_and(|value| boolean(&value) == Ok(true)) {
            let line = reader.macros.line_of(&[&key], reader.line);
            let problem = format!(
                "`+{name}`: the job has no image; specify one, for example `docker_image = \
                 debian:12`"
            );
            reader.errors.push(SubmitFileError::new(line, problem));
        }
    }
}

/// HTCondor's number for a universe other than vanilla.
pub(super) fn universe_number(universe: &str) -> Option<u32> {
    match universe.to_ascii_lowercase().as_str() {
        "scheduler" | "7" => Some(7),
        "java" | "10" => Some(crate::internal::core::java::UNIVERSE),
        "parallel" | "11" => Some(PARALLEL),
        "local" | "12" => Some(12),
        _ => None,
    }
}

fn universe(value: &str) -> Result<Universe, SubmitValueError> {
    match value.to_ascii_lowercase().as_str() {
        "vanilla" | "5" => Ok(Universe::Vanilla),
        _ if universe_number(value).is_some() => Ok(Universe::Vanilla),
        "docker" => Ok(Universe::Docker),
        "container" => Ok(Universe::Container),
        _ => Err(SubmitValueError::UnsupportedUniverse {
            value: shorten(value),
        }),
    }
}

/// Parses the name of an image in a registry, with an optional `docker://` prefix.
fn image(value: &str) -> Result<String, SubmitImageError> {
    let bare = match value.split_once("://") {
        Some((scheme, name)) if scheme.eq_ignore_ascii_case("docker") => name,
        Some(_) => {
            return Err(SubmitImageError::UnsupportedScheme {
                value: value.to_owned(),
            });
        }
        None => value,
    };
    if is_sif(bare) {
        return Err(SubmitImageError::SifInRegistry {
            path: bare.to_owned(),
        });
    }
    let known: Result<ImageReference, _> = bare.parse();
    known?;
    Ok(bare.to_owned())
}

fn always_pull(value: &str) -> Result<Option<bool>, SubmitValueError> {
    match unquoted(value).to_ascii_lowercase().as_str() {
        "always" => Ok(Some(true)),
        "missing" => Ok(None),
        _ => Err(SubmitValueError::InvalidPullPolicy {
            value: shorten(value),
        }),
    }
}

/// Parses a network name. `None` means the default: a private network for the job.
fn network(value: &str) -> Result<Option<String>, JobContainerError> {
    let name = unquoted(value);
    match name.to_ascii_lowercase().as_str() {
        "nat" | "bridge" => Ok(None),
        known @ ("host" | "none") => Ok(Some(known.to_owned())),
        _ => check_network(name).map(|()| Some(name.to_owned())),
    }
}

fn mount_point(value: &str) -> Result<String, JobContainerError> {
    let path = unquoted(value).trim();
    check_mount_point(path)?;
    Ok(path.to_owned())
}

/// `container_service_names = web` and `web_container_port = 80`.
fn read_services(reader: &mut SubmitCommandReader<'_, '_>) -> Vec<JobService> {
    let named = reader.text(SubmitCommand::ContainerServiceNames);
    let named = named.as_deref().map(unquoted).unwrap_or_default();
    let mut services: Vec<JobService> = Vec::new();
    let names = named.split(|c: char| c == ',' || c.is_whitespace());
    for name in names.filter(|name| !name.is_empty()) {
        if services.iter().any(|known| known.name == name) {
            continue;
        }
        if let Err(problem) = check_service(name) {
            reader.refuse(SubmitCommand::ContainerServiceNames, &problem);
            continue;
        }
        let key = format!("{}_container_port", name.to_ascii_lowercase());
        let port = reader.macros.command(&[&key]);
        let Some(port) = reader.record_error(port).flatten() else {
            let problem = format!("service {name} has no port; add `{name}_container_port = 80`");
            reader.refuse(SubmitCommand::ContainerServiceNames, &problem);
            continue;
        };
        match integer(&port, 1, 65535) {
            Ok(port) => services.push(JobService {
                name: name.to_owned(),
                container_port: u32::try_from(port).unwrap_or(0),
            }),
            Err(problem) => {
                let line = reader.macros.line_of(&[&key], reader.line);
                let problem = format!("`{name}_container_port`: {problem}");
                reader.errors.push(SubmitFileError::new(line, problem));
            }
        }
    }
    let network = reader.text(SubmitCommand::DockerNetworkType);
    let network = network
        .as_deref()
        .map(|name| unquoted(name).to_ascii_lowercase());
    if !services.is_empty() && matches!(network.as_deref(), Some("host" | "none")) {
        let problem = "ports can be forwarded only to a job with its own network; remove \
             docker_network_type";
        reader.refuse(SubmitCommand::ContainerServiceNames, problem);
    }
    services
}
