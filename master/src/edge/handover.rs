//! Drains requests before a master stops, so that every client knows the outcome of its request.
//!
//! Requests that were admitted are answered before the master resigns. Later ones are rejected
//! without effect, so clients can repeat them at the next leader.

use std::sync::Arc;

use tokio::sync::{RwLock, RwLockReadGuard, watch};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum HandoverPhase {
    #[default]
    Serving,
    Draining,
    Ended,
}

/// Shared by the services and by the code that stops the master.
#[derive(Debug, Clone, Default)]
pub(super) struct LeaderHandover {
    phase: watch::Sender<HandoverPhase>,
    in_flight: Arc<RwLock<()>>,
}

impl LeaderHandover {
    /// Admits a request until the guard is dropped. Returns `None` once the handover has begun.
    pub(super) fn admit(&self) -> Option<RwLockReadGuard<'_, ()>> {
        let admitted = self.in_flight.try_read().ok()?;
        (!self.has_begun()).then_some(admitted)
    }

    pub(super) fn has_begun(&self) -> bool {
        *self.phase.borrow() != HandoverPhase::Serving
    }

    pub(super) async fn wait_for_start(&self) {
        // The sender is in `self`, so the wait cannot fail.
        let _ = self
            .phase
            .subscribe()
            .wait_for(|phase| *phase != HandoverPhase::Serving)
            .await;
    }

    pub(super) async fn ended(&self) {
        let _ = self
            .phase
            .subscribe()
            .wait_for(|phase| *phase == HandoverPhase::Ended)
            .await;
    }

    /// Stops admitting requests, and waits for those in flight.
    pub(super) async fn drain(&self) {
        self.phase.send_replace(HandoverPhase::Draining);
        drop(self.in_flight.write().await);
    }

    /// Releases the clients that wait here for a leader, because the server is about to close.
    pub(super) fn end(&self) {
        self.phase.send_replace(HandoverPhase::Ended);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn draining_waits_for_admitted_requests_and_rejects_new_ones() {
        let handover = LeaderHandover::default();
        let admitted = handover.admit().unwrap();
        let mut draining = Box::pin(handover.drain());
        assert!((&mut draining).now_or_never().is_none());
        assert!(handover.admit().is_none());
        drop(admitted);
        draining.await;
        assert!(handover.admit().is_none());
    }
}
