//! The thread that writes the log. All queued writes share one sync.

use std::os::unix::fs::FileExt as _;
use std::sync::mpsc;
use std::thread::JoinHandle;

use allotment_raft::store::RaftStore;
use allotment_raft::{RaftMemberInput, RaftWrite};

use super::super::data_dir::MasterDataDir;
use super::ToReplica;

/// The maximum number of writes that share one sync. More would only delay the first ones.
const GROUP_MAX: usize = 1024;

/// A handle to the writer thread. When it is dropped, the thread finishes the queued writes and
/// exits.
#[derive(Debug)]
pub(super) struct RaftLogWriter {
    queue: mpsc::Sender<RaftWrite>,
    thread: JoinHandle<MasterDataDir>,
}

impl RaftLogWriter {
    /// Starts the writer thread. The directory stays locked until the thread has exited.
    pub(super) fn start(
        directory: MasterDataDir,
        store: RaftStore,
        replica: tokio::sync::mpsc::Sender<ToReplica>,
    ) -> std::io::Result<Self> {
        // Unbounded, because Raft limits the number of entries in flight.
        let (queue, writes) = mpsc::channel();
        let thread = std::thread::Builder::new()
            .name("registry-log".to_owned())
            .spawn(move || {
                write_all(store, &directory, &writes, &replica);
                directory
            })?;
        Ok(Self { queue, thread })
    }

    pub(super) fn write(&self, write: RaftWrite) {
        // The thread exits only after it has reported the reason.
        let _ = self.queue.send(write);
    }

    /// Blocks until everything is written, and returns the directory.
    pub(super) fn finish(self) -> Option<MasterDataDir> {
        drop(self.queue);
        // A panic in the thread has already shown up as writes that were never confirmed.
        self.thread.join().ok()
    }
}

fn write_all(
    mut store: RaftStore,
    directory: &MasterDataDir,
    writes: &mpsc::Receiver<RaftWrite>,
    replica: &tokio::sync::mpsc::Sender<ToReplica>,
) {
    let mut extent = directory.open_extent().ok();
    let mut group: Vec<RaftWrite> = Vec::new();
    while let Ok(first) = writes.recv() {
        group.clear();
        group.push(first);
        group.extend(writes.try_iter().take(GROUP_MAX - 1));
        let number = group.last().map_or(0, |write| write.number);
        if group.iter().any(RaftWrite::has_snapshot) {
            // The file may have been deleted together with the log.
            extent = directory.open_extent().ok().or(extent);
            // The new log may have the name of the old one, and fewer blocks.
            let _the_log_fails_too =
                (extent.as_ref()).map(|it| it.set_len(0).and_then(|()| it.sync_data()));
        }
        let message = match store.write(&group) {
            Ok(()) => {
                let encoded = store.extent().encode();
                let _only_a_check = extent
                    .as_ref()
                    .map(|it| it.write_all_at(encoded.as_bytes(), 0));
                ToReplica::Raft(RaftMemberInput::Persisted(number))
            }
            // Never retried: a failed sync may have lost earlier writes.
            Err(error) => ToReplica::DiskFailed(error),
        };
        let failed = matches!(message, ToReplica::DiskFailed(_));
        if replica.blocking_send(message).is_err() || failed {
            return;
        }
    }
}
