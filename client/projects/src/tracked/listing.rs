//! Lists a tracked directory, and describes the entries that differ from their versions.

use std::fs::File;
use std::io;
use std::mem::MaybeUninit;

use rustix::fs::{FileType, OFlags, RawDir};

use super::{FileVersion, TrackedEntry, WHOLE, contents_of};
use crate::archive::ResultHeader;
use crate::files::{self, FileStamp};
use crate::omission::{self, OmissionCause};
use crate::selection::is_denied_or_gone;

/// An entry that a listing has found.
pub(super) struct FoundEntry<'a> {
    pub(super) parent: &'a File,
    pub(super) name: &'a [u8],
    pub(super) path: &'a [u8],
    pub(super) stamp: FileStamp,
}

impl FoundEntry<'_> {
    pub(super) fn is_directory_without_mode(&self, mode: u32) -> bool {
        self.stamp.kind().is_dir() && self.stamp.mode & 0o7777 != mode & 0o777
    }

    pub(super) fn is_closed_directory(&self) -> bool {
        self.stamp.kind().is_dir() && self.stamp.mode & 0o500 != 0o500
    }
}

/// Visits everything at or below `scope`, parents first. `visit` returns whether to enter a directory.
pub(super) fn walk(
    root: &File,
    scope: &[u8],
    visit: &mut dyn FnMut(&FoundEntry<'_>) -> io::Result<bool>,
) -> io::Result<()> {
    let mut enters = |parent: &File, name: &[u8], path: &[u8]| match FileStamp::at(parent, name)? {
        Some(stamp) => {
            let found = FoundEntry {
                parent,
                name,
                path,
                stamp,
            };
            visit(&found).map(|it| it && stamp.kind().is_dir())
        }
        None => Ok(false),
    };
    if scope != WHOLE {
        let (parent, name) = files::split(scope);
        match files::open_directory(root, parent) {
            Err(error) if files::is_no_directory(&error) => return Ok(()),
            parent => {
                if !enters(&parent?, name, scope)? {
                    return Ok(());
                }
            }
        }
    }
    let (mut pending, mut buffer) = (vec![scope.to_owned()], [MaybeUninit::uninit(); 16 << 10]);
    while let Some(directory) = pending.pop() {
        let parent = &files::open_directory(root, &directory)?;
        // A directory's access time shows whether the command has listed it.
        let _of_another_user = rustix::fs::fcntl_setfl(parent, OFlags::NOATIME);
        let mut entries = RawDir::new(parent, &mut buffer);
        while let Some(entry) = entries.next().transpose()? {
            let name = entry.file_name().to_bytes();
            let path = files::join(&directory, name);
            if !matches!(name, b"." | b"..") && enters(parent, name, &path)? {
                pending.push(path);
            }
        }
    }
    Ok(())
}

/// The first wanted file among `n_max` entries at or below `scope`. It skips the names that it does
/// not `enter`, and gives up at an error.
pub(crate) fn find_file(
    root: &File,
    scope: &[u8],
    mut n_max: usize,
    enters: &dyn Fn(&[u8]) -> bool,
    is_wanted: &dyn Fn(&[u8], FileStamp) -> bool,
) -> Option<Vec<u8>> {
    let mut path = None;
    let _ended_early = walk(root, scope, &mut |found| {
        let enters = enters(found.name) && !found.is_closed_directory();
        if enters && found.stamp.kind().is_file() && is_wanted(found.path, found.stamp) {
            (path, n_max) = (Some(found.path.to_owned()), 0);
        }
        n_max = n_max.checked_sub(1).ok_or(io::ErrorKind::Interrupted)?;
        Ok(enters)
    });
    path
}

/// Whether a file still is this version. One that was written again with the same contents is a
/// result, which another job of its array must not replace.
fn is_unchanged(
    found: &FoundEntry<'_>,
    TrackedEntry { version, stamp, .. }: &TrackedEntry,
) -> bool {
    let modified_ns = found.stamp.modified_ns;
    let is_early = modified_ns <= version.modified_ns.max(1);
    (found.stamp.mode, found.stamp.len) == (version.mode | 0o400, version.len)
        && stamp.map_or(is_early, |it| it.modified_ns == modified_ns)
        && has_contents(found, version)
}

pub(super) fn has_contents(found: &FoundEntry<'_>, version: &FileVersion) -> bool {
    let digests = || {
        let file = files::open_entry(found.parent, found.name, OFlags::RDONLY)?;
        contents_of(file, version.len)
    };
    (version.contents.as_ref()).is_some_and(|it| digests().is_ok_and(|found| found == *it))
}

/// The change of an entry that may differ from what was `expected`.
pub(super) fn describe(
    found: &FoundEntry<'_>,
    expected: Option<&TrackedEntry>,
) -> io::Result<Option<ResultHeader>> {
    let FoundEntry {
        parent,
        name,
        path,
        stamp,
    } = *found;
    let base = expected.map(|it| &it.version);
    // A time of 0 would count as unknown.
    let modified_ns = stamp.modified_ns.max(1);
    let mut header = ResultHeader {
        path: path.to_owned(),
        mode: stamp.mode,
        base: (base.filter(|it| !it.kind().is_dir())).and_then(|it| it.contents.clone()),
        base_mode: (base.filter(|it| it.kind() == stamp.kind())).map(FileVersion::mode_in_copy),
        is_linked: stamp.is_linked,
        ..ResultHeader::default()
    };
    let cause = match stamp.kind() {
        _ if name == b"__pycache__" => return Ok(None),
        _ if omission::is_internal(name) => Some(OmissionCause::Internal),
        _ if found.is_closed_directory() => Some(OmissionCause::Unreadable),
        FileType::Symlink => {
            header.target = files::read_link(parent, name)?;
            None
        }
        FileType::RegularFile if expected.is_some_and(|it| is_unchanged(found, it)) => {
            // A new hard link changes the stamp too, and a file without one may be untouched.
            let is_known = !stamp.is_linked && expected.is_some_and(|it| it.stamp.is_some());
            return Ok(is_known.then(|| ResultHeader::rewritten(header.path, header.base)));
        }
        FileType::RegularFile => {
            (header.len, header.modified_ns) = (stamp.len, modified_ns);
            None
        }
        FileType::Directory => match files::open_entry(parent, name, OFlags::RDONLY) {
            Err(error) if is_denied_or_gone(&error) => Some(OmissionCause::Unreadable),
            opened => {
                header.modified_ns = modified_ns;
                opened.map(|_| omission::of_directory(parent, name))?
            }
        },
        _ => Some(OmissionCause::SpecialFile),
    };
    header.skipped = cause.map(|it| it.to_string());
    Ok(Some(header))
}
