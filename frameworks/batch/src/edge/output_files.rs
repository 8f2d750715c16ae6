//! Writes the output files of a run to their local destinations.
//!
//! Each file is written to a temporary file next to its destination and synced. They are renamed
//! only when all files of the run are complete, so a full disk or an exceeded quota leaves the
//! previous files intact.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use allotment_framework_sdk::runtime::replication::ReplicatedDirectory;
use allotment_proto::internal::allot::JobUser;
use rustix::fs::OFlags;

use crate::internal::client::newer_files::FetchedJob;
use crate::internal::core::spool::JobFileAccess;
use crate::internal::core::{OutputTransferError, TransferFile};
use crate::internal::project::{CommandStreams, ResultsArchive, leave_notes};
use crate::owner::{self, act_as};

/// The files of one run.
#[derive(Debug)]
pub(crate) struct OutputFiles {
    /// Part of the temporary files' names. It is unique to this run and the same on a retry.
    tag: String,
    access: JobFileAccess,
    current_file: Option<(TransferFile, File)>,
    written: Vec<PendingOutputFile>,
    /// The directories that were created, with their final permissions.
    directories: Vec<(String, u32)>,
    /// `None` for a job of HTCondor or Slurm, whose streams replace any file.
    command: Option<CommandStreams>,
}

/// A temporary file that is not yet renamed to its destination. It is deleted on drop.
#[derive(Debug)]
struct PendingOutputFile {
    path: PathBuf,
    destination: PathBuf,
    file: TransferFile,
    user: Option<JobUser>,
}

impl PendingOutputFile {
    /// Delivers the results of a project, instead of their archive.
    fn unpack(&self, archive: ResultsArchive) -> Result<(), OutputTransferError> {
        let (user, root) = (
            self.user.as_ref(),
            Path::new(&self.file.to).with_file_name(""),
        );
        let unpacked = owner::read(user, &self.path).and_then(|file| {
            let directory = owner::open(user, &root, OFlags::DIRECTORY)?;
            act_as(user, || Ok(archive.unpack(file, &directory)))
        });
        let unpacked = unpacked.map_err(|error| write_error(&self.file, &error))?;
        unpacked.map_err(|failed| {
            let to = root.join(failed.path).display().to_string();
            write_error(
                &TransferFile {
                    to,
                    ..self.file.clone()
                },
                &failed.error,
            )
        })
    }
}

impl Drop for PendingOutputFile {
    fn drop(&mut self) {
        // After the rename, this path no longer exists.
        let _ = act_as(self.user.as_ref(), || fs::remove_file(&self.path));
    }
}

impl OutputFiles {
    pub(crate) fn new(tag: &str, access: JobFileAccess) -> Self {
        Self {
            tag: tag.to_owned(),
            access,
            current_file: None,
            written: Vec::new(),
            directories: Vec::new(),
            command: None,
        }
    }

    pub(crate) fn of_command(self, command: Option<CommandStreams>) -> Self {
        Self { command, ..self }
    }

    /// The job, if `file` is a stream of a command among its user's files.
    fn command_of(&self, file: &TransferFile) -> Option<FetchedJob> {
        let is_stream = file.standard
            && !self.access.is_in_spool(&file.to)
            && ResultsArchive::at(file.to.as_ref()).is_none();
        self.command.as_ref().filter(|_| is_stream).map(Into::into)
    }

    /// Keeps the file at `target`, with a note, unless a stream may replace it. The caller acts as its user.
    fn make_room(
        &self,
        file: &TransferFile,
        draft: Option<&Path>,
        target: &mut PathBuf,
    ) -> io::Result<()> {
        if let Some((job, command)) = self.command_of(file).zip(self.command.as_ref())
            && let Some(note) = job.make_room(draft, target)?
            && let Ok(root) = owner::open(None, command.directory.as_ref(), OFlags::DIRECTORY)
        {
            leave_notes(&root, command.job(), &[note]);
        }
        Ok(())
    }

    /// Creates an empty file or truncates the existing one. It needs a temporary file only if the
    /// existing one is in the spool, or may have to be kept.
    pub(crate) fn make_empty(&self, file: &TransferFile) -> Result<(), OutputTransferError> {
        let (access, path) = (&self.access, Path::new(&file.to));
        let may_be_kept = || {
            let existing = act_as(access.user_for(&file.to), || path.metadata());
            existing.is_ok_and(|it| it.len() > 0)
        };
        if !file.append
            && (access.is_in_spool(&file.to) && path.exists()
                || self.command_of(file).is_some() && may_be_kept())
        {
            let mut output = Self::new(&self.tag, access.clone()).of_command(self.command.clone());
            return output.start_file(file).and_then(|()| output.commit());
        }
        let flags = OFlags::WRONLY
            | OFlags::CREATE
            | if file.append {
                OFlags::APPEND
            } else {
                OFlags::TRUNC
            };
        let opened = access_path(access, &file.to, || owner::open(None, path, flags));
        opened.map(drop).map_err(|error| write_error(file, &error))
    }

