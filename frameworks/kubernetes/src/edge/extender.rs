//! The JSON of kube-scheduler's extender calls.

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::listener::Site;
use crate::core::{Request, Response};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Filter {
    pod: Identified,
    node_names: Vec<String>,
}

#[derive(Deserialize)]
struct Identified {
    metadata: Uid,
}

#[derive(Deserialize)]
struct Uid {
    uid: String,
}

#[derive(Deserialize)]
pub(super) struct Bind {
    #[serde(rename = "PodUID")]
    uid: String,
    #[serde(rename = "Node")]
    node: String,
}

async fn ask(site: &Site, request: Request) -> Response {
    let response = site.handle.ask(request).await;
    response.unwrap_or_else(|failure| Response::Retry(failure.message))
}

pub(super) async fn filter(State(site): State<Site>, Json(call): Json<Filter>) -> Json<Value> {
    let request = Request::Filter {
        uid: call.pod.metadata.uid,
        nodes: call.node_names.clone(),
    };
    Json(match ask(&site, request).await {
        Response::Nodes(nodes) => json!({ "NodeNames": nodes }),
        Response::Refused(reason) => {
            let failed: Map<_, _> = call
                .node_names
                .into_iter()
                .map(|node| (node, json!(reason)))
                .collect();
            json!({ "NodeNames": [], "FailedAndUnresolvableNodes": failed })
        }
        Response::Retry(error) => json!({ "Error": error }),
        Response::Bound => json!({ "NodeNames": [] }),
    })
}

pub(super) async fn bind(State(site): State<Site>, Json(call): Json<Bind>) -> Json<Value> {
    let request = Request::Bind {
        uid: call.uid,
        node: call.node,
    };
    Json(match ask(&site, request).await {
        Response::Refused(error) | Response::Retry(error) => json!({ "Error": error }),
        Response::Bound | Response::Nodes(_) => json!({}),
    })
}
