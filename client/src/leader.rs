//! The search for the leading master.
//!
//! Any master of a cluster knows the leader. A master that knows none is asked to hold the request,
//! so the client learns of a leader as soon as it is elected.
//!
//! The *entry* master is the one that is asked for the leader: the given one, or another known
//! master of its cluster.

use std::time::Duration;

use allotment_proto::allot::masters_client::MastersClient;
use allotment_proto::allot::{GetLeaderRequest, GetLeaderResponse};
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::members::{self, Members};

/// How long a master is asked to wait for a leader: a few elections.
const WAIT: Duration = Duration::from_secs(4);
/// A leader that takes longer to confirm its leadership is suspended, partitioned or dead.
const REACH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the given master has to respond before the cluster's other masters are tried too.
const HEAD_START: Duration = Duration::from_millis(250);

/// A client that searches for the leader.
pub trait Seeker: Send + Sync {
    /// The error if no leader is found.
    type Error: Send;

    /// How long a master may take to respond: the time for which it is asked to wait, plus the
    /// round trip.
    const ANSWER_TIMEOUT: Duration = Duration::from_secs(6);
    /// The maximum number of requests to one master. It may name a leader that just died, and then
    /// its successor.
    const ASKED_MAX: usize = usize::MAX;

    /// Connects to the master at `url`.
    fn connect(&self, url: &str) -> impl Future<Output = Result<Channel, Self::Error>> + Send;

