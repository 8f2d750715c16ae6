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

use allotment_proto::allot::JobUser;
use rustix::fs::OFlags;

use crate::core::kept::Access;
use crate::core::{TransferFile, TransferProblem};
use crate::owner::{self, act_as};

/// The files of one run.
#[derive(Debug)]
pub(crate) struct OutputFiles {
    /// Part of the temporary files' names. It is unique to this run and the same on a retry.
    tag: String,
    access: Access,
    open: Option<(TransferFile, File)>,
    written: Vec<Beside>,
    /// The directories that were created, with their final permissions.
    folders: Vec<(String, u32)>,
}

/// A temporary file that is not yet renamed to its destination. It is deleted on drop.
#[derive(Debug)]
struct Beside {
    path: PathBuf,
    place: PathBuf,
    file: TransferFile,
    user: Option<JobUser>,
}

impl Drop for Beside {
    fn drop(&mut self) {
        // After the rename, this path no longer exists.
        let _ = act_as(self.user.as_ref(), || fs::remove_file(&self.path));
    }
}

impl OutputFiles {
    pub(crate) fn new(tag: &str, access: Access) -> Self {
        Self {
            tag: tag.to_owned(),
            access,
            open: None,
            written: Vec::new(),
            folders: Vec::new(),
        }
    }

    /// Creates a destination directory unless it exists.
    pub(crate) fn folder(&mut self, folder: &TransferFile) -> Result<(), TransferProblem> {
        let path = &folder.to;
        let made = touch(&self.access, path, || match fs::create_dir(path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists && Path::new(path).is_dir() => {
                Ok(false)
            }
            made => made.map(|()| true),
        });
        if made.map_err(|error| unwritable(folder, &error))? {
            self.folders
                .extend(folder.mode.map(|mode| (path.clone(), mode)));
        }
        Ok(())
    }

    /// Creates the missing directories above a remap's destination `to`, to which `file` goes.
    pub(crate) fn parents(&self, to: &str, file: &TransferFile) -> Result<(), TransferProblem> {
        let create = || Path::new(to).parent().map_or(Ok(()), fs::create_dir_all);
        touch(&self.access, to, create).map_err(|error| unwritable(file, &error))
    }

    /// Recreates a spool directory, containing only the empty subdirectory `inside`.
    pub(crate) fn fresh(&self, folder: &str, inside: &str) -> Result<(), TransferProblem> {
        super::kept::discard(folder.as_ref());
        super::kept::make(&Path::new(folder).join(inside)).map_err(|error| TransferProblem::Write {
            path: folder.to_owned(),
            error: error.to_string(),
            errno: number(&error),
            standard: false,
        })
    }

    /// Appends a spooled file to the current output file.
    pub(crate) fn copy(&mut self, kept: &Path) -> Result<(), TransferProblem> {
        let Some((file, open)) = &mut self.open else {
            return Ok(());
        };
        let copied = File::open(kept).and_then(|mut kept| {
            act_as(self.access.user_for(&file.to), || io::copy(&mut kept, open))
        });
        copied.map(drop).map_err(|error| unwritable(file, &error))
    }

    /// Starts a file, or continues the previous one if this one is appended to it. Otherwise the
    /// previous file is synced, so this may block.
    pub(crate) fn begin(&mut self, file: &TransferFile) -> Result<(), TransferProblem> {
        if file.append
            && self
                .open
                .as_ref()
                .is_some_and(|(open, _)| open.to == file.to)
        {
            return Ok(());
        }
        self.finish_file()?;
        let opened = touch(&self.access.clone(), &file.to, || self.open_for(file))
            .map_err(|error| unwritable(file, &error))?;
        self.open = Some((file.clone(), opened));
        Ok(())
    }

    /// Appends data to the current output file.
    pub(crate) fn write(&mut self, piece: &[u8]) -> Result<(), TransferProblem> {
        let Some((file, open)) = &mut self.open else {
            return Ok(());
        };
        // Write as the owner, because root would bypass the owner's quota.
        act_as(self.access.user_for(&file.to), || open.write_all(piece))
            .map_err(|error| unwritable(file, &error))
    }

