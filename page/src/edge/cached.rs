//! A value cached for all requests. The longer it takes to fetch, the longer it is cached.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use super::problem::Problem;

/// A value stays valid for this multiple of its fetch time, so that any number of browsers use a
/// bounded fraction of an event loop's time.
const REST: u32 = 20;
const GOOD_MIN: Duration = Duration::from_millis(500);
const GOOD_MAX: Duration = Duration::from_secs(10);

/// The value and its expiry time.
#[derive(Debug, Default)]
pub(super) struct Cached<T>(Mutex<Option<(Instant, Arc<T>)>>);

impl<T> Cached<T> {
    pub(super) async fn get(
        &self,
        fetch: impl Future<Output = Result<T, Problem>>,
    ) -> Result<Arc<T>, Problem> {
        let mut held = self.0.lock().await;
        let begun = Instant::now();
        if let Some((_, value)) = held.as_ref().filter(|(until, _)| *until > begun) {
            return Ok(Arc::clone(value));
        }
        let value = Arc::new(fetch.await?);
        let good = (begun.elapsed() * REST).clamp(GOOD_MIN, GOOD_MAX);
        *held = Some((Instant::now() + good, Arc::clone(&value)));
        Ok(value)
    }

    /// Invalidates the value, unless a fetch is in progress.
    pub(super) fn forget(&self) {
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
