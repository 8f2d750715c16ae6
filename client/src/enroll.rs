//! Obtains certificates: the first one with a token, and each later one with the current
//! certificate.

use std::time::Duration;

use allotment_proto::allot;
use allotment_proto::allot::access_client::AccessClient;
use allotment_security::credentials::{Key, Material};
use allotment_security::dial::Dial;
use allotment_security::{Credentials, Invitation, PrincipalKind};
use allotment_types::Timestamp;
use futures_util::future::BoxFuture;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::channel::{endpoint, innermost};
use crate::disk::spare::store_renewed;
use crate::leader::{FoundLeader, NoAnswer, Seeker, find};
use crate::updates;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const KEEP_ALIVE: Duration = Duration::from_secs(20);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a serving process checks whether its certificate is due for renewal. It is still valid
/// for days then.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// After this many checks the process reconnects. It gets a fresh TLS session ticket, with which
/// another master recognizes it immediately and which is valid for a week.
const CHECKS_PER_RECONNECT: u32 = 48;

/// The former name of [`EnrollmentRequest`].
pub use self::EnrollmentRequest as Newcomer;

/// The names that a process requests for its first certificate; see [`enroll`].
#[derive(Debug, Clone, Default)]
pub struct EnrollmentRequest {
    /// The host names and IP addresses on which the process serves.
    pub hosts: Vec<String>,
    /// The principal's name, used if the token does not set one.
    pub name: Option<String>,
}

/// The credentials that a process received for a token.
#[derive(Debug)]
pub struct Enrolled {
    /// The key and certificates to use from now on.
    pub material: Material,
    /// The secret that masters present to each other. Only masters receive it.
    pub secret: Option<String>,
}

/// Why the masters issued no certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EnrollmentError {
    /// No leader responded. A later attempt may succeed.
    #[error("{0}")]
    NoLeader(String),
    /// A master rejected the request, or it could not be made.
    #[error("{0}")]
    Failed(String),
}

impl From<EnrollmentError> for String {
    fn from(error: EnrollmentError) -> Self {
        error.to_string()
    }
}

/// A process that searches for the leader to get a certificate.
enum EnrollmentSeeker<'a> {
    Unenrolled(Dial),
    Enrolled(&'a Credentials),
}

impl Seeker for EnrollmentSeeker<'_> {
    type Error = EnrollmentError;

    async fn connect(&self, url: &str) -> Result<Channel, EnrollmentError> {
        let address = url.strip_prefix("http://").unwrap_or(url);
        let unreachable_error = |cause: String| {
            EnrollmentError::NoLeader(format!("cannot reach master {address}: {cause}"))
        };
        let endpoint = endpoint(url, CONNECT_TIMEOUT, KEEP_ALIVE);
        let endpoint = endpoint.map_err(|error| unreachable_error(innermost(&error)))?;
        let connected = match self {
            Self::Unenrolled(dial) => dial.clone().connect(&endpoint).await,
            Self::Enrolled(credentials) => {
                credentials.connect(&endpoint, PrincipalKind::Master).await
            }
        };
        connected.map_err(|error| unreachable_error(innermost(&error)))
    }

    fn unanswered(&self, url: &str, reason: NoAnswer) -> EnrollmentError {
        match reason {
            NoAnswer::Refused(status) => {
                EnrollmentError::Failed(format!("{url} rejected the request: {}", status.message()))
            }
            NoAnswer::Late => EnrollmentError::NoLeader(format!("{url} did not report a leader")),
        }
    }

    fn nobody(&self, url: &str) -> EnrollmentError {
        EnrollmentError::NoLeader(format!(
            "no leader is elected, according to {url}: a majority of the masters must be running \
             and able to reach each other"
        ))
    }
}

async fn leader(
    seeker: &mut EnrollmentSeeker<'_>,
    masters: &[String],
) -> Result<FoundLeader, EnrollmentError> {
    let mut reasons = Vec::new();
    for master in masters {
        let url = format!(
            "http://{}",
            master.strip_prefix("http://").unwrap_or(master)
        );
        match find(seeker, &url).await {
            Ok(found) => return Ok(found),
            Err(reason) => reasons.push(reason),
        }
    }
    reasons.dedup();
    let texts: Vec<String> = reasons.iter().map(ToString::to_string).collect();
    let may_recover = |reason| matches!(reason, &EnrollmentError::NoLeader(_));
    Err(if reasons.iter().any(may_recover) {
        EnrollmentError::NoLeader(texts.join("; "))
    } else {
        EnrollmentError::Failed(texts.join("; "))
    })
}

