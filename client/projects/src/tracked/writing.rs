//! Creates the entries of a tracked directory, with their modes and times.

use std::fs::File;
use std::io;

use rustix::fs::{OFlags, fchmod, mkdirat, symlinkat};

use super::{DataSource, FileVersion, TIME_SHIFT_NS};
use crate::files::{self, FileStamp, permissions};

pub(super) fn reset_mode(parent: &File, name: &[u8], mode: u32) -> io::Result<()> {
    let directory = files::open_entry(parent, name, OFlags::DIRECTORY)?;
    Ok(fchmod(directory, permissions(mode))?)
}

/// Sets a time before `now_ns`, so that even a write within the same clock tick changes it. Later
/// times keep their order for `make`, even if the user's clock is hours ahead.
pub(super) fn set_past_time(
    file: &File,
    wanted_ns: i64,
    now_ns: &mut Option<i64>,
) -> io::Result<()> {
    let now_ns = match now_ns {
        Some(now_ns) => *now_ns,
        none => *none.insert(FileStamp::of(file)?.changed_ns),
    };
    let limit = now_ns - TIME_SHIFT_NS;
    let excess = (wanted_ns.saturating_sub(limit) >> 20).clamp(0, TIME_SHIFT_NS - 1);
    files::set_time(file, (wanted_ns.min(limit) + excess).max(1))
}

/// The files that are created together share `now_ns`.
pub(super) fn create(
    parent: &File,
    path: &[u8],
    version: &FileVersion,
    now_ns: &mut Option<i64>,
    source: &mut DataSource<'_>,
) -> io::Result<()> {
    let name = files::split(path).1;
    if version.kind().is_dir() {
        mkdirat(parent, name, permissions(version.mode_in_copy()))?;
        return reset_mode(parent, name, version.mode_in_copy());
    }
    if version.kind().is_symlink() {
        let target = version.contents.as_deref().unwrap_or_default();
        symlinkat(target, parent, name)?;
        return files::set_time_of_link(parent, name, version.modified_ns);
    }
    let mut file = files::create_entry(parent, name, 0o600)?;
    source(path, version, &mut file)?;
    fchmod(&file, permissions(version.mode_in_copy()))?;
    set_past_time(&file, version.modified_ns, now_ns)
}
