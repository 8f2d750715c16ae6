//! NFS volumes, as Docker's `local` volume driver describes them, and the exports that an agent allows.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Component, Path};

/// The agent attribute with the exports of `--nfs-volumes`, separated by commas.
pub const NFS_ATTRIBUTE: &str = "allot.nfs_volumes";

/// The options of `nfs(5)` that the kernel gets. Those that name another address or port are missing,
/// because a user's own server could then answer in the place of the allowed one.
const KERNEL_OPTIONS: &str = "ac acdirmax acdirmin acl acregmax acregmin actimeo async cto fsc hard \
    intr local_lock lock lookupcache minorversion nconnect nfsvers noac noacl nocto nofsc nointr \
    nolock nordirplus noresvport nosharecache proto rdirplus resvport retrans rsize sec sharecache \
    soft softerr sync tcp timeo udp vers wsize";
/// NFS ignores those for access times, and every volume has `nodev` and `nosuid`.
const IMPLIED_OPTIONS: &str = "defaults noatime nodev nodiratime nosuid relatime rw";

/// Why the options of a volume are rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NfsOptionsError {
    #[error(
        "the type {0:?} cannot be mounted; use nfs or nfs4, or mount it on the agents and use a host path"
    )]
    Type(String),
    #[error("the device {0:?} is invalid; write `:/PATH`, without `..` and commas")]
    Device(String),
    #[error("the server is missing; add the option addr=HOST")]
    NoServer,
    #[error(
        "the option {0:?} is not supported; remove it, or mount the export on the agents and use a host path"
    )]
    Option(String),
}

/// One export, and how to mount it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NfsVolume {
    /// `nfs` or `nfs4`.
    pub file_system: String,
    pub server: String,
    pub path: String,
    /// Each is `NAME` or `NAME=VALUE`.
    pub kernel_options: Vec<String>,
    pub is_read_only: bool,
    pub no_exec: bool,
    /// An empty volume is not filled from the image.
    pub no_copy: bool,
}

impl NfsVolume {
    /// Reads an external volume's options: `type`, `device`, and each item of Docker's `o`. An item
    /// without a value has an empty one. `None` if the volume is a plugin's.
    pub fn parse(
        driver: &str,
        options: &BTreeMap<String, String>,
    ) -> Option<Result<Self, NfsOptionsError>> {
        let device = options.get("device").filter(|_| driver == "local")?;
        Some(Self::of_device(device, options))
    }

    fn of_device(
        device: &str,
        options: &BTreeMap<String, String>,
    ) -> Result<Self, NfsOptionsError> {
        let file_system = options.get("type").cloned().unwrap_or_default();
        if !matches!(&*file_system, "nfs" | "nfs4") {
            return Err(NfsOptionsError::Type(file_system));
        }
        let (host, path) =
            split_export(device).ok_or_else(|| NfsOptionsError::Device(device.to_owned()))?;
        let server = options.get("addr").map_or(host, |it| unbracketed(it));
        if server.is_empty() {
            return Err(NfsOptionsError::NoServer);
        }
        let mut volume = Self {
            file_system,
            server: server.to_owned(),
            path: path.to_owned(),
            ..Self::default()
        };
        for (name, value) in options {
            let is_in = |list: &str| list.split(' ').any(|it| it == name);
            let option = match value.is_empty() {
                true => name.clone(),
                false => format!("{name}={value}"),
            };
            match (&**name, &**value) {
                ("type" | "device" | "addr", _) | ("port", "2049") => {}
                ("ro", "") => volume.is_read_only = true,
                ("noexec", "") => volume.no_exec = true,
                ("nocopy", "") => volume.no_copy = true,
                (_, "") if is_in(IMPLIED_OPTIONS) => {}
                _ if is_in(KERNEL_OPTIONS) && !value.contains(',') => {
                    volume.kernel_options.push(option);
                }
                _ => return Err(NfsOptionsError::Option(option)),
            }
        }
        Ok(volume)
    }

    /// Whether it is at or below one of the exports in an agent's [`NFS_ATTRIBUTE`].
    pub fn is_allowed_by(&self, exports: &str) -> bool {
        let mut exports = exports.split(',').filter_map(split_export);
        exports.any(|(server, path)| {
            server.eq_ignore_ascii_case(&self.server) && Path::new(&self.path).starts_with(path)
        })
    }

    /// The message for an agent that does not allow it. It follows "allows".
    pub fn refusal(&self) -> String {
        format!("the NFS export {self}; the operator can allow it with --nfs-volumes {self}")
    }
}

impl fmt::Display for NfsVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.server.contains(':') {
            true => write!(f, "[{}]:{}", self.server, self.path),
            false => write!(f, "{}:{}", self.server, self.path),
        }
    }
}

fn unbracketed(host: &str) -> &str {
    host.trim_matches(['[', ']'])
}

/// The host and the path of `HOST:/PATH`. The host may be empty.
pub fn split_export(text: &str) -> Option<(&str, &str)> {
    let (host, path) = text.split_at(text.find(":/")?);
    let is_plain = |it| it != Component::ParentDir;
    (!text.contains(',') && Path::new(&path[1..]).components().all(is_plain))
        .then(|| (unbracketed(host), &path[1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(options: &str) -> Result<NfsVolume, NfsOptionsError> {
        let pairs = options
            .split(' ')
            .map(|it| it.split_once('=').unwrap_or((it, "")));
        let options = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
        NfsVolume::parse("local", &options.collect()).unwrap()
    }

    #[test]
    fn only_an_allowed_export_of_an_allowed_server_can_be_reached() {
        for (options, is_allowed) in [
            ("device=:/srv/db addr=files", true),
            ("device=FILES:/srv nfsvers=4.1 soft rw port=2049", true),
            ("device=:/any addr=fd00::1", true),
            ("device=:/srv2 addr=files", false),
            ("device=files:/srv addr=other", false),
        ] {
            let volume = parse(&format!("type=nfs {options}")).unwrap();
            let allowed = volume.is_allowed_by("files:/srv,[fd00::1]:/");
            assert_eq!(allowed, is_allowed, "{options}");
            assert!(volume.is_allowed_by(&volume.to_string()) && !volume.is_allowed_by(""));
        }
        for options in [
            "device=files:/srv/../etc",
            "device=:/srv",
            "device=files:/srv mountaddr=other",
            "device=files:/srv port=3000",
            "device=files:/srv vers=4,addr=other",
            "device=files:/srv type=ext4",
        ] {
            assert!(parse(&format!("type=nfs {options}")).is_err(), "{options}");
        }
    }
}
