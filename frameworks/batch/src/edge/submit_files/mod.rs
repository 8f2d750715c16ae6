//! Access to the files of a job's submit machine, which may be this one or another replica's.
//!
//! Each replica opens one stream, its *link*, to the leader that it follows, and performs the
//! operations that arrive on it. So no replica accepts file requests on its port.
//!
//! - this file: [`FileSession`], which hides where an operation is performed.
//! - `operations`: the operations, on the machine with the files.
//! - `links`: the leader's end of the links. `replica`: the other end.
//! - `inputs`, `output` and `event_logs`: the leader's uses of them.

mod event_logs;
pub(super) mod inputs;
pub(super) mod links;
pub(super) mod operations;
pub(super) mod output;
pub(super) mod replica;

use std::sync::{Arc, Mutex, PoisonError};

use allotment_proto::internal::allot::JobUser;
use bytes::Bytes;

use crate::internal::core::spool::JobFileAccess;
use links::{LinkSession, ReplicaLink};
use operations::{FileError, FileOperation, OpenFiles};

/// The process that sees a job's files.
#[derive(Debug, Clone)]
pub(super) enum FileHost {
    Leader,
    Replica(Arc<ReplicaLink>),
}

impl FileHost {
    /// Starts a session for a job. Only the leader reaches its spool.
    pub(super) fn open(&self, access: JobFileAccess) -> FileSession {
        match self {
            Self::Leader => FileSession::Local(Arc::new(Mutex::new(OpenFiles::new(access)))),
            Self::Replica(link) => FileSession::Remote(link.open(access.user)),
        }
    }

    /// Starts a session with the permissions of `user`, or of the queue for `None`.
    pub(super) fn open_as(&self, user: Option<JobUser>) -> FileSession {
        let spool_dir = String::new();
        self.open(JobFileAccess { user, spool_dir })
    }
}

/// A sequence of operations for one user. Dropping it discards output that is not committed.
#[derive(Debug)]
pub(super) enum FileSession {
    Local(Arc<Mutex<OpenFiles>>),
    Remote(LinkSession),
}

impl FileSession {
    pub(super) async fn call(
        &mut self,
        operation: FileOperation,
        data: Bytes,
    ) -> Result<Bytes, FileError> {
        let files = match self {
            Self::Remote(session) => return session.call(&operation, data).await,
            Self::Local(files) => Arc::clone(files),
        };
        let perform = move || {
            let mut files = files.lock().unwrap_or_else(PoisonError::into_inner);
            files.perform(operation, data)
        };
        match tokio::task::spawn_blocking(perform).await {
            Ok(result) => result,
            // The process is shutting down.
            Err(_) => std::future::pending().await,
        }
    }

    /// Reads one chunk of a file. It is empty at the file's end.
    pub(super) async fn read(&mut self, path: &str, offset: u64) -> Result<Bytes, FileError> {
        let path = path.to_owned();
        (self.call(FileOperation::Read { path, offset }, Bytes::new())).await
    }
}
