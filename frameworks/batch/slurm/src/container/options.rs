//! Reads the options of pyxis, whose `args.c` defines their syntax.

use std::path::{Path, PathBuf};

use super::{ContainerMount, ContainerSpec, NAMED};
use crate::SlurmError;
use crate::args::Options;

pub(crate) const OPTIONS: &str = "container-entrypoint container-env= container-image= \
    container-mount-home container-mounts= container-name= container-readonly container-remap-root \
    container-workdir= container-writable no-container-entrypoint no-container-mount-home \
    no-container-remap-root";
pub(crate) const VARIABLES: &str = "PYXIS_CONTAINER_ENV=container-env \
    PYXIS_CONTAINER_IMAGE=container-image PYXIS_CONTAINER_MOUNTS=container-mounts \
    PYXIS_CONTAINER_NAME=container-name PYXIS_CONTAINER_WORKDIR=container-workdir";
/// The mount flags that describe what every mount here is.
const IMPLIED_FLAGS: &str = "rw bind rbind private rprivate slave rslave nosuid nodev \
    x-create=auto x-create=dir x-create=file";
const NAME_LEN_MAX: usize = 48;

fn rejected<T>(text: String) -> Result<T, SlurmError> {
    Err(SlurmError::Rejected(text))
}

fn absolute(directory: &str, path: &str) -> String {
    let path: PathBuf = Path::new(directory).join(path).components().collect();
    path.to_string_lossy().into_owned()
}

/// Translates `[USER@][REGISTRY#]IMAGE[:TAG]` or a path.
fn image(text: &str, directory: &str) -> Result<String, SlurmError> {
    if text.starts_with(['/', '.']) || text.ends_with(".sqsh") {
        return Ok(absolute(directory, text));
    }
    let name = text.strip_prefix("docker://").unwrap_or(text);
    // The agent has the credentials, so the user's name selects nothing.
    let name = match name.split_once('@') {
        Some((_, rest)) if !rest.starts_with("sha256:") => rest,
        _ => name,
    };
    let name = name.replacen('#', "/", 1);
    match name.parse::<allotment_images::ImageReference>() {
        Ok(_) => Ok(name),
        Err(error) => rejected(format!(
            "--container-image must be [REGISTRY#]IMAGE[:TAG] or a path that starts with / or ./: \
             {error}"
        )),
    }
}

/// Reads `SOURCE[:TARGET[:FLAG+FLAG]]`.
fn mount(text: &str, directory: &str) -> Result<ContainerMount, SlurmError> {
    let mut parts = text.splitn(3, ':');
    let source = parts.next().unwrap_or_default();
    let (target, flags) = (
        parts.next().unwrap_or(source),
        parts.next().unwrap_or_default(),
    );
    let flags = Vec::from_iter(flags.split('+').filter(|flag| !flag.is_empty()));
    let is_known = |flag: &&&str| **flag == "ro" || IMPLIED_FLAGS.split(' ').any(|it| it == **flag);
    if ![source, target].iter().all(|it| it.starts_with(['/', '.'])) {
        return rejected(format!(
            "--container-mounts has the invalid entry {text:?}; give SOURCE[:TARGET[:ro]], with \
             paths that start with / or ./"
        ));
    }
    if let Some(flag) = flags.iter().find(|flag| !is_known(flag)) {
        return rejected(format!(
            "--container-mounts has the unsupported flag {flag:?} in {text:?}; use ro, or omit it"
        ));
    }
    Ok(ContainerMount {
        source: absolute(directory, source),
        target: absolute("/", target),
        is_read_only: flags.contains(&"ro"),
    })
}

fn is_device(mount: &ContainerMount) -> bool {
    let source = Path::new(&mount.source);
    source.starts_with("/dev") && !source.starts_with("/dev/shm")
}

fn mounts(options: &Options, directory: &str) -> Result<Vec<ContainerMount>, SlurmError> {
    let entries = options.list(&["container-mounts"]);
    let entries = entries.iter().filter(|entry| !entry.is_empty());
    entries.map(|entry| mount(entry, directory)).collect()
}

