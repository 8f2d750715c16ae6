//! The directory in which a map's commands run. Each finds only the map's code and its own files.
//!
//! The directory is reused, because copying the code for each command would take too long. A listing
//! after each command shows its output, and what to undo.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, Write as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use allotment_framework_sdk::runtime::now;
use nix::libc::{S_IFDIR, S_IFMT};
use walkdir::WalkDir;

use crate::archive::enclosed;
use crate::bytecode::BYTECODE;
use crate::job::JobFile;

/// What a write changes: the mode, and except for a directory the inode, the size and the time.
type FileStamp = (u32, u64, u64, i64, i64);
type Listing = BTreeMap<PathBuf, FileStamp>;

fn stamp(it: &Metadata) -> FileStamp {
    match it.is_dir() {
        true => (it.mode(), 0, 0, 0, 0),
        false => (it.mode(), it.ino(), it.len(), it.mtime(), it.mtime_nsec()),
    }
}

fn list(directory: &Path) -> io::Result<Listing> {
    let describe = |entry: walkdir::Result<walkdir::DirEntry>| {
        let entry = entry?;
        let name = entry
            .path()
            .strip_prefix(directory)
            .map_err(io::Error::other)?;
        Ok((name.to_owned(), stamp(&entry.metadata()?)))
    };
    WalkDir::new(directory).into_iter().map(describe).collect()
}

/// Sets a time in the past, so that even a write within the same clock tick changes it.
fn set_past_time(file: &File, seconds: u64) -> io::Result<()> {
    let latest = (now().as_millis() / 1000).saturating_sub(1);
    file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds.min(latest)))
}

#[derive(Debug)]
pub(super) struct Workspace {
    /// The unpacked code, which no command touches.
    source: PathBuf,
    directory: Option<PathBuf>,
    n_directories: u64,
    /// The copy of the code, and the current command's own files.
    code: Listing,
    staged: Listing,
    /// The directory after the last command, if it could be listed.
    left: Option<Listing>,
}

impl Workspace {
    pub(super) const fn new(source: PathBuf) -> Self {
        Self {
            source,
            directory: None,
            n_directories: 0,
            code: Listing::new(),
            staged: Listing::new(),
            left: None,
        }
    }

    /// Removes what the last command has left. `None` if it has changed the code.
    fn clean(&mut self) -> Option<PathBuf> {
        let (directory, left) = (self.directory.clone()?, self.left.take()?);
        (self
            .code
            .iter()
            .all(|(path, it)| left.get(path) == Some(it)))
        .then_some(())?;
        for (path, (mode, ..)) in left
            .iter()
            .rev()
            .filter(|(it, _)| !self.code.contains_key(*it))
        {
            match mode & S_IFMT {
                S_IFDIR => fs::remove_dir(directory.join(path)).ok()?,
                _ => fs::remove_file(directory.join(path)).ok()?,
            }
        }
        Some(directory)
    }

    /// The new directory has another name, because a command may have made the old one read-only.
    fn rebuild(&mut self) -> io::Result<PathBuf> {
        let _left_to_the_agent = self.directory.take().map(fs::remove_dir_all);
        self.n_directories += 1;
        let directory = self
            .source
            .with_file_name(format!("work-{}", self.n_directories));
        for (path, (mode, ..)) in list(&self.source)? {
            let copy = directory.join(&path);
            if mode & S_IFMT == S_IFDIR {
                fs::create_dir_all(copy)?;
            } else {
                fs::copy(self.source.join(path), &copy)?;
                set_past_time(&File::open(copy)?, u64::MAX)?;
            }
        }
        self.code = list(&directory)?;
        Ok(self.directory.insert(directory).clone())
    }

