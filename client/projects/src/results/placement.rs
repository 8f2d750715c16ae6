//! Decides which name a result gets, and what becomes of the version that has that name.

use std::fs::File;
use std::io;

use rustix::fs::{FileType, OFlags};
use rustix::io::Errno;

use super::removal::Replacement;
use super::{ResultDelivery, attributes, lock, rename};
use crate::archive::ResultHeader;
use crate::delivery::ResultOrigin;
use crate::digest::read_chunks;
use crate::files::{self, FileStamp, SECOND_NS};
use crate::notes::ResultNote;
use crate::open_files::{has_reader, has_writer, lock_file};
use crate::{journals, result_mark};

/// What a name in the user's directory holds.
pub(super) struct ExistingFile {
    pub(super) stamp: FileStamp,
    /// As in a manifest. `None` if it cannot be compared.
    contents: Option<Vec<u8>>,
    /// The task that has delivered exactly these contents.
    origin: Option<ResultOrigin>,
}

/// What becomes of a result whose name is taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Placement {
    Replace,
    /// It takes the name of the version that its command got, and changes the contents.
    ReplaceSeen,
    /// It takes the name of an earlier result, which is kept for a while.
    KeepEarlier,
    /// It takes the name of an earlier submission's result that has arrived since, which moves beside it.
    Overtake,
    AlreadyThere,
    /// Another command has made the same change. If both have appended or counted, one is missing.
    MadeTwice,
    NextName,
}

/// The state of a name that a result is about to take.
enum Vacancy {
    Free,
    Replaceable,
    /// Its file has become the result.
    Written,
    /// Its file cannot be kept elsewhere.
    Blocked,
}

/// A result that looks for a name.
#[derive(Clone, Copy)]
struct ArrivingResult<'a> {
    origin: &'a ResultOrigin,
    /// The version that its command got under this name.
    base: Option<&'a [u8]>,
    contents: &'a [u8],
    /// Whether this is the name that the command has written.
    is_own_name: bool,
    is_of_failure: bool,
    shares_results: bool,
}

impl ExistingFile {
    pub(super) fn read(directory: &File, name: &[u8], stamp: FileStamp) -> Self {
        let read = || match stamp.kind() {
            FileType::Symlink => {
                let target = files::read_link(directory, name).ok()?;
                Some((result_mark::read_on_link(directory, name, &target), target))
            }
            FileType::RegularFile => {
                let file = files::open_entry(directory, name, OFlags::RDONLY).ok()?;
                let contents = read_chunks(&file, stamp.len, |_| Ok(())).ok()?;
                Some((result_mark::read(&file, &contents), contents))
            }
            _ => None,
        };
        let (origin, contents) = read().unzip();
        Self {
            stamp,
            contents,
            origin: origin.flatten(),
        }
    }

    /// Whether it is an unedited result of the same submission.
    pub(super) fn is_of_submission(&self, origin: &ResultOrigin) -> bool {
        (self.origin.as_ref()).is_some_and(|it| it.submitted_ns == origin.submitted_ns)
    }

    /// Whether the user has written or edited it.
    pub(super) const fn is_users(&self) -> bool {
        self.origin.is_none()
    }

    fn is_of_command(&self, origin: &ResultOrigin) -> bool {
        self.origin.as_ref() == Some(origin)
    }

    /// Whether it is an unedited result of this command's earlier attempt, or from before its submission.
    pub(super) fn is_earlier(&self, origin: &ResultOrigin) -> bool {
        match self.is_of_submission(origin) {
            true => self.is_of_command(origin),
            false => {
                self.origin.is_some() && self.stamp.changed_ns < origin.submitted_ns.cast_signed()
            }
        }
    }

    fn placement(&self, result: ArrivingResult<'_>) -> Placement {
        let ArrivingResult { origin, base, .. } = result;
        let is_equal = self.contents.as_deref() == Some(result.contents);
        if result.is_of_failure && result.is_own_name && !is_equal {
            return Placement::NextName;
        }
        // Another job of its array, or a later command, may have written the same contents again.
        let is_unshared = (self.origin.as_ref()).is_some_and(|it| {
            it != origin
                && (1..=it.submitted_ns).contains(&origin.submitted_ns)
                && !result.shares_results
        });
        let is_seen = !is_unshared && base.is_some() && self.contents.as_deref() == base;
        // The other version of a conflict waits for the user, and the next map has the same labels.
        let is_earlier = match result.is_own_name {
            true => self.is_earlier(origin),
            false => self.is_of_command(origin),
        };
        let has_data = self.stamp.kind().is_file() && self.stamp.len > 0;
        let is_change = has_data && result.is_own_name && base != Some(result.contents);
        let is_older = (self.origin.as_ref())
            .is_some_and(|it| (1..origin.submitted_ns).contains(&it.submitted_ns));
        let overtakes =
            is_older && result.is_own_name && self.stamp.kind().is_file() && !result.shares_results;
        match (is_earlier, is_equal) {
            _ if is_seen && is_equal => Placement::Replace,
            _ if is_seen => Placement::ReplaceSeen,
            // The new mark keeps the other jobs of its array from taking the name.
            (true, true) => Placement::Replace,
            (true, false) => Placement::KeepEarlier,
            (false, true) if is_change && !self.is_users() => Placement::MadeTwice,
            (false, true) => Placement::AlreadyThere,
            (false, false) if overtakes => Placement::Overtake,
            (false, false) => Placement::NextName,
        }
    }
}

