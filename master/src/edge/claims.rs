//! Detects that another cluster lists this master as one of its members.
//!
//! A master that lost its data directory and is started as the first master bootstraps a new
//! cluster, at an address where the other masters still expect a member. They keep connecting to it
//! several times a second.
//!
//! Each such caller is verified with a status request to the address that it connects from. An
//! unverified message therefore cannot stop a master, and an unknown caller cannot make it connect
//! to a third party.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use allotment_proto::allot::{GetMasterStatusRequest, MasterStatus};
use allotment_security::Peer;
use tokio::sync::mpsc;
use tonic::Request;

use super::masters::{metadata_hex, metadata_text};
use super::replica::{
    ADDRESS, CLUSTER, MasterCredentials, MasterTransport, TO, ToReplica, connect,
};

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum interval between two checks. A skipped caller will connect again.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Evidence that another running cluster lists this master as a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MembershipClaim {
    /// The other cluster's id.
    pub(super) cluster: String,
    /// The other cluster's leader, as `host:port`.
    pub(super) leader: String,
    /// The other cluster's remaining masters, as comma-separated `host:port`.
    pub(super) masters: String,
    /// This master's address in the other cluster.
    pub(super) address: String,
}

/// Checks Raft connections from other clusters, one at a time.
#[derive(Debug, Clone, Default)]
pub(super) struct MembershipClaimChecker {
    is_checking: Arc<AtomicBool>,
}

impl MembershipClaimChecker {
    /// If the Raft request comes from another cluster, checks whether that cluster lists this
    /// master as a member.
    pub(super) fn check_caller<T>(
        &self,
        request: &Request<T>,
        local: &MasterCredentials,
        replica: mpsc::Sender<ToReplica>,
    ) {
        let metadata = request.metadata();
        let port = metadata_text(metadata, ADDRESS)
            .rsplit_once(':')
            .and_then(|(_, port)| port.parse().ok());
        let caller = request.extensions().get::<Peer>().map(|peer| peer.address);
        let (Some(caller), Some(port)) = (caller, port) else {
            return;
        };
        if metadata_text(metadata, CLUSTER) == local.cluster_id
            || self.is_checking.swap(true, Ordering::AcqRel)
        {
            return;
        }
        let (member_id, transport) = (metadata_hex(metadata, TO), local.transport.clone());
        let local = local.cluster_id.clone();
        let is_checking = Arc::clone(&self.is_checking);
        tokio::spawn(async move {
            if let Some(status) = status_of(SocketAddr::new(caller.ip(), port), &transport).await
                && let Some(claim) = claim(&status, member_id, &local)
            {
                // The send fails only when the master is stopping.
                let _ = replica.send(ToReplica::Claimed(claim)).await;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
            is_checking.store(false, Ordering::Release);
        });
    }
}

async fn status_of(address: SocketAddr, transport: &MasterTransport) -> Option<MasterStatus> {
    let request = async {
        let mut client = connect(&address.to_string(), transport).await.ok()?;
        let response = client.get_status(GetMasterStatusRequest {}).await;
        Some(response.ok()?.into_inner())
    };
    tokio::time::timeout(STATUS_TIMEOUT, request).await.ok()?
}

/// Builds a claim from another cluster's status, where `member_id` is the member id under which
/// that cluster addresses this master.
///
/// Returns `None` while that cluster has no leader, because it then does nothing that this cluster
/// could interfere with.
fn claim(status: &MasterStatus, member_id: u64, local_cluster: &str) -> Option<MembershipClaim> {
    let member = status
        .masters
        .iter()
        .find(|master| master.id == member_id)?;
    let leader = status.masters.iter().find(|master| master.leader)?;
    if status.cluster_id == local_cluster || leader.id == member_id {
        return None;
    }
    let others = status
        .masters
        .iter()
        .filter(|master| master.id != member_id);
    let others: Vec<&str> = others.map(|master| master.address.as_str()).collect();
    Some(MembershipClaim {
        cluster: status.cluster_id.clone(),
        leader: leader.address.clone(),
        masters: others.join(","),
        address: member.address.clone(),
    })
}

#[cfg(test)]
mod tests {
    use allotment_proto::allot::MasterView;

    use super::*;

    #[test]
    fn claim_requires_a_leader_and_membership() {
        let master = |id: u64, leader| MasterView {
            id,
            address: format!("m{id}:1"),
            leader,
            ..Default::default()
        };
        let mut status = MasterStatus {
            cluster_id: "theirs".to_owned(),
            masters: vec![master(1, false), master(2, true), master(3, false)],
            ..Default::default()
        };
        let found = claim(&status, 1, "ours").unwrap();
        assert_eq!((&*found.masters, &*found.address), ("m2:1,m3:1", "m1:1"));
        assert_eq!(found.leader, "m2:1");
        assert_eq!(claim(&status, 4, "ours"), None);
        assert_eq!(claim(&status, 1, "theirs"), None);
        assert_eq!(claim(&status, 2, "ours"), None);
        status.masters[1].leader = false;
        assert_eq!(claim(&status, 1, "ours"), None);
    }
}
