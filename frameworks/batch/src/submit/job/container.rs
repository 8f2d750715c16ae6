//! What a submit file says of the container that its jobs run in: universes docker and container.

use std::path::Path;

use allotment_images::Name;
use allotment_proto::allot::{JobContainer, JobService};

use super::super::SubmitError;
use super::super::commands::Command;
use super::super::lines::shorten;
use super::super::values::{boolean, integer, list, unquoted};
use super::super::world::Kind;
use super::parallel::PARALLEL;
use super::{Builder, Reader};
use crate::core::container::{check_network, check_place, check_service};

/// Commands that say something of a container alone.
const OF_CONTAINERS: [Command; 6] = [
    Command::ContainerServiceNames,
    Command::ContainerTargetDir,
    Command::DockerNetworkType,
    Command::DockerOverrideEntrypoint,
    Command::DockerPullPolicy,
    Command::MountUnderScratch,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Universe {
    /// An image is run where one is named.
    Vanilla,
    Docker,
    Container,
}

impl Builder<'_> {
    /// The container that a job runs in; `None`: it is a process of the agent's machine.
    pub(super) fn read_container(&mut self, reader: &mut Reader<'_, '_>) -> Option<JobContainer> {
        let universe = match reader.text(Command::Universe) {
            Some(_) => reader.value(Command::Universe, universe)?,
            None => Universe::Vanilla,
        };
        let image = self.read_image(reader, universe)?;
        Some(JobContainer {
            image,
            always_pull: reader
                .value(Command::DockerPullPolicy, always_pull)
                .flatten(),
            network: reader.value(Command::DockerNetworkType, network).flatten(),
            override_entrypoint: reader.value(Command::DockerOverrideEntrypoint, boolean),
            services: read_services(reader),
            target_dir: reader.value(Command::ContainerTargetDir, place),
            scratch_dirs: reader
                .value(Command::MountUnderScratch, |value| {
                    list(unquoted(value)).map(place).collect()
                })
                .unwrap_or_default(),
        })
    }

    /// Whether an image is named, be it a right one or not.
    pub(super) fn names_image(reader: &mut Reader<'_, '_>) -> bool {
        let images = [Command::ContainerImage, Command::DockerImage];
        images.into_iter().any(|image| reader.text(image).is_some())
    }

    fn read_image(&mut self, reader: &mut Reader<'_, '_>, universe: Universe) -> Option<String> {
        let general = reader.text(Command::ContainerImage);
        let docker = reader.text(Command::DockerImage);
        match (general, docker) {
            (Some(_), Some(_)) => {
                let problem = "`container_image` names an image, too; keep one of them";
                reader.refuse(Command::DockerImage, problem);
                None
            }
            (Some(_), None) if universe == Universe::Docker => {
                let problem = "universe docker takes `docker_image`; write that, or `universe = \
                               container`";
                reader.refuse(Command::ContainerImage, problem);
                None
            }
            (Some(_), None) => {
                let world = self.world;
                reader.value(Command::ContainerImage, |value| {
                    let is_here = |path: &str| world.kind(&world.folder().join(path));
                    image_or_file(unquoted(value), is_here)
                })
            }
            (None, Some(_)) => reader.value(Command::DockerImage, |value| image(unquoted(value))),
            (None, None) => {
                self.without_image(reader, universe);
                None
            }
        }
    }

    /// Says what is amiss with a job that names no image.
    fn without_image(&mut self, reader: &mut Reader<'_, '_>, universe: Universe) {
        let example = match universe {
            Universe::Docker => "docker_image = debian:12",
            Universe::Container => "container_image = docker://debian:12",
            Universe::Vanilla => {
                for command in OF_CONTAINERS {
                    if reader.text(command).is_some() {
                        let name = command.names().first().unwrap_or(&"");
                        self.warn(&format!("`{name}` has no effect on jobs without an image"));
                    }
                }
                return refuse_wants(reader);
            }
        };
        let problem = format!("it needs an image; name one, for example `{example}`");
        reader.refuse(Command::Universe, &problem);
    }
}

/// `+WantDocker = true` without an image.
fn refuse_wants(reader: &mut Reader<'_, '_>) {
    for name in ["WantDocker", "WantContainer", "WantDockerImage"] {
        let key = format!("my.{}", name.to_ascii_lowercase());
        let value = reader.macros.command(&[&key]);
        let value = reader.keep(value).flatten();
        if value.is_some_and(|value| boolean(&value) == Ok(true)) {
            let line = reader.macros.line_of(&[&key], reader.line);
            let problem = format!(
                "`+{name}`: there is no image; name one, for example `docker_image = debian:12`"
            );
            reader.wrong.push(SubmitError::new(line, problem));
        }
    }
}