impl ResultDelivery<'_> {
    /// Whether the user's file is another command's result, and not the version that this one got.
    pub(super) fn is_changed_by_another(&self, header: &ResultHeader) -> bool {
        let (parent, name) = files::split(&header.path);
        let existing = self.open_existing(parent).ok().and_then(|directory| {
            let stamp = FileStamp::at(&directory, name).ok()??;
            let is_recent = stamp.changed_ns + SECOND_NS > self.origin.submitted_ns.cast_signed();
            is_recent.then(|| ExistingFile::read(&directory, name, stamp))
        });
        existing.is_some_and(|it| {
            !it.is_users() && !it.is_of_command(self.origin) && it.contents != header.base
        })
    }

    /// Renames the draft to the first version of `name` that loses nothing, and returns that. The
    /// versions before `first` are not tried. Outside the project, only results are replaced.
    pub(super) fn place(
        &mut self,
        (directory, directory_path): (&File, &[u8]),
        (name, first, is_outside): (&[u8], usize, bool),
        header: &ResultHeader,
        contents: &[u8],
    ) -> io::Result<Vec<u8>> {
        // The command has seen nothing in a directory that stands in for its own.
        let is_wanted = directory_path == files::split(&header.path).0;
        for (n, name) in self.origin.versions_of(name).enumerate().skip(first) {
            // The second attempt sees what another job has just delivered, which may be the same.
            for _ in 0..2 {
                let stamp = FileStamp::at(directory, &name)?;
                let mut existing = stamp.map(|it| ExistingFile::read(directory, &name, it));
                let placement = existing.as_mut().map_or(Placement::Replace, |existing| {
                    let is_own_name = is_wanted && n == 0;
                    let base = (header.base.as_deref())
                        .filter(|_| is_own_name && (!is_outside || !existing.is_users()));
                    // A snapshot has the relative form of an absolute link.
                    if existing.stamp.kind().is_symlink()
                        && (existing.contents.as_ref()).is_some_and(|it| it.starts_with(b"/"))
                        && base.is_some_and(|it| files::is_same(directory, it, &name))
                    {
                        existing.contents = base.map(<[u8]>::to_vec);
                    }
                    existing.placement(ArrivingResult {
                        origin: self.origin,
                        base,
                        contents,
                        is_own_name,
                        is_of_failure: self.is_of_failure,
                        shares_results: self.directory.shares_results,
                    })
                });
                match placement {
                    Placement::AlreadyThere => {
                        if n == 0
                            && existing.is_some_and(|it| it.is_users() && it.stamp.kind().is_file())
                        {
                            let _of_another_user =
                                attributes::renew_time(directory, &name, header.modified_ns);
                        }
                        return Ok(name);
                    }
                    Placement::MadeTwice => {
                        let path = files::as_path(&header.path).to_owned();
                        self.report.note(ResultNote::MadeTwice(path));
                        return Ok(name);
                    }
                    Placement::NextName => break,
                    Placement::Replace
                    | Placement::ReplaceSeen
                    | Placement::KeepEarlier
                    | Placement::Overtake => {}
                }
                let is_file = stamp.is_some_and(|it| it.kind().is_file());
                let renaming = (
                    is_file.then(|| lock_file(directory, &name)),
                    lock(&header.path),
                );
                if FileStamp::at(directory, &name)? != stamp {
                    continue;
                }
                let at = (directory, directory_path, &name[..]);
                let vacancy = existing.map_or(Ok(Vacancy::Free), |existing| {
                    self.make_way(at, (&existing, placement), header, contents)
                })?;
                // No lock covers the new entries of other processes, or new directories.
                let must_be_new = match vacancy {
                    Vacancy::Written => return Ok(name),
                    Vacancy::Blocked => break,
                    Vacancy::Free => true,
                    Vacancy::Replaceable => false,
                };
                match rename((directory, &self.draft), (directory, &name), must_be_new) {
                    Err(Errno::EXIST | Errno::ISDIR) => continue,
                    renamed => renamed?,
                }
                drop(renaming);
                // This delivery may have removed a journal itself.
                if stamp.is_none()
                    && (is_wanted && n == 0)
                    && header.base_mode.is_some()
                    && journals::database_of(&name).is_none()
                {
                    let path = files::as_path(&header.path).to_owned();
                    self.report.note(ResultNote::Restored(path));
                }
                if FileType::from_raw_mode(header.mode).is_symlink() {
                    let _marking = lock(directory_path);
                    result_mark::write_on_link(directory, &name, self.origin, contents);
                }
                return Ok(name);
            }
        }
        Err(Errno::EXIST.into())
    }

    /// Keeps the version that gives up its name, or writes the result into it.
    fn make_way(
        &mut self,
        (directory, directory_path, name): (&File, &[u8], &[u8]),
        (existing, placement): (&ExistingFile, Placement),
        header: &ResultHeader,
        contents: &[u8],
    ) -> io::Result<Vacancy> {
        // A rename needs no permission for the file, and would take it from its owner.
        let is_foreign =
            existing.stamp.kind().is_file() && attributes::is_foreign(directory, name, &self.draft);
        if is_foreign && !attributes::may_rewrite(directory, name, header) {
            return Ok(Vacancy::Blocked);
        }
        if let Some(older) = (existing.origin.as_ref()).filter(|_| placement == Placement::Overtake)
        {
            // A database must stay beside its journals.
            if is_foreign || journals::is_database(directory, name) {
                return Ok(Vacancy::Blocked);
            }
            let mut names = older.versions_of(name).skip(1);
            let is_free = |it: &Vec<u8>| FileStamp::at(directory, it).is_ok_and(|it| it.is_none());
            let moved = |it: &Vec<u8>| rename((directory, name), (directory, it), true).is_ok();
            let Some(beside) = names.find(is_free).filter(moved) else {
                return Ok(Vacancy::Blocked);
            };
            let paths = [name, &beside].map(|it| files::join(directory_path, it));
            let [path, beside] = paths.map(|it| files::as_path(&it).to_owned());
            self.report.note(ResultNote::Overtaken(path, beside));
            return Ok(Vacancy::Free);
        }
        // A program that has not got its database creates an empty one.
        if placement == Placement::KeepEarlier
            && header.base.is_none()
            && !existing.is_of_command(self.origin)
            && journals::is_database(directory, name)
        {
            return Ok(Vacancy::Blocked);
        }
        self.remove_journals(directory, directory_path, name);
        if placement == Placement::KeepEarlier {
            // That fails behind a link or a mount, where both versions then stay side by side.
            if self.keep(directory, directory_path, name, false).is_err() {
                return Ok(Vacancy::Blocked);
            }
            if !existing.is_of_command(self.origin) && header.base.is_none() {
                self.report.note_unseen(files::as_path(&header.path));
            }
            return Ok(Vacancy::Free);
        }
        let stamp = existing.stamp;
        let are_files = stamp.kind().is_file() && FileType::from_raw_mode(header.mode).is_file();
        let own_mode = are_files.then_some(stamp.mode);
        // A command that has not seen the file has not chosen to open it to other users.
        if are_files && header.base.is_some() {
            let draft = files::open_entry(directory, &self.draft, OFlags::RDONLY)?;
            attributes::set_mode(&draft, header, own_mode)?;
        }
        let is_open = || has_writer(directory, name, self.directory.caller);
        let is_writable = are_files && stamp.mode & 0o200 != 0;
        let is_seen = placement == Placement::ReplaceSeen;
        let at = (directory, directory_path, name);
        let file = match files::extend(directory, name, &self.draft)? {
            Some(file) => file,
            None if is_foreign && are_files || is_seen && is_writable && is_open() => {
                let mut draft = files::open_entry(directory, &self.draft, OFlags::RDONLY)?;
                let mut file = files::open_entry(directory, name, OFlags::RDWR)?;
                let how = if is_foreign {
                    Replacement::OfAnotherUser
                } else {
                    Replacement::InPlace
                };
                let reserved = files::reserve(&file, FileStamp::of(&draft)?.len);
                if let Err(error) = reserved.and_then(|()| self.keep_seen(at, existing, how)) {
                    self.unkept = Some(error);
                    return Ok(Vacancy::Blocked);
                }
                let len = io::copy(&mut draft, &mut file)?;
                file.set_len(len).map(|()| file)?
            }
            // Its other names keep it, and a further one would change with them.
            None if stamp.is_linked => {
                let path = files::as_path(&header.path).to_owned();
                self.report.note(ResultNote::Unlinked(path));
                return Ok(Vacancy::Replaceable);
            }
            None => {
                if is_seen && let Err(error) = self.keep_seen(at, existing, Replacement::ByRename) {
                    self.unkept = Some(error);
                    return Ok(Vacancy::Blocked);
                }
                if is_seen
                    && (self.directory.caller).is_some_and(|it| has_reader(it, directory, name))
                {
                    self.report.note(ResultNote::Remark(format!(
                        "a call has changed {}, which you have open or mapped; open it again to read the new contents",
                        files::as_path(&header.path).display()
                    )));
                }
                return Ok(Vacancy::Replaceable);
            }
        };
        (self.complete(&file, header, contents, own_mode)).map(|()| Vacancy::Written)
    }
}
