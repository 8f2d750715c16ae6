//! The options of `docker run` that a task gives as `parameters`.
//!
//! Frameworks check them at submission and agents apply them, with this one parser. An option is
//! applied, needs no action, is [`Ignored`] with a warning, or is rejected by name.

mod error;
mod ignored;
mod mounts;
mod publish;

use std::net::IpAddr;

use allotment_types::resources;

use crate::capabilities::LinuxCapabilities;
pub use error::RunOptionError;
pub use ignored::Ignored;
use mounts::tmpfs;
pub use mounts::{DockerVolumeOption, VolumeSource, absolute, mount_point};
pub use publish::PublishOption;

/// No limit, or all capabilities.
pub const UNLIMITED: u64 = u64::MAX;

/// The maximum number of volumes of one container.
pub const VOLUMES_MAX: usize = 64;

/// The option `ROLE/ID` of a `local` Docker volume of Mesos. Such a volume mounts nothing. Instead,
/// the task's named volume of that name takes over the data of this persistent volume.
pub const ADOPT_OPTION: &str = "adopt";

/// The address of `add-host` that stands for the agent's machine.
pub const HOST_GATEWAY: &str = "host-gateway";

/// Options that describe what every container has anyway, or that only Docker's own commands show.
const NO_ACTION: [&str; 9] = [
    "init",
    "interactive",
    "label",
    "log-driver",
    "log-opt",
    "name",
    "platform",
    "restart",
    "rm",
];

/// The names of `ulimit`.
const ULIMITS: [&str; 16] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];

/// The options of one container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunOptions {
    /// Variables, in order.
    pub environment: Vec<(String, String)>,
    /// Replaces the image's entrypoint; an empty one removes it.
    pub entrypoint: Option<Vec<String>>,
    /// An absolute path.
    pub working_dir: Option<String>,
    /// `user[:group]`, by names of the image or by numbers.
    pub user: Option<String>,
    /// Supplementary groups, by names of the image or by numbers.
    pub groups: Vec<String>,
    /// The number of the signal that stops the main process.
    pub stop_signal: Option<i32>,
    /// The root file system is read-only.
    pub read_only: bool,
    /// Mount points and mount options of in-memory file systems.
    pub tmpfs: Vec<(String, String)>,
    /// The container's host name.
    pub hostname: Option<String>,
    /// The domain of that name, for `/etc/hosts`.
    pub domainname: Option<String>,
    /// The name of a network.
    pub network: Option<String>,
    /// Names for `/etc/hosts`, each with an address or [`HOST_GATEWAY`].
    pub hosts: Vec<(String, String)>,
    /// Host addresses for the port mappings.
    pub publish: Vec<PublishOption>,
    /// Name servers.
    pub dns_servers: Vec<IpAddr>,
    /// Search domains.
    pub dns_search: Vec<String>,
    /// Resolver options.
    pub dns_options: Vec<String>,
    /// Volumes.
    pub volumes: Vec<DockerVolumeOption>,
    /// The plugin that provides the named volumes.
    pub volume_driver: Option<String>,
    /// The name, soft limit and hard limit of each `ulimit`.
    pub ulimits: Vec<(String, u64, u64)>,
    /// One bit for each capability, or [`UNLIMITED`].
    pub added_capabilities: u64,
    /// One bit for each capability, or [`UNLIMITED`].
    pub dropped_capabilities: u64,
    /// The size of `/dev/shm`.
    pub shm_bytes: Option<u64>,
    /// The container shares the host's IPC namespace.
    pub host_ipc: bool,
    /// The container shares the host's PID namespace.
    pub host_pid: bool,
    /// The container has no system call filter.
    pub seccomp_unconfined: bool,
    /// Set-user-id programs and file capabilities have no effect, even if the agent allows them.
    pub no_new_privileges: bool,
    /// Device files: the path on the host and the path in the container.
    pub devices: Vec<(String, String)>,
    /// Kernel settings of the container's own namespaces.
    pub sysctls: Vec<(String, String)>,
    /// A limit on processes and threads.
    pub pids_limit: Option<u64>,
}

