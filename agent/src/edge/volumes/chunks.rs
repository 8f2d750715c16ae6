//! Archives as streams of messages. Use their readers and writers only on blocking threads.

use std::io::{self, BufWriter, Read, Write};

use allotment_proto::allot::ImportVolumeRequest;
use bytes::{Buf as _, Bytes};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

const CHUNK_LEN: usize = 256 << 10;
/// An export waits when its reader is this many chunks behind.
const CHUNKS_QUEUED: usize = 4;

type ChunkSender<T> = mpsc::Sender<Result<T, Status>>;

/// Runs `export` on a thread. What it owns is dropped before the stream ends, so that the caller's
/// next call finds the volume unlocked.
pub(super) fn stream<T: Send + 'static>(
    export: impl FnOnce(&ChunkSender<T>) -> io::Result<()> + Send + 'static,
) -> ReceiverStream<Result<T, Status>> {
    let (sender, stream) = mpsc::channel(CHUNKS_QUEUED);
    tokio::task::spawn_blocking(move || {
        if let Err(error) = export(&sender) {
            let status = Status::data_loss(format!("cannot read the volume: {error}"));
            let _gone = sender.blocking_send(Err(status));
        }
    });
    ReceiverStream::new(stream)
}

pub(super) fn writer<T>(sender: &ChunkSender<T>, message: impl Fn(Bytes) -> T) -> impl Write {
    BufWriter::with_capacity(CHUNK_LEN, ChunkWriter { sender, message })
}

struct ChunkWriter<'a, T, F> {
    sender: &'a ChunkSender<T>,
    message: F,
}

impl<T, F: Fn(Bytes) -> T> Write for ChunkWriter<'_, T, F> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let len = data.len().min(CHUNK_LEN);
        let message = (self.message)(Bytes::copy_from_slice(&data[..len]));
        let sent = self.sender.blocking_send(Ok(message));
        sent.map(|()| len)
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct ChunkReader {
    pub(super) stream: Streaming<ImportVolumeRequest>,
    pub(super) rest: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            let next = tokio::runtime::Handle::current().block_on(self.stream.message());
            match next.map_err(io::Error::other)? {
                Some(message) => self.rest = message.data.unwrap_or_default(),
                None => break,
            }
        }
        (&mut self.rest).reader().read(buffer)
    }
}