    /// Syncs the last file and renames all files to their destinations.
    pub(crate) fn settle(mut self) -> Result<(), TransferProblem> {
        self.finish_file()?;
        let mut touched = BTreeMap::new();
        for beside in &self.written {
            act_as(beside.user.as_ref(), || {
                fs::rename(&beside.path, &beside.place)
            })
            .map_err(|error| unwritable(&beside.file, &error))?;
            touched.extend(
                beside
                    .place
                    .parent()
                    .map(|folder| (folder, beside.user.as_ref())),
            );
        }
        for (folder, mode) in self.folders.iter().rev() {
            // The files are in place. A file system without permissions is no reason to hold the
            // job.
            let _ = act_as(self.access.user_for(folder), || {
                fs::set_permissions(folder, Permissions::from_mode(*mode))
            });
        }
        for (folder, user) in touched {
            // Not every network file system can sync a directory, and the files themselves are
            // synced.
            let _ =
                owner::open(user, folder, OFlags::DIRECTORY).and_then(|folder| folder.sync_all());
        }
        Ok(())
    }

    fn finish_file(&mut self) -> Result<(), TransferProblem> {
        let Some((file, open)) = self.open.take() else {
            return Ok(());
        };
        let done = match file.mode {
            Some(mode) => act_as(self.access.user_for(&file.to), || {
                open.set_permissions(Permissions::from_mode(mode))
            }),
            None => Ok(()),
        };
        // A network file system reports a lack of space only here.
        let done = done.and_then(|()| open.sync_all());
        match done {
            // A pipe or a device cannot be synced.
            Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(()),
            other => other.map_err(|error| unwritable(&file, &error)),
        }
    }