    /// Inspects the response of the master at `url` before it is followed. It may take as long as
    /// it needs.
    ///
    /// # Errors
    /// This master belongs to another cluster, which ends the search.
    fn hear(
        &mut self,
        _url: &str,
        _answer: &GetLeaderResponse,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send {
        async { Ok(()) }
    }

    /// Whether the leader at `url`, which another master named, may be followed. If not, the search
    /// continues.
    fn follows(&self, _url: &str, _answer: &GetLeaderResponse) -> bool {
        true
    }

    /// The error for a master at `url` that does not report a leader.
    fn unanswered(&self, url: &str, why: NoAnswer) -> Self::Error;

    /// The error for a master at `url` that knows no leader, even after waiting.
    fn nobody(&self, url: &str) -> Self::Error;
}

/// The reason why a master did not report a leader.
#[derive(Debug)]
pub enum NoAnswer {
    /// It rejected the request, or the connection broke.
    Refused(Status),
    /// It did not respond within [`Seeker::ANSWER_TIMEOUT`].
    Late,
}

/// A connection to the leader.
#[derive(Debug)]
pub struct FoundLeader {
    /// `http://host:port`.
    pub url: String,
    /// The connection.
    pub channel: Channel,
    /// The leader's own response. `None` if it is of a version that always runs alone and does not
    /// implement the call.
    pub answer: Option<GetLeaderResponse>,
}

/// The former name of [`FoundLeader`].
pub use self::FoundLeader as Found;

/// Finds the leader through the master at `url`, or through another master that is known to belong
/// to the same cluster.
///
/// # Errors
/// The seeker's error.
pub async fn find<S: Seeker>(seeker: &mut S, url: &str) -> Result<FoundLeader, S::Error> {
    let others = members::of(url);
    let others =
        others.filter(|known_masters| known_masters.masters() != [members::strip_scheme(url)]);
    let (entry, channel) = match &others {
        Some(known_masters) => connect_entry(seeker, url, known_masters).await?,
        None => (url.to_owned(), seeker.connect(url).await?),
    };
    let found = match (find_through(seeker, &entry, channel).await, &others) {
        // That master stopped while it was being asked.
        (Err(LeaderSearchMiss::Unanswered(error)), Some(known_masters)) => {
            let (entry, channel) = connect_other_entry(seeker, &entry, known_masters)
                .await
                .ok_or(error)?;
            find_through(seeker, &entry, channel).await
        }
        (found, _) => found,
    };
    let found = found
        .map_err(|(LeaderSearchMiss::Unanswered(error) | LeaderSearchMiss::Other(error))| error)?;
    if let Some(answer) = &found.answer {
        members::learn(url, answer);
    }
    Ok(found)
}

/// A master that responded to a first `GetLeader` call.
struct EntryMaster {
    channel: Channel,
    /// Whether it named a leader, or is of a version that always runs alone.
    knows_leader: bool,
}

/// Connects to `url` or, unless that promptly names a leader, to another master of its cluster.
async fn connect_entry<S: Seeker>(
    seeker: &S,
    url: &str,
    known_masters: &Members,
) -> Result<(String, Channel), S::Error> {
    let mut direct_connection = std::pin::pin!(async {
        let channel = seeker.connect(url).await?;
        let answer = get_leader(&channel, Duration::ZERO, S::ANSWER_TIMEOUT, None).await;
        let answer = answer.map_err(|why| seeker.unanswered(url, why))?;
        Ok::<_, S::Error>(EntryMaster {
            channel,
            knows_leader: answer.is_none_or(|answer| answer.leader.is_some()),
        })
    });
    let early_result = match tokio::time::timeout(HEAD_START, &mut direct_connection).await {
        Ok(Ok(master)) if master.knows_leader => return Ok((url.to_owned(), master.channel)),
        early_result => early_result.ok(),
    };
    let mut other = std::pin::pin!(connect_other_entry(seeker, url, known_masters));
    let direct_result = match early_result {
        Some(direct_result) => direct_result,
        None => tokio::select! {
            direct_result = &mut direct_connection => direct_result,
            other_entry = &mut other => return match other_entry {
                Some(other_entry) => Ok(other_entry),
                None => Ok((url.to_owned(), direct_connection.await?.channel)),
            },
        },
    };
    match direct_result {
        Ok(master) if master.knows_leader => Ok((url.to_owned(), master.channel)),
        // It may be partitioned from the others, or they may all be in an election.
        Ok(EntryMaster { channel, .. }) => {
            let other_entry = tokio::time::timeout(HEAD_START, other).await;
            Ok(other_entry
                .ok()
                .flatten()
                .unwrap_or_else(|| (url.to_owned(), channel)))
        }
        Err(error) => other.await.ok_or(error),
    }
}

/// The first master other than `url` that names a leader, or else one that responds.
async fn connect_other_entry<S: Seeker>(
    seeker: &S,
    url: &str,
    known_masters: &Members,
) -> Option<(String, Channel)> {
    let mut probes = FuturesUnordered::new();
    for master in known_masters.masters() {
        if master == members::strip_scheme(url) {
            continue;
        }
        let url = format!("http://{master}");
        probes.push(tokio::time::timeout(REACH_TIMEOUT, async move {
            let channel = seeker.connect(&url).await.ok()?;
            let answer = get_leader(&channel, HEAD_START, REACH_TIMEOUT, None)
                .await
                .ok()??;
            let knows_leader = answer.leader.is_some();
            known_masters.includes_responder(&answer).then_some((
                url,
                EntryMaster {
                    channel,
                    knows_leader,
                },
            ))
        }));
    }
    let mut leaderless = None;
    loop {
        let timeout = if leaderless.is_some() {
            HEAD_START
        } else {
            2 * REACH_TIMEOUT
        };
        match tokio::time::timeout(timeout, probes.next()).await {
            Ok(Some(Ok(Some((url, master))))) => {
                if master.knows_leader {
                    return Some((url, master.channel));
                }
                leaderless = Some((url, master.channel));
            }
            Ok(Some(_)) => {}
            Ok(None) | Err(_) => return leaderless,
        }
    }
}

/// The reason why the leader was not found through one master.
enum LeaderSearchMiss<E> {
    Unanswered(E),
    Other(E),
}

/// Asks the entry master at `url` for the leader, until it names one that confirms its leadership.
async fn find_through<S: Seeker>(
    seeker: &mut S,
    url: &str,
    channel: Channel,
) -> Result<FoundLeader, LeaderSearchMiss<S::Error>> {
    let mut stale_leader = None;
    for _ in 0..S::ASKED_MAX {
        let query = get_leader(&channel, WAIT, S::ANSWER_TIMEOUT, stale_leader.clone()).await;
        let answer =
            query.map_err(|reason| LeaderSearchMiss::Unanswered(seeker.unanswered(url, reason)))?;
        if let Some(answer) = &answer {
            seeker
                .hear(url, answer)
                .await
                .map_err(LeaderSearchMiss::Other)?;
        }
        let leader = match &answer {
            Some(answer) if !answer.here => answer.leader.clone(),
            _ => {
                let url = url.to_owned();
                return Ok(FoundLeader {
                    url,
                    channel,
                    answer,
                });
            }
        };
        match leader {
            Some(leader) if stale_leader.as_ref() != Some(&leader) => {
                match reach(seeker, &leader).await {
                    Some((channel, answer)) if seeker.follows(&leader, &answer) => {
                        return Ok(FoundLeader {
                            url: leader,
                            channel,
                            answer: Some(answer),
                        });
                    }
                    // That leader is stale: the other masters are about to elect another one.
                    _ => stale_leader = Some(leader),
                }
            }
            _ => break,
        }
    }
    Err(LeaderSearchMiss::Other(seeker.nobody(url)))
}

/// Connects to the master at `url`, if it responds and is the leader or about to be.
pub async fn reach<S: Seeker>(seeker: &S, url: &str) -> Option<(Channel, GetLeaderResponse)> {
    let reached = tokio::time::timeout(REACH_TIMEOUT, async {
        let channel = seeker.connect(url).await.ok()?;
        let answer = get_leader(&channel, REACH_TIMEOUT / 2, REACH_TIMEOUT, None).await;
        let answer = answer.ok()??;
        answer.here.then_some((channel, answer))
    });
    reached.await.ok().flatten()
}

/// The cluster of each of `masters`, by address, omitting those that do not respond within the
/// timeout. Queries all of them concurrently.
pub async fn clusters<'a, S: Seeker>(
    seeker: &S,
    masters: &'a [String],
    timeout: Duration,
) -> Vec<(&'a str, String)> {
    let query = masters.iter().map(async |master| {
        let channel = seeker.connect(master).await.ok()?;
        let answer = get_leader(&channel, Duration::ZERO, timeout, None).await;
        Some((master.as_str(), answer.ok()??.cluster_id))
    });
    let query = query.map(|query| tokio::time::timeout(timeout, query));
    let answers = join_all(query).await.into_iter();
    answers.filter_map(|answer| answer.ok()?).collect()
}

/// Calls `GetLeader`, which waits up to `wait` for a leader other than `unlike`. Returns `None` if
/// the master does not implement it.
fn get_leader(
    channel: &Channel,
    wait: Duration,
    timeout: Duration,
    unlike: Option<String>,
) -> BoxFuture<'_, Result<Option<GetLeaderResponse>, NoAnswer>> {
    Box::pin(async move {
        let request = GetLeaderRequest {
            wait_ms: u32::try_from(wait.as_millis()).ok(),
            unlike,
            revision: None,
        };
        let mut client = MastersClient::new(channel.clone());
        match tokio::time::timeout(timeout, client.get_leader(request)).await {
            Ok(Ok(answer)) => Ok(Some(answer.into_inner())),
            Ok(Err(status)) if status.code() == Code::Unimplemented => Ok(None),
            Ok(Err(status)) => Err(NoAnswer::Refused(status)),
            Err(_) => Err(NoAnswer::Late),
        }
    })
}
