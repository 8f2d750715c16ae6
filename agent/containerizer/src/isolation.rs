//! Task isolation: the isolators' names and the operator's selection.
//!
//! Names follow Mesos' `--isolation` where it has an equivalent. The implementations are in
//! `isolators`.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

pub use allotment_images::capabilities::LinuxCapabilities;
pub(crate) use allotment_images::capabilities::capability_names;

/// One isolator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Isolator {
    /// A share of contended cores, and a hard limit for tasks that request one.
    CgroupsCpu,
    /// A memory limit.
    CgroupsMem,
    /// A limit on processes and threads.
    CgroupsPids,
    /// Exclusive cores for tasks that request whole cores.
    CgroupsCpuset,
    /// A share of contended disk I/O.
    CgroupsBlkio,
    /// Freezes processes before killing them, so that none escapes by forking.
    CgroupsFreezer,
    /// A private PID namespace.
    NamespacesPid,
    /// Private System V IPC and POSIX message queues.
    NamespacesIpc,
    /// A private host name.
    NamespacesUts,
    /// A private mount namespace: private `/proc` and `/tmp`, read-only kernel settings.
    FilesystemLinux,
    /// Only harmless devices in `/dev`.
    LinuxDevices,
    /// Restricts root's capabilities.
    LinuxCapabilities,
    /// Executing a program cannot grant the task more privileges.
    LinuxNnp,
    /// Rejects system calls that tasks do not need.
    LinuxSeccomp,
    /// Applies the `setrlimit` limits that the task requests.
    PosixRlimits,
    /// Mounts host directories into the sandbox.
    VolumeHostPath,
    /// Mounts sandbox directories at other paths.
    VolumeSandboxPath,
    /// A limit on the sandbox's disk usage.
    DiskDu,
}

/// Group names, each of which selects several isolators.
const GROUPS: [(&str, &[Isolator]); 4] = [
    (
        "cgroups",
        &[
            Isolator::CgroupsCpu,
            Isolator::CgroupsMem,
            Isolator::CgroupsPids,
        ],
    ),
    (
        "namespaces",
        &[
            Isolator::NamespacesPid,
            Isolator::NamespacesIpc,
            Isolator::NamespacesUts,
            Isolator::FilesystemLinux,
        ],
    ),
    (
        "linux",
        &[
            Isolator::LinuxDevices,
            Isolator::LinuxCapabilities,
            Isolator::LinuxNnp,
            Isolator::LinuxSeccomp,
        ],
    ),
    (
        "volume",
        &[Isolator::VolumeHostPath, Isolator::VolumeSandboxPath],
    ),
];

impl Isolator {
    /// Every isolator, in display order.
    pub const ALL: [Self; 18] = [
        Self::CgroupsCpu,
        Self::CgroupsMem,
        Self::CgroupsPids,
        Self::CgroupsCpuset,
        Self::CgroupsBlkio,
        Self::CgroupsFreezer,
        Self::NamespacesPid,
        Self::NamespacesIpc,
        Self::NamespacesUts,
        Self::FilesystemLinux,
        Self::LinuxDevices,
        Self::LinuxCapabilities,
        Self::LinuxNnp,
        Self::LinuxSeccomp,
        Self::PosixRlimits,
        Self::VolumeHostPath,
        Self::VolumeSandboxPath,
        Self::DiskDu,
    ];

