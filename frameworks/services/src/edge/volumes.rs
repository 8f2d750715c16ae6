//! `/v1/volumes`, for `allot volume`.

use allotment_framework_sdk::runtime::volumes::{VolumeClaims, VolumeRequest};
use allotment_framework_sdk::runtime::{Failure, Leader};
use allotment_framework_sdk::security::{AuthContext, Caller};
use axum::{Extension, Json};

use super::ServicesEdge;
use crate::core::ServicesCore;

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
