//! Finds the leading master and connects to it.
//!
//! Any master of the cluster knows the leader. A master that knows none is asked to hold the
//! request, so the client learns of a leader as soon as it is elected.

use std::time::Duration;

use allotment_client::leader as search;
use allotment_client::{NoAnswer, Seeker};
use allotment_proto::allot::GetLeaderResponse;
use tonic::transport::Channel;

use crate::channel::{self, PeerConnectError};
use crate::cluster_binding::{ClusterBinding, ClusterMismatch, check_same_cluster};

/// How long masters may take to report their cluster, when several are listed.
const CLUSTER_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The leading master, or the only master.
#[derive(Debug, Clone)]
pub struct Leader {
    /// `http://host:port`.
    pub url: String,
    /// A connection to it.
    pub channel: Channel,
}

/// Connects to the leader of the cluster that the master at `url` (`http://host:port`) belongs to.
///
/// # Errors
/// The master is unreachable, or there is no leader. The message says what to check.
pub async fn connect(url: &str) -> Result<Leader, String> {
    let (leader, _) = connect_at(url, &ClusterBinding::default())
        .await
        .map_err(|error| error.to_string())?;
    Ok(leader)
}

/// Why no leader was found through a master.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LeaderSearchError {
    #[error(transparent)]
    Connect(#[from] PeerConnectError),
    #[error(transparent)]
    Cluster(#[from] ClusterMismatch),
    #[error("master {address}: {reason}")]
    Rejected { address: String, reason: String },
    #[error("master {address} did not report a leader within {seconds} s; check its log")]
    Late { address: String, seconds: u64 },
    #[error(
        "no leader is elected, according to {address}: a majority of the masters must be running \
         and able to reach each other; see `allot master check`"
    )]
    NoLeader { address: String },
}

/// A leader and its Raft term. Masters of versions without replication report no term.
type LeaderWithTerm = (Leader, Option<u64>);

/// Like `connect`, for a framework that belongs to one cluster and lists `masters`. If it has no
/// cluster yet, all masters that respond must belong to the same one.
pub(crate) async fn connect_in_cluster(
    url: &str,
    masters: &[String],
    binding: &ClusterBinding,
) -> Result<LeaderWithTerm, LeaderSearchError> {
    if binding.cluster().is_none() && masters.len() > 1 {
        let clusters = search::clusters(
            &FrameworkLeaderSeeker(binding),
            masters,
            CLUSTER_CHECK_TIMEOUT,
        )
        .await;
        check_same_cluster(&clusters)?;
    }
    connect_at(url, binding).await
}

async fn connect_at(
    url: &str,
    binding: &ClusterBinding,
) -> Result<LeaderWithTerm, LeaderSearchError> {
    let found = search::find(&mut FrameworkLeaderSeeker(binding), url).await?;
    let term = found.answer.as_ref().map(|answer| answer.term);
    if let Some(answer) = found.answer {
        binding.bind(answer.cluster_id);
    }
    let (url, channel) = (found.url, found.channel);
    Ok((Leader { url, channel }, term))
}

/// Searches for the leader of the framework's own cluster.
struct FrameworkLeaderSeeker<'a>(&'a ClusterBinding);

impl Seeker for FrameworkLeaderSeeker<'_> {
    type Error = LeaderSearchError;

    const ASKED_MAX: usize = 3;

    async fn connect(&self, url: &str) -> Result<Channel, LeaderSearchError> {
        Ok(channel::connect(url, "master", "allot master").await?)
    }

    async fn hear(
        &mut self,
        url: &str,
        answer: &GetLeaderResponse,
    ) -> Result<(), LeaderSearchError> {
        Ok(self.0.check_master(host_and_port(url), answer)?)
    }

    fn follows(&self, url: &str, answer: &GetLeaderResponse) -> bool {
        self.0.check_master(url, answer).is_ok()
    }

    fn unanswered(&self, url: &str, cause: NoAnswer) -> LeaderSearchError {
        let address = host_and_port(url).to_owned();
        match cause {
            NoAnswer::Refused(status) => LeaderSearchError::Rejected {
                address,
                reason: channel::status_text(&status),
            },
            NoAnswer::Late => LeaderSearchError::Late {
                address,
                seconds: Self::ANSWER_TIMEOUT.as_secs(),
            },
        }
    }

    fn nobody(&self, url: &str) -> LeaderSearchError {
        let address = host_and_port(url).to_owned();
        LeaderSearchError::NoLeader { address }
    }
}

fn host_and_port(url: &str) -> &str {
    url.strip_prefix("http://").unwrap_or(url)
}

/// Connects to the leader through the first of `masters` that responds.
///
/// # Errors
/// The errors from all of the masters, or from connecting to them.
pub async fn find(masters: &[String]) -> Result<Leader, String> {
    let mut reasons: Vec<String> = Vec::new();
    for master in masters {
        match connect(master).await {
            Ok(leader) => return Ok(leader),
            Err(reason) => reasons.push(reason),
        }
    }
    reasons.dedup();
    Err(reasons.join("; "))
}
