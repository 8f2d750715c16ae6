//! Restores the Kubernetes objects from a backup.

use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use allotment_operator::ClusterClient;
use allotment_operator::failure::usage;
use anyhow::Context as _;

use super::apps::{self, ControlPlaneApps};
use super::installation;
use crate::plane::etcd::Etcd;
use crate::plane::{Installation, backup};

/// Replaces etcd's content with the backup in `file`, while the other programs are stopped.
pub async fn restore(ctx: &ClusterClient, file: &Path) -> anyhow::Result<()> {
    let installation = installation(ctx).await?;
    let unusable =
        |error: anyhow::Error| usage(format!("cannot restore {}: {error}", file.display()));
    let open = || {
        File::open(file)
            .map(BufReader::new)
            .map_err(|error| unusable(error.into()))
    };
    backup::check(&installation, open()?).map_err(unusable)?;
    let (apps, names) = (ControlPlaneApps::find(ctx).await?, apps::names());
    let (etcd, others) = names.split_at(1);
    apps.scale(others, 0).await?;
    apps.scale(etcd, 1).await?;
    apps::wait(ctx, apps::TIMEOUT, async || obstacle(&installation).await).await?;
    let restored = backup::restore(&installation, open()?).await;
    restored.context(
        "the restore is incomplete and the API server is stopped; run this command again",
    )?;
    apps.scale(others, 1).await?;
    apps.await_ready(&installation, apps::TIMEOUT).await?;
    Ok(())
}

/// Why etcd's content cannot be replaced yet.
async fn obstacle(installation: &Installation) -> anyhow::Result<Option<String>> {
    if let Err(error) = Etcd::connect(installation).await {
        return Ok(Some(error.to_string()));
    }
    // Tasks outlive their agent. Controllers that saw the objects disappear would delete more.
    for node in &installation.plane.members {
        if installation.probe(node).await?.readiness().await.is_some() {
            return Ok(Some(format!(
                "the API server on node {} still runs; start that node's agent, or switch the machine off",
                node.hostname
            )));
        }
    }
    Ok(None)
}
