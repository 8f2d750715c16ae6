//! gRPC to the roles, with errors as sentences.

use std::time::Duration;

use allotment_client::channel::{endpoint, innermost};
use allotment_client::leader as search;
use allotment_client::{Found, NoAnswer, Seeker};
use allotment_security::{Credentials, Kind};
use tonic::transport::Channel;

use crate::failure::Failure;

/// Long enough for a busy master far away, short enough for a person to wait.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A peer that accepts a call and then says nothing is as good as gone. Streams go on for as long
/// as they like once they have begun.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// What the channel's timeout answers in the peer's place.
const TIMED_OUT: &str = "Timeout expired";

/// So that following a log or events ends when the peer's machine is gone.
const KEEP_ALIVE: Duration = Duration::from_secs(20);

/// Whom a command tried to reach, for the sentence when nobody answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    Master,
    Agent,
    Services,
    Batch,
    Spark,
    Pools,
    Functions,
    Kubernetes,
    /// Any framework that is registered with the master.
    Framework,
}

impl Peer {
    /// What it shows that it is, where there are certificates.
    pub const fn kind(self) -> Kind {
        match self {
            Self::Master => Kind::Master,
            Self::Agent => Kind::Agent,
            Self::Services
            | Self::Batch
            | Self::Spark
            | Self::Pools
            | Self::Functions
            | Self::Kubernetes
            | Self::Framework => Kind::Program,
        }
    }

    /// The sentence when nobody answers at `url`.
    pub fn unreachable(self, url: &str, cause: &str) -> Failure {
        let (who, advice) = self.described();
        Failure::Unreachable(format!("cannot reach {who} at {url}: {cause}; {advice}"))
    }

    /// Who it is, and what to do when it is not there.
    const fn described(self) -> (&'static str, &'static str) {
        match self {
            Self::Master => (
                "the master",
                "start one with `allot local` or `allot master`, or set its address with \
                 --master or ALLOT_MASTER",
            ),
            Self::Agent => (
                "the agent",
                "it may be down; see `allot node list` for its state",
            ),
            Self::Services => (
                "the services framework",
                "start it with `allot local` or `allot services`, or set its address with \
                 --services or ALLOT_SERVICES",
            ),
            Self::Batch => (
                "the batch framework",
                "start it with `allot local` or `allot batch`, or set its address with --batch \
                 or ALLOT_BATCH",
            ),
            Self::Framework => ("the framework", "see `allot framework list` for its state"),
            Self::Pools => (
                "the controller of pools",
                "start it with `allot local` or `allot pools`",
            ),
            Self::Functions => (
                "the functions framework",
                "start it with `allot local` or `allot functions`",
            ),
            Self::Kubernetes => (
                "the Kubernetes framework",
                "an administrator starts it with `allot kubernetes up`",
            ),
            Self::Spark => (
                "the Spark framework",
                "start it with `allot local` or `allot spark`",
            ),
        }
    }
}

/// Opens a channel to `url`.
///
/// # Errors
/// [`Failure::Usage`] when `url` is none, [`Failure::Unreachable`] when nobody answers.
pub async fn connect(peer: Peer, url: &str) -> Result<Channel, Failure> {
    connect_with_timeout(peer, url, ANSWER_TIMEOUT).await
}

/// As [`connect`], with a time limit for each response.
pub async fn connect_with_timeout(
    peer: Peer,
    url: &str,
    limit: Duration,
) -> Result<Channel, Failure> {
    let no_address = |why: &str| {
        Failure::Usage(format!(
            "{url:?} is not a valid address ({why}); use http://host:port"
        ))
    };
    let endpoint = endpoint(url, CONNECT_TIMEOUT, KEEP_ALIVE)
        .map_err(|error| no_address(&error.to_string()))?;
    match endpoint.uri().scheme_str() {
        Some("http") | None => {}
        Some(scheme) => return Err(no_address(&format!("the scheme {scheme} is not supported"))),
    }
    let endpoint = endpoint.timeout(limit);
    let credentials = Credentials::of_process();
    let credentials = credentials.map_err(|error| Failure::Usage(error.to_string()))?;
    let connected = credentials.connect(&endpoint, peer.kind()).await;
    connected.map_err(|error| peer.unreachable(url, &innermost(&error)))
}

