//! Changes the time limit of jobs, in the queue and on the agents that run them.

use std::time::Duration;

use allotment_framework_sdk::runtime;
use allotment_framework_sdk::security::{Pool, PrincipalKind, Right};
use allotment_proto::internal::allot::{JobActionResponse, JobSelection, JobSpec};
use allotment_types::FrameworkId;
use axum::body::Body;
use futures_util::{StreamExt as _, stream};
use http::StatusCode;
use tonic::{Response, Status};

use super::QueueRequest;
use super::permissions::QueueCaller;
use super::serve::QueueServer;
use crate::internal::core::time_limits::LimitedRun;
use crate::internal::job_options::{self, TIME_LIMIT};

const TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of concurrent requests.
const PARALLEL: usize = 64;

/// The text of the time limit among changes, as an attribute or as the option.
pub(super) fn requested(changes: &JobSpec) -> Option<String> {
    if let Some(seconds) = job_options::of(changes).time_limit_seconds {
        return Some(seconds.to_string());
    }
    let lists = [&changes.attributes, &changes.policies]
        .into_iter()
        .flatten();
    let limit =
        (lists.flat_map(|list| &list.items)).find(|it| it.name.eq_ignore_ascii_case(TIME_LIMIT))?;
    Some(limit.value.trim().to_owned())
}

/// Tells an agent. Returns why that has failed.
async fn send(agents: &Pool, framework: &FrameworkId, run: &LimitedRun) -> Option<String> {
    let seconds = run
        .remaining
        .map(|it| u32::try_from(it.as_millis().div_ceil(1000)).unwrap_or(u32::MAX));
    let body = serde_json::json!({
        "framework_id": framework.as_str(),
        "task_id": run.task.as_str(),
        "remaining_seconds": seconds,
    });
    let request = http::Request::post(format!("{}/time-limit", run.agent_url));
    let response = match request.body(Body::from(body.to_string())) {
        Ok(request) => tokio::time::timeout(TIMEOUT, agents.request(request)).await,
        Err(error) => return Some(error.to_string()),
    };
    match response {
        Ok(Ok(response)) => match response.status() {
            status if status.is_success() => None,
            StatusCode::CONFLICT => Some("does not run it now".to_owned()),
            StatusCode::NOT_FOUND => Some("is too old for that; upgrade it".to_owned()),
            status => Some(format!("has answered {status}")),
        },
        Ok(Err(_)) | Err(_) => Some("does not respond".to_owned()),
    }
}

impl QueueServer {
    /// Applies changes that set the time limit to `text`.
    pub(super) async fn edit_time_limit(
        &self,
        caller: &QueueCaller,
        selection: JobSelection,
        (mut changes, text): (JobSpec, &str),
    ) -> Result<Response<JobActionResponse>, Status> {
        let selected = selection.clone();
        let shortest = self
            .inspect(move |core| core.shortest_time_limit(&selected))
            .await?;
        let is_option = job_options::of(&changes).time_limit_seconds.is_some();
        let Some(shortest) = shortest.or_else(|| is_option.then_some(u32::MAX)) else {
            return self
                .change_jobs(QueueRequest::Edit(selection, Box::new(changes)))
                .await;
        };
        let seconds: u32 = text.parse().map_err(|_| {
            Status::invalid_argument(format!(
                "{text:?} is not a valid TimeLimit; give a number of seconds, or 0 for no limit"
            ))
        })?;
        let limit = Some(seconds).filter(|n| *n > 0);
        // Other jobs have been scheduled around the old limit.
        if limit.unwrap_or(u32::MAX) > shortest && caller.check_permission(Right::Operate).is_err()
        {
            return Err(Status::permission_denied(format!(
                "only an operator can raise the time limit of a running job; ask one, or give at most {shortest} seconds"
            )));
        }
        for list in [&mut changes.attributes, &mut changes.policies]
            .into_iter()
            .flatten()
        {
            list.items
                .retain(|it| !it.name.eq_ignore_ascii_case(TIME_LIMIT));
        }
        job_options::of_mut(&mut changes).time_limit_seconds = Some(seconds);
        changes.runtime_seconds = Some(seconds.into());
        let edit = QueueRequest::Edit(selection.clone(), Box::new(changes));
        let response = self.change_jobs(edit).await?;
        self.send_time_limits(selection).await.map(|()| response)
    }

    async fn send_time_limits(&self, selection: JobSelection) -> Result<(), Status> {
        let runs = self.inspect(move |core| {
            (
                core.framework().cloned(),
                core.limited_runs(runtime::now(), &selection),
            )
        });
        let (Some(framework), runs) = runs.await? else {
            return Ok(());
        };
        let agents = Pool::new(self.credentials.dial(PrincipalKind::Agent).within(TIMEOUT));
        let mut requests = Vec::new();
        for run in runs {
            let (agents, framework) = (&agents, &framework);
            requests.push(async move {
                send(agents, framework, &run)
                    .await
                    .map(|problem| (run, problem))
            });
        }
        let answers = stream::iter(requests).buffer_unordered(PARALLEL);
        let failures = Vec::from_iter(answers.collect::<Vec<_>>().await.into_iter().flatten());
        let Some((run, problem)) = failures.first() else {
            return Ok(());
        };
        Err(Status::failed_precondition(format!(
            "the time limit is stored, but {} run(s) keep the old one: the agent of job {} at {} \
             {problem}; repeat the command",
            failures.len(),
            run.job,
            run.agent_url
        )))
    }
}