    /// The name used in settings and attributes.
    pub const fn name(self) -> &'static str {
        match self {
            Self::CgroupsCpu => "cgroups/cpu",
            Self::CgroupsMem => "cgroups/mem",
            Self::CgroupsPids => "cgroups/pids",
            Self::CgroupsCpuset => "cgroups/cpuset",
            Self::CgroupsBlkio => "cgroups/blkio",
            Self::CgroupsFreezer => "cgroups/freezer",
            Self::NamespacesPid => "namespaces/pid",
            Self::NamespacesIpc => "namespaces/ipc",
            Self::NamespacesUts => "namespaces/uts",
            Self::FilesystemLinux => "filesystem/linux",
            Self::LinuxDevices => "linux/devices",
            Self::LinuxCapabilities => "linux/capabilities",
            Self::LinuxNnp => "linux/nnp",
            Self::LinuxSeccomp => "linux/seccomp",
            Self::PosixRlimits => "posix/rlimits",
            Self::VolumeHostPath => "volume/host_path",
            Self::VolumeSandboxPath => "volume/sandbox_path",
            Self::DiskDu => "disk/du",
        }
    }

    /// Whether `auto` includes this isolator.
    ///
    /// It omits those that slow every launch and benefit few tasks: exclusive cores, disk weights,
    /// and the freezer, which PID namespaces make unnecessary.
    pub const fn is_default(self) -> bool {
        !matches!(
            self,
            Self::CgroupsCpuset | Self::CgroupsBlkio | Self::CgroupsFreezer
        )
    }

    /// Whether the agent must warn at every start if this isolator is missing. Without it, a task
    /// can take other tasks' resources or see and signal their processes.
    pub const fn is_essential(self) -> bool {
        matches!(
            self,
            Self::CgroupsCpu
                | Self::CgroupsMem
                | Self::CgroupsPids
                | Self::NamespacesPid
                | Self::FilesystemLinux
        )
    }

    /// The error message for a task that requests a feature of this isolator while it is inactive.
    pub(crate) fn inactive_message(self, feature: &str) -> String {
        format!(
            "the task asks for {feature}, but this agent runs without the isolator {self}; choose \
             another agent, or add it to --isolation"
        )
    }

    fn named(name: &str) -> Option<Vec<Self>> {
        let group = GROUPS.iter().find(|(group, _)| *group == name);
        let one = || {
            Self::ALL
                .into_iter()
                .find(|isolator| isolator.name() == name)
        };
        group
            .map(|(_, members)| members.to_vec())
            .or_else(|| one().map(|isolator| vec![isolator]))
    }

    /// A short text for a set of isolators. A complete group is shown by its group name.
    pub fn summary(isolators: &BTreeSet<Self>) -> String {
        let mut remaining = isolators.clone();
        let mut names = Vec::new();
        for isolator in Self::ALL {
            if !remaining.contains(&isolator) {
                continue;
            }
            let complete_group = GROUPS.iter().find(|(_, members)| {
                members.contains(&isolator) && members.iter().all(|m| remaining.contains(m))
            });
            match complete_group {
                Some((group, members)) => {
                    names.push(*group);
                    remaining.retain(|isolator| !members.contains(isolator));
                }
                None => {
                    names.push(isolator.name());
                    remaining.remove(&isolator);
                }
            }
        }
        if names.is_empty() {
            names.push("none");
        }
        names.join(",")
    }
}

impl fmt::Display for Isolator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The operator's selection of isolators.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Isolation {
    /// Every default isolator that this machine supports. Unsupported ones are logged once and
    /// shown in an attribute.
    #[default]
    Auto,
    /// Plain processes.
    None,
    /// Exactly these isolators. The agent does not start if one is unavailable.
    Only(BTreeSet<Isolator>),
    /// Like `Auto`, but `more` are also required and `without` are excluded.
    Adjusted {
        /// Required isolators.
        more: BTreeSet<Isolator>,
        /// Excluded isolators.
        without: BTreeSet<Isolator>,
    },
}

/// An isolation setting contains an unknown name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "isolation {0:?} is unknown; write `auto`, `none` or a list such as cgroups,namespaces with \
     items from: cgroups, namespaces, linux, volume, {names}",
    names = Isolator::ALL.map(Isolator::name).join(", ")
)]
pub struct IsolationError(String);

impl Isolation {
    /// The isolators that the agent tries to enable.
    pub fn wanted(&self) -> BTreeSet<Isolator> {
        let defaults = || Isolator::ALL.into_iter().filter(|i| i.is_default());
        match self {
            Self::Auto => defaults().collect(),
            Self::None => BTreeSet::new(),
            Self::Only(list) => list.clone(),
            Self::Adjusted { more, without } => defaults()
                .filter(|isolator| !without.contains(isolator))
                .chain(more.iter().copied())
                .collect(),
        }
    }

    /// Whether the agent must not start without `isolator`.
    pub fn requires(&self, isolator: Isolator) -> bool {
        match self {
            Self::Auto | Self::None => false,
            Self::Only(list) | Self::Adjusted { more: list, .. } => list.contains(&isolator),
        }
    }
}

impl FromStr for Isolation {
    type Err = IsolationError;

    /// Reads `auto`, `none`, a list such as `cgroups,namespaces/pid`, or `auto` with changes:
    /// `auto,cgroups/cpuset,-linux/devices`.
    fn from_str(text: &str) -> Result<Self, IsolationError> {
        let words: Vec<&str> = text.split(',').map(str::trim).collect();
        if words == ["none"] {
            return Ok(Self::None);
        }
        let (mut auto, mut more, mut without) = (false, BTreeSet::new(), BTreeSet::new());
        for word in words {
            if word == "auto" {
                auto = true;
                continue;
            }
            let (set, name) = match word.strip_prefix('-') {
                Some(name) => (&mut without, name),
                None => (&mut more, word),
            };
            let named = Isolator::named(name);
            set.extend(named.ok_or_else(|| IsolationError(name.to_owned()))?);
        }
        Ok(match auto {
            true if more.is_empty() && without.is_empty() => Self::Auto,
            true => Self::Adjusted { more, without },
            false => Self::Only(more.difference(&without).copied().collect()),
        })
    }
}

