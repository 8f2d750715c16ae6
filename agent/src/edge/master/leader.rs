//! Leader discovery, and fencing of a master that does not know that it was replaced.
//!
//! - The *successor* is the master that the leader expects to lead next. Released metadata calls it
//!   the heir.
//! - The *spread* is the time over which agents distribute their reconnections after a failover.
//! - The *fence* holds the latest term that the agent has seen, and rejects masters of older terms.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allotment_client::channel::endpoint;
use allotment_client::leader as search;
use allotment_client::{NoAnswer, Seeker};
use allotment_proto::allot::GetLeaderResponse;
use allotment_proto::session::{HEIR, LEADER, LOST, OF_CLUSTER, SPREAD, TERM};
use allotment_security::{Credentials, PrincipalKind};
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

use super::cluster_membership::{ClusterMembership, OtherClusterError};
use super::link::{describe, status_text};
use super::standby::StandbyConnection;

/// The longest that an agent waits for a master whose machine is down before it tries the next one.
/// A lost first packet is retransmitted after one second.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the agent tries to reach the lost leader again: less than an election takes.
const LOST_LEADER_TIMEOUT: Duration = Duration::from_millis(500);
/// A stopped or partitioned master is detected within twice this time, so the new leader is found
/// long before pings are missed.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// The longest jitter before reconnecting, which keeps agents from all returning at once. The
/// session abandons a connection attempt after ten seconds.
const SPREAD_MAX: Duration = Duration::from_secs(3);
/// A standby connection waits this long, so that its handshake does not delay returning agents.
const STANDBY_DELAY: Duration = Duration::from_secs(2);
/// A standby connection also waits this many times the spread, plus a random time of up to the same
/// length.
const STANDBY_SPREADS: u32 = 3;

/// Why the agent did not find a leading master.
#[derive(Debug, thiserror::Error)]
pub(in super::super) enum FindLeaderError {
    #[error("{}", describe(error))]
    Address { error: tonic::transport::Error },
    #[error("{}", describe(error))]
    Connect { error: tonic::transport::Error },
    #[error(transparent)]
    OtherCluster(#[from] OtherClusterError),
    #[error("{}", status_text(status))]
    Rejected { status: Box<Status> },
    #[error("it did not report the leader in time")]
    Timeout,
    #[error("no leader is elected")]
    NoLeader,
    #[error(
        "it reports a stale leader, whose term is older than one that this agent has seen; if the \
         only master has gone back to a snapshot of its disk, restart this agent"
    )]
    StaleLeader,
}

/// A leader's instructions for a failover.
#[derive(Debug, Clone)]
struct FailoverPlan {
    leader: String,
    /// The master that is expected to lead next.
    successor: String,
    /// The number of seconds over which agents spread their reconnections.
    spread: f64,
    standby: StandbyConnection,
}

/// The latest leadership term that an agent has seen, and its cluster.
#[derive(Debug)]
struct LatestTerm {
    cluster: String,
    term: u64,
    /// Kept until that leader is lost.
    failover_plan: Option<FailoverPlan>,
    /// The master that was elected instead of the expected successor.
    elected: Option<String>,
}

/// An agent's knowledge of leaders, used to reject stale ones. Shared by all its connections.
#[derive(Debug, Clone)]
pub(in super::super) struct LeaderFence {
    latest: Arc<Mutex<Option<LatestTerm>>>,
    membership: ClusterMembership,
    credentials: Credentials,
}

impl LeaderFence {
    /// Creates a fence that knows only the agent's cluster.
    pub(in super::super) fn new(membership: ClusterMembership, credentials: Credentials) -> Self {
        Self {
            latest: Arc::default(),
            membership,
            credentials,
        }
    }

    fn latest(&self) -> MutexGuard<'_, Option<LatestTerm>> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a reported leader. Returns whether its term is current and this agent may join its
    /// cluster.
    fn admit_leader(&self, answer: &GetLeaderResponse) -> bool {
        self.membership.check_master(answer).is_ok() && self.admit(&answer.cluster_id, answer.term)
    }

