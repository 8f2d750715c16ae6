//! `/v1/volumes`, for `allot volume`.

use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::runtime::volumes::{VolumeClaims, VolumeRequest};
use allotment_framework_sdk::runtime::{Failure, Leader, Process};
use allotment_framework_sdk::security::{AuthContext, Caller};
use axum::extract::State;
use axum::{Extension, Json};

use super::{Kubernetes, api};
use crate::core::KubernetesCore;

const POLL: Duration = Duration::from_millis(100);
const POLLS_MAX: u32 = 250;

pub(super) async fn list(
    leader: Leader<Kubernetes>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<VolumeClaims>, Failure> {
    let all = leader.handle.inspect(KubernetesCore::volume_claims).await?;
    let all =
        all.ok_or_else(|| Failure::unavailable("the API server has not responded yet; try again"))?;
    Ok(Json(all.visible_to(&caller)))
}

pub(super) async fn change(
    State(process): State<Arc<Process<Kubernetes>>>,
    leader: Leader<Kubernetes>,
    Extension(auth): Extension<AuthContext>,
    Json(request): Json<VolumeRequest>,
) -> Result<(), Failure> {
    auth.about(format!("volume {}", request.instance));
    let owned_request = request.clone();
    let writes = leader
        .handle
        .inspect(move |core| core.plan_volume_change(&owned_request))
        .await??;
    if request.dry_run {
        return Ok(());
    }
    for write in writes {
        if let Err(failed) = api::send(&process.service.client, write).await
            && failed.code != 404
        {
            return Err(Failure::unavailable(failed.message));
        }
    }
    // The caller deletes the old copy next.
    for _ in 0..POLLS_MAX {
        let owned_request = request.clone();
        let is_done = move |core: &KubernetesCore| {
            core.volume_agent(&owned_request.instance) == owned_request.agent.as_deref()
        };
        if leader.handle.inspect(is_done).await? {
            return Ok(());
        }
        tokio::time::sleep(POLL).await;
    }
    let name = request.instance;
    Err(Failure::unavailable(format!(
        "PersistentVolume {name} has not changed yet; see `kubectl describe pv {name}`"
    )))
}
