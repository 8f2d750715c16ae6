//! The volumes on the agents, with their owners.

use std::time::Duration;

use allotment_framework_sdk::runtime::volumes::{PATH, VolumeClaims};
use allotment_operator::volume;
use allotment_proto::ANSWER_LEN_MAX;
use allotment_proto::allot::volumes_client::VolumesClient;
use allotment_proto::allot::{AgentView, ListAgentsRequest, ListVolumesRequest, VolumeStatus};
use axum::Json;
use axum::extract::Query;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::WebUiRequest;
use super::problem::{WebUiError, WebUiResult};
use super::remote::items;
use crate::model::listing::{ListFilter, ROWS};

/// Each agent takes a connection of the leading master.
const AGENTS_MAX: usize = 256;
const TIMEOUT: Duration = Duration::from_secs(3);

async fn volumes_of(visit: &WebUiRequest, agent: &AgentView) -> Result<Vec<VolumeStatus>, String> {
    if agent.state != "registered" {
        return Err(format!("it is {}", agent.state));
    }
    let listed = async {
        let remote = visit.agent(&agent.hostname, &agent.url, agent.certificate.as_deref())?;
        let mut client = VolumesClient::new(remote.channel().await?);
        Ok::<_, WebUiError>(
            client
                .list(remote.request(ListVolumesRequest::default()))
                .await?,
        )
    };
    let listed = timeout(TIMEOUT, listed)
        .await
        .map_err(|_| "it does not respond")?;
    Ok(listed.map_err(|error| error.message)?.into_inner().volumes)
}

async fn claims(visit: &WebUiRequest) -> Result<Vec<(String, String, VolumeClaims)>, WebUiError> {
    let connected = visit
        .frameworks()
        .await?
        .into_iter()
        .filter(|it| it.state == "connected");
    let responses = connected.map(async |framework| {
        let body = timeout(TIMEOUT, visit.remote(&framework).ok()?.get(PATH))
            .await
            .ok()?
            .ok()?;
        Some((
            framework.name,
            framework.url?,
            serde_json::from_value(body).ok()?,
        ))
    });
    Ok(join_all(responses).await.into_iter().flatten().collect())
}

async fn gather(visit: &WebUiRequest) -> Result<Value, WebUiError> {
    let mut operator = visit
        .page
        .master
        .operator()
        .max_decoding_message_size(ANSWER_LEN_MAX);
    let request = visit.visitor.request(ListAgentsRequest {});
    let mut agents = operator.list_agents(request).await?.into_inner().agents;
    let mut skipped = std::collections::BTreeSet::new();
    if agents.len() > AGENTS_MAX {
        let claimed = claims(visit)
            .await?
            .into_iter()
            .flat_map(|(.., it)| it.claims);
        let claimed = std::collections::BTreeSet::from_iter(claimed.map(|it| it.agent));
        agents.sort_by_key(|agent| !claimed.contains(&agent.id));
        skipped.extend(agents.drain(AGENTS_MAX..).map(|agent| agent.id));
    }
    let listings = join_all(agents.iter().map(|agent| volumes_of(visit, agent))).await;
    let (mut volumes, mut warnings) = volume::join(&agents, listings, claims(visit).await?);
    volumes.retain(|volume| !skipped.contains(&volume.agent_id));
    warnings.truncate(ROWS);
    if !skipped.is_empty() {
        warnings.push(format!(
            "{} agents are not queried; `allot volume list` lists the volumes of all",
            skipped.len()
        ));
    }
    Ok(json!({ "volumes": volumes, "warnings": warnings }))
}

pub(super) async fn list(visit: WebUiRequest, Query(filter): Query<ListFilter>) -> WebUiResult {
    let caller_caches = visit.page.caches.for_caller(&visit.visitor.caller);
    let all = caller_caches.volumes.get(gather(&visit)).await?;
    let mut page = filter.search(
        items(&all["volumes"]),
        &["id", "kind", "owner", "role", "node"],
    );
    page["warnings"] = all["warnings"].clone();
    Ok(Json(page))
}