    fn open_for(&mut self, file: &TransferFile) -> io::Result<File> {
        let place = behind_links(Path::new(&file.to));
        let there = fs::metadata(&place).ok();
        let replaceable = there
            .as_ref()
            .is_none_or(|there| there.is_file() && there.nlink() == 1);
        if replaceable {
            let name = format!(".{}-{}.part", self.tag, self.written.len());
            let path = place.with_file_name(name);
            match open_beside(&path, there.as_ref(), file.mode.is_none()) {
                Ok(open) => {
                    self.written.push(Beside {
                        path,
                        place,
                        file: file.clone(),
                        user: self.access.user_for(&file.to).cloned(),
                    });
                    return Ok(open);
                }
                Err(error) if there.is_none() => {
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
        let open = owner::open(None, &place, OFlags::WRONLY | OFlags::TRUNC)?;
        // A pipe has a reader by now, which may be slow, so switch to blocking writes.
        rustix::fs::fcntl_setfl(&open, OFlags::empty())?;
        Ok(open)
    }
}

/// Creates a temporary file that can replace `there`.
fn open_beside(path: &Path, there: Option<&fs::Metadata>, keep_mode: bool) -> io::Result<File> {
    // An interrupted attempt may have left it.
    let _ = fs::remove_file(path);
    // A file that may be private is created private. `create_new` rejects a symlink that was
    // planted here.
    let is_open = keep_mode && there.is_none();
    let mode = if is_open { 0o666 } else { 0o600 };
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?;
    if let Some(there) = there {
        let made = file.metadata()?;
        if (made.uid(), made.gid()) != (there.uid(), there.gid()) {
            fchown(&file, Some(there.uid()), Some(there.gid()))?;
        }
        if keep_mode {
            file.set_permissions(there.permissions())?;
        }
    }
    Ok(file)
}

/// Resolves the symlinks at the end of a path, whether or not the target exists.
fn behind_links(path: &Path) -> PathBuf {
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

/// Creates an empty file or truncates the existing one. It needs no temporary file, because no data
/// can be lost.
pub(crate) fn make_empty(file: &TransferFile, access: &Access) -> Result<(), TransferProblem> {
    let flags = OFlags::WRONLY
        | OFlags::CREATE
        | if file.append {
            OFlags::APPEND
        } else {
            OFlags::TRUNC
        };
    let opened = touch(access, &file.to, || {
        owner::open(None, file.to.as_ref(), flags)
    });
    opened.map(drop).map_err(|error| unwritable(file, &error))
}

/// Runs `work` on a path as the appropriate user. Inside the spool it first creates the parent
/// directories, because nothing else does.
fn touch<T>(access: &Access, path: &str, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    if let Some(around) = Path::new(path).parent().filter(|_| access.keeps(path)) {
        super::kept::make(around)?;
    }
    act_as(access.user_for(path), work)
}

fn number(error: &io::Error) -> u32 {
    error
        .raw_os_error()
        .and_then(|n| u32::try_from(n).ok())
        .unwrap_or(0)
}

fn unwritable(file: &TransferFile, error: &io::Error) -> TransferProblem {
    // If the directory is missing, report the directory rather than the file in it.
    let folder = Path::new(&file.to).parent();
    let path = match folder {
        Some(folder) if error.kind() == ErrorKind::NotFound && !folder.is_dir() => {
            folder.display().to_string()
        }
        _ => file.to.clone(),
    };
    TransferProblem::Write {
        path,
        error: error.to_string(),
        errno: number(error),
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

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        let mut names: Vec<String> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn files_take_their_names_together_or_not_at_all() {
        let folder = tempfile::tempdir().unwrap();
        let (a, b) = (folder.path().join("a"), folder.path().join("b"));
        fs::write(&a, "before").unwrap();
        fs::set_permissions(&a, Permissions::from_mode(0o640)).unwrap();
        let write = |last: &Path| {
            let mut output = OutputFiles::new("1.0.1-x", Access::default());
            output.begin(&file(&a, None))?;
            output.write(b"after")?;
            output.begin(&file(last, Some(0o750)))?;
            output.write(b"new")?;
            output.settle()
        };
        // The device accepts no data, like a network file system over its quota.
        let full = write(Path::new("/dev/full")).unwrap_err();
        assert!(
            matches!(full, TransferProblem::Write { errno: 28, .. }),
            "{full:?}"
        );
        assert_eq!(fs::read_to_string(&a).unwrap(), "before");
        assert_eq!(names(folder.path()), ["a"]);
        write(&b).unwrap();
        assert_eq!(fs::read_to_string(&a).unwrap(), "after");
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
        assert_eq!((mode(&a), mode(&b)), (0o640, 0o750));
        assert_eq!(names(folder.path()), ["a", "b"]);
    }

    #[test]
    fn standard_error_goes_behind_standard_output_of_the_same_name() {
        let folder = tempfile::tempdir().unwrap();
        let place = folder.path().join("o");
        let mut output = OutputFiles::new("t", Access::default());
        let out = file(&place, None);
        output.begin(&out).unwrap();
        output.write(b"out\n").unwrap();
        output
            .begin(&TransferFile {
                append: true,
                ..out
            })
            .unwrap();
        output.write(b"err\n").unwrap();
        output.settle().unwrap();
        assert_eq!(fs::read_to_string(&place).unwrap(), "out\nerr\n");
    }

    #[test]
    fn links_and_files_of_several_names_stay_what_they_are() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        std::os::unix::fs::symlink("later", path("link")).unwrap();
        fs::write(path("one"), "").unwrap();
        fs::hard_link(path("one"), path("two")).unwrap();
        let mut output = OutputFiles::new("t", Access::default());
        for name in ["link", "one"] {
            output.begin(&file(&path(name), None)).unwrap();
            output.write(name.as_bytes()).unwrap();
        }
        output.settle().unwrap();
        assert_eq!(fs::read_to_string(path("later")).unwrap(), "link");
        assert_eq!(fs::read_to_string(path("two")).unwrap(), "one");
    }

    #[test]
    fn a_folder_that_is_not_there_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let missing = folder.path().join("missing");
        let problem =
            OutputFiles::new("t", Access::default()).begin(&file(&missing.join("o"), None));
        let TransferProblem::Write { path, .. } = problem.unwrap_err() else {
            panic!("it is about writing");
        };
        assert_eq!(Path::new(&path), missing);
    }
}
