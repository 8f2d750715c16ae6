//! The changes that a leader has yet to send, and the threads that wait for their acknowledgement.
//!
//! One lock orders the database's writes, the reads of its blocks and the files' installations, so
//! every follower receives them in an order that ends with the leader's contents.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allotment_proto::allot::replication_change::Change;
use allotment_proto::allot::{FollowerHello, ReplicationBatch, ReplicationChange};
use tokio::sync::{Notify, oneshot};
use tracing::warn;

use super::error::ReplicationError;
use super::lock;
use super::tracker::SyncTracker;
use super::tree::{BLOCK_LEN, DataTree, TreeListing};

/// The size of one message, well below gRPC's limit.
const BATCH_LEN: usize = 1024 * 1024;
/// Files wait while this much is queued, which bounds their delay of a commit.
const FILE_WINDOW: usize = 4 * 1024 * 1024;
/// A follower that commits do not wait for is dropped beyond this backlog.
const BACKLOG_MAX: usize = 256 * 1024 * 1024;

/// The replication state of one term.
#[derive(Debug)]
pub(super) struct ChangeLog {
    pub(super) tree: DataTree,
    state: Mutex<ChangeLogState>,
    /// Signals a commit, room in a queue, or the end of a stream or of the term.
    progress: Condvar,
    /// Signals that the group's record may need a change.
    pub(super) membership_changed: Notify,
}

#[derive(Debug, Default)]
pub(super) struct ChangeLogState {
    /// `None` until the term is recorded. Nothing waits for replicas before that.
    pub(super) tracker: Option<SyncTracker>,
    pub(super) streams: BTreeMap<u64, OutgoingStream>,
    /// The barriers that threads are waiting for.
    pub(super) awaited: Vec<u64>,
    /// Whether the storage was opened and found valid.
    pub(super) is_loaded: bool,
    is_closed: bool,
    next_stream: u64,
}

/// The stream to one follower or backup.
#[derive(Debug)]
pub(super) struct OutgoingStream {
    /// `None` for a backup.
    replica: Option<String>,
    /// The receiver's files once it has applied the queue.
    pub(super) listing: TreeListing,
    pub(super) next_upload: u64,
    /// Whether all initial differences are queued. It gets no barrier before that.
    pub(super) is_complete: bool,
    queue: VecDeque<Change>,
    queued_len: usize,
    dequeued_len: u64,
    has_changes: Arc<Notify>,
    _ended: oneshot::Sender<()>,
}

/// The server's end of an [`OutgoingStream`], which it closes when dropped.
#[derive(Debug)]
pub(super) struct StreamHandle {
    log: Arc<ChangeLog>,
    pub(super) id: u64,
    has_changes: Arc<Notify>,
}

fn change_len(change: &Change) -> usize {
    // With the tags and lengths that enclose it.
    change.encoded_len() + 8
}

impl OutgoingStream {
    pub(super) fn push(&mut self, change: Change) {
        self.queued_len += change_len(&change);
        // The pages of one commit travel together.
        if !matches!(change, Change::Write(_) | Change::Resize(_)) || self.queued_len >= BLOCK_LEN {
            self.has_changes.notify_one();
        }
        self.queue.push_back(change);
    }
}

impl ChangeLogState {
    /// Queues a barrier for every stream that can acknowledge it.
    pub(super) fn push_barrier(&mut self) -> u64 {
        let barrier = self.tracker.as_mut().map_or(0, SyncTracker::next_barrier);
        for stream in self.streams.values_mut().filter(|it| it.is_complete) {
            stream.push(Change::Barrier(barrier));
        }
        barrier
    }

    fn remove_stream(&mut self, id: u64) {
        let replica = self.streams.remove(&id).and_then(|stream| stream.replica);
        if let (Some(replica), Some(tracker)) = (replica, &mut self.tracker) {
            tracker.on_disconnected(&replica);
        }
    }

    pub(super) fn disconnect(&mut self, replica: &str) {
        let is_replica = |stream: &OutgoingStream| stream.replica.as_deref() == Some(replica);
        if let Some((&id, _)) = self.streams.iter().find(|(_, stream)| is_replica(stream)) {
            self.remove_stream(id);
        }
    }
}