impl RunOptions {
    /// Adds one option, whose `key` may start with dashes. Check [`Ignored::of`] first, because
    /// this rejects most of those options.
    ///
    /// # Errors
    /// Why the option or its value is rejected.
    pub fn read(&mut self, key: &str, value: &str) -> Result<(), RunOptionError> {
        if value.contains('\0') {
            return Err(RunOptionError::NulByte);
        }
        let key = name(key);
        // Spaces around a variable's value are part of it.
        let (untrimmed, value) = (value.trim_start(), value.trim());
        let owned_value = || value.to_owned();
        match key.as_str() {
            "env" | "e" => self.environment.push(pair(untrimmed, "NAME=VALUE")?),
            "entrypoint" => {
                self.entrypoint = Some(Vec::from_iter((!value.is_empty()).then(owned_value)))
            }
            "workdir" | "w" if value.is_empty() => {}
            "workdir" | "w" => self.working_dir = Some(absolute(value)?),
            "user" | "u" => self.user = Some(owned_value()),
            "group-add" => self.groups.push(owned_value()),
            "stop-signal" => {
                let signal = signal_number(value).ok_or(RunOptionError::InvalidSignal)?;
                self.stop_signal = Some(signal);
            }
            "read-only" => self.read_only = flag(value)?,
            "tmpfs" => self.tmpfs.push(tmpfs(value)?),
            "hostname" | "h" => self.hostname = Some(hostname(value)?),
            "domainname" if value.len() <= 253 && is_word(value) => {
                self.domainname = Some(owned_value())
            }
            "domainname" => {
                return Err(RunOptionError::InvalidDomain);
            }
            "network" | "net" if value.starts_with("container:") => {
                return Err(RunOptionError::ContainerNetwork);
            }
            "network" | "net" => self.network = Some(owned_value()),
            "add-host" => self.hosts.push(host(value)?),
            "publish" | "p" => {
                let invalid = RunOptionError::InvalidPublish;
                self.publish
                    .push(PublishOption::parse(value).ok_or(invalid)?);
            }
            "dns" => self.dns_servers.push(address(value)?),
            "dns-search" => self.dns_search.push(owned_value()),
            "dns-option" | "dns-opt" => self.dns_options.push(owned_value()),
            "volume" | "v" => self.volumes.push(value.parse()?),
            "volume-driver" => self.volume_driver = Some(owned_value()),
            "mount" => self.read_mount(value)?,
            "device" => self.devices.push(device(value)?),
            "sysctl" => self.sysctls.push(sysctl(value)?),
            "ulimit" => self.ulimits.push(ulimit(value)?),
            "pids-limit" => {
                let limit: i64 = value
                    .parse()
                    .map_err(|_| RunOptionError::InvalidPidsLimit)?;
                self.pids_limit = u64::try_from(limit).ok().filter(|limit| *limit > 0);
            }
            "cap-add" => self.added_capabilities |= capabilities(value)?,
            "cap-drop" => self.dropped_capabilities |= capabilities(value)?,
            "privileged" if flag(value)? => {
                self.added_capabilities = UNLIMITED;
                self.seccomp_unconfined = true;
            }
            "privileged" => {}
            "shm-size" => self.shm_bytes = Some(size(value)?),
            "ipc" => match value {
                "host" => self.host_ipc = true,
                "" | "private" | "none" | "shareable" => {}
                _ => return Err(RunOptionError::UnsupportedIpcMode),
            },
            "pid" => match value {
                "host" => self.host_pid = true,
                "" => {}
                _ => return Err(RunOptionError::UnsupportedPidMode),
            },
            "security-opt" => self.read_security(value)?,
            known if NO_ACTION.contains(&known) => {}
            other => {
                return Err(RunOptionError::Unsupported {
                    key: other.to_owned(),
                });
            }
        }
        Ok(())
    }

    fn read_security(&mut self, value: &str) -> Result<(), RunOptionError> {
        match value.split_once(['=', ':']).unwrap_or((value, "")) {
            ("seccomp", "unconfined") => self.seccomp_unconfined = true,
            ("no-new-privileges", value) => self.no_new_privileges = flag(value)?,
            // No container has an AppArmor profile or an SELinux label.
            ("apparmor", "unconfined") | ("label", "disable") => {}
            _ => {
                return Err(RunOptionError::UnsupportedSecurityOption);
            }
        }
        Ok(())
    }

    /// Checks that no `sysctl` would change the host.
    ///
    /// # Errors
    /// The setting, and the namespace that it needs.
    pub fn check_sysctls(&self, has_own_network: bool) -> Result<(), RunOptionError> {
        for (name, _) in &self.sysctls {
            if name.starts_with("net.") && !has_own_network {
                return Err(RunOptionError::HostNetworkSysctl { name: name.clone() });
            }
            if is_ipc_sysctl(name) && self.host_ipc {
                return Err(RunOptionError::HostIpcSysctl { name: name.clone() });
            }
        }
        Ok(())
    }
}

/// An option's name without dashes, in lower case.
fn name(key: &str) -> String {
    key.trim_start_matches('-').to_ascii_lowercase()
}

/// The advice for an unsupported option.
fn instead(key: &str) -> &'static str {
    match key {
        "" => "name a long option of docker run",
        "gpus" => "request GPUs as a resource",
        "publish-all" => "use port mappings",
        "link" => "make a pod of both containers, or publish the other's ports",
        "volumes-from" => "give both containers the same named volume, or make a pod of them",
        _ => "remove it",
    }
}

