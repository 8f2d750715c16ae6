//! Downloads a snapshot's manifest, and the chunks that this agent lacks.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use allotment_projects::digest::Digest;
use allotment_projects::manifest::{MANIFEST_LEN_MAX, Manifest};
use allotment_projects::packs::BATCH_LEN;
use allotment_projects::task::{GRANT_VARIABLE, ProjectGrant};
use allotment_types::ExponentialBackoff;
use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::super::Fetcher;
use super::cache::OwnerCache;

/// How long a request is repeated. It outlasts a restart of the queue, or a takeover.
const OUTAGE_MAX: Duration = Duration::from_secs(180);
/// A lost machine does not respond at all, and another replica is tried after this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_millis(100), Duration::from_secs(3));

type TransportError = Box<dyn std::error::Error + Send + Sync>;

/// Why a task cannot get its project. No message has a URL, because those are secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProjectFetchError {
    #[error("the variable {GRANT_VARIABLE} is reserved for projects; remove it from the task")]
    InvalidGrant,
    #[error(
        "cannot fetch the project from the batch framework: {0}; check that this agent can reach it"
    )]
    Unreachable(TransportError),
    #[error("cannot fetch the project: {reason:.300} ({status})")]
    Rejected { status: StatusCode, reason: String },
    #[error("the project arrived damaged; submit it again")]
    Damaged,
    #[error("cannot unpack the project: {0}; check the agent's disk")]
    Unpack(#[from] io::Error),
}

/// Returns a manifest whose chunks are all in the owner's cache.
pub(super) async fn fetch(
    fetcher: &Fetcher,
    grant: &ProjectGrant,
    owner: &Arc<OwnerCache>,
) -> Result<Arc<Manifest>, ProjectFetchError> {
    let id: Digest = (grant.snapshot.parse()).map_err(|_| ProjectFetchError::InvalidGrant)?;
    if let Some(manifest) = owner.manifest(id) {
        return Ok(manifest);
    }
    // The tasks that wait for a failing download give up with it, and not one after the other.
    let give_up = Instant::now() + OUTAGE_MAX;
    let _downloading = owner.downloading.lock().await;
    if let Some(manifest) = owner.manifest(id) {
        return Ok(manifest);
    }
    let mut server = SnapshotServer {
        fetcher,
        urls: grant.urls.clone(),
        give_up,
    };
    let (bytes, cache) = (server.request(None).await?, Arc::clone(owner));
    let compare = move || {
        cache.create_directory()?;
        let manifest = Manifest::decode(bytes.into())
            .ok()
            .filter(|it| it.id() == id);
        let manifest = manifest.ok_or(ProjectFetchError::Damaged)?;
        Ok::<_, ProjectFetchError>((cache.packs.missing(&manifest), Arc::new(manifest)))
    };
    let (mut missing, manifest) = spawn_blocking(compare).await.map_err(io::Error::from)??;
    while !missing.is_empty() {
        let (mut digests, mut lens, mut total) = (Vec::new(), Vec::new(), 0);
        while total < BATCH_LEN
            && let Some((digest, len)) = missing.pop_first()
        {
            digests.extend_from_slice(digest.as_bytes());
            lens.push(usize::try_from(len).unwrap_or_default());
            total += len;
        }
        let (data, cache) = (
            server.request(Some(digests.into())).await?,
            Arc::clone(owner),
        );
        // A wrong chunk is stored under its own digest, so the checkout notices that it is missing.
        let store = move || {
            let mut rest = &data[..];
            let chunks = lens.into_iter().map_while(|len| rest.split_off(..len));
            cache.len.fetch_add(total, Ordering::Relaxed);
            cache.packs.add(&Vec::from_iter(chunks))
        };
        spawn_blocking(store).await.map_err(io::Error::from)??;
    }
    owner.add_manifest(Arc::clone(&manifest));
    Ok(manifest)
}

struct SnapshotServer<'a> {
    fetcher: &'a Fetcher,
    /// The replicas. The first is tried next.
    urls: Vec<String>,
    give_up: Instant,
}

impl SnapshotServer<'_> {
    /// Requests the chunks with these digests, or else the manifest.
    async fn request(&mut self, digests: Option<Bytes>) -> Result<Bytes, ProjectFetchError> {
        let mut pause = RETRY.first;
        loop {
            let error = match self.send(digests.clone()).await {
                Ok((StatusCode::OK, body)) => {
                    self.give_up = Instant::now() + OUTAGE_MAX;
                    return Ok(body);
                }
                Ok((status, body)) => {
                    let reason = String::from_utf8_lossy(&body).trim().to_owned();
                    ProjectFetchError::Rejected { status, reason }
                }
                Err(error) => ProjectFetchError::Unreachable(error),
            };
            let is_final = matches!(&error, ProjectFetchError::Rejected { status, .. } if status.is_client_error());
            if is_final || Instant::now() >= self.give_up {
                return Err(error);
            }
            if pause == RETRY.first {
                tracing::info!(%error, "cannot fetch a project yet");
            }
            self.urls.rotate_left(1);
            tokio::time::sleep(pause).await;
            pause = RETRY.after(pause);
        }
    }

    async fn send(&self, digests: Option<Bytes>) -> Result<(StatusCode, Bytes), TransportError> {
        let (web, headers) = (&self.fetcher.web, HeaderMap::new());
        let url = self.urls.first().map_or("", String::as_str);
        let response = match digests {
            Some(body) => {
                web.post(&url.parse()?, &headers, body, RESPONSE_TIMEOUT)
                    .await?
            }
            None => web.get(url, &headers, RESPONSE_TIMEOUT).await?,
        };
        let status = response.status();
        let body = Limited::new(response.into_body(), MANIFEST_LEN_MAX).collect();
        let body = timeout(self.fetcher.settings.stall_timeout, body).await??;
        Ok((status, body.to_bytes()))
    }
}
