//! Joins a cluster through its existing masters.

use std::time::Duration;

use allotment_client::disk::DiskHealth;
use allotment_proto::allot;
use allotment_proto::session::LEADER;
use allotment_raft::RaftMembers;
use futures_util::future::join_all;
use tonic::{Code, Request};
use tracing::info;

use super::data_dir::{MasterDataDir, MemberDiskState, MemberIdentity, RegistryError, new_id};
use super::replica::{MasterCredentials, MasterTransport, connect};

/// How long a new master retries its join request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The members must commit the change, which takes a few milliseconds if a quorum is up.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// How long to wait for a master's status. A master that is itself waiting to join does not
/// respond.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of redirects, because the leader may change while they are followed.
const REDIRECTS_MAX: usize = 4;

/// The reason that a master could not join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// Joining requires the cluster's secret.
    #[error(
        "joining requires the cluster's secret; copy the file `secret` from a master's data \
         directory and pass it with --secret-file"
    )]
    NoSecret,
    /// The cluster rejected the request.
    #[error("master {address} rejected the request: {reason}")]
    Refused {
        /// The master that rejected it.
        address: String,
        /// The reason and a remedy.
        reason: String,
    },
    /// No master responded, or no leader was found.
    #[error(
        "cannot join the cluster: {reason}; check that its masters are running and have a leader"
    )]
    Unreachable {
        /// The last error.
        reason: String,
    },
    /// The token was rejected.
    #[error("cannot join with this token: {0}")]
    Token(String),
    /// The data directory is unusable.
    #[error(transparent)]
    Folder(#[from] RegistryError),
}

/// Joins the cluster as a new member, or resumes as the member recorded in the data directory.
pub(super) async fn join(
    directory: &MasterDataDir,
    disk_state: Option<MemberDiskState>,
    masters: &[String],
    address: &str,
    secret: Option<String>,
    transport: MasterTransport,
) -> Result<MemberDiskState, JoinError> {
    if secret.is_none() {
        return Err(JoinError::NoSecret);
    }
    let identity = disk_state
        .as_ref()
        .map(|member_state| &member_state.identity);
    let mut credentials = MasterCredentials {
        cluster_id: identity.map_or_else(String::new, |i| i.cluster_id.clone()),
        secret,
        id: identity.map_or_else(new_id, MemberIdentity::id),
        address: address.to_owned(),
        predecessor_clusters: Vec::new(),
        transport,
    };
    let result = request_join(&credentials, masters).await;
    match (disk_state, result) {
        (Some(member_state), Ok(response)) if response.removed => {
            info!("this master was removed; moving its log aside and joining as a new member");
            directory.archive_log(member_state)?;
            credentials.id = new_id();
            credentials.cluster_id = String::new();
            let response = request_join(&credentials, masters).await?;
            Ok(directory.init_joined(identity_in(&response))?)
        }
        (Some(member_state), Ok(_)) => Ok(member_state),
        // A member may start while the others are down, because they may be waiting for it.
        (Some(member_state), Err(JoinError::Unreachable { .. })) => Ok(member_state),
        (Some(_), Err(error)) => Err(error),
        (None, response) => Ok(directory.init_joined(identity_in(&response?))?),
    }
}

/// Joins as a new member in place of one whose log cannot be trusted. The log is moved aside only
/// when the others have accepted the new member.
pub(super) async fn replace_member(
    directory: &MasterDataDir,
    masters: &[String],
    (address, secret): (&str, Option<String>),
    transport: MasterTransport,
) -> Result<(), JoinError> {
    let credentials = MasterCredentials {
        cluster_id: String::new(),
        secret: Some(secret.ok_or(JoinError::NoSecret)?),
        id: new_id(),
        address: address.to_owned(),
        predecessor_clusters: Vec::new(),
        transport,
    };
    let response = request_join(&credentials, masters).await?;
    directory.set_damaged_log_aside()?;
    directory.init_joined(identity_in(&response))?;
    Ok(())
}

/// The master among these whose log is the most recent, if any responds.
pub(super) async fn most_recent(masters: &[String], transport: &MasterTransport) -> Option<String> {
    let statuses = statuses(masters, transport).await.into_iter();
    let statuses = statuses.filter_map(Result::ok);
    Some(statuses.max_by_key(|it| (it.term, it.last))?.address)
}

