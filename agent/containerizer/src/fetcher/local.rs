//! Local files. They are copied as the task's user, so a task can fetch only files that its user
//! can read.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};

use super::destination::PartialFetchFile;
use super::error::{FetchFileError, FetchWriteError};
use super::{FetchUser, with_fs_user};

/// Copies `source`, opened as `user`, and returns its length. Blocks.
pub(super) fn copy(
    source: &Path,
    partial: PartialFetchFile,
    executable: bool,
    size_max: u64,
    user: Option<&FetchUser>,
) -> Result<u64, FetchFileError> {
    let file = with_fs_user(user, || open(source))
        .map_err(|errno| FetchFileError::SwitchUser { errno })??;
    let metadata = file.metadata().map_err(FetchFileError::Read)?;
    if !metadata.is_file() {
        return Err(FetchFileError::NotRegularFile);
    }
    let mode = mode(metadata.mode(), executable);
    copy_open(file, partial, mode, size_max)
}

/// Opens a file for reading, unless it is in `/proc`. The kernel lets every thread of the agent
/// into `/proc/self`, whatever its user, and from there to all files that the agent has open.
fn open(source: &Path) -> Result<File, FetchFileError> {
    // Non-blocking, so that opening a pipe by mistake cannot hang the fetch.
    let open_how = OpenHow::new()
        .flags(OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_NO_MAGICLINKS);
    match openat2(AT_FDCWD, source, open_how) {
        Ok(file)
            if fstatfs(&file).is_ok_and(|found| found.filesystem_type() == PROC_SUPER_MAGIC) =>
        {
            Err(FetchFileError::InProc)
        }
        Ok(file) => Ok(file.into()),
        Err(Errno::ELOOP) => Err(FetchFileError::InProc),
        Err(errno) => Err(FetchFileError::Read(errno.into())),
    }
}

/// The mode of a copy: the original's, plus the executable bits if requested.
pub(super) const fn mode(of_original: u32, executable: bool) -> u32 {
    of_original & 0o777 | 0o400 | if executable { 0o111 } else { 0 }
}

/// Copies an open file and returns its length.
pub(super) fn copy_open(
    mut file: File,
    mut partial: PartialFetchFile,
    mode: u32,
    size_max: u64,
) -> Result<u64, FetchFileError> {
    let size = file.metadata().map_err(FetchFileError::Read)?.len();
    if size > size_max {
        return Err(FetchFileError::TooLarge { size, size_max });
    }
    let copied =
        io::copy(&mut (&mut file).take(size_max), &mut partial.file).map_err(FetchWriteError)?;
    if copied < size {
        return Err(FetchFileError::ShortRead { copied, size });
    }
    partial.finish(mode)?;
    Ok(copied)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn copy_to(
        source: &Path,
        target: &Path,
        executable: bool,
        size_max: u64,
    ) -> Result<u64, FetchFileError> {
        let partial = PartialFetchFile::create(target, None)?;
        copy(source, partial, executable, size_max, None)
    }

    #[test]
    fn a_copy_keeps_its_mode_and_gains_the_executable_bit_on_request() {
        let directory = tempfile::tempdir().unwrap();
        let (source, target) = (directory.path().join("s"), directory.path().join("t"));
        fs::write(&source, "x").unwrap();
        fs::set_permissions(&source, fs::Permissions::from_mode(0o640)).unwrap();
        let mode = |executable| {
            copy_to(&source, &target, executable, 10).unwrap();
            fs::metadata(&target).unwrap().mode() & 0o777
        };
        assert_eq!(mode(false), 0o640);
        assert_eq!(mode(true), 0o751);
    }

    #[test]
    fn oversized_and_non_regular_files_are_rejected_without_leftovers() {
        let directory = tempfile::tempdir().unwrap();
        let (source, target) = (directory.path().join("s"), directory.path().join("t"));
        fs::write(&source, "12345").unwrap();
        let error = copy_to(&source, &target, false, 4).unwrap_err().to_string();
        assert!(error.contains("5 bytes") && error.contains('4'), "{error}");
        let error = copy_to(directory.path(), &target, false, 4)
            .unwrap_err()
            .to_string();
        assert!(error.contains("not a regular file"), "{error}");
        assert!(!target.exists());
    }
}
