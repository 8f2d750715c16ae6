//! A stack's jobs in the batch queue. Their clusters have the resource's name as batch name.

use std::collections::BTreeMap;
use std::path::Path;

use allotment_batch::internal::client::BatchConnection;
use allotment_batch::internal::client::QueueCalls as _;
use allotment_batch::internal::client::failover::submit_request;
use allotment_batch::internal::submit::{self, LocalSubmitEnvironment};
use allotment_operator::ClusterClient;
use allotment_operator::failure::CliError;
use allotment_operator::rpc::{self, PeerComponent};
use allotment_proto::internal::allot::{
    ClusterSubmission, JobActionRequest, JobClusterView, JobSelection, ListClustersRequest,
    ListJobsRequest, ReserveClustersRequest, WaitJobsRequest,
};
use anyhow::{anyhow, ensure};
use serde::Deserialize as _;
use serde_json::Value;

use super::resources::{ObservedResources, RecordsByName};
use super::session::StackSession;
use crate::engine::{Observed, StackRecord, StackResourceHealth};
use crate::placeholder::PlaceholderValues;
use crate::{Resource, Stack, StackJob, StackResourceKind};

fn selection(clusters: Vec<u32>) -> JobSelection {
    JobSelection {
        clusters,
        ..JobSelection::default()
    }
}

/// The clusters of a job, numbered from `first`, and its submit file's warnings.
fn clusters(
    name: &str,
    spec: &Value,
    directory: &Path,
    first: u32,
) -> anyhow::Result<(Vec<ClusterSubmission>, Vec<String>)> {
    let (job, owner) = (
        StackJob::deserialize(spec)?,
        allotment_operator::host::user(),
    );
    if let Some(text) = &job.submit {
        let machine = LocalSubmitEnvironment::new(directory.to_owned(), jiff::Timestamp::now());
        let read = submit::expand(text, name, &owner, first, &machine)
            .map_err(|error| anyhow!("its submit file, {error}"))?;
        return Ok((read.clusters, read.warnings));
    }
    let mut cluster =
        allotment_batch::internal::command_job::submission(job.into_command(), owner)?;
    cluster.cluster = Some(first);
    Ok((vec![cluster], Vec::new()))
}

/// Reads all submit files. `plan` does not, because a submit file can run commands.
pub fn check(
    ctx: &ClusterClient,
    stack: &Stack,
    directory: &Path,
    values: &PlaceholderValues,
) -> Result<(), CliError> {
    for Resource { name, spec, .. } in stack
        .resources
        .iter()
        .filter(|it| it.kind == StackResourceKind::Job)
    {
        let read = clusters(name, &values.show_all(spec), directory, 1);
        let (_, warnings) = read.map_err(|error| {
            CliError::Usage(format!(
                "nothing was changed, because job {name} is invalid: {error:#}"
            ))
        })?;
        warnings
            .iter()
            .for_each(|warning| ctx.note(&format!("job {name}: {warning}")));
    }
    Ok(())
}

async fn connect(ctx: &ClusterClient) -> anyhow::Result<BatchConnection> {
    let url = ctx.batch_url().await?;
    let channel = rpc::connect(PeerComponent::Batch, &url).await?;
    Ok(BatchConnection::new(channel, url, |url, status| {
        rpc::call_error(PeerComponent::Batch, url, status)
    }))
}

async fn queued(batch: &mut BatchConnection) -> anyhow::Result<BTreeMap<u32, JobClusterView>> {
    let listed = batch.queue().list_clusters(ListClustersRequest {}).await;
    let listed = listed
        .map_err(|status| batch.call_error(&status))?
        .into_inner();
    Ok(listed
        .clusters
        .into_iter()
        .map(|it| (it.cluster, it))
        .collect())
}