impl ChangeLog {
    pub(super) fn new(tree: DataTree) -> Self {
        Self {
            tree,
            state: Mutex::default(),
            progress: Condvar::new(),
            membership_changed: Notify::new(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, ChangeLogState> {
        lock(&self.state)
    }

    /// Changes the state, and wakes the threads that wait for it.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut ChangeLogState) -> T) -> T {
        let result = change(&mut self.lock());
        self.progress.notify_all();
        result
    }

    /// Ends the term. Waiting commits fail.
    pub(super) fn close(&self) {
        self.update(|state| {
            state.is_closed = true;
            state.streams.clear();
        });
    }

    /// Applies a change to the local database and queues it, as one step.
    pub(super) fn write_database(
        &self,
        apply: impl FnOnce() -> std::io::Result<()>,
        change: impl FnOnce() -> Change,
    ) -> std::io::Result<()> {
        let mut state = self.lock();
        apply()?;
        if state.streams.is_empty() {
            return Ok(());
        }
        let (change, mut overflowing) = (change(), Vec::new());
        let ChangeLogState {
            streams, tracker, ..
        } = &mut *state;
        for (id, stream) in streams {
            stream.push(change.clone());
            let is_awaited = || {
                let follower = tracker.as_ref().zip(stream.replica.as_ref());
                follower.is_some_and(|(tracker, replica)| tracker.is_current(replica))
            };
            if stream.queued_len > BACKLOG_MAX && !is_awaited() {
                overflowing.push(*id);
            }
        }
        drop(state);
        for id in overflowing {
            warn!("a replica or backup does not keep up with the writes; disconnecting it");
            self.end_stream(id);
        }
        Ok(())
    }

    /// Blocks until every in-sync replica has acknowledged the barrier.
    pub(super) fn wait_for(&self, barrier: u64) -> Result<(), ReplicationError> {
        let is_committed = |state: &ChangeLogState| {
            (state.tracker.as_ref()).is_none_or(|tracker| tracker.committed() >= barrier)
        };
        let mut state = self.lock();
        state.awaited.push(barrier);
        let waited = self
            .progress
            .wait_while(state, |it| !it.is_closed && !is_committed(it));
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        state.awaited.retain(|other| *other != barrier);
        is_committed(&state)
            .then_some(())
            .ok_or(ReplicationError::NotLeader)
    }

    /// Blocks until a stream has room for a part of a file, and returns the lock. A stream that
    /// makes no progress for `patience` is ended. `None` if the stream has ended.
    pub(super) fn wait_for_room(
        &self,
        id: u64,
        patience: Duration,
    ) -> Option<MutexGuard<'_, ChangeLogState>> {
        let mut state = self.lock();
        loop {
            let stream = state.streams.get(&id)?;
            if stream.queued_len < FILE_WINDOW {
                return Some(state);
            }
            let before = stream.dequeued_len;
            let is_stalled = |state: &mut ChangeLogState| {
                (state.streams.get(&id)).is_some_and(|it| it.dequeued_len == before)
            };
            let waited = self
                .progress
                .wait_timeout_while(state, patience, is_stalled);
            let (guard, result) = waited.unwrap_or_else(PoisonError::into_inner);
            if result.timed_out() {
                drop(guard);
                warn!(
                    ?patience,
                    "a replica or backup reads nothing; disconnecting it"
                );
                self.end_stream(id);
                return None;
            }
            state = guard;
        }
    }

    /// Starts a stream to a receiver that has `listing`. The second value resolves when the stream
    /// has ended. `None` unless this is the term that the receiver expects.
    pub(super) fn start_stream(
        self: &Arc<Self>,
        hello: FollowerHello,
        listing: TreeListing,
    ) -> Option<(StreamHandle, oneshot::Receiver<()>)> {
        let started = self.update(|state| {
            if state.is_closed || !state.is_loaded {
                return None;
            }
            if let Some(replica) = hello.replica.clone() {
                let group = state.tracker.as_ref()?.group();
                let is_expected = hello.group() == group.id && hello.term() == group.term;
                if !is_expected || replica.id == group.leader {
                    return None;
                }
                state.disconnect(&replica.id);
                (state.tracker.as_mut()?).on_connected(replica.id, replica.url, replica.host);
            }
            let (ended, has_ended) = oneshot::channel();
            let stream = OutgoingStream {
                replica: hello.replica.map(|replica| replica.id),
                listing,
                next_upload: 0,
                is_complete: false,
                queue: VecDeque::new(),
                queued_len: 0,
                dequeued_len: 0,
                has_changes: Arc::default(),
                _ended: ended,
            };
            state.next_stream += 1;
            let handle = StreamHandle {
                log: Arc::clone(self),
                id: state.next_stream,
                has_changes: Arc::clone(&stream.has_changes),
            };
            state.streams.insert(handle.id, stream);
            Some((handle, has_ended))
        });
        self.membership_changed.notify_one();
        started
    }

    pub(super) fn end_stream(&self, id: u64) {
        self.update(|state| state.remove_stream(id));
        self.membership_changed.notify_one();
    }
}

impl StreamHandle {
    /// Takes queued changes, if there are any.
    pub(super) fn take_batch(&self) -> Option<ReplicationBatch> {
        let mut state = self.log.lock();
        let stream = state.streams.get_mut(&self.id)?;
        let was_full = stream.queued_len >= FILE_WINDOW;
        let (mut changes, mut len) = (Vec::new(), 0);
        while len < BATCH_LEN
            && let Some(change) = stream.queue.pop_front()
        {
            len += change_len(&change);
            changes.push(ReplicationChange {
                change: Some(change),
            });
        }
        stream.queued_len -= len;
        stream.dequeued_len += len as u64;
        if was_full {
            self.log.progress.notify_all();
        }
        (!changes.is_empty()).then_some(ReplicationBatch { changes })
    }

    pub(super) async fn next_batch(&self) -> ReplicationBatch {
        loop {
            match self.take_batch() {
                Some(batch) => return batch,
                None => self.has_changes.notified().await,
            }
        }
    }

    pub(super) fn on_acknowledged(&self, barrier: u64) {
        let mut state = self.log.lock();
        let ChangeLogState {
            streams, tracker, ..
        } = &mut *state;
        let stream = streams.get(&self.id).filter(|stream| stream.is_complete);
        let Some((replica, tracker)) = stream
            .and_then(|it| it.replica.as_ref())
            .zip(tracker.as_mut())
        else {
            return;
        };
        let (was_current, before) = (tracker.is_current(replica), tracker.committed());
        tracker.on_acknowledged(replica, barrier);
        let has_advanced = tracker.committed() > before;
        drop(state);
        if has_advanced {
            self.log.progress.notify_all();
        }
        if !was_current {
            self.log.membership_changed.notify_one();
        }
    }
}

impl Drop for StreamHandle {
    fn drop(&mut self) {
        self.log.end_stream(self.id);
    }
}
