//! Lists the files of a project without reading them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::{fmt, io};

use rustix::fs::FileType;

use crate::files::{self, FileStamp, as_path};
use crate::ignore_files::{IgnoreFiles, IgnoreVerdict};
use crate::manifest::ManifestError;
use crate::omission::{self, OmissionCause};
use crate::{ENTRIES_MAX, PROJECT_LEN_MAX, format_size};

/// How many files and directories an error names.
const LARGEST_MAX: usize = 3;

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

/// A directory that exceeds a limit, and what contributes most to that.
#[derive(Debug)]
pub struct ExcessiveSize {
    root: PathBuf,
    /// `None` if there are too many files to add them up.
    len: Option<u64>,
    files: Vec<(PathBuf, u64)>,
    /// Directories at the top, with their bytes, or without `len` their numbers of files.
    directories: Vec<(PathBuf, u64)>,
}

impl fmt::Display for ExcessiveSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (root, limit) = (self.root.display(), PROJECT_LEN_MAX >> 20);
        match self.len.map(format_size) {
            Some(size) => write!(f, "{root} has {size}, and a project's limit is {limit} MiB")?,
            None => write!(f, "{root} has more than a project's {ENTRIES_MAX} files")?,
        }
        let file =
            |(path, len): &(PathBuf, u64)| format!("{} ({})", path.display(), format_size(*len));
        let directory = |(path, n): &(PathBuf, u64)| match self.len {
            Some(_) => format!("{}/ ({})", path.display(), format_size(*n)),
            None => format!("{}/ ({n} files or more)", path.display()),
        };
        let all = (self.files.iter().map(file)).chain(self.directories.iter().map(directory));
        write!(f, "; the largest are {}", Vec::from_iter(all).join(", "))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct SelectedEntry {
    pub(crate) stamp: FileStamp,
    /// Empty unless it is a link.
    pub(crate) target: Vec<u8>,
    /// It is sent even if it has a private key.
    pub(crate) is_forced: bool,
}

/// The files that a snapshot will have.
#[derive(Debug, Clone)]
pub struct Selection {
    pub(crate) root: PathBuf,
    pub(crate) entries: BTreeMap<Vec<u8>, SelectedEntry>,
    pub(crate) omitted: BTreeMap<PathBuf, OmissionCause>,
}

impl Selection {
    /// The files below the canonical path `root`. The `named` files are included even if they are
    /// ignored or behind a link.
    ///
    /// # Errors
    /// The directory or an ignore file cannot be read, or the files exceed a limit.
    pub fn all(root: &Path, named: &BTreeSet<PathBuf>) -> Result<Self, ProjectError> {
        let mut selection = Self::empty(root);
        let mut pending = vec![(Vec::new(), IgnoreFiles::above(root)?)];
        while let Some((directory, rules)) = pending.pop() {
            let path = root.join(as_path(&directory));
            let rules = rules.entering(&path)?;
            match selection.add_contents(&directory, &rules) {
                Ok(below) => pending.extend(below.into_iter().map(|it| (it, rules.clone()))),
                Err(error) if is_denied_or_gone(&error) && !directory.is_empty() => {
                    selection.omit(&directory, OmissionCause::Unreadable);
                }
                Err(error) => return Err(ProjectError::Read { path, error }),
            }
            if selection.entries.len() > ENTRIES_MAX {
                break;
            }
        }
        selection.with_named(named)
    }

    /// Only the `named` files. A named directory is empty.
    ///
    /// # Errors
    /// They exceed a limit.
    pub fn only(root: &Path, named: &BTreeSet<PathBuf>) -> Result<Self, ProjectError> {
        Self::empty(root).with_named(named)
    }

