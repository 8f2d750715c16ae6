//! Replaces `kubernetes.rs` in a build without that feature. A backup of a cluster with Kubernetes
//! then lists it as missing, and a restore keeps the file with its objects.

use std::io::Write;
use std::path::Path;

use allotment_operator::ClusterClient;
use allotment_operator::failure::left_out;

fn absent() -> anyhow::Error {
    left_out("Kubernetes", "kubernetes").into()
}

pub(crate) async fn save(_: &ClusterClient, _: &mut impl Write) -> anyhow::Result<()> {
    Err(absent())
}

/// Fails with the commands that finish the restore.
///
/// # Errors
/// Always.
pub async fn restore_kubernetes(_: &ClusterClient, file: &Path) -> anyhow::Result<()> {
    Err(absent().context(crate::restore::kubernetes_advice(file)))
}
