//! A snapshot as a directory on an agent.
//!
//! One checkout serves many tasks in turn. Listing it is far cheaper than copying it, and shows
//! both what a task has changed and what the next one lacks. A task controls the directory's
//! contents, so no access follows a link.

use std::fs::File;
use std::io::{self, BufWriter, Read, Write as _};
use std::mem::MaybeUninit;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use allotment_files::internal::{Draft, FileMode};
use rustix::fs::{AtFlags, FileType, OFlags, RawDir, fchmod, mkdirat, symlinkat, unlinkat};

use crate::archive::{self, ResultHeader};
use crate::digest::Digest;
use crate::files::{self, FileStamp, SECOND_NS, permissions};
use crate::manifest::{Manifest, ManifestEntry};
use crate::omission::{self, OmissionCause};
use crate::selection::is_denied_or_gone;
use crate::task::RESULTS_FILE;

const DIRECTORY_MODE: u32 = 0o755;

/// What is known about a directory's contents.
#[derive(Debug)]
pub struct Checkout {
    manifest: Arc<Manifest>,
    /// For each entry of the manifest, the stamp that its file had when it was written.
    stamps: Vec<Option<FileStamp>>,
    /// Whether the last listing found exactly the stamped entries, and no task has run since.
    is_clean: bool,
}

/// An entry that a listing has found.
struct FoundEntry<'a> {
    parent: &'a File,
    name: &'a [u8],
    path: &'a [u8],
    stamp: FileStamp,
}

impl FoundEntry<'_> {
    fn is_directory_with_other_mode(&self) -> bool {
        self.stamp.kind().is_dir() && self.stamp.mode & 0o7777 != DIRECTORY_MODE
    }

    fn is_closed_directory(&self) -> bool {
        self.stamp.kind().is_dir() && self.stamp.mode & 0o500 != 0o500
    }
}