    /// Creates a destination directory unless it exists.
    pub(crate) fn create_directory(
        &mut self,
        directory: &TransferFile,
    ) -> Result<(), OutputTransferError> {
        let path = &directory.to;
        let created = access_path(&self.access, path, || match fs::create_dir(path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists && Path::new(path).is_dir() => {
                Ok(false)
            }
            created => created.map(|()| true),
        });
        if created.map_err(|error| write_error(directory, &error))? {
            self.directories
                .extend(directory.mode.map(|mode| (path.clone(), mode)));
        }
        Ok(())
    }

    /// Creates the missing directories above a remap's destination.
    pub(crate) fn create_parents(&self, file: &TransferFile) -> Result<(), OutputTransferError> {
        let to = &file.to;
        let create = || Path::new(to).parent().map_or(Ok(()), fs::create_dir_all);
        access_path(&self.access, to, create).map_err(|error| write_error(file, &error))
    }

    /// Recreates a spool directory, containing only the empty subdirectory `inside`.
    pub(crate) fn recreate_directory(
        &self,
        replicas: &ReplicatedDirectory,
        directory: &str,
        inside: &str,
    ) -> Result<(), OutputTransferError> {
        super::spool_dir::discard(replicas, directory.as_ref());
        super::spool_dir::create_dir_durably(&Path::new(directory).join(inside)).map_err(|error| {
            OutputTransferError::Write {
                path: directory.to_owned(),
                error: error.to_string(),
                errno: errno(&error),
                standard: false,
            }
        })
    }

    /// Appends a spooled file to the current output file.
    pub(crate) fn append_spooled(&mut self, spooled: &Path) -> Result<(), OutputTransferError> {
        let Some((file, handle)) = &mut self.current_file else {
            return Ok(());
        };
        let copied = File::open(spooled).and_then(|mut spooled| {
            act_as(self.access.user_for(&file.to), || {
                io::copy(&mut spooled, handle)
            })
        });
        copied.map(drop).map_err(|error| write_error(file, &error))
    }

    /// Starts a file, or continues the previous one if this one is appended to it. Otherwise the
    /// previous file is synced, so this may block.
    pub(crate) fn start_file(&mut self, file: &TransferFile) -> Result<(), OutputTransferError> {
        if file.append
            && self
                .current_file
                .as_ref()
                .is_some_and(|(handle, _)| handle.to == file.to)
        {
            return Ok(());
        }
        self.finish_file()?;
        let opened = access_path(&self.access.clone(), &file.to, || self.open_for(file))
            .map_err(|error| write_error(file, &error))?;
        self.current_file = Some((file.clone(), opened));
        Ok(())
    }

    /// Appends data to the current output file.
    pub(crate) fn write(&mut self, piece: &[u8]) -> Result<(), OutputTransferError> {
        let Some((file, handle)) = &mut self.current_file else {
            return Ok(());
        };
        // Write as the owner, because root would bypass the owner's quota.
        act_as(self.access.user_for(&file.to), || handle.write_all(piece))
            .map_err(|error| write_error(file, &error))
    }

    /// Syncs the last file and renames all files to their destinations.
    pub(crate) fn commit(mut self) -> Result<(), OutputTransferError> {
        self.finish_file()?;
        let mut touched = BTreeMap::new();
        for pending in &self.written {
            let archive = ResultsArchive::at(pending.file.to.as_ref());
            if let Some(archive) = archive.filter(|_| !self.access.is_in_spool(&pending.file.to)) {
                pending.unpack(archive)?;
                continue;
            }
            act_as(pending.user.as_ref(), || {
                let mut target = pending.destination.clone();
                self.make_room(&pending.file, Some(&pending.path), &mut target)?;
                fs::rename(&pending.path, target)
            })
            .map_err(|error| write_error(&pending.file, &error))?;
            touched.extend(
                pending
                    .destination
                    .parent()
                    .map(|directory| (directory, pending.user.as_ref())),
            );
        }
        for (directory, mode) in self.directories.iter().rev() {
            // The files are in place. A file system without permissions is no reason to hold the
            // job.
            let _ = act_as(self.access.user_for(directory), || {
                fs::set_permissions(directory, Permissions::from_mode(*mode))
            });
        }
        for (directory, user) in touched {
            // Not every network file system can sync a directory, and the files themselves are
            // synced.
            let _ = owner::open(user, directory, OFlags::DIRECTORY)
                .and_then(|directory| directory.sync_all());
        }
        Ok(())
    }

