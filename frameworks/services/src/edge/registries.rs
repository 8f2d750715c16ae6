//! Resolves image tags at their registries when an app changes.

use std::sync::Arc;
use std::time::Duration;

use allotment_images::name::NameError;
use allotment_images::{Name, PullError, Tags};
use tokio::sync::Semaphore;

/// The maximum number of concurrent lookups, so that a group of thousands of apps does not open as
/// many connections.
const QUESTIONS_MAX: usize = 32;

/// A registry that is unreachable from here must not delay a deployment, because agents may still
/// reach it.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Why a tag was not resolved to a digest.
#[derive(Debug, thiserror::Error)]
pub(super) enum DigestLookupError {
    #[error("registry lookups are unavailable")]
    Unavailable,
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("no response within {seconds} s")]
    Timeout { seconds: u64 },
    #[error(transparent)]
    Registry(#[from] PullError),
}

/// The tag resolver, if there is one, with a limit on concurrent lookups.
#[derive(Debug, Clone)]
pub(super) struct Registries {
    tags: Option<Arc<Tags>>,
    turns: Arc<Semaphore>,
}

impl Registries {
    pub(super) fn new(tags: Option<Tags>) -> Self {
        Self {
            tags: tags.map(Arc::new),
            turns: Arc::new(Semaphore::new(QUESTIONS_MAX)),
        }
    }

    pub(super) fn can_be_asked(&self) -> bool {
        self.tags.is_some()
    }

    /// The current digest of an image, or the reason why it cannot be resolved.
    pub(super) async fn digest(&self, image: &str) -> Result<String, DigestLookupError> {
        let tags = self.tags.as_ref().ok_or(DigestLookupError::Unavailable)?;
        let name: Name = image.parse()?;
        let asked = tokio::time::timeout(TIMEOUT, async {
            let _turn = self.turns.acquire().await;
            tags.digest(&name).await
        })
        .await;
        let digest = asked.map_err(|_| DigestLookupError::Timeout {
            seconds: TIMEOUT.as_secs(),
        })?;
        Ok(digest?)
    }
}
