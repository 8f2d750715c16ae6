//! Sends the results of a project that are in no archive: those of a running task, and those for
//! which the disk had no room.

use std::io::{self, Write};
use std::path::Path;

use allotment_containerizer::internal::stream_results;
use allotment_proto::allot::SandboxChunk;
use bytes::Bytes;
use tokio::sync::mpsc;
use tonic::Status;

type ChunkSender = mpsc::Sender<Result<SandboxChunk, Status>>;

/// Sends the bytes in `wanted`. Blocks.
pub(super) fn send(
    sandbox: &Path,
    wanted: std::ops::Range<u64>,
    chunks: &ChunkSender,
) -> Result<(), Status> {
    let mut writer = ChunkWriter {
        chunks,
        offset: 0,
        wanted,
    };
    stream_results(sandbox, &mut writer).map_err(|error| {
        Status::unavailable(format!("cannot read the task's files: {error}; try again"))
    })
}

struct ChunkWriter<'a> {
    chunks: &'a ChunkSender,
    offset: u64,
    wanted: std::ops::Range<u64>,
}

impl Write for ChunkWriter<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let [start, end] = [self.wanted.start, self.wanted.end].map(|at| {
            usize::try_from(at.saturating_sub(self.offset))
                .map_or(data.len(), |it| it.min(data.len()))
        });
        let chunk = SandboxChunk {
            offset: self.offset + start as u64,
            data: Bytes::copy_from_slice(&data[start..end]),
            ..SandboxChunk::default()
        };
        self.offset += data.len() as u64;
        if self.chunks.is_closed() || start < end && self.chunks.blocking_send(Ok(chunk)).is_err() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
