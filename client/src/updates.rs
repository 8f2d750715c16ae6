//! Keeps a process's list of masters and its certificate up to date.
//!
//! The leader holds a `GetLeader` call until the masters or the trusted CAs change, so a process
//! learns of either within a round trip.

use std::convert::Infallible;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use allotment_proto::allot::masters_client::MastersClient;
use allotment_proto::allot::{GetLeaderRequest, GetLeaderResponse};
use allotment_security::Credentials;
use futures_util::future::BoxFuture;
use tonic::transport::Channel;

use crate::enroll::{leader_among, renew};
use crate::members;

/// How long the leader is asked to hold a call.
const HOLD_MS: u32 = 60_000;
/// The pause before a process looks for the leader again.
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);
/// The pause after a failed renewal.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// A renewal costs the leader about 20 times as much as a reconnection: 500 are handled a second.
const RENEWAL_COST: f64 = 20.0;
const SPREAD_MAX: Duration = Duration::from_secs(120);

/// Stores the masters that the leader named, and renews a certificate that is past half of its life
/// or predates a CA rotation. Returns whether it renewed.
///
/// # Errors
/// The renewal failed, and the old certificate stays.
pub fn apply<'a>(
    credentials: &'a Credentials,
    leader: &Channel,
    answer: Option<&GetLeaderResponse>,
) -> BoxFuture<'a, Result<bool, String>> {
    // The future borrows only one argument, so that this function is an `AsyncFn`.
    let (leader, answer) = (leader.clone(), answer.cloned());
    Box::pin(async move {
        if let Some(answer) = &answer {
            store_masters(credentials, &answer.masters).await;
        }
        let is_outdated =
            answer.is_some_and(|answer| credentials.are_outdated(&answer.authorities));
        if !is_outdated && !credentials.are_due() {
            return Ok(false);
        }
        renew(credentials, leader, credentials.hosts()).await?;
        Ok(true)
    })
}

async fn store_masters(credentials: &Credentials, masters: &[String]) {
    let differ = |current: &[String]| {
        current.len() != masters.len() || !masters.iter().all(|master| current.contains(master))
    };
    let current = credentials.material();
    if masters.is_empty() || !current.is_some_and(|current| differ(&current.masters)) {
        return;
    }
    let (credentials, masters) = (credentials.clone(), masters.to_vec());
    let stored = tokio::task::spawn_blocking(move || credentials.set_masters(&masters));
    if let Ok(Err(error)) = stored.await {
        tracing::info!(%error, "cannot store the list of masters");
    }
}

/// Applies every change that the leader at `url` announces. Returns when the connection fails or
/// that master stops leading.
pub fn watch<'a>(credentials: &'a Credentials, url: &str, leader: &Channel) -> BoxFuture<'a, ()> {
    // The future borrows only one argument, so that this function is an `AsyncFn`.
    let (url, leader) = (url.to_owned(), leader.clone());
    Box::pin(async move {
        let mut client = MastersClient::new(leader.clone());
        let mut revision = None;
        let mut has_failed = false;
        loop {
            let request = GetLeaderRequest {
                wait_ms: revision.as_ref().map(|_| HOLD_MS),
                unlike: None,
                revision: revision.take(),
            };
            let answer = match client.get_leader(request).await {
                Ok(answer) if answer.get_ref().here => answer.into_inner(),
                Ok(_) | Err(_) => return,
            };
            members::learn(&url, &answer);
            if credentials.are_outdated(&answer.authorities) {
                tokio::time::sleep(random_delay(answer.spread_seconds * RENEWAL_COST)).await;
            }
            match apply(credentials, &leader, Some(&answer)).await {
                Ok(renewed) => {
                    if renewed {
                        tracing::info!("renewed the certificate");
                    }
                    has_failed = false;
                    revision = answer.revision;
                    if revision.is_none() {
                        // An older master does not hold the call.
                        tokio::time::sleep(Duration::from_millis(HOLD_MS.into())).await;
                    }
                }
                Err(reason) => {
                    if !std::mem::replace(&mut has_failed, true) {
                        tracing::warn!(%reason, "cannot renew the certificate; retrying");
                    }
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    })
}

/// Runs [`watch`] on a connection of its own, with whichever master leads. `masters` may be empty if
/// the credentials list them.
pub async fn follow(credentials: &Credentials, masters: &[String]) -> Infallible {
    loop {
        let mut candidates = credentials
            .material()
            .map(|material| material.masters)
            .unwrap_or_default();
        candidates.extend_from_slice(masters);
        if let Ok(found) = leader_among(credentials, &candidates).await {
            watch(credentials, &found.url, &found.channel).await;
        }
        tokio::time::sleep(RECONNECT_PAUSE).await;
    }
}

/// A random delay below `seconds`, and below `SPREAD_MAX`.
fn random_delay(seconds: f64) -> Duration {
    let spread = Duration::try_from_secs_f64(seconds).unwrap_or_default();
    let thousandths = u32::try_from(RandomState::new().hash_one(()) % 1000).unwrap_or_default();
    spread.min(SPREAD_MAX) * thousandths / 1000
}