fn is_word(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    !text.is_empty() && text.chars().all(is_plain)
}

/// The number of a signal that is written as `SIGQUIT`, `quit`, `3` or `RTMIN+3`.
pub fn signal_number(text: &str) -> Option<i32> {
    // As in glibc and Docker, whichever C library the agent has.
    const RTMIN: i32 = 34;
    const RTMAX: i32 = 64;
    let name = text.trim().to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    let offset = |text: &str| match text {
        "" => Some(0),
        _ => text.parse::<i8>().ok().map(i32::from),
    };
    let number = match (name.strip_prefix("RTMIN"), name.strip_prefix("RTMAX")) {
        (Some(above), _) => RTMIN + offset(above)?,
        (_, Some(below)) => RTMAX + offset(below)?,
        _ => match format!("SIG{name}").parse::<nix::sys::signal::Signal>() {
            Ok(signal) => signal as i32,
            Err(_) => name.parse().ok()?,
        },
    };
    (1..=RTMAX).contains(&number).then_some(number)
}

fn flag(value: &str) -> Result<bool, RunOptionError> {
    match value.to_ascii_lowercase().as_str() {
        "" | "true" | "t" | "1" => Ok(true),
        "false" | "f" | "0" => Ok(false),
        _ => Err(RunOptionError::InvalidFlag),
    }
}

fn pair(value: &str, form: &'static str) -> Result<(String, String), RunOptionError> {
    match value.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err(RunOptionError::InvalidPair { form }),
    }
}

fn address(text: &str) -> Result<IpAddr, RunOptionError> {
    let bare = text.trim_start_matches('[').trim_end_matches(']');
    bare.parse().map_err(|_| RunOptionError::InvalidAddress {
        text: text.to_owned(),
    })
}

fn host(value: &str) -> Result<(String, String), RunOptionError> {
    let (name, to) = value
        .split_once([':', '='])
        .ok_or(RunOptionError::InvalidHost)?;
    if name.is_empty() || name.contains(char::is_control) {
        return Err(RunOptionError::InvalidHost);
    }
    let to = match to {
        HOST_GATEWAY => to.to_owned(),
        _ => address(to)?.to_string(),
    };
    Ok((name.to_owned(), to))
}

/// Checks a container's host name.
///
/// # Errors
/// A message that says what a host name may contain.
pub fn hostname(name: &str) -> Result<String, RunOptionError> {
    if name.len() <= 64 && is_word(name) {
        return Ok(name.to_owned());
    }
    Err(RunOptionError::InvalidHostname)
}

/// Parses `/dev/fuse[:/dev/fuse][:rwm]`.
fn device(value: &str) -> Result<(String, String), RunOptionError> {
    let parts: Vec<&str> = value.split(':').collect();
    let (host, path, access) = match parts[..] {
        [host] => (host, host, "rw"),
        [host, path] if path.starts_with('/') => (host, path, "rw"),
        [host, access] => (host, host, access),
        [host, path, access] => (host, path, access),
        _ => return Err(RunOptionError::InvalidDevice),
    };
    if !["rw", "rwm"].contains(&access) {
        return Err(RunOptionError::UnsupportedDeviceAccess {
            access: access.to_owned(),
        });
    }
    let path = absolute(path)?;
    if !path.starts_with("/dev/") {
        return Err(RunOptionError::DeviceOutsideDev { path });
    }
    Ok((absolute(host)?, path))
}

fn is_ipc_sysctl(name: &str) -> bool {
    const KERNEL: [&str; 8] = [
        "msgmax",
        "msgmnb",
        "msgmni",
        "sem",
        "shmall",
        "shmmax",
        "shmmni",
        "shm_rmid_forced",
    ];
    let of_kernel = name.strip_prefix("kernel.");
    name.starts_with("fs.mqueue.") || of_kernel.is_some_and(|name| KERNEL.contains(&name))
}

fn sysctl(value: &str) -> Result<(String, String), RunOptionError> {
    let (name, value) = pair(value, "NAME=VALUE")?;
    if !name.split('.').all(is_word) || !(name.starts_with("net.") || is_ipc_sysctl(&name)) {
        return Err(RunOptionError::UnsupportedSysctl { name });
    }
    Ok((name, value))
}

fn capabilities(value: &str) -> Result<u64, RunOptionError> {
    if value.eq_ignore_ascii_case("all") {
        return Ok(UNLIMITED);
    }
    let read: Result<LinuxCapabilities, _> = value.parse();
    read.map(LinuxCapabilities::bits)
        .map_err(RunOptionError::UnknownCapability)
}

