//! The changes that a leader has yet to send, and the threads that wait for their acknowledgement.
//!
//! One lock orders the database's writes, the reads of its blocks and the files' installations, so
//! every follower receives them in an order that ends with the leader's contents. Another guards the
//! queues. It is never held during I/O, so a stalled disk blocks no async task.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use allotment_proto::allot::replication_change::Change;
use allotment_proto::allot::{FollowerHello, ReplicaWrite, ReplicationBatch, ReplicationChange};
use bytes::Bytes;
use tokio::sync::{Notify, oneshot, watch};
use tracing::warn;

use super::checked_file::CheckedFile;
use super::error::ReplicationError;
use super::lock;
use super::position::{FollowerCopy, FollowerVerdict, HINT_OFFSET, Position, TermStart};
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
    /// The database, or its stand-in.
    file: OnceLock<Arc<CheckedFile>>,
    /// The position after loading, and then that of the last acknowledged change.
    pub(super) position: watch::Sender<Position>,
    /// Only threads that may block take it, and before `state`.
    pub(super) order: Mutex<()>,
    /// Held from a change of files getting its position until it is acknowledged.
    pub(super) file_commit: Mutex<()>,
    /// The disk is sick, so even closing the database must not write to it.
    is_abandoned: AtomicBool,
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
    /// Whether changes get positions. Those before the in-sync replicas have this copy must not, or
    /// an old copy could come to look like a new one.
    pub(super) is_serving: bool,
    pub(super) start: TermStart,
    /// A follower that has changes which this copy lacks.
    pub(super) overtaken_by: Option<(String, FollowerVerdict)>,
    /// The replicas that must not join again.
    retired: BTreeSet<String>,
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

    pub(super) fn set_retired(&mut self, retired: BTreeSet<String>) {
        retired.iter().for_each(|replica| self.disconnect(replica));
        self.retired = retired;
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
            file: OnceLock::new(),
            position: watch::Sender::default(),
            order: Mutex::default(),
            file_commit: Mutex::default(),
            is_abandoned: AtomicBool::new(false),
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

    /// Ends the term, and makes all further writes fail at once.
    pub(super) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
        self.close();
    }

    pub(super) fn opened_file(&self) -> Option<&Arc<CheckedFile>> {
        self.file.get()
    }

    /// Reads the whole file at the first call.
    pub(super) fn file(&self) -> io::Result<&Arc<CheckedFile>> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let opened = CheckedFile::open(&self.tree.main_file(), &self.tree.disk, &mut |_| {});
        let opened = opened.inspect_err(|error| self.tree.disk.report_io(error))?;
        Ok(self.file.get_or_init(|| Arc::new(opened)))
    }

    pub(super) fn writable_file(&self) -> io::Result<&Arc<CheckedFile>> {
        if self.is_abandoned.load(Ordering::Relaxed) {
            return Err(io::Error::other(ReplicationError::NotLeader));
        }
        self.file()
    }

    /// The position of a change that is about to be made, if it gets one.
    pub(super) fn next_position(&self) -> Option<Position> {
        let state = self.lock();
        let term = state.tracker.as_ref().map_or(0, |it| it.group().term);
        state.is_serving.then(|| self.position.borrow().next(term))
    }

    pub(super) fn write_hint(&self, position: Position) -> io::Result<()> {
        self.write_database(HINT_OFFSET, &position.to_hint())
    }

    pub(super) fn write_database(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        for (offset, part) in (offset..).step_by(BLOCK_LEN).zip(data.chunks(BLOCK_LEN)) {
            let change = || {
                let (data, upload) = (Bytes::copy_from_slice(part), None);
                Change::Write(ReplicaWrite {
                    offset,
                    data,
                    upload,
                })
            };
            self.change_database(|file| file.write(offset, part), change)?;
        }
        Ok(())
    }

    pub(super) fn resize_database(&self, len: u64) -> io::Result<()> {
        self.change_database(|file| file.set_len(len), || Change::Resize(len))
    }

    /// Applies a change to the local database and queues it, as one step.
    fn change_database(
        &self,
        apply: impl FnOnce(&CheckedFile) -> io::Result<()>,
        change: impl FnOnce() -> Change,
    ) -> io::Result<()> {
        let (file, _order) = (self.writable_file()?, lock(&self.order));
        apply(file)?;
        let mut state = self.lock();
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

    /// Blocks until a stream has room for a part of a file. A stream that makes no progress for
    /// `patience` is ended. `None` if the stream has ended.
    pub(super) fn wait_for_room(&self, id: u64, patience: Duration) -> Option<()> {
        let mut state = self.lock();
        loop {
            let stream = state.streams.get(&id)?;
            if stream.queued_len < FILE_WINDOW {
                return Some(());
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
    /// has ended. `None` unless this is the term that the receiver expects, and its copy may be
    /// overwritten.
    pub(super) fn start_stream(
        self: &Arc<Self>,
        (hello, copy): (FollowerHello, FollowerCopy),
        listing: TreeListing,
    ) -> Option<(StreamHandle, oneshot::Receiver<()>)> {
        let started = self.update(|state| {
            if state.is_closed || !state.is_loaded {
                return None;
            }
            if let Some(replica) = hello.replica.clone() {
                let group = state.tracker.as_ref()?.group();
                let is_expected = hello.group() == group.id && hello.term() == group.term;
                if !is_expected || replica.id == group.leader || state.retired.contains(&replica.id)
                {
                    return None;
                }
                match state.start.judge(group, (&replica.id, &replica.url), copy) {
                    FollowerVerdict::Admit if state.overtaken_by.is_none() => {}
                    FollowerVerdict::Admit | FollowerVerdict::Wait => return None,
                    verdict => {
                        state.overtaken_by = Some((replica.id, verdict));
                        return None;
                    }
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