/// Visits everything below `root`, parents first. `visit` returns whether to enter a directory.
fn walk(root: &File, visit: &mut dyn FnMut(&FoundEntry<'_>) -> io::Result<bool>) -> io::Result<()> {
    let (mut pending, mut buffer) = (vec![Vec::new()], [MaybeUninit::uninit(); 16 << 10]);
    while let Some(directory) = pending.pop() {
        let parent = &files::open_directory(root, &directory)?;
        let mut entries = RawDir::new(parent, &mut buffer);
        while let Some(entry) = entries.next().transpose()? {
            let name = entry.file_name().to_bytes();
            let path = files::join(&directory, name);
            if !matches!(name, b"." | b"..")
                && let Some(stamp) = FileStamp::at(parent, name)?
                && visit(&FoundEntry {
                    parent,
                    name,
                    path: &path,
                    stamp,
                })?
                && stamp.kind().is_dir()
            {
                pending.push(path);
            }
        }
    }
    Ok(())
}

impl Checkout {
    /// A directory whose files are not known: a new one, or one from before a restart.
    pub fn new(manifest: Arc<Manifest>) -> Self {
        let stamps = vec![None; manifest.entries.len()];
        Self {
            manifest,
            stamps,
            is_clean: false,
        }
    }

    /// Makes the next update list the directory, because something else may have changed it.
    pub const fn expire(&mut self) {
        self.is_clean = false;
    }

    pub const fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    /// Makes `root` equal to a snapshot, and returns the number of entries that it had to write.
    ///
    /// # Errors
    /// A chunk is unavailable, or the directory cannot be changed.
    pub fn update(
        &mut self,
        root: &File,
        manifest: &Arc<Manifest>,
        read: &dyn Fn(Digest) -> io::Result<Vec<u8>>,
    ) -> io::Result<usize> {
        if manifest.id() != self.manifest.id() {
            let old = &self.manifest;
            let kept = |entry: &ManifestEntry| {
                let at = old.position(&entry.path)?;
                self.stamps[at].filter(|_| old.entries[at] == *entry)
            };
            self.stamps = manifest.entries.iter().map(kept).collect();
            self.manifest = Arc::clone(manifest);
            self.expire();
        }
        fchmod(root, permissions(DIRECTORY_MODE))?;
        self.clean(root)?;
        self.expire();
        let (mut n_written, mut parent) = (0, (&[][..], root.try_clone()?));
        let entries = manifest.entries.iter().zip(&mut self.stamps);
        for (entry, stamp) in entries.filter(|(_, stamp)| stamp.is_none()) {
            let (directory, name) = files::split(&entry.path);
            if parent.0 != directory {
                parent = (directory, files::open_directory(root, directory)?);
            }
            create(&parent.1, name, entry, read)?;
            *stamp = FileStamp::at(&parent.1, name)?;
            n_written += 1;
        }
        Ok(n_written)
    }

    /// Removes everything that is not exactly as the snapshot has it.
    ///
    /// # Errors
    /// The directory cannot be changed.
    pub fn clean(&mut self, root: &File) -> io::Result<()> {
        if self.is_clean {
            return Ok(());
        }
        let (mut intact, mut directories) = (vec![None; self.stamps.len()], Vec::new());
        walk(root, &mut |found| {
            let is_directory = found.stamp.kind().is_dir();
            if found.is_directory_with_other_mode() {
                reset_mode(found.parent, found.name)?;
            }
            match (self.manifest.position(found.path)).filter(|at| self.is_untouched(*at, found)) {
                Some(at) => intact[at] = Some(found.stamp),
                None if is_directory => directories.push(found.path.to_owned()),
                None => unlinkat(found.parent, found.name, AtFlags::empty())?,
            }
            Ok(true)
        })?;
        self.stamps = intact;
        for (parent, name) in directories.iter().rev().map(|it| files::split(it)) {
            unlinkat(
                files::open_directory(root, parent)?,
                name,
                AtFlags::REMOVEDIR,
            )?;
        }
        self.is_clean = true;
        Ok(())
    }

    fn is_untouched(&self, at: usize, found: &FoundEntry<'_>) -> bool {
        let entry = &self.manifest.entries[at];
        match found.stamp.kind() {
            kind if kind != entry.kind() => false,
            FileType::Directory => true,
            FileType::Symlink => {
                files::read_link(found.parent, found.name).is_ok_and(|it| it == entry.contents)
            }
            _ => self.stamps[at] == Some(found.stamp),
        }
    }

    /// Writes what differs from the snapshot to the [`RESULTS_FILE`] in `sandbox`, durably. Returns
    /// false, and writes no file, if nothing does.
    ///
    /// # Errors
    /// The directory cannot be read, or the archive cannot be written.
    pub fn write_results(&mut self, root: &File, sandbox: &File) -> io::Result<bool> {
        let mut results = ResultsWriter {
            sandbox,
            draft: None,
        };
        let mut is_present = vec![false; self.stamps.len()];
        let mut is_clean = self.stamps.iter().all(Option::is_some);
        walk(root, &mut |found| {
            let at = self.manifest.position(found.path);
            at.inspect(|at| is_present[*at] = true);
            if at.is_some_and(|at| self.is_untouched(at, found)) && !found.is_closed_directory() {
                is_clean &= !found.is_directory_with_other_mode();
                return Ok(true);
            }
            is_clean = false;
            results.add_change(found, at.map(|at| &self.manifest.entries[at]))
        })?;
        self.is_clean = is_clean && !is_present.contains(&false);
        let entries = self.manifest.entries.iter().zip(&is_present);
        for (entry, _) in entries.filter(|(_, is_present)| !**is_present) {
            let parent = self.manifest.position(files::split(&entry.path).0);
            if parent.is_none_or(|at| is_present[at]) {
                let path = entry.path.clone();
                results.add(
                    &ResultHeader {
                        path,
                        ..ResultHeader::default()
                    },
                    &mut io::empty(),
                )?;
            }
        }
        results.finish()
    }
}

fn reset_mode(parent: &File, name: &[u8]) -> io::Result<()> {
    let directory = files::open_entry(parent, name, OFlags::DIRECTORY)?;
    Ok(fchmod(directory, permissions(DIRECTORY_MODE))?)
}

fn create(
    parent: &File,
    name: &[u8],
    entry: &ManifestEntry,
    read: &dyn Fn(Digest) -> io::Result<Vec<u8>>,
) -> io::Result<()> {
    if entry.kind().is_dir() {
        mkdirat(parent, name, permissions(DIRECTORY_MODE))?;
        return reset_mode(parent, name);
    }
    if entry.kind().is_symlink() {
        return Ok(symlinkat(&*entry.contents, parent, name)?);
    }
    let mut file = files::create_entry(parent, name, 0o600)?;
    for (digest, ..) in entry.chunks() {
        file.write_all(&read(digest)?)?;
    }
    fchmod(&file, permissions(entry.mode | 0o400))?;
    // The time is in the past, so that even a write within the same clock tick changes it.
    let latest = FileStamp::of(&file)?.modified_ns - SECOND_NS;
    let modified = entry.modified_ns.min(latest).max(0).unsigned_abs();
    file.set_modified(UNIX_EPOCH + Duration::from_nanos(modified))
}

/// Whether a file still is as its entry says. One that was written again with the same contents is a
/// result, which another job of its array must not replace.
fn is_unchanged(found: &FoundEntry<'_>, entry: &ManifestEntry) -> bool {
    let digests = || {
        let file = files::open_entry(found.parent, found.name, OFlags::RDONLY)?;
        crate::digest::read_chunks(file, entry.len, |_| Ok(()))
    };
    (found.stamp.mode, found.stamp.len) == (entry.mode | 0o400, entry.len)
        && found.stamp.modified_ns <= entry.modified_ns.max(0)
        && digests().is_ok_and(|it| it == entry.contents)
}

/// An archive that is created with its first entry. An unfinished one is deleted.
struct ResultsWriter<'a> {
    sandbox: &'a File,
    draft: Option<BufWriter<Draft>>,
}

