//! Lists the files of a project without reading them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::FileType;

use crate::files::{self, FileStamp, as_path};
use crate::ignore_files::{IgnoreFiles, IgnoreVerdict};
use crate::manifest::ManifestError;
use crate::omission::{self, OmissionCause};
use crate::scripts::CommandTexts;
pub use crate::size::ExcessiveSize;
use crate::{ENTRIES_MAX, PROJECT_LEN_MAX, journals, result_mark};

/// An earlier result that Git ignores is sent if it has at most this size, so that a program finds
/// its logs and counters, but a model is not uploaded for each run.
const RESULT_LEN_MAX: u64 = 1 << 20;
/// The newest of them are sent, up to this size together.
const RESULTS_LEN_MAX: u64 = 16 << 20;
/// At most this many entries of ignored directories are examined for them.
const RESULT_ENTRIES_MAX: usize = 10_000;
/// This many entries of other ignored directories are examined for subdirectories. Those are sent
/// empty, so that a command can write there, and is noticed if it lists one.
const OUTLINE_ENTRIES_MAX: usize = 256;
/// A larger ignored directory is sent without its subdirectories.
const OUTLINE_WIDTH_MAX: usize = 32;

/// Why there is no snapshot of a directory.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProjectError {
    #[error("cannot read {}: {error}; check the path, or pass --no-project", path.display())]
    Read { path: PathBuf, error: io::Error },
    #[error("cannot use {}: {error}; correct the file", path.display())]
    IgnoreFile {
        path: PathBuf,
        error: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("{0}; list what the command does not need in .allotignore, or pass --no-project")]
    TooLarge(Box<ExcessiveSize>),
    #[error("{} changed while it was being sent; try again, or list it in .allotignore", .0.display())]
    Changed(PathBuf),
    #[error(transparent)]
    Manifest(#[from] ManifestError),
}

#[derive(Debug, Clone)]
pub(crate) struct SelectedEntry {
    pub(crate) stamp: FileStamp,
    /// Empty unless it is a link.
    pub(crate) target: Vec<u8>,
}

impl From<FileStamp> for SelectedEntry {
    fn from(stamp: FileStamp) -> Self {
        Self {
            stamp,
            target: Vec::new(),
        }
    }
}

/// The files that a snapshot will have.
#[derive(Debug, Clone)]
pub struct Selection {
    pub(crate) root: PathBuf,
    pub(crate) entries: BTreeMap<Vec<u8>, SelectedEntry>,
    pub(crate) omitted: BTreeMap<PathBuf, OmissionCause>,
    /// The links that are sent as the directories that they lead to.
    pub(crate) followed: BTreeSet<PathBuf>,
    pub(crate) is_whole: bool,
    /// The absolute paths outside it that its command may need.
    pub(crate) mentioned: Vec<String>,
    /// A program that its command mentions, and that sets owners, groups or ACLs.
    pub(crate) access_program: Option<&'static str>,
    /// The user's locale, if its command sorts.
    pub(crate) collation: Option<String>,
    /// On what its command mentions in the project, but does not get.
    pub(crate) notes: Vec<String>,
    pub(crate) texts: CommandTexts,
}

/// The rules of each directory that was listed.
pub(crate) type ListedRules = BTreeMap<Vec<u8>, IgnoreFiles>;

/// The state of a listing.
#[derive(Default)]
struct Listing {
    /// The directories that are still to be listed, with the rules above each and their verdict.
    pending: Vec<(Vec<u8>, IgnoreFiles, IgnoreVerdict)>,
    /// The small earlier results that Git ignores.
    results: Vec<(Vec<u8>, SelectedEntry)>,
    /// The entries of the directories that are listed only for such results.
    n_examined: usize,
    /// Those of the directories that are listed only for their subdirectories.
    n_outlined: usize,
    rules: ListedRules,
}

impl Listing {
    /// Whether an ignored directory that may have earlier results is small enough to be listed.
    fn examines(&mut self, directory: &Path) -> bool {
        let room = RESULT_ENTRIES_MAX - self.n_examined;
        let n_entries = directory
            .read_dir()
            .ok()
            .map(|it| it.take(room + 1).count());
        let n_entries = n_entries.filter(|n| *n <= room && !directory.join(".git").exists());
        n_entries.inspect(|n| self.n_examined += n).is_some()
    }