async fn with_timeout<T>(
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, EnrollmentError> {
    match tokio::time::timeout(RESPONSE_TIMEOUT, call).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) if status.code() == Code::Unimplemented => Err(EnrollmentError::Failed(
            "that master's version does not support certificates; upgrade all masters to this \
             version"
                .to_owned(),
        )),
        Ok(Err(status)) => Err(EnrollmentError::Failed(status.message().to_owned())),
        Err(_) => Err(EnrollmentError::NoLeader(
            "the leading master does not respond".to_owned(),
        )),
    }
}

fn material(key: Key, enrolled: allot::Enrolled) -> Material {
    let certificates = |all: Vec<bytes::Bytes>| all.into_iter().map(|one| one.to_vec().into());
    Material {
        key: key.into_private(),
        chain: certificates(enrolled.chain).collect(),
        roots: certificates(enrolled.roots).collect(),
        masters: enrolled.masters,
        valid: (
            Timestamp::from_secs(enrolled.valid_from),
            Timestamp::from_secs(enrolled.valid_until),
        ),
    }
}

/// This machine's host name, which distinguishes the certificates of one principal.
fn local_hostname() -> Option<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    Some(name.trim().to_owned())
}

/// Redeems a token for a certificate of the kind that the token grants.
///
/// # Errors
/// No leader responds, or it rejects the token. The message includes the fix.
pub async fn enroll(
    invitation: &Invitation,
    enrollment: EnrollmentRequest,
) -> Result<Enrolled, String> {
    Ok(try_enroll(invitation, enrollment).await?)
}

/// Like [`enroll`], for callers that retry.
///
/// # Errors
/// [`EnrollmentError::NoLeader`] if a later attempt may succeed.
pub async fn try_enroll(
    invitation: &Invitation,
    request: EnrollmentRequest,
) -> Result<Enrolled, EnrollmentError> {
    enroll_with(None, invitation, request).await
}

/// Redeems a token for a certificate of this kind. A master token can enroll any component that
/// runs on a master's machine.
///
/// # Errors
/// As [`enroll`].
pub async fn enroll_as(
    kind: PrincipalKind,
    invitation: &Invitation,
    enrollment: EnrollmentRequest,
) -> Result<Enrolled, String> {
    Ok(enroll_with(Some(kind), invitation, enrollment).await?)
}

fn enroll_with(
    kind: Option<PrincipalKind>,
    invitation: &Invitation,
    enrollment: EnrollmentRequest,
) -> BoxFuture<'_, Result<Enrolled, EnrollmentError>> {
    Box::pin(async move {
        let dial = Dial::newcomer(&invitation.fingerprint)
            .map_err(|error| EnrollmentError::Failed(error.to_string()))?;
        let found = leader(&mut EnrollmentSeeker::Unenrolled(dial), &invitation.masters).await?;
        let channel = found.channel;
        let key = Key::make().map_err(|error| EnrollmentError::Failed(error.to_string()))?;
        let request = allot::EnrollRequest {
            id: invitation.id.clone(),
            secret: invitation.secret.clone(),
            public_key: key.public().to_vec().into(),
            hosts: enrollment.hosts,
            name: enrollment.name,
            kind: kind.map(|kind| kind.to_string()),
            machine: local_hostname(),
        };
        let mut enrolled = with_timeout(AccessClient::new(channel).enroll(request)).await?;
        let secret = enrolled.secret.take();
        let mut material = material(key, enrolled);
        if material.masters.is_empty() {
            material.masters.clone_from(&invitation.masters);
        }
        Ok(Enrolled { material, secret })
    })
}

