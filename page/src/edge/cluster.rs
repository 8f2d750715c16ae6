//! The routes that are served from the master's rows alone.

use std::sync::Arc;
use std::time::Duration;

use allotment_master::modules::Modules;
use allotment_proto::allot::{GetAgentRequest, WhyRequest};
use allotment_security::{Object, Right};
use axum::Json;
use axum::extract::Query;
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use super::WebUiRequest;
use super::caches::{WebTaskQuery, lock};
use super::problem::{WebUiError, WebUiResult};
use crate::model::listing::{ListFilter, passes};
use crate::model::replay::{RecentActivity, ReplayProposal, compare};
use crate::model::{self, attention};

pub(super) async fn overview(WebUiRequest { page, visitor }: WebUiRequest) -> WebUiResult {
    let mut view = model::overview::overview(&*page.summary().await?, &visitor.caller);
    view["masters"] = json!(page.master.masters());
    view["has_session"] = json!(visitor.has_session());
    view["allocator"] = json!(page.settings.allocator);
    view["allocators"] = Modules::default().names().collect();
    Ok(Json(view))
}

#[derive(Debug, Deserialize)]
pub(super) struct HistoryQuery {
    resource: String,
    seconds: u64,
}

pub(super) async fn history(
    WebUiRequest { page, visitor }: WebUiRequest,
    Query(curve): Query<HistoryQuery>,
) -> WebUiResult {
    let span = Duration::from_secs(curve.seconds);
    let history = lock(&page.caches.history);
    Ok(Json(history.curves(&curve.resource, span, &visitor.caller)))
}

pub(super) async fn map(visit: WebUiRequest) -> WebUiResult {
    Ok(Json(model::agents::map(&visit.page.agents().await?)))
}

#[derive(Debug, Deserialize)]
pub(super) struct OccupancyQuery {
    resource: String,
}

pub(super) async fn occupancy(
    WebUiRequest { page, visitor }: WebUiRequest,
    Query(OccupancyQuery { resource }): Query<OccupancyQuery>,
    Query(filter): Query<ListFilter>,
) -> WebUiResult {
    let at = model::occupancy::RESOURCES
        .iter()
        .position(|name| *name == resource);
    let at = at.ok_or_else(|| {
        WebUiError::invalid(format!(
            "the map cannot show {resource:?}; use cpus, mem or gpus"
        ))
    })?;
    let (rooms, summary) = (page.occupancy().await?, page.summary().await?);
    // Do not block a thread that serves the master's connections.
    let map = spawn_blocking(move || {
        let waiting = summary
            .frameworks
            .iter()
            .filter_map(|it| Some(it.oldest_waiting?.0));
        model::occupancy::map(&rooms, at, waiting, (&visitor.caller, &filter))
    });
    map.await.map(Json).map_err(WebUiError::bug)
}

pub(super) async fn agents(visit: WebUiRequest, Query(filter): Query<ListFilter>) -> WebUiResult {
    Ok(Json(model::agents::list(
        &visit.page.agents().await?,
        &filter,
    )))
}

#[derive(Debug, Deserialize)]
pub(super) struct SubjectQuery {
    id: String,
    kind: Option<String>,
}

pub(super) async fn agent(
    WebUiRequest { page, visitor }: WebUiRequest,
    Query(named): Query<SubjectQuery>,
) -> WebUiResult {
    let request = visitor.request(GetAgentRequest { agent_id: named.id });
    let view = page
        .master
        .operator()
        .get_agent(request)
        .await?
        .into_inner();
    let agents = page.agents().await?;
    let row = agents.iter().find(|agent| agent.id.as_str() == view.id);
    Ok(Json(
        json!({ "view": view, "concern": row.and_then(attention::of_agent) }),
    ))
}

pub(super) async fn why(
    WebUiRequest { page, visitor }: WebUiRequest,
    Query(named): Query<SubjectQuery>,
) -> WebUiResult {
    let request = visitor.request(WhyRequest {
        subject: named.id,
        kind: named.kind,
    });
    let explanation = page.master.operator().why(request).await?;
    Ok(Json(json!(explanation.into_inner())))
}

pub(super) async fn tasks(
    WebUiRequest { page, visitor }: WebUiRequest,
    Query(filter): Query<ListFilter>,
) -> WebUiResult {
    let live = page.live().await?;
    let ended = if filter.state.is_empty() {
        Arc::default()
    } else {
        page.ended().await?
    };
    // Do not block a thread that serves the master's connections.
    let listed =
        spawn_blocking(move || model::tasks::list([&live, &ended], &visitor.caller, &filter));
    listed.await.map(Json).map_err(WebUiError::bug)
}

pub(super) async fn task(visit: WebUiRequest, Query(named): Query<WebTaskQuery>) -> WebUiResult {
    let task = visit.task(&named).await?;
    let mut rendered = model::tasks::detail(&task);
    let (view, caller) = (&task.view, &visit.visitor.caller);
    let may_run = caller.can_access_task(Right::Run, &view.id, &view.role, view.owner.as_deref());
    rendered["may_run"] = json!(may_run);
    Ok(Json(rendered))
}

/// Lists events, newest first. Offer events are included only if `state` requests them.
pub(super) async fn events(
    WebUiRequest { page, visitor }: WebUiRequest,
    Query(filter): Query<ListFilter>,
) -> WebUiResult {
    visitor.caller.may(Right::View, Object::Cluster)?;
    let events = page.events().await?;
    let matched = events.iter().rev().filter(|event| {
        event.kind.starts_with(&filter.state)
            && (filter.state == "offer" || !event.kind.starts_with("offer"))
            && passes(&filter.agent, event.agent_id())
            && passes(&filter.framework, event.framework_id())
            && filter.text.are_in(&[&event.kind, &event.message])
    });
    let matched: Vec<_> = matched.map(Arc::as_ref).collect();
    Ok(Json(filter.page(&matched, |event| json!(event))))
}

pub(super) async fn replay(
    WebUiRequest { page, visitor }: WebUiRequest,
    Json(proposal): Json<ReplayProposal>,
) -> WebUiResult {
    visitor.caller.may(Right::View, Object::Cluster)?;
    let simulate = page.simulator.ok_or_else(|| {
        let reason = "this master has no simulator; build it with `router_with_simulator`";
        WebUiError::new(StatusCode::NOT_IMPLEMENTED, reason)
    })?;
    let permit = Arc::clone(&page.replay_permits)
        .try_acquire_owned()
        .map_err(|_| {
            let reason = "another replay is running; try again in a moment";
            WebUiError::new(StatusCode::TOO_MANY_REQUESTS, reason)
        })?;
    let (agents, live) = (page.agents().await?, page.live().await?);
    let (ended, summary) = (page.runs().await?, page.summary().await?);
    let (done, result) = oneshot::channel();
    // Use a dedicated thread, so that a stopping master does not wait for it.
    let thread = std::thread::Builder::new().spawn(move || {
        let past = RecentActivity {
            summary: &summary,
            agents: &agents,
            live: &live,
            ended,
            allocator: (&page.settings.allocator, &page.settings.allocator_config),
        };
        let compared = compare(past, proposal, simulate);
        drop(permit);
        let _gone = done.send(compared);
    });
    thread.map_err(WebUiError::bug)?;
    result
        .await
        .map_err(WebUiError::bug)?
        .map(Json)
        .map_err(WebUiError::invalid)
}
