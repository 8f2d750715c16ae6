//! Atomic updates of the access table through the store.

use std::sync::Arc;
use std::time::Duration;

use allotment_proto::allot;
use tonic::{Code, Status};

use super::super::grpc::{CoreService, reply_mismatch};
use super::PublishedAccessTable;
use crate::access::{AccessControl, KEY, NAMESPACE};
use crate::internal::core::{MasterReply, MasterRequest};

/// The maximum number of attempts for a change that conflicts with concurrent changes.
const ATTEMPTS_MAX: usize = 20;
/// How long to wait for a committed change to become visible on this master.
const VISIBLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a change to the table, and whether the table must be written.
type TableChangeResult<T> = Result<(T, bool), Status>;

impl CoreService {
    /// Commits a change to the access table, and returns when it is visible on this master.
    pub(in super::super) async fn update<T>(
        &self,
        change: impl Fn(&mut AccessControl) -> TableChangeResult<T>,
    ) -> Result<T, Status> {
        self.ensure_leader()?;
        let mut table_watch = self.table.clone();
        for _ in 0..ATTEMPTS_MAX {
            let before = Arc::clone(&self.table.borrow());
            let mut access = before.access.clone();
            let (result, is_changed) = change(&mut access)?;
            if !is_changed {
                return Ok(result);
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
            let newer = |published: &Arc<PublishedAccessTable>| published.version != before.version;
            match self.request(MasterRequest::StoreCommit(commit)).await {
                Ok(MasterReply::Committed(_)) => {
                    // The caller may rely on the change immediately.
                    let visible = table_watch.wait_for(newer);
                    let _ = tokio::time::timeout(VISIBLE_TIMEOUT, visible).await;
                    return Ok(result);
                }
                Ok(_) => return Err(reply_mismatch()),
                Err(status) if status.code() == Code::Aborted => {
                    let visible = table_watch.wait_for(newer);
                    let _ = tokio::time::timeout(VISIBLE_TIMEOUT, visible).await;
                }
                Err(status) => return Err(status),
            }
        }
        Err(Status::aborted(
            "permissions are being changed concurrently; try again",
        ))
    }
}
