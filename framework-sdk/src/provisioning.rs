//! The leader's calls for a controller of agent pools. They need `administer:/pools`.

use std::time::Duration;

use allotment_proto::allot::provisioning_client::ProvisioningClient;
use allotment_proto::{ANSWER_LEN_MAX, allot};

use crate::Cluster;

/// The timeout of these calls, which may wait for a commit of the registry.
const TIMEOUT: Duration = Duration::from_secs(10);

impl Cluster {
    /// Publishes the pools, and returns the unmet demand and the pools' agents.
    ///
    /// # Errors
    /// No master answers, or the leader rejects the request.
    pub async fn sync_pools(
        &self,
        request: &allot::SyncPoolsRequest,
    ) -> Result<allot::SyncPoolsResponse, String> {
        self.call(TIMEOUT, |channel| async {
            let mut leader =
                ProvisioningClient::new(channel).max_decoding_message_size(ANSWER_LEN_MAX);
            Ok(leader.sync_pools(request.clone()).await?.into_inner())
        })
        .await
        .map_err(|error| error.to_string())
    }

    /// Creates a machine's single-use join token. An unsecured cluster needs none.
    ///
    /// # Errors
    /// No master answers, or the leader rejects the request.
    pub async fn admit_machine(
        &self,
        machine: &str,
        valid_for: Duration,
    ) -> Result<Option<String>, String> {
        self.call(TIMEOUT, |channel| async {
            let request = allot::AdmitMachineRequest {
                machine: machine.to_owned(),
                seconds: valid_for.as_secs(),
            };
            let mut leader = ProvisioningClient::new(channel);
            Ok(leader.admit_machine(request).await?.into_inner().token)
        })
        .await
        .map_err(|error| error.to_string())
    }

    /// Revokes the tokens and certificates of machines.
    ///
    /// # Errors
    /// No master answers, or the leader rejects the request.
    pub async fn release_machines(&self, machines: &[String]) -> Result<(), String> {
        self.call(TIMEOUT, |channel| async {
            let machines = machines.to_vec();
            let mut leader = ProvisioningClient::new(channel);
            let released = leader.release_machines(allot::ReleaseMachinesRequest { machines });
            released.await.map(drop)
        })
        .await
        .map_err(|error| error.to_string())
    }
}
