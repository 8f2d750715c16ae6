//! Writes a task's output to this process's stdout and stderr from a detached thread.
//!
//! A reader that never reads blocks the task, but delays neither signals, heartbeats nor this
//! process's exit.

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::output;

/// The destination stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum To {
    Stdout,
    Stderr,
}

/// Queues chunks for the writer thread.
#[derive(Debug, Clone)]
pub(super) struct Writer(mpsc::Sender<(To, Bytes)>);

/// Resolves when everything has been written, or when the reader has closed the pipe.
pub(super) type Written = tokio::sync::oneshot::Receiver<anyhow::Result<()>>;

/// Starts the writer thread. All output is written once the last writer is dropped and the returned
/// receiver resolves.
pub(super) fn start() -> (Writer, Written) {
    let (pieces, mut queue) = mpsc::channel::<(To, Bytes)>(1);
    let (done, written) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let mut result = Ok(());
        while let Some((to, piece)) = queue.blocking_recv() {
            match to {
                To::Stdout => result = output::bytes(&piece),
                To::Stderr => output::error_bytes(&piece),
            }
            if result.is_err() {
                break;
            }
        }
        drop(queue);
        // There is no receiver if the command has already ended for another reason.
        let _ = done.send(result);
    });
    (Writer(pieces), written)
}

impl Writer {
    /// Queues a chunk. Returns false if the reader has closed the pipe.
    pub(super) async fn write(&self, to: To, piece: Bytes) -> bool {
        self.0.send((to, piece)).await.is_ok()
    }
}
