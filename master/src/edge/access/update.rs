//! Atomic updates of the access table through the store.

use std::sync::Arc;
use std::time::Duration;

use allotment_proto::allot;
use tonic::{Code, Status};

use super::super::grpc::{CoreService, mismatch};
use super::Published;
use crate::access::{Access, KEY, NAMESPACE};
use crate::core::{Reply, Request as Asked};

/// The maximum number of attempts for a change that conflicts with concurrent changes.
const TRIES: usize = 20;
/// How long to wait for a committed change to become visible on this master.
const SEEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a change to the table, and whether the table must be written.
type Changed<T> = Result<(T, bool), Status>;

impl CoreService {
    /// Commits a change to the access table, and returns when it is visible on this master.
    pub(in super::super) async fn update<T>(
        &self,
        change: impl Fn(&mut Access) -> Changed<T>,
    ) -> Result<T, Status> {
        self.open()?;
        let mut sees = self.table.clone();
        for _ in 0..TRIES {
            let before = Arc::clone(&self.table.borrow());
            let mut access = before.access.clone();
            let (done, is_changed) = change(&mut access)?;
            if !is_changed {
                return Ok(done);
            }
            let operation = allot::StoreOperation {
                key: KEY.to_owned(),
                value: Some(access.encode()),
                expected_version: Some(before.version),
                ..allot::StoreOperation::default()
            };
            let commit = allot::StoreCommitRequest {
                namespace: NAMESPACE.to_owned(),
                operations: vec![operation],
            };
            let newer = |published: &Arc<Published>| published.version != before.version;
            match self.ask(Asked::StoreCommit(commit)).await {
                Ok(Reply::Committed(_)) => {
                    // The caller may rely on the change immediately.
                    let seen = sees.wait_for(newer);
                    let _ = tokio::time::timeout(SEEN_TIMEOUT, seen).await;
                    return Ok(done);
                }
                Ok(_) => return Err(mismatch()),
                Err(status) if status.code() == Code::Aborted => {
                    let seen = sees.wait_for(newer);
                    let _ = tokio::time::timeout(SEEN_TIMEOUT, seen).await;
                }
                Err(status) => return Err(status),
            }
        }
        Err(Status::aborted(
            "permissions are being changed concurrently; try again",
        ))
    }
}
