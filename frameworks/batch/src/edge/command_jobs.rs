//! `POST /v1/jobs`: submits a command as jobs, for callers without gRPC, such as the web UI.

use allotment_framework_sdk::runtime::{Failure, Leader};
use allotment_framework_sdk::security::{AuthContext, Caller};
use allotment_proto::internal::allot::SubmitJobsRequest;
use axum::body::Bytes;
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::{Value, json};

use super::permissions::QueueCaller;
use super::schedules::{invalid, parse};
use super::service::BatchQueueService;
use crate::internal::command_job::CommandJob;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CommandSubmission {
    /// The batch name.
    #[serde(default)]
    name: String,
    job: CommandJob,
}

pub(super) async fn submit(
    leader: Leader<BatchQueueService>,
    Extension(caller): Extension<Caller>,
    Extension(auth): Extension<AuthContext>,
    body: Bytes,
) -> Result<Json<Value>, Failure> {
    let server = &leader.state;
    let caller = QueueCaller::new(caller, None, &server.rules);
    caller.check_permission(allotment_framework_sdk::security::Right::Run)?;
    let CommandSubmission { name, job } = parse(&body)?;
    if job.command.is_empty() && job.image.is_none() {
        return Err(invalid(&"the job has nothing to run; set its command or image").into());
    }
    let owner = caller.name().unwrap_or(&server.rules.user).to_owned();
    let mut cluster =
        crate::internal::command_job::submission(job, owner).map_err(|error| invalid(&error))?;
    cluster.batch_name = name;
    let request = SubmitJobsRequest {
        clusters: vec![cluster],
    };
    let submitted = server.submit(caller, Some(auth), None, request).await;
    let clusters = submitted
        .map_err(super::schedules::without_retry)?
        .into_inner()
        .clusters;
    let (cluster, jobs) = clusters.first().map(|it| (it.cluster, it.jobs)).unzip();
    Ok(Json(json!({ "cluster": cluster, "jobs": jobs })))
}
