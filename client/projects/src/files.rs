//! Relative paths as bytes, and file access that follows no symbolic link.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::LazyLock;

use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, Stat, Timespec, Timestamps};

/// What the kernel changes whenever a file is written or replaced.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct FileStamp {
    #[prost(uint32, tag = "1")]
    pub(crate) mode: u32,
    #[prost(uint64, tag = "2")]
    pub(crate) inode: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) len: u64,
    #[prost(int64, tag = "4")]
    pub(crate) modified_ns: i64,
    #[prost(int64, tag = "5")]
    pub(crate) changed_ns: i64,
    /// Whether it is a file with further names.
    #[prost(bool, tag = "6")]
    pub(crate) is_linked: bool,
}

pub(crate) const SECOND_NS: i64 = 1_000_000_000;

/// This process's umask. The system call cannot read it without changing it for all threads.
pub(crate) static UMASK: LazyLock<u32> = LazyLock::new(|| {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let text = status.lines().find_map(|it| it.strip_prefix("Umask:"));
    (text.and_then(|it| u32::from_str_radix(it.trim(), 8).ok())).unwrap_or(0o022)
});

impl From<Stat> for FileStamp {
    fn from(stat: Stat) -> Self {
        let time = |seconds: i64, nanos: i128| {
            let time = i128::from(seconds) * i128::from(SECOND_NS) + nanos;
            time.try_into().unwrap_or_default()
        };
        Self {
            mode: stat.st_mode,
            inode: stat.st_ino,
            len: stat.st_size.unsigned_abs(),
            modified_ns: time(stat.st_mtime, stat.st_mtime_nsec.into()),
            changed_ns: time(stat.st_ctime, stat.st_ctime_nsec.into()),
            is_linked: stat.st_nlink > 1 && FileType::from_raw_mode(stat.st_mode).is_file(),
        }
    }
}

impl FileStamp {
    pub(crate) fn of(file: &File) -> io::Result<Self> {
        Ok(rustix::fs::fstat(file)?.into())
    }

    /// The stamp of a directory's entry, if it exists.
    pub(crate) fn at(directory: &File, name: &[u8]) -> io::Result<Option<Self>> {
        match rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(rustix::io::Errno::NOENT) => Ok(None),
            stat => Ok(Some(stat?.into())),
        }
    }

    pub(crate) const fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }
}

pub(crate) fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

pub(crate) fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    match directory {
        [] => name.to_owned(),
        _ => [directory, b"/", name].concat(),
    }
}

/// A path's directory, which is empty at the top, and its last name.
pub(crate) fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(at) => (&path[..at], &path[at + 1..]),
        None => (&[], path),
    }
}

pub(crate) fn names(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/')
}

/// The entries at or below `scope`. The empty path has all of them.
pub(crate) fn within<'a, T>(
    entries: &'a BTreeMap<Vec<u8>, T>,
    scope: &[u8],
) -> impl Iterator<Item = (&'a Vec<u8>, &'a T)> + use<'a, T> {
    let below = match scope {
        [] => entries.range::<Vec<u8>, _>(vec![0]..),
        // `0` is the byte after the slash.
        _ => entries.range([scope, b"/"].concat()..[scope, b"0"].concat()),
    };
    entries.get_key_value(scope).into_iter().chain(below)
}

/// The directories above a path, without the top.
pub(crate) fn ancestors(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    memchr::memchr_iter(b'/', path).map(|at| &path[..at])
}

/// Whether a path is relative, and has neither `.` nor `..`.
pub(crate) fn is_enclosed(path: &[u8]) -> bool {
    !path.contains(&0) && names(path).all(|name| !matches!(name, b"" | b"." | b".."))
}

/// Opens one entry of a directory. It never waits for a pipe.
pub(crate) fn open_entry(directory: &File, name: &[u8], flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
    Ok(rustix::fs::openat(directory, name, flags, Mode::empty())?.into())
}

/// Creates a file that does not exist yet.
pub(crate) fn create_entry(directory: &File, name: &[u8], mode: u32) -> io::Result<File> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(directory, name, flags, permissions(mode))?.into())
}

pub(crate) const fn permissions(mode: u32) -> Mode {
    Mode::from_raw_mode(mode & 0o777)
}

/// Opens a directory below `root`, or `root` itself for an empty path.
pub(crate) fn open_directory(root: &File, path: &[u8]) -> io::Result<File> {
    let path = if path.is_empty() { b"." } else { path };
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    match rustix::fs::openat2(root, path, flags, Mode::empty(), resolve) {
        Err(rustix::io::Errno::NOSYS) => {
            names(path).try_fold(root.try_clone()?, |it, name| open_entry(&it, name, flags))
        }
        opened => Ok(opened?.into()),
    }
}

pub(crate) fn read_link(directory: &File, name: &[u8]) -> io::Result<Vec<u8>> {
    Ok(rustix::fs::readlinkat(directory, name, Vec::new())?.into_bytes())
}

/// The names in a directory, read as they are needed.
pub(crate) fn list(directory: &File) -> io::Result<impl Iterator<Item = io::Result<Vec<u8>>>> {
    let entries = rustix::fs::Dir::read_from(directory)?;
    let names = entries.map(|entry| Ok(entry?.file_name().to_bytes().to_owned()));
    Ok(names.filter(|name: &io::Result<Vec<u8>>| !matches!(name.as_deref(), Ok(b"." | b".."))))
}

