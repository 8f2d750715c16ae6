//! The leader's checks of a replicated control plane's API servers.

use std::time::Duration;

use allotment_framework_sdk::AgentId;
use allotment_framework_sdk::runtime::Handle;
use tracing::{info, warn};

use crate::core::{KubernetesCore, KubernetesNotice};
use crate::plane::probe::ApiServerProbe;

const INTERVAL: Duration = Duration::from_secs(1);
/// A single failure is normal while etcd elects a leader.
const FAILURES_UNTIL_UNREADY: u32 = 2;
/// Outlasts a restart of the API server.
const FAILURES_UNTIL_STEP_DOWN: u32 = 10;

/// The API server of one node.
#[derive(Clone)]
pub(super) struct MonitoredApiServer {
    pub(super) agent: AgentId,
    pub(super) probe: ApiServerProbe,
    /// This process uses it, and no other.
    pub(super) is_own: bool,
}

impl MonitoredApiServer {
    /// Tells the core whether it is ready. Steps down if this process is left without an API server,
    /// while another has one.
    pub(super) async fn monitor(self, handle: Handle<KubernetesCore>) {
        let (mut n_failures, mut was_ready) = (0u32, false);
        loop {
            n_failures = match self.probe.is_ready().await {
                true => 0,
                false => n_failures.saturating_add(1),
            };
            let is_ready = n_failures == 0 || (was_ready && n_failures < FAILURES_UNTIL_UNREADY);
            if std::mem::replace(&mut was_ready, is_ready) != is_ready {
                info!(agent = %self.agent, is_ready, "an API server's readiness changed");
                let agent = self.agent.clone();
                let notice = KubernetesNotice::ApiServer { agent, is_ready };
                handle.notify(vec![notice]).await;
            }
            if self.is_own && n_failures >= FAILURES_UNTIL_STEP_DOWN {
                let n_ready = handle.peek(KubernetesCore::n_ready_api_servers).await;
                if n_ready.is_ok_and(|n_ready| n_ready > 0) {
                    warn!("this node's API server is not ready; stepping down");
                    let _term_has_ended = handle.abdicate().await;
                }
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }
}
