//! The options `volume`, `tmpfs` and `mount`.

use super::{RunOptionError, RunOptions, flag, is_word, size};

/// The value of `volume`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DockerVolumeOption {
    /// The location of the volume's files.
    pub source: VolumeSource,
    /// The mount point, an absolute path.
    pub path: String,
    /// The volume is mounted read-only.
    pub read_only: bool,
    /// An empty volume is filled with the image's files at `path`.
    pub populate: bool,
}

/// Where the files of a [`DockerVolumeOption`] are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeSource {
    /// In a new directory for each task.
    Anonymous,
    /// In a directory that the agent keeps under this name.
    Named(String),
    /// At this absolute path of the host.
    Host(String),
}

impl std::str::FromStr for DockerVolumeOption {
    type Err = RunOptionError;

    /// Reads `[SOURCE:]PATH[:OPTIONS]`.
    fn from_str(value: &str) -> Result<Self, RunOptionError> {
        let parts: Vec<&str> = value.split(':').collect();
        match parts[..] {
            [path] => Self::new(None, path, ""),
            [source, path] => Self::new(Some(source), path, ""),
            [source, path, options] => Self::new(Some(source), path, options),
            _ => Err(RunOptionError::InvalidVolume),
        }
    }
}

impl DockerVolumeOption {
    fn new(source: Option<&str>, path: &str, options: &str) -> Result<Self, RunOptionError> {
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
                    return Err(RunOptionError::UnsupportedVolumeOption {
                        option: option.to_owned(),
                    });
                }
            }
        }
        Ok(volume)
    }
}

fn volume_source(source: &str) -> Result<VolumeSource, RunOptionError> {
    if source.starts_with('/') {
        return absolute(source).map(VolumeSource::Host);
    }
    let is_name = source.starts_with(|c: char| c.is_ascii_alphanumeric())
        && source.len() <= 200
        && is_word(source);
    if is_name {
        return Ok(VolumeSource::Named(source.to_owned()));
    }
    Err(RunOptionError::InvalidVolumeSource {
        text: source.to_owned(),
    })
}

impl RunOptions {
    /// Parses `type=bind,src=/a,dst=/b,readonly`.
    pub(super) fn read_mount(&mut self, value: &str) -> Result<(), RunOptionError> {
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
                _ => {
                    return Err(RunOptionError::UnsupportedMountField {
                        field: field.to_owned(),
                    });
                }
            }
        }
        let options = options.join(",");
        match kind {
            "tmpfs" => self.tmpfs.push(tmpfs(&format!("{path}:{options}"))?),
            "volume" if source.is_empty() => self
                .volumes
                .push(DockerVolumeOption::new(None, path, &options)?),
            "volume" | "bind" => {
                self.volumes
                    .push(DockerVolumeOption::new(Some(source), path, &options)?)
            }
            _ => {
                return Err(RunOptionError::UnsupportedMountType {
                    kind: kind.to_owned(),
                });
            }
        }
        Ok(())
    }
}

/// Parses `/run:size=64m,noexec`.
pub(super) fn tmpfs(value: &str) -> Result<(String, String), RunOptionError> {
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
        Some(option) => Err(RunOptionError::UnsupportedTmpfsOption {
            option: option.to_owned(),
        }),
        None => Ok((mount_point(path)?, options.to_owned())),
    }
}

/// Normalizes an absolute path by removing `.`, `..` and repeated slashes. As in Docker, links are
/// not resolved.
///
/// # Errors
/// The path is relative.
pub fn absolute(path: &str) -> Result<String, RunOptionError> {
    if !path.starts_with('/') || path.contains('\0') {
        return Err(RunOptionError::RelativePath {
            path: path.to_owned(),
        });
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
pub fn mount_point(path: &str) -> Result<String, RunOptionError> {
    match absolute(path)? {
        root if root == "/" => Err(RunOptionError::MountOnRoot),
        path => Ok(path),
    }
}
