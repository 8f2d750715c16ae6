//! The work directory: its lock, the agent's id, and the sandboxes of earlier runs.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use allotment_containerizer::clock;
use allotment_files::internal::{FileMode, replace};
use allotment_types::{AgentId, ExecutorId, FrameworkId, IdError, lock_soon};
use serde::{Deserialize, Serialize};

use crate::internal::core::{AgentInput, ContainerId, SandboxId, SandboxOwner};

const LOCK: &str = "agent.lock";
pub(super) const ID: &str = "meta/agent.json";

/// The file that holds the agent's id cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{file} does not contain a valid agent id: {cause}")]
pub(super) struct AgentIdFileError {
    file: PathBuf,
    cause: AgentIdFileCause,
}

/// The step at which reading the agent's id failed.
#[derive(Debug, thiserror::Error)]
enum AgentIdFileCause {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Id(#[from] IdError),
}

/// The identity that an agent keeps across restarts.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PersistedAgentId {
    agent_id: String,
    /// The machine's boot id when the agent id was written.
    boot_id: String,
}

/// The space needed at startup for a lock, a journal and a checkpoint, which is larger only with
/// very many tasks.
const STARTUP_SPACE_BYTES: usize = 256 * 1024;

/// The work directory, locked while this agent uses it.
#[derive(Debug)]
pub(super) struct AgentWorkDir {
    directory: PathBuf,
    _lock: File,
}

/// Why a work directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum WorkDirError {
    /// A file system operation failed.
    #[error(
        "cannot use the work directory {}{}",
        directory.display(),
        if source.kind() == io::ErrorKind::InvalidData { "" } else { "; check that it is writable" }
    )]
    Directory {
        /// The work directory.
        directory: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The disk has too little space to start.
    #[error(
        "the disk of the work directory {} is full; free space on it and start the agent again: \
         its tasks keep running meanwhile, and nothing is lost",
        directory.display()
    )]
    Full {
        /// The work directory.
        directory: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// An ephemeral agent would delete files that are not its own.
    #[error(
        "the work directory {} contains {}, and --ephemeral would delete it; choose a new or \
         empty directory with --work-dir",
        directory.display(),
        entry.display()
    )]
    NotEmpty {
        /// The work directory.
        directory: PathBuf,
        /// One of its entries.
        entry: PathBuf,
    },
    /// Another agent is using the directory.
    #[error(
        "another agent is using the work directory {}; stop it, or choose another directory",
        directory.display()
    )]
    InUse {
        /// The work directory.
        directory: PathBuf,
    },
}

impl AgentWorkDir {
    /// Creates and locks the directory. Blocks while another agent that holds the lock is exiting.
    pub(super) fn open(directory: &Path) -> Result<Self, WorkDirError> {
        let unusable = |source| WorkDirError::Directory {
            directory: directory.to_owned(),
            source,
        };
        fs::create_dir_all(directory.join("meta/containers")).map_err(unusable)?;
        // Tasks' secrets are persisted there.
        fs::set_permissions(directory.join("meta"), fs::Permissions::from_mode(0o700))
            .map_err(unusable)?;
        let directory = directory.canonicalize().map_err(unusable)?;
        let lock = File::options()
            .create(true)
            .append(true)
            .open(directory.join(LOCK))
            .map_err(unusable)?;
        match lock_soon(&lock) {
            Ok(()) => match check_free_space(&directory) {
                Ok(()) => Ok(Self {
                    directory,
                    _lock: lock,
                }),
                Err(source) if is_full(&source) => Err(WorkDirError::Full { directory, source }),
                Err(source) => Err(unusable(source)),
            },
            Err(TryLockError::WouldBlock) => Err(WorkDirError::InUse { directory }),
            Err(TryLockError::Error(source)) => Err(unusable(source)),
        }
    }

