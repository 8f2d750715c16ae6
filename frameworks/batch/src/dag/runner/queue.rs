//! A queue client that survives restarts of the queue.

use std::time::Duration;

use allotment_proto::internal::allot::{
    JobActionRequest, JobClusterView, JobId, JobSelection, JobView, ListClustersRequest,
    ListHistoryRequest, ListHistoryResponse, ListJobsRequest, ReserveClustersRequest,
    ShowJobRequest,
};
use tonic::{Response, Status};

use crate::internal::client::QueueCalls as _;
use crate::internal::client::{BatchConnection, CommandOutput, Connect, QueueClient};
use crate::internal::protocol::is_interrupted;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct DagQueueClient<'a> {
    ctx: &'a dyn Connect,
    output: &'a dyn CommandOutput,
    pub(super) batch: BatchConnection,
}

/// A selection of one whole cluster.
pub(super) fn whole_cluster(cluster: u32) -> JobSelection {
    JobSelection {
        clusters: vec![cluster],
        ..JobSelection::default()
    }
}

impl<'a> DagQueueClient<'a> {
    /// Connects to the queue. A DAG that runs as a job retries until it succeeds. In the foreground
    /// the error is returned.
    pub(super) async fn connect(
        ctx: &'a dyn Connect,
        output: &'a dyn CommandOutput,
        is_job: bool,
    ) -> anyhow::Result<Self> {
        let mut has_warned = false;
        loop {
            match ctx.connect_for_retries().await {
                Err(error) if is_job => {
                    if !std::mem::replace(&mut has_warned, true) {
                        output.note(&format!("{error:#}"));
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                connected => return connected.map(|batch| Self { ctx, output, batch }),
            }
        }
    }

    /// Retries a call until the queue responds, with either success or an error.
    pub(super) async fn call<T>(
        &mut self,
        call: impl AsyncFn(&mut QueueClient) -> Result<Response<T>, Status>,
    ) -> anyhow::Result<Result<T, Status>> {
        let mut has_warned = false;
        loop {
            match call(&mut self.batch.queue()).await {
                Err(status) if is_interrupted(&status) => {}
                answer => return Ok(answer.map(Response::into_inner)),
            }
            if !std::mem::replace(&mut has_warned, true) {
                self.output.note(
                    "the queue is not responding; the DAG resumes when it is available again",
                );
            }
            if tokio::time::timeout(RETRY_INTERVAL, tokio::signal::ctrl_c())
                .await
                .is_ok()
            {
                anyhow::bail!("interrupted; run the same command again to resume the DAG");
            }
            if let Ok(batch) = self.ctx.connect_for_retries().await {
                self.batch = batch;
            }
        }
    }

    async fn call_or_fail<T>(
        &mut self,
        call: impl AsyncFn(&mut QueueClient) -> Result<Response<T>, Status>,
    ) -> anyhow::Result<T> {
        self.call(call)
            .await?
            .map_err(|status| self.batch.call_error(&status))
    }

    /// Reserves `n` cluster ids and returns the first.
    pub(super) async fn reserve(&mut self, n: usize) -> anyhow::Result<u32> {
        let request = ReserveClustersRequest {
            count: u32::try_from(n)?,
        };
        Ok(self
            .call_or_fail(async |client| client.reserve_clusters(request).await)
            .await?
            .first)
    }

    pub(super) async fn clusters(&mut self) -> anyhow::Result<Vec<JobClusterView>> {
        Ok(self
            .call_or_fail(async |client| client.list_clusters(ListClustersRequest {}).await)
            .await?
            .clusters)
    }

    /// All pages of the history in one, unless the request has a limit.
    pub(super) async fn history(
        &mut self,
        mut request: ListHistoryRequest,
    ) -> anyhow::Result<ListHistoryResponse> {
        let mut merged = ListHistoryResponse::default();
        loop {
            let page = self
                .call_or_fail(async |client| client.list_history(request.clone()).await)
                .await?;
            merged.next_since = merged.next_since.or(page.next_since);
            merged.jobs.extend(page.jobs);
            if !page.more || request.limit.is_some() {
                return Ok(merged);
            }
            request.before = page.next_before;
        }
    }

    /// The first unfinished job of a cluster, with its description. Waits for the queue.
    pub(super) async fn job(&mut self, cluster: u32) -> anyhow::Result<Option<JobView>> {
        let request = ListJobsRequest {
            selection: Some(whole_cluster(cluster)),
            whole: Some(true),
            limit: Some(1),
            ..ListJobsRequest::default()
        };
        let mut page = self
            .call_or_fail(async |client| client.list_jobs(request.clone()).await)
            .await?;
        Ok(page.jobs.pop())
    }

    /// The first job of a cluster, if the queue answers now.
    pub(super) async fn first_job(&mut self, cluster: u32) -> Option<JobView> {
        let job = JobId { cluster, proc: 0 };
        self.batch
            .queue()
            .show_job(ShowJobRequest { job })
            .await
            .ok()
            .map(Response::into_inner)
    }

    /// Removes the remaining jobs of a cluster. Errors are ignored because it may have just ended.
    pub(super) async fn remove(&mut self, cluster: u32) -> anyhow::Result<()> {
        let request = JobActionRequest {
            selection: whole_cluster(cluster),
            reason: Some("removed by its DAG".to_owned()),
            ..JobActionRequest::default()
        };
        self.call(async |client| client.remove_jobs(request.clone()).await)
            .await
            .map(drop)
    }
}