/// Which of two opposite options is given.
fn switch(options: &Options, on: &str, off: &str) -> Result<Option<bool>, SlurmError> {
    match (options.has(on), options.has(off)) {
        (true, true) => rejected(format!("both --{on} and --{off} were specified; omit one")),
        (is_on, is_off) => Ok((is_on || is_off).then_some(is_on)),
    }
}

fn name(text: &str) -> Option<String> {
    let (name, flag) = text.split_once(':').unwrap_or((text, "auto"));
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let is_valid = (1..=NAME_LEN_MAX).contains(&name.len()) && name.chars().all(is_plain);
    (is_valid && ["auto", "exec"].contains(&flag)).then(|| format!("{NAMED}{name}"))
}

/// The container that the options ask for. Relative paths start in `directory`.
pub(crate) fn read(
    options: &Options,
    directory: &str,
) -> Result<Option<ContainerSpec>, SlurmError> {
    let expected = "up to 48 letters, digits and -_., optionally with :auto or :exec";
    let name = options.value("container-name", expected, name)?;
    let image = options
        .get("container-image")
        .map(|it| image(it, directory));
    let image = image.transpose()?;
    if image.is_none() && name.is_none() {
        return Ok(None);
    }
    let mut mounts = mounts(options, directory)?;
    mounts.retain(|mount| !is_device(mount));
    let is_writable = switch(options, "container-writable", "container-readonly")?;
    let is_root = switch(options, "container-remap-root", "no-container-remap-root")?;
    let is_on = |on, off| Ok(switch(options, on, off)? == Some(true));
    Ok(Some(ContainerSpec {
        name: name.unwrap_or_default(),
        image: image.unwrap_or_default(),
        mounts,
        // Under pyxis the user owns the image's files, and here its root does.
        is_root: is_root.or(is_writable) == Some(true),
        is_read_only: is_writable == Some(false),
        has_entrypoint: is_on("container-entrypoint", "no-container-entrypoint")?,
        mounts_home: is_on("container-mount-home", "no-container-mount-home")?,
        directory: options.get("container-workdir").map(str::to_owned),
        kept_variables: options.list(&["container-env"]),
        is_script: false,
        has_terminal: options.has("pty"),
    }))
}

/// Checks the options, and returns a warning for each that has no effect.
pub(crate) fn check(options: &Options) -> Result<Vec<String>, SlurmError> {
    if read(options, "/")?.is_none() {
        let given = crate::args::names(OPTIONS).filter(|name| options.has(name));
        let warn = |name| format!("--{name} has no effect without --container-image");
        return Ok(given.map(warn).collect());
    }
    let devices = mounts(options, "/")?.into_iter().filter(is_device);
    let warn = |it: ContainerMount| {
        format!(
            "{} is not mounted; a container has its job's GPUs and RDMA devices",
            it.source
        )
    };
    Ok(devices.map(warn).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_have_the_notation_of_enroot() {
        let digest = format!("debian@sha256:{}", "a".repeat(64));
        for (text, expected) in [
            ("debian", "debian"),
            (
                "docker://registry.example#team/app:2",
                "registry.example/team/app:2",
            ),
            (
                "$oauthtoken@registry.example:5000#app",
                "registry.example:5000/app",
            ),
            (&digest, &digest),
            ("./a.sqsh", "/work/a.sqsh"),
            ("a+b.sqsh", "/work/a+b.sqsh"),
        ] {
            assert_eq!(image(text, "/work").unwrap(), expected);
        }
        for text in ["", "dockerd://debian", "a b"] {
            assert!(image(text, "/work").is_err(), "{text}");
        }
    }

    #[test]
    fn mounts_have_a_default_target_and_flags() {
        let read = |text| mount(text, "/work").map(|it| (it.source, it.target, it.is_read_only));
        assert_eq!(read("/a/"), Ok(("/a".into(), "/a".into(), false)));
        assert_eq!(
            read("./a:/b:ro+rprivate"),
            Ok(("/work/a".into(), "/b".into(), true))
        );
        for text in ["a:/b", "/a:b", "/a:", "tmpfs:/t", "/a:/b:noexec"] {
            assert!(read(text).is_err(), "{text}");
        }
    }
}
