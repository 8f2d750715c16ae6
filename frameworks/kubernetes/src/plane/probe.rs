//! Asks one API server whether it is ready.

use std::time::Duration;

use serde_json::json;

/// The API server itself gives etcd two seconds.
const TIMEOUT: Duration = Duration::from_secs(3);

/// A client without credentials, which `/readyz` does not need.
#[derive(Clone)]
pub(crate) struct ApiServerProbe(kube::Client);

impl ApiServerProbe {
    pub(crate) async fn new(server: &str, authority: &str) -> anyhow::Result<Self> {
        let kubeconfig = super::kubeconfig(server, authority, "default", &json!({}));
        Ok(Self(super::client(&kubeconfig.to_string()).await?))
    }

    /// Whether it is ready, or `None` if it does not respond. A ready one's etcd has a quorum.
    pub(crate) async fn readiness(&self) -> Option<bool> {
        let request = http::Request::get("/readyz").body(Vec::new()).ok()?;
        match tokio::time::timeout(TIMEOUT, self.0.request_text(request)).await {
            Ok(Ok(_)) => Some(true),
            Ok(Err(kube::Error::Api(_))) => Some(false),
            Ok(Err(_)) | Err(_) => None,
        }
    }

    pub(crate) async fn is_ready(&self) -> bool {
        self.readiness().await == Some(true)
    }
}
