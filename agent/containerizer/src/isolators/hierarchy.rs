//! Where cgroups are mounted, and direct reads of the few counters that every task's exit needs.
//!
//! `cgroups-rs` reads eleven files for any statistic of memory, and lacks `memory.events`.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use cgroups_rs::fs::hierarchies::{UNIFIED_MOUNTPOINT, is_cgroup2_unified_mode, mountinfo_self};

/// The mounted hierarchies of v1, each with its controllers.
pub(super) fn v1_mounts() -> Vec<(PathBuf, Vec<String>)> {
    let mounts = mountinfo_self().into_iter();
    mounts.map(|m| (m.mount_point, m.super_opts)).collect()
}

/// The mount point of v2. Machines that also have v1 mount it at a separate path.
pub(super) fn unified() -> Option<PathBuf> {
    if is_cgroup2_unified_mode() {
        return Some(UNIFIED_MOUNTPOINT.into());
    }
    let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
    mounts.lines().find_map(|line| {
        let mut words = line.split(' ').skip(1);
        let (path, kind) = (words.next()?, words.next()?);
        (kind == "cgroup2").then(|| path.into())
    })
}

/// The text of a short control file, which the kernel returns in one read.
pub(super) fn read(group: &Path, file: &str) -> Option<String> {
    let mut bytes = [0; 512];
    let len = File::open(group.join(file)).ok()?.read(&mut bytes).ok()?;
    Some(str::from_utf8(bytes.get(..len)?).ok()?.to_owned())
}

/// Whether a file of a group, such as `cgroup.controllers`, lists this word.
pub(super) fn file_lists_word(group: &Path, file: &str, word: &str) -> bool {
    read(group, file).is_some_and(|text| text.split_ascii_whitespace().any(|one| one == word))
}

/// The number in a cgroup file; `None` if the file is missing or there is no limit (`max`).
pub(super) fn read_number(group: &Path, file: &str) -> Option<u64> {
    read(group, file)?.trim().parse().ok()
}

/// The number after a name in a file of lines such as `oom_kill 1`.
pub(super) fn parse_counter(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let (found, number) = line.split_once(' ')?;
        (found == name).then(|| number.trim().parse().ok())?
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_found_by_their_whole_name() {
        let events = "low 0\noom 2\noom_kill 1\n";
        assert_eq!(
            (
                parse_counter(events, "oom"),
                parse_counter(events, "oom_kill")
            ),
            (Some(2), Some(1))
        );
        assert_eq!(parse_counter(events, "max"), None);
    }
}
