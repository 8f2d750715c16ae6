//! Follows the changes of the user's directory after its snapshot, for the workers of an executor.
//!
//! Noticing a change costs one system call. Files are listed and read only when a worker asks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use crate::access::{AccessNote, is_shared_directory};
use crate::digest::CHUNK_LEN;
use crate::files::{self, FileStamp, as_path};
use crate::ignore_files::{IgnoreFiles, is_ignore_file};
use crate::manifest::PLACEHOLDER;
use crate::memory_maps::MemoryMaps;
use crate::omission::{self, OmissionCause};
use crate::selection::{ListedRules, ProjectError, Selection};
use crate::snapshot::{Snapshot, read_entry};
use crate::tracked::{FileVersion, WHOLE};
use crate::watch::DirectoryWatcher;
use crate::{ENTRIES_MAX, PROJECT_LEN_MAX};

/// How many changed paths are named as left out. The caller's own log is often one of them.
const LEFT_OUT_MAX: usize = 5;

/// A path that the workers have, or had.
#[derive(Debug, Default)]
struct SharedEntry {
    /// Its mode is 0 after its deletion.
    version: FileVersion,
    /// The stamp with which it was last read.
    stamp: Option<FileStamp>,
    /// The position of its last change in the log.
    position: u64,
}

/// The files that an executor's calls should see.
#[derive(Debug)]
pub struct LiveProject {
    selection: Selection,
    rules: ListedRules,
    /// What is sent whatever the patterns say: the executor's modules, and the calls' results.
    named: BTreeSet<PathBuf>,
    results: BTreeSet<PathBuf>,
    entries: BTreeMap<Vec<u8>, SharedEntry>,
    total_len: u64,
    /// Each changed path, at the position of its last change.
    log: BTreeMap<u64, Vec<u8>>,
    /// Without one, everything is listed each time.
    watcher: Option<DirectoryWatcher>,
    touched: BTreeSet<PathBuf>,
    /// Those of the process that submits the calls.
    maps: MemoryMaps,
    /// The results that are not in the log yet. After a conflict, a worker has another version.
    delivered: BTreeSet<PathBuf>,
    started_ns: i64,
    generation: u64,
    has_news: bool,
    left_out: BTreeSet<PathBuf>,
    has_reached_limit: bool,
    /// Whether its files may be protected from some users of its directory.
    is_shared: bool,
    notes: Vec<String>,
}

impl LiveProject {
    /// `named` is what the snapshot's command has named. What has changed before `started_ns` gets no note.
    pub fn new(
        snapshot: &Snapshot,
        named: BTreeSet<PathBuf>,
        (caller, started_ns): (u32, u64),
    ) -> Self {
        let (manifest, mut selection) = (&snapshot.manifest, Selection::empty(&snapshot.root));
        selection.is_whole = manifest.origin().is_some_and(|it| it.is_whole);
        let entries = manifest.entries.iter().filter(|it| it.path != PLACEHOLDER);
        let entries = entries.map(|entry| {
            let shared = SharedEntry {
                version: entry.into(),
                ..SharedEntry::default()
            };
            (entry.path.clone(), shared)
        });
        let mut project = Self {
            selection,
            rules: ListedRules::new(),
            named,
            results: BTreeSet::new(),
            entries: entries.collect(),
            total_len: manifest.total_len(),
            log: BTreeMap::new(),
            watcher: DirectoryWatcher::new(),
            touched: [PathBuf::new()].into(),
            maps: MemoryMaps::of(caller),
            delivered: BTreeSet::new(),
            started_ns: started_ns.cast_signed(),
            generation: 0,
            has_news: false,
            left_out: BTreeSet::new(),
            has_reached_limit: false,
            is_shared: is_shared_directory(&snapshot.root),
            notes: Vec::new(),
        };
        if let Some(watcher) = &mut project.watcher {
            (watcher.has_opened, watcher.with_new_attributes) = (Some(true), Some(BTreeSet::new()));
        }
        project.watch(WHOLE);
        project.update();
        project.has_news = !project.log.is_empty();
        project
    }

