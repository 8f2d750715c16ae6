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

/// The first kernel setting below `proc_sys` that keeps ordinary users from creating user
/// namespaces, as `name=value`.
pub(super) fn user_namespace_restriction(proc_sys: &Path) -> Option<String> {
    // Only the first is in every kernel. Debian adds the second, and Ubuntu also the third.
    const RESTRICTIONS: [(&str, &str); 3] = [
        ("user.max_user_namespaces", "0"),
        ("kernel.unprivileged_userns_clone", "0"),
        ("kernel.apparmor_restrict_unprivileged_userns", "1"),
    ];
    RESTRICTIONS.into_iter().find_map(|(name, restrictive)| {
        let value = fs::read_to_string(proc_sys.join(name.replace('.', "/"))).ok()?;
        (value.trim() == restrictive).then(|| format!("{name}={restrictive}"))
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_setting_that_restricts_user_namespaces() {
        let proc_sys = tempfile::tempdir().unwrap();
        fs::create_dir(proc_sys.path().join("kernel")).unwrap();
        let after = |file: &str, value: &str| {
            fs::write(proc_sys.path().join("kernel").join(file), value).unwrap();
            user_namespace_restriction(proc_sys.path())
        };
        assert_eq!(after("unprivileged_userns_clone", "1\n"), None);
        assert_eq!(after("apparmor_restrict_unprivileged_userns", "0\n"), None);
        assert_eq!(
            after("unprivileged_userns_clone", "0\n").as_deref(),
            Some("kernel.unprivileged_userns_clone=0")
        );
    }
}