    /// Whether an ignored directory has subdirectories, and is small enough to be listed for them.
    fn outlines(&mut self, directory: &Path, path: &[u8]) -> bool {
        let room = OUTLINE_WIDTH_MAX.min(OUTLINE_ENTRIES_MAX - self.n_outlined);
        let is_plain = |name: &[u8]| !name.starts_with(b".") && !omission::is_internal(name);
        if files::names(path).count() > 2 || !files::names(path).all(is_plain) {
            return false;
        }
        let entries = directory.read_dir().into_iter().flatten().flatten();
        let entries = Vec::from_iter(entries.take(room + 1));
        let has_directory = (entries.iter()).any(|it| {
            is_plain(it.file_name().as_bytes()) && it.file_type().is_ok_and(|it| it.is_dir())
        });
        let is_listed = has_directory && entries.len() <= room && !directory.join(".git").exists();
        self.n_outlined += if is_listed { entries.len() } else { 0 };
        is_listed
    }
}

impl Selection {
    /// The files below the canonical path `root`. The `named` files are included even if they are
    /// ignored or behind a link.
    ///
    /// # Errors
    /// The directory or an ignore file cannot be read, or the files exceed a limit.
    pub fn all(root: &Path, named: &BTreeSet<PathBuf>) -> Result<Self, ProjectError> {
        Self::with_rules(root, named).map(|(selection, _)| selection)
    }

    pub(crate) fn with_rules(
        root: &Path,
        named: &BTreeSet<PathBuf>,
    ) -> Result<(Self, ListedRules), ProjectError> {
        let (mut selection, mut listing) = (Self::empty(root), Listing::default());
        selection.is_whole = true;
        let listed = selection.add_contents(&[], IgnoreFiles::of(root)?, &mut listing);
        let path = root.to_owned();
        listed.map_err(|error| ProjectError::Read { path, error })?;
        selection.add_pending(&mut listing)?;
        // A link that is named too would otherwise be sent as the file that it leads to.
        let links = (listing.results).extract_if(.., |(_, it)| it.stamp.kind().is_symlink());
        selection.add_results(links.collect());
        let mut selection = selection.with_named(named)?;
        selection.add_results(listing.results);
        selection.add_ignored_journals();
        Ok((selection, listing.rules))
    }

    /// Forgets the ignored directories whose files are all named.
    pub(crate) fn forget_complete_directories(&mut self, named: &BTreeSet<PathBuf>) {
        let ignored = named.iter().flat_map(|it| it.ancestors().skip(1));
        let ignored = ignored.filter(|it| self.omitted.get(*it) == Some(&OmissionCause::Ignored));
        for directory in BTreeSet::from_iter(ignored) {
            if self.has_all_of(directory) {
                self.omitted.remove(directory);
            }
        }
    }

    fn has_all_of(&self, directory: &Path) -> bool {
        let has = |entry: io::Result<std::fs::DirEntry>| {
            let path = directory.join(entry.ok()?.file_name());
            let kind = self.entries.get(path.as_os_str().as_bytes())?.stamp.kind();
            Some(!kind.is_dir() || self.has_all_of(&path))
        };
        (self.root.join(directory).read_dir())
            .is_ok_and(|mut all| all.all(|it| has(it) == Some(true)))
    }

    /// Adds one entry of a listed directory, with everything below it.
    pub(crate) fn add_below(
        &mut self,
        path: &[u8],
        listed: &mut ListedRules,
    ) -> Result<(), ProjectError> {
        let ((directory, name), mut listing) = (files::split(path), Listing::default());
        let parent = File::open(self.root.join(as_path(directory)));
        if let (Some(rules), Ok(parent)) = (listed.get(directory), parent) {
            let added = self.add_listed((&parent, directory), name, rules, &mut listing);
            let path = self.root.join(as_path(path));
            added.map_err(|error| ProjectError::Read { path, error })?;
        }
        self.add_pending(&mut listing)?;
        for (path, entry) in listing.results {
            self.omitted.remove(as_path(&path));
            self.entries.insert(path, entry);
        }
        self.add_ignored_journals();
        listed.extend(listing.rules);
        Ok(())
    }