    /// A number that grows if anything has changed since the last call.
    pub fn observe(&mut self) -> u64 {
        self.take_events();
        self.touch_maps();
        self.generation += u64::from(std::mem::take(&mut self.has_news));
        self.generation
    }

    fn touch_maps(&mut self) {
        let root = &self.selection.root;
        if (self.watcher.as_mut()).is_none_or(DirectoryWatcher::take_opened) {
            self.maps.refresh(root);
        }
        let len_of = |path: &Path| Some(self.entries.get(path.as_os_str().as_bytes())?.version.len);
        let changed = self.maps.take_changed(root, len_of);
        self.has_news |= !changed.is_empty();
        self.touched.extend(changed);
    }

    fn take_events(&mut self) {
        let touched = (self.watcher.as_mut())
            .map_or_else(|| vec![PathBuf::new()], DirectoryWatcher::take_touched);
        // Each delivery sets the times of its directories, and listing those would take quadratic time.
        let directories =
            (self.watcher.as_mut()).and_then(|it| it.with_new_attributes.replace(BTreeSet::new()));
        let has_new_mode = |path: &PathBuf| {
            let known = self.entries.get(path.as_os_str().as_bytes());
            let stat = rustix::fs::lstat(self.selection.root.join(path));
            known.is_none_or(|known| {
                stat.is_ok_and(|it| (it.st_mode ^ known.version.mode) & 0o777 != 0)
            })
        };
        let directories = Vec::from_iter(directories.into_iter().flatten().filter(has_new_mode));
        for path in touched.into_iter().chain(directories) {
            if !path.iter().any(|it| omission::is_internal(it.as_bytes())) {
                self.has_news = true;
                self.touched.insert(path);
            }
        }
    }

    /// Notes the paths that a call has written. Later calls get them even if they are ignored.
    pub fn on_delivered(&mut self, paths: Vec<PathBuf>) {
        self.has_news |= !paths.is_empty();
        self.results.extend(paths.iter().cloned());
        self.touched.extend(paths.iter().cloned());
        self.delivered.extend(paths);
    }

    /// What has changed after a position of the log, each with its own position.
    pub fn changes(&mut self, after: u64) -> impl Iterator<Item = (u64, &[u8], &FileVersion)> {
        self.take_events();
        self.update();
        let logged = self.log.range(after.saturating_add(1)..);
        logged.filter_map(|(at, path)| Some((*at, &path[..], &self.entries.get(path)?.version)))
    }

    /// A chunk of a shared file as it is now. If that differs, the log will have the file again.
    pub fn read_chunk(&self, path: &[u8], index: u64) -> Option<Vec<u8>> {
        let version = &self.entries.get(path)?.version;
        let offset = index.checked_mul(CHUNK_LEN)?;
        let len = version.len.checked_sub(offset)?.min(CHUNK_LEN);
        let (root, mut chunk) = (&self.selection.root, Vec::new());
        let path = root.join(as_path(path));
        let mut file = (version.kind().is_file() && path.is_file())
            .then(|| File::open(&path))?
            .ok()?;
        file.seek(SeekFrom::Start(offset)).ok()?;
        file.take(len).read_to_end(&mut chunk).ok()?;
        let is_secret = index == 0
            && omission::has_private_key(&chunk)
            && !IgnoreFiles::forces(root, &path, false);
        (!is_secret).then_some(chunk)
    }

    /// What the user must be told about the changes that the workers do not get.
    pub fn take_notes(&mut self) -> Vec<String> {
        std::mem::take(&mut self.notes)
    }

    fn update(&mut self) {
        while let Some(scope) = self.touched.pop_first() {
            while (self.touched.first()).is_some_and(|it| it.starts_with(&scope)) {
                self.touched.pop_first();
            }
            let mut scope = scope.as_os_str().as_bytes();
            if is_ignore_file(files::split(scope).1) {
                scope = WHOLE;
            }
            match self.select(scope).and_then(|()| self.compare(scope)) {
                // A new directory may have changed between its listing and its watch.
                Ok(()) if self.watch(scope) => drop(self.touched.insert(as_path(scope).to_owned())),
                Ok(()) => {}
                Err(error) => {
                    (self.notes).push(format!("the workers do not get your changes: {error}"))
                }
            }
        }
        // The worker that has written a result still has it, even if no other one has heard of it.
        for path in self.delivered.clone() {
            if self.selection.root.join(&path).symlink_metadata().is_err() {
                self.log_change(
                    path.into_os_string().into_encoded_bytes(),
                    FileVersion::default(),
                );
            }
        }
        self.delivered.clear();
    }

