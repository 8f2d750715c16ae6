//! The call of CloudWatch Logs that `aws logs tail` and `aws logs filter-log-events` make.

use allotment_framework_sdk::runtime::Failure;
use allotment_framework_sdk::security::Right;
use axum::Json;
use http::HeaderMap;
use serde_json::json;

use super::fields::LambdaRequestFields;
use super::functions::LambdaReply;
use super::unsupported;
use crate::edge::access::FunctionsApiCall;

const NANOS_PER_MILLI: u64 = 1_000_000;

pub(super) async fn filter(
    visit: FunctionsApiCall,
    headers: HeaderMap,
    mut fields: LambdaRequestFields,
) -> LambdaReply {
    let target = headers
        .get("x-amz-target")
        .and_then(|it| it.to_str().ok())
        .unwrap_or("this call");
    if target != "Logs_20140328.FilterLogEvents" {
        return Err(unsupported(target).into());
    }
    let group: String = fields.take("logGroupName")?.unwrap_or_default();
    let name = group.strip_prefix("/aws/lambda/");
    let name = name.ok_or_else(|| {
        Failure::invalid(format!(
            "invalid log group {group:?}: use /aws/lambda/FUNCTION"
        ))
    })?;
    let start = fields.take::<u64>("startTime")?.unwrap_or(0);
    let end = fields.take::<u64>("endTime")?.unwrap_or(u64::MAX);
    let limit = fields
        .take::<usize>("limit")?
        .unwrap_or(10_000)
        .clamp(1, 10_000);
    let token = fields.take::<String>("nextToken")?.unwrap_or_default();
    // Events are always interleaved, also on AWS.
    fields.take::<bool>("interleaved")?;
    fields.finish()?;
    let function = visit.find(name, Right::Run).await?;
    let chunks = visit.leader.state.logs.after(
        function.id,
        start.saturating_mul(NANOS_PER_MILLI).saturating_sub(1),
    );
    let chunks = chunks
        .iter()
        .filter(|chunk| chunk.at / NANOS_PER_MILLI <= end);
    let lines = chunks.flat_map(|chunk| {
        let lines = chunk.text.split_inclusive('\n').enumerate();
        lines.map(move |(n, line)| (format!("{:020}{n:08}", chunk.at), chunk, line))
    });
    let page: Vec<_> = lines
        .filter(|(id, ..)| *id > token)
        .take(limit + 1)
        .collect();
    let next = (page.len() > limit).then(|| &page[limit - 1].0);
    let events = page.iter().take(limit).map(|(id, chunk, line)| {
        let millis = chunk.at / NANOS_PER_MILLI;
        json!({ "eventId": id, "logStreamName": &*chunk.worker, "timestamp": millis, "ingestionTime": millis, "message": line })
    });
    Ok(Json(
        json!({ "events": events.collect::<Vec<_>>(), "searchedLogStreams": [], "nextToken": next }),
    ))
}
