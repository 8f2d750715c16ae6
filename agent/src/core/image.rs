//! A task's image and the program in it, specified in Mesos' or Docker's format.

use allotment_containerizer::spec::image::LOGIN_LEN_MAX;
pub use allotment_containerizer::spec::image::{ContainerImageSpec, ImageName, SANDBOX};
use allotment_images::name::NameError;
use allotment_images::run_options::RunOptionError;
use allotment_images::{ImageReference, apptainer};
use allotment_proto::mesos;
use serde_json::json;

use super::docker::{self, DockerOptionsError, Sysctl, Tmpfs};
use super::network::{self, ContainerNetworkSpec, NetworkRequestError};

/// Why the image or network of a container is rejected. The text follows "asks for".
#[derive(Debug, thiserror::Error)]
pub(super) enum ImageRequestError {
    #[error(transparent)]
    Docker(#[from] DockerOptionsError),
    #[error(transparent)]
    Network(#[from] NetworkRequestError),
    #[error("a sysctl, but {error}")]
    Sysctl { error: RunOptionError },
    #[error(
        "`docker.port_mappings` on the host's network, where ports cannot be mapped; use the \
         network BRIDGE or USER"
    )]
    PortMappingOnHost,
    #[error("an image, but {error}")]
    ImageName { error: NameError },
    #[error("a `pull_config` without `docker`; use `mesos.image.docker.config`")]
    PullConfigWithoutDocker,
    #[error("an image that is not a Docker or OCI image; specify one in image.docker.name")]
    UnsupportedImageType,
    #[error("an image with registry credentials of {len} bytes; the limit is {LOGIN_LEN_MAX}")]
    CredentialsTooLarge { len: usize },
    #[error(
        "an image with registry credentials by reference; pass them by value, or give the agent a \
         config.json (--docker-config)"
    )]
    CredentialsByReference,
}

/// A container's requested image, network and additional variables.
#[derive(Debug, Default)]
pub(super) struct ImageAndNetwork {
    pub(super) image: Option<Box<ContainerImageSpec>>,
    pub(super) network: ContainerNetworkSpec,
    /// Variables, which override those of the command.
    pub(super) environment: Vec<(String, String)>,
}

impl ImageAndNetwork {
    /// Reads them from a task's container and command.
    ///
    /// # Errors
    /// The unsupported request. The message follows "asks for".
    pub(super) fn from_wire(
        container: Option<&mesos::ContainerInfo>,
        command: &mesos::CommandInfo,
        default_executor: Option<&mesos::ExecutorInfo>,
    ) -> Result<Self, ImageRequestError> {
        let Some(container) = container else {
            return Ok(Self::default());
        };
        let options = docker::options(container)?;
        let network = network::from_wire(container, &options)?;
        let has_own_network =
            network.kind.is_some() || default_executor.is_some_and(network::is_shared_by);
        let sysctls = options.check_sysctls(has_own_network);
        sysctls.map_err(|error| ImageRequestError::Sysctl { error })?;
        let mut mappings = container.docker.iter().flat_map(|d| &d.port_mappings);
        if network.kind.is_none() && mappings.any(|port| port.host_port != port.container_port) {
            return Err(ImageRequestError::PortMappingOnHost);
        }
        let Some((name, force_pull, login)) = requested_image(container)? else {
            return Ok(Self {
                image: None,
                network,
                environment: options.environment,
            });
        };
        let uses_image_program =
            !command.shell() && command.value.as_deref().unwrap_or_default().is_empty();
        let user = command.user.clone().filter(|user| !user.is_empty());
        let is_path = apptainer::is_path(name);
        let name = if is_path {
            ImageName::Path(name.to_owned())
        } else {
            let name = name
                .parse()
                .map_err(|error| ImageRequestError::ImageName { error })?;
            ImageName::Registry(name)
        };
        let image = ContainerImageSpec {
            name,
            force_pull,
            login,
            arguments: uses_image_program.then(|| command.arguments.clone()),
            entrypoint: options.entrypoint,
            working_dir: options.working_dir,
            in_sandbox: container.docker.is_none(),
            user: user.or(options.user),
            stop_signal: options.stop_signal,
            read_only: options.read_only || is_path,
            tmpfs: (options.tmpfs.into_iter())
                .map(|(path, options)| Tmpfs { path, options })
                .collect(),
            groups: options.groups,
            maps_root: false,
            fs_group: None,
            sysctls: (options.sysctls.into_iter())
                .map(|(name, value)| Sysctl { name, value })
                .collect(),
            devices: options.devices,
        };
        Ok(Self {
            image: Some(Box::new(image)),
            network,
            environment: options.environment,
        })
    }
}

/// The image's name, whether to pull it again, and its registry credentials.
type RequestedImage<'a> = (&'a str, bool, Option<Vec<u8>>);

fn requested_image(
    container: &mesos::ContainerInfo,
) -> Result<Option<RequestedImage<'_>>, ImageRequestError> {
    if let Some(docker) = &container.docker {
        let login = container
            .pull_config
            .as_deref()
            .map(login_from_secret)
            .transpose()?;
        return Ok(Some((&docker.image, docker.force_pull_image(), login)));
    }
    if container.pull_config.is_some() {
        return Err(ImageRequestError::PullConfigWithoutDocker);
    }
    let Some(image) = container.mesos.as_ref().and_then(|m| m.image.as_ref()) else {
        return Ok(None);
    };
    let Some(docker) = &image.docker else {
        return Err(ImageRequestError::UnsupportedImageType);
    };
    let login = match &docker.config {
        None => (docker.credential.as_deref())
            .and_then(|credential| docker_config_json(&docker.name, credential)),
        Some(secret) => Some(login_from_secret(secret)?),
    };
    Ok(Some((&docker.name, !image.cached(), login)))
}

/// The `config.json` in a secret.
fn login_from_secret(secret: &mesos::Secret) -> Result<Vec<u8>, ImageRequestError> {
    match &secret.value {
        Some(value) if value.data.len() > LOGIN_LEN_MAX => {
            Err(ImageRequestError::CredentialsTooLarge {
                len: value.data.len(),
            })
        }
        Some(value) => Ok(value.data.to_vec()),
        None => Err(ImageRequestError::CredentialsByReference),
    }
}

/// A `config.json` with a user name and password for an image's registry, if it has one.
fn docker_config_json(image: &str, credential: &mesos::Credential) -> Option<Vec<u8>> {
    let name: ImageReference = image.parse().ok()?;
    let login = json!({ "username": credential.principal, "password": credential.secret() });
    let config = json!({ "auths": { name.registry(): login } });
    Some(config.to_string().into_bytes())
}
