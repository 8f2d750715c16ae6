//! The JSON of kube-scheduler's extender calls.

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::listener::ControlPlaneHandlerState;
use crate::core::{ExtenderRequest, ExtenderResponse};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ExtenderFilterArgs {
    pod: Identified,
    node_names: Vec<String>,
}

#[derive(Deserialize)]
struct Identified {
    metadata: ExtenderPodMetadata,
}

#[derive(Deserialize)]
struct ExtenderPodMetadata {
    uid: String,
}

#[derive(Deserialize)]
pub(super) struct Bind {
    #[serde(rename = "PodUID")]
    uid: String,
    #[serde(rename = "Node")]
    node: String,
}

async fn ask(site: &ControlPlaneHandlerState, request: ExtenderRequest) -> ExtenderResponse {
    let response = site.handle.ask(request).await;
    response.unwrap_or_else(|failure| ExtenderResponse::Retry(failure.message))
}

pub(super) async fn filter(
    State(site): State<ControlPlaneHandlerState>,
    Json(call): Json<ExtenderFilterArgs>,
) -> Json<Value> {
    let request = ExtenderRequest::Filter {
        uid: call.pod.metadata.uid,
        nodes: call.node_names.clone(),
    };
    Json(match ask(&site, request).await {
        ExtenderResponse::Nodes(nodes) => json!({ "NodeNames": nodes }),
        ExtenderResponse::Refused(reason) => {
            let failed: Map<_, _> = call
                .node_names
                .into_iter()
                .map(|node| (node, json!(reason)))
                .collect();
            json!({ "NodeNames": [], "FailedAndUnresolvableNodes": failed })
        }
        ExtenderResponse::Retry(error) => json!({ "Error": error }),
        ExtenderResponse::Bound => json!({ "NodeNames": [] }),
    })
}

pub(super) async fn bind(
    State(site): State<ControlPlaneHandlerState>,
    Json(call): Json<Bind>,
) -> Json<Value> {
    let request = ExtenderRequest::Bind {
        uid: call.uid,
        node: call.node,
    };
    Json(match ask(&site, request).await {
        ExtenderResponse::Refused(error) | ExtenderResponse::Retry(error) => {
            json!({ "Error": error })
        }
        ExtenderResponse::Bound | ExtenderResponse::Nodes(_) => json!({}),
    })
}
