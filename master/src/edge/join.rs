//! Joins a cluster through its existing masters.

use std::time::Duration;

use allotment_proto::allot;
use allotment_proto::session::LEADER;
use allotment_raft::Members;
use futures_util::future::join_all;
use tonic::{Code, Request};
use tracing::info;

use super::folder::{Folder, Home, Identity, RegistryError, new_id};
use super::replica::{Credentials, Line, connect};

/// How long a new master retries its join request.
const PATIENCE: Duration = Duration::from_secs(30);
/// The members must commit the change, which takes a few milliseconds if a quorum is up.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(300);
/// How long to wait for a master's status. A master that is itself waiting to join does not
/// respond.
const LOOK_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of redirects, because the leader may change while they are followed.
const HOPS_MAX: usize = 4;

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
    folder: &Folder,
    known: Option<Home>,
    masters: &[String],
    address: &str,
    secret: Option<String>,
    line: Line,
) -> Result<Home, JoinError> {
    if secret.is_none() {
        return Err(JoinError::NoSecret);
    }
    let identity = known.as_ref().map(|home| &home.identity);
    let mut credentials = Credentials {
        cluster_id: identity.map_or_else(String::new, |i| i.cluster_id.clone()),
        secret,
        id: identity.map_or_else(new_id, Identity::id),
        address: address.to_owned(),
        succeeds: Vec::new(),
        line,
    };
    let asked = ask(&credentials, masters).await;
    match (known, asked) {
        (Some(home), Ok(answer)) if answer.removed => {
            info!("this master was removed; moving its log aside and joining as a new member");
            folder.set_aside(home)?;
            credentials.id = new_id();
            credentials.cluster_id = String::new();
            let answer = ask(&credentials, masters).await?;
            Ok(folder.begin_joined(identity_in(&answer))?)
        }
        (Some(home), Ok(_)) => Ok(home),
        // A member may start while the others are down, because they may be waiting for it.
        (Some(home), Err(JoinError::Unreachable { .. })) => Ok(home),
        (Some(_), Err(error)) => Err(error),
        (None, answer) => Ok(folder.begin_joined(identity_in(&answer?))?),
    }
}

fn identity_in(answer: &allot::JoinResponse) -> Identity {
    let members = Members::from_wire(answer.members.clone()).members;
    let members = members.into_iter().map(|(id, m)| (id, m.address));
    Identity::new(&answer.cluster_id, answer.id, members).succeeding(answer.succeeds.clone())
}

/// Whether any of these masters, other than the one at `address`, belongs to a cluster.
pub(super) async fn is_anybody(masters: &[String], address: &str, line: &Line) -> bool {
    let others = masters.iter().filter(|master| *master != address);
    let asked = others.map(async |master| {
        let mut client = connect(master, line).await.ok()?;
        let answer = client.get_status(allot::GetMasterStatusRequest {}).await;
        answer.ok()
    });
    let asked = asked.map(|asked| tokio::time::timeout(LOOK_TIMEOUT, asked));
    let answers = join_all(asked).await;
    answers.iter().any(|answer| matches!(answer, Ok(Some(_))))
}

async fn ask(
    credentials: &Credentials,
    masters: &[String],
) -> Result<allot::JoinResponse, JoinError> {
    // A restarting member does not wait for the others, because they may be down too.
    let patience = if credentials.cluster_id.is_empty() {
        PATIENCE
    } else {
        PAUSE
    };
    let mut reason = "no master was specified".to_owned();
    let asking = async {
        loop {
            for master in masters {
                match ask_one(credentials, master).await {
                    Ok(answer) => return Ok(answer),
                    Err(JoinError::Unreachable { reason: why }) => reason = why,
                    Err(error) => return Err(error),
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    };
    match tokio::time::timeout(patience, asking).await {
        Ok(outcome) => outcome,
        Err(_) => Err(JoinError::Unreachable { reason }),
    }
}

async fn ask_one(
    credentials: &Credentials,
    master: &str,
) -> Result<allot::JoinResponse, JoinError> {
    let mut at = master.to_owned();
    for _ in 0..HOPS_MAX {
        if at == credentials.address {
            // This is stale information from before this master lost its data directory. The others
            // will detect that shortly.
            let reason = "the other masters report this master as the leader".to_owned();
            return Err(JoinError::Unreachable { reason });
        }
        let mut client =
            connect(&at, &credentials.line)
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
        credentials.sign(&mut request, None);
        let status = match tokio::time::timeout(ANSWER_TIMEOUT, client.join(request)).await {
            Ok(Ok(answer)) => return Ok(answer.into_inner()),
            Ok(Err(status)) => status,
            Err(_) => {
                let reason = format!("master {at} did not respond");
                return Err(JoinError::Unreachable { reason });
            }
        };
        let reason = status.message().to_owned();
        match status.code() {
            Code::FailedPrecondition => {
                let leader = status.metadata().get(LEADER);
                let leader = leader.and_then(|url| url.to_str().ok()?.strip_prefix("http://"));
                match leader {
                    Some(leader) => at = leader.to_owned(),
                    None => return Err(JoinError::Unreachable { reason }),
                }
            }
            Code::PermissionDenied | Code::InvalidArgument => {
                return Err(JoinError::Refused {
                    address: at,
                    reason,
                });
            }
            _ => return Err(JoinError::Unreachable { reason }),
        }
    }
    Err(JoinError::Unreachable {
        reason: "the leader keeps changing".to_owned(),
    })
}
