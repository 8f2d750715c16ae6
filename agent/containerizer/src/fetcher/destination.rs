//! Destination paths of fetched files, and partial files that are deleted unless completed.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use allotment_proto::output_files::{HIDDEN, PLAIN, are_hidden};

use super::error::{FetchFileError, FetchWriteError};
use super::{FetchUser, as_user};
use crate::spec::FetchUri;

/// A file's destination, relative to the sandbox.
pub(super) fn output_name(uri: &FetchUri, sandbox: &Path) -> Result<PathBuf, FetchFileError> {
    let name = uri
        .output_file
        .as_deref()
        .unwrap_or_else(|| base_name(&uri.value));
    let relative = Path::new(name);
    if !is_inside(relative) {
        return Err(FetchFileError::OutputOutsideSandbox {
            name: name.to_owned(),
        });
    }
    if is_output(relative, sandbox) {
        return Err(FetchFileError::OutputIsStdio {
            name: name.to_owned(),
        });
    }
    Ok(relative.to_owned())
}

/// The last part of a URI's path.
pub(super) fn base_name(uri: &str) -> &str {
    let path = uri.split(['?', '#']).next().unwrap_or_default();
    path.trim_end_matches('/')
        .rsplit('/')
        .next()
        .unwrap_or_default()
}

/// Whether a path is relative and stays below its base directory.
pub(super) fn is_inside(path: &Path) -> bool {
    let plain = |part| matches!(part, Component::Normal(_));
    !path.as_os_str().is_empty()
        && !path.as_os_str().as_encoded_bytes().contains(&0)
        && path.components().all(plain)
}

/// Whether `path` is the task's stdout or stderr file.
pub(super) fn is_output(path: &Path, sandbox: &Path) -> bool {
    let is_among = |names: [&str; 2]| names.map(Path::new).contains(&path);
    is_among(HIDDEN) || (is_among(PLAIN) && !are_hidden(sandbox))
}

/// A file that is deleted on drop unless it was finished.
#[derive(Debug)]
pub(super) struct PartialFetchFile {
    pub(super) file: File,
    path: PathBuf,
    user: Option<FetchUser>,
    finished: bool,
}

impl PartialFetchFile {
    /// Creates the file and its parent directories, all owned by the user.
    pub(super) fn create(path: &Path, user: Option<&FetchUser>) -> Result<Self, FetchFileError> {
        // As the user, whose other tasks and earlier archives can put links into the sandbox.
        let created = as_user(user, || {
            if let Some(directory) = path.parent() {
                fs::create_dir_all(directory)?;
            }
            OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .custom_flags(nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK)
                .open(path)
        });
        Ok(Self {
            file: created.map_err(FetchWriteError)?,
            path: path.to_owned(),
            user: user.cloned(),
            finished: false,
        })
    }

    /// Marks the file as complete, so that it is kept.
    pub(super) fn finish(mut self, mode: u32) -> Result<(), FetchFileError> {
        let mode = fs::Permissions::from_mode(mode);
        as_user(self.user.as_ref(), || self.file.set_permissions(mode)).map_err(FetchWriteError)?;
        self.finished = true;
        Ok(())
    }
}

impl Drop for PartialFetchFile {
    fn drop(&mut self) {
        if !self.finished {
            let _ = as_user(self.user.as_ref(), || fs::remove_file(&self.path));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uri(value: &str, output_file: Option<&str>) -> FetchUri {
        FetchUri {
            value: value.to_owned(),
            executable: false,
            extract: false,
            cache: false,
            output_file: output_file.map(str::to_owned),
        }
    }

    #[test]
    fn an_output_file_cannot_leave_the_sandbox() {
        for output in ["../x", "/etc/x", "a/../../x", "", ".", "stdout"] {
            let error = output_name(&uri("/data/x", Some(output)), "/none".as_ref())
                .unwrap_err()
                .to_string();
            assert!(error.contains(&format!("{output:?}")), "{error}");
        }
        let named = output_name(&uri("http://h/a/b.txt?x=/../y", None), "/none".as_ref()).unwrap();
        assert_eq!(named, Path::new("b.txt"));
    }
}
