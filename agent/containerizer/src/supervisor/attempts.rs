//! Special handling for the containers of a task with a lifecycle: they share one sandbox, and may
//! refuse to run as root.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use super::launch_error::LaunchError;
use super::user::ContainerUser;
use crate::log_index::{file_number, index_name};
use crate::spec::ContainerLaunch;

/// Prepares the sandbox of an earlier attempt for the next. Returns false if there is none.
///
/// The task has had write access to it and may have left symlinks, so no path through a
/// subdirectory is used.
pub(super) fn reuse_sandbox(sandbox: &Path, launch: &ContainerLaunch) -> io::Result<bool> {
    let Some(attempt) = launch.attempt.as_ref().filter(|_| sandbox.is_dir()) else {
        return Ok(false);
    };
    if attempt.rotates_logs {
        keep_previous(sandbox, "stdout");
        keep_previous(sandbox, "stderr");
        remove_log_indexes(sandbox);
    }
    if attempt.is_restart {
        return Ok(true);
    }
    // The program never ran. Start over, because the earlier attempt may have stopped halfway.
    allotment_images::remove::remove_all(sandbox)?;
    Ok(false)
}

/// Keeps only the times of `stdout.previous`. Otherwise each restart would leave more files.
fn remove_log_indexes(sandbox: &Path) {
    let previous = sandbox.join("stdout.previous").symlink_metadata().ok();
    let kept = previous.map(|metadata| index_name(file_number(&metadata)));
    for entry in fs::read_dir(sandbox).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(allotment_proto::timed_logs::INDEX_PREFIX) && Some(name) != kept {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Renames a log to `NAME.previous`, and deletes the older parts of its run.
fn keep_previous(sandbox: &Path, name: &str) {
    // Otherwise a reader that follows the log would take them for its continuation.
    for n in 1.. {
        if fs::remove_file(sandbox.join(format!("{name}.{n}"))).is_err() {
            break;
        }
    }
    match fs::rename(sandbox.join(name), sandbox.join(format!("{name}.previous"))) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            let sandbox = sandbox.display();
            tracing::debug!(%sandbox, name, %error, "cannot keep the previous run's log");
        }
        _ => {}
    }
}

/// Enforces `Lifecycle.non_root` for the user that the image resolved.
pub(super) fn check_non_root(
    launch: &ContainerLaunch,
    user: &ContainerUser,
) -> Result<(), LaunchError> {
    let switched = user.switch_to.as_ref().map(|(uid, ..)| *uid);
    let uid = switched.or_else(|| user.apparent_ids.map(|(uid, _)| uid));
    let uid = uid.unwrap_or_else(|| nix::unistd::geteuid().as_raw());
    if uid == 0
        && launch
            .attempt
            .as_ref()
            .is_some_and(|attempt| attempt.non_root)
    {
        return Err(LaunchError::RunsAsRoot);
    }
    Ok(())
}