/// The health of a job cluster, or `None` if it was never submitted.
async fn health(
    batch: &mut BatchConnection,
    id: u32,
    queued: Option<&JobClusterView>,
) -> anyhow::Result<Option<StackResourceHealth>> {
    let failed = |n, total| {
        StackResourceHealth::Failed(format!(
            "{n} of {total} jobs have failed; see `allot job history {id}` and `allot job logs {id}.0`"
        ))
    };
    let Some(cluster) = queued else {
        let events = match batch
            .queue()
            .wait_jobs(WaitJobsRequest {
                selection: selection(vec![id]),
            })
            .await
        {
            Err(status) if status.code() == tonic::Code::NotFound => return Ok(None),
            other => other.map_err(|status| batch.call_error(&status))?,
        };
        let first = events
            .into_inner()
            .message()
            .await
            .map_err(|status| batch.call_error(&status))?
            .unwrap_or_default();
        return Ok(Some(match first.failed_before() {
            0 if first.ended_before == first.total => StackResourceHealth::Ready,
            0 => StackResourceHealth::Waiting("it is being submitted".to_owned()),
            n => failed(n, first.total()),
        }));
    };
    if cluster.held > 0 {
        let request = ListJobsRequest {
            selection: Some(selection(vec![id])),
            states: vec!["held".to_owned()],
            limit: Some(1),
            ..ListJobsRequest::default()
        };
        let held = batch
            .queue()
            .list_jobs(request)
            .await
            .map_err(|status| batch.call_error(&status))?
            .into_inner()
            .jobs;
        if let Some(job) = held.first() {
            return Ok(Some(StackResourceHealth::Failed(format!(
                "job {id}.{} is held: {}",
                job.proc,
                job.reason()
            ))));
        }
    }
    Ok(Some(match cluster.failed {
        0 => StackResourceHealth::Waiting(format!(
            "{} of {} jobs have finished and {} run; see `allot job list {id}`",
            cluster.completed, cluster.total, cluster.running
        )),
        n => failed(n, cluster.total),
    }))
}

impl StackSession<'_> {
    /// The account that a user's jobs in this stack are charged to.
    pub(super) fn account_of(&self, user: &str) -> Option<String> {
        let team = self.name.team()?;
        Some(format!("{team}.{}", user.replace('.', "_")))
    }

    pub(super) async fn jobs(
        &self,
        wanted: &RecordsByName<'_>,
    ) -> anyhow::Result<ObservedResources> {
        let mut batch = connect(self.ctx).await?;
        let (queued, mut found) = (queued(&mut batch).await?, Vec::new());
        for (name, record) in wanted {
            let mut all = Vec::new();
            for id in record
                .clusters
                .iter()
                .filter(|id| queued.get(id).is_none_or(|it| it.batch_name == *name))
            {
                all.extend(health(&mut batch, *id, queued.get(id)).await?);
            }
            let worst = all.into_iter().max_by_key(|it| {
                (
                    matches!(it, StackResourceHealth::Failed(_)),
                    *it != StackResourceHealth::Ready,
                )
            });
            found.extend(worst.map(|health| {
                (
                    (*name).to_owned(),
                    Observed {
                        health,
                        ..Observed::default()
                    },
                )
            }));
        }
        Ok(found)
    }

    pub(super) async fn reserve_clusters(
        &self,
        job: &Resource,
        spec: &Value,
    ) -> anyhow::Result<Vec<u32>> {
        let count = u32::try_from(clusters(&job.name, spec, &self.files.directory, 1)?.0.len())?;
        let batch = connect(self.ctx).await?;
        let reserved = batch
            .queue()
            .reserve_clusters(ReserveClustersRequest { count })
            .await;
        let first = reserved
            .map_err(|status| batch.call_error(&status))?
            .into_inner()
            .first;
        Ok((first..).take(count as usize).collect())
    }

    pub(super) async fn submit(&self, record: &StackRecord, spec: &Value) -> anyhow::Result<()> {
        let (name, first) = (
            &record.resource.name,
            record.clusters.first().copied().unwrap_or(0),
        );
        let (mut clusters, _) = clusters(name, spec, &self.files.directory, first)?;
        ensure!(
            clusters.len() == record.clusters.len(),
            "its submit file gives other clusters each time it is read"
        );
        for cluster in &mut clusters {
            cluster.batch_name.clone_from(name);
            let account = self.account_of(&cluster.owner);
            cluster.template.accounting_group =
                cluster.template.accounting_group.take().or(account);
        }
        let batch = connect(self.ctx).await?;
        match batch.queue().submit_jobs(submit_request(clusters)).await {
            Err(status) if status.code() != tonic::Code::AlreadyExists => {
                Err(batch.call_error(&status))
            }
            _ => Ok(()),
        }
    }

    /// Removes only the clusters that have the job's name, regardless of the IDs in the record.
    pub(super) async fn remove_jobs(&self, record: &StackRecord) -> anyhow::Result<()> {
        let mut batch = connect(self.ctx).await?;
        let queued = queued(&mut batch).await?;
        let is_own = |id: &u32| {
            queued
                .get(id)
                .is_some_and(|it| it.batch_name == record.resource.name)
        };
        let stack_clusters: Vec<u32> = record.clusters.iter().copied().filter(is_own).collect();
        if stack_clusters.is_empty() {
            return Ok(());
        }
        let reason = Some(format!("by stack {}", self.name));
        let removed = batch
            .queue()
            .remove_jobs(JobActionRequest {
                selection: selection(stack_clusters),
                reason,
                ..JobActionRequest::default()
            })
            .await;
        removed
            .map(drop)
            .map_err(|status| batch.call_error(&status))
    }
}
