//! The routes under `/v1`, for `allot`, workers and agents.

use std::sync::Arc;

use allotment_framework_sdk::TaskId;
use allotment_framework_sdk::runtime::{Access, Failure, Location, Routes, read_body};
use allotment_framework_sdk::security::Right;
use axum::Json;
use axum::body::Body;
use axum::extract::{FromRequestParts as _, Path, Query, Request, State};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::{get, post};
use bytes::BytesMut;
use http::{StatusCode, Uri, header};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;

use super::access::FunctionsApiCall;
use super::lambda::LambdaApiError;
use super::{Functions, FunctionsLeader, FunctionsProcess, LogPage, invoke, links, origins};
use crate::archive::ARCHIVE_LEN_MAX;
use crate::internal::core::{FunctionAction, LinkPeer, choose, function_of, not_found};
use crate::internal::definition::{
    DEFINITION_LEN_MAX, Definition, DefinitionFormat, FailedEvent, FunctionView,
};

pub(super) fn routes(routes: Routes<Functions>) -> Routes<Functions> {
    let failed = get(failed_events).post(retry_failed).delete(delete_failed);
    routes
        .route("/v1/functions", Access::PerObject, get(list))
        .route(
            "/v1/functions/{name}",
            Access::PerObject,
            get(show).put(define).delete(remove),
        )
        .route("/v1/functions/{name}/logs", Access::PerObject, get(logs))
        .route("/v1/functions/{name}/failed", Access::PerObject, failed)
        .local("/v1/functions/{name}/map", Access::PerObject, post(map))
        .route("/v1/function-runtimes", Access::PerObject, get(runtimes))
        .route(origins::PATH, Access::PerObject, get(origins::list))
        .route("/v1/function-code", Access::PerObject, post(upload))
        .route(
            "/v1/function-code/{role}/{hash}/{token}",
            Access::Token,
            get(download),
        )
        .call(
            "/v1/function-workers/{task}/{token}",
            Access::Token,
            post(connect),
        )
        .call(
            "/v1/function-workers/{task}/{token}/invoke/{name}",
            Access::Token,
            post(invoke::sibling),
        )
}

/// The names of the runtimes that the operator has configured.
async fn runtimes(State(process): State<Arc<FunctionsProcess>>) -> Json<Vec<String>> {
    Json(process.service.config.runtimes.0.keys().cloned().collect())
}

/// A view in the format that the client reads.
fn formatted(mut view: FunctionView, format: DefinitionFormat) -> FunctionView {
    format.write(&mut view.definition);
    view
}

#[derive(Deserialize)]
struct ListFunctionsQuery {
    #[serde(default)]
    format: DefinitionFormat,
}

async fn list(
    visit: FunctionsApiCall,
    Query(query): Query<ListFunctionsQuery>,
) -> Result<Json<Vec<FunctionView>>, Failure> {
    let views = visit.views(None).await?.into_iter();
    Ok(Json(views.map(|it| formatted(it, query.format)).collect()))
}

#[derive(Deserialize)]
struct ShowFunctionQuery {
    /// Only a function that the caller may change, in this role unless it is empty.
    changeable_in: Option<String>,
    #[serde(default)]
    format: DefinitionFormat,
}

async fn show(
    visit: FunctionsApiCall,
    (Path(name), Query(query)): (Path<String>, Query<ShowFunctionQuery>),
) -> Result<Json<FunctionView>, Failure> {
    let Some(role) = query.changeable_in else {
        return Ok(Json(formatted(visit.view(&name).await?, query.format)));
    };
    let mut candidates = visit.candidates(&name).await?;
    candidates.retain(|it| role.is_empty() || it.role() == role);
    let function =
        choose(&candidates, &visit.caller, Right::Run)?.ok_or_else(|| not_found(&name))?;
    let view = visit.view(&function.reference()).await?;
    Ok(Json(formatted(view, query.format)))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DefineFunctionQuery {
    #[serde(default)]
    create: bool,
    /// The format of the response. The request may have either.
    #[serde(default)]
    format: DefinitionFormat,
    /// A client sends this with the options' tag, which release 0.1.0 would otherwise ignore.
    #[serde(default, rename = "worker_options")]
    _has_worker_options: bool,
}

async fn define(
    visit: FunctionsApiCall,
    (Path(name), Query(query)): (Path<String>, Query<DefineFunctionQuery>),
    request: Request,
) -> Result<Json<FunctionView>, Failure> {
    let candidates = visit.candidates(&name).await?;
    let (head, body) = request.into_parts();
    let body = read_body(&head.headers, body, DEFINITION_LEN_MAX).await?;
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body);
    let definition: Definition = serde_json::from_slice(body)
        .map_err(|error| Failure::invalid(format!("invalid function definition: {error}")))?;
    let in_role = candidates
        .iter()
        .find(|it| definition.role.as_deref() == Some(it.role()));
    let previous = match in_role {
        _ if query.create => None,
        Some(function) => Some(Arc::clone(function)),
        None if name.contains('@') => candidates.first().cloned(),
        None => choose(&candidates, &visit.caller, Right::Run)?,
    };
    let view = visit.define(&name, definition, previous).await?;
    Ok(Json(formatted(view, query.format)))
}

