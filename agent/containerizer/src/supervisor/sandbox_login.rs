//! Registry credentials that a task fetched into its sandbox, as Marathon apps do with a
//! `docker.tar.gz` in their `uris`.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use allotment_images::login::DockerConfig;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};

use super::error::{FetchedLoginError, ImageProvisionError};
use crate::spec::image::{ContainerImageSpec, ImageName, LOGIN_LEN_MAX};

/// Where Docker looks in its home directory, which under Mesos is the sandbox.
const FILES: [&str; 2] = [".docker/config.json", ".dockercfg"];

/// Gives `image` the sandbox's credentials, if they are for its registry. Blocks.
///
/// # Errors
/// The file is there but cannot be used.
pub(super) fn use_fetched_credentials(
    image: &mut ContainerImageSpec,
    sandbox: &Path,
) -> Result<(), ImageProvisionError> {
    let (ImageName::Registry(pulled), None, Ok(sandbox)) =
        (&image.name, &image.login, File::open(sandbox))
    else {
        return Ok(());
    };
    for name in FILES {
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let Ok(file) = openat2(&sandbox, name, flags, Mode::empty(), ResolveFlags::BENEATH) else {
            continue;
        };
        let (text, config) = read_docker_config(file.into())
            .map_err(|cause| ImageProvisionError::FetchedLogin { file: name, cause })?;
        if config.has_login_for(pulled.registry()) {
            image.login = Some(text.into_bytes());
            break;
        }
    }
    Ok(())
}

fn read_docker_config(file: File) -> Result<(String, DockerConfig), FetchedLoginError> {
    let mut text = String::new();
    let read = file
        .take(LOGIN_LEN_MAX as u64 + 1)
        .read_to_string(&mut text);
    if read? > LOGIN_LEN_MAX {
        return Err(FetchedLoginError::TooLarge);
    }
    let text = text.trim_start_matches('\u{feff}');
    Ok((text.to_owned(), DockerConfig::parse(text)?))
}
