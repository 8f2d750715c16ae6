//! Stacks, from their keys in the masters' store, which checks the visitor's permissions.

use allotment_operator::access::stack_teams;
use allotment_proto::allot::StoreListRequest;
use allotment_proto::allot::store_client::StoreClient;
use allotment_security::{Object, Right};
use axum::Json;
use axum::extract::Query;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::WebUiRequest;
use super::problem::{WebUiError, WebUiResult};
use super::remote::{items, text};
use crate::model::listing::ListFilter;

/// `frameworks/stacks/src/engine/state.rs` defines the keys.
const NAMESPACE: &str = allotment_security::teams::STACKS_NAMESPACE;

async fn entries(visit: &WebUiRequest, prefix: String) -> Result<Vec<(String, Value)>, WebUiError> {
    let namespace = NAMESPACE.to_owned();
    let request = visit
        .visitor
        .request(StoreListRequest { namespace, prefix });
    let mut listed = StoreClient::new(visit.page.master.services())
        .list(request)
        .await?
        .into_inner();
    let mut all = Vec::new();
    while let Some(entry) = listed.message().await? {
        all.push((
            entry.key,
            serde_json::from_slice(&entry.value).unwrap_or_default(),
        ));
    }
    Ok(all)
}

fn stack_row(key: &str, head: &Value) -> Value {
    json!({
        "name": key.trim_start_matches("head/").trim_start_matches("-/"),
        "state": text(&head["status"]).replace('_', " "),
        "error": head["error"],
        "latest": items(&head["revisions"]).last(),
    })
}

pub(super) async fn list(visit: WebUiRequest, Query(filter): Query<ListFilter>) -> WebUiResult {
    let caller = &visit.visitor.caller;
    let prefixes = match caller.can(Right::Administer, Object::Cluster) {
        true => vec!["head/".to_owned()],
        false => Vec::from_iter(
            stack_teams(caller)
                .iter()
                .map(|team| format!("head/{team}/")),
        ),
    };
    let mut rows = Vec::new();
    for prefix in prefixes {
        rows.extend(
            entries(&visit, prefix)
                .await?
                .iter()
                .map(|(key, head)| stack_row(key, head)),
        );
    }
    Ok(Json(filter.search(&rows, &["name"])))
}

#[derive(Debug, Deserialize)]
pub(super) struct StackQuery {
    id: String,
}

pub(super) async fn show(
    visit: WebUiRequest,
    Query(StackQuery { id }): Query<StackQuery>,
    Query(filter): Query<ListFilter>,
) -> WebUiResult {
    let name = if id.contains('/') {
        id.clone()
    } else {
        format!("-/{id}")
    };
    let key = format!("head/{name}");
    let heads = entries(&visit, key.clone()).await?;
    let (_, head) = heads
        .iter()
        .find(|(found, _)| *found == key)
        .ok_or_else(|| {
            WebUiError::new(
                StatusCode::NOT_FOUND,
                format!("stack {id:?} not found; see `allot stack list`"),
            )
        })?;
    let records = entries(&visit, format!("record/{name}/")).await?;
    let mut stack = stack_row(&key, head);
    stack["revisions"] = head["revisions"].clone();
    stack["resources"] = filter.page(&records, |(_, record)| {
        let resource = &record["resource"];
        json!({
            "kind": resource["kind"],
            "name": resource["name"],
            "id": resource["id"],
            "phase": record["phase"],
            "cluster": record["clusters"][0],
        })
    });
    Ok(Json(stack))
}
