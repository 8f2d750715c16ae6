//! Asks the services and batch frameworks to explain an app or a job.

use allotment_proto::allot::batch_client::BatchClient;
use allotment_proto::allot::{
    JobId, JobSelection, JobView, ListJobsRequest, ShowJobRequest, WhyJobResponse,
};
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;

use crate::ClusterClient;
use crate::apps::{self, AppsRequest};
use crate::failure::CliError;
use crate::rpc::{self, PeerComponent};

/// The services framework's explanation of an app.
#[derive(Debug, Serialize, Deserialize)]
pub struct WhyApp {
    pub lines: Vec<String>,
    #[serde(flatten)]
    rest: serde_json::Map<String, serde_json::Value>,
}

pub async fn why_app(ctx: &ClusterClient, id: &str) -> anyhow::Result<WhyApp> {
    let url = ctx.services_url().await?;
    apps::send(&url, &AppsRequest::why(id), None).await?.json()
}

/// Explains one job. Without `proc`, explains the first job of the job cluster (the jobs of one
/// submission) that is not running.
pub async fn why_job(
    ctx: &ClusterClient,
    (cluster, proc): (u32, Option<u32>),
) -> anyhow::Result<(JobId, WhyJobResponse)> {
    let url = ctx.batch_url().await?;
    let refused = |status: tonic::Status| rpc::call_error(PeerComponent::Batch, &url, &status);
    let mut batch = BatchClient::new(rpc::connect(PeerComponent::Batch, &url).await?)
        .max_decoding_message_size(allotment_proto::MESSAGE_LEN_MAX);
    let proc = match proc {
        Some(proc) => proc,
        None => {
            first_waiting_job(&mut batch, cluster)
                .await
                .map_err(refused)?
                .ok_or_else(|| {
                    CliError::NotFound(format!(
                        "cluster {cluster} has no unfinished job; see `allot job history`"
                    ))
                })?
                .proc
        }
    };
    let job_id = JobId { cluster, proc };
    let request = ShowJobRequest { job: job_id };
    let answer = batch.why_job(request).await.map_err(refused)?;
    Ok((job_id, answer.into_inner()))
}

/// The first job of the cluster that is not running, else the first that is.
async fn first_waiting_job(
    batch: &mut BatchClient<Channel>,
    cluster: u32,
) -> Result<Option<JobView>, tonic::Status> {
    for states in [&["held", "idle"][..], &[]] {
        let request = ListJobsRequest {
            selection: Some(JobSelection {
                clusters: vec![cluster],
                ..Default::default()
            }),
            states: states.iter().map(|state| (*state).to_owned()).collect(),
            limit: Some(1),
            ..Default::default()
        };
        let jobs = batch.list_jobs(request).await?.into_inner().jobs;
        if let Some(job) = jobs.into_iter().next() {
            return Ok(Some(job));
        }
    }
    Ok(None)
}
