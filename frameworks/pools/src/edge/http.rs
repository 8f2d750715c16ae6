//! The routes under `/v1/pools`.

use std::sync::Arc;

use allotment_framework_sdk::proto::pools::SCOPE;
use allotment_framework_sdk::runtime::{Access, Failure, Leader, Process, Routes, read_body};
use allotment_framework_sdk::security::{Caller, Object, Right};
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Extension, Json};
use serde::Deserialize;

use super::PoolsService;
use crate::core::view::PoolView;
use crate::core::{
    PoolChangeRequest, PoolOwnerId, PoolSpec, ProviderTarget, Removal, SPEC_LEN_MAX, check_name,
    not_found,
};

pub(super) fn routes(routes: Routes<PoolsService>) -> Routes<PoolsService> {
    routes
        .route("/v1/pools", Access::PerObject, get(list))
        .route(
            "/v1/pools/{name}",
            Access::PerObject,
            get(show).put(define).delete(remove),
        )
}

/// A pool runs commands with the controller's accounts, and admits agents.
fn may_change(caller: &Caller) -> Result<(), Failure> {
    let allowed = caller.may(Right::Administer, Object::App(SCOPE));
    allowed.map_err(|error| Failure::denied(caller, &error))
}

async fn list(
    leader: Leader<PoolsService>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Vec<PoolView>>, Failure> {
    let views = leader.handle.inspect(move |core| core.views(None, &caller));
    views.await.map(Json)
}

async fn show(
    leader: Leader<PoolsService>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> Result<Json<PoolView>, Failure> {
    let missing = not_found(&name);
    let views = leader
        .handle
        .inspect(move |core| core.views(Some(&name), &caller));
    views.await?.pop().map(Json).ok_or(missing)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DefinePoolQuery {
    #[serde(default)]
    replace: bool,
}

async fn define(
    State(process): State<Arc<Process<PoolsService>>>,
    leader: Leader<PoolsService>,
    Extension(caller): Extension<Caller>,
    (Path(name), Query(query)): (Path<String>, Query<DefinePoolQuery>),
    request: axum::extract::Request,
) -> Result<Json<PoolView>, Failure> {
    may_change(&caller)?;
    let (head, body) = request.into_parts();
    let body = read_body(&head.headers, body, SPEC_LEN_MAX).await?;
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body);
    let spec: Box<PoolSpec> = serde_json::from_slice(body)
        .map_err(|error| Failure::invalid(format!("invalid pool definition: {error}")))?;
    check_name("pool", &name).map_err(Failure::invalid)?;
    spec.validate().map_err(Failure::invalid)?;
    let target = ProviderTarget {
        pool: name.clone(),
        owner: PoolOwnerId(format!("{name}-000000")),
        provider: spec.provider.clone(),
        options: spec.options.clone(),
    };
    let masters = &process.config.subscription.masters;
    let example = spec.machine(&name, &format!("{}-0", target.owner), 0, masters);
    let service = &process.service;
    (service.config.check_agent_flags)(&example.arguments).map_err(Failure::invalid)?;
    let checked = service.providers.check(&target, example).await;
    checked.map_err(Failure::invalid)?;
    let request = match query.replace {
        true => PoolChangeRequest::Replace {
            name: name.clone(),
            spec,
        },
        false => PoolChangeRequest::Add {
            name: name.clone(),
            spec,
        },
    };
    leader.handle.ask(request).await??;
    show(leader, Extension(caller), Path(name)).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RemovePoolQuery {
    #[serde(default)]
    mode: Removal,
}

async fn remove(
    leader: Leader<PoolsService>,
    Extension(caller): Extension<Caller>,
    (Path(name), Query(query)): (Path<String>, Query<RemovePoolQuery>),
) -> Result<StatusCode, Failure> {
    may_change(&caller)?;
    leader
        .handle
        .ask(PoolChangeRequest::Remove {
            name,
            removal: query.mode,
        })
        .await??;
    Ok(StatusCode::ACCEPTED)
}
