//! The batch queue: clusters, their jobs and the jobs' output.

use allotment_proto::ANSWER_LEN_MAX;
use allotment_proto::allot::batch_client::BatchClient;
use allotment_proto::allot::{self, JobClusterView, JobId, JobSelection, JobView};
use axum::Json;
use axum::extract::Query;
use serde::Deserialize;
use serde_json::json;
use tonic::transport::Channel;

use super::Visit;
use super::problem::{Answer, Problem};
use super::remote::Remote;
use crate::model::listing::Filter;

/// The number of jobs per page.
const ROWS: u32 = 100;
/// How much of the end of an output is shown, and the most that is read to reach it.
const OUTPUT_SHOWN: usize = 64 << 10;
const OUTPUT_READ: u64 = 16 << 20;

/// Selects a job, a cluster, or all jobs.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Jobs {
    cluster: Option<u32>,
    proc: Option<u32>,
    /// `idle`, `running`, `held`, or `ended`.
    state: Option<String>,
    /// The `next` value of the previous page.
    after: Option<u64>,
    stderr: bool,
}

impl Jobs {
    fn one(&self) -> Result<JobId, Problem> {
        let named = self
            .cluster
            .zip(self.proc)
            .map(|(cluster, proc)| JobId { cluster, proc });
        named.ok_or_else(|| Problem::invalid("no job is specified; set cluster and proc"))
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

struct Queue {
    batch: Remote,
    client: BatchClient<Channel>,
}

impl Queue {
    async fn of(visit: &Visit) -> Result<Self, Problem> {
        let batch = visit.framework("batch").await?;
        let client =
            BatchClient::new(batch.channel().await?).max_decoding_message_size(ANSWER_LEN_MAX);
        Ok(Self { batch, client })
    }

    async fn clusters(&mut self) -> Result<Vec<JobClusterView>, Problem> {
        let asked = self.batch.asks(allot::ListClustersRequest::default());
        Ok(self
            .client
            .list_clusters(asked)
            .await?
            .into_inner()
            .clusters)
    }

    /// A page of jobs, and the cursor of the next page.
    async fn jobs(
        &mut self,
        jobs: &Jobs,
        limit: u32,
    ) -> Result<(Vec<JobView>, Option<u64>), Problem> {
        if jobs.state.as_deref() == Some("ended") {
            let asked = self.batch.asks(allot::ListHistoryRequest {
                selection: jobs.selection(),
                before: jobs.after,
                limit: Some(limit),
                ..Default::default()
            });
            let page = self.client.list_history(asked).await?.into_inner();
            return Ok((page.jobs, page.next_before.filter(|_| page.more)));
        }
        let after = jobs.after.and_then(|proc| u32::try_from(proc).ok());
        let asked = self.batch.asks(allot::ListJobsRequest {
            selection: jobs.selection(),
            states: jobs.state.iter().cloned().collect(),
            after: jobs
                .cluster
                .zip(after)
                .map(|(cluster, proc)| JobId { cluster, proc }),
            limit: Some(limit),
            ..Default::default()
        });
        let page = self.client.list_jobs(asked).await?.into_inner();
        let next = page
            .jobs
            .last()
            .filter(|_| page.more)
            .map(|last| last.proc.into());
        Ok((page.jobs, next))
    }

    async fn why(&mut self, job: JobId) -> Result<allot::WhyJobResponse, Problem> {
        let asked = self.batch.asks(allot::ShowJobRequest { job });
        Ok(self.client.why_job(asked).await?.into_inner())
    }
}

pub(super) async fn clusters(
    visit: Visit,
    Query(filter): Query<Filter>,
    Query(jobs): Query<Jobs>,
) -> Answer {
    let mut clusters = Queue::of(&visit).await?.clusters().await?;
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

pub(super) async fn list(visit: Visit, Query(jobs): Query<Jobs>) -> Answer {
    let (rows, next) = Queue::of(&visit).await?.jobs(&jobs, ROWS).await?;
    Ok(Json(json!({ "rows": rows, "next": next })))
}

pub(super) async fn job(visit: Visit, Query(jobs): Query<Jobs>) -> Answer {
    Ok(Json(json!(
        Queue::of(&visit).await?.why(jobs.one()?).await?
    )))
}

#[derive(Debug, Deserialize)]
pub(super) struct Graph {
    /// The cluster of the DAGMan job, or of one of its nodes.
    cluster: u32,
}

pub(super) async fn dag(visit: Visit, Query(Graph { cluster }): Query<Graph>) -> Answer {
    let Queue { batch, mut client } = Queue::of(&visit).await?;
    let dag = client.show_dag(batch.asks(allot::ShowDagRequest { cluster }));
    Ok(Json(json!(dag.await?.into_inner())))
}

pub(super) async fn output(visit: Visit, Query(jobs): Query<Jobs>) -> Answer {
    let Queue { batch, mut client } = Queue::of(&visit).await?;
    let asked = allot::ReadJobLogRequest {
        job: jobs.one()?,
        stderr: jobs.stderr,
        follow: false,
    };
    let mut chunks = client.read_job_log(batch.asks(asked)).await?.into_inner();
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
pub(super) enum Action {
    Hold,
    Release,
    Remove,
}

pub(super) async fn act(
    visit: Visit,
    Query(jobs): Query<Jobs>,
    Json(action): Json<Action>,
) -> Answer {
    let selection = jobs
        .selection()
        .ok_or_else(|| Problem::invalid("no cluster is specified"))?;
    let Queue { batch, mut client } = Queue::of(&visit).await?;
    let asked = batch.asks(allot::JobActionRequest {
        selection,
        reason: None,
        ..allot::JobActionRequest::default()
    });
    let done = match action {
        Action::Hold => client.hold_jobs(asked).await,
        Action::Release => client.release_jobs(asked).await,
        Action::Remove => client.remove_jobs(asked).await,
    };
    Ok(Json(json!({ "changed": done?.into_inner().changed })))
}