    fn finish_file(&mut self) -> Result<(), OutputTransferError> {
        let Some((file, handle)) = self.current_file.take() else {
            return Ok(());
        };
        let done = match file.mode {
            Some(mode) => act_as(self.access.user_for(&file.to), || {
                handle.set_permissions(Permissions::from_mode(mode))
            }),
            None => Ok(()),
        };
        if let Some(job) = self.command_of(&file) {
            let draft = self.written.last().filter(|it| it.file.to == file.to);
            let path = draft.map_or_else(|| Path::new(&file.to), |it| &it.path);
            let _unmarked = act_as(self.access.user_for(&file.to), || {
                job.mark(path);
                Ok(())
            });
        }
        // A network file system reports a lack of space only here.
        let done = done.and_then(|()| handle.sync_all());
        match done {
            // A pipe or a device cannot be synced.
            Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(()),
            other => other.map_err(|error| write_error(&file, &error)),
        }
    }

    fn open_for(&mut self, file: &TransferFile) -> io::Result<File> {
        let mut destination = resolve_symlinks(Path::new(&file.to));
        let existing = fs::metadata(&destination).ok();
        // In the spool, a change in place would count as damage.
        let must_replace = existing.is_none() || self.access.is_in_spool(&file.to);
        let replaceable = (existing.as_ref())
            .is_none_or(|existing| existing.is_file() && (must_replace || existing.nlink() == 1));
        if replaceable {
            let name = format!(".{}-{}.part", self.tag, self.written.len());
            let path = destination.with_file_name(name);
            match create_temporary(&path, existing.as_ref(), file.mode.is_none()) {
                Ok(handle) => {
                    if !must_replace
                        && file.mode.is_none()
                        && let Ok(existing) = File::open(&destination)
                    {
                        allotment_projects::internal::inherit_access(&handle, &existing);
                    }
                    self.written.push(PendingOutputFile {
                        path,
                        destination,
                        file: file.clone(),
                        user: self.access.user_for(&file.to).cloned(),
                    });
                    return Ok(handle);
                }
                Err(error) if must_replace => {
                    let _ = fs::remove_file(&path);
                    return Err(error);
                }
                // A file in an unwritable directory may still be writable itself.
                Err(_) => {
                    let _ = fs::remove_file(&path);
                }
            }
        }
        // Devices, pipes, and files with other hard links or owners are written in place.
        self.make_room(file, None, &mut destination)?;
        let handle = owner::open(None, &destination, OFlags::WRONLY | OFlags::TRUNC)?;
        // A pipe has a reader by now, which may be slow, so switch to blocking writes.
        rustix::fs::fcntl_setfl(&handle, OFlags::empty())?;
        Ok(handle)
    }
}

/// Creates a temporary file that can replace `existing`.
fn create_temporary(
    path: &Path,
    existing: Option<&fs::Metadata>,
    keep_mode: bool,
) -> io::Result<File> {
    // An interrupted attempt may have left it.
    let _ = fs::remove_file(path);
    // A file that may be private is created private. `create_new` rejects a symlink that was
    // planted here.
    let is_world_readable = keep_mode && existing.is_none();
    let mode = if is_world_readable { 0o666 } else { 0o600 };
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?;
    if let Some(existing) = existing {
        let created = file.metadata()?;
        if (created.uid(), created.gid()) != (existing.uid(), existing.gid()) {
            fchown(&file, Some(existing.uid()), Some(existing.gid()))?;
        }
        if keep_mode {
            file.set_permissions(existing.permissions())?;
        }
    }
    Ok(file)
}

/// Resolves the symlinks at the end of a path, whether or not the target exists.
fn resolve_symlinks(path: &Path) -> PathBuf {
    const LINKS_MAX: usize = 40;
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        match fs::read_link(&path) {
            Ok(target) => path = path.parent().unwrap_or_else(|| Path::new("/")).join(target),
            Err(_) => break,
        }
    }
    path
}

/// Runs `work` on a path as the appropriate user. Inside the spool it first creates the parent
/// directories, because nothing else does.
fn access_path<T>(
    access: &JobFileAccess,
    path: &str,
    work: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    if let Some(parent) = Path::new(path)
        .parent()
        .filter(|_| access.is_in_spool(path))
    {
        super::spool_dir::create_dir_durably(parent)?;
    }
    act_as(access.user_for(path), work)
}

fn errno(error: &io::Error) -> u32 {
    error
        .raw_os_error()
        .and_then(|n| u32::try_from(n).ok())
        .unwrap_or(0)
}

