//! Which master leads, and the fence against one that does not know that it was replaced.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allotment_client::channel::endpoint;
use allotment_client::leader as search;
use allotment_client::{NoAnswer, Seeker};
use allotment_proto::allot::GetLeaderResponse;
use allotment_proto::session::{HEIR, LEADER, LOST, OF_CLUSTER, SPREAD, TERM};
use allotment_security::{Credentials, Kind};
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

use super::home::{Home, OtherClusterError};
use super::link::{describe, status_text};
use super::standby::Standby;

/// A master whose machine is gone costs an agent no more than this before it asks the next one.
/// A first packet that was lost is sent again after one second.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the leader that was lost is asked whether it is there after all: less than an election.
const AGAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// A master that is stopped or cut off is noticed in twice this time, so that the one which takes
/// over is found long before pings are missed.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// The longest that an agent waits so as not to return together with all others; the session
/// gives up on a connection after ten seconds.
const SPREAD_MAX: Duration = Duration::from_secs(3);
/// A standby connection waits this long, so that its handshake does not delay returning agents.
const STANDBY_DELAY: Duration = Duration::from_secs(2);
/// It also waits for this many spreads, and a random part of as many again.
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
    #[error("it reports a stale leader")]
    StaleLeader,
}

/// What a leader said for the day on which it is lost.
#[derive(Debug, Clone)]
struct Succession {
    leader: String,
    /// Whose turn it is then.
    heir: String,
    /// Over how many seconds all agents return.
    spread: f64,
    standby: Standby,
}

/// The latest term of leadership that an agent heard of, and in which cluster.
#[derive(Debug)]
struct Latest {
    cluster: String,
    term: u64,
    /// Until that leader is lost.
    succession: Option<Succession>,
    /// The heir was not elected, but this master.
    elected: Option<String>,
}

/// What an agent remembers of leaders; shared by all its connections.
#[derive(Debug, Clone)]
pub(in super::super) struct Fence {
    latest: Arc<Mutex<Option<Latest>>>,
    home: Home,
    credentials: Credentials,
}

impl Fence {
    /// Nothing is known yet but the cluster.
    pub(in super::super) fn new(home: Home, credentials: Credentials) -> Self {
        Self {
            latest: Arc::default(),
            home,
            credentials,
        }
    }

    fn latest(&self) -> MutexGuard<'_, Option<Latest>> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Hears who leads; whether that one may, in a cluster that this agent may belong to.
    fn admit_leader(&self, answer: &GetLeaderResponse) -> bool {
        self.home.admit(answer).is_ok() && self.admit(&answer.cluster_id, answer.term)
    }

