//! The bounded queue between the event loop and one peer.
//!
//! The loop never blocks on a peer. A peer whose queue exceeds the limit is disconnected and its
//! queue is dropped, so memory stays bounded regardless of peer behaviour.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use futures_util::Stream;
use tokio::sync::oneshot;
use tonic::Status;

/// The limits of a peer's queue.
#[derive(Debug, Clone, Copy)]
pub(super) struct OutboxLimits {
    pub(super) items: usize,
    pub(super) bytes: usize,
}

impl OutboxLimits {
    /// Large enough to reconcile 50,000 tasks, for a minute of a busy agent's launches, and for
    /// twice the data that the core allows in flight to one agent.
    pub(super) const PEER: Self = Self {
        items: 65_536,
        bytes: 128 * 1024 * 1024,
    };
    /// Large enough for the whole event replay, plus the events that arrive while it is read.
    pub(super) const WATCHER: Self = Self {
        items: 20_000,
        bytes: 16 * 1024 * 1024,
    };
}

#[derive(Debug)]
struct OutboxState<T> {
    queue: VecDeque<(T, usize)>,
    bytes: usize,
    /// Set when the loop closes the stream. An `Err` is sent to the peer after the queued items.
    end: Option<Result<(), Status>>,
    waker: Option<Waker>,
    /// Whether the peer's half was dropped.
    is_receiver_dropped: bool,
}

type SharedOutboxState<T> = Arc<Mutex<OutboxState<T>>>;

fn lock<T>(shared: &SharedOutboxState<T>) -> MutexGuard<'_, OutboxState<T>> {
    // Nothing here panics while it holds the lock.
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The sending half, held by the event loop.
#[derive(Debug)]
pub(super) struct PeerOutbox<T> {
    shared: SharedOutboxState<T>,
    limits: OutboxLimits,
}

/// The receiving half: the stream that tonic sends to the peer.
#[derive(Debug)]
pub(super) struct OutboxStream<T> {
    shared: SharedOutboxState<T>,
    /// Dropped with this stream, which ends the task that reads from the peer.
    _alive: oneshot::Sender<()>,
}

/// The queue was full, so the peer is disconnected.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct OutboxOverflow;

/// Creates a queue. The returned oneshot receiver resolves when the peer's half is dropped.
pub(super) fn outbox<T>(
    limits: OutboxLimits,
) -> (PeerOutbox<T>, OutboxStream<T>, oneshot::Receiver<()>) {
    let shared = Arc::new(Mutex::new(OutboxState {
        queue: VecDeque::new(),
        bytes: 0,
        end: None,
        waker: None,
        is_receiver_dropped: false,
    }));
    let (alive, dropped) = oneshot::channel();
    let outgoing = OutboxStream {
        shared: Arc::clone(&shared),
        _alive: alive,
    };
    (PeerOutbox { shared, limits }, outgoing, dropped)
}

impl<T> PeerOutbox<T> {
    /// Queues an item of about `bytes`; on overflow drops the queue and ends the stream with
    /// RESOURCE_EXHAUSTED.
    pub(super) fn push(&self, item: T, bytes: usize) -> Result<(), OutboxOverflow> {
        let mut state = lock(&self.shared);
        if state.is_receiver_dropped || state.end.is_some() {
            return Ok(());
        }
        if state.queue.len() >= self.limits.items || state.bytes + bytes > self.limits.bytes {
            let message = format!(
                "{} messages ({} bytes) were waiting to be read, and the limit is {} messages or \
                 {} bytes; read faster and reconnect",
                state.queue.len(),
                state.bytes,
                self.limits.items,
                self.limits.bytes
            );
            state.queue = VecDeque::new();
            state.bytes = 0;
            state.end = Some(Err(Status::resource_exhausted(message)));
            wake(&mut state);
            return Err(OutboxOverflow);
        }
        state.queue.push_back((item, bytes));
        state.bytes += bytes;
        wake(&mut state);
        Ok(())
    }

    /// Ends the stream after the queued items.
    pub(super) fn end(&self, outcome: Result<(), Status>) {
        let mut state = lock(&self.shared);
        if state.end.is_none() {
            state.end = Some(outcome);
            wake(&mut state);
        }
    }

