//! The directory in which a map's commands run. Each finds only the map's code and its own files.
//!
//! The directory is reused, because copying the code for each command would take too long. A listing
//! of what each command has touched shows its output, and what to undo.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, Write as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use allotment_framework_sdk::runtime::now;
use allotment_projects::task::PROJECT_DIRECTORY;
use nix::libc::{S_IFDIR, S_IFMT, S_IFREG};
use walkdir::WalkDir;

use super::watch::DirectoryWatcher;
use crate::archive::enclosed;
use crate::bytecode::BYTECODE;
use crate::job::JobFile;

/// A smaller directory is listed whole, because a user has few instances of inotify.
const WATCHED_ENTRIES_MIN: usize = 64;
/// The kernel follows no more links than this.
const LINKS_MAX: usize = 40;

/// What a write changes: the mode, and except for a directory the inode, the size and the time.
type FileStamp = (u32, u64, u64, i64, i64);
type Listing = BTreeMap<PathBuf, FileStamp>;

fn stamp(it: &Metadata) -> FileStamp {
    match it.is_dir() {
        true => (it.mode(), 0, 0, 0, 0),
        false => (it.mode(), it.ino(), it.len(), it.mtime(), it.mtime_nsec()),
    }
}

/// Everything at or below `scope`, with paths relative to `directory`.
fn list(directory: &Path, scope: &Path) -> io::Result<Listing> {
    let top = directory.join(scope);
    if top
        .symlink_metadata()
        .is_err_and(|it| it.kind() == io::ErrorKind::NotFound)
    {
        return Ok(Listing::new());
    }
    let describe = |entry: walkdir::Result<walkdir::DirEntry>| {
        let entry = entry?;
        let name = entry
            .path()
            .strip_prefix(directory)
            .map_err(io::Error::other)?;
        Ok((name.to_owned(), stamp(&entry.metadata()?)))
    };
    WalkDir::new(top)
        .follow_root_links(false)
        .into_iter()
        .map(describe)
        .collect()
}

/// The entries of a listing at or below any of the `scopes`.
fn within<'a>(
    listing: &'a Listing,
    scopes: &'a [PathBuf],
) -> impl Iterator<Item = (&'a PathBuf, &'a FileStamp)> {
    scopes.iter().flat_map(|scope| {
        (listing.range(scope.clone()..)).take_while(move |(path, _)| path.starts_with(scope))
    })
}

const fn is_directory(stamp: &FileStamp) -> bool {
    stamp.0 & S_IFMT == S_IFDIR
}

/// Sets a time in the past, so that even a write within the same clock tick changes it.
fn set_past_time(file: &File, seconds: u64) -> io::Result<()> {
    let latest = (now().as_millis() / 1000).saturating_sub(1);
    file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds.min(latest)))
}

#[derive(Debug)]
pub(super) struct Workspace {
    /// The unpacked archive and the project, which no command touches.
    source: PathBuf,
    project: Option<PathBuf>,
    /// The directory of the project in which commands start. The archive's files go there.
    start: PathBuf,
    directory: PathBuf,
    n_directories: u64,
    /// The original of each entry of the code.
    originals: BTreeMap<PathBuf, PathBuf>,
    /// The copy of the code, and the current command's own files.
    code: Listing,
    staged: Listing,
    watcher: Option<DirectoryWatcher>,
    /// The paths that the last command has touched and what is there now, if that could be listed.
    left: Option<(Vec<PathBuf>, Listing)>,
}

impl Workspace {
    /// With `start`, the commands also get the project that the agent has put beside `source`.
    pub(super) fn new(source: PathBuf, start: Option<PathBuf>) -> Self {
        Self {
            project: start
                .as_ref()
                .map(|_| source.with_file_name(PROJECT_DIRECTORY)),
            source,
            start: start.as_deref().and_then(enclosed).unwrap_or_default(),
            directory: PathBuf::new(),
            n_directories: 0,
            originals: BTreeMap::new(),
            code: Listing::new(),
            staged: Listing::new(),
            watcher: None,
            left: None,
        }
    }

    /// For the calls of an executor, which keep their files in `directory` from one to the next.
    pub(super) fn in_place(directory: PathBuf) -> Self {
        Self {
            directory,
            ..Self::new(PathBuf::new(), None)
        }
    }

    /// What has changed since the last time. The first time, that is everything.
    pub(super) fn keep_changes(&mut self) -> io::Result<Vec<JobFile>> {
        let changes = self.changes(&[])?;
        let (scopes, left) = self.left.take().unwrap_or_default();
        if self.code.is_empty() {
            self.watcher = DirectoryWatcher::new();
        }
        let outdated = Vec::from_iter(within(&self.code, &scopes).map(|(path, _)| path.clone()));
        for path in outdated {
            self.code.remove(&path);
        }
        for (path, it) in left {
            if is_directory(&it) {
                self.watcher
                    .take_if(|watcher| !watcher.add(&self.directory, &path));
            } else if it.0 & S_IFMT == S_IFREG && it.3.unsigned_abs() + 1 > now().as_millis() / 1000
            {
                let file = File::open(self.directory.join(&path))?;
                set_past_time(&file, u64::MAX)?;
                self.code.insert(path, stamp(&file.metadata()?));
                continue;
            }
            self.code.insert(path, it);
        }
        Ok(changes)
    }

