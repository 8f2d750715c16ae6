//! The part of SPDY/3.1 that Kubernetes' clients use: they open all streams, and nobody applies
//! flow control.

use std::collections::BTreeMap;
use std::io;

use allotment_framework_sdk::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::mpsc;

use super::spdy_headers::{EMPTY_BLOCK, STREAM_START, SpdyHeaderDecoder, malformed};

/// The first two bytes of a control frame.
const CONTROL: u32 = 0x8003 << 16;
const SYN_STREAM: u32 = CONTROL | 1;
const SYN_REPLY: u32 = CONTROL | 2;
const RST_STREAM: u32 = CONTROL | 3;
const PING: u32 = CONTROL | 6;
const HEADERS: u32 = CONTROL | 8;
const FIN: u8 = 1;
const DATA_LEN_MAX: usize = 64 * 1024;
const QUEUE_LEN: usize = 16;

pub(super) type SpdyStreamId = u32;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum SpdyEvent {
    Opened(SpdyStreamId, BTreeMap<String, String>),
    Data(SpdyStreamId, Bytes),
    /// The client sends no more on this stream.
    Finished(SpdyStreamId),
    Reset(SpdyStreamId),
}

pub(super) struct SpdyReader {
    input: BufReader<Box<dyn AsyncRead + Send + Unpin>>,
    headers: SpdyHeaderDecoder,
    writer: SpdyWriter,
    has_replied: bool,
    /// The stream that the latest frame has also finished.
    finished: Option<SpdyStreamId>,
}

/// Whole frames are queued, so a cancelled call leaves the connection intact.
#[derive(Clone)]
pub(super) struct SpdyWriter(mpsc::Sender<Vec<u8>>);

/// The connection is closed when the reader and all writers are dropped.
pub(super) fn accept(
    connection: impl AsyncRead + AsyncWrite + Send + 'static,
) -> (SpdyReader, SpdyWriter) {
    let (input, mut output) = tokio::io::split(connection);
    let (frames, mut queued) = mpsc::channel::<Vec<u8>>(QUEUE_LEN);
    tokio::spawn(async move {
        while let Some(frame) = queued.recv().await {
            output.write_all(&frame).await?;
            output.flush().await?;
        }
        output.shutdown().await
    });
    let writer = SpdyWriter(frames);
    let reader = SpdyReader {
        input: BufReader::new(Box::new(input)),
        headers: SpdyHeaderDecoder::new(),
        writer: writer.clone(),
        has_replied: false,
        finished: None,
    };
    (reader, writer)
}

impl SpdyWriter {
    async fn frame(&self, head: u32, flags: u8, payload: &[u8]) -> io::Result<()> {
        let [_, len @ ..] = u32::try_from(payload.len())
            .map_err(io::Error::other)?
            .to_be_bytes();
        let frame = [&head.to_be_bytes()[..], &[flags], &len, payload].concat();
        self.0
            .send(frame)
            .await
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    pub(super) async fn send(&self, stream: SpdyStreamId, data: &[u8]) -> io::Result<()> {
        for part in data.chunks(DATA_LEN_MAX) {
            self.frame(stream, 0, part).await?;
        }
        Ok(())
    }

    pub(super) async fn finish(&self, stream: SpdyStreamId) -> io::Result<()> {
        self.frame(stream, FIN, &[]).await
    }
}

impl SpdyReader {
    /// Accepts new streams and answers pings. It fails at the end of the connection, and is not
    /// cancellation safe.
    pub(super) async fn next(&mut self) -> io::Result<SpdyEvent> {
        loop {
            if let Some(stream) = self.finished.take() {
                return Ok(SpdyEvent::Finished(stream));
            }
            let head = self.input.read_u32().await?;
            let [flags, a, b, c] = self.input.read_u32().await?.to_be_bytes();
            let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
            self.input.read_exact(&mut payload).await?;
            let is_data = head >> 31 == 0;
            let named = payload
                .first_chunk()
                .map(|id| u32::from_be_bytes(*id) & (u32::MAX >> 1));
            let stream = if is_data {
                head
            } else {
                named.unwrap_or_default()
            };
            if flags & FIN != 0 && (is_data || [SYN_STREAM, HEADERS].contains(&head)) {
                self.finished = Some(stream);
            }
            let after = |len: usize| payload.get(len..).ok_or_else(|| malformed("frame"));
            match head {
                SYN_STREAM => {
                    let headers = self.headers.decode(after(10)?)?;
                    let is_first = !std::mem::replace(&mut self.has_replied, true);
                    let start = if is_first { &STREAM_START[..] } else { &[] };
                    let reply = [&stream.to_be_bytes(), start, &EMPTY_BLOCK].concat();
                    self.writer.frame(SYN_REPLY, 0, &reply).await?;
                    return Ok(SpdyEvent::Opened(stream, headers));
                }
                // Later blocks refer to this one.
                HEADERS => drop(self.headers.decode(after(4)?)?),
                RST_STREAM => return Ok(SpdyEvent::Reset(stream)),
                PING => self.writer.frame(PING, 0, &payload).await?,
                _ if is_data && !payload.is_empty() => {
                    return Ok(SpdyEvent::Data(stream, payload.into()));
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pings_are_answered_and_a_short_frame_is_an_error() {
        let (mut client, server) = tokio::io::duplex(1024);
        let (mut reader, _writer) = accept(server);
        let ping = b"\x80\x03\0\x06\0\0\0\x04\0\0\0\x07";
        let frames = [
            &ping[..],
            b"\0\0\0\x03\x01\0\0\x02hi",
            b"\x80\x03\0\x01\0\0\0\x01x",
        ];
        client.write_all(&frames.concat()).await.unwrap();
        assert_eq!(
            reader.next().await.unwrap(),
            SpdyEvent::Data(3, "hi".into())
        );
        assert_eq!(reader.next().await.unwrap(), SpdyEvent::Finished(3));
        assert_eq!(
            reader.next().await.unwrap_err().kind(),
            io::ErrorKind::InvalidData
        );
        let mut reply = [0; 12];
        client.read_exact(&mut reply).await.unwrap();
        assert_eq!(&reply, ping);
    }
}
