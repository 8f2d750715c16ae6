//! Linux capabilities by name.

use std::str::FromStr;

/// The Linux capabilities, indexed by number.
const CAPABILITIES: [&str; 41] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];

/// A set of Linux capabilities.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinuxCapabilities(u64);

impl LinuxCapabilities {
    /// The capabilities that programs in containers need: to change owners and users, bind low
    /// ports, signal and chroot. This is Docker's default without raw sockets and device nodes.
    pub const DEFAULT: Self = Self(
        1 | 1 << 1
            | 1 << 3
            | 1 << 4
            | 1 << 5
            | 1 << 6
            | 1 << 7
            | 1 << 8
            | 1 << 10
            | 1 << 18
            | 1 << 29
            | 1 << 31,
    );

    /// Raw sockets, which most `ping` programs need.
    pub const NET_RAW: Self = Self(1 << 13);

    /// The union of both sets.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// The set as a bit mask, by Linux' capability numbers.
    pub const fn bits(self) -> u64 {
        self.0
    }
}

/// An unknown capability name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "capability {0:?} is unknown; write `default`, `all`, `none` or names such as NET_RAW,MKNOD"
)]
pub struct CapabilitiesError(String);

impl FromStr for LinuxCapabilities {
    type Err = CapabilitiesError;

    /// Parses `default`, `all`, `none` or a list of names, such as `default,NET_RAW`.
    fn from_str(text: &str) -> Result<Self, CapabilitiesError> {
        let mut bits = 0;
        for word in text.split(',').map(str::trim) {
            let upper = word.to_ascii_uppercase();
            let name = upper.strip_prefix("CAP_").unwrap_or(&upper);
            bits |= match name {
                "DEFAULT" => Self::DEFAULT.0,
                "ALL" => (1 << CAPABILITIES.len()) - 1,
                "NONE" => 0,
                _ => CAPABILITIES
                    .iter()
                    .position(|known| *known == name)
                    .map(|number| 1 << number)
                    .ok_or_else(|| CapabilitiesError(word.to_owned()))?,
            };
        }
        Ok(Self(bits))
    }
}

/// The names in a set, for display.
pub fn capability_names(bits: u64) -> String {
    let names: Vec<&str> = CAPABILITIES
        .iter()
        .enumerate()
        .filter(|(number, _)| bits & (1 << number) != 0)
        .map(|(_, name)| *name)
        .collect();
    if names.is_empty() {
        "none".to_owned()
    } else {
        names.join(", ")
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::LinuxCapabilities as Capabilities;