    fn empty(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            entries: BTreeMap::new(),
            omitted: BTreeMap::new(),
        }
    }

    fn omit(&mut self, path: &[u8], cause: OmissionCause) {
        self.omitted.insert(as_path(path).to_owned(), cause);
    }

    /// Adds the entries of one directory, and returns those that must be listed in turn.
    fn add_contents(&mut self, directory: &[u8], rules: &IgnoreFiles) -> io::Result<Vec<Vec<u8>>> {
        let (parent, mut below) = (File::open(self.root.join(as_path(directory)))?, Vec::new());
        for name in files::list(&parent)? {
            let name = name?;
            let Some(mut stamp) = FileStamp::at(&parent, &name)? else {
                continue;
            };
            let path = files::join(directory, &name);
            let absolute = self.root.join(as_path(&path));
            let link = stamp.kind().is_symlink().then(|| self.link_within(&path));
            let leads_outside = link == Some(None);
            if leads_outside && let Ok(target) = rustix::fs::stat(&absolute) {
                stamp = target.into();
            }
            let is_directory = stamp.kind().is_dir();
            let verdict = rules.verdict(&absolute, is_directory);
            let is_forced = verdict == IgnoreVerdict::Forced;
            let cause = match built_in_cause(&parent, &name, stamp, is_forced) {
                None if verdict == IgnoreVerdict::Ignored => Some(OmissionCause::Ignored),
                None if leads_outside && (!is_forced || stamp.kind().is_symlink()) => {
                    Some(OmissionCause::OutsideLink)
                }
                cause => cause,
            };
            match cause {
                Some(cause) => self.omit(&path, cause),
                None if is_directory => below.push(path.clone()),
                None => {}
            }
            // An ignored directory is sent empty, because programs expect the one for their output.
            if cause.is_none_or(|it| it == OmissionCause::Ignored && is_directory) {
                let target = link.flatten().unwrap_or_default();
                self.entries.insert(
                    path,
                    SelectedEntry {
                        stamp,
                        target,
                        is_forced,
                    },
                );
            }
            if self.entries.len() > ENTRIES_MAX {
                break;
            }
        }
        Ok(below)
    }

    /// A link's target as a relative path, unless it leaves the project. There it would mean a file
    /// of the agent.
    fn link_within(&self, path: &[u8]) -> Option<Vec<u8>> {
        let link = self.root.join(as_path(path));
        let (written, depth) = (link.read_link().ok()?, files::names(path).count() - 1);
        let n_upwards = written.iter().filter(|it| *it == "..").count();
        let target = match link.canonicalize() {
            Ok(real) if !real.starts_with(&self.root) => return None,
            _ if written.is_relative() && n_upwards <= depth => written,
            real => {
                let top = format!("./{}", "../".repeat(depth));
                Path::new(&top).join(real.ok()?.strip_prefix(&self.root).ok()?)
            }
        };
        Some(target.into_os_string().into_vec())
    }

    fn with_named(mut self, named: &BTreeSet<PathBuf>) -> Result<Self, ProjectError> {
        for path in named {
            if self.add_named(path).is_err() {
                self.omitted.insert(path.clone(), OmissionCause::Unreadable);
            }
        }
        self.check_size().map(|()| self)
    }

    /// Adds a path and the directories above it.
    fn add_named(&mut self, named: &Path) -> io::Result<()> {
        let mut path = Vec::new();
        for name in named.iter().map(|it| it.as_bytes()) {
            let parent = File::open(self.root.join(as_path(&path)))?;
            path = files::join(&path, name);
            if let Some(known) = self.entries.get(&path) {
                if !known.stamp.kind().is_symlink() {
                    continue;
                }
                let real = self.root.join(named).canonicalize()?;
                let inside = real.strip_prefix(&self.root).ok().filter(|it| *it != named);
                return inside.map_or(Ok(()), |it| self.add_named(it));
            }
            let stamp = FileStamp::from(rustix::fs::stat(self.root.join(as_path(&path)))?);
            if let Some(cause) = built_in_cause(&parent, name, stamp, false) {
                self.omit(&path, cause);
                break;
            }
            if stamp.kind().is_file() {
                self.omitted.remove(as_path(&path));
            }
            let (target, is_forced) = (Vec::new(), false);
            self.entries.insert(
                path.clone(),
                SelectedEntry {
                    stamp,
                    target,
                    is_forced,
                },
            );
        }
        Ok(())
    }

    fn check_size(&self) -> Result<(), ProjectError> {
        let files = self
            .entries
            .iter()
            .filter(|(_, it)| it.stamp.kind().is_file());
        let files = files.map(|(path, it)| (path.as_slice(), it.stamp.len));
        let len = files
            .clone()
            .fold(0, |sum, (_, len)| len.saturating_add(sum));
        let len = (self.entries.len() <= ENTRIES_MAX).then_some(len);
        if len.is_some_and(|it| it <= PROJECT_LEN_MAX) {
            return Ok(());
        }
        let mut directories = BTreeMap::<&[u8], u64>::new();
        for (path, file_len) in files.clone().filter(|(path, _)| path.contains(&b'/')) {
            let top = files::names(path).next().unwrap_or_default();
            let sum = directories.entry(top).or_default();
            *sum = sum.saturating_add(len.map_or(1, |_| file_len));
        }
        let largest = |mut all: Vec<(&[u8], u64)>| {
            all.sort_by_key(|(_, n)| Reverse(*n));
            let first = all.into_iter().take(LARGEST_MAX);
            Vec::from_iter(first.map(|(path, n)| (as_path(path).to_owned(), n)))
        };
        Err(ProjectError::TooLarge(Box::new(ExcessiveSize {
            root: self.root.clone(),
            len,
            files: largest(files.collect()),
            directories: largest(directories.into_iter().collect()),
        })))
    }
}

fn built_in_cause(
    parent: &File,
    name: &[u8],
    stamp: FileStamp,
    is_forced: bool,
) -> Option<OmissionCause> {
    match stamp.kind() {
        _ if omission::is_internal(name) => Some(OmissionCause::Internal),
        _ if !is_forced && omission::has_secret_name(name) => Some(OmissionCause::Secret),
        FileType::Directory if !is_forced => omission::of_directory(parent, name),
        FileType::Directory | FileType::RegularFile | FileType::Symlink => None,
        _ => Some(OmissionCause::SpecialFile),
    }
}

/// Whether the command could not have read the file on this machine either.
pub(crate) fn is_denied_or_gone(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::PermissionDenied | io::ErrorKind::NotFound
    )
}