    /// Records a term. Returns whether its sender may still be the leader.
    fn admit(&self, cluster: &str, term: u64) -> bool {
        match &mut *self.latest() {
            Some(latest) if latest.cluster == cluster => {
                latest.term = term.max(latest.term);
                term == latest.term
            }
            // Terms of different clusters are not comparable.
            other => {
                *other = Some(LatestTerm {
                    cluster: cluster.to_owned(),
                    term,
                    failover_plan: None,
                    elected: None,
                });
                true
            }
        }
    }

    /// The latest term of this cluster.
    fn term_in(&self, cluster: &str) -> Option<u64> {
        let latest = self.latest();
        let latest = latest.as_ref().filter(|latest| latest.cluster == cluster);
        latest.map(|latest| latest.term)
    }

    /// Takes the lost leader's cluster and failover instructions.
    fn take_failover_plan(&self) -> Option<(String, FailoverPlan)> {
        let mut latest = self.latest();
        let latest = latest.as_mut()?;
        Some((latest.cluster.clone(), latest.failover_plan.take()?))
    }

    /// Takes the leader that the expected successor named when it rejected the agent.
    fn take_elected(&self) -> Option<String> {
        self.latest().as_mut()?.elected.take()
    }

    fn has_seen_leader(&self) -> bool {
        self.latest().is_some()
    }

    /// Whether `term` is newer than the latest one that this agent has seen in the cluster.
    fn is_behind(&self, cluster: &str, term: u64) -> bool {
        let latest = self.latest();
        latest
            .as_ref()
            .is_some_and(|latest| latest.cluster == cluster && latest.term < term)
    }
}

/// A connection to the leader, or to the master that is expected to lead next.
#[derive(Debug)]
pub(super) struct AgentLeaderConnection {
    pub(in super::super) channel: Channel,
    fence: LeaderFence,
    pub(in super::super) url: String,
    /// `None` for a master of a version without replication, which reports no terms.
    cluster: Option<String>,
    /// The leader that this agent lost, if this master does not lead yet.
    lost_leader: Option<String>,
}

impl AgentLeaderConnection {
    /// Finds the leader by following the lost leader's instructions or its successor's redirect, or
    /// else by asking the master at `url`.
    pub(in super::super) async fn find(
        url: &str,
        fence: &LeaderFence,
    ) -> Result<Self, FindLeaderError> {
        // A successor that was not elected redirects agents one at a time.
        if let Some(elected) = fence.take_elected()
            && let Some((channel, answer)) =
                search::reach(&AgentLeaderSearch::without_jitter(fence), &elected).await
            && fence.admit_leader(&answer)
        {
            return Ok(Self::to_leader(
                fence,
                channel,
                elected,
                Some(answer.cluster_id),
            ));
        }
        let mut needs_jitter = fence.has_seen_leader();
        if let Some((cluster, failover_plan)) = fence.take_failover_plan() {
            tokio::time::sleep(jitter(failover_plan.spread)).await;
            needs_jitter = false;
            if let Some(found) = Self::follow(fence, cluster, failover_plan).await {
                return Ok(found);
            }
        }
        Self::discover(url, fence, needs_jitter).await
    }

    /// A connection to the master at `url`, which reported that it leads or does not support the
    /// query.
    fn to_leader(
        fence: &LeaderFence,
        channel: Channel,
        url: String,
        cluster: Option<String>,
    ) -> Self {
        Self {
            channel,
            fence: fence.clone(),
            url,
            cluster,
            lost_leader: None,
        }
    }

    /// Asks the master at `url`, which answers once a leader is elected. An agent that
    /// `needs_jitter` has not yet waited for its jitter.
    async fn discover(
        url: &str,
        fence: &LeaderFence,
        needs_jitter: bool,
    ) -> Result<Self, FindLeaderError> {
        let mut search = AgentLeaderSearch {
            fence,
            needs_jitter,
        };
        let found = search::find(&mut search, url).await?;
        let (channel, url) = (found.channel, found.url);
        let Some(answer) = found.answer else {
            return Ok(Self::to_leader(fence, channel, url, None));
        };
        fence.membership.check_master(&answer)?;
        if !fence.admit(&answer.cluster_id, answer.term) {
            return Err(FindLeaderError::StaleLeader);
        }
        if search.needs_jitter {
            tokio::time::sleep(jitter(answer.spread_seconds)).await;
        }
        Ok(Self::to_leader(
            fence,
            channel,
            url,
            Some(answer.cluster_id),
        ))
    }

