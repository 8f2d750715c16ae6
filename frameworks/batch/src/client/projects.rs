//! Stores the snapshots of projects in the queue.

use std::collections::BTreeSet;

use allotment_projects::digest::Digest;
use allotment_projects::snapshot::Snapshot;
use allotment_projects::task::ProjectGrant;
use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use http::uri::PathAndQuery;
use tonic::{Code, Request, Status};

use super::failover::Reconnection;
use super::{BatchConnection, Connect, user};
use crate::internal::project::{
    LIST_PATH, PRUNE_PATH, ProjectCall, ProjectReply, SnapshotView, UPLOAD_PATH,
};

/// How often the queue may report missing chunks. A prune or a takeover can make it ask again.
const ROUNDS_MAX: u32 = 5;

impl BatchConnection {
    async fn call_projects(
        &self,
        path: &'static str,
        call: ProjectCall,
    ) -> anyhow::Result<ProjectReply> {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone())
            .max_decoding_message_size(allotment_proto::MESSAGE_LEN_MAX);
        let send = async {
            (grpc.ready().await).map_err(|error| Status::unavailable(error.to_string()))?;
            let request = Request::new(ProjectCall {
                owner: user(),
                ..call
            });
            grpc.unary(
                request,
                PathAndQuery::from_static(path),
                tonic_prost::ProstCodec::default(),
            )
            .await
        };
        match send.await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) if status.code() == Code::Unimplemented => Err(anyhow!(
                "the queue at {} is too old for projects; upgrade it",
                self.url
            )),
            Err(status) => Err(self.call_error(&status)),
        }
    }

    /// The caller's stored snapshots.
    pub async fn list_snapshots(&self) -> anyhow::Result<Vec<SnapshotView>> {
        Ok(self
            .call_projects(LIST_PATH, ProjectCall::default())
            .await?
            .snapshots)
    }

    /// Deletes the caller's snapshots that no job or schedule needs, and returns them.
    pub async fn prune_snapshots(&self) -> anyhow::Result<Vec<SnapshotView>> {
        Ok(self
            .call_projects(PRUNE_PATH, ProjectCall::default())
            .await?
            .snapshots)
    }
}

/// Sends what the queue lacks of a snapshot, also through a change of leader. `on_progress` gets
/// the bytes that were sent so far.
pub async fn upload(
    queue: &dyn Connect,
    snapshot: &Snapshot,
    on_progress: &mut dyn FnMut(u64),
) -> anyhow::Result<ProjectGrant> {
    let batch = &mut queue.connect_for_retries().await?;
    upload_over(queue, batch, snapshot, on_progress).await
}

/// As [`upload`], over a connection that the caller has other uses for.
pub async fn upload_over(
    queue: &dyn Connect,
    batch: &mut BatchConnection,
    snapshot: &Snapshot,
    on_progress: &mut dyn FnMut(u64),
) -> anyhow::Result<ProjectGrant> {
    let mut reconnection = Reconnection::default();
    let manifest = Bytes::copy_from_slice(snapshot.manifest.encoded());
    let (mut wanted, mut sent_len, mut n_rounds) = (BTreeSet::new(), 0, 0);
    while n_rounds < ROUNDS_MAX {
        let chunks = snapshot.read_batch(&mut wanted)?;
        let len: usize = chunks.iter().map(Vec::len).sum();
        let call = ProjectCall {
            chunks: chunks.into_iter().map(Bytes::from).collect(),
            manifest: wanted.is_empty().then(|| manifest.clone()),
            ..ProjectCall::default()
        };
        let reply = match batch.call_projects(UPLOAD_PATH, call).await {
            Err(error) if batch.can_resume() => {
                *batch = reconnection.after(queue, error).await?;
                wanted.clear();
                continue;
            }
            reply => reply?,
        };
        reconnection = Reconnection::default();
        sent_len += len as u64;
        on_progress(sent_len);
        if let Some(grant) = reply.grant {
            return ProjectGrant::decode(&grant).context("the queue's reply is malformed");
        }
        n_rounds += u32::from(wanted.is_empty());
        wanted.extend(Digest::split(&reply.missing));
    }
    Err(anyhow!(
        "the upload was interrupted {ROUNDS_MAX} times; check `allot status` and try again"
    ))
}
