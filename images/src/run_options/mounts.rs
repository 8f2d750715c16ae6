//! The options `volume`, `tmpfs` and `mount`.

use super::{RunOptions, flag, is_word, size};

/// The value of `volume`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// Where its files are.
    pub source: VolumeSource,
    /// The mount point, an absolute path.
    pub path: String,
    /// It is mounted read-only.
    pub read_only: bool,
    /// If it is empty, it receives the image's files at `path`.
    pub populate: bool,
}

/// Where the files of a [`Volume`] are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeSource {
    /// In a new directory for each task.
    Anonymous,
    /// In a directory that the agent keeps under this name.
    Named(String),
    /// At this absolute path of the host.
    Host(String),
}

impl std::str::FromStr for Volume {
    type Err = String;

    /// Reads `[SOURCE:]PATH[:OPTIONS]`.
    fn from_str(value: &str) -> Result<Self, String> {
        let parts: Vec<&str> = value.split(':').collect();
        match parts[..] {
            [path] => Self::new(None, path, ""),
            [source, path] => Self::new(Some(source), path, ""),
            [source, path, options] => Self::new(Some(source), path, options),
            _ => Err("write SOURCE:PATH or SOURCE:PATH:ro".to_owned()),
        }
    }
}

impl Volume {
    fn new(source: Option<&str>, path: &str, options: &str) -> Result<Self, String> {
        let source = source.map_or(Ok(VolumeSource::Anonymous), volume_source)?;
        let mut volume = Self {
            populate: !matches!(source, VolumeSource::Host(_)),
            source,
            path: mount_point(path)?,
            read_only: false,
        };
        for option in options.split(',') {
            match option {
                "ro" => volume.read_only = true,
                "nocopy" => volume.populate = false,
                // SELinux labels, hints for macOS, and the propagation that volumes have anyway.
                "" | "rw" | "z" | "Z" | "cached" | "delegated" | "consistent" | "private"
                | "rprivate" | "slave" | "rslave" => {}
                _ => {
                    return Err(format!(
                        "the mount option {option:?} is not supported; use ro, rw or nocopy"
                    ));
                }
            }
        }
        Ok(volume)
    }
}

fn volume_source(source: &str) -> Result<VolumeSource, String> {
    if source.starts_with('/') {
        return absolute(source).map(VolumeSource::Host);
    }
    let is_name = source.starts_with(|c: char| c.is_ascii_alphanumeric())
        && source.len() <= 200
        && is_word(source);
    if is_name {
        return Ok(VolumeSource::Named(source.to_owned()));
    }
    Err(format!(
        "{source:?} is neither an absolute path nor a volume name of up to 200 letters, digits and \
         `_.-`"
    ))
}

impl RunOptions {
    /// `type=bind,src=/a,dst=/b,readonly`.
    pub(super) fn read_mount(&mut self, value: &str) -> Result<(), String> {
        let (mut kind, mut source, mut path) = ("volume", "", "");
        let mut options = Vec::new();
        for field in value.split(',') {
            match field.split_once('=').unwrap_or((field, "")) {
                ("type", value) => kind = value,
                ("source" | "src", value) => source = value,
                ("target" | "destination" | "dst", value) => path = value,
                ("readonly" | "ro", value) => options.extend(flag(value)?.then(|| "ro".to_owned())),
                ("volume-nocopy", value) => {
                    options.extend(flag(value)?.then(|| "nocopy".to_owned()))
                }
                ("tmpfs-size", value) => options.push(format!("size={}", size(value)?)),
                ("tmpfs-mode", value) => options.push(format!("mode={value}")),
                ("bind-propagation" | "consistency", value) => options.push(value.to_owned()),
                _ => return Err(format!("the field {field:?} is not supported; remove it")),
            }
        }
        let options = options.join(",");
        match kind {
            "tmpfs" => self.tmpfs.push(tmpfs(&format!("{path}:{options}"))?),
            "volume" if source.is_empty() => self.volumes.push(Volume::new(None, path, &options)?),
            "volume" | "bind" => self
                .volumes
                .push(Volume::new(Some(source), path, &options)?),
            _ => return Err(format!("the type {kind:?} is not bind, volume or tmpfs")),
        }
        Ok(())
    }
}

/// `/run:size=64m,noexec`.
pub(super) fn tmpfs(value: &str) -> Result<(String, String), String> {
    const FLAGS: [&str; 12] = [
        "", "ro", "rw", "exec", "noexec", "nosuid", "nodev", "noatime", "relatime", "noswap",
        "inode32", "inode64",
    ];
    const SETTINGS: [&str; 8] = [
        "size",
        "mode",
        "uid",
        "gid",
        "nr_inodes",
        "nr_blocks",
        "huge",
        "mpol",
    ];
    let (path, options) = value.split_once(':').unwrap_or((value, ""));
    let is_known = |option: &&str| match option.split_once('=') {
        Some((name, value)) => SETTINGS.contains(&name) && !value.is_empty(),
        None => FLAGS.contains(option),
    };
    match options.split(',').find(|option| !is_known(option)) {
        Some(option) => Err(format!(
            "the mount option {option:?} is not supported; use size=, mode=, uid=, gid=, ro or exec"
        )),
        None => Ok((mount_point(path)?, options.to_owned())),
    }
}

/// An absolute path without `.`, `..` and repeated slashes. As in Docker, links play no part in it.
///
/// # Errors
/// The path is relative.
pub fn absolute(path: &str) -> Result<String, String> {
    if !path.starts_with('/') || path.contains('\0') {
        return Err(format!("{path:?} is not an absolute path"));
    }
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            name => parts.push(name),
        }
    }
    Ok(format!("/{}", parts.join("/")))
}

/// The same for a path that something is mounted on.
///
/// # Errors
/// The path is relative, or the root.
pub fn mount_point(path: &str) -> Result<String, String> {
    match absolute(path)? {
        root if root == "/" => Err("nothing can be mounted on /; choose a directory".to_owned()),
        path => Ok(path),
    }
}
