//! Errors in the options of `docker run`.

use super::{ULIMITS, instead};
use crate::capabilities::CapabilitiesError;

/// Why an option or its value is rejected. The caller names the option.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RunOptionError {
    /// The value contains a NUL byte.
    #[error("it contains a NUL byte; remove it")]
    NulByte,
    /// The option is not supported.
    #[error("this option is not supported; {}", instead(key))]
    Unsupported {
        /// The option's name.
        key: String,
    },
    /// `stop-signal` names no signal.
    #[error("it is not a valid signal; use one like SIGQUIT")]
    InvalidSignal,
    /// `domainname` is not a domain.
    #[error("a domain has 1 to 253 letters, digits and `_.-`")]
    InvalidDomain,
    /// The value is not a host name.
    #[error("a host name has up to 64 letters, digits and `_.-`")]
    InvalidHostname,
    /// `network` names another container.
    #[error("only containers of one pod can share a network")]
    ContainerNetwork,
    /// `publish` cannot be parsed.
    #[error("it is invalid; write for example 127.0.0.1:8080:80/tcp")]
    InvalidPublish,
    /// `pids-limit` is not a number.
    #[error("it is not a whole number")]
    InvalidPidsLimit,
    /// The `ipc` mode is not supported.
    #[error("only `private` and `host` are supported")]
    UnsupportedIpcMode,
    /// The `pid` mode is not supported.
    #[error("only `host` is supported")]
    UnsupportedPidMode,
    /// The `security-opt` is not supported.
    #[error(
        "only no-new-privileges, seccomp=unconfined, apparmor=unconfined and label=disable are \
         supported"
    )]
    UnsupportedSecurityOption,
    /// A `sysctl` needs a network namespace of the container's own.
    #[error("the sysctl {name} would change the host's network; use a bridge network")]
    HostNetworkSysctl {
        /// The setting's name.
        name: String,
    },
    /// A `sysctl` needs an IPC namespace of the container's own.
    #[error("the sysctl {name} would change the host's IPC namespace; remove ipc=host")]
    HostIpcSysctl {
        /// The setting's name.
        name: String,
    },
    /// A `sysctl` belongs to no namespace.
    #[error(
        "{name:?} is not a setting of the container's network or IPC namespace; set it on the \
         agent's host"
    )]
    UnsupportedSysctl {
        /// The setting's name.
        name: String,
    },
    /// The value is not a boolean.
    #[error("it is neither true nor false")]
    InvalidFlag,
    /// The value is not a name, `=` and a value.
    #[error("it has no `=`; write {form}")]
    InvalidPair {
        /// The expected syntax.
        form: &'static str,
    },
    /// The value is not an IP address.
    #[error("{text:?} is not an IP address")]
    InvalidAddress {
        /// The rejected text.
        text: String,
    },
    /// `add-host` cannot be parsed.
    #[error("write NAME:ADDRESS")]
    InvalidHost,
    /// `device` cannot be parsed.
    #[error("write HOST_PATH[:PATH]")]
    InvalidDevice,
    /// `device` asks for restricted access.
    #[error("the access {access:?} cannot be enforced; use rw or rwm")]
    UnsupportedDeviceAccess {
        /// The requested access.
        access: String,
    },
    /// A device's path in the container is not below `/dev`.
    #[error("{path:?} is not below /dev; name a device file")]
    DeviceOutsideDev {
        /// The rejected path.
        path: String,
    },
    /// The value names no capability.
    #[error(transparent)]
    UnknownCapability(CapabilitiesError),
    /// `ulimit` names no limit.
    #[error("the ulimit {name:?} is unknown; use one of {}", ULIMITS.join(", "))]
    UnknownUlimit {
        /// The rejected name.
        name: String,
    },
    /// A limit of `ulimit` is not a number.
    #[error("{text:?} is not a whole number")]
    InvalidUlimit {
        /// The rejected text.
        text: String,
    },
    /// The limits of `ulimit` are in the wrong order.
    #[error("its soft limit is above the hard one")]
    SoftLimitAboveHard,
    /// The value is not a size.
    #[error("it is not a size such as 64m")]
    InvalidSize,
    /// `volume` has too many parts.
    #[error("write SOURCE:PATH or SOURCE:PATH:ro")]
    InvalidVolume,
    /// A volume's mount option is not supported.
    #[error("the mount option {option:?} is not supported; use ro, rw or nocopy")]
    UnsupportedVolumeOption {
        /// The rejected mount option.
        option: String,
    },
    /// A mount option of `tmpfs` is not supported.
    #[error(
        "the mount option {option:?} is not supported; use size=, mode=, uid=, gid=, ro or exec"
    )]
    UnsupportedTmpfsOption {
        /// The rejected mount option.
        option: String,
    },
    /// A volume's source is neither a path nor a name.
    #[error(
        "{text:?} is neither an absolute path nor a volume name of up to 200 letters, digits and \
         `_.-`"
    )]
    InvalidVolumeSource {
        /// The rejected text.
        text: String,
    },
    /// A field of `mount` is not supported.
    #[error("the field {field:?} is not supported; remove it")]
    UnsupportedMountField {
        /// The rejected field.
        field: String,
    },
    /// The type of `mount` is not supported.
    #[error("the type {kind:?} is not bind, volume or tmpfs")]
    UnsupportedMountType {
        /// The rejected type.
        kind: String,
    },
    /// A path is not absolute.
    #[error("{path:?} is not an absolute path")]
    RelativePath {
        /// The rejected path.
        path: String,
    },
    /// The mount point is the root directory.
    #[error("nothing can be mounted on /; choose a directory")]
    MountOnRoot,
}
