//! The cgroup controllers and their settings. Each setting is one file, whose name differs between
//! cgroup versions.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::Path;

use super::CgroupVersion;

/// A cgroup controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Controller {
    Cpu,
    Memory,
    Pids,
    Cpuset,
    Blkio,
    Freezer,
}

impl Controller {
    /// Its name in v1.
    pub(super) const fn v1(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
            Self::Pids => "pids",
            Self::Cpuset => "cpuset",
            Self::Blkio => "blkio",
            Self::Freezer => "freezer",
        }
    }

    /// Its name in v2; `None` if v2 provides the feature without a controller that must be enabled.
    pub(super) const fn v2(self) -> Option<&'static str> {
        match self {
            Self::Cpu => Some("cpu"),
            Self::Memory => Some("memory"),
            Self::Pids => Some("pids"),
            Self::Cpuset => Some("cpuset"),
            Self::Blkio => Some("io"),
            Self::Freezer => None,
        }
    }
}

/// One cgroup setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) enum CgroupSetting {
    /// A share of contended cores, on the scale of the cgroup version.
    CpuShares(u64),
    /// Run only when sibling groups leave a core idle (Linux 5.15 and later).
    CpuIdle,
    /// Microseconds of CPU in every 100 ms.
    CpuQuotaUs(u64),
    MemoryBytes(u64),
    /// On v1, the limit of memory and swap together; on v2, of swap alone.
    SwapBytes(u64),
    /// The memory that the container can rely on under memory pressure.
    MemoryRequestBytes(u64),
    /// On v2, an OOM kill takes all processes of the cgroup.
    OomKillsGroup,
    Processes(u64),
    /// In the kernel's notation, such as `0-3,7`.
    Cores(String),
    MemoryNodes(String),
    /// A weight for contended disks; the default is 100.
    DiskWeight(u64),
}

impl CgroupSetting {
    pub(super) const fn controller(&self) -> Controller {
        match self {
            Self::CpuShares(_) | Self::CpuIdle | Self::CpuQuotaUs(_) => Controller::Cpu,
            Self::MemoryBytes(_)
            | Self::SwapBytes(_)
            | Self::MemoryRequestBytes(_)
            | Self::OomKillsGroup => Controller::Memory,
            Self::Processes(_) => Controller::Pids,
            Self::Cores(_) | Self::MemoryNodes(_) => Controller::Cpuset,
            Self::DiskWeight(_) => Controller::Blkio,
        }
    }

    /// Whether a kernel may lack the setting (swap accounting, for example), so that its absence is
    /// not an error.
    const fn is_optional(&self) -> bool {
        matches!(
            self,
            Self::SwapBytes(_) | Self::MemoryRequestBytes(_) | Self::OomKillsGroup
        )
    }

    /// Writes the setting directly, which only the launch path does:
    /// `agent/benches/cgroups.rs` compares the cost. Everything else uses
    /// [`super::cgroup_ops::update`].
    ///
    /// # Errors
    /// The file and value that could not be written, and why.
    pub(super) fn write(&self, version: CgroupVersion, group: &Path) -> io::Result<()> {
        let (file, text) = self.file_and_value(version);
        match write_existing(&group.join(file), &text) {
            Err(error) if self.is_optional() && error.kind() == io::ErrorKind::NotFound => Ok(()),
            written => written.map_err(|error| self.write_error(version, &error)),
        }
    }

    /// Adds the file and the value to the kernel's error.
    pub(super) fn write_error(&self, version: CgroupVersion, error: &io::Error) -> io::Error {
        let (file, text) = self.file_and_value(version);
        let message = format!("cannot write {text:?} to {file}: {error}");
        io::Error::new(error.kind(), message)
    }

    /// The file name and the value to write.
    pub(super) fn file_and_value(&self, version: CgroupVersion) -> (&'static str, String) {
        let named = |v1, v2| match version {
            CgroupVersion::V1 => v1,
            CgroupVersion::V2 => v2,
        };
        match self {
            Self::CpuShares(shares) => (named("cpu.shares", "cpu.weight"), shares.to_string()),
            Self::CpuIdle => ("cpu.idle", "1".to_owned()),
            // The period stays at the kernel's default of 100 ms.
            Self::CpuQuotaUs(us) => (named("cpu.cfs_quota_us", "cpu.max"), us.to_string()),
            Self::MemoryBytes(n) => (named("memory.limit_in_bytes", "memory.max"), n.to_string()),
            Self::SwapBytes(n) => {
                let file = named("memory.memsw.limit_in_bytes", "memory.swap.max");
                (file, n.to_string())
            }
            Self::MemoryRequestBytes(n) => {
                let file = named("memory.soft_limit_in_bytes", "memory.low");
                (file, n.to_string())
            }
            Self::OomKillsGroup => ("memory.oom.group", "1".to_owned()),
            Self::Processes(limit) => ("pids.max", limit.to_string()),
            Self::Cores(cores) => ("cpuset.cpus", cores.clone()),
            Self::MemoryNodes(nodes) => ("cpuset.mems", nodes.clone()),
            Self::DiskWeight(weight) => (disk_weight(version), weight.to_string()),
        }
    }
}

/// The file with a group's weight on disks.
pub(super) const fn disk_weight(version: CgroupVersion) -> &'static str {
    match version {
        CgroupVersion::V1 => "blkio.bfq.weight",
        CgroupVersion::V2 => "io.weight",
    }
}

/// Writes a control file without creating it. The kernel itself rejects a short write.
pub(super) fn write_existing(file: &Path, text: &str) -> io::Result<()> {
    OpenOptions::new()
        .write(true)
        .open(file)?
        .write_all(text.as_bytes())
}