/// Parses `nofile=1024:2048`.
fn ulimit(value: &str) -> Result<(String, u64, u64), RunOptionError> {
    let (name, limits) = pair(value, "NAME=SOFT[:HARD]")?;
    if !ULIMITS.contains(&name.to_ascii_lowercase().as_str()) {
        return Err(RunOptionError::UnknownUlimit { name });
    }
    let (soft, hard) = limits.split_once(':').unwrap_or((&limits, &limits));
    let number = |text: &str| match text {
        "-1" | "unlimited" => Ok(UNLIMITED),
        _ => text.parse().map_err(|_| RunOptionError::InvalidUlimit {
            text: text.to_owned(),
        }),
    };
    let (soft, hard) = (number(soft)?, number(hard)?);
    if soft > hard {
        return Err(RunOptionError::SoftLimitAboveHard);
    }
    Ok((name, soft, hard))
}

/// Parses sizes such as `64m` or `1.5GiB`, as Docker does.
fn size(value: &str) -> Result<u64, RunOptionError> {
    let bytes = resources::bytes(value).or_else(|| resources::bytes(&format!("{value}b")));
    bytes.ok_or(RunOptionError::InvalidSize)
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{DockerVolumeOption as Volume, PublishOption as Publish};

#[cfg(test)]
mod tests {
    use super::*;

    fn of(parameters: &[(&str, &str)]) -> Result<RunOptions, RunOptionError> {
        let mut options = RunOptions::default();
        for (key, value) in parameters {
            options.read(key, value)?;
        }
        Ok(options)
    }

    #[test]
    fn values_are_read_as_docker_reads_them() {
        let options = of(&[
            ("--env", "A=b=c "),
            ("Hostname", "web_1"),
            ("volume", "/srv/data:/data:ro"),
            ("volume", "/scratch"),
            ("mount", "src=db.1,dst=/db,volume-nocopy"),
            ("cap-add", "NET_ADMIN"),
            ("shm-size", "1.5GiB"),
            ("stop-signal", "RTMIN+3"),
            ("device", "/dev/sdb:/dev/xvdb:rwm"),
            ("pids-limit", "-1"),
        ])
        .unwrap();
        assert_eq!(options.environment, [("A".to_owned(), "b=c ".to_owned())]);
        assert_eq!(options.hostname.as_deref(), Some("web_1"));
        let volumes = options.volumes.into_iter();
        let volumes: Vec<_> = volumes
            .map(|volume| (volume.source, volume.read_only, volume.populate))
            .collect();
        assert_eq!(
            volumes,
            [
                (VolumeSource::Host("/srv/data".to_owned()), true, false),
                (VolumeSource::Anonymous, false, true),
                (VolumeSource::Named("db.1".to_owned()), false, false),
            ]
        );
        assert_eq!(options.added_capabilities, 1 << 12);
        assert_eq!(options.shm_bytes, Some(3 << 29));
        assert_eq!(options.stop_signal, Some(37));
        assert_eq!(options.devices[0].1, "/dev/xvdb");
        assert_eq!(options.pids_limit, None);
    }

    #[test]
    fn a_rejection_names_the_cause() {
        for (key, value, why) in [
            ("gpus", "all", "as a resource"),
            ("volume", "../data:/data", "neither an absolute path"),
            ("volume", "/a:../b", "absolute"),
            ("device", "/dev/null:/dev/../etc/x", "below /dev"),
            ("mount", "type=npipe,dst=/a", "npipe"),
            ("volume", "/a:/b:shared", "\"shared\""),
            ("ulimit", "open=3", "\"open\""),
            ("cap-add", "FLY", "FLY"),
            ("env", "HOME", "`=`"),
            ("dns", "ns.example", "not an IP address"),
            ("add-host", "a\nb:10.0.0.1", "NAME:ADDRESS"),
            ("domainname", "a b", "253"),
            ("shm-size", "much", "64m"),
            ("ipc", "container:web", "private"),
            ("net", "container:web", "pod"),
            ("stop-signal", "SIGNOPE", "SIGQUIT"),
            ("workdir", "srv", "absolute"),
            ("tmpfs", "/run:big", "\"big\""),
            ("device", "/dev/sda:r", "enforced"),
            ("sysctl", "kernel.core_pattern=|/x", "agent's host"),
            ("sysctl", "net./../kernel.panic=1", "agent's host"),
        ] {
            let error = of(&[(key, value)]).unwrap_err().to_string();
            assert!(error.contains(why), "{key}={value}: {error}");
        }
    }

    #[test]
    fn a_sysctl_needs_its_own_namespace() {
        let network = of(&[("sysctl", "net.core.somaxconn=999")]).unwrap();
        assert_eq!(network.check_sysctls(true), Ok(()));
        assert!(network.check_sysctls(false).is_err());
        let ipc = of(&[("sysctl", "kernel.shmmax=1"), ("ipc", "host")]).unwrap();
        assert!(ipc.check_sysctls(true).is_err());
    }
}
