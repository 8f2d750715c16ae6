//! Writes a command's results into the user's directory, for every kind of command.
//!
//! `placement` gives a result the name of the version that its command got, or of an earlier result.
//! Otherwise both versions stay, and `displaced` says why. `removal` keeps what loses its name, and
//! `attributes` and `directory_times` set modes and times. `edits` finds the inputs that are newer
//! than they look, and `links` the links whose targets have stayed on the agent.
//! Repeating a delivery changes nothing.

mod attributes;
mod directory_times;
mod displaced;
mod edits;
mod links;
mod placement;
mod removal;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write as _};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, RenameFlags, renameat_with};
use rustix::io::Errno;

use self::displaced::DisplacedResult;
use crate::archive::{self, EntryData, ResultHeader};
use crate::delivery::{DeliveryError, ResultOrigin};
use crate::digest::read_chunks;
use crate::files::{self, FileStamp, as_path};
use crate::notes::{ResultNote, ResultReport};
use crate::omission::{self, OmissionCause, TEMPORARY_PREFIX};
use crate::{journals, place, replaced, result_mark};

/// Makes the last check and the rename of a file one step among this process's deliveries. There
/// are many locks, so that a hung file server stops few other users.
static RENAMES: [Mutex<()>; 256] = [const { Mutex::new(()) }; 256];
/// The queue does not know its users' homes, so it recognizes one by these.
const HOME_MARKERS: [&[u8]; 4] = [b".bash_profile", b".bashrc", b".profile", b".ssh"];

/// The user's directory.
#[derive(Debug)]
pub struct ResultDirectory {
    root: File,
    is_home: bool,
    has_expired: bool,
    /// Whether files are on disk when their delivery has finished.
    pub is_durable: bool,
    /// Whether a command gets the results of the others of its submission, as an executor's calls do.
    pub shares_results: bool,
    /// Whether the earlier results that a command has deleted go too.
    pub follows_deletions: bool,
    /// Whether a command may have written something that does not come back. That may be a copy of
    /// a file which it then replaces.
    is_incomplete: bool,
    /// The size of the versions that were kept without a note.
    unnoted_len: u64,
    /// A directory and the project's path in it, for the replaced versions that get no note. A map
    /// often gets its inputs from `find`, which would list them in the project.
    pub outside_store: Option<(PathBuf, PathBuf)>,
    /// The process whose open files keep their inodes, such as an executor's caller.
    pub caller: Option<u32>,
    /// The links that the commands got as directories. No other link is followed.
    pub followed: BTreeSet<PathBuf>,
}

/// The delivery of one command's results.
#[derive(Debug)]
pub struct ResultDelivery<'a> {
    directory: &'a mut ResultDirectory,
    origin: &'a ResultOrigin,
    /// Whether the results replace nothing, so that the command can run again on its inputs.
    pub is_of_failure: bool,
    /// The name of a file until it is complete.
    draft: Vec<u8>,
    /// The directories that have new entries.
    changed: BTreeSet<Vec<u8>>,
    /// The journals that have arrived (true), or that stay although the command has deleted them.
    journals: BTreeMap<Vec<u8>, bool>,
    /// The new and the touched directories, which get the command's times after their entries.
    directory_times: Vec<(Vec<u8>, i64)>,
    /// For each directory with results, the time that it gets if the command has not reported one.
    parent_times: BTreeMap<Vec<u8>, i64>,
    /// The time of the newest file.
    written_ns: i64,
    has_noted_link: bool,
    has_noted_mode: bool,
    /// The new links that lead out of the project, with their targets.
    outward_links: Vec<(Vec<u8>, Vec<u8>)>,
    /// Why the current file could not take the name of a version that must be kept.
    unkept: Option<io::Error>,
    report: ResultReport,
}

