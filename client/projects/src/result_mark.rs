//! The extended attribute that says which task has delivered a file, and with which contents.

use std::fs::File;
use std::path::Path;

use rustix::fs::{FileType, Mode, OFlags, XattrFlags};

use crate::delivery::ResultOrigin;
use crate::digest::read_chunks;
use crate::files;

pub(crate) const ATTRIBUTE: &str = "user.allot.result";
/// A link cannot have an attribute, so its directory has a line for it, the newest first.
const LINKS_ATTRIBUTE: &str = "user.allot.links";
/// This holds about 30 links. On ext4, all attributes of a directory share 4 KiB.
const LINKS_LEN_MAX: usize = 2048;

/// Marks a file with these `contents`, as in a manifest. It fails silently, because a later result
/// then only keeps both versions.
pub(crate) fn write(file: &File, origin: &ResultOrigin, contents: &[u8]) {
    let mark = origin.mark(contents);
    let _ = rustix::fs::fsetxattr(file, ATTRIBUTE, mark.as_bytes(), XattrFlags::empty());
}

/// The task that has delivered a file, if that still had these `contents`.
pub(crate) fn read(file: &File, contents: &[u8]) -> Option<ResultOrigin> {
    let mut mark = [0; 128];
    let len = rustix::fs::fgetxattr(file, ATTRIBUTE, &mut mark[..]).ok()?;
    ResultOrigin::from_mark(&mark[..len], contents)
}

/// The start of a link's line.
fn link_key(name: &[u8]) -> String {
    format!("{:08x} ", crc32fast::hash(name))
}

fn link_marks(directory: &File) -> String {
    let mut marks = [0; LINKS_LEN_MAX];
    let len = rustix::fs::fgetxattr(directory, LINKS_ATTRIBUTE, &mut marks[..]).unwrap_or(0);
    String::from_utf8_lossy(&marks[..len]).into_owned()
}

/// As [`write()`], for a directory's link.
pub(crate) fn write_on_link(directory: &File, name: &[u8], origin: &ResultOrigin, target: &[u8]) {
    let (key, others) = (link_key(name), link_marks(directory));
    let mut marks = format!("{key}{}\n", origin.mark(target));
    for line in others.split_inclusive('\n') {
        if !line.starts_with(&key) && marks.len() + line.len() <= LINKS_LEN_MAX {
            marks += line;
        }
    }
    let (marks, flags) = (marks.as_bytes(), XattrFlags::empty());
    let _ = rustix::fs::fsetxattr(directory, LINKS_ATTRIBUTE, marks, flags);
}

/// As [`read`], for a directory's link.
pub(crate) fn read_on_link(directory: &File, name: &[u8], target: &[u8]) -> Option<ResultOrigin> {
    let (key, marks) = (link_key(name), link_marks(directory));
    let mark = marks.lines().find_map(|it| it.strip_prefix(&key))?;
    ResultOrigin::from_mark(mark.as_bytes(), target)
}

/// Marks a directory that has results in it or below it, with the task that has created it.
pub(crate) fn write_on_directory(directory: &File, creator: Option<&ResultOrigin>) {
    let mark = creator.map(|it| it.mark(b"")).unwrap_or_default();
    let _ = rustix::fs::fsetxattr(directory, ATTRIBUTE, mark.as_bytes(), XattrFlags::CREATE);
}

/// Whether the mark of a directory shows that this task has not created it.
pub(crate) fn is_of_another(directory: &File, origin: &ResultOrigin) -> bool {
    rustix::fs::fgetxattr(directory, ATTRIBUTE, &mut [0; 0][..]).is_ok()
        && read(directory, b"").as_ref() != Some(origin)
}

/// Whether this file has been a result, or this directory has had one. It is not opened.
pub(crate) fn is_on(path: &Path) -> bool {
    rustix::fs::lgetxattr(path, ATTRIBUTE, &mut [0; 0][..]).is_ok()
}

/// As [`is_on`], for a directory's entry, which may be a link.
pub(crate) fn is_at(directory: &File, name: &[u8], kind: FileType) -> bool {
    if kind.is_symlink() {
        let target = files::read_link(directory, name);
        return target.is_ok_and(|it| read_on_link(directory, name, &it).is_some());
    }
    let file = files::open_entry(directory, name, OFlags::RDONLY);
    file.is_ok_and(|it| rustix::fs::fgetxattr(it, ATTRIBUTE, &mut [0; 0][..]).is_ok())
}

fn open_with_contents(path: &Path) -> Option<(File, Vec<u8>)> {
    let len = path.metadata().ok().filter(|it| it.is_file())?.len();
    let file = File::open(path).ok()?;
    let contents = read_chunks(&file, len, |_| Ok(())).ok()?;
    Some((file, contents))
}

/// Marks a file that has arrived outside an archive of results, such as a job's standard output.
pub fn mark_result(path: &Path, origin: &ResultOrigin) {
    if let Some((file, contents)) = open_with_contents(path) {
        write(&file, origin, &contents);
    }
}

/// Marks the directories between `root` and such a file, so that a snapshot looks for it there.
pub fn mark_directories(root: &Path, file: &Path, origin: &ResultOrigin) {
    let below = file.ancestors().skip(1);
    for directory in below.take_while(|it| it.starts_with(root) && *it != root) {
        if let Ok(directory) = rustix::fs::open(
            directory,
            OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        ) {
            write_on_directory(&directory.into(), Some(origin));
        }
    }
}

/// The origin of an unmodified result: its task's label and submission time.
pub fn result_origin(path: &Path) -> Option<(String, u64)> {
    let (file, contents) = open_with_contents(path)?;
    read(&file, &contents).map(|it| (it.label, it.submitted_ns))
}
