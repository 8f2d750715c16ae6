//! The status of the masters. `same_cluster` checks that they form one cluster, and [`check`]
//! judges its health.

pub mod check;
mod same_cluster;

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_client::disk::DiskHealth;
use allotment_client::members;
use allotment_proto::internal::allot::masters_client::MastersClient;
use allotment_proto::internal::allot::{GetMasterStatusRequest, MasterStatus, MasterView};

pub use self::same_cluster::check_same_cluster;
use crate::failure::CliError;
use crate::message::split_detail;
use crate::rpc::{self, PeerComponent};
use crate::{ClusterClient, base_url};

pub async fn masters(ctx: &ClusterClient) -> anyhow::Result<Vec<MasterView>> {
    let mut client = ctx.leading_master().await?;
    let answer = client.get_status(GetMasterStatusRequest {}).await;
    let status = answer.map_err(|status| ctx.refused(&status))?;
    Ok(status.into_inner().masters)
}

/// A master that takes longer to respond is of no use to the other masters either.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a master did not report its status.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MasterStatusError {
    #[error(transparent)]
    Connect(#[from] CliError),
    #[error("{0}")]
    Rejected(String),
    #[error("no response within {} s", STATUS_TIMEOUT.as_secs())]
    Timeout,
}

pub async fn status_of(url: &str) -> Result<MasterStatus, MasterStatusError> {
    let request = async {
        let channel = rpc::connect(PeerComponent::Master, url).await?;
        let mut client = MastersClient::new(channel);
        let answer = client.get_status(GetMasterStatusRequest {}).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| MasterStatusError::Rejected(status.message().to_owned()))
    };
    let request = tokio::time::timeout(STATUS_TIMEOUT, request).await;
    request.unwrap_or(Err(MasterStatusError::Timeout))
}

/// Each member of a cluster, with its status or the error from querying it.
pub type MasterStatusResults = Vec<(MasterView, Result<MasterStatus, MasterStatusError>)>;

/// The current or recent faults of masters' disks, by address.
pub type MasterDisks = BTreeMap<String, DiskHealth>;

/// Asks the masters that have responded for the faults of their disks.
pub async fn disks_of(answers: &MasterStatusResults) -> MasterDisks {
    let responded = (answers.iter())
        .filter(|(_, it)| matches!(it, Ok(_) | Err(MasterStatusError::Rejected(_))));
    let requests = responded.map(|(master, _)| async {
        let channel = rpc::connect(PeerComponent::Master, &base_url(&master.address)).await;
        let mut client = MastersClient::new(channel.ok()?);
        let disk = match client.get_status(GetMasterStatusRequest {}).await {
            Ok(response) => DiskHealth::from_metadata(response.metadata()),
            Err(status) => DiskHealth::from_metadata(status.metadata()),
        };
        Some((master.address.clone(), disk?))
    });
    let requests = requests.map(|request| tokio::time::timeout(STATUS_TIMEOUT, request));
    let answers = futures_util::future::join_all(requests).await;
    answers.into_iter().flatten().flatten().collect()
}

/// The status of the first master that responds, and of every master that it lists.
///
/// # Errors
/// No master responds, or they belong to different clusters.
pub async fn statuses(
    ctx: &ClusterClient,
) -> Result<(MasterStatus, MasterStatusResults), CliError> {
    check_same_cluster(&ctx.masters).await?;
    let mut first_status = Err(CliError::Usage("no master is specified".to_owned()));
    for master in &ctx.masters {
        first_status = status_of(master)
            .await
            .map_err(|error| CliError::Unreachable(error.to_string()));
        if first_status.is_ok() {
            break;
        }
    }
    if first_status.is_err()
        && let Some(known_masters) = ctx.masters.iter().find_map(|m| members::of(m))
    {
        for master in known_masters.masters() {
            let status = status_of(&base_url(master)).await.ok();
            if let Some(status) =
                status.filter(|status| known_masters.is_cluster(&status.cluster_id))
            {
                first_status = Ok(status);
                break;
            }
        }
    }
    let first = first_status?;
    let mut answers = Vec::new();
    for master in &first.masters {
        answers.push((master.clone(), status_of(&base_url(&master.address)).await));
    }
    Ok((first, answers))
}

/// A master whose secret cannot decrypt the registry.
pub(crate) struct SecretProblem<'a> {
    pub(crate) address: &'a str,
    pub(crate) cause: &'a str,
    pub(crate) fix: &'a str,
}

pub(crate) fn secret_problems(
    answers: &[(MasterView, Result<MasterStatus, MasterStatusError>)],
) -> impl Iterator<Item = SecretProblem<'_>> {
    answers.iter().filter_map(|(master, answer)| {
        let problem = answer.as_ref().ok()?.secret_problem.as_deref()?;
        let (cause, fix) = split_detail(problem).unwrap_or((problem, "see its log"));
        let address = &master.address;
        Some(SecretProblem {
            address,
            cause,
            fix,
        })
    })
}