    /// The directory, absolute and without links.
    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// The id of an earlier run, which the checkpoint holds as well.
    ///
    /// # Errors
    /// The file does not contain a valid id.
    pub(super) fn agent_id(&self) -> Result<Option<AgentId>, AgentIdFileError> {
        let file = self.directory.join(ID);
        let unreadable = |cause| AgentIdFileError {
            file: file.clone(),
            cause,
        };
        let text = match fs::read(&file) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(unreadable(error.into())),
        };
        let persisted: PersistedAgentId =
            serde_json::from_slice(&text).map_err(|error| unreadable(error.into()))?;
        let id = AgentId::parse(&persisted.agent_id).map_err(|e| unreadable(e.into()))?;
        Ok(Some(id))
    }

    /// The sandboxes of earlier runs, to be scheduled for garbage collection.
    pub(super) fn sandboxes(&self) -> Vec<AgentInput> {
        let mut found = Vec::new();
        for agent in names(&self.directory.join("slaves")) {
            let Ok(agent) = AgentId::parse(&agent) else {
                continue;
            };
            let frameworks = self.directory.join(format!("slaves/{agent}/frameworks"));
            for framework in names(&frameworks) {
                let executors = frameworks.join(&framework).join("executors");
                let Ok(framework) = FrameworkId::parse(&framework) else {
                    continue;
                };
                for executor in names(&executors) {
                    let runs = executors.join(&executor).join("runs");
                    let Ok(executor) = ExecutorId::parse(&executor) else {
                        continue;
                    };
                    for container in names(&runs) {
                        let modified = fs::symlink_metadata(runs.join(&container))
                            .and_then(|metadata| metadata.modified());
                        // This skips the `latest` link, whose name is not a container id.
                        if let (Some(container), Ok(modified)) =
                            (ContainerId::parse(&container), modified)
                        {
                            found.push(AgentInput::SandboxFound {
                                sandbox: SandboxId {
                                    framework: framework.clone(),
                                    owner: SandboxOwner::Executor(executor.clone()),
                                    container,
                                },
                                agent: agent.clone(),
                                modified: clock::to_timestamp(modified),
                            });
                        }
                    }
                }
            }
        }
        found
    }
}

/// Checks for free space before anything else is written: a partial journal or checkpoint would
/// look corrupt at the next start.
fn check_free_space(directory: &Path) -> io::Result<()> {
    let probe = directory.join("meta/room");
    let written = fs::write(&probe, vec![0; STARTUP_SPACE_BYTES]);
    let removed = match fs::remove_file(&probe) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    };
    written.and(removed)
}

/// Whether the error is caused by a lack of disk space.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// The name of the agent's cgroups, `allotment/<name>` in each hierarchy. It is short, and unique
/// among the directories that currently exist on this machine.
pub fn cgroup_name(work_dir: &Path) -> String {
    let directory = work_dir
        .canonicalize()
        .unwrap_or_else(|_| work_dir.to_owned());
    let (device, inode) = fs::metadata(&directory).map_or((0, 0), |m| (m.dev(), m.ino()));
    let text = format!("{device}:{inode}:{}", directory.display());
    // FNV-1a: stable between builds, unlike the standard hasher.
    let hash = text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("{hash:016x}")
}

/// Makes the agent's id durable.
pub(super) fn write_agent_id(directory: &Path, agent: &AgentId, boot_id: &str) -> io::Result<()> {
    let persisted = PersistedAgentId {
        agent_id: agent.to_string(),
        boot_id: boot_id.to_owned(),
    };
    let bytes = serde_json::to_vec(&persisted)?;
    replace(&directory.join(ID), &bytes, FileMode::Umask)
}

/// Deletes the agent's id, durably.
pub(super) fn delete_agent_id(directory: &Path) -> io::Result<()> {
    match fs::remove_file(directory.join(ID)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => File::open(directory.join("meta"))?.sync_all(),
    }
}

fn names(directory: &Path) -> Vec<String> {
    let Ok(entries) = fs::read_dir(directory) else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_in_use_is_rejected_until_released() {
        let directory = tempfile::tempdir().unwrap();
        let first = AgentWorkDir::open(directory.path()).unwrap();
        let error = AgentWorkDir::open(directory.path())
            .unwrap_err()
            .to_string();
        assert!(error.contains("another agent is using"), "{error}");
        drop(first);
        AgentWorkDir::open(directory.path()).unwrap();
    }

    #[test]
    fn the_free_space_check_leaves_no_file() {
        let directory = tempfile::tempdir().unwrap();
        let store = AgentWorkDir::open(directory.path()).unwrap();
        assert!(!store.directory().join("meta/room").exists());
    }

    #[test]
    fn the_id_persists_and_a_corrupt_one_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let store = AgentWorkDir::open(directory.path()).unwrap();
        assert_eq!(store.agent_id().unwrap(), None);
        let id = AgentId::parse("m-S7").unwrap();
        write_agent_id(store.directory(), &id, "boot").unwrap();
        assert_eq!(store.agent_id().unwrap(), Some(id));
        fs::write(directory.path().join(ID), "{}").unwrap();
        let error = store.agent_id().unwrap_err().to_string();
        assert!(error.contains("agent.json"), "{error}");
    }
}