fn write_error(file: &TransferFile, error: &io::Error) -> OutputTransferError {
    // If the directory is missing, report the directory rather than the file in it.
    let directory = Path::new(&file.to).parent();
    let path = match directory {
        Some(directory) if error.kind() == ErrorKind::NotFound && !directory.is_dir() => {
            directory.display().to_string()
        }
        _ => file.to.clone(),
    };
    OutputTransferError::Write {
        path,
        error: error.to_string(),
        errno: errno(error),
        standard: file.standard,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(to: &Path, mode: Option<u32>) -> TransferFile {
        TransferFile {
            name: "x".to_owned(),
            size: None,
            to: to.to_string_lossy().into_owned(),
            append: false,
            standard: mode.is_none(),
            mode,
        }
    }

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).unwrap();
        let mut names: Vec<String> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn a_stream_keeps_the_acl_of_the_file_that_it_replaces() {
        const NAME: &str = "system.posix_acl_access";
        // This is `setfacl -m u:77:-` on a file with the mode 644.
        let entries = [(1, 6, !0), (2, 0, 77), (4, 4, !0), (16, 4, !0), (32, 4, !0)];
        let entries = entries
            .map(|(tag, bits, id): (u8, u8, u32)| [[tag, 0, bits, 0], id.to_le_bytes()].concat());
        let (acl, directory) = (
            [vec![2, 0, 0, 0], entries.concat()].concat(),
            tempfile::tempdir().unwrap(),
        );
        let path = directory.path().join("out");
        fs::write(&path, "before").unwrap();
        rustix::fs::setxattr(&path, NAME, &acl, rustix::fs::XattrFlags::empty()).unwrap();
        let mut output = OutputFiles::new("1.0.1-x", JobFileAccess::default());
        output.start_file(&file(&path, None)).unwrap();
        output.write(b"after").unwrap();
        output.commit().unwrap();
        let mut kept = [0; 64];
        let len = rustix::fs::getxattr(&path, NAME, &mut kept[..]).unwrap();
        assert_eq!(
            (fs::read(&path).unwrap(), &kept[..len]),
            (b"after".to_vec(), &acl[..])
        );
    }

    #[test]
    fn files_are_renamed_together_or_not_at_all() {
        let directory = tempfile::tempdir().unwrap();
        let (a, b) = (directory.path().join("a"), directory.path().join("b"));
        fs::write(&a, "before").unwrap();
        fs::set_permissions(&a, Permissions::from_mode(0o640)).unwrap();
        let write = |last: &Path| {
            let mut output = OutputFiles::new("1.0.1-x", JobFileAccess::default());
            output.start_file(&file(&a, None))?;
            output.write(b"after")?;
            output.start_file(&file(last, Some(0o750)))?;
            output.write(b"new")?;
            output.commit()
        };
        // The device accepts no data, like a network file system over its quota.
        let full = write(Path::new("/dev/full")).unwrap_err();
        assert!(
            matches!(full, OutputTransferError::Write { errno: 28, .. }),
            "{full:?}"
        );
        assert_eq!(fs::read_to_string(&a).unwrap(), "before");
        assert_eq!(names(directory.path()), ["a"]);
        write(&b).unwrap();
        assert_eq!(fs::read_to_string(&a).unwrap(), "after");
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
        assert_eq!((mode(&a), mode(&b)), (0o640, 0o750));
        assert_eq!(names(directory.path()), ["a", "b"]);
    }

    #[test]
    fn stderr_is_appended_to_stdout_of_the_same_name() {
        let directory = tempfile::tempdir().unwrap();
        let destination = directory.path().join("o");
        let mut output = OutputFiles::new("t", JobFileAccess::default());
        let out = file(&destination, None);
        output.start_file(&out).unwrap();
        output.write(b"out\n").unwrap();
        output
            .start_file(&TransferFile {
                append: true,
                ..out
            })
            .unwrap();
        output.write(b"err\n").unwrap();
        output.commit().unwrap();
        assert_eq!(fs::read_to_string(&destination).unwrap(), "out\nerr\n");
    }

    #[test]
    fn symlinks_and_hard_links_are_preserved() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        std::os::unix::fs::symlink("later", path("link")).unwrap();
        fs::write(path("one"), "").unwrap();
        fs::hard_link(path("one"), path("two")).unwrap();
        let mut output = OutputFiles::new("t", JobFileAccess::default());
        for name in ["link", "one"] {
            output.start_file(&file(&path(name), None)).unwrap();
            output.write(name.as_bytes()).unwrap();
        }
        output.commit().unwrap();
        assert_eq!(fs::read_to_string(path("later")).unwrap(), "link");
        assert_eq!(fs::read_to_string(path("two")).unwrap(), "one");
    }

    #[test]
    fn the_error_names_a_missing_directory() {
        let directory = tempfile::tempdir().unwrap();
        let missing = directory.path().join("missing");
        let problem = OutputFiles::new("t", JobFileAccess::default())
            .start_file(&file(&missing.join("o"), None));
        let OutputTransferError::Write { path, .. } = problem.unwrap_err() else {
            panic!("it is about writing");
        };
        assert_eq!(Path::new(&path), missing);
    }
}