    /// Ends the stream immediately and discards the queued items.
    pub(super) fn abort(&self, status: Status) {
        let mut state = lock(&self.shared);
        state.queue = VecDeque::new();
        state.bytes = 0;
        state.end = Some(Err(status));
        wake(&mut state);
    }

    /// Whether the peer's half was dropped.
    pub(super) fn is_gone(&self) -> bool {
        lock(&self.shared).is_receiver_dropped
    }
}

impl<T> Drop for PeerOutbox<T> {
    fn drop(&mut self) {
        self.end(Err(Status::unavailable(
            "the master is stopping; connect again",
        )));
    }
}

fn wake<T>(state: &mut OutboxState<T>) {
    if let Some(waker) = state.waker.take() {
        waker.wake();
    }
}

/// Reports whether a stream is still open, without keeping it open.
#[derive(Debug)]
pub(super) struct OutboxProbe<T>(SharedOutboxState<T>);

impl<T> OutboxProbe<T> {
    pub(super) fn is_open(&self) -> bool {
        let state = lock(&self.0);
        state.end.is_none() && !state.is_receiver_dropped
    }
}

impl<T> OutboxStream<T> {
    pub(super) fn probe(&self) -> OutboxProbe<T> {
        OutboxProbe(Arc::clone(&self.shared))
    }

    /// Waits until an item is queued or the stream has ended.
    pub(super) async fn wait_for_first_item(&self) {
        std::future::poll_fn(|cx| {
            let mut state = lock(&self.shared);
            if !state.queue.is_empty() || state.end.is_some() {
                return Poll::Ready(());
            }
            state.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

impl<T> Stream for OutboxStream<T> {
    type Item = Result<T, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut state = lock(&self.shared);
        if let Some((item, bytes)) = state.queue.pop_front() {
            state.bytes -= bytes;
            return Poll::Ready(Some(Ok(item)));
        }
        match &mut state.end {
            Some(end) => {
                let outcome = std::mem::replace(end, Ok(()));
                Poll::Ready(outcome.err().map(Err))
            }
            None => {
                state.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl<T> Drop for OutboxStream<T> {
    fn drop(&mut self) {
        let mut state = lock(&self.shared);
        state.is_receiver_dropped = true;
        state.queue = VecDeque::new();
        state.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::{FutureExt, StreamExt};

    const SMALL: OutboxLimits = OutboxLimits {
        items: 2,
        bytes: 10,
    };

    async fn drain(mut outgoing: OutboxStream<u8>) -> Vec<Result<u8, tonic::Code>> {
        let mut all = Vec::new();
        while let Some(item) = outgoing.next().await {
            all.push(item.map_err(|status| status.code()));
        }
        all
    }

    #[tokio::test]
    async fn slow_peer_is_disconnected_with_a_reason() {
        for sizes in [[1, 1, 1], [1, 9, 1]] {
            let (outbox, outgoing, _dead) = outbox(SMALL);
            let results: Vec<_> = sizes.iter().map(|size| outbox.push(7, *size)).collect();
            assert_eq!(results, [Ok(()), Ok(()), Err(OutboxOverflow)]);
            assert_eq!(drain(outgoing).await, [Err(tonic::Code::ResourceExhausted)]);
        }
    }

    #[tokio::test]
    async fn wait_returns_on_first_item_or_end() {
        for say in [
            |outbox: &PeerOutbox<u8>| outbox.push(1, 1).unwrap(),
            |outbox: &PeerOutbox<u8>| outbox.end(Ok(())),
        ] {
            let (outbox, outgoing, _dead) = outbox(SMALL);
            assert!(outgoing.wait_for_first_item().now_or_never().is_none());
            say(&outbox);
            outgoing.wait_for_first_item().await;
        }
    }

    #[tokio::test]
    async fn queued_items_are_delivered_before_the_end() {
        let (outbox, outgoing, _dead) = outbox(SMALL);
        outbox.push(1, 1).unwrap();
        outbox.end(Err(Status::aborted("over")));
        assert_eq!(drain(outgoing).await, [Ok(1), Err(tonic::Code::Aborted)]);
    }
}
