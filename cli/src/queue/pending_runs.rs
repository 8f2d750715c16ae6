//! Remembers each `allot run` with a project until its files have arrived.
//!
//! The master forgets a task when it restarts, but its agent keeps the files.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use allotment_files::internal::{Draft, FileMode, is_draft};
use allotment_types::{AgentId, FrameworkId, TaskId};
use serde::{Deserialize, Serialize};

use super::project::{SentProject, cache_directory};
use crate::output;

const DIRECTORY: &str = "runs";

/// Where the files of a task are, and where they go.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PendingRun {
    pub(crate) agent: AgentId,
    pub(crate) framework: FrameworkId,
    pub(crate) task: TaskId,
    pub(crate) root: PathBuf,
    pub(crate) followed: BTreeSet<PathBuf>,
    pub(crate) submitted_ns: u64,
    /// Its file, which is locked so that no other process delivers the same results.
    #[serde(skip)]
    record: Option<(PathBuf, File)>,
}

impl PendingRun {
    /// A task of which only the master knows. No result is known to be older than it.
    pub(crate) fn new(
        (agent, framework, task): (AgentId, FrameworkId, TaskId),
        root: PathBuf,
    ) -> Self {
        Self {
            agent,
            framework,
            task,
            root,
            followed: BTreeSet::new(),
            submitted_ns: 0,
            record: None,
        }
    }

    /// Without a cache directory, a later fetch has to ask the master.
    pub(crate) fn remember(ids: (AgentId, FrameworkId, TaskId), project: &SentProject) -> Self {
        let mut run = Self::new(ids, project.snapshot.root.clone());
        (run.followed, run.submitted_ns) = (project.followed.clone(), project.submitted_ns);
        run.record = run.write();
        run
    }

    fn write(&self) -> Option<(PathBuf, File)> {
        let (directory, text) = (cache_directory(DIRECTORY)?, serde_json::to_vec(self).ok()?);
        let path = directory.join(format!("{}-{}", self.submitted_ns, self.task));
        (fs::DirBuilder::new().recursive(true).mode(0o700))
            .create(directory)
            .ok()?;
        // A draft is locked, and stays so. After a power failure, the master knows the task.
        let mut draft = Draft::create(&path, FileMode::Private).ok()?;
        draft.write_all(&text).ok()?;
        draft.commit_unsynced().ok().map(|file| (path, file))
    }

    /// The wanted runs whose process has ended without their files, oldest first.
    pub(crate) fn abandoned(is_wanted: impl Fn(&Self) -> bool) -> Vec<Self> {
        let entries = cache_directory(DIRECTORY).and_then(|it| it.read_dir().ok());
        let read = |path: PathBuf| {
            let run = serde_json::from_slice(&fs::read(&path).ok()?).inspect_err(|_| {
                output::note(&format!(
                    "the record {} is damaged; delete it, and name its task and its directory",
                    path.display()
                ));
            });
            let mut run = run.ok().filter(&is_wanted)?;
            let file = File::options().write(true).open(&path).ok()?;
            let is_in_use = matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock));
            run.record = Some((path, file));
            (!is_in_use).then_some(run)
        };
        let entries = entries.into_iter().flatten().flatten();
        let entries = entries.filter(|it| !it.file_name().to_str().is_some_and(is_draft));
        let mut runs = Vec::from_iter(entries.filter_map(|it| read(it.path())));
        runs.sort_by_key(|it: &Self| it.submitted_ns);
        runs
    }

    /// Its files have arrived, or it has none.
    pub(crate) fn forget(self) {
        if let Some((path, _locked)) = self.record {
            let _fetched_again_otherwise = fs::remove_file(path);
        }
    }
}