impl ResultDirectory {
    /// # Errors
    /// The process has too many open files.
    pub fn new(root: &File) -> Result<Self, DeliveryError> {
        let id = |stat: rustix::fs::Stat| (stat.st_dev, stat.st_ino);
        let home = std::env::home_dir().and_then(|it| rustix::fs::stat(it).ok());
        let has = |name: &&[u8]| FileStamp::at(root, name).is_ok_and(|it| it.is_some());
        Ok(Self {
            is_home: home.is_some_and(|it| rustix::fs::fstat(root).map(id) == Ok(id(it)))
                || HOME_MARKERS.iter().any(has),
            root: root.try_clone().map_err(at(b"."))?,
            has_expired: false,
            is_durable: true,
            shares_results: false,
            follows_deletions: true,
            is_incomplete: false,
            unnoted_len: 0,
            outside_store: None,
            caller: None,
            followed: BTreeSet::new(),
        })
    }

    pub fn begin<'a>(&'a mut self, origin: &'a ResultOrigin) -> ResultDelivery<'a> {
        let ResultOrigin {
            label,
            submitted_ns,
        } = origin;
        ResultDelivery {
            directory: self,
            origin,
            is_of_failure: false,
            unkept: None,
            draft: format!("{TEMPORARY_PREFIX}{label}-{submitted_ns}.part").into_bytes(),
            changed: BTreeSet::new(),
            journals: BTreeMap::new(),
            directory_times: Vec::new(),
            parent_times: BTreeMap::new(),
            written_ns: 0,
            has_noted_link: false,
            has_noted_mode: false,
            outward_links: Vec::new(),
            report: ResultReport::default(),
        }
    }

    /// Delivers an archive. An empty input has no results.
    ///
    /// # Errors
    /// The archive is damaged, or a file cannot be written.
    pub fn unpack(
        &mut self,
        archive: &mut dyn Read,
        origin: &ResultOrigin,
    ) -> Result<ResultReport, DeliveryError> {
        let (mut delivery, mut denied) = (self.begin(origin), None);
        if archive::read_start(archive).map_err(at(b"."))? {
            while let Some(header) = ResultHeader::read(archive).map_err(at(b"."))? {
                let mut data = EntryData::new(archive, header.len).map_err(at(&header.path))?;
                match delivery.add(&header, &mut data) {
                    // One closed directory must not hold back the files of the others.
                    Err(it) if it.error.kind() == io::ErrorKind::PermissionDenied => {
                        denied.get_or_insert(it);
                    }
                    added => added?,
                }
                io::copy(&mut data, &mut io::sink()).map_err(at(&header.path))?;
            }
        }
        let report = delivery.finish();
        denied.map_or(Ok(report), Err)
    }
}

fn at(path: &[u8]) -> impl Fn(io::Error) -> DeliveryError {
    move |error| DeliveryError {
        path: as_path(path).to_owned(),
        error,
    }
}

/// How many directories above an entry exist when it arrives. A new one has an entry of its own,
/// except from earlier releases, which send no times.
fn n_expected_directories(header: &ResultHeader) -> usize {
    match header.modified_ns {
        0 => 0,
        _ => files::names(&header.path).count() - 1,
    }
}

fn lock(path: &[u8]) -> MutexGuard<'static, ()> {
    let lock = &RENAMES[crc32fast::hash(path) as usize % RENAMES.len()];
    lock.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Renames, and fails with `EEXIST` if `must_be_new` and the name is taken. NFS cannot check that.
fn rename(from: (&File, &[u8]), to: (&File, &[u8]), must_be_new: bool) -> Result<(), Errno> {
    let rename = |flags| renameat_with(from.0, from.1, to.0, to.1, flags);
    match must_be_new.then(|| rename(RenameFlags::NOREPLACE)) {
        None | Some(Err(Errno::INVAL)) => rename(RenameFlags::empty()),
        Some(renamed) => renamed,
    }
}

