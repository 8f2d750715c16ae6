//! Writes a task's output to this process's stdout and stderr from a detached thread.
//!
//! A reader that never reads blocks the task, but delays neither signals, heartbeats nor this
//! process's exit.

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::output;

/// The destination stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TargetStream {
    Stdout,
    Stderr,
}

/// Queues chunks for the writer thread.
#[derive(Debug, Clone)]
pub(super) struct OutputWriter(mpsc::Sender<(TargetStream, Bytes)>);

/// Resolves when everything has been written, or when the reader has closed the pipe.
pub(super) type OutputWriterResult = tokio::sync::oneshot::Receiver<anyhow::Result<()>>;

/// Starts the writer thread. All output is written once the last writer is dropped and the returned
/// receiver resolves.
pub(super) fn start() -> (OutputWriter, OutputWriterResult) {
    let (chunks, mut queue) = mpsc::channel::<(TargetStream, Bytes)>(1);
    let (done, written) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let mut result = Ok(());
        while let Some((to, chunk)) = queue.blocking_recv() {
            match to {
                TargetStream::Stdout => result = output::bytes(&chunk),
                TargetStream::Stderr => output::error_bytes(&chunk),
            }
            if result.is_err() {
                break;
            }
        }
        drop(queue);
        // There is no receiver if the command has already ended for another reason.
        let _ = done.send(result);
    });
    (OutputWriter(chunks), written)
}

impl OutputWriter {
    /// Queues a chunk. Returns false if the reader has closed the pipe.
    pub(super) async fn write(&self, to: TargetStream, chunk: Bytes) -> bool {
        self.0.send((to, chunk)).await.is_ok()
    }
}
