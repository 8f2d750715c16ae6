//! Lists, shows and kills Spark applications. The framework checks the visitor's permissions.

use allotment_security::{Object, Right};
use axum::Json;
use axum::extract::Query;
use http::Method;
use serde::Deserialize;
use serde_json::json;

use super::WebUiRequest;
use super::problem::{WebUiError, WebUiResult};
use super::remote::text;

#[derive(Debug, Deserialize)]
pub(super) struct SparkApplicationQuery {
    id: String,
}

impl SparkApplicationQuery {
    fn path(&self) -> Result<String, WebUiError> {
        // Ids are Kubernetes names, and the framework does not decode its paths.
        let is_valid = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        let id = &self.id;
        if id.is_empty() || !id.chars().all(is_valid) {
            return Err(WebUiError::invalid(format!(
                "invalid application id {id:?}: see `allot spark list --all`"
            )));
        }
        Ok(format!("/v1/applications/{id}"))
    }
}

pub(super) async fn list(visit: WebUiRequest) -> WebUiResult {
    let spark = visit.framework("spark").await?;
    spark.get("/v1/applications").await.map(Json)
}

pub(super) async fn show(
    visit: WebUiRequest,
    Query(named): Query<SparkApplicationQuery>,
) -> WebUiResult {
    let app = visit.framework("spark").await?.get(&named.path()?).await?;
    let may_run = visit
        .visitor
        .caller
        .can(Right::Run, Object::Role(text(&app["role"])));
    Ok(Json(json!({ "app": app, "may_run": may_run })))
}

pub(super) async fn kill(
    visit: WebUiRequest,
    Query(named): Query<SparkApplicationQuery>,
) -> WebUiResult {
    let spark = visit.framework("spark").await?;
    spark.call(Method::DELETE, &named.path()?).await.map(Json)
}
