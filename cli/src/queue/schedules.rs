//! The queue's schedules, for `allot job schedule` and `allot user rm`.

use allotment_batch::schedule_api::{self, ScheduleView};
use hyper::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::context::CliContext;
use crate::exit::CliError;
use crate::http;
use crate::rpc::PeerComponent;

pub(crate) async fn request(
    ctx: &CliContext,
    method: Method,
    name: &str,
    body: Option<Value>,
) -> anyhow::Result<ScheduleView> {
    let target = schedule_api::target(name).map_err(|error| CliError::Usage(error.to_string()))?;
    let (url, body) = (
        ctx.batch_url().await? + &target,
        body.map(|body| body.to_string().into()),
    );
    http::request(PeerComponent::Batch, method, &url, body)
        .await?
        .ok()?
        .json()
}

pub(crate) async fn list(ctx: &CliContext) -> anyhow::Result<Vec<ScheduleView>> {
    #[derive(Deserialize)]
    struct ScheduleList {
        schedules: Vec<ScheduleView>,
    }
    let url = format!("{}/v1/schedules", ctx.batch_url().await?);
    let reply = http::request(PeerComponent::Batch, Method::GET, &url, None).await?;
    Ok(reply.ok()?.json::<ScheduleList>()?.schedules)
}

pub(crate) async fn set_paused(
    ctx: &CliContext,
    name: &str,
    is_paused: bool,
) -> anyhow::Result<ScheduleView> {
    request(
        ctx,
        Method::PATCH,
        name,
        Some(json!({ "paused": is_paused })),
    )
    .await
}

/// Pauses a user's schedules, and returns their names.
pub(crate) async fn pause_all_of(ctx: &CliContext, owner: &str) -> anyhow::Result<Vec<String>> {
    let mut names = Vec::new();
    for schedule in list(ctx).await?.into_iter().filter(|it| it.owner == owner) {
        names.push(set_paused(ctx, &schedule.name, true).await?.name);
    }
    Ok(names)
}
