//! Polls agents for the resource usage of long runs.

use std::convert::Infallible;
use std::time::Duration;

use allotment_framework_sdk::security::{Pool, PrincipalKind};
use allotment_types::{FrameworkId, TaskId};
use axum::body::Body;
use futures_util::{StreamExt as _, stream};
use serde::Deserialize;
use tokio::time::{Instant, sleep_until};

use super::serve::QueueServer;
use crate::internal::core::QueueInput;
use crate::internal::core::usage::RunUsageSample;
use allotment_framework_sdk::runtime;

const INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of concurrent requests.
const PARALLEL: usize = 64;
/// A round's requests start in groups that are spread over this time, because launches would wait
/// behind thousands of responses.
const SPREAD_OVER: Duration = Duration::from_secs(4);
const GROUP_LEN: usize = 32;
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;

/// An agent's response to `GET /usage/FRAMEWORK/TASK/history`.
#[derive(Deserialize)]
struct AgentUsageHistory {
    samples: Vec<AgentUsageReading>,
}

#[derive(Deserialize)]
struct AgentUsageReading {
    cpu_seconds: f64,
    memory_bytes: u64,
}

async fn measure(
    agents: &Pool,
    url: &str,
    framework: &FrameworkId,
    task: TaskId,
) -> Option<RunUsageSample> {
    let request = http::Request::get(format!("{url}/usage/{framework}/{task}/history"));
    let response = agents
        .request(request.body(Body::empty()).ok()?)
        .await
        .ok()?;
    let body = axum::body::to_bytes(Body::new(response.into_body()), RESPONSE_BYTES_MAX);
    let AgentUsageHistory { samples } = serde_json::from_slice(&body.await.ok()?).ok()?;
    Some(RunUsageSample {
        task,
        cpu: Duration::try_from_secs_f64(samples.last()?.cpu_seconds).ok()?,
        memory_bytes: samples.iter().map(|it| it.memory_bytes).max()?,
    })
}

impl QueueServer {
    /// Measures the runs that are due. A run without a response is retried in a later round.
    pub(crate) async fn run_usage_polling(&self) -> Infallible {
        let agents = &Pool::new(self.credentials.dial(PrincipalKind::Agent).within(TIMEOUT));
        let mut last = None;
        let mut begun = Instant::now();
        loop {
            sleep_until(begun + INTERVAL).await;
            begun = Instant::now();
            let after = last.take();
            let round = self.inspect(move |core| {
                let round = core.to_measure(runtime::now(), after.as_ref());
                (core.framework().cloned(), round)
            });
            let Ok((Some(framework), round)) = round.await else {
                continue;
            };
            last = round.last;
            let mut requests = Vec::new();
            let n_due = round.due.len();
            for (at, (task, url)) in round.due.into_iter().enumerate() {
                let delay = SPREAD_OVER.mul_f64((at - at % GROUP_LEN) as f64 / n_due as f64);
                let framework = &framework;
                requests.push(async move {
                    sleep_until(begun + delay).await;
                    let sample =
                        tokio::time::timeout(TIMEOUT, measure(agents, &url, framework, task));
                    sample.await.ok().flatten()
                });
            }
            let answers = stream::iter(requests).buffer_unordered(PARALLEL);
            let mut answers = answers.ready_chunks(PARALLEL);
            while let Some(samples) = answers.next().await {
                let input = QueueInput::Measured(samples.into_iter().flatten().collect());
                self.handle.notify(vec![input]).await;
            }
        }
    }
}