    fn add_pending(&mut self, listing: &mut Listing) -> Result<(), ProjectError> {
        while let Some((directory, rules, verdict)) = listing.pending.pop()
            && self.entries.len() <= ENTRIES_MAX
        {
            let path = self.root.join(as_path(&directory));
            let rules = rules.entering(&path, verdict)?;
            match self.add_contents(&directory, rules, listing) {
                Ok(()) => {}
                Err(error) if is_denied_or_gone(&error) => {
                    self.omit(&directory, OmissionCause::Unreadable);
                }
                Err(error) => return Err(ProjectError::Read { path, error }),
            }
        }
        Ok(())
    }

    /// Only the `named` files. A named directory is empty.
    ///
    /// # Errors
    /// They exceed a limit.
    pub fn only(root: &Path, named: &BTreeSet<PathBuf>) -> Result<Self, ProjectError> {
        Self::empty(root).with_named(named)
    }

    pub(crate) fn empty(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            entries: BTreeMap::new(),
            omitted: BTreeMap::new(),
            followed: BTreeSet::new(),
            is_whole: false,
            mentioned: Vec::new(),
            access_program: None,
            collation: None,
            notes: Vec::new(),
            texts: CommandTexts::default(),
        }
    }

    pub(crate) fn omit(&mut self, path: &[u8], cause: OmissionCause) {
        self.omitted.insert(as_path(path).to_owned(), cause);
    }

    /// Adds the entries of one directory.
    fn add_contents(
        &mut self,
        directory: &[u8],
        rules: IgnoreFiles,
        listing: &mut Listing,
    ) -> io::Result<()> {
        let parent = File::open(self.root.join(as_path(directory)))?;
        for name in files::list(&parent)? {
            self.add_listed((&parent, directory), &name?, &rules, listing)?;
            if self.entries.len() > ENTRIES_MAX {
                break;
            }
        }
        listing.rules.insert(directory.to_owned(), rules);
        Ok(())
    }

    /// Adds one entry of a directory, or notes why it is left out.
    fn add_listed(
        &mut self,
        (parent, directory): (&File, &[u8]),
        name: &[u8],
        rules: &IgnoreFiles,
        listing: &mut Listing,
    ) -> io::Result<()> {
        let Some(mut stamp) = FileStamp::at(parent, name)? else {
            return Ok(());
        };
        let path = files::join(directory, name);
        let absolute = self.root.join(as_path(&path));
        let link = stamp.kind().is_symlink().then(|| self.link_within(&path));
        let leads_outside = link == Some(None);
        if leads_outside && let Ok(target) = rustix::fs::stat(&absolute) {
            stamp = target.into();
        }
        if omission::is_internal(name) {
            self.omit(&path, OmissionCause::Internal);
            return Ok(());
        }
        let is_directory = stamp.kind().is_dir();
        let verdict = rules.verdict(&absolute, is_directory);
        let is_forced = verdict == IgnoreVerdict::Forced;
        let is_ignored = matches!(verdict, IgnoreVerdict::Ignored | IgnoreVerdict::Excluded);
        let is_result = || {
            verdict == IgnoreVerdict::Ignored
                && !omission::is_other_version(name)
                && match stamp.kind() {
                    FileType::Symlink => result_mark::is_at(parent, name, FileType::Symlink),
                    _ => result_mark::is_on(&absolute),
                }
        };
        let target = link.flatten().unwrap_or_default();
        let has_exception = || is_directory && rules.has_exception_below(&absolute, verdict);
        let cause = match built_in_cause(parent, &path, stamp, || is_forced) {
            Some(cause) => Some(cause),
            None if leads_outside && (!is_forced || stamp.kind().is_symlink()) => {
                Some(match is_ignored {
                    true => OmissionCause::Ignored,
                    false => OmissionCause::OutsideLink,
                })
            }
            None if !is_ignored || has_exception() => None,
            None if is_directory && is_result() && listing.examines(&absolute) => None,
            None if is_directory
                && verdict == IgnoreVerdict::Ignored
                && listing.outlines(&absolute, &path) =>
            {
                None
            }
            None => {
                if !is_directory && stamp.len <= RESULT_LEN_MAX && is_result() {
                    let target = target.clone();
                    (listing.results).push((path.clone(), SelectedEntry { stamp, target }));
                }
                Some(OmissionCause::Ignored)
            }
        };
        match cause {
            Some(cause) => self.omit(&path, cause),
            None if is_directory => {
                (self.followed).extend(leads_outside.then(|| as_path(&path).to_owned()));
                listing.pending.push((path.clone(), rules.clone(), verdict));
            }
            None => {}
        }
        // An ignored directory is sent empty, because programs expect the one for their output.
        if cause.is_none_or(|it| it == OmissionCause::Ignored && is_directory) {
            self.entries.insert(path, SelectedEntry { stamp, target });
        }
        Ok(())
    }

    /// Adds the newest of these earlier results, as far as the project has room for them.
    fn add_results(&mut self, mut results: Vec<(Vec<u8>, SelectedEntry)>) {
        let files = self.entries.values().filter(|it| it.stamp.kind().is_file());
        let len: u64 = files.map(|it| it.stamp.len).sum();
        let mut room = RESULTS_LEN_MAX.min(PROJECT_LEN_MAX.saturating_sub(len));
        results.sort_by_key(|(_, it)| Reverse((it.stamp.modified_ns, it.stamp.inode)));
        results.truncate(RESULT_ENTRIES_MAX.min(ENTRIES_MAX.saturating_sub(self.entries.len())));
        for (path, entry) in results {
            if let Some(left) = room.checked_sub(entry.stamp.len) {
                room = left;
                self.omitted.remove(as_path(&path));
                self.entries.entry(path).or_insert(entry);
            }
        }
    }

    fn add_ignored_journals(&mut self) {
        let ignored = (self.omitted.iter()).filter(|(_, cause)| **cause == OmissionCause::Ignored);
        let databases =
            ignored.filter_map(|(path, _)| journals::database_of(path.as_os_str().as_bytes()));
        for database in Vec::from_iter(databases.map(<[u8]>::to_vec)) {
            self.add_journals(&database);
        }
    }

    /// Adds the journals of a selected file, if that is a database.
    fn add_journals(&mut self, path: &[u8]) {
        let (directory, name) = files::split(path);
        for journal in journals::of(path) {
            if self
                .entries
                .get(path)
                .is_some_and(|it| it.stamp.kind().is_file())
                && self.root.join(as_path(&journal)).is_file()
                && let Ok(parent) = File::open(self.root.join(as_path(directory)))
                && journals::is_database(&parent, name)
            {
                let _deleted_since = self.add_entry(&parent, &journal);
            }
        }
    }

    /// A link's target as a relative path, unless it leaves the project. There it would mean a file
    /// of the agent. Git-annex keeps its files in `.git`, which counts as outside.
    fn link_within(&self, path: &[u8]) -> Option<Vec<u8>> {
        let link = self.root.join(as_path(path));
        let (written, depth) = (link.read_link().ok()?, files::names(path).count() - 1);
        let n_upwards = written.iter().filter(|it| *it == "..").count();
        let is_sent = |it: &Path| !it.iter().any(|name| omission::is_internal(name.as_bytes()));
        let target = match link.canonicalize() {
            Ok(real) if !real.strip_prefix(&self.root).is_ok_and(is_sent) => return None,
            _ if written.is_relative() && n_upwards <= depth => written,
            real => {
                let top = format!("./{}", "../".repeat(depth));
                Path::new(&top).join(real.ok()?.strip_prefix(&self.root).ok()?)
            }
        };
        Some(target.into_os_string().into_vec())
    }

    pub(crate) fn with_named(mut self, named: &BTreeSet<PathBuf>) -> Result<Self, ProjectError> {
        for path in named {
            if self.add_named(path).is_err() {
                self.omitted.insert(path.clone(), OmissionCause::Unreadable);
            }
        }
        self.check_size().map(|()| self)
    }

    /// Adds a path with the directories above it, and with its journals.
    pub(crate) fn add_named(&mut self, named: &Path) -> io::Result<()> {
        let mut path = Vec::new();
        for name in named.iter().map(|it| it.as_bytes()) {
            let parent = File::open(self.root.join(as_path(&path)))?;
            path = files::join(&path, name);
            if let Some(known) = self.entries.get(&path) {
                if !known.stamp.kind().is_symlink() {
                    if FileStamp::at(&parent, name)?.is_some_and(|it| it.kind().is_symlink()) {
                        self.followed.insert(as_path(&path).to_owned());
                    }
                    continue;
                }
                let real = self.root.join(named).canonicalize()?;
                let inside = real.strip_prefix(&self.root).ok().filter(|it| *it != named);
                return inside.map_or(Ok(()), |it| self.add_named(it));
            }
            if self.add_entry(&parent, &path)?.is_none() {
                break;
            }
        }
        self.add_journals(&path);
        Ok(())
    }

    /// Adds what a command has written. A link that it has made must not bring other files of the user.
    pub(crate) fn add_result(&mut self, path: &Path) -> io::Result<()> {
        let is_link = |it: &Path| self.root.join(it).is_symlink() && !self.followed.contains(it);
        if path.ancestors().skip(1).any(is_link) {
            return Ok(());
        }
        if !is_link(path) {
            return self.add_named(path);
        }
        let bytes = path.as_os_str().as_bytes();
        let parent = files::split(bytes).0;
        self.add_named(as_path(parent))?;
        if let Some(target) = self.link_within(bytes)
            && (parent.is_empty() || self.entries.contains_key(parent))
        {
            let stamp = rustix::fs::lstat(self.root.join(path))?.into();
            self.omitted.remove(path);
            (self.entries).insert(bytes.to_owned(), SelectedEntry { stamp, target });
        }
        Ok(())
    }

    /// Adds an entry of `parent` whatever the patterns say, and follows it if it is a link. Returns
    /// its stamp, unless a built-in rule leaves it out.
    pub(crate) fn add_entry(
        &mut self,
        parent: &File,
        path: &[u8],
    ) -> io::Result<Option<FileStamp>> {
        let absolute = self.root.join(as_path(path));
        let own = FileStamp::at(parent, files::split(path).1)?.ok_or(io::ErrorKind::NotFound)?;
        let stamp = match own.kind().is_symlink() {
            true => rustix::fs::stat(&absolute)?.into(),
            false => own,
        };
        let is_forced = || IgnoreFiles::forces(&self.root, &absolute, stamp.kind().is_dir());
        if let Some(cause) = built_in_cause(parent, path, stamp, is_forced) {
            self.omit(path, cause);
            return Ok(None);
        }
        if stamp.kind().is_file() {
            self.omitted.remove(as_path(path));
        } else if own.kind().is_symlink() {
            self.followed.insert(as_path(path).to_owned());
        }
        self.entries.insert(path.to_owned(), stamp.into());
        Ok(Some(stamp))
    }
}

/// `is_forced` is called only if it matters, because it may read files.
fn built_in_cause(
    parent: &File,
    path: &[u8],
    stamp: FileStamp,
    is_forced: impl FnOnce() -> bool,
) -> Option<OmissionCause> {
    let name = files::split(path).1;
    let cause = match stamp.kind() {
        _ if omission::is_internal(name) => return Some(OmissionCause::Internal),
        FileType::Directory | FileType::RegularFile | FileType::Symlink
            if omission::has_secret_name(path) =>
        {
            Some(OmissionCause::Secret)
        }
        FileType::Directory => omission::of_directory(parent, name),
        FileType::RegularFile | FileType::Symlink => None,
        _ => return Some(OmissionCause::SpecialFile),
    };
    cause.filter(|_| !is_forced())
}

/// Whether the command could not have read the file on this machine either.
pub(crate) fn is_denied_or_gone(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::PermissionDenied | io::ErrorKind::NotFound
    )
}
