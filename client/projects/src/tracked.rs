//! A directory whose files are known, so that a listing shows what a command has changed.
//!
//! Listing it is far cheaper than copying it, and also shows what the next command lacks. A command
//! controls the directory's contents, so no access follows a link.

mod listing;
mod writing;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek as _, Write as _};

use rustix::fs::{AtFlags, FileType, OFlags, fchmod, unlinkat};

pub(crate) use self::listing::find_file;
use self::listing::{FoundEntry, describe, has_contents, walk};
use self::writing::{create, reset_mode, set_past_time};
use crate::archive::ResultHeader;
use crate::digest::read_chunks;
use crate::files::{self, FileStamp, SECOND_NS, ancestors, permissions};
use crate::manifest::{Manifest, ManifestEntry, PLACEHOLDER};
use crate::omission::OmissionCause;
use crate::selection::is_denied_or_gone;

/// The mode of the top, and of a directory whose own is unknown.
const DIRECTORY_MODE: u32 = 0o755;
/// How much earlier than its real time a file that has just been written may appear in a copy.
pub const TIME_SHIFT_NS: i64 = 10_000_000;
/// The scope that has every path.
pub const WHOLE: &[u8] = b"";

/// A file, directory or link as a command gets it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileVersion {
    /// Its type and permissions, as `stat` reports them.
    pub mode: u32,
    pub len: u64,
    pub modified_ns: i64,
    /// As in a manifest. A file may lack them, and then its change has no `base`.
    pub contents: Option<Vec<u8>>,
}

impl FileVersion {
    pub(crate) const fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    /// Its owner can always read a copy, and change the entries of a directory.
    const fn mode_in_copy(&self) -> u32 {
        match (self.kind(), self.mode & 0o777) {
            (FileType::Directory, 0) => DIRECTORY_MODE,
            (FileType::Directory, mode) => mode | 0o700,
            (_, mode) => mode | 0o400,
        }
    }
}

impl From<&ManifestEntry> for FileVersion {
    fn from(entry: &ManifestEntry) -> Self {
        Self {
            mode: entry.mode,
            len: entry.len,
            modified_ns: entry.modified_ns,
            contents: Some(entry.contents.clone()),
        }
    }
}

/// Writes the data of the file at a path.
type DataSource<'a> = dyn FnMut(&[u8], &FileVersion, &mut File) -> io::Result<()> + 'a;

#[derive(Debug)]
struct TrackedEntry {
    version: FileVersion,
    /// The stamp that it had when it was written.
    stamp: Option<FileStamp>,
    /// The last listing that has found it.
    listing: u64,
}

/// What a directory should have, and where it may differ from that.
#[derive(Debug, Default)]
pub struct TrackedTree {
    entries: BTreeMap<Vec<u8>, TrackedEntry>,
    /// The paths at or below which it may differ, if they are known.
    differing: BTreeSet<Vec<u8>>,
    knows_differing: bool,
    /// The entries that are known to be absent.
    missing: BTreeSet<Vec<u8>>,
    /// The directories that may have another time. Programs look for their newest one.
    retimed: BTreeSet<Vec<u8>>,
    /// What does not come back, and has been reported.
    skipped: BTreeSet<Vec<u8>>,
    n_listings: u64,
}

/// Adds a scope, unless another one has it.
fn add_scope(scopes: &mut BTreeSet<Vec<u8>>, path: &[u8]) {
    if !ancestors(path).any(|it| scopes.contains(it)) {
        scopes.insert(path.to_owned());
    }
}

impl TrackedEntry {
    fn is_untouched(&self, found: &FoundEntry<'_>) -> bool {
        match found.stamp.kind() {
            kind if kind != self.version.kind() => false,
            FileType::Directory => true,
            // A link that was made again is a result, because another command may have changed it.
            FileType::Symlink => {
                (self.stamp).is_none_or(|it| it.modified_ns == found.stamp.modified_ns)
                    && files::read_link(found.parent, found.name).ok() == self.version.contents
            }
            _ => self.stamp == Some(found.stamp),
        }
    }
}

impl TrackedTree {
    /// Makes the next cleaning list everything, because anything may have changed.
    pub const fn expire(&mut self) {
        self.knows_differing = false;
    }

    pub fn version(&self, path: &[u8]) -> Option<&FileVersion> {
        self.entries.get(path).map(|it| &it.version)
    }

