//! Asks agents for the usage of autoscaled apps.

use std::convert::Infallible;

use allotment_framework_sdk::runtime::Handle;
use allotment_framework_sdk::security::{Credentials, Pool, PrincipalKind};
use allotment_types::{FrameworkId, TaskId};
use axum::body::Body;
use futures_util::{StreamExt as _, stream};
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::core::autoscale::{EVALUATION_INTERVAL, UsageReading};
use crate::core::{ServicesCore, ServicesInput};

/// The maximum number of concurrent requests.
const PARALLEL: usize = 64;
const RESPONSE_LEN_MAX: usize = 4096;

async fn measure(
    agents: &Pool,
    framework: &FrameworkId,
    (task, url): (TaskId, String),
) -> Option<(TaskId, UsageReading)> {
    let request = http::Request::get(format!("{url}/usage/{framework}/{task}"));
    let response = agents
        .request(request.body(Body::empty()).ok()?)
        .await
        .ok()?;
    let body = axum::body::to_bytes(Body::new(response.into_body()), RESPONSE_LEN_MAX);
    Some((task, serde_json::from_slice(&body.await.ok()?).ok()?))
}

/// A task without a response has no reading in that round.
pub(super) async fn poll(handle: &Handle<ServicesCore>, credentials: &Credentials) -> Infallible {
    let agents = Pool::new(
        credentials
            .dial(PrincipalKind::Agent)
            .within(EVALUATION_INTERVAL),
    );
    let mut rounds = interval(EVALUATION_INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        let wanted = handle.peek(|core| (core.framework().cloned(), core.tasks_to_measure()));
        let Ok((Some(framework), tasks)) = wanted.await else {
            continue;
        };
        let requests = tasks
            .into_iter()
            .map(|task| timeout(EVALUATION_INTERVAL, measure(&agents, &framework, task)));
        let answers = stream::iter(Vec::from_iter(requests)).buffer_unordered(PARALLEL);
        let mut answers = answers.ready_chunks(PARALLEL);
        while let Some(readings) = answers.next().await {
            let readings = readings.into_iter().flatten().flatten().collect();
            handle.notify(vec![ServicesInput::Usage(readings)]).await;
        }
    }
}
