//! gRPC connections to the components, with readable errors.

use std::error::Error as _;
use std::time::Duration;

use allotment_client::channel::{endpoint, innermost};
use allotment_client::leader as search;
use allotment_client::{FoundLeader, NoAnswer, Seeker};
use allotment_security::{Credentials, PrincipalKind};
use tonic::transport::Channel;

use crate::failure::CliError;

/// Long enough for a busy, distant master, and short enough for a user to wait.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A peer that accepts a call but does not respond within this time counts as unreachable. A stream
/// has no time limit once it has started.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// The status message that the channel produces on a timeout.
const TIMED_OUT: &str = "Timeout expired";

/// The keep-alive interval, so that following a log or events ends when the peer's machine fails.
const KEEP_ALIVE: Duration = Duration::from_secs(20);

/// The keep-alive interval of a caller that repeats its calls. It notices a lost machine before
/// another has taken over.
const KEEP_ALIVE_FOR_RETRIES: Duration = Duration::from_secs(4);

/// The component that a command tried to reach, for the error message when it does not respond.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerComponent {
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

impl PeerComponent {
    /// The identity kind that its certificate must have, in a secured cluster.
    pub const fn kind(self) -> PrincipalKind {
        match self {
            Self::Master => PrincipalKind::Master,
            Self::Agent => PrincipalKind::Agent,
            Self::Services
            | Self::Batch
            | Self::Spark
            | Self::Pools
            | Self::Functions
            | Self::Kubernetes
            | Self::Framework => PrincipalKind::Program,
        }
    }

    /// The error for a peer that does not respond at `url`.
    pub fn unreachable(self, url: &str, cause: &str) -> CliError {
        let (name, advice) = self.name_and_advice();
        CliError::Unreachable(format!("cannot reach {name} at {url}: {cause}; {advice}"))
    }

