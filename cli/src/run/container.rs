//! The container flags of `allot run`, modelled on `docker run`: image, network, ports and volumes.

use allotment_framework_sdk::Command;
use allotment_framework_sdk::api::ContainerInfo;
use allotment_images::run_options::{DockerVolumeOption, VolumeSource};
use allotment_proto::mesos;
use allotment_proto::mesos::container_info::docker_info::Network;
use allotment_proto::mesos::container_info::{DockerInfo, Type};
use allotment_proto::mesos::volume::Mode;
use allotment_run::ports::{self, PublishedRunPort};
use clap::ValueHint;
use clap_complete::CompletionCandidate;
use clap_complete::engine::ArgValueCandidates;

use crate::exit::CliError;
use crate::workload;

/// The sandbox subdirectory that holds the volumes created for a container.
const VOLUMES_DIRECTORY: &str = ".volumes";

/// Flags of the container.
#[derive(Debug, Default, clap::Args)]
#[command(next_help_heading = "Container")]
pub(super) struct ContainerFlags {
    /// Run this image, named in Docker's syntax; without CMD, run the image's default command
    #[arg(long, value_name = "NAME", value_parser = workload::image)]
    pub(super) image: Option<String>,

    /// Publish a container port on the agent, such as `8080:80`, `127.0.0.1:8080:80` or `53:53/udp`;
    /// `80` alone uses any offered port (repeatable)
    #[arg(long, short, value_name = "[[IP:]HOST:]PORT[/udp]", value_parser = ports::parse)]
    publish: Vec<PublishedRunPort>,

    /// Mount a path of the agent's host, such as `/data:/data:ro`, or a named volume, such as
    /// `cache:/cache`; a container path alone mounts a new directory (repeatable)
    #[arg(long, short, value_name = "[SOURCE:]PLACE[:ro]", value_parser = volume, value_hint = ValueHint::AnyPath)]
    volume: Vec<DockerVolumeOption>,

    /// Use this network: `bridge` (private, behind the agent's address), `host`, `none`, or one
    /// configured on the agent [default: bridge with --image or --publish, otherwise host]
    #[arg(long, visible_alias = "net", value_name = "NAME", value_parser = network, add = ArgValueCandidates::new(networks))]
    network: Option<String>,

    /// Set the container's host name
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,

    /// Start the command in this directory of the image, or else of the agent [default: the project,
    /// the image's working directory, or the sandbox]
    #[arg(long, short_alias = 'w', value_name = "DIR")]
    pub(super) workdir: Option<String>,

    /// Override the image's entrypoint; CMD becomes its arguments
    #[arg(long, value_name = "PROGRAM", requires = "image")]
    entrypoint: Option<String>,

    /// Choose when to pull; `always` checks the registry even if the image is cached
    #[arg(long, value_name = "WHEN", requires = "image", value_parser = ["always", "missing"], default_value = "missing")]
    pull: String,
}

impl ContainerFlags {
    pub(super) fn named_volumes(&self) -> Vec<String> {
        let names = self.volume.iter().filter_map(|it| match &it.source {
            VolumeSource::Named(name) => Some(name.clone()),
            _ => None,
        });
        names.collect()
    }

    /// Builds the command, wrapped in its container if it has one, and returns it with its
    /// published ports.
    ///
    /// # Errors
    /// Fails if the flags are incompatible.
    pub(super) fn command(
        mut self,
        mut words: Vec<String>,
    ) -> Result<(Command, Vec<PublishedRunPort>), CliError> {
        let shares = matches!(self.network.as_deref(), Some("host" | "none"));
        if shares && !self.publish.is_empty() {
            return Err(CliError::Usage(
                "--publish needs the container to have its own network; omit --network".to_owned(),
            ));
        }
        let is_named =
            |volume: &DockerVolumeOption| matches!(volume.source, VolumeSource::Named(_));
        if self.image.is_none() && self.volume.iter().any(is_named) {
            return Err(CliError::Usage(
                "a named volume needs --image; to mount a directory, use ./NAME".to_owned(),
            ));
        }
        if self.image.is_none()
            && let Some(address) = self.publish.iter().find_map(|port| port.address)
        {
            return Err(CliError::Usage(format!(
                "--publish on the single address {address} needs --image; add it, or omit the \
                 address"
            )));
        }
        let workdir = self.workdir.as_deref();
        let workdir = workdir.map(|it| workload::directory(it, self.image.is_some()));
        self.workdir = workdir.transpose()?;
        if let Some(directory) = self.workdir.as_ref().filter(|_| self.image.is_none()) {
            let script = r#"cd "$1" && shift && exec "$@""#;
            words.splice(
                ..0,
                ["/bin/sh", "-c", script, "allot run", directory].map(str::to_owned),
            );
        }
        let command = program(self.image.is_some(), self.entrypoint.as_deref(), words)?;
        let Some(container) = self.container() else {
            return Ok((command, Vec::new()));
        };
        let command = Command::InContainer {
            command: Box::new(command),
            container: Box::new(container),
        };
        Ok((command, self.publish))
    }

