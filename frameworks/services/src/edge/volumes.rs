//! `/v1/volumes`, for `allot volume`, and `/v1/storage` and `/v1/images`, for `allot app import`.

use std::collections::{BTreeMap, BTreeSet};

use allotment_framework_sdk::runtime::volumes::{VolumeClaim, VolumeClaims, VolumeRequest};
use allotment_framework_sdk::runtime::{Failure, Leader};
use allotment_framework_sdk::security::{AuthContext, Caller, Object, Right, accounts};
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::{Extension, Json};

use super::ServicesEdge;
use super::http::ServicesProcessState;
use crate::core::id::{AppId, GroupId};
use crate::core::locations::NamedVolumeCopy;
use crate::core::response::ServicesResponse;
use crate::core::storage::{GroupStorage, ImageLookup};
use crate::core::{ServicesCore, denied_response};

#[derive(serde::Serialize)]
pub(super) struct ClaimsReply {
    #[serde(flatten)]
    all: VolumeClaims,
    /// The host names of their agents, also of those that have left.
    hosts: BTreeMap<String, String>,
    /// Each host and app whose data is in a host path there.
    host_paths: Vec<(String, AppId)>,
}

pub(super) async fn list(
    leader: Leader<ServicesEdge>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<ClaimsReply>, Failure> {
    let claims = |core: &ServicesCore| {
        (
            core.volume_claims(),
            core.named_volume_claims(),
            core.hosts_with_data(),
            core.apps_with_host_paths(),
        )
    };
    let (mut all, named, known, mut host_paths) = leader.handle.inspect(claims).await?;
    let named =
        tokio::task::spawn_blocking(|| Vec::from_iter(named.into_iter().filter_map(with_uid)));
    all.claims.extend(named.await.unwrap_or_default());
    let all = all.visible_to(&caller);
    host_paths.retain(|(_, app)| caller.can(Right::View, Object::App(app.as_str())));
    let hosts = all
        .claims
        .iter()
        .filter_map(|it| Some((it.agent.clone(), known.get(&it.agent)?.clone())));
    Ok(Json(ClaimsReply {
        hosts: hosts.collect(),
        host_paths,
        all,
    }))
}

/// Gives the claim of a named volume the id that agents use. All machines have the same accounts.
fn with_uid(mut claim: VolumeClaim) -> Option<VolumeClaim> {
    let user = NamedVolumeCopy::parse(&claim.instance)?
        .host_user?
        .split(':')
        .next()?;
    let uid_of = |name: &str| Some(accounts::by_name(name).ok()??.uid);
    let of_image = || uid_of(&format!("{}_{user}", accounts::DYNAMIC_PREFIX));
    let uid = user
        .parse()
        .ok()
        .or_else(|| uid_of(user))
        .or_else(of_image)?;
    claim.id = format!("{uid}/{}", claim.id);
    Some(claim)
}

pub(super) async fn change(
    leader: Leader<ServicesEdge>,
    Extension(auth): Extension<AuthContext>,
    Json(request): Json<VolumeRequest>,
) -> Result<(), Failure> {
    auth.about(format!("volumes of {}", request.instance));
    let changed = leader
        .handle
        .update(move |core| core.change_volumes(&request));
    Ok(changed.await??)
}

pub(super) async fn of_group(
    leader: Leader<ServicesEdge>,
    Extension(caller): Extension<Caller>,
    Path(group): Path<String>,
) -> Result<Json<GroupStorage>, ServicesResponse> {
    let group = permitted_group(&caller, Right::View, &group)?;
    Ok(Json(
        leader
            .handle
            .inspect(move |core| core.group_storage_for(&group, Some(&caller)))
            .await?,
    ))
}

/// This needs the permission to deploy in the group, with which the caller could run the images.
pub(super) async fn images(
    State(process): ServicesProcessState,
    Extension(caller): Extension<Caller>,
    Path(group): Path<String>,
    body: Bytes,
) -> Result<Json<BTreeMap<String, ImageLookup>>, ServicesResponse> {
    permitted_group(&caller, Right::Run, &group)?;
    let names: BTreeSet<String> = serde_json::from_slice(&body).map_err(|error| {
        ServicesResponse::error(
            400,
            format!("the body is not a list of image names: {error}"),
        )
    })?;
    let lookups = names
        .iter()
        .map(|it| process.service.registries.declarations(it));
    let found = futures_util::future::join_all(lookups).await;
    Ok(Json(names.into_iter().zip(found).collect()))
}

fn permitted_group(caller: &Caller, right: Right, id: &str) -> Result<GroupId, ServicesResponse> {
    let group =
        GroupId::parse(id).map_err(|error| ServicesResponse::invalid("/id", error.to_string()))?;
    let permission = caller.may(right, Object::App(group.as_str()));
    permission.map_err(|error| denied_response(caller, &error))?;
    Ok(group)
}
