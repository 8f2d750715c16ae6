//! A container's sandbox: created before the launch, and summarized after the exit.

pub mod volumes;

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use allotment_images::remove::remove_all;
use allotment_proto::allot;
use allotment_proto::output_files::{self, HIDDEN, PLAIN};
use nix::sys::statvfs::statvfs;
use nix::unistd::{Gid, Uid, chown};

use super::error::SandboxCreateError;
use super::permissions;
use super::user::ContainerUser;
use crate::spec::{ContainerLaunch, SandboxOwner};
pub use volumes::{destroy_volume, make_volume, restore_volume};

/// The most files that a summary lists.
const FILES_MAX: usize = 100;

/// Creates the sandbox of a launch and returns its path.
///
/// # Errors
/// A directory or link cannot be created, or its owner or permissions cannot be set.
pub(crate) fn make_sandbox(
    work_dir: &Path,
    launch: &ContainerLaunch,
    user: &ContainerUser,
) -> Result<PathBuf, SandboxCreateError> {
    let task = work_dir.join(launch.sandbox.own_executor_directory(&launch.agent));
    let sandbox = work_dir.join(launch.sandbox.directory(&launch.agent));
    let make = || -> io::Result<()> {
        if super::attempts::reuse_sandbox(&sandbox, launch)? {
            return Ok(());
        }
        let runs = task.join("runs");
        let is_new = permissions::make_private(&runs)?;
        if let Some((uid, gid, _)) = &user.switch_to
            && permissions::allow_user_traversal(&runs, (*uid, *gid))?
            && !is_new
        {
            // Another user had this task's or executor's id before.
            let current = launch
                .sandbox
                .group_run()
                .map(|run| runs.join(run.as_str()));
            for run in permissions::directories_in(&runs) {
                if Some(&run) != current.as_ref() {
                    permissions::set_mode(&run, permissions::PRIVATE)?;
                }
            }
        }
        if let SandboxOwner::Nested { parent, .. } = &launch.sandbox.owner {
            // This directory stays the agent's, so that no task can put a symlink where directories
            // are created next.
            let executors = runs.join(parent.as_str());
            make_dir(&executors)?;
            make_dir(&executors.join(CONTAINERS))?;
            make_dir(&executors.join(TASKS))?;
            link_latest(&runs, parent.as_str())?;
        }
        // An image's other users, such as a web server's workers, need to read it.
        let mode = if launch.image.is_some() {
            0o755
        } else {
            permissions::PRIVATE
        };
        DirBuilder::new().mode(mode).create(&sandbox)?;
        for volume in &launch.volumes {
            link_volume(
                &work_dir.join(&volume.directory),
                &sandbox.join(&volume.path),
            )?;
        }
        chown_to_user(&sandbox, user)?;
        if let SandboxOwner::Nested { task, parent, .. } = &launch.sandbox.owner {
            let name = runs.join(parent.as_str()).join(TASKS).join(task.as_str());
            let target = format!("../{CONTAINERS}/{}", launch.sandbox.container);
            return replace_link(&target, &name);
        }
        link_latest(&runs, launch.container.as_str())
    };
    // The garbage collector may remove an empty directory between two steps.
    let created = match make() {
        Err(error) if error.kind() == ErrorKind::NotFound => make(),
        other => other,
    };
    match created {
        Ok(()) => Ok(sandbox),
        Err(error) => Err(SandboxCreateError::TopLevel {
            path: sandbox,
            error,
        }),
    }
}

/// The directory in an executor's sandbox with links to the sandboxes of its tasks, as in Mesos.
pub const TASKS: &str = "tasks";

/// The directory in an executor's sandbox that holds its tasks' sandboxes.
pub const CONTAINERS: &str = "containers";

/// Creates a directory unless it exists.
fn make_dir(directory: &Path) -> io::Result<()> {
    match fs::create_dir(directory) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

/// Makes the container's user the owner of a directory.
fn chown_to_user(directory: &Path, user: &ContainerUser) -> io::Result<()> {
    if let Some((uid, gid, _)) = &user.switch_to {
        chown(
            directory,
            Some(Uid::from_raw(*uid)),
            Some(Gid::from_raw(*gid)),
        )?;
    }
    Ok(())
}

fn link_latest(runs: &Path, run: &str) -> io::Result<()> {
    replace_link(run, &runs.join("latest"))
}

/// Creates a symlink, replacing an existing one.
fn replace_link(target: &str, link: &Path) -> io::Result<()> {
    match symlink(target, link) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            match fs::remove_file(link) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            symlink(target, link)
        }
        other => other,
    }
}

