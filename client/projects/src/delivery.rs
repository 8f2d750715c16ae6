//! Unpacks a task's results into the user's directory.
//!
//! It deletes nothing and follows no link. Where a result would replace something that the task has
//! not seen, both versions stay. Repeating a delivery changes nothing.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use rustix::fs::{AtFlags, FileType, OFlags, RenameFlags, renameat_with};
use rustix::io::Errno;

use crate::archive::{self, ResultHeader};
use crate::digest::{Digest, read_chunks};
use crate::files::{self, FileStamp, as_path};
use crate::omission::{self, OmissionCause, TEMPORARY_PREFIX};
use crate::result_mark;

const NOTES_MAX: usize = 10;
/// How many names are tried for one version of a file.
const VERSIONS_MAX: u32 = 1000;
const NAME_LEN_MAX: usize = 255;

/// Makes the last check and the rename of a file one step among this process's deliveries. There
/// are many locks, so that a hung file server stops few other users.
static RENAMES: [Mutex<()>; 256] = [const { Mutex::new(()) }; 256];

/// How the user's directory differs from what the task has left.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DeliveryNote {
    #[error("{} stays, because it is not the version that the command got; the command's version is {}", .0.display(), .1.display())]
    Conflict(PathBuf, PathBuf),
    #[error("the command deleted its copy of {}, and yours stays", .0.display())]
    NotDeleted(PathBuf),
    #[error("{} does not come back ({})", .0.display(), .1)]
    Skipped(PathBuf, String),
    #[error("there are {0} more notes like these")]
    More(usize),
}

/// Why a delivery has stopped. The files before this one have arrived.
#[derive(Debug, thiserror::Error)]
#[error("cannot deliver {}: {error}", path.display())]
#[non_exhaustive]
pub struct DeliveryError {
    pub path: PathBuf,
    pub error: io::Error,
}

/// What a delivery has done.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct DeliveryReport {
    pub n_files: u64,
    pub len: u64,
    pub notes: Vec<DeliveryNote>,
}

impl DeliveryReport {
    /// Adds a note, or only counts it if there are many.
    fn note(&mut self, note: DeliveryNote) {
        let is_full = self.notes.len() >= NOTES_MAX;
        match self.notes.last_mut() {
            Some(DeliveryNote::More(n)) => *n += 1,
            _ if is_full => self.notes.push(DeliveryNote::More(1)),
            _ => self.notes.push(note),
        }
    }
}

/// The task whose results are delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResultOrigin {
    label: String,
    submitted_ns: u64,
}

/// What a name in the user's directory holds.
struct ExistingFile {
    stamp: FileStamp,
    /// As in a manifest. `None` if it cannot be compared.
    contents: Option<Vec<u8>>,
    /// The task that has delivered exactly these contents.
    origin: Option<ResultOrigin>,
}

impl ResultOrigin {
    /// `label` becomes a part of file names, and `submitted_ns` is the same for all jobs of an array.
    pub const fn new(label: String, submitted_ns: u64) -> Self {
        Self {
            label,
            submitted_ns,
        }
    }

    pub(crate) fn mark(&self, contents: &[u8]) -> String {
        format!(
            "{:.32} {} {}",
            Digest::of(contents),
            self.submitted_ns,
            self.label
        )
    }

    pub(crate) fn from_mark(mark: &[u8], contents: &[u8]) -> Option<Self> {
        let (submitted, label) = str::from_utf8(mark)
            .ok()?
            .split_once(' ')?
            .1
            .split_once(' ')?;
        let origin = Self::new(label.to_owned(), submitted.parse().ok()?);
        (origin.mark(contents).as_bytes() == mark).then_some(origin)
    }

    /// Whether a result takes a file's place: the task has started from that version, or it is an
    /// unedited result of the task's earlier attempt, or one that arrived before the submission.
    fn may_replace(&self, existing: &ExistingFile, base: Option<&Vec<u8>>) -> bool {
        match &existing.origin {
            Some(other) if other.submitted_ns == self.submitted_ns => other == self,
            Some(_) if existing.stamp.changed_ns < self.submitted_ns.cast_signed() => true,
            _ => base.is_some() && existing.contents.as_ref() == base,
        }
    }