/// Deletes a directory's entry with everything in it.
pub(crate) fn remove_tree(parent: &File, name: &[u8]) -> io::Result<()> {
    let mut directories = vec![name.to_owned()];
    let mut n_listed = 0;
    while let Some(path) = directories.get(n_listed).cloned() {
        let directory = open_directory(parent, &path)?;
        for name in list(&directory)? {
            let name = name?;
            match rustix::fs::unlinkat(&directory, &*name, AtFlags::empty()) {
                Err(rustix::io::Errno::ISDIR) => directories.push(join(&path, &name)),
                removed => removed?,
            }
        }
        n_listed += 1;
    }
    directories
        .iter()
        .rev()
        .try_for_each(|it| remove_directory(parent, it))
}

/// Deletes an empty directory below `root`.
pub(crate) fn remove_directory(root: &File, path: &[u8]) -> io::Result<()> {
    let (parent, name) = split(path);
    let parent = open_directory(root, parent)?;
    Ok(rustix::fs::unlinkat(parent, name, AtFlags::REMOVEDIR)?)
}

/// Whether a path has failed to open because one of its directories is missing or something else.
pub(crate) fn is_no_directory(error: &io::Error) -> bool {
    use rustix::io::Errno;
    matches!(
        Errno::from_io_error(error),
        Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP)
    )
}

/// Sets a file's times to the present.
pub(crate) fn touch(file: &File) -> io::Result<()> {
    let now = Timespec {
        tv_sec: 0,
        tv_nsec: rustix::fs::UTIME_NOW,
    };
    let times = Timestamps {
        last_access: now,
        last_modification: now,
    };
    Ok(rustix::fs::futimens(file, &times)?)
}

/// Sets only the modification time, unless that is unknown (0).
const fn modified_at(modified_ns: i64) -> Timestamps {
    let omitted = Timespec {
        tv_sec: 0,
        tv_nsec: rustix::fs::UTIME_OMIT,
    };
    Timestamps {
        last_access: omitted,
        last_modification: match modified_ns {
            ..=0 => omitted,
            _ => Timespec {
                tv_sec: modified_ns / SECOND_NS,
                tv_nsec: modified_ns % SECOND_NS,
            },
        },
    }
}

pub(crate) fn set_time(file: &File, modified_ns: i64) -> io::Result<()> {
    Ok(rustix::fs::futimens(file, &modified_at(modified_ns))?)
}

pub(crate) fn set_time_of_link(directory: &File, name: &[u8], modified_ns: i64) -> io::Result<()> {
    let (times, flags) = (modified_at(modified_ns), AtFlags::SYMLINK_NOFOLLOW);
    Ok(rustix::fs::utimensat(directory, name, &times, flags)?)
}

/// Whether `directory` is `root` or lies below it, however it was reached.
pub(crate) fn is_within(directory: &File, root: &File) -> bool {
    let id = |file: &File| {
        rustix::fs::fstat(file)
            .ok()
            .map(|it| (it.st_dev, it.st_ino))
    };
    let parent = |child: &File| {
        let parent = open_entry(child, b"..", OFlags::PATH).ok();
        parent.filter(|it| id(it) != id(child))
    };
    std::iter::successors(directory.try_clone().ok(), parent).any(|it| id(&it) == id(root))
}

/// Appends to the file `name` what the file `longer` has beyond it, and returns it. Unlike a rename,
/// that keeps the later lines of a program that has it open. `None` if `longer` starts differently,
/// or the file cannot be written, or has further names.
pub(crate) fn extend(directory: &File, name: &[u8], longer: &[u8]) -> io::Result<Option<File>> {
    const BLOCK_LEN: u64 = 64 << 10;
    let flags = AtFlags::SYMLINK_NOFOLLOW;
    let old = rustix::fs::statat(directory, name, flags)?;
    let new = rustix::fs::statat(directory, longer, flags)?;
    let is_file = |it: &Stat| FileType::from_raw_mode(it.st_mode).is_file();
    if !is_file(&old) || !is_file(&new) || old.st_nlink != 1 || new.st_size <= old.st_size {
        return Ok(None);
    }
    let Ok(mut file) = open_entry(directory, name, OFlags::RDWR | OFlags::APPEND) else {
        return Ok(None);
    };
    let mut source = open_entry(directory, longer, OFlags::RDONLY)?;
    let (mut left, mut blocks) = (old.st_size.unsigned_abs(), [Vec::new(), Vec::new()]);
    while left > 0 {
        let len = left.min(BLOCK_LEN);
        for (from, block) in [&file, &source].into_iter().zip(&mut blocks) {
            block.clear();
            from.take(len).read_to_end(block)?;
        }
        if blocks[0] != blocks[1] {
            return Ok(None);
        }
        left -= len;
    }
    io::copy(&mut source, &mut file).map(|_| Some(file))
}

/// Whether two paths from a directory lead to the same file.
pub(crate) fn is_same(directory: &File, a: &[u8], b: &[u8]) -> bool {
    let id = |path| {
        rustix::fs::statat(directory, path, AtFlags::empty()).map(|it| (it.st_dev, it.st_ino))
    };
    id(a).is_ok_and(|it| id(b) == Ok(it))
}

/// Allocates `len` bytes for a file, so that a full disk cannot stop its rewriting halfway.
pub(crate) fn reserve(file: &File, len: u64) -> io::Result<()> {
    match rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, len) {
        Err(errno @ (rustix::io::Errno::NOSPC | rustix::io::Errno::DQUOT)) => Err(errno.into()),
        _reserved_or_unsupported => Ok(()),
    }
}
