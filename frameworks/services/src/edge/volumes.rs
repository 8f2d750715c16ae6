//! `/v1/volumes`, for `allot volume`, and `/v1/storage`, for `allot app import`.

use allotment_framework_sdk::runtime::volumes::{VolumeClaims, VolumeRequest};
use allotment_framework_sdk::runtime::{Failure, Leader};
use allotment_framework_sdk::security::{AuthContext, Caller, Object, Right};
use axum::extract::Path;
use axum::{Extension, Json};

use super::ServicesEdge;
use crate::core::id::GroupId;
use crate::core::response::ServicesResponse;
use crate::core::storage::GroupStorage;
use crate::core::{ServicesCore, denied_response};

pub(super) async fn list(
    leader: Leader<ServicesEdge>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<VolumeClaims>, Failure> {
    let all = leader.handle.inspect(ServicesCore::volume_claims).await?;
    Ok(Json(all.visible_to(&caller)))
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
    let group = GroupId::parse(&group)
        .map_err(|error| ServicesResponse::invalid("/id", error.to_string()))?;
    let permission = caller.may(Right::View, Object::App(group.as_str()));
    permission.map_err(|error| denied_response(&caller, &error))?;
    Ok(Json(
        leader
            .handle
            .inspect(move |core| core.group_storage(&group))
            .await?,
    ))
}
