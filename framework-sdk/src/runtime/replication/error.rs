//! The errors of replication.

use std::path::{Path, PathBuf};

use super::local::FORCE_START_FILE;
use crate::StoreError;

/// The reason why a replicated directory or its group cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplicationError {
    /// Starting would silently lose the state that the masters know of.
    #[error(
        "the data directory {} is empty or lacks its database, but the masters know an earlier \
         state of {framework}, on {replicas}. To recover, do one of these: mount the disk or correct \
         --data; pass --replica to copy the state from a running leader; restore this part of a \
         backup (`allot backup --extract`), or all of it (`allot setup --restore`, `allot local \
         --restore`); or run `touch {}` to start without that state",
        directory.display(), directory.join(FORCE_START_FILE).display()
    )]
    EmptyDirectory {
        /// The framework's name.
        framework: String,
        /// The data directory.
        directory: PathBuf,
        /// The known replicas.
        replicas: String,
    },
    /// The directory has a state that the masters do not know.
    #[error(
        "the data directory {} holds another state of {framework} than the one that the masters \
         know, on {replicas}. To join that one, move the directory away and pass --replica. To \
         replace it with this one, run `touch {}`",
        directory.display(), directory.join(FORCE_START_FILE).display()
    )]
    OtherState {
        /// The framework's name.
        framework: String,
        /// The data directory.
        directory: PathBuf,
        /// The known replicas.
        replicas: String,
    },
    /// The group was replaced while this process was joining it.
    #[error("the state that this replica was joining has been replaced; start it again")]
    GroupReplaced,
    /// A local file operation failed.
    #[error("cannot {action} {}: {error}; check the disk and its permissions", path.display())]
    Io {
        /// The operation, such as "read".
        action: &'static str,
        /// The affected path.
        path: PathBuf,
        /// The cause.
        error: std::io::Error,
    },
    /// The masters' store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The group's record is not valid.
    #[error(
        "the masters' record of the replicas is invalid ({0}); run the version that wrote it, or \
         delete it with `allot store rm`"
    )]
    InvalidRecord(serde_json::Error),
    /// The stream from the leader failed.
    #[error("cannot copy from the leader at {url}: {reason}")]
    Leader {
        /// The leader's URL.
        url: String,
        /// The cause.
        reason: String,
    },
    /// This process does not lead, or no longer does.
    #[error("leadership lost before the change was replicated; try again")]
    NotLeader,
    /// The group has no such member.
    #[error("replica {0} not found; see `allot replica list`")]
    UnknownReplica(String),
    /// The replica is needed.
    #[error(
        "replica {0} is the latest leader or the only one in sync; let another one lead before \
         you remove it"
    )]
    Indispensable(String),
    /// The replica lacks acknowledged writes.
    #[error("replica {0} is not in sync; start it and wait until it has caught up")]
    NotInSync(String),
    /// A replicated file is not what was written.
    #[error(
        "{} is missing or damaged; another replica takes over and repairs it, and without one, \
         restore a backup, or remove what the file belongs to, such as all jobs of its submission",
        .0.display()
    )]
    DamagedFile(PathBuf),
    /// A database does not pass its checks.
    #[error("the database is damaged ({0})")]
    DamagedDatabase(String),
    /// The only copy cannot be trusted.
    #[error("{fault}, and there is no other copy; {advice}")]
    NoIntactCopy {
        /// What was found.
        fault: allotment_client::disk::DiskFault,
        /// The ways to continue.
        advice: String,
    },
    /// An operator has retired this replica's machine.
    #[error(
        "this replica was retired with its machine; stop it, or move {} away to join as a new one",
        .0.display()
    )]
    Retired(PathBuf),
}

impl ReplicationError {
    /// Converts the error of a file operation.
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        move |error| Self::Io {
            action,
            path: path.to_owned(),
            error,
        }
    }
}

/// Runs blocking work on a separate thread.
pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work)
        .await
        .map_err(tokio::task::JoinError::try_into_panic)
    {
        Ok(value) => value,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The process is shutting down.
        Err(Err(_)) => std::future::pending().await,
    }
}