    /// Returns whether a directory at or below `scope` was not watched before.
    fn watch(&mut self, scope: &[u8]) -> bool {
        let directories =
            files::within(&self.entries, scope).filter(|(_, it)| it.version.kind().is_dir());
        let (directories, mut is_new) = (directories.map(|(path, _)| &path[..]), false);
        for path in directories.chain([files::split(scope).0]) {
            match self
                .watcher
                .as_mut()
                .and_then(|it| it.add(&self.selection.root, as_path(path)))
            {
                Some(added) => is_new |= added,
                None => self.watcher = None,
            }
        }
        is_new
    }

    /// Lists `scope` again.
    fn select(&mut self, scope: &[u8]) -> Result<(), ProjectError> {
        let (selection, top) = (&mut self.selection, as_path(scope));
        if scope == WHOLE {
            let root = selection.root.clone();
            (*selection, self.rules) = match selection.is_whole {
                true => Selection::with_rules(&root, &self.named)?,
                false => (Selection::only(&root, &self.named)?, ListedRules::new()),
            };
        } else {
            for path in
                Vec::from_iter(files::within(&selection.entries, scope).map(|it| it.0.clone()))
            {
                selection.entries.remove(&path);
                self.rules.remove(&path);
            }
            selection.omitted.clear();
            selection.add_below(scope, &mut self.rules)?;
        }
        let is_within = |it: &&PathBuf| it.starts_with(top);
        for path in self.named.range(top.to_owned()..).take_while(is_within) {
            let _deleted_since = selection.add_named(path);
        }
        for path in self.results.range(top.to_owned()..).take_while(is_within) {
            let _deleted_since = selection.add_result(path);
        }
        // A result that a link has blocked has had its note.
        let is_blocked = self.delivered.contains(top)
            && top
                .ancestors()
                .any(|it| selection.root.join(it).is_symlink());
        if !selection.is_whole || is_blocked || !selection.root.join(top).exists() {
            return Ok(());
        }
        let mut left_out = std::mem::take(&mut selection.omitted);
        let is_known =
            scope == WHOLE || (self.entries.get(scope)).is_some_and(|it| it.version.mode != 0);
        let is_sent = scope == WHOLE || selection.entries.contains_key(scope);
        if !is_sent {
            left_out
                .entry(top.to_owned())
                .or_insert(OmissionCause::Ignored);
        }
        // The event of a directory hides those of its entries, of which the old ones are no news.
        let is_news = |path: &Path| {
            let changed_ns = || {
                rustix::fs::lstat(selection.root.join(path))
                    .map(|it| FileStamp::from(it).changed_ns)
            };
            !(is_known && is_sent) || changed_ns().is_ok_and(|it| it > self.started_ns)
        };
        left_out.retain(|path, _| is_news(path));
        // An ignored directory is sent empty, or with the results in it.
        let first_missing = |path: PathBuf| {
            let has = |it: &Path| selection.entries.contains_key(it.as_os_str().as_bytes());
            if !has(&path) {
                return Some(path);
            }
            let entries = selection.root.join(&path).read_dir().ok()?.flatten();
            entries
                .map(|it| path.join(it.file_name()))
                .find(|it| !has(it) && is_news(it))
        };
        let left_out =
            (left_out.into_iter()).filter_map(|(path, cause)| Some((first_missing(path)?, cause)));
        for (path, cause) in Vec::from_iter(left_out) {
            self.note_left_out(&path, cause);
        }
        Ok(())
    }