    /// Hears a term; whether whoever told it may still lead.
    fn admit(&self, cluster: &str, term: u64) -> bool {
        match &mut *self.latest() {
            Some(latest) if latest.cluster == cluster => {
                latest.term = term.max(latest.term);
                term == latest.term
            }
            // Terms of another cluster count for themselves.
            other => {
                *other = Some(Latest {
                    cluster: cluster.to_owned(),
                    term,
                    succession: None,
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

    /// The leader is lost: in which cluster, and what it said of that; once.
    fn take_succession(&self) -> Option<(String, Succession)> {
        let mut latest = self.latest();
        let latest = latest.as_mut()?;
        Some((latest.cluster.clone(), latest.succession.take()?))
    }

    /// Whom the heir named when it refused; once.
    fn take_elected(&self) -> Option<String> {
        self.latest().as_mut()?.elected.take()
    }

    fn was_here_before(&self) -> bool {
        self.latest().is_some()
    }

    /// Whether somebody leads who did not when this agent last heard of a leader.
    fn is_behind(&self, cluster: &str, term: u64) -> bool {
        let latest = self.latest();
        latest
            .as_ref()
            .is_some_and(|latest| latest.cluster == cluster && latest.term < term)
    }
}

/// A connection to the leader, or to the master that is expected to lead next.
#[derive(Debug)]
pub(super) struct Leader {
    pub(in super::super) channel: Channel,
    fence: Fence,
    pub(in super::super) url: String,
    /// `None`: a master of a version that is always alone, and says no terms.
    cluster: Option<String>,
    /// It does not lead yet: the one that this agent lost.
    lost: Option<String>,
}

impl Leader {
    /// Finds the leader: by what the one that was lost said, or its heir, or by the master at
    /// `url`.
    pub(in super::super) async fn find(url: &str, fence: &Fence) -> Result<Self, FindLeaderError> {
        // Heirs send agents on one after the other.
        if let Some(elected) = fence.take_elected()
            && let Some((channel, answer)) = search::reach(&Search::of(fence), &elected).await
            && fence.admit_leader(&answer)
        {
            return Ok(Self::leads(
                fence,
                channel,
                elected,
                Some(answer.cluster_id),
            ));
        }
        let mut returns = fence.was_here_before();
        if let Some((cluster, succession)) = fence.take_succession() {
            tokio::time::sleep(share_of(succession.spread)).await;
            returns = false;
            if let Some(found) = Self::follow(fence, cluster, succession).await {
                return Ok(found);
            }
        }
        Self::ask_for(url, fence, returns).await
    }

    /// The master at `url` said that it leads, if it knows the question.
    fn leads(fence: &Fence, channel: Channel, url: String, cluster: Option<String>) -> Self {
        Self {
            channel,
            fence: fence.clone(),
            url,
            cluster,
            lost: None,
        }
    }

    /// Asks the master at `url`, which waits with us until somebody leads. An agent that `returns`
    /// has not waited its part of the spread.
    async fn ask_for(url: &str, fence: &Fence, returns: bool) -> Result<Self, FindLeaderError> {
        let mut search = Search { fence, returns };
        let found = search::find(&mut search, url).await?;
        let (channel, url) = (found.channel, found.url);
        let Some(answer) = found.answer else {
            return Ok(Self::leads(fence, channel, url, None));
        };
        fence.home.admit(&answer)?;
        if !fence.admit(&answer.cluster_id, answer.term) {
            return Err(FindLeaderError::StaleLeader);
        }
        if search.returns {
            tokio::time::sleep(share_of(answer.spread_seconds)).await;
        }
        Ok(Self::leads(fence, channel, url, Some(answer.cluster_id)))
    }

    /// The leader that was lost, should it be there after all, or its heir.
    async fn follow(fence: &Fence, cluster: String, succession: Succession) -> Option<Self> {
        let Succession {
            leader,
            heir,
            standby,
            ..
        } = succession;
        // A machine that is gone answers nothing, and meanwhile nobody can have been elected.
        let seeker = Search::of(fence);
        let again = search::reach(&seeker, &leader);
        let again = tokio::time::timeout(AGAIN_TIMEOUT, again).await;
        let (channel, url, cluster, lost) = match again.ok().flatten() {
            Some((channel, answer)) => {
                if !fence.admit_leader(&answer) {
                    return None;
                }
                (channel, leader, answer.cluster_id, None)
            }
            None => {
                let channel = match standby.take(&fence.credentials) {
                    Some(channel) => channel,
                    None => seeker.connect(&heir).await.ok()?,
                };
                (channel, heir, cluster, Some(leader))
            }
        };
        Some(Self {
            channel,
            fence: fence.clone(),
            url,
            cluster: Some(cluster),
            lost,
        })
    }

    /// What a request to connect must say beside its messages.
    pub(super) fn introduce(&self, metadata: &mut MetadataMap) {
        let Some(cluster) = &self.cluster else {
            return;
        };
        let Some(lost) = &self.lost else {
            // Of the next term an heir knows as little as we do.
            if let Some(term) = self.fence.term_in(cluster) {
                metadata.insert(TERM, term.into());
            }
            return;
        };
        for (name, value) in [(OF_CLUSTER, cluster), (LOST, lost)] {
            // What cannot be said in metadata is left out, and the heir refuses.
            if let Ok(value) = value.parse() {
                metadata.insert(name, value);
            }
        }
    }

    /// It leads, and said this with its answer.
    pub(in super::super) fn accepted(&self, metadata: &MetadataMap) {
        let text = |name| metadata.get(name)?.to_str().ok();
        let succession = text(HEIR).and_then(|heir: &str| {
            Some(Succession {
                leader: self.url.clone(),
                heir: format!("http://{heir}"),
                spread: text(SPREAD)?.parse().ok()?,
                standby: Standby::default(),
            })
        });
        if let Some(latest) = &mut *self.fence.latest() {
            latest.succession = succession;
        }
    }

    /// It does not let the agent in; whether it is an heir that was not elected and says who was.
    pub(super) fn names_another(&self, status: &Status) -> bool {
        let elected = status.metadata().get(LEADER);
        let elected = elected.and_then(|url| url.to_str().ok());
        if let (Some(_), Some(elected)) = (&self.lost, elected)
            && let Some(latest) = &mut *self.fence.latest()
        {
            latest.elected = Some(elected.to_owned());
            return true;
        }
        false
    }

    /// It took this agent into its cluster.
    pub(in super::super) fn registered(&self) {
        if let Some(cluster) = &self.cluster {
            self.fence.home.settle(cluster);
        }
    }

    /// Follows changes of the masters and CAs, for as long as this master leads.
    pub(super) async fn watch(&self) {
        allotment_client::updates::watch(&self.fence.credentials, &self.url, &self.channel).await;
    }

    /// Keeps a standby connection to the successor, for as long as this master leads.
    pub(super) async fn stand_by(&self) {
        let succession = self
            .fence
            .latest()
            .as_ref()
            .and_then(|latest| latest.succession.clone());
        let Some(Succession {
            heir,
            spread,
            standby,
            ..
        }) = succession
        else {
            return;
        };
        tokio::time::sleep(STANDBY_DELAY + (bounded(spread) + share_of(spread)) * STANDBY_SPREADS)
            .await;
        if let Ok(endpoint) = endpoint(&heir, CONNECT_TIMEOUT, KEEPALIVE) {
            standby.keep(&self.fence.credentials, endpoint).await;
        }
    }

    /// Whether a message of this term may be obeyed.
    pub(super) fn may_say(&self, term: Option<u64>) -> bool {
        match (&self.cluster, term) {
            (Some(cluster), Some(term)) => self.fence.admit(cluster, term),
            (None, _) | (_, None) => true,
        }
    }
}

/// A random part of a spread: all agents lose their leader in the same instant.
fn share_of(seconds: f64) -> Duration {
    let (random, _) = uuid::Uuid::new_v4().as_u64_pair();
    let thousandths = u32::try_from(random % 1000).unwrap_or_default();
    bounded(seconds) * thousandths / 1000
}

fn bounded(spread_seconds: f64) -> Duration {
    let spread = Duration::try_from_secs_f64(spread_seconds).unwrap_or_default();
    spread.min(SPREAD_MAX)
}

/// An agent that looks for the leader of its cluster.
struct Search<'a> {
    fence: &'a Fence,
    /// It was registered with a leader before, and has not waited its part of the spread.
    returns: bool,
}

impl<'a> Search<'a> {
    /// For one master that is known already.
    const fn of(fence: &'a Fence) -> Self {
        let returns = false;
        Self { fence, returns }
    }
}

impl Seeker for Search<'_> {
    type Error = FindLeaderError;

    async fn connect(&self, url: &str) -> Result<Channel, FindLeaderError> {
        let endpoint = endpoint(url, CONNECT_TIMEOUT, KEEPALIVE);
        let endpoint = endpoint.map_err(|error| FindLeaderError::Address { error })?;
        let credentials = &self.fence.credentials;
        let connected = credentials.connect(&endpoint, Kind::Master).await;
        connected.map_err(|error| FindLeaderError::Connect { error })
    }

    async fn hear(&mut self, _: &str, answer: &GetLeaderResponse) -> Result<(), FindLeaderError> {
        self.fence.home.admit(answer)?;
        // All agents hear of a new leader in the same instant, and none of them should go there
        // then. The one that they lost is asked at once: it is either dead or theirs.
        let named = answer.leader.is_some();
        if self.returns && named && self.fence.is_behind(&answer.cluster_id, answer.term) {
            tokio::time::sleep(share_of(answer.spread_seconds)).await;
            self.returns = false;
        }
        Ok(())
    }

    fn unanswered(&self, _: &str, why: NoAnswer) -> FindLeaderError {
        match why {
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
    fn a_leader_of_an_older_term_is_refused_and_another_cluster_begins_anew() {
        let folder = tempfile::tempdir().unwrap();
        let fence = Fence::new(Home::read(folder.path()), Credentials::none());
        assert!(!fence.was_here_before());
        assert!(fence.admit("a", 3));
        assert!(fence.admit("a", 5));
        assert!(!fence.admit("a", 4));
        assert!(fence.admit("a", 5));
        assert!(fence.is_behind("a", 6));
        assert!(!fence.is_behind("a", 5) && !fence.is_behind("b", 6));
        assert!(fence.admit("b", 1));
        assert!(fence.was_here_before());
    }
}
