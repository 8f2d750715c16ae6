//! The search for the leading master.
//!
//! Any master of a cluster knows who leads. One that knows nobody is asked to wait: the moment a
//! leader is elected is the moment we hear of it.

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
/// A leader that takes longer to say that it leads is stopped, cut off or gone.
const REACH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the given master has to respond before the cluster's other masters are tried too.
const HEAD_START: Duration = Duration::from_millis(250);

/// Who looks for the leader.
pub trait Seeker: Send + Sync {
    /// Why it has none.
    type Error: Send;

    /// How long a master may take to answer: the time that it is asked to wait, and the way there
    /// and back.
    const ANSWER_TIMEOUT: Duration = Duration::from_secs(6);
    /// How often one master is asked: it may name a leader that just died, and one that follows it.
    const ASKED_MAX: usize = usize::MAX;

    /// A connection to the master at `url`.
    fn connect(&self, url: &str) -> impl Future<Output = Result<Channel, Self::Error>> + Send;

    /// Hears what the master at `url` answered, before it is followed; may take its time.
    ///
    /// # Errors
    /// The search ends: this master is not one of ours.
    fn hear(
        &mut self,
        _url: &str,
        _answer: &GetLeaderResponse,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send {
        async { Ok(()) }
    }

    /// Whether the leader at `url`, which another master named, may be followed. Without it the
    /// search goes on.
    fn follows(&self, _url: &str, _answer: &GetLeaderResponse) -> bool {
        true
    }

    /// The master at `url` does not say who leads.
    fn unanswered(&self, url: &str, why: NoAnswer) -> Self::Error;

    /// The master at `url` knows no leader, even after a while.
    fn nobody(&self, url: &str) -> Self::Error;
}

/// Why a master did not say who leads.
#[derive(Debug)]
pub enum NoAnswer {
    /// It refused, or the connection broke.
    Refused(Status),
    /// Not within [`Seeker::ANSWER_TIMEOUT`].
    Late,
}

/// A connection to the leader.
#[derive(Debug)]
pub struct Found {
    /// `http://host:port`.
    pub url: String,
    /// The connection.
    pub channel: Channel,
    /// What it said of itself. `None`: it is of a version that is always alone, and does not know
    /// the question.
    pub answer: Option<GetLeaderResponse>,
}

/// Finds the leader through the master at `url`, or through another master that is known to belong
/// to the same cluster.
///
/// # Errors
/// What the seeker says of it.
pub async fn find<S: Seeker>(seeker: &mut S, url: &str) -> Result<Found, S::Error> {
    let others = members::of(url);
    let others = others.filter(|known| known.masters() != [members::bare(url)]);
    let (entry, channel) = match &others {
        Some(known) => enter(seeker, url, known).await?,
        None => (url.to_owned(), seeker.connect(url).await?),
    };
    let found = match (find_through(seeker, &entry, channel).await, &others) {
        // That master stopped while it was being asked.
        (Err(Missed::Unanswered(error)), Some(known)) => {
            let (entry, channel) = enter_other(seeker, &entry, known).await.ok_or(error)?;
            find_through(seeker, &entry, channel).await
        }
        (found, _) => found,
    };
    let found = found.map_err(|(Missed::Unanswered(error) | Missed::Other(error))| error)?;
    if let Some(answer) = &found.answer {
        members::learn(url, answer);
    }
    Ok(found)
}

/// Connects to `url` or, unless that promptly names a leader, to another master of its cluster.
async fn enter<S: Seeker>(
    seeker: &S,
    url: &str,
    known: &Members,
) -> Result<(String, Channel), S::Error> {
    let mut given = std::pin::pin!(async {
        let channel = seeker.connect(url).await?;
        let answer = ask(&channel, Duration::ZERO, S::ANSWER_TIMEOUT, None).await;
        let answer = answer.map_err(|why| seeker.unanswered(url, why))?;
        Ok::<_, S::Error>((channel, answer.is_none_or(|answer| answer.leader.is_some())))
    });
    let early = match tokio::time::timeout(HEAD_START, &mut given).await {
        Ok(Ok((channel, true))) => return Ok((url.to_owned(), channel)),
        early => early.ok(),
    };
    let mut other = std::pin::pin!(enter_other(seeker, url, known));
    let own = match early {
        Some(own) => own,
        None => tokio::select! {
            own = &mut given => own,
            entered = &mut other => return match entered {
                Some(entered) => Ok(entered),
                None => Ok((url.to_owned(), given.await?.0)),
            },
        },
    };
    match own {
        Ok((channel, true)) => Ok((url.to_owned(), channel)),
        // It may be cut off from the others, or they may all be in an election.
        Ok((channel, false)) => {
            let entered = tokio::time::timeout(HEAD_START, other).await;
            Ok(entered
                .ok()
                .flatten()
                .unwrap_or_else(|| (url.to_owned(), channel)))
        }
        Err(error) => other.await.ok_or(error),
    }
}

/// The first master other than `url` that names a leader, or else one that responds.
async fn enter_other<S: Seeker>(
    seeker: &S,
    url: &str,
    known: &Members,
) -> Option<(String, Channel)> {
    let mut probes = FuturesUnordered::new();
    for master in known.masters() {
        if master == members::bare(url) {
            continue;
        }
        let url = format!("http://{master}");
        probes.push(tokio::time::timeout(REACH_TIMEOUT, async move {
            let channel = seeker.connect(&url).await.ok()?;
            let answer = ask(&channel, HEAD_START, REACH_TIMEOUT, None)
                .await
                .ok()??;
            known
                .include(&answer)
                .then(|| ((url, channel), answer.leader.is_some()))
        }));
    }
    let mut leaderless = None;
    loop {
        let patience = if leaderless.is_some() {
            HEAD_START
        } else {
            2 * REACH_TIMEOUT
        };
        match tokio::time::timeout(patience, probes.next()).await {
            Ok(Some(Ok(Some((entered, true))))) => return Some(entered),
            Ok(Some(Ok(Some((entered, false))))) => leaderless = Some(entered),
            Ok(Some(_)) => {}
            Ok(None) | Err(_) => return leaderless,
        }
    }
}

/// Why one master did not lead to the leader.
enum Missed<E> {
    Unanswered(E),
    Other(E),
}

async fn find_through<S: Seeker>(
    seeker: &mut S,
    url: &str,
    channel: Channel,
) -> Result<Found, Missed<S::Error>> {
    let mut unlike = None;
    for _ in 0..S::ASKED_MAX {
        let asked = ask(&channel, WAIT, S::ANSWER_TIMEOUT, unlike.clone()).await;
        let answer = asked.map_err(|why| Missed::Unanswered(seeker.unanswered(url, why)))?;
        if let Some(answer) = &answer {
            seeker.hear(url, answer).await.map_err(Missed::Other)?;
        }
        let leader = match &answer {
            Some(answer) if !answer.here => answer.leader.clone(),
            _ => {
                let url = url.to_owned();
                return Ok(Found {
                    url,
                    channel,
                    answer,
                });
            }
        };
        match leader {
            Some(leader) if unlike.as_ref() != Some(&leader) => {
                match reach(seeker, &leader).await {
                    Some((channel, answer)) if seeker.follows(&leader, &answer) => {
                        return Ok(Found {
                            url: leader,
                            channel,
                            answer: Some(answer),
                        });
                    }
                    // Named from memory: the others are about to elect another one.
                    _ => unlike = Some(leader),
                }
            }
            _ => break,
        }
    }
    Err(Missed::Other(seeker.nobody(url)))
}

/// The master at `url`, if it answers and leads, or is about to.
pub async fn reach<S: Seeker>(seeker: &S, url: &str) -> Option<(Channel, GetLeaderResponse)> {
    let reached = tokio::time::timeout(REACH_TIMEOUT, async {
        let channel = seeker.connect(url).await.ok()?;
        let answer = ask(&channel, REACH_TIMEOUT / 2, REACH_TIMEOUT, None).await;
        let answer = answer.ok()??;
        answer.here.then_some((channel, answer))
    });
    reached.await.ok().flatten()
}

/// Which cluster each of `masters` belongs to, by its address; without those that do not answer
/// within `patience`. Asks all of them at once.
pub async fn clusters<'a, S: Seeker>(
    seeker: &S,
    masters: &'a [String],
    patience: Duration,
) -> Vec<(&'a str, String)> {
    let asked = masters.iter().map(async |master| {
        let channel = seeker.connect(master).await.ok()?;
        let answer = ask(&channel, Duration::ZERO, patience, None).await;
        Some((master.as_str(), answer.ok()??.cluster_id))
    });
    let asked = asked.map(|asked| tokio::time::timeout(patience, asked));
    let answers = join_all(asked).await.into_iter();
    answers.filter_map(|answer| answer.ok()?).collect()
}

/// `None`: the master does not know the question.
fn ask(
    channel: &Channel,
    wait: Duration,
    patience: Duration,
    unlike: Option<String>,
) -> BoxFuture<'_, Result<Option<GetLeaderResponse>, NoAnswer>> {
    Box::pin(async move {
        let request = GetLeaderRequest {
            wait_ms: u32::try_from(wait.as_millis()).ok(),
            unlike,
            revision: None,
        };
        let mut client = MastersClient::new(channel.clone());
        match tokio::time::timeout(patience, client.get_leader(request)).await {
            Ok(Ok(answer)) => Ok(Some(answer.into_inner())),
            Ok(Err(status)) if status.code() == Code::Unimplemented => Ok(None),
            Ok(Err(status)) => Err(NoAnswer::Refused(status)),
            Err(_) => Err(NoAnswer::Late),
        }
    })
}