impl ResultsWriter<'_> {
    /// Adds an entry that may differ from its `base`, and returns whether to add its contents too.
    fn add_change(
        &mut self,
        found: &FoundEntry<'_>,
        base: Option<&ManifestEntry>,
    ) -> io::Result<bool> {
        let FoundEntry {
            parent,
            name,
            path,
            stamp,
        } = *found;
        let mut header = ResultHeader {
            path: path.to_owned(),
            mode: stamp.mode,
            base: (base.filter(|it| !it.kind().is_dir())).map(|it| it.contents.clone()),
            ..ResultHeader::default()
        };
        let mut data: Box<dyn Read> = Box::new(io::empty());
        let cause = match stamp.kind() {
            _ if name == b"__pycache__" => return Ok(false),
            _ if omission::is_internal(name) => Some(OmissionCause::Internal),
            _ if found.is_closed_directory() => Some(OmissionCause::Unreadable),
            FileType::Symlink => {
                header.target = files::read_link(parent, name)?;
                None
            }
            FileType::RegularFile if base.is_some_and(|it| is_unchanged(found, it)) => {
                return Ok(false);
            }
            FileType::RegularFile | FileType::Directory => {
                match files::open_entry(parent, name, OFlags::RDONLY) {
                    Err(error) if is_denied_or_gone(&error) => Some(OmissionCause::Unreadable),
                    Ok(_) if stamp.kind().is_dir() => omission::of_directory(parent, name),
                    file => {
                        (header.len, data) = (stamp.len, Box::new(file?));
                        None
                    }
                }
            }
            _ => Some(OmissionCause::SpecialFile),
        };
        header.skipped = cause.map(|it| it.to_string());
        self.add(&header, &mut data).map(|()| cause.is_none())
    }

    fn add(&mut self, header: &ResultHeader, data: &mut dyn Read) -> io::Result<()> {
        let draft = match &mut self.draft {
            Some(draft) => draft,
            None => {
                let file = Draft::create_in(self.sandbox, RESULTS_FILE, FileMode::Private)?;
                let draft = self.draft.insert(BufWriter::new(file));
                draft.write_all(&archive::MAGIC)?;
                draft
            }
        };
        archive::write_entry(draft, header, data)
    }

    fn finish(self) -> io::Result<bool> {
        let Some(mut draft) = self.draft else {
            return Ok(false);
        };
        archive::write_entry(&mut draft, &ResultHeader::default(), &mut io::empty())?;
        draft.into_inner()?.commit().map(|_| true)
    }
}