impl fmt::Display for Isolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::None => f.write_str("none"),
            Self::Only(list) => f.write_str(&Isolator::summary(list)),
            Self::Adjusted { more, without } => {
                f.write_str("auto")?;
                for isolator in more {
                    write!(f, ",{isolator}")?;
                }
                for isolator in without {
                    write!(f, ",-{isolator}")?;
                }
                Ok(())
            }
        }
    }
}

/// The settings of individual isolators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IsolatorSettings {
    /// The GPUs of the batch job that contains the agent, as CUDA names them. Empty: the host's.
    pub job_gpus: Vec<String>,
    /// Tasks of different teams may have fractions of one GPU.
    pub shares_gpus_between_teams: bool,
    /// `cgroups/cpu`: make every task's CPU request its hard limit too (Mesos'
    /// `--cgroups_enable_cfs`).
    pub cgroups_enable_cfs: bool,
    /// `volume/host_path`: the host directories below which tasks may mount paths.
    pub host_path_volumes: Vec<String>,
    /// `linux/capabilities`: the most capabilities that tasks may gain (Mesos'
    /// `--bounding_capabilities`).
    pub bounding_capabilities: LinuxCapabilities,
    /// `linux/capabilities`: the initial capabilities of a root task that requests none (Mesos'
    /// `--effective_capabilities`).
    pub effective_capabilities: LinuxCapabilities,
    /// `linux/nnp`: let set-user-id programs and file capabilities work in images.
    pub allow_privilege_escalation: bool,
    /// `namespaces/pid`: let containers share the host's PID namespace.
    pub allow_host_pid: bool,
    /// `linux/devices`: device files, or directories of them, that tasks can request.
    pub allowed_devices: Vec<PathBuf>,
    /// `linux/devices`: directories with the CDI specifications of the host's GPUs. Later ones win.
    pub cdi_spec_dirs: Vec<PathBuf>,
    /// `filesystem/linux`: give every container a private `/tmp`, stored in its sandbox.
    pub own_tmp: bool,
    /// `disk/du`: how often the sandbox of a running task is measured (Mesos: 15 s).
    pub disk_watch_interval: Duration,
    /// `disk/du`: kill a task that uses more disk than it requested.
    pub enforce_disk_quota: bool,
}

impl Default for IsolatorSettings {
    fn default() -> Self {
        Self {
            job_gpus: Vec::new(),
            shares_gpus_between_teams: false,
            cgroups_enable_cfs: false,
            host_path_volumes: Vec::new(),
            bounding_capabilities: LinuxCapabilities::DEFAULT,
            effective_capabilities: LinuxCapabilities::DEFAULT,
            allow_privilege_escalation: false,
            allow_host_pid: false,
            allowed_devices: Vec::new(),
            cdi_spec_dirs: ["/etc/cdi", "/var/run/cdi"].map(PathBuf::from).to_vec(),
            own_tmp: false,
            disk_watch_interval: Duration::from_secs(15),
            enforce_disk_quota: true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolation_round_trips_through_text() {
        for text in [
            "auto",
            "none",
            "cgroups",
            "cgroups,namespaces",
            "cgroups/cpu,namespaces/pid",
            "auto,cgroups/cpuset,-linux/devices",
        ] {
            assert_eq!(text.parse::<Isolation>().unwrap().to_string(), text);
        }
        let error = "cgroups,selinux".parse::<Isolation>().unwrap_err();
        assert!(error.to_string().contains("\"selinux\""), "{error}");
    }

    #[test]
    fn capabilities_are_read_by_name() {
        let read = |text: &str| {
            text.parse::<LinuxCapabilities>()
                .map(|set| capability_names(set.bits()))
        };
        assert_eq!(read("cap_net_raw, MKNOD").unwrap(), "NET_RAW, MKNOD");
        assert_eq!(read("none").unwrap(), "none");
        assert!(
            read("default")
                .unwrap()
                .starts_with("CHOWN, DAC_OVERRIDE, FOWNER")
        );
        assert!(read("FLY").unwrap_err().to_string().contains("\"FLY\""));
    }

    #[test]
    fn listed_isolators_are_required_and_auto_ones_are_not() {
        let auto: Isolation = "auto,cgroups/cpuset,-linux/devices".parse().unwrap();
        assert!(auto.requires(Isolator::CgroupsCpuset));
        assert!(!auto.requires(Isolator::CgroupsMem));
        assert!(auto.wanted().contains(&Isolator::CgroupsMem));
        assert!(!auto.wanted().contains(&Isolator::LinuxDevices));
        let only: Isolation = "cgroups,-cgroups/pids".parse().unwrap();
        assert!(only.requires(Isolator::CgroupsMem));
        assert_eq!(only.wanted().len(), 2);
    }
}
