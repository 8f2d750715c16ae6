//! Lists and reads of the features that functions cannot have. Tools such as OpenTofu make these
//! calls for every function, so they get Lambda's answer for one that does not use the feature.

use allotment_framework_sdk::runtime::{Access, Failure, Routes};
use axum::Json;
use axum::handler::Handler;
use axum::routing::{MethodRouter, get};
use http::StatusCode;
use serde_json::json;

use super::functions::LambdaReply;
use super::{LambdaFunctionName, fields, unknown};
use crate::edge::Functions;
use crate::edge::access::FunctionsApiCall;
use crate::internal::definition::arn;

/// The path of each list, and the key of its items.
const CLUSTER_LISTS: [(&str, &str); 3] = [
    ("/2015-03-31/event-source-mappings", "EventSourceMappings"),
    ("/2018-10-31/layers", "Layers"),
    ("/2020-04-22/code-signing-configs", "CodeSigningConfigs"),
];
const FUNCTION_LISTS: [(&str, &str); 2] = [
    ("/2015-03-31/functions/{name}/aliases", "Aliases"),
    (
        "/2019-09-30/functions/{name}/provisioned-concurrency",
        "ProvisionedConcurrencyConfigs",
    ),
];

/// The other methods are rejected by the feature's name.
fn read_only<T: 'static, S: Clone + Send + Sync + 'static>(
    handler: impl Handler<T, S>,
) -> MethodRouter<S> {
    get(handler).fallback(unknown)
}

pub(super) fn routes(mut routes: Routes<Functions>) -> Routes<Functions> {
    let access = Access::PerObject;
    for (path, key) in CLUSTER_LISTS {
        routes = routes.route(
            path,
            access,
            read_only(async move || Json(json!({ key: [] }))),
        );
    }
    for (path, key) in FUNCTION_LISTS {
        let list = async move |visit: FunctionsApiCall, LambdaFunctionName(name)| {
            visit.view(&name).await?;
            LambdaReply::Ok(Json(json!({ key: [] })))
        };
        routes = routes.route(path, access, read_only(list));
    }
    routes
        .route(
            "/2015-03-31/functions/{name}/versions",
            access,
            read_only(versions),
        )
        .route(
            "/2015-03-31/functions/{name}/policy",
            access,
            read_only(policy).post(super::settings::add_permission),
        )
        .route(
            "/2020-06-30/functions/{name}/code-signing-config",
            access,
            read_only(code_signing),
        )
}

async fn versions(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
) -> LambdaReply {
    let mut latest = fields::configuration(&visit.view(&name).await?);
    latest["FunctionArn"] = json!(format!("{}:$LATEST", arn(&name)));
    Ok(Json(json!({ "Versions": [latest] })))
}

async fn policy(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
) -> LambdaReply {
    visit.view(&name).await?;
    let message =
        format!("function {name} has no resource policy; the cluster's permissions apply");
    Err(Failure::new(StatusCode::NOT_FOUND, message).into())
}

async fn code_signing(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
) -> LambdaReply {
    Ok(Json(
        json!({ "FunctionName": visit.view(&name).await?.name }),
    ))
}
