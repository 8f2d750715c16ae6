//! Keeps the versions that a command has replaced or deleted in `.allot-replaced`.
//!
//! A file that the user has written or edited is never deleted.

use std::fs::File;
use std::io;
use std::ops::Range;

use rustix::fs::{AtFlags, OFlags};
use rustix::io::Errno;

use super::placement::ExistingFile;
use super::{ResultDelivery, rename};
use crate::archive::ResultHeader;
use crate::files::{self, FileStamp, as_path};
use crate::notes::ResultNote;
use crate::{journals, replaced, result_mark};

/// Which versions of its name a replaced file may get. An executor's calls may replace one without
/// end. The first is the name itself, under which tools such as Sphinx would take it for a source.
const SEEN_VERSIONS: Range<usize> = 1..11;
/// The same for the versions that the user has written meanwhile.
const USERS_VERSIONS: Range<usize> = 1..101;

/// The user is told whenever this much has been kept.
const UNNOTED_LEN_MAX: u64 = 256 << 20;

/// How a result takes the place of the version that its command got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Replacement {
    ByRename,
    InPlace,
    /// In place too. Its owner cannot read the copy, so the submitter must know of it.
    OfAnotherUser,
}

impl Replacement {
    /// Most commands replace a file, which alone is no reason for a note.
    fn needs_note(self, is_incomplete: bool, unnoted_len: u64) -> bool {
        self == Self::OfAnotherUser || is_incomplete || unnoted_len > UNNOTED_LEN_MAX
    }
}

fn copy(directory: &File, name: &[u8], kept: &File, kept_name: &[u8]) -> io::Result<()> {
    if let Ok(target) = files::read_link(directory, name) {
        return Ok(rustix::fs::symlinkat(target, kept, kept_name)?);
    }
    let mut file = files::open_entry(directory, name, OFlags::RDONLY)?;
    io::copy(&mut file, &mut files::create_entry(kept, kept_name, 0o600)?).map(drop)
}

