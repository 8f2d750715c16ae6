//! The directory in which a map's commands run. Each finds only the map's code and its own files.
//!
//! The directory is reused, because copying the code for each command would take too long. It is
//! tracked like an agent's checkout, but only the paths that a command has touched are listed.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Write as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use allotment_projects::command::mentioned;
use allotment_projects::internal::{
    DirectoryWatcher, FileVersion, ProjectPlace, ResultHeader, TrackedTree, WHOLE, contents_of,
    open_result,
};
use allotment_projects::task::PROJECT_DIRECTORY;
use bytes::Bytes;
use nix::libc::{S_IFDIR, S_IFIFO, S_IFLNK, S_IFMT, S_IFREG};
use walkdir::WalkDir;

use super::runtime::RuntimeProcessGroup;
use crate::archive::enclosed;
use crate::job::JobFile;

/// A smaller directory is listed whole, because a user has few instances of inotify.
const WATCHED_ENTRIES_MIN: usize = 64;
/// The kernel follows no more links than this.
const LINKS_MAX: usize = 40;
const SECOND_NS: i64 = 1_000_000_000;

fn bytes(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// An entry of the map's code or project.
#[derive(Debug)]
struct Original {
    /// No command touches this.
    path: PathBuf,
    version: FileVersion,
}

#[derive(Debug, Default)]
pub(super) struct Workspace {
    /// The unpacked archive and the project.
    source: PathBuf,
    project: Option<PathBuf>,
    /// The directory of the project in which commands start. The archive's files go there.
    start: PathBuf,
    directory: PathBuf,
    place: ProjectPlace,
    /// The sandbox and `directory`, once commands can run.
    opened: Option<(File, File)>,
    n_directories: u64,
    tree: TrackedTree,
    originals: BTreeMap<Vec<u8>, Original>,
    /// The current command's own files, and its directories without data.
    staged: BTreeMap<Vec<u8>, Bytes>,
    watcher: Option<DirectoryWatcher>,
    /// The paths that the last command has touched, if its changes have been listed.
    touched: Option<Vec<PathBuf>>,
    /// The changed files that were still being written.
    postponed: Vec<PathBuf>,
    /// Whether Python has opened a file since the last remark was considered.
    may_have_open_files: bool,
    /// The files that Python can write through a memory map.
    mapped: BTreeSet<PathBuf>,
}

impl Workspace {
    /// With `start`, the commands also get the project that the agent has put beside `source`.
    pub(super) fn new(source: PathBuf, start: Option<PathBuf>) -> Self {
        Self {
            project: start
                .as_ref()
                .map(|_| source.with_file_name(PROJECT_DIRECTORY)),
            place: ProjectPlace::read(&source.with_file_name("")),
            source,
            start: start.as_deref().and_then(enclosed).unwrap_or_default(),
            ..Self::default()
        }
    }

    /// For the calls of an executor, which keep their files in the project from one to the next.
    pub(super) fn in_place(source: PathBuf) -> Self {
        Self {
            directory: source.with_file_name(PROJECT_DIRECTORY),
            ..Self::new(source, None)
        }
    }

    /// The path at which commands have the directory.
    pub(super) fn top(&self) -> &Path {
        self.place.mounted_at.as_ref().unwrap_or(&self.directory)
    }

    fn begin(&mut self) -> io::Result<()> {
        let sandbox = File::open(self.source.with_file_name(""))?;
        let root = File::open(&self.directory)?;
        self.place.begin(&sandbox, &root);
        self.opened = Some((sandbox, root));
        Ok(())
    }

    /// Allows the command with these words to have listed the directories that came with it.
    pub(super) fn forget_listed_inputs(&self, words: &[Vec<u8>]) {
        let is_whole = |directory: &Path| {
            let named = mentioned(words).into_iter().filter(|it| !it.is_empty());
            let mut named = named.filter_map(|it| enclosed(&self.start.join(as_path(&it))));
            named.any(|input| {
                let mut staged = self.staged.keys().map(|it| as_path(it));
                bytes(&input) != WHOLE
                    && directory.starts_with(&input)
                    && staged.any(|it| it.starts_with(&input))
            })
        };
        if let Some((_, root)) = self.opened.as_ref().filter(|_| !self.staged.is_empty()) {
            self.place.forget_listings(root, &is_whole);
        }
    }

    /// What the user must be told about the commands since the last time.
    pub(super) fn take_remarks(&mut self, replaces: bool) -> Vec<String> {
        let opened = self.opened.as_ref();
        opened.map_or_else(Vec::new, |(sandbox, root)| {
            self.place.take_remarks(sandbox, root, replaces)
        })
    }

    /// An empty file without a name, on the sandbox's disk.
    pub(super) fn scratch_file(&self) -> io::Result<File> {
        tempfile::tempfile_in(self.source.with_file_name(""))
    }

    /// The version of a path that the next command gets.
    pub(super) fn version(&self, path: &[u8]) -> Option<&FileVersion> {
        self.tree.version(path)
    }

    /// Takes a version of the caller's. Its mode is 0 if the caller has deleted the path. `open`
    /// has the inodes that Python has open for writing.
    pub(super) fn receive(
        &mut self,
        open: &BTreeSet<u64>,
        path: &[u8],
        version: FileVersion,
        data: &mut dyn Read,
    ) -> io::Result<()> {
        let root = File::open(&self.directory)?;
        (self.tree).repeat_while_open((&root, open), path, version, data)
    }

    /// Takes a version of the caller's if it differs only in its mode or time, and returns whether it does.
    pub(super) fn receive_attributes(
        &mut self,
        path: &[u8],
        version: &FileVersion,
    ) -> io::Result<bool> {
        (self.tree).repeat_attributes(&File::open(&self.directory)?, path, version)
    }

    /// What a process has changed since the last time. The first time, that is everything. While it
    /// `is_running`, the files that it has open for writing wait for a later time.
    pub(super) fn keep_changes(
        &mut self,
        process: &RuntimeProcessGroup,
        is_running: bool,
    ) -> io::Result<Vec<(JobFile, ResultHeader)>> {
        let is_first = self.touched.is_none();
        let mut touched = self.take_touched();
        if self
            .watcher
            .as_mut()
            .is_none_or(DirectoryWatcher::take_opened)
        {
            self.mapped = process.written_maps_below(self.top());
            self.may_have_open_files = true;
        }
        // A write through a memory map has no event, and need not change the file's time.
        for path in self.mapped.iter().filter(|_| !is_running) {
            self.tree
                .verify(&File::open(&self.directory)?, bytes(path))?;
            touched.push(path.clone());
        }
        touched.append(&mut self.postponed);
        touched.sort();
        touched.dedup_by(|later, earlier| later.starts_with(earlier));
        if touched.is_empty() {
            return Ok(Vec::new());
        }
        let mut changes = self.changes_at(touched, &[])?;
        let unfinished = (is_running && !changes.is_empty()).then(|| process.written_inodes());
        let is_unfinished = |(_, change): &mut (JobFile, ResultHeader)| {
            let metadata = || {
                self.directory
                    .join(as_path(&change.path))
                    .symlink_metadata()
            };
            (unfinished.as_ref())
                .is_some_and(|open| metadata().is_ok_and(|it| open.contains(&it.ino())))
        };
        let postponed = changes.extract_if(.., is_unfinished);
        self.postponed = postponed
            .map(|(_, it)| as_path(&it.path).to_owned())
            .collect();
        if is_first {
            self.watcher = DirectoryWatcher::new();
            self.watcher
                .iter_mut()
                .for_each(|it| it.has_opened = Some(true));
            self.begin()?;
        }
        if !changes.is_empty() {
            let root = File::open(&self.directory)?;
            (changes.iter()).try_for_each(|(_, it)| self.tree.accept(&root, it))?;
        }
        self.watch_touched();
        Ok(changes)
    }

    /// The remark on a file that Python keeps open between calls, and may not have flushed.
    pub(super) fn take_open_remark(&mut self, process: &RuntimeProcessGroup) -> Option<String> {
        let path = std::mem::take(&mut self.may_have_open_files)
            .then(|| process.written_file_below(self.top()))??;
        Some(format!(
            "a worker keeps {} open, and stops without closing it; flush or close it in each call, or its last writes are lost",
            path.display()
        ))
    }

    /// A directory that looks the same may be a new one, which is not watched yet.
    fn watch_touched(&mut self) {
        let whole = [PathBuf::new()];
        for scope in self.touched.as_deref().unwrap_or(&whole) {
            let top = (bytes(scope) == WHOLE).then_some(WHOLE);
            for path in top.into_iter().chain(self.tree.directories(bytes(scope))) {
                (self.watcher).take_if(|it| it.add(&self.directory, as_path(path)).is_none());
            }
        }
    }

    /// Makes the directory as its tree expects it.
    fn restore(&mut self) -> io::Result<()> {
        let mut copy = |path: &[u8], _: &FileVersion, file: &mut File| match self.staged.get(path) {
            Some(data) => file.write_all(data),
            None => {
                let original = self.originals.get(path).ok_or(io::ErrorKind::NotFound)?;
                io::copy(&mut File::open(&original.path)?, file).map(drop)
            }
        };
        (self.tree.restore(&File::open(&self.directory)?, &mut copy)).map(drop)
    }

    /// Undoes what the last command has done.
    fn reset(&mut self) -> io::Result<()> {
        for path in std::mem::take(&mut self.staged).into_keys() {
            let original = self.originals.get(&path).map(|it| it.version.clone());
            self.tree.expect(&path, None);
            self.tree.expect(&path, original);
        }
        self.restore()?;
        self.watch_touched();
        let _our_own = self.watcher.as_mut().map(DirectoryWatcher::take_touched);
        Ok(())
    }

    /// Finds the originals. Commands run in the project itself, which the agent may have mounted at
    /// the user's path, so its files are copied aside.
    fn find_originals(&mut self) -> io::Result<()> {
        let copies = self.source.with_file_name("work-originals");
        fs::create_dir_all(&copies)?;
        let project = self.project.iter().map(|it| (it, Path::new("")));
        for (source, prefix) in project.chain([(&self.source, &*self.start)]) {
            for entry in source
                .exists()
                .then(|| WalkDir::new(source))
                .into_iter()
                .flatten()
            {
                let entry = entry?;
                let name = entry
                    .path()
                    .strip_prefix(source)
                    .map_err(io::Error::other)?;
                let path = PathBuf::from_iter(prefix.iter().chain(name));
                let is_directory = |it: &Original| it.version.mode & S_IFMT == S_IFDIR;
                let has_parent = path.parent().map(bytes).is_some_and(|it| {
                    it == WHOLE || self.originals.get(it).is_some_and(is_directory)
                });
                if has_parent && !self.originals.contains_key(bytes(&path)) {
                    let is_copied = entry.file_type().is_file() && *source != self.source;
                    let mut original = Original::at(entry.into_path())?;
                    if is_copied {
                        let copy = copies.join(self.originals.len().to_string());
                        let _from_an_earlier_runtime = fs::remove_file(&copy);
                        fs::copy(&original.path, &copy)?;
                        original.path = copy;
                    }
                    self.originals.insert(bytes(&path).to_owned(), original);
                }
            }
        }
        Ok(())
    }

    /// A later directory has another name, because a command may have made the old one read-only.
    fn rebuild(&mut self) -> io::Result<()> {
        let _left_to_the_agent = fs::remove_dir_all(&self.directory);
        if self.n_directories == 0 {
            self.find_originals()?;
        }
        self.n_directories += 1;
        if let Some(project) = self.project.take() {
            self.directory = project;
        } else {
            self.directory = (self.source).with_file_name(format!("work-{}", self.n_directories));
            self.place.mounted_at = None;
            fs::create_dir(&self.directory)?;
        }
        (self.tree, self.touched) = Default::default();
        for (path, original) in &self.originals {
            self.tree.expect(path, Some(original.version.clone()));
        }
        self.tree.adopt(&File::open(&self.directory)?)?;
        self.watcher = (self.originals.len() >= WATCHED_ENTRIES_MIN)
            .then(DirectoryWatcher::new)
            .flatten();
        self.reset().and_then(|()| self.begin())
    }

    /// A clean directory with these files.
    pub(super) fn prepare(&mut self, files: &[JobFile]) -> io::Result<PathBuf> {
        if self.n_directories == 0 || self.reset().is_err() {
            self.rebuild()?;
        }
        self.touched = None;
        let staged = files.iter().try_for_each(|file| self.stage(file));
        let staged = staged.and_then(|()| match self.staged.is_empty() {
            true => Ok(()),
            false => self.restore(),
        });
        self.tree.expire();
        staged.map(|()| self.top().iter().chain(&self.start).collect())
    }

    fn stage(&mut self, file: &JobFile) -> io::Result<()> {
        let outside = || io::Error::other("an input's path leaves its directory");
        let names = enclosed(as_path(&file.path)).ok_or_else(outside)?;
        let (mut names, mut path) = (names.iter().peekable(), self.start.clone());
        while let Some(name) = names.next() {
            path.push(name);
            for _ in 0..LINKS_MAX {
                let link =
                    (self.tree.version(bytes(&path))).filter(|it| it.mode & S_IFMT == S_IFLNK);
                let Some(target) = link.and_then(|it| it.contents.as_deref()) else {
                    break;
                };
                path = enclosed(&path.with_file_name(as_path(target))).ok_or_else(outside)?;
            }
            let (key, is_file) = (bytes(&path), names.peek().is_none() && !file.is(S_IFDIR));
            // An input is read later than the project, so it wins if they differ.
            let is_there = match self.originals.get(key) {
                Some(original) => !is_file || fs::read(&original.path)? == file.contents,
                None => key == WHOLE,
            };
            if is_there || self.staged.contains_key(key) {
                continue;
            }
            // The target of a link may lack its directories.
            for above in path.ancestors().skip(is_file.into()).map(bytes) {
                if above != WHOLE && self.tree.version(above).is_none() {
                    let mode = S_IFDIR;
                    let version = FileVersion {
                        mode,
                        ..FileVersion::default()
                    };
                    self.tree.expect(above, Some(version));
                    self.staged.insert(above.to_owned(), Bytes::new());
                }
            }
            if is_file {
                let seconds = i64::try_from(file.modified).unwrap_or(i64::MAX);
                let version = FileVersion {
                    mode: S_IFREG | file.mode & 0o777,
                    len: file.contents.len() as u64,
                    modified_ns: seconds.saturating_mul(SECOND_NS),
                    contents: None,
                };
                // The first call drops the original's stamp, even if it has the same size and time.
                self.tree.expect(key, None);
                self.tree.expect(key, Some(version));
                self.staged.insert(key.to_owned(), file.contents.clone());
            }
        }
        Ok(())
    }

    /// The contents of the file that a command got at this path. Most are never needed.
    fn base(&self, path: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let Some(version) = self
            .tree
            .version(path)
            .filter(|it| it.mode & S_IFMT == S_IFREG)
        else {
            return Ok(None);
        };
        match (self.staged.get(path), self.originals.get(path)) {
            (Some(data), _) => contents_of(&data[..], version.len).map(Some),
            (_, Some(original)) => contents_of(File::open(&original.path)?, version.len).map(Some),
            _ => Ok(None),
        }
    }

    /// What the command has created, changed or deleted: each as the caller gets it, and as
    /// [`Self::open`] needs it.
    pub(super) fn changes(
        &mut self,
        patterns: &[Vec<u8>],
    ) -> io::Result<Vec<(JobFile, ResultHeader)>> {
        let touched = self.take_touched();
        self.changes_at(touched, patterns)
    }

    fn take_touched(&mut self) -> Vec<PathBuf> {
        (self.watcher.as_mut()).map_or_else(|| vec![PathBuf::new()], DirectoryWatcher::take_touched)
    }

    fn changes_at(
        &mut self,
        touched: Vec<PathBuf>,
        patterns: &[Vec<u8>],
    ) -> io::Result<Vec<(JobFile, ResultHeader)>> {
        let scopes = Vec::from_iter(touched.iter().map(|it| bytes(it)));
        let mut changes = self.tree.changes(&File::open(&self.directory)?, &scopes)?;
        self.place.drop_unknown_hints(&mut changes);
        self.touched = Some(touched);
        let is_wanted = |path: &Path| {
            let matches = |pattern: &Vec<u8>| {
                let pattern = enclosed(as_path(pattern)).unwrap_or_default();
                let glob = glob::Pattern::new(&pattern.to_string_lossy());
                let mut below = path.ancestors().filter(|it| !it.as_os_str().is_empty());
                below.any(|it| {
                    it == pattern || glob.as_ref().is_ok_and(|glob| glob.matches_path(it))
                })
            };
            patterns.is_empty() || patterns.iter().any(matches)
        };
        let name_of = |change: &ResultHeader| {
            let path = as_path(&change.path);
            let n_common = (path.iter().zip(&self.start))
                .take_while(|(a, b)| a == b)
                .count();
            let upwards = self.start.iter().skip(n_common).map(|_| OsStr::new(".."));
            PathBuf::from_iter(upwards.chain(path.iter().skip(n_common)))
        };
        // A file needs its new directories, which the patterns may not name.
        let wanted = changes
            .iter()
            .filter(|it| !patterns.is_empty() && is_wanted(&name_of(it)));
        let above = BTreeSet::from_iter(
            wanted.flat_map(|it| as_path(&it.path).ancestors().map(Path::to_owned)),
        );
        let mut files = Vec::new();
        for change in changes {
            let name = name_of(&change);
            let is_needed =
                change.mode & S_IFMT == S_IFDIR && above.contains(as_path(&change.path));
            if !name.as_os_str().is_empty() && (is_needed || is_wanted(&name)) {
                let file = JobFile {
                    path: name.into_os_string().into_vec(),
                    mode: change.mode,
                    contents: change.target.clone().into(),
                    modified_ns: Some(change.modified_ns),
                    base_mode: change.base_mode,
                    is_linked: change.is_linked.then_some(true),
                    base: match change.base.clone() {
                        None if change.mode != 0 => self.base(&change.path)?,
                        base => base,
                    },
                    ..JobFile::default()
                };
                files.push((file, change));
            }
        }
        Ok(files)
    }

    /// A remark as the caller gets it.
    pub(super) fn remark(text: String) -> JobFile {
        let ResultHeader { path, skipped, .. } = ResultHeader::remark(text);
        JobFile {
            path,
            mode: S_IFIFO,
            skipped,
            ..JobFile::default()
        }
    }

    /// A change as the caller gets it, and its data if it is a file that comes back.
    pub(super) fn open(
        &self,
        (mut file, mut change): (JobFile, ResultHeader),
    ) -> io::Result<(JobFile, Option<File>)> {
        let data = open_result(&File::open(&self.directory)?, &mut change)?;
        if change.skipped.is_some() {
            // A caller that does not know the field skips a special file.
            (file.mode, file.skipped) = (S_IFIFO, change.skipped);
        }
        Ok((file, data))
    }
}

impl Original {
    fn at(path: PathBuf) -> io::Result<Self> {
        let metadata = path.symlink_metadata()?;
        let target = metadata
            .is_symlink()
            .then(|| path.read_link())
            .transpose()?;
        let version = FileVersion {
            mode: metadata.mode(),
            len: metadata.len(),
            modified_ns: (metadata.mtime().saturating_mul(SECOND_NS))
                .saturating_add(metadata.mtime_nsec()),
            contents: target.map(|it| it.into_os_string().into_vec()),
        };
        Ok(Self { path, version })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Everything in a directory, with what a write changes.
    fn list(directory: &Path) -> BTreeMap<PathBuf, (u32, u64, u64, i64, i64)> {
        let entries = WalkDir::new(directory).into_iter().map(|entry| {
            let entry = entry.unwrap();
            let (name, it) = (
                entry.path().strip_prefix(directory),
                entry.metadata().unwrap(),
            );
            let stamp = match it.is_dir() {
                true => (it.mode(), 0, 0, 0, 0),
                false => (it.mode(), it.ino(), it.len(), it.ctime(), it.ctime_nsec()),
            };
            (name.unwrap().to_owned(), stamp)
        });
        entries.collect()
    }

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
            ..JobFile::default()
        };
        for (written, patterns, expected) in [
            ("in/x", &[][..], &["in/x"][..]),
            ("script", &[], &["script"]),
            ("in/[y].out", &[b"./in/[y].out".to_vec()], &["in/[y].out"]),
            ("scratch", &[b"*.out".to_vec()], &[]),
            ("last.out", &[b"*.out".to_vec()], &["last.out"]),
        ] {
            let directory = workspace.prepare(std::slice::from_ref(&input)).unwrap();
            assert_eq!(list(&directory).len(), 4);
            let read = |name| fs::read_to_string(directory.join(name)).unwrap();
            assert_eq!([read("script"), read("in/x")], ["a", "1"]);
            fs::write(directory.join(written), "2").unwrap();
            let changes = workspace.changes(patterns).unwrap();
            let names = changes
                .iter()
                .map(|(it, _)| str::from_utf8(&it.path).unwrap());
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
        let mut copy = std::process::Command::new("cp");
        copy.args(["-a", PROJECT_DIRECTORY, "before"]);
        assert!(copy.current_dir(&sandbox).status().unwrap().success());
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
            let compared = run("diff -r . ../before");
            assert!(compared.status.success(), "{compared:?}");
            let script = [(); 3].map(|()| {
                let [a, b] = [(); 2].map(|()| {
                    Vec::from_iter((0..rng.u8(1..4)).map(|_| rng.u8(..5).to_string())).join("/")
                });
                rng.choice(steps).unwrap().replace('A', &a).replace('B', &b)
            });
            let before = list(&directory);
            run(&script.join("; "));
            let after = list(&directory);
            let changed =
                (before.keys().chain(after.keys())).filter(|it| before.get(*it) != after.get(*it));
            let changes = workspace.changes(&[]).unwrap();
            let changes = BTreeSet::from_iter(changes.into_iter().map(|(it, _)| it.path));
            assert_eq!(
                changes,
                changed.map(|it| bytes(it).to_owned()).collect(),
                "{script:?}"
            );
        }
        assert!(workspace.watcher.is_some() && workspace.n_directories == 1);
    }
}
