//! The routes of the ingress, and the names of services. The master lists what the visitor may see.

use allotment_operator::ingress;
use allotment_proto::ANSWER_LEN_MAX;
use allotment_proto::allot::GetNetworkRequest;
use allotment_routes::internal::wire::GetIngressRequest;
use allotment_routes::internal::wire::ingress_client::IngressClient;
use axum::Json;
use axum::extract::Query;
use serde::Deserialize;
use serde_json::json;

use super::WebUiRequest;
use super::problem::WebUiResult;
use crate::model::listing::{ListFilter, ROWS};

pub(super) async fn routes(visit: WebUiRequest, Query(filter): Query<ListFilter>) -> WebUiResult {
    let mut client =
        IngressClient::new(visit.page.master.services()).max_decoding_message_size(ANSWER_LEN_MAX);
    let request = visit.visitor.request(GetIngressRequest::default());
    let view = client.get(request).await?.into_inner();
    let is_enabled = view.settings.as_ref().is_some_and(|it| it.is_enabled());
    let rows = view.routes.iter().map(|route| {
        let mut row = json!(route);
        row["name"] = json!(route.name());
        row["state"] = json!(match (route.problem.is_empty(), route.canary_percent) {
            (false, _) => "unpublished",
            _ if !is_enabled => "disabled",
            (true, Some(_)) => "canary",
            (true, None) => "published",
        });
        row
    });
    let mut page = filter.search(&Vec::from_iter(rows), &["name", "key", "team", "group"]);
    page["nodes"] = view
        .nodes
        .iter()
        .take(ROWS)
        .map(|node| json!(node))
        .collect();
    page["warnings"] = ingress::problems(&view).into_iter().take(ROWS).collect();
    Ok(Json(page))
}

#[derive(Debug, Deserialize)]
pub(super) struct ServiceQuery {
    /// Only this service, with its endpoints.
    id: Option<String>,
}

pub(super) async fn services(
    visit: WebUiRequest,
    Query(filter): Query<ListFilter>,
    Query(ServiceQuery { id }): Query<ServiceQuery>,
) -> WebUiResult {
    let mut operator = visit
        .page
        .master
        .operator()
        .max_decoding_message_size(ANSWER_LEN_MAX);
    let request = visit.visitor.request(GetNetworkRequest {
        service: id.clone(),
    });
    let mut view = operator.get_network(request).await?.into_inner();
    view.services
        .retain(|service| id.as_ref().is_none_or(|id| *id == service.name));
    let rows = view.services.iter().map(|service| {
        let mut row = json!(service);
        row["state"] = json!(match (service.backends_ready, service.backends) {
            (_, 0) => "unused",
            (0, _) => "unready",
            _ => "ready",
        });
        row
    });
    let fields = ["name", "names", "vip", "published", "role"];
    let mut page = filter.search(&Vec::from_iter(rows), &fields);
    let problems = view
        .problems
        .iter()
        .filter(|it| id.as_ref().is_none_or(|id| *id == it.subject));
    page["warnings"] = problems
        .take(ROWS)
        .map(|it| format!("{}: {}", it.subject, it.message))
        .collect();
    Ok(Json(page))
}
