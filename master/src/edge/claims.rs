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

use super::masters::{number, text};
use super::replica::{ADDRESS, CLUSTER, Credentials, Line, TO, ToReplica, connect};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum interval between two checks. A skipped caller will connect again.
const PAUSE: Duration = Duration::from_millis(200);

/// Evidence that another running cluster lists this master as a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Claim {
    /// The other cluster's id.
    pub(super) cluster: String,
    /// The other cluster's leader, as `host:port`.
    pub(super) leader: String,
    /// The other cluster's remaining masters, as comma-separated `host:port`.
    pub(super) masters: String,
    /// This master's address in the other cluster.
    pub(super) here: String,
}

/// Checks Raft connections from other clusters, one at a time.
#[derive(Debug, Clone, Default)]
pub(super) struct Claims {
    looking: Arc<AtomicBool>,
}

impl Claims {
    /// If the Raft request comes from another cluster, checks whether that cluster lists this
    /// master as a member.
    pub(super) fn look_into<T>(
        &self,
        request: &Request<T>,
        ours: &Credentials,
        replica: mpsc::Sender<ToReplica>,
    ) {
        let metadata = request.metadata();
        let port = text(metadata, ADDRESS)
            .rsplit_once(':')
            .and_then(|(_, port)| port.parse().ok());
        let caller = request.extensions().get::<Peer>().map(|peer| peer.address);
        let (Some(caller), Some(port)) = (caller, port) else {
            return;
        };
        if text(metadata, CLUSTER) == ours.cluster_id || self.looking.swap(true, Ordering::AcqRel) {
            return;
        }
        let (to, line) = (number(metadata, TO), ours.line.clone());
        let ours = ours.cluster_id.clone();
        let looking = Arc::clone(&self.looking);
        tokio::spawn(async move {
            if let Some(status) = status_of(SocketAddr::new(caller.ip(), port), &line).await
                && let Some(claim) = claim(&status, to, &ours)
            {
                // The send fails only when the master is stopping.
                let _ = replica.send(ToReplica::Claimed(claim)).await;
            }
            tokio::time::sleep(PAUSE).await;
            looking.store(false, Ordering::Release);
        });
    }
}

async fn status_of(at: SocketAddr, line: &Line) -> Option<MasterStatus> {
    let asked = async {
        let mut client = connect(&at.to_string(), line).await.ok()?;
        let answer = client.get_status(GetMasterStatusRequest {}).await;
        Some(answer.ok()?.into_inner())
    };
    tokio::time::timeout(ANSWER_TIMEOUT, asked).await.ok()?
}

/// Builds a claim from another cluster's status, where `to` is the member id under which that
/// cluster addresses this master.
///
/// Returns `None` while that cluster has no leader, because it then does nothing that this cluster
/// could interfere with.
fn claim(status: &MasterStatus, to: u64, ours: &str) -> Option<Claim> {
    let here = status.masters.iter().find(|master| master.id == to)?;
    let leader = status.masters.iter().find(|master| master.leader)?;
    if status.cluster_id == ours || leader.id == to {
        return None;
    }
    let others = status.masters.iter().filter(|master| master.id != to);
    let others: Vec<&str> = others.map(|master| master.address.as_str()).collect();
    Some(Claim {
        cluster: status.cluster_id.clone(),
        leader: leader.address.clone(),
        masters: others.join(","),
        here: here.address.clone(),
    })
}

#[cfg(test)]
mod tests {
    use allotment_proto::allot::MasterView;

    use super::*;

    #[test]
    fn only_a_cluster_that_works_and_counts_this_master_has_a_claim() {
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
        assert_eq!((&*found.masters, &*found.here), ("m2:1,m3:1", "m1:1"));
        assert_eq!(found.leader, "m2:1");
        assert_eq!(claim(&status, 4, "ours"), None);
        assert_eq!(claim(&status, 1, "theirs"), None);
        assert_eq!(claim(&status, 2, "ours"), None);
        status.masters[1].leader = false;
        assert_eq!(claim(&status, 1, "ours"), None);
    }
}
