//! A value cached for all requests. The longer it takes to fetch, the longer it is cached.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use super::problem::WebUiError;

/// A value stays valid for this multiple of its fetch time, so that any number of browsers use a
/// bounded fraction of an event loop's time.
const TTL_FACTOR: u32 = 20;
const TTL_MIN: Duration = Duration::from_millis(500);
const TTL_MAX: Duration = Duration::from_secs(10);

/// The value and its expiry time.
#[derive(Debug, Default)]
pub(super) struct AdaptiveCache<T>(Mutex<Option<(Instant, Arc<T>)>>);

impl<T> AdaptiveCache<T> {
    pub(super) async fn get(
        &self,
        fetch: impl Future<Output = Result<T, WebUiError>>,
    ) -> Result<Arc<T>, WebUiError> {
        let mut held = self.0.lock().await;
        let started_at = Instant::now();
        if let Some((_, value)) = held.as_ref().filter(|(until, _)| *until > started_at) {
            return Ok(Arc::clone(value));
        }
        let value = Arc::new(fetch.await?);
        let ttl = (started_at.elapsed() * TTL_FACTOR).clamp(TTL_MIN, TTL_MAX);
        *held = Some((Instant::now() + ttl, Arc::clone(&value)));
        Ok(value)
    }

    /// Invalidates the value, unless a fetch is in progress.
    pub(super) fn invalidate(&self) {
        if let Ok(mut held) = self.0.try_lock() {
            *held = None;
        }
    }

    /// Frees an expired value. Returns whether the cache is now empty.
    pub(super) fn expire(&self) -> bool {
        self.0.try_lock().is_ok_and(|mut held| {
            held.take_if(|(until, _)| *until <= Instant::now());
            held.is_none()
        })
    }
}