    /// A name, and then the names for this task's version of it.
    fn versions_of(&self, name: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        (0..VERSIONS_MAX).map(move |n| {
            let suffix = match n {
                0 => String::new(),
                1 => format!(".~{}~", self.label),
                n => format!(".~{}-{n}~", self.label),
            };
            let len = name.len().min(NAME_LEN_MAX.saturating_sub(suffix.len()));
            [&name[..len], suffix.as_bytes()].concat()
        })
    }
}

impl ExistingFile {
    fn read(directory: &File, name: &[u8], stamp: FileStamp) -> Self {
        let mut origin = None;
        let contents = match stamp.kind() {
            FileType::Symlink => files::read_link(directory, name).ok(),
            FileType::RegularFile => (files::open_entry(directory, name, OFlags::RDONLY).ok())
                .and_then(|file| {
                    let contents = read_chunks(&file, stamp.len, |_| Ok(())).ok()?;
                    origin = result_mark::read(&file, &contents);
                    Some(contents)
                }),
            _ => None,
        };
        Self {
            stamp,
            contents,
            origin,
        }
    }
}

/// Unpacks an archive into the directory `root`, durably. An empty input has no results.
///
/// # Errors
/// The archive is damaged, or a file cannot be written.
pub fn deliver(
    archive: &mut dyn Read,
    root: &File,
    origin: &ResultOrigin,
) -> Result<DeliveryReport, DeliveryError> {
    let mut path = PathBuf::from(".");
    let mut unpack = || {
        let mut delivery = Delivery {
            root,
            origin,
            draft: format!("{TEMPORARY_PREFIX}{}.part", origin.label).into_bytes(),
            changed: BTreeSet::new(),
            report: DeliveryReport::default(),
        };
        if archive::read_start(archive)? {
            while let Some(header) = ResultHeader::read(archive)? {
                as_path(&header.path).clone_into(&mut path);
                delivery.unpack(&header, archive)?;
            }
        }
        for directory in &delivery.changed {
            // Not every network file system can sync a directory, and the files are synced.
            let _ = files::open_directory(root, directory).and_then(|it| it.sync_all());
        }
        Ok(delivery.report)
    };
    unpack().map_err(|error| DeliveryError { path, error })
}

struct Delivery<'a> {
    root: &'a File,
    origin: &'a ResultOrigin,
    /// The name of a file until it is complete.
    draft: Vec<u8>,
    /// The directories that have new entries.
    changed: BTreeSet<Vec<u8>>,
    report: DeliveryReport,
}