    /// Connects to the lost leader if it is still reachable, or else to its successor.
    async fn follow(
        fence: &LeaderFence,
        cluster: String,
        failover_plan: FailoverPlan,
    ) -> Option<Self> {
        let FailoverPlan {
            leader,
            successor,
            standby,
            ..
        } = failover_plan;
        // A machine that is down never answers, and no election can finish within this timeout.
        let leader_search = AgentLeaderSearch::without_jitter(fence);
        let retry = search::reach(&leader_search, &leader);
        let retry = tokio::time::timeout(LOST_LEADER_TIMEOUT, retry).await;
        let (channel, url, cluster, lost_leader) = match retry.ok().flatten() {
            Some((channel, answer)) => {
                if !fence.admit_leader(&answer) {
                    return None;
                }
                (channel, leader, answer.cluster_id, None)
            }
            None => {
                let channel = match standby.take(&fence.credentials) {
                    Some(channel) => channel,
                    None => leader_search.connect(&successor).await.ok()?,
                };
                (channel, successor, cluster, Some(leader))
            }
        };
        Some(Self {
            channel,
            fence: fence.clone(),
            url,
            cluster: Some(cluster),
            lost_leader,
        })
    }

    /// Adds the metadata that a connection request needs.
    pub(super) fn add_metadata(&self, metadata: &mut MetadataMap) {
        let Some(cluster) = &self.cluster else {
            return;
        };
        let Some(lost) = &self.lost_leader else {
            // A successor does not know the next term any more than the agent does.
            if let Some(term) = self.fence.term_in(cluster) {
                metadata.insert(TERM, term.into());
            }
            return;
        };
        for (name, value) in [(OF_CLUSTER, cluster), (LOST, lost)] {
            // A value that is invalid as metadata is omitted, and the successor rejects the
            // request.
            if let Ok(value) = value.parse() {
                metadata.insert(name, value);
            }
        }
    }

    /// Records the failover instructions in the leader's response.
    pub(in super::super) fn on_accepted(&self, metadata: &MetadataMap) {
        let text = |name| metadata.get(name)?.to_str().ok();
        let failover_plan = text(HEIR).and_then(|successor: &str| {
            Some(FailoverPlan {
                leader: self.url.clone(),
                successor: format!("http://{successor}"),
                spread: text(SPREAD)?.parse().ok()?,
                standby: StandbyConnection::default(),
            })
        });
        if let Some(latest) = &mut *self.fence.latest() {
            latest.failover_plan = failover_plan;
        }
    }

    /// Handles a rejection. Returns whether it came from a successor that was not elected and names
    /// the actual leader.
    pub(super) fn record_redirect(&self, status: &Status) -> bool {
        let elected = status.metadata().get(LEADER);
        let elected = elected.and_then(|url| url.to_str().ok());
        if let (Some(_), Some(elected)) = (&self.lost_leader, elected)
            && let Some(latest) = &mut *self.fence.latest()
        {
            latest.elected = Some(elected.to_owned());
            return true;
        }
        false
    }

    /// Records that this master has registered the agent in its cluster.
    pub(in super::super) fn on_registered(&self) {
        if let Some(cluster) = &self.cluster {
            self.fence.membership.record(cluster);
        }
    }

    /// Follows changes of the masters and CAs, for as long as this master leads.
    pub(super) async fn watch(&self) {
        allotment_client::updates::watch(&self.fence.credentials, &self.url, &self.channel).await;
    }