    /// Undoes what the last command has done. `None` if that is not possible.
    fn clean(&mut self) -> Option<()> {
        let (scopes, left) = self.left.take()?;
        for (path, it) in left
            .iter()
            .rev()
            .filter(|(path, it)| self.code.get(*path) != Some(it))
        {
            match is_directory(it) {
                true => fs::remove_dir(self.directory.join(path)).ok()?,
                false => fs::remove_file(self.directory.join(path)).ok()?,
            }
        }
        // A directory that looks the same may be a new one, which is not watched yet.
        let lost = within(&self.code, &scopes)
            .filter(|(path, it)| is_directory(it) || left.get(*path) != Some(it));
        self.restore(lost.map(|(path, _)| path.clone()).collect())
            .ok()
    }

    /// Copies entries of the code from their originals.
    fn restore(&mut self, paths: Vec<PathBuf>) -> io::Result<()> {
        for path in paths {
            let original = self.originals.get(&path).ok_or(io::ErrorKind::NotFound)?;
            let (metadata, copy) = (original.symlink_metadata()?, self.directory.join(&path));
            if metadata.is_dir() {
                fs::create_dir_all(&copy)?;
                self.watcher.take_if(|it| !it.add(&self.directory, &path));
            } else if metadata.is_symlink() {
                std::os::unix::fs::symlink(original.read_link()?, &copy)?;
            } else {
                fs::copy(original, &copy)?;
                set_past_time(&File::open(&copy)?, metadata.mtime().unsigned_abs())?;
            }
            self.code.insert(path, stamp(&copy.symlink_metadata()?));
        }
        let _our_own = self.watcher.as_mut().map(DirectoryWatcher::take_touched);
        Ok(())
    }

    /// The new directory has another name, because a command may have made the old one read-only.
    fn rebuild(&mut self) -> io::Result<()> {
        let _left_to_the_agent = fs::remove_dir_all(&self.directory);
        self.n_directories += 1;
        self.directory = (self.source).with_file_name(format!("work-{}", self.n_directories));
        let (top, mut entries) = (Path::new(""), Listing::new());
        let project = self.project.iter().map(|it| (it, top));
        for (source, prefix) in project.chain([(&self.source, &*self.start)]) {
            for (name, it) in list(source, top)? {
                let path = PathBuf::from_iter(prefix.iter().chain(&name));
                let has_parent = path
                    .parent()
                    .is_none_or(|it| entries.get(it).is_some_and(is_directory));
                if has_parent && !entries.contains_key(&path) {
                    self.originals.insert(path.clone(), source.join(name));
                    entries.insert(path, it);
                }
            }
        }
        self.watcher = (entries.len() >= WATCHED_ENTRIES_MIN)
            .then(DirectoryWatcher::new)
            .flatten();
        self.restore(entries.into_keys().collect())
    }

    /// A clean directory with these files.
    pub(super) fn prepare(&mut self, files: &[JobFile]) -> io::Result<PathBuf> {
        self.clean().map_or_else(|| self.rebuild(), Ok)?;
        self.staged.clear();
        files.iter().try_for_each(|file| self.stage(file))?;
        Ok(self.directory.iter().chain(&self.start).collect())
    }

    fn stage(&mut self, file: &JobFile) -> io::Result<()> {
        let outside = || io::Error::other("an input's path leaves its directory");
        let names = enclosed(Path::new(OsStr::from_bytes(&file.path))).ok_or_else(outside)?;
        let (mut names, mut path) = (names.iter().peekable(), self.start.clone());
        while let Some(name) = names.next() {
            path.push(name);
            for _ in 0..LINKS_MAX {
                let Ok(target) = self.directory.join(&path).read_link() else {
                    break;
                };
                path = enclosed(&path.with_file_name(target)).ok_or_else(outside)?;
            }
            let (target, is_code) = (self.directory.join(&path), self.code.contains_key(&path));
            let is_file = names.peek().is_none() && !file.is(S_IFDIR);
            // An input is read later than the project, so it wins if they differ.
            if self.staged.contains_key(&path)
                || is_code && (!is_file || fs::read(&target)? == file.contents)
            {
                continue;
            }
            if is_file {
                is_code.then(|| fs::remove_file(&target)).transpose()?;
                let mut options = File::options();
                options
                    .write(true)
                    .create_new(true)
                    .mode(file.mode & 0o777 | 0o400);
                let mut copy = options.open(&target)?;
                copy.write_all(&file.contents)?;
                set_past_time(&copy, file.modified)?;
            } else {
                fs::create_dir_all(&target)?;
            }
            self.staged.insert(path.clone(), stamp(&target.metadata()?));
        }
        Ok(())
    }

