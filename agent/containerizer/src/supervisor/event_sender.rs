//! Delivers the containerizer's events to a queue of the agent.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::mpsc;

use crate::spec::ContainerEvent;

/// Sends events to a queue whose item type this crate does not know; cheap to clone.
///
/// Events go directly into that queue. A second queue with a forwarding task would let the agent's
/// other inputs overtake them.
#[derive(Clone)]
pub struct ContainerEventSender(
    Arc<dyn Fn(ContainerEvent) -> BoxFuture<'static, ()> + Send + Sync>,
);

impl ContainerEventSender {
    /// A sender that converts each event and puts it into `queue`.
    pub fn new<T: Send + 'static>(
        queue: mpsc::Sender<T>,
        convert: fn(ContainerEvent) -> T,
    ) -> Self {
        Self(Arc::new(move |event| {
            let queue = queue.clone();
            Box::pin(async move {
                // This fails only if the receiver is gone, and then the agent is stopping.
                let _ = queue.send(convert(event)).await;
            })
        }))
    }

    /// Queues an event, and waits while the queue is full.
    pub(super) async fn send(&self, event: ContainerEvent) {
        (self.0)(event).await;
    }
}

impl fmt::Debug for ContainerEventSender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ContainerEventSender")
            .finish_non_exhaustive()
    }
}
