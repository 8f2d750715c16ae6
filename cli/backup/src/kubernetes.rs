//! Saves Kubernetes' objects, and brings them back once the restored cluster runs. Its etcd is an
//! app, so they cannot be written to a directory beforehand.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use allotment_kubernetes::installer::{self, InstallOptions};
use allotment_operator::rpc::PeerComponent;
use allotment_operator::{ClusterClient, clock, discover, node};
use anyhow::Context as _;
use http::{Method, StatusCode};

/// How long the new agent and *services* may take to register.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The default of `allot kubernetes add`. It includes pulling the images.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);

/// Writes all objects of the control plane.
pub(crate) async fn save(ctx: &ClusterClient, out: &mut impl Write) -> anyhow::Result<()> {
    let installation = installer::installation(ctx).await?;
    allotment_kubernetes::plane::backup::save(&installation, out).await?;
    Ok(())
}

/// Starts the control plane on a new agent with its old settings and keys, loads the objects in
/// `file` and deletes that. The old agents must be gone.
///
/// # Errors
/// A step fails. The message names the commands that finish the restore.
pub async fn restore_kubernetes(ctx: &ClusterClient, file: &Path) -> anyhow::Result<()> {
    let restoring = async {
        delete_old_apps(ctx).await?;
        installer::install(ctx, &install_options(), async |_: &str| Ok(false)).await?;
        installer::restore(ctx, file).await
    };
    (restoring.await).with_context(|| crate::restore::kubernetes_advice(file))?;
    std::fs::remove_file(file).with_context(|| format!("cannot delete {}", file.display()))
}

fn install_options() -> InstallOptions {
    InstallOptions {
        dry_run: false,
        binaries: None,
        image_repository: None,
        node: None,
        port: None,
        service_range: None,
        node_ports: None,
        allot: None,
        timeout: INSTALL_TIMEOUT,
    }
}

/// The old apps would wait forever for their volumes on the lost agents.
async fn delete_old_apps(ctx: &ClusterClient) -> anyhow::Result<()> {
    let start = clock::now();
    // After the timeout, the calls below report what is absent.
    while start.elapsed() < START_TIMEOUT {
        let agents = node::agents(ctx).await?;
        let has_agent = agents.iter().any(|agent| agent.state == "registered");
        if has_agent && discover::is_connected(ctx, "services").await {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let (services, group) = (ctx.services_url().await?, allotment_kubernetes::NAME);
    let url = format!("{services}/v2/groups/{group}?force=true");
    let deleting =
        allotment_operator::http::request(PeerComponent::Services, Method::DELETE, &url, None);
    let response = deleting.await?;
    if response.status == StatusCode::NOT_FOUND {
        return Ok(());
    }
    response.ok().map(drop)
}
