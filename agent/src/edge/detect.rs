//! Detects this machine's resources and identity.

use std::fs;
use std::path::Path;

use allotment_types::{Fixed, Ranges, ResourceName, Resources};
use nix::sys::statvfs::statvfs;

use crate::allocation::memory_bytes;

/// The ports that are offered by default, as in Mesos.
const PORTS: (u64, u64) = (31_000, 32_000);
const MIB: u64 = 1 << 20;

/// The machine's resources, less a share for the system, as in Mesos: 1 GiB of memory and 5 GiB of
/// disk, or half if there is less than twice that.
pub(super) fn resources(work_dir: &Path) -> Resources {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let memory = memory_bytes();
    let disk = statvfs(work_dir).map_or(0, |stat| {
        stat.blocks_available().saturating_mul(stat.fragment_size())
    });
    let offered_mib = |bytes: u64, reserved_mib: u64| {
        let mib = bytes / MIB;
        let offered = if mib >= 2 * reserved_mib {
            mib - reserved_mib
        } else {
            mib / 2
        };
        Fixed::units(offered.min(Fixed::MAX_UNITS))
    };
    Resources::cpus_mem(
        Fixed::units(u64::try_from(cores).unwrap_or(1)),
        offered_mib(memory, 1024),
    )
    .with_scalar(ResourceName::DISK, offered_mib(disk, 5 * 1024))
    .with_ranges(ResourceName::PORTS, Ranges::new([PORTS]))
}

/// The used fraction of the file system that holds a directory; `None` if it cannot be determined.
pub(super) fn disk_used_permille(directory: &Path) -> Option<u32> {
    let stat = statvfs(directory).ok()?;
    // As in `df`, blocks reserved for the system count as neither used nor available.
    let used = stat.blocks().checked_sub(stat.blocks_free())?;
    let usable = used.saturating_add(stat.blocks_available());
    u32::try_from(used.saturating_mul(1000).checked_div(usable)?).ok()
}

/// The machine's hostname.
pub(super) fn hostname() -> String {
    nix::unistd::gethostname()
        .ok()
        .and_then(|name| name.into_string().ok())
        .filter(|name| !name.is_empty())
        .unwrap_or_else(|| "localhost".to_owned())
}

/// An id that changes with every boot.
pub(super) fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .map(|id| id.trim().to_owned())
        .unwrap_or_default()
}

/// The base environment of every task.
///
/// It has the agent's search path with this program's directory appended, so that tasks can run it,
/// and the locale and time zone. The agent's other variables are withheld because they may be
/// secret.
pub(super) fn environment() -> Vec<(String, String)> {
    let mut path = std::env::var("PATH")
        .ok()
        .filter(|path| !path.is_empty())
        .unwrap_or_else(|| {
            "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".to_owned()
        });
    if let Ok(program) = std::env::current_exe()
        && let Some(directory) = program.parent().and_then(Path::to_str)
        && !path.split(':').any(|part| part == directory)
    {
        path = format!("{path}:{directory}");
    }
    let mut environment = vec![("PATH".to_owned(), path)];
    for name in ["LANG", "LC_ALL", "TZ"] {
        if let Ok(value) = std::env::var(name) {
            environment.push((name.to_owned(), value));
        }
    }
    environment
}