    /// A clean directory with these files.
    pub(super) fn prepare(&mut self, files: &[JobFile]) -> io::Result<PathBuf> {
        let directory = self.clean().map_or_else(|| self.rebuild(), Ok)?;
        self.staged.clear();
        for file in files {
            let path = enclosed(Path::new(OsStr::from_bytes(&file.path)));
            let path =
                path.ok_or_else(|| io::Error::other("an input's path leaves its directory"))?;
            for path in Vec::from_iter(path.ancestors().enumerate())
                .into_iter()
                .rev()
            {
                let (is_parent, path) = (path.0 > 0, path.1);
                if self.code.contains_key(path) || self.staged.contains_key(path) {
                    continue;
                }
                let target = directory.join(path);
                if is_parent || file.is(S_IFDIR) {
                    fs::create_dir(&target)?;
                } else {
                    let mut options = File::options();
                    options
                        .write(true)
                        .create_new(true)
                        .mode(file.mode & 0o777 | 0o400);
                    let mut copy = options.open(&target)?;
                    copy.write_all(&file.contents)?;
                    set_past_time(&copy, file.modified)?;
                }
                self.staged
                    .insert(path.to_owned(), stamp(&target.metadata()?));
            }
        }
        Ok(directory)
    }

    /// What the command has created, changed or deleted, without the data of files.
    pub(super) fn changes(&mut self, patterns: &[Vec<u8>]) -> io::Result<Vec<JobFile>> {
        let directory = self.directory.clone().unwrap_or_default();
        let left = self.left.insert(list(&directory)?);
        let is_wanted = |path: &Path| {
            let matches = |pattern: &Vec<u8>| {
                let pattern = enclosed(Path::new(OsStr::from_bytes(pattern))).unwrap_or_default();
                let glob = glob::Pattern::new(&pattern.to_string_lossy());
                let mut below = path.ancestors().filter(|it| !it.as_os_str().is_empty());
                below.any(|it| {
                    it == pattern || glob.as_ref().is_ok_and(|glob| glob.matches_path(it))
                })
            };
            !path.as_os_str().is_empty()
                && !path.iter().any(|it| it == BYTECODE)
                && (patterns.is_empty() || patterns.iter().any(matches))
        };
        let before = |path: &PathBuf| self.code.get(path).or_else(|| self.staged.get(path));
        let changed = left.iter().filter(|(path, it)| before(path) != Some(it));
        let deleted = self.code.keys().chain(self.staged.keys());
        let deleted = deleted.filter(|path| !left.contains_key(*path));
        let all = (changed.map(|(path, it)| (path, it.0))).chain(deleted.map(|path| (path, 0)));
        let describe = |(path, mode): (&PathBuf, u32)| JobFile {
            path: path.as_os_str().as_bytes().to_owned(),
            mode,
            contents: (fs::read_link(directory.join(path))
                .unwrap_or_default()
                .into_os_string())
            .into_vec()
            .into(),
            modified: 0,
        };
        Ok(all
            .filter(|(path, _)| is_wanted(path))
            .map(describe)
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_reported_and_the_next_command_sees_none_of_them() {
        let sandbox = tempfile::tempdir().unwrap();
        let source = sandbox.path().join("task");
        fs::create_dir(&source).unwrap();
        fs::write(source.join("script"), "a").unwrap();
        let mut workspace = Workspace::new(source);
        let input = JobFile {
            path: b"in/x".to_vec(),
            mode: 0o100_644,
            contents: "1".into(),
            modified: u64::MAX,
        };
        for (written, patterns, expected) in [
            ("in/x", &[][..], &["in/x"][..]),
            ("script", &[], &["script"]),
            ("in/[y].out", &[b"./in/[y].out".to_vec()], &["in/[y].out"]),
            ("scratch", &[b"*.out".to_vec()], &[]),
            ("last.out", &[b"*.out".to_vec()], &["last.out"]),
        ] {
            let directory = workspace.prepare(std::slice::from_ref(&input)).unwrap();
            assert_eq!(list(&directory).unwrap().len(), 4);
            let read = |name| fs::read_to_string(directory.join(name)).unwrap();
            assert_eq!([read("script"), read("in/x")], ["a", "1"]);
            fs::write(directory.join(written), "2").unwrap();
            let changes = workspace.changes(patterns).unwrap();
            let names = changes.iter().map(|it| str::from_utf8(&it.path).unwrap());
            assert_eq!(Vec::from_iter(names), expected);
        }
    }
}