    /// Keeps a standby connection to the successor, for as long as this master leads.
    pub(super) async fn stand_by(&self) {
        let failover_plan = self
            .fence
            .latest()
            .as_ref()
            .and_then(|latest| latest.failover_plan.clone());
        let Some(FailoverPlan {
            successor,
            spread,
            standby,
            ..
        }) = failover_plan
        else {
            return;
        };
        tokio::time::sleep(
            STANDBY_DELAY + (bounded_spread(spread) + jitter(spread)) * STANDBY_SPREADS,
        )
        .await;
        if let Ok(endpoint) = endpoint(&successor, CONNECT_TIMEOUT, KEEPALIVE) {
            standby.keep_open(&self.fence.credentials, endpoint).await;
        }
    }

    /// Whether a message of this term may be obeyed.
    pub(super) fn accepts_term(&self, term: Option<u64>) -> bool {
        match (&self.cluster, term) {
            (Some(cluster), Some(term)) => self.fence.admit(cluster, term),
            (None, _) | (_, None) => true,
        }
    }
}

/// A random fraction of a spread, because all agents lose their leader at the same instant.
fn jitter(seconds: f64) -> Duration {
    let (random, _) = uuid::Uuid::new_v4().as_u64_pair();
    let thousandths = u32::try_from(random % 1000).unwrap_or_default();
    bounded_spread(seconds) * thousandths / 1000
}

fn bounded_spread(spread_seconds: f64) -> Duration {
    let spread = Duration::try_from_secs_f64(spread_seconds).unwrap_or_default();
    spread.min(SPREAD_MAX)
}

/// An agent's search for the leader of its cluster.
struct AgentLeaderSearch<'a> {
    fence: &'a LeaderFence,
    /// The agent was registered with a leader before, and has not yet waited for its jitter.
    needs_jitter: bool,
}

impl<'a> AgentLeaderSearch<'a> {
    /// A search that contacts one known master.
    const fn without_jitter(fence: &'a LeaderFence) -> Self {
        let needs_jitter = false;
        Self {
            fence,
            needs_jitter,
        }
    }
}

impl Seeker for AgentLeaderSearch<'_> {
    type Error = FindLeaderError;

    async fn connect(&self, url: &str) -> Result<Channel, FindLeaderError> {
        let endpoint = endpoint(url, CONNECT_TIMEOUT, KEEPALIVE);
        let endpoint = endpoint.map_err(|error| FindLeaderError::Address { error })?;
        let credentials = &self.fence.credentials;
        let connected = credentials.connect(&endpoint, PrincipalKind::Master).await;
        connected.map_err(|error| FindLeaderError::Connect { error })
    }

    async fn hear(&mut self, _: &str, answer: &GetLeaderResponse) -> Result<(), FindLeaderError> {
        self.fence.membership.check_master(answer)?;
        // All agents learn of a new leader at the same instant, and must not all connect then. The
        // lost leader is contacted at once: it is either dead or still their leader.
        let names_leader = answer.leader.is_some();
        if self.needs_jitter
            && names_leader
            && self.fence.is_behind(&answer.cluster_id, answer.term)
        {
            tokio::time::sleep(jitter(answer.spread_seconds)).await;
            self.needs_jitter = false;
        }
        Ok(())
    }

    fn unanswered(&self, _: &str, reason: NoAnswer) -> FindLeaderError {
        match reason {
            NoAnswer::Refused(status) => FindLeaderError::Rejected {
                status: status.into(),
            },
            NoAnswer::Late => FindLeaderError::Timeout,
        }
    }

    fn nobody(&self, _: &str) -> FindLeaderError {
        FindLeaderError::NoLeader
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_terms_are_rejected_except_from_another_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let fence = LeaderFence::new(
            ClusterMembership::read(directory.path()),
            Credentials::none(),
        );
        assert!(!fence.has_seen_leader());
        assert!(fence.admit("a", 3));
        assert!(fence.admit("a", 5));
        assert!(!fence.admit("a", 4));
        assert!(fence.admit("a", 5));
        assert!(fence.is_behind("a", 6));
        assert!(!fence.is_behind("a", 5) && !fence.is_behind("b", 6));
        assert!(fence.admit("b", 1));
        assert!(fence.has_seen_leader());
    }
}
