//! The shared volumes of default executors: created for the first task that mounts them, and
//! removed with the executor.
//!
//! ```text
//! groups/RUN/owner                   the host uid of its tasks
//! groups/RUN/empty/NAME              a directory or a tmpfs
//! groups/RUN/memory/files/NAME       in a tmpfs; see `projection`
//! groups/RUN/memory/snapshots/TASK   the files that a task mounts with a sub path
//! groups/RUN/shm, groups/RUN/ipc     the shared /dev/shm and IPC namespace
//! ```
//!
//! Everything is on the file system, so the next agent finds it. The mounts are in the agent's own
//! mount namespace, and the launcher gets detached copies of them.
//!
//! - `open`: the descriptors for one container. `beneath`: paths inside a volume.
//! - `storage`: directories and mounts. `projection`: files. `persistent`: owners and modes.
//!
//! A *run* is one launch of a default executor, named by its container id.

mod beneath;
mod open;
mod persistent;
mod projection;
pub(super) mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allotment_proto::allot::FilesReplaced;
use tokio::task::spawn_blocking;

use super::error::VolumeFilesReplaceError;
use crate::spec::ContainerId;
use crate::spec::shared::FilesReplacement;
pub(super) use open::OpenedSharedVolumes;
use storage::GroupVolumeStorage;

/// The shared volumes of all executors.
#[derive(Debug)]
pub(super) struct GroupVolumes {
    directory: PathBuf,
    by_run: Mutex<BTreeMap<String, Arc<ExecutorVolumes>>>,
    n_replacements: AtomicU64,
}

/// The shared volumes of one executor run. Lock `state` before `replaced`.
#[derive(Debug)]
pub(super) struct ExecutorVolumes {
    storage: GroupVolumeStorage,
    /// Held while a container's volumes are prepared, which can take long for a persistent one.
    state: Mutex<ExecutorVolumesState>,
    /// Held while files are written. It has the number of each volume's latest replacement, and is
    /// `None` once the volumes are removed.
    last_replacements: Mutex<Option<BTreeMap<String, u64>>>,
}

#[derive(Debug, Default)]
struct ExecutorVolumesState {
    is_removed: bool,
    /// The persistent volumes whose owner and mode have been set.
    claimed: BTreeSet<String>,
    /// On an agent without root: the only task that may ask to share its IPC namespace.
    ipc_task: Option<String>,
}

impl GroupVolumes {
    pub(super) fn new(work_dir: &Path) -> Self {
        Self {
            directory: work_dir.join("groups"),
            by_run: Mutex::default(),
            n_replacements: AtomicU64::new(0),
        }
    }

    /// The volumes of a run, registered on first use. Call it while the executor is live: a call
    /// after the removal would register the run again and let late work recreate them.
    pub(super) fn executor_volumes(&self, run: &str) -> Arc<ExecutorVolumes> {
        let new = || ExecutorVolumes {
            storage: GroupVolumeStorage::new(&self.directory, run),
            state: Mutex::default(),
            last_replacements: Mutex::new(Some(BTreeMap::new())),
        };
        let mut groups = lock(&self.by_run);
        Arc::clone(
            groups
                .entry(run.to_owned())
                .or_insert_with(|| Arc::new(new())),
        )
    }

    /// Replaces a volume's files. Of several replacements, the one of the last call wins.
    pub(super) fn replace(
        &self,
        run: &ContainerId,
        replacement: FilesReplacement,
    ) -> impl Future<Output = FilesReplaced> + use<> {
        let executor_volumes = self.executor_volumes(run.as_str());
        let number = self.n_replacements.fetch_add(1, Ordering::Relaxed);
        let (volume, id) = (replacement.volume.clone(), replacement.id);
        let work = spawn_blocking(move || executor_volumes.replace(number, replacement));
        async move {
            let done = work
                .await
                .unwrap_or_else(|join_error| Err(join_error.into()));
            let error = done.err().map(|error| error.to_string());
            FilesReplaced { volume, id, error }
        }
    }

    /// The blocking work that removes the volumes of a run.
    pub(super) fn removal_job(&self, run: &str) -> impl FnOnce() + use<> {
        let (executor_volumes, run) = (self.executor_volumes(run), run.to_owned());
        lock(&self.by_run).remove(&run);
        move || {
            let mut state = lock(&executor_volumes.state);
            state.is_removed = true;
            *lock(&executor_volumes.last_replacements) = None;
            if let Err(error) = executor_volumes.storage.remove() {
                tracing::warn!(%run, %error, "cannot remove the shared volumes of an executor");
            }
        }
    }

    /// The runs whose volumes an earlier agent has left, except for these.
    pub(super) fn orphaned_runs(&self, live: &[ContainerId]) -> Vec<String> {
        let live: BTreeSet<&str> = live.iter().map(ContainerId::as_str).collect();
        let entries = fs::read_dir(&self.directory).into_iter().flatten();
        let runs = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        runs.filter(|run| !live.contains(run.as_str())).collect()
    }
}

impl ExecutorVolumes {
    /// Writes a volume's new files, unless a replacement with a higher `number` is already written.
    /// Blocks.
    fn replace(
        &self,
        number: u64,
        replacement: FilesReplacement,
    ) -> Result<(), VolumeFilesReplaceError> {
        let mut replaced = lock(&self.last_replacements);
        let latest = replaced
            .as_mut()
            .ok_or(VolumeFilesReplaceError::ExecutorEnded)?;
        if latest
            .get(&replacement.volume)
            .is_some_and(|later| *later > number)
        {
            return Ok(());
        }
        let failed = |error| VolumeFilesReplaceError::Write { error };
        let files_directory = self.storage.files().map_err(failed)?;
        projection::size_of_others(&files_directory, &replacement.volume)?
            .plus(replacement.files.size())?;
        projection::write(
            &files_directory.join(&replacement.volume),
            &replacement.files,
            replacement.group_reads,
        )
        .map_err(failed)?;
        latest.insert(replacement.volume, number);
        Ok(())
    }
}

fn lock<T>(guarded: &Mutex<T>) -> MutexGuard<'_, T> {
    guarded.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The host ids that own new files and directories in a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct VolumeFileOwner {
    uid: u32,
    gid: u32,
    /// Whether `gid` represents the executor's `fs_group`.
    is_fs_group: bool,
}

impl VolumeFileOwner {
    /// The mode of a directory that every user can write to.
    const fn world_writable_mode(self) -> u32 {
        if self.is_fs_group { 0o2777 } else { 0o777 }
    }
}