impl ResultDelivery<'_> {
    /// Delivers one change. A file has all of `data`, of which `header.len` is the upper limit.
    ///
    /// # Errors
    /// The data cannot be read, or the file cannot be written.
    pub fn add(&mut self, header: &ResultHeader, data: &mut dyn Read) -> Result<(), DeliveryError> {
        self.try_add(header, data).map_err(at(&header.path))
    }

    pub fn finish(mut self) -> ResultReport {
        let (directory, submitted_ns) = (&*self.directory, self.origin.submitted_ns.cast_signed());
        if !directory.shares_results
            && let Some(path) = edits::hidden_edit(&directory.root, submitted_ns, self.written_ns)
        {
            self.report
                .note(ResultNote::Edited(as_path(&path).to_owned()));
        }
        if self.report.n_files > 0
            && !directory.shares_results
            && edits::has_switched(&directory.root, submitted_ns)
        {
            let text = "Git has checked out something else here since the submission, and the results are of the earlier files";
            self.report.note(ResultNote::Remark(text.to_owned()));
        }
        self.set_directory_times();
        self.note_dangling_link();
        for path in self.changed.iter().filter(|_| self.directory.is_durable) {
            // Not every network file system can sync a directory, and the files are synced.
            let _ = self.open_existing(path).and_then(|it| it.sync_all());
        }
        self.report
    }

    fn try_add(&mut self, header: &ResultHeader, data: &mut dyn Read) -> io::Result<()> {
        if !files::is_enclosed(&header.path) {
            return Err(io::Error::other("it is outside the directory"));
        }
        let (path, kind) = (
            as_path(&header.path).to_owned(),
            FileType::from_raw_mode(header.mode),
        );
        if header.is_retimed() {
            self.retime_directory(header);
            return Ok(());
        }
        if header.is_hint() {
            if self.is_changed_by_another(header) {
                self.report.note(ResultNote::NotRestored(path));
            }
            return Ok(());
        }
        if let Some(text) = &header.skipped
            && files::split(&header.path).1 == archive::REMARK_NAME
        {
            self.directory.is_incomplete = true;
            self.report.note(ResultNote::Remark(text.clone()));
            return Ok(());
        }
        let cause = match kind {
            // A file in `.git` could make Git run a program.
            _ if files::names(&header.path).any(omission::is_internal) => {
                Some(OmissionCause::Internal)
            }
            FileType::RegularFile | FileType::Symlink | FileType::Directory => None,
            _ => (header.mode != 0).then_some(OmissionCause::SpecialFile),
        };
        if let Some(cause) = (header.skipped.clone()).or_else(|| cause.map(|it| it.to_string())) {
            self.directory.is_incomplete = true;
            self.report.note(ResultNote::Skipped(path, cause));
            return Ok(());
        }
        if header.mode == 0 {
            self.delete(header);
            return Ok(());
        }
        if self.directory.shares_results {
            self.report.paths.push(path.clone());
        }
        // A new file there could let somebody log in, or run at the next login.
        let is_guarded = |(n, name): (usize, &[u8])| {
            name == b".ssh" || n == 0 && self.directory.is_home && name.starts_with(b".")
        };
        let guarded = files::names(&header.path).enumerate().position(is_guarded);
        let guarded = guarded.filter(|_| header.base.is_none());
        if kind.is_dir() {
            return self.add_directory(header, guarded);
        }
        let (parent, name) = files::split(&header.path);
        let (directory, directory_path) =
            self.enter((parent, n_expected_directories(header)), guarded, 0o777)?;
        self.plan_parent_time((&directory, &directory_path), header)?;
        let draft = self.draft.clone();
        let remove_draft = || rustix::fs::unlinkat(&directory, &*draft, AtFlags::empty());
        let has_journal = self.has_stale_journal(&directory, &header.path);
        let first =
            usize::from(has_journal || guarded == Some(files::names(&header.path).count() - 1));
        let is_outside = (path.ancestors()).any(|it| self.directory.followed.contains(it))
            && !files::is_within(&directory, &self.directory.root);
        let written = match self.write_draft(&directory, header, data) {
            // A crash has left it.
            Err(error)
                if error.kind() == io::ErrorKind::AlreadyExists && remove_draft().is_ok() =>
            {
                self.write_draft(&directory, header, data)
            }
            written => written,
        };
        let placed = written.and_then(|contents| {
            // A command that has replaced a link by a file has not written to its target.
            let existing = match header.base.is_some() && header.base_mode.is_none() {
                true => FileStamp::at(&directory, name)?,
                false => attributes::followed(&directory, name),
            };
            if let Some(existing) = existing.filter(|it| it.kind().is_file() && kind.is_file()) {
                let draft = files::open_entry(&directory, &draft, OFlags::RDONLY)?;
                let _has_no_modes = attributes::protect_like(&draft, &directory, name, existing);
            }
            self.place(
                (&directory, &directory_path),
                (name, first, is_outside),
                header,
                &contents,
            )
        });
        let is_denied = placed
            .as_ref()
            .is_ok_and(|it| it != name && attributes::is_foreign(&directory, name, it))
            && !attributes::may_rewrite(&directory, name, header);
        let _already_renamed = remove_draft();
        let placed = files::join(&directory_path, &placed?);
        if placed != header.path {
            let displaced = DisplacedResult {
                header,
                placed: &placed,
                existing: FileStamp::at(&directory, name).ok().flatten(),
                submitted_ns: self.origin.submitted_ns.cast_signed(),
                is_guarded: guarded.is_some(),
                is_of_failure: self.is_of_failure,
                is_denied,
                unkept: self.unkept.take(),
                has_journal,
                is_outside,
            };
            self.report.note(displaced.note());
        }
        if kind.is_symlink() {
            self.check_link_later(&placed, &header.target);
        }
        // A package manager may link thousands of files.
        if header.is_linked && !std::mem::replace(&mut self.has_noted_link, true) {
            let path = as_path(&placed).to_owned();
            self.report.note(ResultNote::Unlinked(path));
        }
        self.journals.extend(
            journals::database_of(&placed)
                .is_some()
                .then_some((placed, true)),
        );
        self.changed.insert(directory_path);
        self.written_ns = self.written_ns.max(header.modified_ns);
        self.report.n_files += 1;
        Ok(())
    }

    fn add_directory(&mut self, header: &ResultHeader, guarded: Option<usize>) -> io::Result<()> {
        if header.mode & 0o200 == 0 && !std::mem::replace(&mut self.has_noted_mode, true) {
            let path = as_path(&header.path).to_owned();
            self.report.note(ResultNote::Writable(path));
        }
        if header.base_mode.is_none() {
            // The command has not seen the user's directory of this name, which keeps its mode.
            let is_new = self.open_existing(&header.path).is_err();
            let (directory, path) = self.enter(
                (&header.path, n_expected_directories(header)),
                guarded,
                attributes::asked_mode(header) | 0o700,
            )?;
            if is_new {
                attributes::set_mode(&directory, header, None)?;
            }
            // Programs take the first free number, which is the same in each copy, or a directory as a lock.
            let mut words = files::split(&path)
                .1
                .split(|it| !it.is_ascii_alphanumeric());
            if words.any(|it| it.last().is_some_and(u8::is_ascii_digit) || it.starts_with(b"lock"))
                && !files::names(&path).any(|it| it.starts_with(b"."))
                && result_mark::is_of_another(&directory, self.origin)
            {
                self.report
                    .note(ResultNote::Merged(as_path(&path).to_owned()));
            }
            self.directory_times.push((path, header.modified_ns));
        } else if let Ok(directory) = self.open_existing(&header.path) {
            let is_own = guarded.is_none() && files::is_within(&directory, &self.directory.root);
            if is_own && !self.is_of_failure {
                return attributes::set_mode(
                    &directory,
                    header,
                    Some(FileStamp::of(&directory)?.mode),
                );
            }
            let (path, cause) = (as_path(&header.path).to_owned(), "its new mode".to_owned());
            self.report.note(ResultNote::Skipped(path, cause));
        }
        Ok(())
    }

    /// Opens a directory's entry, which has this path.
    fn open(&self, parent: &File, name: &[u8], path: &[u8]) -> io::Result<File> {
        if self.directory.followed.contains(as_path(path)) {
            let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
            return Ok(rustix::fs::openat(parent, name, flags, Mode::empty())?.into());
        }
        files::open_entry(parent, name, OFlags::DIRECTORY)
    }

    fn open_existing(&self, path: &[u8]) -> io::Result<File> {
        let mut prefix = Vec::new();
        let mut names = files::names(path).filter(|it| !it.is_empty());
        names.try_fold(self.directory.root.try_clone()?, |parent, name| {
            prefix = files::join(&prefix, name);
            self.open(&parent, name, &prefix)
        })
    }

    /// Opens or creates a directory, and returns it with its path. That differs if the user has a
    /// file or a link in its place, and at the depth `guarded`. A new one gets `mode`.
    ///
    /// The first `n_expected` directories are missing only if the user has deleted them. Their modes
    /// are then unknown, so they come back private.
    fn enter(
        &mut self,
        (wanted, n_expected): (&[u8], usize),
        guarded: Option<usize>,
        mode: u32,
    ) -> io::Result<(File, Vec<u8>)> {
        let (mut directory, mut path) = (self.directory.root.try_clone()?, Vec::new());
        let origin = self.origin;
        'names: for (depth, name) in files::names(wanted).filter(|it| !it.is_empty()).enumerate() {
            let wanted_name = name;
            for name in origin
                .versions_of(name)
                .skip((guarded == Some(depth)).into())
            {
                // A directory that stands in for the target of a link is as closed as that.
                let target =
                    (name != wanted_name).then(|| attributes::followed(&directory, wanted_name));
                let target = target.flatten().filter(|it| it.kind().is_dir());
                let mode = mode & target.map_or(!0, |it| it.mode | 0o700);
                let below = files::join(&path, &name);
                let is_expected = depth < n_expected
                    && files::ancestors(wanted)
                        .chain([wanted])
                        .any(|it| it == below);
                let mode = if is_expected { 0o700 } else { mode };
                let created = rustix::fs::mkdirat(&directory, &*name, files::permissions(mode));
                if is_expected && created.is_ok() {
                    self.report
                        .note(ResultNote::RestoredDirectory(as_path(&below).to_owned()));
                }
                match created {
                    Ok(()) => drop(self.changed.insert(path.clone())),
                    Err(Errno::EXIST) => {}
                    Err(errno) => return Err(errno.into()),
                }
                match self.open(&directory, &name, &below) {
                    Err(error) if files::is_no_directory(&error) => {}
                    opened => {
                        (directory, path) = (opened?, below);
                        result_mark::write_on_directory(
                            &directory,
                            created.is_ok().then_some(origin),
                        );
                        continue 'names;
                    }
                }
            }
            return Err(Errno::NOTDIR.into());
        }
        Ok((directory, path))
    }

    /// Writes a file or link under its temporary name, and returns its contents as in a manifest.
    fn write_draft(
        &mut self,
        directory: &File,
        header: &ResultHeader,
        data: &mut dyn Read,
    ) -> io::Result<Vec<u8>> {
        if FileType::from_raw_mode(header.mode).is_symlink() {
            let target = place::portable_target(&header.path, &header.target);
            rustix::fs::symlinkat(&*target, directory, &*self.draft)?;
            return Ok(target);
        }
        // Only a writable file can get its mark.
        let mut file = files::create_entry(
            directory,
            &self.draft,
            attributes::asked_mode(header) | 0o600,
        )?;
        if !std::mem::replace(&mut self.directory.has_expired, true) {
            let now_ns = FileStamp::of(&file)?.changed_ns;
            let _tried_again_next_time = replaced::expire(&self.directory.root, now_ns);
            if let Some((top, _)) = &self.directory.outside_store {
                let _may_not_exist = File::open(top).and_then(|it| replaced::expire(&it, now_ns));
            }
        }
        let contents = read_chunks(data, header.len, |chunk| {
            self.report.len += chunk.len() as u64;
            file.write_all(chunk)
        })?;
        self.complete(&file, header, &contents, None)
            .map(|()| contents)
    }

    /// Gives a file that has all its data the attributes of a result. `own_mode` is that of the
    /// user's version.
    fn complete(
        &self,
        file: &File,
        header: &ResultHeader,
        contents: &[u8],
        own_mode: Option<u32>,
    ) -> io::Result<()> {
        result_mark::write(file, self.origin, contents);
        attributes::set_mode(file, header, own_mode)?;
        let _of_another_user = attributes::set_time(file, header.modified_ns);
        match self.directory.is_durable {
            true => file.sync_all(),
            false => Ok(()),
        }
    }
}