/// The responses of the masters that can be reached.
async fn statuses(
    masters: &[String],
    transport: &MasterTransport,
) -> Vec<Result<allot::MasterStatus, tonic::Status>> {
    let probe = masters.iter().map(async |master| {
        let mut client = connect(master, transport).await.ok()?;
        let response = client.get_status(allot::GetMasterStatusRequest {}).await;
        Some(response.map(tonic::Response::into_inner))
    });
    let probe = probe.map(|probe| tokio::time::timeout(STATUS_TIMEOUT, probe));
    join_all(probe)
        .await
        .into_iter()
        .flatten()
        .flatten()
        .collect()
}

fn identity_in(response: &allot::JoinResponse) -> MemberIdentity {
    let members = RaftMembers::from_wire(response.members.clone()).members;
    let members = members.into_iter().map(|(id, m)| (id, m.address));
    MemberIdentity::new(&response.cluster_id, response.id, members)
        .with_predecessors(response.succeeds.clone())
}

/// Whether any of these masters, other than the one at `address`, belongs to a cluster.
pub(super) async fn cluster_exists(
    masters: &[String],
    address: &str,
    transport: &MasterTransport,
) -> bool {
    let others = Vec::from_iter(masters.iter().filter(|it| *it != address).cloned());
    let is_sick = |status: &tonic::Status| DiskHealth::from_metadata(status.metadata()).is_some();
    (statuses(&others, transport).await.iter()).any(|it| it.as_ref().err().is_none_or(is_sick))
}

async fn request_join(
    credentials: &MasterCredentials,
    masters: &[String],
) -> Result<allot::JoinResponse, JoinError> {
    // A restarting member does not wait for the others, because they may be down too.
    let timeout = if credentials.cluster_id.is_empty() {
        JOIN_TIMEOUT
    } else {
        RETRY_DELAY
    };
    let mut reason = "no master was specified".to_owned();
    let attempts = async {
        loop {
            for master in masters {
                match request_join_from(credentials, master).await {
                    Ok(response) => return Ok(response),
                    Err(JoinError::Unreachable { reason: why }) => reason = why,
                    Err(error) => return Err(error),
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    match tokio::time::timeout(timeout, attempts).await {
        Ok(outcome) => outcome,
        Err(_) => Err(JoinError::Unreachable { reason }),
    }
}

async fn request_join_from(
    credentials: &MasterCredentials,
    master: &str,
) -> Result<allot::JoinResponse, JoinError> {
    let mut address = master.to_owned();
    for _ in 0..REDIRECTS_MAX {
        if address == credentials.address {
            // This is stale information from before this master lost its data directory. The others
            // will detect that shortly.
            let reason = "the other masters report this master as the leader".to_owned();
            return Err(JoinError::Unreachable { reason });
        }
        let mut client = connect(&address, &credentials.transport)
            .await
            .map_err(|error| JoinError::Unreachable {
                reason: error.to_string(),
            })?;
        let cluster_id = Some(credentials.cluster_id.clone()).filter(|id| !id.is_empty());
        let mut request = Request::new(allot::JoinRequest {
            id: credentials.id,
            address: credentials.address.clone(),
            cluster_id,
        });
        credentials.add_headers(&mut request, None);
        let status = match tokio::time::timeout(RESPONSE_TIMEOUT, client.join(request)).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => status,
            Err(_) => {
                let reason = format!("master {address} did not respond");
                return Err(JoinError::Unreachable { reason });
            }
        };
        let reason = status.message().to_owned();
        match status.code() {
            Code::FailedPrecondition => {
                let leader = status.metadata().get(LEADER);
                let leader = leader.and_then(|url| url.to_str().ok()?.strip_prefix("http://"));
                match leader {
                    Some(leader) => address = leader.to_owned(),
                    None => return Err(JoinError::Unreachable { reason }),
                }
            }
            Code::PermissionDenied | Code::InvalidArgument => {
                return Err(JoinError::Refused { address, reason });
            }
            _ => return Err(JoinError::Unreachable { reason }),
        }
    }
    Err(JoinError::Unreachable {
        reason: "the leader keeps changing".to_owned(),
    })
}