/// A person who looks for the leader, and names the masters to follow.
#[derive(Debug)]
pub struct Person;

impl Seeker for Person {
    type Error = Failure;

    const ANSWER_TIMEOUT: Duration = ANSWER_TIMEOUT;

    async fn connect(&self, url: &str) -> Result<Channel, Failure> {
        connect(Peer::Master, url).await
    }

    fn unanswered(&self, url: &str, why: NoAnswer) -> Failure {
        match why {
            NoAnswer::Refused(status) => Peer::Master.unreachable(url, status.message()),
            NoAnswer::Late => Peer::Master.unreachable(url, TIMED_OUT),
        }
    }

    fn nobody(&self, url: &str) -> Failure {
        Failure::Unreachable(format!(
            "no leader is elected, according to {url}: a majority of the masters must be running \
             and able to reach each other; see `allot master check`"
        ))
    }
}

/// Opens a channel to the leader, by the first of `masters` that knows the way.
///
/// # Errors
/// [`Failure::Usage`] when an address is none, [`Failure::Unreachable`] when nobody leads.
pub async fn leader(masters: &[String]) -> Result<Channel, Failure> {
    Ok(find_leader(masters).await?.channel)
}

/// The same with what the leader said of the cluster.
///
/// # Errors
/// As [`leader`].
pub async fn find_leader(masters: &[String]) -> Result<Found, Failure> {
    let mut failures = Vec::new();
    for master in masters {
        match search::find(&mut Person, master).await {
            Ok(found) => return Ok(found),
            Err(failure) => failures.push(failure),
        }
    }
    Err(all_of(failures))
}

/// What each of several masters had to say, with the advice once.
fn all_of(mut failures: Vec<Failure>) -> Failure {
    // An address that is none has to be mended first.
    if let Some(wrong) = failures
        .extract_if(.., |f| matches!(f, Failure::Usage(_)))
        .next()
    {
        return wrong;
    }
    let advice = format!("; {}", Peer::Master.described().1);
    let Some(last) = failures.pop() else {
        return Failure::Usage("no master is specified; pass --master host:port".to_owned());
    };
    let mut text = String::new();
    for failure in failures {
        let said = failure.to_string();
        text += said.strip_suffix(&advice).unwrap_or(&said);
        text += "; ";
    }
    Failure::Unreachable(text + &last.to_string())
}

/// What a refused call means for the user.
pub fn refused(peer: Peer, url: &str, status: &tonic::Status) -> anyhow::Error {
    let message = status.message().to_owned();
    match status.code() {
        tonic::Code::NotFound => Failure::NotFound(message).into(),
        tonic::Code::InvalidArgument => Failure::Usage(message).into(),
        tonic::Code::Unavailable => peer.unreachable(url, &message).into(),
        tonic::Code::Cancelled if message == TIMED_OUT => {
            let cause = format!("no response within {} s", ANSWER_TIMEOUT.as_secs());
            peer.unreachable(url, &cause).into()
        }
        code if message.is_empty() => {
            anyhow::anyhow!("{url} returned {code} without a message")
        }
        _ => anyhow::anyhow!(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_master_that_does_not_answer_is_named_and_the_advice_comes_once() {
        let away = |url| Peer::Master.unreachable(url, "Connection refused");
        let text = all_of(vec![
            away("http://a:1"),
            away("http://b:1"),
            away("http://c:1"),
        ]);
        let text = text.to_string();
        assert!(
            ["a:1", "b:1", "c:1"].iter().all(|m| text.contains(m)),
            "{text}"
        );
        assert_eq!(text.matches("start one with").count(), 1, "{text}");
        let wrong = Failure::Usage("no address".to_owned());
        assert_eq!(all_of(vec![wrong.clone(), away("http://a:1")]), wrong);
    }
}
