//! Installs, removes and restores the control plane, with the caller's permissions.
//!
//! - `up`, `down`, `restore`, `status`: one command each. `apps`: the requests to *services*.
//! - `nodes`: chooses the nodes. `replicated`: starts and changes three of them.

mod apps;
mod down;
mod nodes;
mod replicated;
mod restore;
mod status;
mod up;

use allotment_operator::ClusterClient;
use allotment_operator::discover::KUBERNETES_INSTALLATION as INSTALLATION;
use allotment_operator::failure::CliError;
use allotment_proto::allot::SecretPath;
use allotment_proto::allot::secrets_client::SecretsClient;
use anyhow::Context as _;

pub use self::down::{UninstallOptions, uninstall};
pub use self::restore::restore;
pub use self::status::{PlaneNodeStatus, status};
pub use self::up::{InstallOptions, install};
use crate::plane::Installation;

/// The stored settings and keys, if `up` has run.
async fn find_installation(ctx: &ClusterClient) -> anyhow::Result<Option<Installation>> {
    let path = INSTALLATION.to_owned();
    match SecretsClient::new(ctx.leader().await?)
        .get(SecretPath { path })
        .await
    {
        Ok(found) => serde_json::from_slice(&found.into_inner().value).with_context(|| {
            format!("the secret {INSTALLATION} is damaged; restore it, or delete it to start again")
        }),
        Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
        Err(status) => Err(ctx.refused(&status)),
    }
}

/// The stored settings and keys.
pub async fn installation(ctx: &ClusterClient) -> anyhow::Result<Installation> {
    let missing =
        "this cluster has no Kubernetes control plane; start one with `allot kubernetes add`";
    Ok(find_installation(ctx)
        .await?
        .ok_or_else(|| CliError::NotFound(missing.to_owned()))?)
}
