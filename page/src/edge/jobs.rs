//! The batch queue: clusters, their jobs and the jobs' output.

use allotment_proto::ANSWER_LEN_MAX;
use allotment_proto::allot::batch_client::BatchClient;
use allotment_proto::allot::{self, JobClusterView, JobId, JobSelection, JobView};
use axum::Json;
use axum::extract::Query;
use serde::Deserialize;
use serde_json::json;
use tonic::transport::Channel;

use super::WebUiRequest;
use super::problem::{WebUiError, WebUiResult};
use super::remote::RemoteComponent;
use crate::model::listing::ListFilter;

/// The number of jobs per page.
const ROWS: u32 = 100;
/// How much of the end of an output is shown, and the most that is read to reach it.
const OUTPUT_SHOWN: usize = 64 << 10;
const OUTPUT_READ: u64 = 16 << 20;

/// Selects a job, a cluster, or all jobs.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct JobsQuery {
    cluster: Option<u32>,
    proc: Option<u32>,
    /// `idle`, `running`, `held`, or `ended`.
    state: Option<String>,
    /// The `next` value of the previous page.
    after: Option<u64>,
    stderr: bool,
}

impl JobsQuery {
    fn one(&self) -> Result<JobId, WebUiError> {
        let named = self
            .cluster
            .zip(self.proc)
            .map(|(cluster, proc)| JobId { cluster, proc });
        named.ok_or_else(|| WebUiError::invalid("no job is specified; set cluster and proc"))
    }

    fn selection(&self) -> Option<JobSelection> {
        let mut selection = JobSelection::default();
        match self.one() {
            Ok(job) => selection.jobs.push(job),
            Err(_) => selection.clusters.push(self.cluster?),
        }
        Some(selection)
    }
}

struct BatchQueueClient {
    batch: RemoteComponent,
    client: BatchClient<Channel>,
}

impl BatchQueueClient {
    async fn of(visit: &WebUiRequest) -> Result<Self, WebUiError> {
        let batch = visit.framework("batch").await?;
        let client =
            BatchClient::new(batch.channel().await?).max_decoding_message_size(ANSWER_LEN_MAX);
        Ok(Self { batch, client })
    }

    async fn clusters(&mut self) -> Result<Vec<JobClusterView>, WebUiError> {
        let request = self.batch.request(allot::ListClustersRequest::default());
        Ok(self
            .client
            .list_clusters(request)
            .await?
            .into_inner()
            .clusters)
    }

    /// A page of jobs, and the cursor of the next page.
    async fn jobs(
        &mut self,
        jobs: &JobsQuery,
        limit: u32,
    ) -> Result<(Vec<JobView>, Option<u64>), WebUiError> {
        if jobs.state.as_deref() == Some("ended") {
            let request = self.batch.request(allot::ListHistoryRequest {
                selection: jobs.selection(),
                before: jobs.after,
                limit: Some(limit),
                ..Default::default()
            });
            let page = self.client.list_history(request).await?.into_inner();
            return Ok((page.jobs, page.next_before.filter(|_| page.more)));
        }
        let after = jobs.after.and_then(|proc| u32::try_from(proc).ok());
        let request = self.batch.request(allot::ListJobsRequest {
            selection: jobs.selection(),
            states: jobs.state.iter().cloned().collect(),
            after: jobs
                .cluster
                .zip(after)
                .map(|(cluster, proc)| JobId { cluster, proc }),
            limit: Some(limit),
            ..Default::default()
        });
        let page = self.client.list_jobs(request).await?.into_inner();
        let next = page
            .jobs
            .last()
            .filter(|_| page.more)
            .map(|last| last.proc.into());
        Ok((page.jobs, next))
    }

    async fn why(&mut self, job: JobId) -> Result<allot::WhyJobResponse, WebUiError> {
        let request = self.batch.request(allot::ShowJobRequest { job });
        Ok(self.client.why_job(request).await?.into_inner())
    }
}

pub(super) async fn clusters(
    visit: WebUiRequest,
    Query(filter): Query<ListFilter>,
    Query(jobs): Query<JobsQuery>,
) -> WebUiResult {
    let mut clusters = BatchQueueClient::of(&visit).await?.clusters().await?;
    clusters.retain(|c| {
        let in_state = match filter.state.as_str() {
            "idle" => c.idle,
            "running" => c.running,
            "held" => c.held,
            "failed" => c.failed,
            _ => c.total,
        };
        in_state > 0
            && jobs.cluster.is_none_or(|wanted| wanted == c.cluster)
            && filter
                .text
                .are_in(&[&c.cluster.to_string(), &c.owner, &c.batch_name, &c.command])
    });
    Ok(Json(filter.page(&clusters, |cluster| json!(cluster))))
}

pub(super) async fn list(visit: WebUiRequest, Query(jobs): Query<JobsQuery>) -> WebUiResult {
    let (rows, next) = BatchQueueClient::of(&visit)
        .await?
        .jobs(&jobs, ROWS)
        .await?;
    Ok(Json(json!({ "rows": rows, "next": next })))
}

pub(super) async fn job(visit: WebUiRequest, Query(jobs): Query<JobsQuery>) -> WebUiResult {
    Ok(Json(json!(
        BatchQueueClient::of(&visit).await?.why(jobs.one()?).await?
    )))
}

#[derive(Debug, Deserialize)]
pub(super) struct DagQuery {
    /// The cluster of the DAGMan job, or of one of its nodes.
    cluster: u32,
}

pub(super) async fn dag(
    visit: WebUiRequest,
    Query(DagQuery { cluster }): Query<DagQuery>,
) -> WebUiResult {
    let BatchQueueClient { batch, mut client } = BatchQueueClient::of(&visit).await?;
    let dag = client.show_dag(batch.request(allot::ShowDagRequest { cluster }));
    Ok(Json(json!(dag.await?.into_inner())))
}

pub(super) async fn output(visit: WebUiRequest, Query(jobs): Query<JobsQuery>) -> WebUiResult {
    let BatchQueueClient { batch, mut client } = BatchQueueClient::of(&visit).await?;
    let request = allot::ReadJobLogRequest {
        job: jobs.one()?,
        stderr: jobs.stderr,
        follow: false,
    };
    let mut chunks = client
        .read_job_log(batch.request(request))
        .await?
        .into_inner();
    let (mut end, mut read) = (Vec::new(), 0);
    while read < OUTPUT_READ
        && let Some(chunk) = chunks.message().await?
    {
        read += chunk.data.len() as u64;
        end.extend(chunk.data);
        end.drain(..end.len().saturating_sub(OUTPUT_SHOWN));
    }
    Ok(Json(
        json!({ "text": String::from_utf8_lossy(&end), "whole": read == end.len() as u64 }),
    ))
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum WebJobAction {
    Hold,
    Release,
    Remove,
}

pub(super) async fn act(
    visit: WebUiRequest,
    Query(jobs): Query<JobsQuery>,
    Json(action): Json<WebJobAction>,
) -> WebUiResult {
    let selection = jobs
        .selection()
        .ok_or_else(|| WebUiError::invalid("no cluster is specified"))?;
    let BatchQueueClient { batch, mut client } = BatchQueueClient::of(&visit).await?;
    let request = batch.request(allot::JobActionRequest {
        selection,
        reason: None,
        ..allot::JobActionRequest::default()
    });
    let done = match action {
        WebJobAction::Hold => client.hold_jobs(request).await,
        WebJobAction::Release => client.release_jobs(request).await,
        WebJobAction::Remove => client.remove_jobs(request).await,
    };
    Ok(Json(json!({ "changed": done?.into_inner().changed })))
}
