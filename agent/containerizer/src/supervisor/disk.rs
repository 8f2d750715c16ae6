//! `disk/du`: measures the sandboxes of running tasks and kills those that use more than they
//! requested.
//!
//! As in Mesos, a task may exceed its limit between two measurements. A project quota would be
//! exact, but few file systems are mounted with one. Files that a task has deleted but holds open
//! are not counted.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::containers::LiveContainers;
use super::handle::ContainerizerCommand;
use super::provision::Provisioner;

/// Periodically measures every sandbox that has a limit, one at a time.
pub(in super::super) async fn enforce_disk_limits(
    live: Arc<Mutex<LiveContainers>>,
    commands: mpsc::Sender<ContainerizerCommand>,
    provisioner: Provisioner,
    interval: Duration,
) {
    loop {
        tokio::time::sleep(interval).await;
        let limited = live
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .with_disk_limit();
        for (id, sandbox, limit, has_image) in limited {
            // Changes to the image's files count towards the limit too.
            let changes = has_image.then(|| provisioner.upper_dir(&id));
            let measure = move || {
                let directories = std::iter::once(&sandbox).chain(&changes);
                directories
                    .map(|directory| used_bytes(directory))
                    .sum::<u64>()
            };
            let Ok(used) = spawn_blocking(measure).await else {
                continue;
            };
            let exceeds = live
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .record_disk_usage(&id, (limit, used));
            if !exceeds {
                continue;
            }
            tracing::info!(container = %id, limit, used, "a sandbox exceeds its disk limit");
            if commands
                .send(ContainerizerCommand::Destroy(id))
                .await
                .is_err()
            {
                return;
            }
        }
    }
}

/// The disk space that a directory uses on its own file system, in bytes of allocated blocks. Hard
/// links to one file count once.
fn used_bytes(directory: &Path) -> u64 {
    let Ok(root) = fs::symlink_metadata(directory) else {
        return 0;
    };
    let mut seen = BTreeSet::new();
    let mut pending: Vec<PathBuf> = vec![directory.to_owned()];
    let mut used = 0_u64;
    while let Some(directory) = pending.pop() {
        // A directory that is unreadable or was just deleted is not counted.
        let Ok(entries) = fs::read_dir(&directory) else {
            continue;
        };
        for entry in entries.flatten() {
            // This does not follow symlinks.
            let Ok(metadata) = entry.metadata() else {
                continue;
            };
            if metadata.dev() != root.dev() {
                continue;
            }
            if metadata.nlink() > 1 && !metadata.is_dir() && !seen.insert(metadata.ino()) {
                continue;
            }
            used = used.saturating_add(metadata.blocks().saturating_mul(512));
            if metadata.is_dir() {
                pending.push(entry.path());
            }
        }
    }
    used
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlinks_are_not_followed_and_hard_links_count_once() {
        let directory = tempfile::tempdir().unwrap();
        let data = vec![1; 100_000];
        fs::create_dir(directory.path().join("deep")).unwrap();
        fs::write(directory.path().join("deep/file"), &data).unwrap();
        let before = used_bytes(directory.path());
        assert!(before >= 100_000, "{before}");
        fs::hard_link(
            directory.path().join("deep/file"),
            directory.path().join("same"),
        )
        .unwrap();
        std::os::unix::fs::symlink("/usr", directory.path().join("usr")).unwrap();
        let after = used_bytes(directory.path());
        assert!(after < before + 20_000, "{before} {after}");
    }
}
