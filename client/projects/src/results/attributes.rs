//! Gives a result its mode and its time, and the group and the attributes of the file that it replaces.

use std::fs::File;
use std::io;

use rustix::fs::{AtFlags, FileType, OFlags};

use crate::access::inherit_access;
use crate::archive::ResultHeader;
use crate::files::{self, FileStamp, UMASK};

/// A result has these permissions only if its command or the user's umask has asked for them.
const TASK_UMASK: u32 = 0o022;

/// The mode with which the command has probably created a file, before its umask. A default ACL
/// ignores the umask, so the group of a shared directory can write such a file.
pub(super) fn asked_mode(header: &ResultHeader) -> u32 {
    let is_masked = *UMASK & TASK_UMASK == TASK_UMASK && header.mode & 0o266 == 0o244;
    header.mode | if is_masked { TASK_UMASK } else { 0 }
}

/// Whether the file of another user can become this result. Only its owner can change its mode.
pub(super) fn may_rewrite(directory: &File, name: &[u8], header: &ResultHeader) -> bool {
    let is_file = FileType::from_raw_mode(header.mode).is_file();
    !(is_file
        && header
            .base_mode
            .is_some_and(|it| (it ^ header.mode) & 0o777 != 0))
        && files::open_entry(directory, name, OFlags::RDWR).is_ok()
}

/// Applies a command's change from `base` to `mode` to the user's `own` mode. The user's `umask`
/// limits what it adds, because the command may only have created the file again.
fn merged_mode(mode: u32, base: Option<u32>, own: Option<u32>, umask: u32) -> u32 {
    let base = base.or(own).unwrap_or(0);
    let umask = if mode & TASK_UMASK == 0 { umask } else { 0 };
    let (removed, added) = (base & !mode, mode & !base & !umask);
    (own.unwrap_or(base) & !removed | added) & 0o777
}

/// What an entry is, or leads to. A local command would have written there.
pub(super) fn followed(directory: &File, name: &[u8]) -> Option<FileStamp> {
    rustix::fs::statat(directory, name, AtFlags::empty())
        .ok()
        .map(FileStamp::from)
}

/// Protects a draft like the user's file `name`, whether it replaces that or is saved beside it.
pub(super) fn protect_like(
    draft: &File,
    directory: &File,
    name: &[u8],
    existing: FileStamp,
) -> io::Result<()> {
    let mode = FileStamp::of(draft)?.mode & 0o777 & (existing.mode | !0o066);
    if let Ok(file) = files::open_entry(directory, name, OFlags::RDONLY) {
        inherit_access(draft, &file);
    }
    Ok(rustix::fs::fchmod(
        draft,
        rustix::fs::Mode::from_raw_mode(mode),
    )?)
}

/// `own` is the mode of the user's version. Otherwise the file was created with the command's mode.
pub(super) fn set_mode(file: &File, header: &ResultHeader, own: Option<u32>) -> io::Result<()> {
    let is_directory = FileType::from_raw_mode(header.mode).is_dir();
    let needed = if is_directory { 0o700 } else { 0o400 };
    let (mode, base) = (header.mode | needed, header.base_mode);
    let created = FileStamp::of(file)?.mode;
    // A default ACL decides in the place of the umask.
    let has_acl = own.or(base).is_none() && (created ^ (mode & !*UMASK)) & 0o077 != 0;
    let mode = match has_acl {
        true => mode & 0o700 | created & 0o077,
        false => merged_mode(mode, base, own, *UMASK),
    };
    if mode != created & 0o777 {
        // A directory's setgid bit gives its files their group.
        let kept = created & if is_directory { 0o3000 } else { 0 };
        let _has_no_modes = rustix::fs::fchmod(file, rustix::fs::Mode::from_raw_mode(mode | kept));
    }
    Ok(())
}

/// Whether a directory's entry has another owner than the draft beside it.
pub(super) fn is_foreign(directory: &File, name: &[u8], draft: &[u8]) -> bool {
    let owner =
        |name| rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW).map(|it| it.st_uid);
    owner(name).is_ok_and(|it| owner(draft) != Ok(it))
}

/// Programs look for their newest file. The agent's clock may be ahead, so no time is moved forward.
pub(super) fn set_time(file: &File, modified_ns: i64) -> io::Result<()> {
    match modified_ns < FileStamp::of(file)?.modified_ns {
        true => files::set_time(file, modified_ns),
        false => Ok(()),
    }
}

/// Makes the user's equal file as new as the result, because `make` may use it as a stamp.
pub(super) fn renew_time(directory: &File, name: &[u8], modified_ns: i64) -> io::Result<()> {
    let file = files::open_entry(directory, name, OFlags::RDONLY)?;
    match FileStamp::of(&file)?.modified_ns < modified_ns {
        true => files::touch(&file).and_then(|()| set_time(&file, modified_ns)),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_changes_of_a_mode_apply_and_a_private_file_stays_private() {
        for (mode, base, own, umask, expected) in [
            (0o644, Some(0o644), Some(0o600), 0o022, 0o600),
            (0o755, Some(0o644), Some(0o664), 0o022, 0o775),
            (0o644, Some(0o600), Some(0o600), 0o077, 0o600),
            (0o664, Some(0o600), Some(0o600), 0o077, 0o664),
            (0o664, Some(0o664), None, 0o077, 0o664),
            (0o755, None, Some(0o644), 0o022, 0o755),
            (0o444, None, None, 0o027, 0o440),
        ] {
            assert_eq!(merged_mode(mode, base, own, umask), expected, "{mode:o}");
        }
    }
}