/// HTCondor's number of a universe that is not vanilla to it.
pub(super) fn number(universe: &str) -> Option<u32> {
    match universe.to_ascii_lowercase().as_str() {
        "scheduler" | "7" => Some(7),
        "java" | "10" => Some(crate::core::java::UNIVERSE),
        "parallel" | "11" => Some(PARALLEL),
        "local" | "12" => Some(12),
        _ => None,
    }
}

fn universe(value: &str) -> Result<Universe, String> {
    match value.to_ascii_lowercase().as_str() {
        "vanilla" | "5" => Ok(Universe::Vanilla),
        _ if number(value).is_some() => Ok(Universe::Vanilla),
        "docker" => Ok(Universe::Docker),
        "container" => Ok(Universe::Container),
        _ => Err(format!(
            "universe {:?} is not supported yet; vanilla, docker, container, java, parallel, local and scheduler are",
            shorten(value)
        )),
    }
}

/// The name of an image in a registry, `docker://` before it or not.
fn image(value: &str) -> Result<String, String> {
    let bare = match value.split_once("://") {
        Some((scheme, name)) if scheme.eq_ignore_ascii_case("docker") => name,
        Some(_) => {
            return Err(format!(
                "{value:?} is in no registry of container images, and agents have them from there \
                 alone; name one as in docker://debian:12"
            ));
        }
        None => value,
    };
    if Path::new(bare)
        .extension()
        .is_some_and(|end| end.eq_ignore_ascii_case("sif"))
    {
        return Err(format!(
            "{bare:?} is an image file of Apptainer, which agents cannot run; name the image that \
             it was made of, as in docker://debian:12, or push it to a registry as a container \
             image"
        ));
    }
    let known: Result<Name, _> = bare.parse();
    known.map_err(|error| error.to_string())?;
    Ok(bare.to_owned())
}

/// The same where HTCondor takes files and unpacked folders, too.
fn image_or_file(
    value: &str,
    is_here: impl FnOnce(&str) -> Option<Kind>,
) -> Result<String, String> {
    if value.contains("://") || value.ends_with(".sif") {
        return image(value);
    }
    let is_path = value.starts_with(['/', '.']) || value.ends_with('/');
    if is_path || is_here(value).is_some() {
        return Err(format!(
            "{value:?} is an image in a file or an unpacked one, which agents cannot run; name one \
             of a registry, as in docker://debian:12"
        ));
    }
    image(value)
}

fn always_pull(value: &str) -> Result<Option<bool>, String> {
    match unquoted(value).to_ascii_lowercase().as_str() {
        "always" => Ok(Some(true)),
        "missing" => Ok(None),
        _ => Err(format!(
            "{:?} is neither `always` nor `missing`",
            shorten(value)
        )),
    }
}

/// `None`: a network of the job's own, which is what it gets when nothing is said.
fn network(value: &str) -> Result<Option<String>, String> {
    let name = unquoted(value);
    match name.to_ascii_lowercase().as_str() {
        "nat" | "bridge" => Ok(None),
        known @ ("host" | "none") => Ok(Some(known.to_owned())),
        _ => check_network(name).map(|()| Some(name.to_owned())),
    }
}

fn place(value: &str) -> Result<String, String> {
    let path = unquoted(value).trim();
    check_place(path)?;
    Ok(path.to_owned())
}

/// `container_service_names = web` and `web_container_port = 80`.
fn read_services(reader: &mut Reader<'_, '_>) -> Vec<JobService> {
    let named = reader.text(Command::ContainerServiceNames);
    let named = named.as_deref().map(unquoted).unwrap_or_default();
    let mut services: Vec<JobService> = Vec::new();
    let names = named.split(|c: char| c == ',' || c.is_whitespace());
    for name in names.filter(|name| !name.is_empty()) {
        if services.iter().any(|known| known.name == name) {
            continue;
        }
        if let Err(problem) = check_service(name) {
            reader.refuse(Command::ContainerServiceNames, &problem);
            continue;
        }
        let key = format!("{}_container_port", name.to_ascii_lowercase());
        let port = reader.macros.command(&[&key]);
        let Some(port) = reader.keep(port).flatten() else {
            let problem = format!("service {name} has no port; add `{name}_container_port = 80`");
            reader.refuse(Command::ContainerServiceNames, &problem);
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
                reader.wrong.push(SubmitError::new(line, problem));
            }
        }
    }
    let network = reader.text(Command::DockerNetworkType);
    let network = network
        .as_deref()
        .map(|name| unquoted(name).to_ascii_lowercase());
    if !services.is_empty() && matches!(network.as_deref(), Some("host" | "none")) {
        let problem = "ports lead only to a job with a network of its own; leave \
                       docker_network_type out";
        reader.refuse(Command::ContainerServiceNames, problem);
    }
    services
}
