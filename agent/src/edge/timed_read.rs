//! Serves a task's output with its times; see [`allotment_proto::timed_logs`].

use allotment_proto::allot::SandboxChunk;
use allotment_proto::timed_logs::{self, LogStart};
use tokio::sync::{mpsc, oneshot};
use tonic::{Code, Status};

use super::follow::{SandboxFileReader, blocking};
use super::log_cursor::LogCursor;

impl SandboxFileReader {
    async fn open_log(&self, start: LogStart) -> Result<LogCursor, Status> {
        let sandbox = self.files.sandbox_of(&self.framework, &self.task).await?;
        let name = self.path.clone();
        blocking(move || LogCursor::open(&sandbox, &name, start)).await
    }

    /// Sends the output from `start`, and with `follow` until the task has ended.
    pub(super) async fn send_timed(
        self,
        mut start: LogStart,
        chunks: &mpsc::Sender<Result<SandboxChunk, Status>>,
    ) -> Result<(), Status> {
        let (mut ended, mut wait) = (self.when_ended(), self.poll_intervals.first);
        let (mut cursor, mut is_caught_up) = (None, false);
        loop {
            // Checked first, so that the last read comes after the last write.
            let is_live =
                self.follow && matches!(ended.try_recv(), Err(oneshot::error::TryRecvError::Empty));
            let opened = match cursor.take() {
                Some(cursor) => Ok(cursor),
                None => self.open_log(start).await,
            };
            match opened {
                Err(status) if is_live && status.code() == Code::NotFound => start.tail = None,
                Err(status) => return Err(status),
                Ok(mut opened) => {
                    let read = blocking(move || Ok((opened.read()?, opened)));
                    let (pieces, opened) = read.await?;
                    cursor = Some(opened);
                    let has_more = !pieces.is_empty();
                    for piece in pieces {
                        let chunk = SandboxChunk {
                            data: timed_logs::encode(piece.time, &piece.bytes),
                            gap: piece.gap.map(|_| true),
                            ..SandboxChunk::default()
                        };
                        if chunks.send(Ok(chunk)).await.is_err() {
                            return Ok(());
                        }
                    }
                    if has_more {
                        wait = self.poll_intervals.first;
                        continue;
                    }
                }
            }
            if !std::mem::replace(&mut is_caught_up, true) {
                let _ = chunks.send(Ok(SandboxChunk::default())).await;
            }
            if !is_live {
                return Ok(());
            }
            tokio::select! {
                () = chunks.closed() => return Ok(()),
                () = tokio::time::sleep(wait) => wait = self.poll_intervals.after(wait),
            }
        }
    }
}