    /// What the command has created, changed or deleted, without the data of files.
    pub(super) fn changes(&mut self, patterns: &[Vec<u8>]) -> io::Result<Vec<JobFile>> {
        let scopes = (self.watcher.as_mut())
            .map_or_else(|| vec![PathBuf::new()], DirectoryWatcher::take_touched);
        let mut left = Listing::new();
        for scope in &scopes {
            left.extend(list(&self.directory, scope)?);
        }
        let (scopes, left) = self.left.insert((scopes, left));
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
        let before = |path: &PathBuf| self.staged.get(path).or_else(|| self.code.get(path));
        let changed = left.iter().filter(|(path, it)| before(path) != Some(it));
        let deleted = within(&self.code, scopes).chain(&self.staged);
        let deleted = deleted.filter(|(path, _)| !left.contains_key(*path));
        let all =
            (changed.map(|(path, it)| (path, it.0))).chain(deleted.map(|(path, _)| (path, 0)));
        let mut files = Vec::new();
        for (path, mode) in all {
            match path.strip_prefix(&self.start) {
                Ok(name) if is_wanted(name) => {
                    let target = fs::read_link(self.directory.join(path)).unwrap_or_default();
                    files.push(JobFile {
                        path: name.as_os_str().as_bytes().to_owned(),
                        mode,
                        contents: target.into_os_string().into_vec().into(),
                        modified: 0,
                    });
                }
                Err(_) if is_wanted(path) => {
                    return Err(io::Error::other(format!(
                        "the command changed {}, which is outside the map's directory; run the map \
                         from the top of its project",
                        path.display()
                    )));
                }
                _ => {}
            }
        }
        Ok(files)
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
        let mut workspace = Workspace::new(source, None);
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
            assert_eq!(list(&directory, "".as_ref()).unwrap().len(), 4);
            let read = |name| fs::read_to_string(directory.join(name)).unwrap();
            assert_eq!([read("script"), read("in/x")], ["a", "1"]);
            fs::write(directory.join(written), "2").unwrap();
            let changes = workspace.changes(patterns).unwrap();
            let names = changes.iter().map(|it| str::from_utf8(&it.path).unwrap());
            assert_eq!(Vec::from_iter(names), expected);
        }
    }

    #[test]
    fn a_watched_project_shows_the_same_changes_as_a_full_listing() {
        let sandbox = tempfile::tempdir().unwrap();
        let [source, project] = ["task", PROJECT_DIRECTORY].map(|it| sandbox.path().join(it));
        fs::create_dir(&source).unwrap();
        for n in 0..WATCHED_ENTRIES_MIN {
            let path = project.join(format!("{}/{}/{}", n % 4, n / 4 % 4, n / 16));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, n.to_string()).unwrap();
        }
        let mut workspace = Workspace::new(source, Some(PathBuf::new()));
        let mut rng = fastrand::Rng::with_seed(1);
        let steps = [
            "echo x >> A",
            "rm -r A",
            "mv A B",
            "mkdir -p A",
            "rm -r A; cp -r B A",
            "ln -s 0 A",
        ];
        for _ in 0..100 {
            let directory = workspace.prepare(&[]).unwrap();
            let run = |script: &str| {
                let mut shell = std::process::Command::new("sh");
                shell
                    .args(["-c", script])
                    .current_dir(&directory)
                    .output()
                    .unwrap()
            };
            let compared = run("diff -r . ../project");
            assert!(compared.status.success(), "{compared:?}");
            let script = [(); 3].map(|()| {
                let [a, b] = [(); 2].map(|()| {
                    Vec::from_iter((0..rng.u8(1..4)).map(|_| rng.u8(..5).to_string())).join("/")
                });
                rng.choice(steps).unwrap().replace('A', &a).replace('B', &b)
            });
            let before = list(&directory, "".as_ref()).unwrap();
            run(&script.join("; "));
            let after = list(&directory, "".as_ref()).unwrap();
            let expected = before
                .keys()
                .chain(after.keys())
                .filter(|it| before.get(*it) != after.get(*it));
            let expected = std::collections::BTreeSet::from_iter(
                expected.map(|it| it.as_os_str().as_bytes().to_owned()),
            );
            let changes = workspace
                .changes(&[])
                .unwrap()
                .into_iter()
                .map(|it| it.path);
            assert_eq!(expected, changes.collect(), "{script:?}");
        }
        assert!(workspace.watcher.is_some() && workspace.n_directories == 1);
    }
}
