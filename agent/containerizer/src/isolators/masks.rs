//! Hides the parts of `/proc` and `/sys` that describe the host from a container with an image.

use std::fs;

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};

/// The paths that Docker masks.
const MASKED: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];

/// The masked directories below `/sys`.
pub(super) fn in_sys() -> impl Iterator<Item = &'static str> {
    MASKED.into_iter().filter(|path| path.starts_with("/sys/"))
}

/// Covers each directory with an empty one and each file with `/dev/null`.
pub(super) fn mask() -> Result<(), Errno> {
    let nothing: Option<&str> = None;
    for path in MASKED {
        match fs::metadata(path) {
            Ok(found) if found.is_dir() => {
                mount(
                    Some("mask"),
                    path,
                    Some("tmpfs"),
                    MsFlags::MS_RDONLY,
                    Some("mode=755"),
                )?;
            }
            Ok(_) => mount(Some("/dev/null"), path, nothing, MsFlags::MS_BIND, nothing)?,
            // No kernel has all of them.
            Err(_) => {}
        }
    }
    Ok(())
}