    /// Returns `None` if no flag requires a container description.
    fn container(&self) -> Option<ContainerInfo> {
        // Only Docker's `volume` option can populate a volume from the image.
        let is_option = |volume: &&DockerVolumeOption| {
            self.image.is_some() && !matches!(volume.source, VolumeSource::Host(_))
        };
        let (options, mounts): (Vec<_>, Vec<_>) = self.volume.iter().partition(is_option);
        let volumes = mounts.into_iter().map(to_mesos_volume).collect();
        let named = |name: &str| mesos::NetworkInfo {
            name: Some(name.to_owned()),
            ..Default::default()
        };
        let hostname = self.hostname.clone();
        let Some(image) = &self.image else {
            let bridge = (!self.publish.is_empty()).then_some("bridge");
            let network = self.network.as_deref().or(bridge);
            // Host networking is the default without an image.
            let network = network.filter(|name| *name != "host");
            let container = ContainerInfo {
                r#type: Type::Mesos.into(),
                volumes,
                hostname,
                network_infos: network.map(named).into_iter().collect(),
                ..Default::default()
            };
            let is_customized = !container.volumes.is_empty()
                || !container.network_infos.is_empty()
                || container.hostname.is_some();
            return is_customized.then_some(container);
        };
        let (network, name) = match self.network.as_deref() {
            None | Some("bridge") => (Network::Bridge, None),
            Some("host") => (Network::Host, None),
            Some("none") => (Network::None, None),
            Some(name) => (Network::User, Some(named(name))),
        };
        let workdir = self.workdir.as_ref().map(|directory| mesos::Parameter {
            key: "workdir".to_owned(),
            value: directory.clone(),
        });
        Some(ContainerInfo {
            r#type: Type::Docker.into(),
            volumes,
            hostname,
            network_infos: name.into_iter().collect(),
            docker: Some(DockerInfo {
                image: image.clone(),
                network: Some(network.into()),
                parameters: workdir
                    .into_iter()
                    .chain(options.into_iter().map(docker_volume_option))
                    .collect(),
                force_pull_image: (self.pull == "always").then_some(true),
                ..Default::default()
            }),
            ..Default::default()
        })
    }
}

/// Resolves the program and its arguments. As in Docker, overriding the entrypoint discards the
/// image's default arguments.
fn program(image: bool, entrypoint: Option<&str>, words: Vec<String>) -> Result<Command, CliError> {
    let exec = |program: &str, arguments| Command::Exec {
        program: program.to_owned(),
        arguments,
    };
    match entrypoint {
        Some(program) if !program.is_empty() => return Ok(exec(program, words)),
        None if image => return Ok(Command::OfImage { arguments: words }),
        // An empty entrypoint clears the image's entrypoint.
        Some(_) | None => {}
    }
    match words.split_first() {
        Some((program, arguments)) => Ok(exec(program, arguments.to_vec())),
        None => Err(CliError::Usage(
            "without an entrypoint there is nothing to run; specify a command after `--`"
                .to_owned(),
        )),
    }
}

fn to_mesos_volume(volume: &DockerVolumeOption) -> mesos::Volume {
    let mode = if volume.read_only { Mode::Ro } else { Mode::Rw };
    mesos::Volume {
        mode: mode.into(),
        container_path: volume.path.clone(),
        host_path: Some(match &volume.source {
            VolumeSource::Host(path) => path.clone(),
            _ => format!("{VOLUMES_DIRECTORY}{}", volume.path),
        }),
        ..Default::default()
    }
}

fn docker_volume_option(volume: &DockerVolumeOption) -> mesos::Parameter {
    let mut value = volume.path.clone();
    if let VolumeSource::Named(name) = &volume.source {
        let mode = if volume.read_only { "ro" } else { "rw" };
        let copy = if volume.populate { "" } else { ",nocopy" };
        value = format!("{name}:{value}:{mode}{copy}");
    }
    mesos::Parameter {
        key: "volume".to_owned(),
        value,
    }
}

/// Rejects obviously invalid image names. The agent does the full validation with precompiled
/// patterns; compiling them here would take longer than a short command.
fn network(text: &str) -> Result<String, String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if !text.is_empty() && text.chars().all(plain) {
        return Ok(text.to_owned());
    }
    Err("use bridge, host, none, or the name of a network configured on the agent".to_owned())
}

/// The networks that every agent has.
fn networks() -> Vec<CompletionCandidate> {
    ["bridge", "host", "none"].map(Into::into).into()
}