    /// Says what a path should have. Its directory must be expected too.
    pub fn expect(&mut self, path: &[u8], version: Option<FileVersion>) {
        if self.version(path) == version.as_ref() {
            return;
        }
        match version {
            Some(version) => self.insert(path.to_owned(), version, None),
            None => drop(self.entries.remove(path)),
        }
        if self.knows_differing {
            add_scope(&mut self.differing, path);
        }
    }

    fn insert(&mut self, path: Vec<u8>, version: FileVersion, stamp: Option<FileStamp>) {
        let entry = TrackedEntry {
            version,
            stamp,
            listing: 0,
        };
        self.entries.insert(path, entry);
    }

    pub(crate) fn expect_manifest(&mut self, manifest: &Manifest) {
        self.expire();
        self.entries.retain(|path, _| manifest.get(path).is_some());
        for entry in manifest.entries.iter().filter(|it| it.path != PLACEHOLDER) {
            self.expect(&entry.path, Some(entry.into()));
        }
    }

    /// The expected directories at or below `scope`.
    pub fn directories(&self, scope: &[u8]) -> impl Iterator<Item = &[u8]> + use<'_> {
        let directories =
            files::within(&self.entries, scope).filter(|(_, it)| it.version.kind().is_dir());
        directories.map(|(path, _)| &path[..])
    }

    /// The entries at or below `scope` that the latest listing has not found.
    fn unlisted(&self, scope: &[u8]) -> impl Iterator<Item = &Vec<u8>> + use<'_> {
        let entries =
            files::within(&self.entries, scope).filter(|(_, it)| it.listing != self.n_listings);
        entries.map(|(path, _)| path)
    }

    /// Removes everything that is not exactly as expected.
    ///
    /// # Errors
    /// The directory cannot be changed.
    pub fn clean(&mut self, root: &File) -> io::Result<()> {
        let mut scopes = std::mem::take(&mut self.differing);
        if !std::mem::take(&mut self.knows_differing) {
            scopes = [WHOLE.to_owned()].into();
        }
        for scope in scopes {
            let mut directories = Vec::new();
            self.n_listings += 1;
            self.retimed.insert(files::split(&scope).0.to_owned());
            walk(root, &scope, &mut |found| {
                let entry = (self.entries.get_mut(found.path)).filter(|it| it.is_untouched(found));
                let mode = (entry.as_ref()).map_or(DIRECTORY_MODE, |it| it.version.mode_in_copy());
                if found.is_directory_without_mode(mode) {
                    reset_mode(found.parent, found.name, mode)?;
                }
                match entry {
                    Some(entry) => {
                        entry.listing = self.n_listings;
                        self.missing.remove(found.path);
                        if found.stamp.kind().is_dir()
                            && found.stamp.modified_ns != entry.version.modified_ns
                        {
                            self.retimed.insert(found.path.to_owned());
                        }
                    }
                    None => {
                        self.retimed.insert(files::split(found.path).0.to_owned());
                        match found.stamp.kind().is_dir() {
                            true => directories.push(found.path.to_owned()),
                            false => unlinkat(found.parent, found.name, AtFlags::empty())?,
                        }
                    }
                }
                Ok(true)
            })?;
            (directories.iter().rev()).try_for_each(|it| files::remove_directory(root, it))?;
            let missing = Vec::from_iter(self.unlisted(&scope).cloned());
            self.missing.extend(missing);
        }
        self.knows_differing = true;
        Ok(())
    }

    /// Makes the directory as expected, and returns the number of entries that it had to write.
    ///
    /// # Errors
    /// Those of `source`, or the directory cannot be changed.
    pub fn restore(&mut self, root: &File, source: &mut DataSource<'_>) -> io::Result<usize> {
        if FileStamp::of(root)?.mode & 0o7777 != DIRECTORY_MODE {
            fchmod(root, permissions(DIRECTORY_MODE))?;
        }
        self.clean(root)?;
        self.expire();
        let missing = std::mem::take(&mut self.missing);
        let (mut n_written, mut parent) = (0, (WHOLE, root.try_clone()?));
        let mut now_ns = None;
        for path in &missing {
            let Some(entry) = self.entries.get_mut(path) else {
                continue;
            };
            let (directory, name) = files::split(path);
            if parent.0 != directory {
                parent = (directory, files::open_directory(root, directory)?);
                self.retimed.insert(directory.to_owned());
            }
            (self.retimed).extend(entry.version.kind().is_dir().then(|| path.clone()));
            create(&parent.1, path, &entry.version, &mut now_ns, source)?;
            entry.stamp = FileStamp::at(&parent.1, name)?;
            n_written += 1;
        }
        for path in std::mem::take(&mut self.retimed) {
            if let Some(version) = self.version(&path).filter(|it| it.kind().is_dir()) {
                let directory = files::open_directory(root, &path)?;
                let _of_another_user = files::set_time(&directory, version.modified_ns);
            }
        }
        self.knows_differing = true;
        Ok(n_written)
    }

    /// What a command has deleted, and then what it has created or changed. It has touched nothing outside the `scopes`,
    /// of which none is below another.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn changes(&mut self, root: &File, scopes: &[&[u8]]) -> io::Result<Vec<ResultHeader>> {
        let (mut changes, mut differing) = (Vec::new(), BTreeSet::new());
        let mut directories = Vec::new();
        for path in BTreeSet::from_iter(scopes.iter().map(|it| files::split(it).0)) {
            let stamp = (path != WHOLE)
                .then(|| FileStamp::of(&files::open_directory(root, path).ok()?).ok());
            directories.extend(stamp.flatten().map(|it| (path.to_owned(), it)));
        }
        self.expire();
        self.n_listings += 1;
        for scope in scopes {
            walk(root, scope, &mut |found| {
                let mut entry = self.entries.get_mut(found.path);
                if let Some(entry) = &mut entry {
                    entry.listing = self.n_listings;
                    if entry.is_untouched(found) && !found.is_closed_directory() {
                        if found.stamp.kind().is_dir()
                            && found.stamp.modified_ns != entry.version.modified_ns
                        {
                            directories.push((found.path.to_owned(), found.stamp));
                        }
                        let mode = entry.version.mode_in_copy();
                        if found.is_directory_without_mode(mode) {
                            add_scope(&mut differing, found.path);
                            if (found.stamp.mode ^ mode) & 0o277 != 0 {
                                changes.extend(describe(found, Some(entry))?);
                            }
                        }
                        return Ok(true);
                    }
                }
                add_scope(&mut differing, found.path);
                let entry = entry.as_deref();
                if entry.is_some_and(|it| it.version.kind().is_dir() != found.stamp.kind().is_dir())
                {
                    changes.push(ResultHeader::deletion(found.path.to_owned(), false));
                }
                let change = describe(found, entry)?;
                let change =
                    change.filter(|it| it.skipped.is_none() || !self.skipped.contains(&it.path));
                let is_sent = change.as_ref().is_some_and(|it| it.skipped.is_none());
                changes.extend(change);
                Ok(is_sent)
            })?;
        }
        for scope in scopes {
            for path in self.unlisted(scope) {
                let parent = self.entries.get(files::split(path).0);
                let is_highest =
                    path == scope || parent.is_none_or(|it| it.listing == self.n_listings);
                changes.push(ResultHeader::deletion(path.clone(), is_highest));
                add_scope(&mut differing, path);
            }
        }
        for (path, stamp) in directories {
            if let Some(change) = self.new_time(&path, stamp) {
                self.retimed.insert(path);
                changes.push(change);
            }
        }
        (self.differing, self.knows_differing) = (differing, true);
        changes.sort_by(ResultHeader::delivery_order);
        Ok(changes)
    }

    /// The change of a directory that has this stamp, if its time is not the expected one.
    fn new_time(&self, path: &[u8], stamp: FileStamp) -> Option<ResultHeader> {
        let expected = self
            .version(path)
            .filter(|it| it.kind().is_dir())?
            .modified_ns;
        // Some file systems round a time down.
        let is_kept = (0..2 * SECOND_NS).contains(&expected.saturating_sub(stamp.modified_ns));
        (expected != 0 && !is_kept && stamp.kind().is_dir())
            .then(|| ResultHeader::retimed(path.to_owned(), stamp.modified_ns))
    }

    fn take_time(&mut self, directory: &[u8], modified_ns: i64) {
        if let Some(entry) =
            (self.entries.get_mut(directory)).filter(|it| it.version.kind().is_dir())
        {
            entry.version.modified_ns = modified_ns;
        }
    }

    /// Expects nothing at or below a path.
    fn forget(&mut self, scope: &[u8]) {
        for path in
            Vec::from_iter(files::within(&self.entries, scope).map(|(path, _)| path.clone()))
        {
            self.expect(&path, None);
        }
    }

    /// Makes a change that was made in another copy of the directory. It touches nothing else.
    ///
    /// # Errors
    /// The data cannot be read, or the directory cannot be changed.
    pub fn repeat(
        &mut self,
        root: &File,
        path: &[u8],
        mut version: FileVersion,
        data: &mut dyn Read,
    ) -> io::Result<()> {
        let (directory, name) = files::split(path);
        let parent = match files::open_directory(root, directory) {
            Err(error) if files::is_no_directory(&error) && version.mode == 0 => return Ok(()),
            Err(error) if files::is_no_directory(&error) => {
                let directory_version = FileVersion {
                    mode: FileType::Directory.as_raw_mode(),
                    ..FileVersion::default()
                };
                for above in ancestors(path) {
                    self.repeat(root, above, directory_version.clone(), &mut io::empty())?;
                }
                files::open_directory(root, directory)?
            }
            parent => parent?,
        };
        match FileStamp::at(&parent, name)?.map(|it| it.kind().is_dir()) {
            Some(true) if version.kind().is_dir() => {
                return self.repeat_attributes(root, path, &version).map(drop);
            }
            Some(true) => files::remove_tree(&parent, name)?,
            Some(false) => unlinkat(&parent, name, AtFlags::empty())?,
            None => {}
        }
        self.forget(path);
        if version.mode == 0 {
            self.take_time(directory, FileStamp::of(&parent)?.modified_ns);
            return Ok(());
        }
        let mut written = None;
        create(
            &parent,
            path,
            &version,
            &mut None,
            &mut |_, version, file| {
                let contents = read_chunks(&mut *data, version.len, |it| file.write_all(it))?;
                written = Some(contents);
                Ok(())
            },
        )?;
        let stamp = FileStamp::at(&parent, name)?;
        if let Some((contents, stamp)) = written.zip(stamp) {
            (version.contents, version.len) = (Some(contents), stamp.len);
        }
        // The times that this change gives directories are not a command's.
        if let Some(stamp) = stamp.filter(|it| it.kind().is_dir()) {
            version.modified_ns = stamp.modified_ns;
        }
        self.take_time(directory, FileStamp::of(&parent)?.modified_ns);
        self.insert(path.to_owned(), version, stamp);
        Ok(())
    }

    /// Repeats a change of only the mode or the time, and returns whether it is one.
    ///
    /// # Errors
    /// The entry cannot be changed.
    pub fn repeat_attributes(
        &mut self,
        root: &File,
        path: &[u8],
        version: &FileVersion,
    ) -> io::Result<bool> {
        let ((directory, name), kind) = (files::split(path), version.kind());
        let Some(entry) = self.entries.get_mut(path).filter(|it| {
            it.version.kind() == kind
                && (kind.is_dir() || kind.is_file() && it.version.contents == version.contents)
        }) else {
            return Ok(false);
        };
        let parent = files::open_directory(root, directory);
        let Ok(file) = parent.and_then(|it| files::open_entry(&it, name, OFlags::RDONLY)) else {
            return Ok(false);
        };
        let stamp = FileStamp::of(&file)?;
        if stamp.kind() != kind || kind.is_file() && entry.stamp != Some(stamp) {
            return Ok(false);
        }
        if version.mode & 0o777 != 0 {
            fchmod(&file, permissions(version.mode_in_copy()))?;
            entry.version.mode = version.mode;
        }
        if kind.is_file() {
            set_past_time(&file, version.modified_ns, &mut None)?;
            entry.version.modified_ns = version.modified_ns;
            entry.stamp = Some(FileStamp::of(&file)?);
        }
        Ok(true)
    }

    /// Like [`Self::repeat`], but keeps the inode of a file if it is among `open`, so that what a
    /// process writes to it later is not lost.
    ///
    /// # Errors
    /// The data cannot be read, or the directory cannot be changed.
    pub fn repeat_while_open(
        &mut self,
        (root, open): (&File, &BTreeSet<u64>),
        path: &[u8],
        mut version: FileVersion,
        data: &mut dyn Read,
    ) -> io::Result<()> {
        let (directory, name) = files::split(path);
        let found = files::open_directory(root, directory)
            .ok()
            .and_then(|parent| {
                let stamp = FileStamp::at(&parent, name).ok()??;
                let is_open = stamp.kind().is_file() && open.contains(&stamp.inode);
                (is_open && (version.kind().is_file() || version.mode == 0))
                    .then_some((parent, stamp))
            });
        let Some((parent, stamp)) = found else {
            return self.repeat(root, path, version, data);
        };
        if version.mode == 0 {
            // After its next write, it comes back as a new file.
            self.forget(path);
            return Ok(());
        }
        if self.entries.get(path).and_then(|it| it.stamp) != Some(stamp) {
            // It has changes that were not sent yet. Their delivery keeps both versions.
            return Ok(());
        }
        fchmod(
            files::open_entry(&parent, name, OFlags::RDONLY)?,
            permissions(0o600),
        )?;
        let mut file = files::open_entry(&parent, name, OFlags::WRONLY)?;
        version.contents = Some(read_chunks(data, version.len, |it| file.write_all(it))?);
        // Truncating it first would crash a thread that reads it through a memory map.
        let len = file.stream_position()?;
        file.set_len(len)?;
        fchmod(&file, permissions(version.mode_in_copy()))?;
        set_past_time(&file, version.modified_ns, &mut None)?;
        let stamp = FileStamp::of(&file)?;
        version.len = stamp.len;
        self.forget(path);
        self.insert(path.to_owned(), version, Some(stamp));
        Ok(())
    }

    /// Takes the expected files that the directory has as untouched, without reading them.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn adopt(&mut self, root: &File) -> io::Result<()> {
        walk(root, WHOLE, &mut |found| {
            if let Some(entry) = self.entries.get_mut(found.path) {
                entry.stamp = Some(found.stamp);
            }
            Ok(true)
        })
    }

    /// Reads the files in `scope` that look untouched. Those whose contents differ count as changed,
    /// and their number is returned.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn verify(&mut self, root: &File, scope: &[u8]) -> io::Result<usize> {
        let mut n_damaged = 0;
        self.expire();
        walk(root, scope, &mut |found| {
            if let Some(entry) = self.entries.get_mut(found.path)
                && found.stamp.kind().is_file()
                && entry.is_untouched(found)
                && !has_contents(found, &entry.version)
            {
                entry.stamp = None;
                n_damaged += 1;
            }
            Ok(!found.is_closed_directory())
        })?;
        Ok(n_damaged)
    }

    /// Takes a change as the version that the next command gets.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn accept(&mut self, root: &File, change: &ResultHeader) -> io::Result<()> {
        if change.is_hint() {
            if change.is_retimed() {
                self.take_time(&change.path, change.modified_ns);
            }
            return Ok(());
        }
        let mut version = FileVersion {
            mode: change.mode,
            modified_ns: change.modified_ns,
            contents: Some(change.target.clone()),
            ..FileVersion::default()
        };
        if !version.kind().is_dir() || change.skipped.is_some() {
            self.expire();
            self.forget(&change.path);
        }
        let mut stamp = None;
        if change.skipped.is_some() {
            self.skipped.insert(change.path.clone());
            return Ok(());
        } else if let Some(file) = open_result(root, &mut change.clone())? {
            let written = FileStamp::of(&file)?;
            let _of_another_user =
                set_past_time(&file, written.modified_ns, &mut Some(written.changed_ns));
            let now = *stamp.insert(FileStamp::of(&file)?);
            (version.len, version.modified_ns) = (now.len, now.modified_ns);
            version.contents = Some(contents_of(file, now.len)?);
        }
        if change.mode != 0 {
            self.insert(change.path.clone(), version, stamp);
        }
        Ok(())
    }
}

/// The contents of a file with at most `len` bytes, as in a manifest.
///
/// # Errors
/// It cannot be read.
pub fn contents_of(data: impl Read, len: u64) -> io::Result<Vec<u8>> {
    read_chunks(data, len, |_| Ok(()))
}

/// Opens a change's data, if it is a file that comes back. One that cannot be read becomes skipped.
///
/// # Errors
/// The disk fails.
pub fn open_result(root: &File, change: &mut ResultHeader) -> io::Result<Option<File>> {
    if !FileType::from_raw_mode(change.mode).is_file() || change.skipped.is_some() {
        return Ok(None);
    }
    let (parent, name) = files::split(&change.path);
    let parent = files::open_directory(root, parent);
    match parent.and_then(|it| files::open_entry(&it, name, OFlags::RDONLY)) {
        Err(error) if is_denied_or_gone(&error) => {
            (change.len, change.skipped) = (0, Some(OmissionCause::Unreadable.to_string()));
            Ok(None)
        }
        opened => opened.map(Some),
    }
}