/// Renews the certificate at the leader.
///
/// # Errors
/// The reason for the failure. The old certificate stays in use.
pub fn renew(
    credentials: &Credentials,
    leader: Channel,
    hosts: Vec<String>,
) -> BoxFuture<'_, Result<(), String>> {
    Box::pin(async move {
        // The masters record the renewal, so a certificate that cannot be stored is not requested.
        let shared_credentials = credentials.clone();
        tokio::task::spawn_blocking(move || shared_credentials.check_writable())
            .await
            .map_err(|join_error| join_error.to_string())?
            .map_err(|error| error.to_string())?;
        let key = Key::make().map_err(|error| error.to_string())?;
        let request = allot::RenewRequest {
            public_key: key.public().to_vec().into(),
            hosts,
            machine: local_hostname(),
        };
        let enrolled = with_timeout(AccessClient::new(leader).renew(request)).await?;
        let material = material(key, enrolled);
        let shared_credentials = credentials.clone();
        tokio::task::spawn_blocking(move || store_renewed(&shared_credentials, material))
            .await
            .map_err(|join_error| join_error.to_string())?
            .map_err(|error| error.to_string())
    })
}

/// Connects to the leader through the masters that these credentials list.
///
/// # Errors
/// The reason why no connection was made.
pub async fn leader_known_to(credentials: &Credentials) -> Result<Channel, String> {
    let masters = credentials.material().map(|material| material.masters);
    let found = leader_among(credentials, &masters.unwrap_or_default()).await?;
    Ok(found.channel)
}

/// Logs a user in through the cluster's OpenID provider. `prompt` gets the URL to open and the code
/// to enter there. Returns the credentials, the user's name and the end of the session.
///
/// # Errors
/// The cluster or the provider rejected the login.
pub async fn login(
    fingerprint: &str,
    masters: &[String],
    issuer: Option<String>,
    prompt: impl Fn(&str, &str),
) -> Result<(Material, String, Timestamp), String> {
    let dial = Dial::newcomer(fingerprint).map_err(|error| error.to_string())?;
    let mut client = AccessClient::new(
        leader(&mut EnrollmentSeeker::Unenrolled(dial), masters)
            .await?
            .channel,
    );
    let key = Key::make().map_err(|error| error.to_string())?;
    let request = allot::LoginRequest {
        public_key: key.public().to_vec().into(),
        issuer,
    };
    let mut steps = with_timeout(client.login(request)).await?;
    loop {
        let step = steps.message().await;
        let step = step.map_err(|status| status.message().to_owned())?;
        let mut step = step.ok_or("the master aborted the login; try again")?;
        if let Some(enrolled) = step.enrolled.take() {
            let (name, ends_at) = (step.name().to_owned(), step.ends_at());
            return Ok((material(key, enrolled), name, Timestamp::from_secs(ends_at)));
        }
        prompt(step.url(), step.code());
    }
}

pub(crate) fn leader_among<'a>(
    credentials: &'a Credentials,
    masters: &'a [String],
) -> BoxFuture<'a, Result<FoundLeader, EnrollmentError>> {
    Box::pin(async move { leader(&mut EnrollmentSeeker::Enrolled(credentials), masters).await })
}

/// Renews a long-running process's certificate when it is due and after a CA rotation, for as long
/// as this runs. Returns at once if another task already does.
pub async fn keep(credentials: Credentials, hosts: Vec<String>) {
    if !hosts.is_empty() {
        credentials.set_hosts(hosts);
    }
    let Some(_renewal_guard) = credentials.keeping() else {
        return;
    };
    match updates::follow(&credentials, &[]).await {}
}

/// Checks the certificate at startup and then hourly. This is for agents, which run
/// [`updates::watch`] on their session's connection, but cannot open a session once their
/// certificate has expired.
pub fn keep_hourly(credentials: Credentials) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        for check in 1_u32.. {
            if check.is_multiple_of(CHECKS_PER_RECONNECT) {
                // If no master responds, the next attempt will do.
                let _ = leader_known_to(&credentials).await;
            }
            while credentials.are_due() {
                let renewed = match leader_known_to(&credentials).await {
                    Ok(leader) => renew(&credentials, leader, credentials.hosts()).await,
                    Err(reason) => Err(reason),
                };
                if let Err(reason) = renewed {
                    tracing::warn!(%reason, "cannot renew the certificate; retrying in a minute");
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    })
}
