//! The in-memory file systems that a container with an image asks for.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};

use super::super::protocol::id_map::IdMap;
use super::mount_paths::make_dir;
use crate::spec::docker::Tmpfs;

/// A tmpfs option as the init must pass it: `uid=` and `gid=` take host ids.
fn with_host_id(option: &str, id_map: Option<&IdMap>) -> Option<String> {
    let (key, mapping, id) = match (option.split_once('='), id_map) {
        (Some(("uid", id)), Some(id_map)) => ("uid", id_map.uids, id),
        (Some(("gid", id)), Some(id_map)) => ("gid", id_map.gids, id),
        _ => return Some(option.to_owned()),
    };
    Some(format!("{key}={}", mapping.host_id(id.parse().ok()?)?))
}

/// Mounts a tmpfs. Its options, such as `size=64m,noexec`, are those of `docker run --tmpfs`.
pub(super) fn mount_tmpfs(tmpfs: &Tmpfs, id_map: Option<&IdMap>) -> Result<(), Errno> {
    let mut flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let mut data = Vec::new();
    for option in tmpfs.options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => flags |= MsFlags::MS_RDONLY,
            "exec" => flags -= MsFlags::MS_NOEXEC,
            "noatime" => flags |= MsFlags::MS_NOATIME,
            "rw" | "noexec" | "nosuid" | "nodev" | "relatime" => {}
            other => data.push(with_host_id(other, id_map).ok_or(Errno::EINVAL)?),
        }
    }
    if !data.iter().any(|option| option.starts_with("mode=")) {
        let covered = std::fs::metadata(&tmpfs.path).map(|found| found.mode() & 0o7777);
        data.push(format!("mode={:o}", covered.unwrap_or(0o1777)));
    }
    make_dir(Path::new(&tmpfs.path))?;
    let data = data.join(",");
    mount(
        Some("tmpfs"),
        tmpfs.path.as_str(),
        Some("tmpfs"),
        flags,
        Some(data.as_str()),
    )
}
