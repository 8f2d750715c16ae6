//! Reads [summaries](crate::summary), and waits for jobs.

use allotment_proto::internal::allot::{JobSelection, WaitJobsRequest};
use http::uri::PathAndQuery;
use tonic::{Code, Request, Response, Status, Streaming};

use super::failover::Reconnection;
use super::{BatchConnection, Connect};
use crate::internal::client::QueueCalls as _;
use crate::internal::protocol::{COMPLETING_HEADER, is_interrupted};
use crate::summary::{
    SUMMARIZE_PATH, SiteSummary, SummaryPage, SummaryRequest, USER_LIMITS_HEADER,
};

impl BatchConnection {
    /// All pages of a summary as one.
    pub async fn summarize(&self, request: SummaryRequest) -> anyhow::Result<SummaryPage> {
        self.read_summary(Request::new(request)).await
    }

    /// Like [`Self::summarize`], with a further row for each cancelled Slurm job whose processes are
    /// still ending. That row is in the phase `Stopping`, and has an end.
    pub async fn summarize_with_completing(
        &self,
        request: SummaryRequest,
    ) -> anyhow::Result<SummaryPage> {
        let mut request = Request::new(request);
        request.metadata_mut().insert(COMPLETING_HEADER, 1.into());
        self.read_summary(request).await
    }

    async fn read_summary(&self, request: Request<SummaryRequest>) -> anyhow::Result<SummaryPage> {
        self.read_pages(request).await.map_err(|status| {
            if status.code() != Code::Unimplemented {
                return self.call_error(&status);
            }
            anyhow::anyhow!(
                "the queue at {} is too old for arrays, dependencies, time limits and Slurm's \
                 commands; upgrade it",
                self.url
            )
        })
    }

    /// Whether the queue enforces the limits of users. Release 0.2.0 does not.
    pub async fn enforces_user_limits(&self) -> anyhow::Result<bool> {
        match self
            .request_summary(Request::new(SummaryRequest::default()))
            .await
        {
            Ok(response) => Ok(response.metadata().contains_key(USER_LIMITS_HEADER)),
            Err(status) if status.code() == Code::Unimplemented => Ok(false),
            Err(status) => Err(self.call_error(&status)),
        }
    }

    async fn request_summary(
        &self,
        request: Request<SummaryRequest>,
    ) -> Result<Response<Streaming<SummaryPage>>, Status> {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone())
            .max_decoding_message_size(allotment_proto::MESSAGE_LEN_MAX);
        let ready = grpc.ready().await;
        ready.map_err(|error| Status::unavailable(error.to_string()))?;
        let (path, codec) = (
            PathAndQuery::from_static(SUMMARIZE_PATH),
            tonic_prost::ProstCodec::<SummaryRequest, SummaryPage>::default(),
        );
        grpc.server_streaming(request, path, codec).await
    }

    async fn read_pages(&self, request: Request<SummaryRequest>) -> Result<SummaryPage, Status> {
        let response = self.request_summary(request).await?;
        let (mut pages, mut all) = (response.into_inner(), SummaryPage::default());
        while let Some(page) = pages.message().await? {
            all.clusters.extend(page.clusters);
            all.site = all.site.or(page.site);
        }
        Ok(all)
    }

    /// The agents and teams. It fails with a queue that would ignore [`crate::internal::job_options`].
    pub async fn site(&self) -> anyhow::Result<SiteSummary> {
        let request = SummaryRequest {
            site: true,
            ..SummaryRequest::default()
        };
        Ok(self.summarize(request).await?.site.unwrap_or_default())
    }

    /// Whether the last call failed only because its leader was lost or stepped down.
    pub fn can_resume(&self) -> bool {
        // A leader ends its streams with RESOURCE_EXHAUSTED when it steps down.
        (self.take_failure()).is_some_and(|status| {
            is_interrupted(&status) || status.code() == Code::ResourceExhausted
        })
    }
}

/// Repeats a call that changes nothing at the next leader, until it succeeds or fails otherwise.
pub async fn resuming<T>(
    queue: &dyn Connect,
    batch: &mut BatchConnection,
    call: impl AsyncFn(&mut BatchConnection, &mut Reconnection) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let mut reconnection = Reconnection::default();
    loop {
        match call(batch, &mut reconnection).await {
            Err(error) if batch.can_resume() => *batch = reconnection.after(queue, error).await?,
            result => return result,
        }
    }
}

/// Waits until all jobs of a cluster have ended.
pub async fn wait_for_cluster(
    queue: &dyn Connect,
    batch: &mut BatchConnection,
    cluster: u32,
) -> anyhow::Result<()> {
    resuming(queue, batch, async |batch, reconnection| {
        let selection = JobSelection {
            clusters: vec![cluster],
            ..JobSelection::default()
        };
        let events = batch.queue().wait_jobs(WaitJobsRequest { selection }).await;
        let mut events = events.map_err(|it| batch.call_error(&it))?.into_inner();
        *reconnection = Reconnection::default();
        while (events.message().await.map_err(|it| batch.call_error(&it))?).is_some() {}
        Ok(())
    })
    .await
}
