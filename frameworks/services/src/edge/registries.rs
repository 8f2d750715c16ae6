//! Resolves image tags at their registries when an app changes, and reads images for an import.

use std::sync::Arc;
use std::time::Duration;

use allotment_images::name::NameError;
use allotment_images::{ImageReference, PullError, TagResolver};
use tokio::sync::Semaphore;

use crate::core::storage::ImageLookup;

/// The maximum number of concurrent lookups, so that a group of thousands of apps does not open as
/// many connections.
const LOOKUPS_MAX: usize = 32;

/// The timeout of a lookup. A registry that is unreachable from here must not delay a deployment,
/// because agents may still reach it.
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
pub(super) struct RegistryLookups {
    tags: Option<Arc<TagResolver>>,
    permits: Arc<Semaphore>,
}

impl RegistryLookups {
    pub(super) fn new(tags: Option<TagResolver>) -> Self {
        Self {
            tags: tags.map(Arc::new),
            permits: Arc::new(Semaphore::new(LOOKUPS_MAX)),
        }
    }

    pub(super) fn is_available(&self) -> bool {
        self.tags.is_some()
    }

    /// The current digest of an image, or the reason why it cannot be resolved.
    pub(super) async fn digest(&self, image: &str) -> Result<String, DigestLookupError> {
        let (tags, name) = self.resolver_for(image)?;
        self.limited(tags.digest(&name)).await
    }

    /// The TCP ports that an image exposes.
    pub(super) async fn exposed_ports(&self, image: &str) -> Result<Vec<u16>, DigestLookupError> {
        let (tags, name) = self.resolver_for(image)?;
        self.limited(tags.exposed_ports(&name)).await
    }

    /// What an image declares, or why that is unknown.
    pub(super) async fn declarations(&self, image: &str) -> ImageLookup {
        let configuration = async {
            let (tags, name) = self.resolver_for(image)?;
            self.limited(allotment_images::internal::configuration(tags, &name))
                .await
        };
        match configuration.await {
            Ok(text) => ImageLookup::of_configuration(&text),
            Err(DigestLookupError::Registry(error @ PullError::Unknown { .. })) => {
                ImageLookup::Missing(error.to_string())
            }
            Err(error) => ImageLookup::Failed(error.to_string()),
        }
    }

    fn resolver_for(
        &self,
        image: &str,
    ) -> Result<(&TagResolver, ImageReference), DigestLookupError> {
        let tags = self.tags.as_ref().ok_or(DigestLookupError::Unavailable)?;
        Ok((tags, image.parse()?))
    }

    async fn limited<T>(
        &self,
        lookup: impl Future<Output = Result<T, PullError>>,
    ) -> Result<T, DigestLookupError> {
        let lookup = tokio::time::timeout(TIMEOUT, async {
            let _permit = self.permits.acquire().await;
            lookup.await
        });
        let seconds = TIMEOUT.as_secs();
        Ok(lookup
            .await
            .map_err(|_| DigestLookupError::Timeout { seconds })??)
    }
}
