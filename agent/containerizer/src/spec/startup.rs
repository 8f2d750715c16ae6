//! Validates `ContainerInfo.startup`.

use allotment_proto::allot::Startup;
use allotment_proto::mesos::ContainerInfo;

/// The longest name of a file or prefix, in bytes. It leaves room for a step and an errno.
const NAME_LEN_MAX: usize = 200;

/// Why `ContainerInfo.startup` is rejected. The text follows "asks for".
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartupStepsError {
    #[error(
        "startup steps and an image; use ContainerInfo.stdin, volumes and the parameter workdir \
         instead"
    )]
    WithImage,
    #[error("the startup directory or link {path:?}; give an absolute path")]
    RelativePath { path: String },
    #[error(
        "the startup file or prefix {name:?}; give a name of 1 to {NAME_LEN_MAX} bytes without a \
         slash"
    )]
    InvalidName { name: String },
}

/// # Errors
/// The invalid request. The message follows "task x asks for".
pub(super) fn check(startup: &Startup, container: &ContainerInfo) -> Result<(), StartupStepsError> {
    let has_image = container.mesos.as_ref().is_some_and(|m| m.image.is_some());
    if has_image || container.docker.is_some() {
        return Err(StartupStepsError::WithImage);
    }
    let link = startup.tmpdir_link.iter().map(|link| &link.path);
    let mut absolute = startup.directory.iter().chain(link);
    if let Some(path) = absolute.find(|path| !path.starts_with('/')) {
        return Err(StartupStepsError::RelativePath { path: path.clone() });
    }
    let files = startup.files.iter().map(|file| &file.name);
    let mut names = files
        .chain(&startup.remove_prefix)
        .chain(&startup.failure_prefix);
    let is_wrong = |name: &&String| name.is_empty() || name.len() > NAME_LEN_MAX;
    match names.find(|name| is_wrong(name) || name.contains(['/', '\0'])) {
        Some(name) => Err(StartupStepsError::InvalidName { name: name.clone() }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_relative_directories_and_nested_names_are_rejected() {
        let rejection = |change: fn(&mut Startup, &mut ContainerInfo)| {
            let (mut startup, mut container) = Default::default();
            change(&mut startup, &mut container);
            let error = check(&startup, &container).err();
            error.map(|error| error.to_string()).unwrap_or_default()
        };
        assert_eq!(rejection(|s, _| s.directory = Some("/a".into())), "");
        assert!(rejection(|s, _| s.directory = Some("a".into())).contains("absolute"));
        assert!(rejection(|s, _| s.remove_prefix = Some(String::new())).contains("1 to 200"));
        assert!(rejection(|s, _| s.failure_prefix = Some("../".into())).contains("slash"));
        assert!(rejection(|_, c| c.docker = Some(Default::default())).contains("an image"));
    }
}
