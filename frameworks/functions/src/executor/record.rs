//! The messages between Python and `allot`, at the caller and in a worker. The result of a call is
//! a sequence of them too.
//!
//! A record is its kind in one byte, the length of its data in four (big endian), and the data.
//! `client/python/src/allotment/_records.py` describes the kinds, and has some that only Python reads.

use std::io;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::internal::definition::PAYLOAD_LEN_MAX;

pub(crate) const READY: u8 = 1;
pub(crate) const CALL: u8 = 2;
pub(crate) const REPLY: u8 = 3;
pub(crate) const BACKLOG: u8 = 4;
pub(crate) const CONNECTED: u8 = 5;
pub(crate) const STATUS: u8 = 6;
pub(crate) const NOTE: u8 = 7;
pub(crate) const OUTCOME: u8 = 8;
pub(crate) const FAILED: u8 = 9;
pub(crate) const STDOUT: u8 = 10;
pub(crate) const STDERR: u8 = 11;
pub(crate) const FILE: u8 = 12;
pub(crate) const FILES_END: u8 = 13;
pub(crate) const NEED: u8 = 14;
pub(crate) const EXITING: u8 = 15;
pub(crate) const DONE: u8 = 16;
pub(crate) const SUBMITTED: u8 = 18;
pub(crate) const NEED_FILES: u8 = 19;
pub(crate) const EXCHANGE: u8 = 20;

const HEADER_LEN: usize = 5;
const READ_LEN: usize = 64 * 1024;

pub(crate) fn put(out: &mut BytesMut, kind: u8, data: &[u8]) {
    out.put_u8(kind);
    out.put_u32(data.len().try_into().unwrap_or(u32::MAX));
    out.extend_from_slice(data);
}

/// The kind and the length of the data of the first record.
fn header(mut bytes: &[u8]) -> Option<(u8, usize)> {
    Some((bytes.try_get_u8().ok()?, bytes.try_get_u32().ok()? as usize))
}

/// Takes the first record, if all of it is there.
pub(crate) fn take(bytes: &mut impl bytes::Buf) -> Option<(u8, Bytes)> {
    let (kind, len) = header(bytes.chunk())?;
    (bytes.remaining() - HEADER_LEN >= len).then(|| {
        bytes.advance(HEADER_LEN);
        (kind, bytes.copy_to_bytes(len))
    })
}

/// Reads the records of a Python process.
#[derive(Debug)]
pub(crate) struct RecordReader<R> {
    source: R,
    buffer: BytesMut,
}

impl<R: AsyncRead + Unpin> RecordReader<R> {
    pub(crate) fn new(source: R) -> Self {
        let buffer = BytesMut::new();
        Self { source, buffer }
    }

    /// The next record, if it has already arrived.
    pub(crate) fn try_next(&mut self) -> Option<(u8, Bytes)> {
        take(&mut self.buffer)
    }

    /// The next record. The end of the stream is an error. Cancel safe.
    pub(crate) async fn next(&mut self) -> io::Result<(u8, Bytes)> {
        loop {
            if let Some(record) = self.try_next() {
                return Ok(record);
            }
            let len = header(&self.buffer).map_or(0, |(_, len)| len);
            if len > PAYLOAD_LEN_MAX {
                return Err(io::ErrorKind::InvalidData.into());
            }
            self.buffer
                .reserve(len.saturating_sub(self.buffer.len()).max(READ_LEN));
            if self.source.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn records_survive_any_division_and_an_oversized_one_is_rejected_by_its_header() {
        let mut bytes = BytesMut::new();
        (0..40).for_each(|n| put(&mut bytes, n, &vec![n; n.into()]));
        bytes.extend([CALL, 255, 0, 0, 0]);
        for piece_len in 1..12 {
            let (mut writer, reader) = tokio::io::duplex(piece_len);
            let mut reader = RecordReader::new(reader);
            let read = async {
                for n in 0..40 {
                    assert_eq!(reader.next().await.unwrap(), (n, vec![n; n.into()].into()));
                }
                reader.next().await.unwrap_err().kind()
            };
            assert_eq!(
                tokio::join!(read, writer.write_all(&bytes)).0,
                io::ErrorKind::InvalidData
            );
        }
    }
}