impl ResultDelivery<'_> {
    /// Follows the deletion of an earlier result, or of a directory that had only such results.
    pub(super) fn delete(&mut self, header: &ResultHeader) {
        let (parent, name) = files::split(&header.path);
        let Ok(directory) = self.open_existing(parent) else {
            return;
        };
        let Ok(Some(stamp)) = FileStamp::at(&directory, name) else {
            return;
        };
        if self.directory.follows_deletions && !self.is_of_failure {
            let _stays_with_a_note = self.remove_result(&directory, parent, name, stamp);
        }
        let stays = FileStamp::at(&directory, name).is_ok_and(|it| it.is_some());
        // Its worker gets it again, so that all calls see the same files.
        if stays && self.directory.shares_results {
            self.report.paths.push(as_path(&header.path).to_owned());
        }
        if stays && header.base.is_none() {
            let path = &header.path;
            self.report
                .note(ResultNote::NotDeleted(as_path(path).to_owned()));
            self.journals
                .extend(journals::database_of(path).map(|_| (path.clone(), false)));
        }
    }

    fn remove_result(
        &mut self,
        directory: &File,
        parent: &[u8],
        name: &[u8],
        stamp: FileStamp,
    ) -> io::Result<()> {
        if !result_mark::is_at(directory, name, stamp.kind()) {
            return Ok(());
        }
        self.changed.insert(parent.to_owned());
        if stamp.kind().is_dir() {
            return Ok(rustix::fs::unlinkat(directory, name, AtFlags::REMOVEDIR)?);
        }
        let existing = ExistingFile::read(directory, name, stamp);
        let is_shared = self.directory.shares_results && existing.is_of_submission(self.origin);
        if (is_shared || existing.is_earlier(self.origin))
            && FileStamp::at(directory, name)? == Some(stamp)
        {
            self.keep(directory, parent, name, true)?;
        }
        Ok(())
    }

    /// Whether the user keeps a journal that the command has applied to its version of this file, or
    /// has not seen.
    pub(super) fn has_stale_journal(&self, directory: &File, path: &[u8]) -> bool {
        let is_unseen = |name: &[u8]| {
            let submitted_ns = self.origin.submitted_ns.cast_signed();
            let stamp = FileStamp::at(directory, name).ok().flatten();
            stamp.is_some_and(|it| {
                it.len > 0
                    && it.changed_ns >= submitted_ns
                    && ExistingFile::read(directory, name, it).is_users()
            })
        };
        let is_taken = FileStamp::at(directory, files::split(path).1).is_ok_and(|it| it.is_some());
        let is_stale = |journal: &Vec<u8>| match self.journals.get(journal) {
            Some(has_arrived) => !has_arrived,
            None => {
                is_taken
                    && !self.directory.shares_results
                    && is_unseen(files::split(journal).1)
                    && journals::is_database(directory, files::split(path).1)
            }
        };
        journals::of(path).iter().any(is_stale)
    }

    /// Removes the journals of an earlier version of a file, such as those of a failed attempt. An
    /// executor's worker reports each deletion, and may still be using its journal.
    pub(super) fn remove_journals(&mut self, directory: &File, parent: &[u8], name: &[u8]) {
        for name in journals::of(name) {
            if !self.directory.shares_results
                && !self.journals.contains_key(&files::join(parent, &name))
                && let Ok(Some(stamp)) = FileStamp::at(directory, &name)
                && journals::is_database(directory, &self.draft)
            {
                let _stays = self.remove_result(directory, parent, &name, stamp);
            }
        }
    }

    /// Opens the place for a file of this directory, and finds a free path among these `versions`.
    fn find_room(
        &mut self,
        directory_path: &[u8],
        name: &[u8],
        versions: Range<usize>,
    ) -> io::Result<(File, Vec<u8>)> {
        let top = replaced::create(&self.directory.root, self.origin.submitted_ns)?;
        let (kept, kept_path) = self.enter((&files::join(&top, directory_path), 0), None, 0o777)?;
        let path = self.free_path(&kept, &kept_path, name, versions)?;
        self.changed.insert(kept_path);
        Ok((kept, path))
    }

    fn free_path(
        &self,
        kept: &File,
        kept_path: &[u8],
        name: &[u8],
        versions: Range<usize>,
    ) -> io::Result<Vec<u8>> {
        let is_free = |it: &Vec<u8>| FileStamp::at(kept, it).is_ok_and(|it| it.is_none());
        let all = self.origin.versions_of(name).take(versions.end);
        let free = all.skip(versions.start).find(is_free);
        Ok(files::join(kept_path, &free.ok_or(Errno::EXIST)?))
    }

    /// Moves an earlier result out of the way.
    pub(super) fn keep(
        &mut self,
        directory: &File,
        directory_path: &[u8],
        name: &[u8],
        is_deleted: bool,
    ) -> io::Result<()> {
        let (kept, free) = self.find_room(directory_path, name, 0..usize::MAX)?;
        rename((directory, name), (&kept, files::split(&free).1), true)?;
        self.note_replaced(&files::join(directory_path, name), is_deleted, &free);
        Ok(())
    }

    /// Keeps the version that the command got. Nothing would show that the command has moved it to
    /// its agent's `/tmp`, or has overwritten it for lack of an input.
    ///
    /// Before a rename it becomes a hard link, so that a reader never misses its name.
    pub(super) fn keep_seen(
        &mut self,
        (directory, directory_path, name): (&File, &[u8], &[u8]),
        existing: &ExistingFile,
        how: Replacement,
    ) -> io::Result<()> {
        let path = files::join(directory_path, name);
        let Some((kept, free)) =
            self.find_room_for_seen(directory_path, name, existing.is_users())?
        else {
            if existing.is_users() {
                let path = as_path(&path).display();
                let text = format!(
                    "{path} has been replaced so often that no further copies of it are kept"
                );
                self.report.note(ResultNote::Remark(text));
            }
            return Ok(());
        };
        let kept_name = files::split(&free).1;
        let link = || rustix::fs::linkat(directory, name, &kept, kept_name, AtFlags::empty());
        if how != Replacement::ByRename || link().is_err() {
            copy(directory, name, &kept, kept_name).inspect_err(|_| {
                let _not_created = rustix::fs::unlinkat(&kept, kept_name, AtFlags::empty());
            })?;
        }
        self.directory.unnoted_len += existing.stamp.len;
        if how.needs_note(self.directory.is_incomplete, self.directory.unnoted_len) {
            self.directory.unnoted_len = 0;
            self.note_replaced(&path, false, &free);
        }
        Ok(())
    }

    /// As [`Self::find_room`], but outside the project if possible. `None` if all versions are taken.
    fn find_room_for_seen(
        &mut self,
        directory_path: &[u8],
        name: &[u8],
        is_users: bool,
    ) -> io::Result<Option<(File, Vec<u8>)>> {
        let versions = if is_users {
            USERS_VERSIONS
        } else {
            SEEN_VERSIONS
        };
        let store =
            (self.directory.outside_store.as_ref()).filter(|_| !self.directory.is_incomplete);
        let outside = store.and_then(|(top, project)| {
            let below = project.join(as_path(directory_path));
            replaced::create_outside(top, &below, self.origin.submitted_ns).ok()
        });
        let room = match outside {
            Some((kept, path)) => {
                (self.free_path(&kept, &path, name, versions)).map(|it| (kept, it))
            }
            None => self.find_room(directory_path, name, versions),
        };
        match room {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(None),
            found => found.map(Some),
        }
    }

    fn note_replaced(&mut self, path: &[u8], is_deleted: bool, kept: &[u8]) {
        (self.report).note_replaced(
            as_path(path).to_owned(),
            is_deleted,
            as_path(kept).to_owned(),
        );
    }
}