/// Validates a path inside the container.
/// A host path may be relative to the current directory.
fn volume(text: &str) -> anyhow::Result<DockerVolumeOption> {
    match text.split_once(':') {
        Some((source, rest)) if source.contains('/') || source == "." || source == ".." => {
            let source = std::path::absolute(source)?;
            Ok(format!("{}:{rest}", source.display()).parse()?)
        }
        _ => Ok(text.parse()?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    #[derive(clap::Parser)]
    struct ContainerFlagsCli {
        #[command(flatten)]
        flags: ContainerFlags,
        #[arg(last = true)]
        command: Vec<String>,
    }

    fn parsed(line: &str) -> Result<(Command, Vec<PublishedRunPort>), String> {
        let words = std::iter::once("run").chain(line.split(' ').filter(|word| !word.is_empty()));
        let cli = ContainerFlagsCli::try_parse_from(words).map_err(|error| error.to_string())?;
        let command = cli.flags.command(cli.command);
        command.map_err(|error| error.to_string())
    }

    #[track_caller]
    fn container(line: &str) -> (Command, ContainerInfo) {
        match parsed(line).unwrap().0 {
            Command::InContainer { command, container } => (*command, *container),
            plain => panic!("{line} gives {plain:?}"),
        }
    }

    fn exec(program: &str, arguments: &[&str]) -> Command {
        Command::Exec {
            program: program.to_owned(),
            arguments: arguments.iter().map(|text| (*text).to_owned()).collect(),
        }
    }

    #[test]
    fn a_command_without_flags_is_unchanged() {
        assert_eq!(parsed("-- echo a").unwrap().0, exec("echo", &["a"]));
        assert_eq!(
            parsed("--network host -- echo").unwrap().0,
            exec("echo", &[])
        );
        assert!(parsed("").unwrap_err().contains("specify a command"));
    }

    #[test]
    fn image_arguments_follow_docker() {
        let (command, container) = container("--image debian -- cat /etc/hosts");
        let arguments = vec!["cat".to_owned(), "/etc/hosts".to_owned()];
        assert_eq!(command, Command::OfImage { arguments });
        let docker = container.docker.unwrap();
        assert_eq!(
            (&*docker.image, docker.network()),
            ("debian", Network::Bridge)
        );
        assert!(!docker.force_pull_image());
        let command = |line: &str| self::container(line).0;
        assert_eq!(
            command("--image debian --entrypoint ls -- -l"),
            exec("ls", &["-l"])
        );
        assert_eq!(
            command("--image debian --entrypoint= -- ls -l"),
            exec("ls", &["-l"])
        );
        let empty = parsed("--image debian --entrypoint=").unwrap_err();
        assert!(empty.contains("nothing to run"), "{empty}");
    }

    #[test]
    fn volumes_names_and_networks_are_described() {
        let line = "--image a --pull always -w /srv --hostname h --network blue \
                    -v /data:/in:ro -v /cache -v db:/db";
        let (_, container) = container(line);
        let volumes: Vec<_> = container
            .volumes
            .iter()
            .map(|v| (v.host_path(), &*v.container_path, v.mode()))
            .collect();
        assert_eq!(volumes, [("/data", "/in", Mode::Ro)]);
        assert_eq!(container.hostname(), "h");
        assert_eq!(container.network_infos[0].name(), "blue");
        let docker = container.docker.unwrap();
        assert_eq!(docker.network(), Network::User);
        assert!(docker.force_pull_image());
        let parameters = docker.parameters.iter();
        let parameters: Vec<_> = parameters.map(|p| (&*p.key, &*p.value)).collect();
        assert_eq!(
            parameters,
            [
                ("workdir", "/srv"),
                ("volume", "/cache"),
                ("volume", "db:/db:rw")
            ]
        );
    }

    #[test]
    fn a_plain_command_may_have_a_network_too() {
        let (command, container) = container("-p 8080:80 -- serve");
        assert_eq!(command, exec("serve", &[]));
        assert_eq!(container.r#type(), Type::Mesos);
        assert_eq!(container.network_infos[0].name(), "bridge");
    }

    #[test]
    fn invalid_flags_are_rejected_with_a_fix() {
        for (line, part) in [
            ("--image Debian -- x", "lower-case"),
            ("-v data:/data -- x", "needs --image"),
            ("--image a -v /data:data", "not an absolute path"),
            ("--image a -v /data:/a/..", "mounted on /"),
            ("--image a -v /data:/data:shared", "use ro, rw"),
            ("--image a --network host -p 80:80", "omit --network"),
            ("--image a --network container:x", "use bridge, host"),
            ("--image a --pull never", "always, missing"),
            ("--image a --workdir srv -- x", "must be absolute"),
        ] {
            let error = parsed(line).unwrap_err();
            assert!(error.contains(part), "{line}: {error}");
        }
    }
}