impl Delivery<'_> {
    fn unpack(&mut self, header: &ResultHeader, archive: &mut dyn Read) -> io::Result<()> {
        let (path, kind) = (
            as_path(&header.path).to_owned(),
            FileType::from_raw_mode(header.mode),
        );
        // A file in `.git` could make Git run a program.
        let is_internal = files::names(&header.path).any(omission::is_internal);
        let skipped = (header.skipped.clone())
            .or_else(|| is_internal.then(|| OmissionCause::Internal.to_string()));
        if skipped.is_some() || !(kind.is_file() || kind.is_symlink()) {
            header.copy_data(archive, &mut io::sink())?;
            match skipped {
                Some(cause) => self.report.note(DeliveryNote::Skipped(path, cause)),
                None if kind.is_dir() => drop(self.enter(&header.path)?),
                None => self.report.note(DeliveryNote::NotDeleted(path)),
            }
            return Ok(());
        }
        let (directory, directory_path) = self.enter(files::split(&header.path).0)?;
        let remove_draft = || rustix::fs::unlinkat(&directory, &*self.draft, AtFlags::empty());
        let _from_a_crash = remove_draft();
        let placed = (self.write_draft(&directory, header, archive))
            .and_then(|contents| self.place(&directory, header, &contents));
        let _already_renamed = remove_draft();
        let placed = files::join(&directory_path, &placed?);
        if placed != header.path {
            self.report
                .note(DeliveryNote::Conflict(path, as_path(&placed).to_owned()));
        }
        self.changed.insert(directory_path);
        self.report.n_files += 1;
        self.report.len += header.len;
        Ok(())
    }

    /// Opens or creates a directory, and returns it with its path. That differs if the user has a
    /// file or a link in its place.
    fn enter(&mut self, wanted: &[u8]) -> io::Result<(File, Vec<u8>)> {
        let (mut directory, mut path) = (self.root.try_clone()?, Vec::new());
        'names: for name in files::names(wanted).filter(|it| !it.is_empty()) {
            for name in self.origin.versions_of(name) {
                match rustix::fs::mkdirat(&directory, &*name, files::permissions(0o777)) {
                    Ok(()) => drop(self.changed.insert(path.clone())),
                    Err(Errno::EXIST) => {}
                    Err(errno) => return Err(errno.into()),
                }
                if FileStamp::at(&directory, &name)?.is_some_and(|it| it.kind().is_dir()) {
                    directory = files::open_entry(&directory, &name, OFlags::DIRECTORY)?;
                    path = files::join(&path, &name);
                    continue 'names;
                }
            }
            return Err(Errno::NOTDIR.into());
        }
        Ok((directory, path))
    }

    /// Writes a file or link under its temporary name, and returns its contents as in a manifest.
    fn write_draft(
        &self,
        directory: &File,
        header: &ResultHeader,
        archive: &mut dyn Read,
    ) -> io::Result<Vec<u8>> {
        if FileType::from_raw_mode(header.mode).is_symlink() {
            header.copy_data(archive, &mut io::sink())?;
            rustix::fs::symlinkat(&*header.target, directory, &*self.draft)?;
            return Ok(header.target.clone());
        }
        let mut file = files::create_entry(directory, &self.draft, header.mode | 0o400)?;
        let contents = header.copy_data(archive, &mut file)?;
        result_mark::write(&file, self.origin, &contents);
        if header.base.is_some() {
            // The umask is for new files. A file system without permissions rejects this.
            let _ = rustix::fs::fchmod(&file, files::permissions(header.mode | 0o400));
        }
        file.sync_all().map(|()| contents)
    }

    /// Renames the draft to the first name that loses nothing, and returns that.
    fn place(
        &self,
        directory: &File,
        header: &ResultHeader,
        contents: &[u8],
    ) -> io::Result<Vec<u8>> {
        let lock = &RENAMES[crc32fast::hash(&header.path) as usize % RENAMES.len()];
        for (n, name) in self
            .origin
            .versions_of(files::split(&header.path).1)
            .enumerate()
        {
            // The second attempt sees what another job has just delivered, which may be the same.
            for _ in 0..2 {
                let stamp = FileStamp::at(directory, &name)?;
                if let Some(existing) = stamp.map(|it| ExistingFile::read(directory, &name, it))
                    && !(self.origin)
                        .may_replace(&existing, header.base.as_ref().filter(|_| n == 0))
                {
                    if existing.contents.as_deref() == Some(contents) {
                        return Ok(name);
                    }
                    break;
                }
                let _renaming = lock.lock().unwrap_or_else(PoisonError::into_inner);
                if FileStamp::at(directory, &name)? != stamp {
                    continue;
                }
                // The lock covers neither other processes nor new directories. NFS lacks the flag.
                let rename =
                    |flags| renameat_with(directory, &*self.draft, directory, &*name, flags);
                let renamed =
                    match rename(stamp.map_or(RenameFlags::NOREPLACE, |_| RenameFlags::empty())) {
                        Err(Errno::INVAL) => rename(RenameFlags::empty()),
                        renamed => renamed,
                    };
                if !matches!(renamed, Err(Errno::EXIST | Errno::ISDIR)) {
                    return Ok(renamed.map(|()| name)?);
                }
            }
        }
        Err(Errno::EXIST.into())
    }
}
