//! The calls that only Slurm's commands make.

use allotment_proto::internal::allot::{JobActionResponse, JobId};
use http::uri::PathAndQuery;
use tonic::{Code, Request, Status};

use super::BatchConnection;
use crate::slurm_api::{
    CAN_MAIL_PATH, JOBS_MAX, LIST_STEPS_PATH, REQUEUE_PATH, RequeueRequest, StepsRequest,
    StepsResponse,
};

impl BatchConnection {
    /// `None` from a queue that is too old for the method.
    async fn unary<T, U>(&self, path: &'static str, request: T) -> anyhow::Result<Option<U>>
    where
        T: prost::Message + 'static,
        U: prost::Message + Default + 'static,
    {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone())
            .max_decoding_message_size(allotment_proto::MESSAGE_LEN_MAX);
        let (path, codec) = (
            PathAndQuery::from_static(path),
            tonic_prost::ProstCodec::default(),
        );
        let response = match grpc.ready().await {
            Ok(()) => grpc.unary(Request::new(request), path, codec).await,
            Err(error) => Err(Status::unavailable(error.to_string())),
        };
        match response {
            Ok(response) => Ok(Some(response.into_inner())),
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            Err(status) => Err(self.call_error(&status)),
        }
    }

    /// Returns finished jobs of `sbatch` to the queue, as held jobs if `holds` is set.
    pub async fn requeue_finished(&self, jobs: &[JobId], holds: bool) -> anyhow::Result<()> {
        for jobs in jobs.chunks(JOBS_MAX).map(<[_]>::to_vec) {
            let done: Option<JobActionResponse> =
                (self.unary(REQUEUE_PATH, RequeueRequest { jobs, holds })).await?;
            anyhow::ensure!(
                done.is_some(),
                "the queue at {} is too old to requeue finished jobs; upgrade it",
                self.url
            );
        }
        Ok(())
    }

    /// What the supervisor of each job has reported about its steps.
    pub async fn step_pages(&self, jobs: &[JobId]) -> anyhow::Result<Vec<Vec<String>>> {
        let mut all = Vec::with_capacity(jobs.len());
        while all.len() < jobs.len() {
            let jobs = jobs[all.len()..].iter().take(JOBS_MAX).copied().collect();
            let response: Option<StepsResponse> =
                self.unary(LIST_STEPS_PATH, StepsRequest { jobs }).await?;
            match response.filter(|it| !it.jobs.is_empty()) {
                Some(response) => all.extend(response.jobs.into_iter().map(|it| it.pages)),
                None => break,
            }
        }
        all.resize(jobs.len(), Vec::new());
        Ok(all)
    }

    /// Whether the queue can send the mails of jobs.
    pub async fn can_mail(&self) -> anyhow::Result<bool> {
        Ok(self.unary(CAN_MAIL_PATH, ()).await?.unwrap_or(false))
    }
}