/// Puts a link to a volume into a sandbox.
fn link_volume(volume: &Path, link: &Path) -> io::Result<()> {
    if let Some(parent) = link.parent() {
        fs::create_dir_all(parent)?;
    }
    symlink(volume, link)
}

/// Summarizes the files that a task left in its sandbox.
pub(crate) fn summarize_sandbox(sandbox: &Path) -> allot::SandboxSummary {
    let mut summary = allot::SandboxSummary::default();
    let Ok(entries) = fs::read_dir(sandbox) else {
        return summary;
    };
    for entry in entries.flatten() {
        // Symlinks are not followed, because their targets are not the task's.
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        if !metadata.is_file() {
            let is_visible = !entry.file_name().as_encoded_bytes().starts_with(b".");
            let has_entries = || fs::read_dir(entry.path()).is_ok_and(|mut it| it.next().is_some());
            summary.truncated =
                summary.truncated || metadata.is_dir() && is_visible && has_entries();
            continue;
        }
        // A name that is not UTF-8 is listed too, so that the task does not seem to have left nothing.
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(allotment_proto::timed_logs::INDEX_PREFIX) {
            continue;
        }
        let size_bytes = metadata.len();
        let is_plain = PLAIN.contains(&name.as_str());
        let streams = if is_plain && !output_files::are_hidden(sandbox) {
            PLAIN
        } else {
            HIDDEN
        };
        match streams.iter().position(|stream| *stream == name) {
            Some(0) => summary.stdout_bytes = size_bytes,
            Some(_) => summary.stderr_bytes = size_bytes,
            None => summary.files.push(allot::SandboxFile { name, size_bytes }),
        }
        if summary.files.len() > 10_000 {
            // A task may leave millions of files, so use only the first that the directory listing
            // returns.
            break;
        }
    }
    summary.files.sort_by(|a, b| a.name.cmp(&b.name));
    summary.truncated |= summary.files.len() > FILES_MAX;
    summary.files.truncate(FILES_MAX);
    summary
}

/// Whether the sandbox's file system is out of blocks or inodes.
pub(crate) fn disk_is_full(sandbox: &Path) -> bool {
    statvfs(sandbox).is_ok_and(|stat| {
        let no_inodes = stat.files() > 0 && stat.files_available() == 0;
        stat.blocks() > 0 && stat.blocks_available() == 0 || no_inodes
    })
}

/// Deletes a sandbox and the parent directories that have become empty.
pub fn remove_sandbox(work_dir: &Path, directory: &str) -> io::Result<()> {
    let sandbox = work_dir.join(directory);
    remove_all(&sandbox)?;
    if let Some(runs) = sandbox.parent() {
        let latest = runs.join("latest");
        if fs::metadata(&latest).is_err() {
            let _ = fs::remove_file(&latest);
        }
        // Go up to the task's and the framework's directories. Removal fails for one that is not
        // empty.
        for directory in runs.ancestors().take(4) {
            if fs::remove_dir(directory).is_err() {
                break;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_summary_names_top_level_files_in_order_and_follows_no_links() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(directory.path().join(name), text).unwrap();
        write("stdout", "12345");
        write("stderr", "");
        write("b", "22");
        write("a", "1");
        fs::create_dir(directory.path().join("sub")).unwrap();
        symlink("/etc/passwd", directory.path().join("link")).unwrap();
        let summary = summarize_sandbox(directory.path());
        let files: Vec<(&str, u64)> = summary
            .files
            .iter()
            .map(|file| (file.name.as_str(), file.size_bytes))
            .collect();
        assert_eq!((summary.stdout_bytes, summary.stderr_bytes), (5, 0));
        assert_eq!(files, [("a", 1), ("b", 2)]);
        assert!(!summary.truncated);
    }

    #[test]
    fn removing_the_last_sandbox_of_a_task_removes_its_directory_too() {
        let work_dir = tempfile::tempdir().unwrap();
        let task = work_dir.path().join("slaves/A/frameworks/F/executors/t");
        fs::create_dir_all(task.join("runs/c1")).unwrap();
        fs::create_dir_all(task.join("runs/c2")).unwrap();
        symlink("c2", task.join("runs/latest")).unwrap();
        let directory = "slaves/A/frameworks/F/executors/t/runs";
        remove_sandbox(work_dir.path(), &format!("{directory}/c1")).unwrap();
        assert!(task.join("runs/latest").exists());
        remove_sandbox(work_dir.path(), &format!("{directory}/c2")).unwrap();
        assert!(!task.exists());
    }
}
