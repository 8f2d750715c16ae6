//! Moves the earlier results that a command has replaced or deleted to `.allot-replaced`.
//!
//! A file that the user has written or edited always stays.

use std::fs::File;
use std::io;

use rustix::fs::{AtFlags, OFlags};
use rustix::io::Errno;

use super::{ExistingFile, ResultDelivery, rename};
use crate::files::{self, FileStamp, as_path};
use crate::notes::ResultNote;
use crate::{replaced, result_mark};

/// SQLite applies the files with these endings to the database beside them, whichever version that is.
const JOURNAL_SUFFIXES: [&[u8]; 2] = [b"-journal", b"-wal"];

pub(super) fn is_journal(path: &[u8]) -> bool {
    JOURNAL_SUFFIXES.iter().any(|it| path.ends_with(it))
}

impl ResultDelivery<'_> {
    /// Follows the deletion of a path, as far as it has only earlier results.
    pub(super) fn delete(&mut self, path: &[u8]) {
        let (parent, name) = files::split(path);
        let Ok(directory) = self.open_existing(parent) else {
            return;
        };
        if self.directory.follows_deletions && !self.is_of_failure {
            let _stays_with_a_note = self.remove_results(&directory, parent, name);
        }
        if FileStamp::at(&directory, name).is_ok_and(|it| it.is_some()) {
            self.report
                .note(ResultNote::NotDeleted(as_path(path).to_owned()));
            self.journals
                .extend(is_journal(path).then(|| (path.to_owned(), false)));
        }
    }

    fn remove_results(&mut self, directory: &File, parent: &[u8], name: &[u8]) -> io::Result<()> {
        let Some(stamp) = FileStamp::at(directory, name)? else {
            return Ok(());
        };
        if !stamp.kind().is_dir() {
            return self.remove_result(directory, parent, name, stamp);
        }
        let (mut directories, mut n_listed) = (vec![files::join(parent, name)], 0);
        while let Some(path) = directories.get(n_listed).cloned() {
            let below = self.open_existing(&path)?;
            // No result has arrived in a directory without the mark.
            let names = result_mark::is_on_open(&below).then(|| files::list(&below));
            for name in Vec::from_iter(names.transpose()?.into_iter().flatten()) {
                let name = name?;
                match FileStamp::at(&below, &name)? {
                    Some(it) if it.kind().is_dir() => directories.push(files::join(&path, &name)),
                    Some(it) => self.remove_result(&below, &path, &name, it)?,
                    None => {}
                }
            }
            n_listed += 1;
        }
        for path in directories.iter().rev() {
            let (above, name) = files::split(path);
            let above = self.open_existing(above)?;
            if result_mark::is_on_open(&files::open_entry(&above, name, OFlags::DIRECTORY)?) {
                let _not_empty = rustix::fs::unlinkat(above, name, AtFlags::REMOVEDIR);
            }
        }
        self.changed.insert(parent.to_owned());
        Ok(())
    }

    fn remove_result(
        &mut self,
        directory: &File,
        parent: &[u8],
        name: &[u8],
        stamp: FileStamp,
    ) -> io::Result<()> {
        let is_result = result_mark::is_at(directory, name) && {
            let existing = ExistingFile::read(directory, name, stamp);
            let is_shared = self.directory.shares_results && existing.is_sibling(self.origin);
            is_shared || existing.is_earlier(self.origin)
        };
        if is_result && FileStamp::at(directory, name)? == Some(stamp) {
            self.keep(directory, parent, name)?;
            self.changed.insert(parent.to_owned());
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
