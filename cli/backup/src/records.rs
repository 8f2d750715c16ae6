//! The masters' records of backups: the last complete one, and those that a directory may rotate.
//!
//! A backup is recorded after its registry was copied. Masters that lack the record have therefore
//! gone back to an earlier state, or never got it, and the backup may be the last copy of some data.

use std::collections::BTreeSet;
use std::path::Path;

use allotment_operator::ClusterClient;
use allotment_proto::allot::store_client::StoreClient;
use allotment_proto::allot::{StoreCommitRequest, StoreListRequest, StoreOperation};
use jiff::Timestamp;

const NAMESPACE: &str = "allotment/backups";
/// The key of the last complete backup.
const LAST_KEY: &str = "last";
/// With a backup's id, the key of its record.
const TAKEN_PREFIX: &str = "taken/";
/// Files that others delete leave their records behind, so the oldest beyond this number go.
const RECORDS_MAX: usize = 10_000;

fn operation(key: String, value: Option<String>) -> StoreOperation {
    StoreOperation {
        key,
        value: value.map(|it| it.into_bytes().into()),
        ..StoreOperation::default()
    }
}

async fn commit(ctx: &ClusterClient, operations: Vec<StoreOperation>) -> anyhow::Result<()> {
    let request = StoreCommitRequest {
        namespace: NAMESPACE.to_owned(),
        operations,
    };
    let committed = StoreClient::new(ctx.leader().await?).commit(request).await;
    committed.map(drop).map_err(|status| ctx.refused(&status))
}

/// Records a backup, and returns the ids of all that are recorded.
pub(crate) async fn add(ctx: &ClusterClient, id: &str) -> anyhow::Result<BTreeSet<String>> {
    let request = StoreListRequest {
        namespace: NAMESPACE.to_owned(),
        prefix: TAKEN_PREFIX.to_owned(),
    };
    let listing = StoreClient::new(ctx.leader().await?).list(request).await;
    let mut listing = listing.map_err(|status| ctx.refused(&status))?.into_inner();
    let mut keys = Vec::new();
    while let Some(entry) = (listing.message().await).map_err(|status| ctx.refused(&status))? {
        keys.push((entry.version, entry.key));
    }
    keys.sort_unstable();
    let oldest = keys
        .iter()
        .take((keys.len() + 1).saturating_sub(RECORDS_MAX));
    let deletions = oldest.map(|(_, key)| operation(key.clone(), None));
    let record = operation(format!("{TAKEN_PREFIX}{id}"), Some(String::new()));
    commit(ctx, deletions.chain([record]).collect()).await?;
    let ids = keys.iter().filter_map(|it| it.1.strip_prefix(TAKEN_PREFIX));
    Ok(ids.chain([id]).map(str::to_owned).collect())
}

/// Deletes the records of backups that no longer exist.
pub(crate) async fn remove(ctx: &ClusterClient, ids: &[String]) -> anyhow::Result<()> {
    if ids.is_empty() {
        return Ok(());
    }
    let deletions = (ids.iter()).map(|id| operation(format!("{TAKEN_PREFIX}{id}"), None));
    commit(ctx, deletions.collect()).await
}

/// Records the last complete backup, which `allot status` and the alerts read.
pub(crate) async fn set_last(ctx: &ClusterClient, file: &Path, bytes: u64) -> anyhow::Result<()> {
    let record = serde_json::json!({
        "finished_at": Timestamp::now().as_second(),
        "file": file.to_string_lossy(),
        "host": allotment_operator::host::hostname(),
        "bytes": bytes,
    });
    let record = operation(LAST_KEY.to_owned(), Some(record.to_string()));
    commit(ctx, vec![record]).await
}