    /// The peer's name, and advice for when it is unreachable.
    const fn name_and_advice(self) -> (&'static str, &'static str) {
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
                "an administrator starts it with `allot kubernetes add`",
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
/// [`CliError::Usage`] if `url` is invalid, [`CliError::Unreachable`] if the peer does not respond.
pub async fn connect(peer: PeerComponent, url: &str) -> Result<Channel, CliError> {
    connect_with_timeout(peer, url, ANSWER_TIMEOUT).await
}

/// As [`connect`], with a time limit for each response.
pub async fn connect_with_timeout(
    peer: PeerComponent,
    url: &str,
    limit: Duration,
) -> Result<Channel, CliError> {
    open(peer, url, limit, KEEP_ALIVE).await
}

/// As [`connect`], but the channel breaks within seconds if the peer's machine fails.
pub async fn connect_for_retries(peer: PeerComponent, url: &str) -> Result<Channel, CliError> {
    open(peer, url, ANSWER_TIMEOUT, KEEP_ALIVE_FOR_RETRIES).await
}

async fn open(
    peer: PeerComponent,
    url: &str,
    limit: Duration,
    keep_alive: Duration,
) -> Result<Channel, CliError> {
    let invalid_address = |reason: &str| {
        CliError::Usage(format!(
            "{url:?} is not a valid address ({reason}); use http://host:port"
        ))
    };
    let endpoint = endpoint(url, CONNECT_TIMEOUT, keep_alive)
        .map_err(|error| invalid_address(&error.to_string()))?;
    match endpoint.uri().scheme_str() {
        Some("http") | None => {}
        Some(scheme) => {
            return Err(invalid_address(&format!(
                "the scheme {scheme} is not supported"
            )));
        }
    }
    let endpoint = endpoint.timeout(limit);
    let credentials = Credentials::of_process();
    let credentials = credentials.map_err(|error| CliError::Usage(error.to_string()))?;
    let connected = credentials.connect(&endpoint, peer.kind()).await;
    connected.map_err(|error| peer.unreachable(url, &innermost(&error)))
}

/// The leader search of a CLI command, with errors written for its user.
#[derive(Debug)]
pub struct CliLeaderSeeker;

impl Seeker for CliLeaderSeeker {
    type Error = CliError;

    const ANSWER_TIMEOUT: Duration = ANSWER_TIMEOUT;

    async fn connect(&self, url: &str) -> Result<Channel, CliError> {
        connect(PeerComponent::Master, url).await
    }

    fn unanswered(&self, url: &str, reason: NoAnswer) -> CliError {
        match reason {
            NoAnswer::Refused(status) => PeerComponent::Master.unreachable(url, status.message()),
            NoAnswer::Late => PeerComponent::Master.unreachable(url, TIMED_OUT),
        }
    }

    fn nobody(&self, url: &str) -> CliError {
        CliError::Unreachable(format!(
            "no leader is elected, according to {url}: a majority of the masters must be running \
             and able to reach each other; see `allot master check`"
        ))
    }
}

/// Opens a channel to the leader, through the first of `masters` that knows it.
///
/// # Errors
/// [`CliError::Usage`] if an address is invalid, [`CliError::Unreachable`] if there is no leader.
pub async fn leader(masters: &[String]) -> Result<Channel, CliError> {
    Ok(find_leader(masters).await?.channel)
}

/// Like `leader`, but also returns the leader's description of the cluster.
///
/// # Errors
/// As [`leader`].
pub async fn find_leader(masters: &[String]) -> Result<FoundLeader, CliError> {
    let mut failures = Vec::new();
    for master in masters {
        match search::find(&mut CliLeaderSeeker, master).await {
            Ok(found) => return Ok(found),
            Err(failure) => failures.push(failure),
        }
    }
    Err(combine_failures(failures))
}

/// Combines the errors of several masters, with the advice only once.
fn combine_failures(mut failures: Vec<CliError>) -> CliError {
    // An invalid address must be fixed first.
    if let Some(usage_error) = failures
        .extract_if(.., |f| matches!(f, CliError::Usage(_)))
        .next()
    {
        return usage_error;
    }
    let advice = format!("; {}", PeerComponent::Master.name_and_advice().1);
    let Some(last) = failures.pop() else {
        return CliError::Usage("no master is specified; pass --master host:port".to_owned());
    };
    let mut text = String::new();
    for failure in failures {
        let message = failure.to_string();
        text += message.strip_suffix(&advice).unwrap_or(&message);
        text += "; ";
    }
    CliError::Unreachable(text + &last.to_string())
}

/// Converts the status of a failed call into an error for the user.
pub fn call_error(peer: PeerComponent, url: &str, status: &tonic::Status) -> anyhow::Error {
    let message = status.message().to_owned();
    match status.code() {
        tonic::Code::NotFound => CliError::NotFound(message).into(),
        tonic::Code::InvalidArgument => CliError::Usage(message).into(),
        tonic::Code::Unavailable => peer.unreachable(url, &message).into(),
        tonic::Code::Cancelled if message == TIMED_OUT => {
            let cause = format!("no response within {} s", ANSWER_TIMEOUT.as_secs());
            peer.unreachable(url, &cause).into()
        }
        // A status that the peer sent has no source.
        tonic::Code::Unknown | tonic::Code::Cancelled if status.source().is_some() => {
            let ((name, _), cause) = (peer.name_and_advice(), innermost(status));
            CliError::Unreachable(format!(
                "lost the connection to {name} at {url}: {cause}; see `allot status`, and check \
                 whether a change was applied before you repeat it"
            ))
            .into()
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
        let away = |url| PeerComponent::Master.unreachable(url, "Connection refused");
        let text = combine_failures(vec![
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
        let wrong = CliError::Usage("no address".to_owned());
        assert_eq!(
            combine_failures(vec![wrong.clone(), away("http://a:1")]),
            wrong
        );
    }
}