    fn note_left_out(&mut self, path: &Path, cause: OmissionCause) {
        // Editors and tools keep writing their hidden files.
        let is_hidden = path.iter().any(|it| it.as_bytes().starts_with(b"."));
        if is_hidden && cause != OmissionCause::Secret
            || cause == OmissionCause::Internal
            || (path.iter()).any(|it| omission::is_other_version(it.as_bytes()))
            || self.left_out.len() > LEFT_OUT_MAX
            || !self.left_out.insert(path.to_owned())
        {
            return;
        }
        let path = path.display();
        self.notes.push(match self.left_out.len() > LEFT_OUT_MAX {
            true => format!(
                "{path} has changed, but is left out; further such files get no note, and `allot project show` lists them"
            ),
            false => format!(
                "{path} has changed, but is left out ({cause}); to send it, add `!/{path}` to .allotignore"
            ),
        });
    }

    /// Logs what differs between the selection and what the workers have.
    fn compare(&mut self, scope: &[u8]) -> Result<(), ProjectError> {
        let known = files::within(&self.entries, scope).map(|(path, _)| path.clone());
        let selected = files::within(&self.selection.entries, scope).map(|(path, _)| path.clone());
        // A result brings the directories above it.
        let above = files::ancestors(scope).filter(|it| self.selection.entries.contains_key(*it));
        for path in BTreeSet::from_iter(known.chain(selected).chain(above.map(<[u8]>::to_vec))) {
            let Some(selected) = self.selection.entries.get(&path) else {
                self.set(path, FileVersion::default());
                continue;
            };
            let (stamp, known) = (selected.stamp, self.entries.get(&path));
            let len = if stamp.kind().is_file() { stamp.len } else { 0 };
            let other_len = self.total_len - known.map_or(0, |it| it.version.len);
            let is_full = other_len.saturating_add(len) > PROJECT_LEN_MAX
                || known.is_none() && self.selection.entries.len() > ENTRIES_MAX;
            let known = known.filter(|known| match known.stamp {
                // A second write within a tick of the clock has an event, but the same stamp.
                _ if path == scope || !stamp.kind().is_file() => false,
                Some(earlier) => earlier == stamp,
                None => {
                    let it = &known.version;
                    (it.mode, it.len, it.modified_ns) == (stamp.mode, stamp.len, stamp.modified_ns)
                }
            });
            let version = match known {
                Some(known) => known.version.clone(),
                None if is_full => {
                    self.note_limit(as_path(&path));
                    FileVersion::default()
                }
                None => match read_entry(&self.selection.root, path.clone(), selected, None)? {
                    Ok(entry) => FileVersion::from(&entry),
                    Err(cause) => {
                        self.note_left_out(as_path(&path), cause);
                        FileVersion::default()
                    }
                },
            };
            if self.is_shared && !self.entries.contains_key(&path) {
                let note = AccessNote::of_file(&self.selection.root, as_path(&path));
                self.notes.extend(note.map(|it| it.to_string()));
            }
            self.set(path.clone(), version);
            (self.entries.entry(path)).and_modify(|it| it.stamp = Some(stamp));
        }
        Ok(())
    }

    fn note_limit(&mut self, path: &Path) {
        if !std::mem::replace(&mut self.has_reached_limit, true) {
            self.notes.push(format!(
                "later calls do not get {} or any other file that would take the project beyond {} MiB or {ENTRIES_MAX} files; keep such data on a shared file system",
                path.display(),
                PROJECT_LEN_MAX >> 20
            ));
        }
    }

    /// Logs a version, unless the workers have it.
    fn set(&mut self, path: Vec<u8>, version: FileVersion) {
        let known = self.entries.get(&path);
        let is_delivered = version.mode != 0 && self.delivered.remove(as_path(&path));
        if is_delivered || known.map_or(version.mode != 0, |it| it.version != version) {
            self.log_change(path, version);
        }
    }

    fn log_change(&mut self, path: Vec<u8>, version: FileVersion) {
        let position = self.log.last_key_value().map_or(0, |(at, _)| *at) + 1;
        let entry = self.entries.entry(path.clone()).or_default();
        self.total_len = self.total_len - entry.version.len + version.len;
        self.log.remove(&entry.position);
        (entry.version, entry.position) = (version, position);
        self.log.insert(position, path);
    }
}