async fn remove(visit: FunctionsApiCall, Path(name): Path<String>) -> Result<StatusCode, Failure> {
    visit
        .act(&name, FunctionAction::Remove)
        .await
        .map(|_| StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LogsAfterQuery {
    #[serde(default)]
    after: u64,
}

async fn logs(
    visit: FunctionsApiCall,
    Path(name): Path<String>,
    Query(query): Query<LogsAfterQuery>,
) -> Result<Json<LogPage>, Failure> {
    let function = visit.find_to_operate(&name).await?;
    let chunks = visit.leader.state.logs.after(function.id, query.after);
    Ok(Json(LogPage {
        text: chunks.iter().map(|chunk| &*chunk.text).collect(),
        next: chunks.last().map_or(query.after, |chunk| chunk.at),
    }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FailedEventsQuery {
    #[serde(default)]
    skip: usize,
}

async fn failed_events(
    visit: FunctionsApiCall,
    Path(name): Path<String>,
    Query(query): Query<FailedEventsQuery>,
) -> Result<Json<Vec<FailedEvent>>, Failure> {
    let function = visit.find(&name, Right::Run).await?;
    let page = visit.leader.handle.inspect(move |core| {
        let name = &function.name;
        let is_same = core.get(name).is_some_and(|it| it.id == function.id);
        if is_same {
            core.failed_events(name, query.skip)
        } else {
            Vec::new()
        }
    });
    page.await.map(Json)
}

async fn retry_failed(
    visit: FunctionsApiCall,
    Path(name): Path<String>,
) -> Result<StatusCode, Failure> {
    visit
        .act(&name, FunctionAction::RetryFailed)
        .await
        .map(|_| StatusCode::ACCEPTED)
}

async fn delete_failed(
    visit: FunctionsApiCall,
    Path(name): Path<String>,
) -> Result<StatusCode, Failure> {
    visit
        .act(&name, FunctionAction::DeleteFailed)
        .await
        .map(|_| StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
struct MapQuery {
    /// The client unpickles the results, so they must come from its own workers.
    #[serde(default)]
    executor: bool,
}

/// A standby cannot forward a stream in both directions, so it redirects.
async fn map(
    State(process): State<Arc<FunctionsProcess>>,
    (Path(name), Query(query)): (Path<String>, Query<MapQuery>),
    request: Request,
) -> Result<Response, LambdaApiError> {
    let (mut head, body) = request.into_parts();
    if let Location::There(leader) = process.locate().await? {
        let path = head.uri.path_and_query().map_or("", |it| it.as_str());
        return Ok(Redirect::temporary(&format!("{leader}{path}")).into_response());
    }
    let visit = FunctionsApiCall::from_request_parts(&mut head, &process).await?;
    let function = visit.find(&name, Right::Run).await?;
    if query.executor != function.definition.is_executor() {
        let reason = format!(
            "function {name} has the runtime {}, which this client cannot call",
            function.definition.runtime
        );
        return Err(Failure::invalid(reason).into());
    }
    let peer = LinkPeer::Map {
        function: function.name.clone(),
        id: uuid::Uuid::new_v4().as_u64_pair().1,
    };
    Ok(links::open(visit.leader, function, peer, body).await?)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Upload {
    role: Option<String>,
}

async fn upload(
    visit: FunctionsApiCall,
    Query(query): Query<Upload>,
    request: Request,
) -> Result<Json<Value>, Failure> {
    let role = visit.role(query.role.as_deref())?;
    visit.auth.about(format!("role {role}"));
    let (head, body) = request.into_parts();
    let archive = read_body(&head.headers, body, ARCHIVE_LEN_MAX).await?;
    Ok(Json(
        json!({ "sha256": visit.upload(&role, archive).await? }),
    ))
}

pub(super) fn check_token(leader: &FunctionsLeader, path: &str) -> Result<(), Failure> {
    let is_valid = leader.state.settings.signer.verify(path);
    let reason = "this address is unknown, or the framework has restarted since it was made";
    is_valid
        .then_some(())
        .ok_or_else(|| Failure::new(StatusCode::NOT_FOUND, reason))
}

async fn download(
    leader: FunctionsLeader,
    uri: Uri,
    Path((role, hash, _)): Path<(String, String, String)>,
) -> Result<Response, Failure> {
    const PIECE_LEN: usize = 256 * 1024;
    check_token(&leader, uri.path())?;
    let archives = std::sync::Arc::clone(&leader.state.archives);
    let opened = tokio::task::spawn_blocking(move || archives.open(&role, &hash)).await;
    let (len, file) = opened.map_err(|error| Failure::unavailable(error.to_string()))??;
    let file = tokio::fs::File::from_std(file);
    let pieces = futures_util::stream::try_unfold(file, |mut file| async move {
        let mut piece = BytesMut::with_capacity(PIECE_LEN);
        let n = file.read_buf(&mut piece).await?;
        Ok::<_, std::io::Error>((n > 0).then(|| (piece.freeze(), file)))
    });
    let headers = [
        (header::CONTENT_TYPE, "application/zip".to_owned()),
        (header::CONTENT_LENGTH, len.to_string()),
    ];
    Ok((headers, Body::from_stream(pieces)).into_response())
}

async fn connect(
    leader: FunctionsLeader,
    Path((task, _)): Path<(String, String)>,
    request: Request,
) -> Result<Response, Failure> {
    check_token(&leader, request.uri().path())?;
    let task = TaskId::parse(&task).map_err(Failure::invalid)?;
    let name = function_of(&task).to_owned();
    let function = leader.handle.peek(move |core| core.get(&name)).await?;
    let function =
        function.ok_or_else(|| Failure::new(StatusCode::GONE, "its function was deleted"))?;
    links::open(
        leader,
        function,
        LinkPeer::Worker(task),
        request.into_body(),
    )
    .await
}
