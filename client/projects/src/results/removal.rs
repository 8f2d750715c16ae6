//! Moves the earlier results that a command has replaced or deleted to `.allot-replaced`.
//!
//! A file that the user has written or edited always stays.

use std::fs::File;
use std::io::{self, Read as _};

use rustix::fs::{AtFlags, OFlags};
use rustix::io::Errno;

use super::{ExistingFile, ResultDelivery, rename};
use crate::archive::ResultHeader;
use crate::files::{self, FileStamp, as_path};
use crate::notes::ResultNote;
use crate::{replaced, result_mark};

/// SQLite applies the files with these endings to the database beside them, whichever version that is.
const JOURNAL_SUFFIXES: [&[u8]; 2] = [b"-journal", b"-wal"];

pub(super) fn is_journal(path: &[u8]) -> bool {
    JOURNAL_SUFFIXES.iter().any(|it| path.ends_with(it))
}

fn is_database(directory: &File, name: &[u8]) -> bool {
    let mut start = [0; 16];
    let file = files::open_entry(directory, name, OFlags::RDONLY);
    file.and_then(|mut it| it.read_exact(&mut start)).is_ok() && start == *b"SQLite format 3\0"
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
        if header.base.is_none() && FileStamp::at(&directory, name).is_ok_and(|it| it.is_some()) {
            let path = &header.path;
            self.report
                .note(ResultNote::NotDeleted(as_path(path).to_owned()));
            self.journals
                .extend(is_journal(path).then(|| (path.clone(), false)));
        }
    }

    fn remove_result(
        &mut self,
        directory: &File,
        parent: &[u8],
        name: &[u8],
        stamp: FileStamp,
    ) -> io::Result<()> {
        if !result_mark::is_at(directory, name) {
            return Ok(());
        }
        self.changed.insert(parent.to_owned());
        if stamp.kind().is_dir() {
            return Ok(rustix::fs::unlinkat(directory, name, AtFlags::REMOVEDIR)?);
        }
        let existing = ExistingFile::read(directory, name, stamp);
        let is_shared = self.directory.shares_results && existing.is_sibling(self.origin);
        if (is_shared || existing.is_earlier(self.origin))
            && FileStamp::at(directory, name)? == Some(stamp)
        {
            self.keep(directory, parent, name)?;
        }
        Ok(())
    }

    /// Whether the user keeps a journal that the command has applied to its version of this file.
    pub(super) fn has_stale_journal(&self, path: &[u8]) -> bool {
        let stays = |suffix: &&[u8]| self.journals.get(&[path, suffix].concat()) == Some(&false);
        !self.journals.is_empty() && JOURNAL_SUFFIXES.iter().any(stays)
    }

    /// Removes the journals of an earlier version of a file, such as those of a failed attempt. An
    /// executor's worker reports each deletion, and may still be using its journal.
    pub(super) fn remove_journals(&mut self, directory: &File, parent: &[u8], name: &[u8]) {
        for name in JOURNAL_SUFFIXES.map(|it| [name, it].concat()) {
            if !self.directory.shares_results
                && !self.journals.contains_key(&files::join(parent, &name))
                && let Ok(Some(stamp)) = FileStamp::at(directory, &name)
                && is_database(directory, &self.draft)
            {
                let _stays = self.remove_result(directory, parent, &name, stamp);
            }
        }
    }

    /// Moves an earlier result out of the way.
    pub(super) fn keep(
        &mut self,
        directory: &File,
        directory_path: &[u8],
        name: &[u8],
    ) -> io::Result<()> {
        let top = replaced::directory_of(self.origin.submitted_ns);
        let (kept, kept_path) = self.enter(&files::join(&top, directory_path), None)?;
        let _done_before = replaced::hide_from_git(&self.directory.root);
        let is_free = |it: &Vec<u8>| FileStamp::at(&kept, it).is_ok_and(|it| it.is_none());
        let free = self.origin.versions_of(name).find(is_free);
        rename((directory, name), (&kept, &free.ok_or(Errno::EXIST)?), true)?;
        // The directory's time says when it expires.
        let _ = files::open_directory(&self.directory.root, &top).and_then(|it| files::touch(&it));
        self.changed.insert(kept_path);
        let path = files::join(directory_path, name);
        (self.report).note_replaced(as_path(&path).to_owned(), as_path(&top).to_owned());
        Ok(())
    }
}
