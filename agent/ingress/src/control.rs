//! The socket between an agent and its proxy: protobuf messages, each after its length.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use futures_util::{SinkExt as _, StreamExt as _};
use prost::Message;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio_util::codec::{FramedRead, FramedWrite, LengthDelimitedCodec};

/// The socket's name in the proxy's directory.
pub(crate) const SOCKET: &str = "control";
/// A snapshot of the endpoint table is one message.
const MESSAGE_LEN_MAX: usize = 1 << 30;

#[derive(Debug)]
pub(crate) struct ControlReader(FramedRead<OwnedReadHalf, LengthDelimitedCodec>);

#[derive(Debug)]
pub(crate) struct ControlWriter(FramedWrite<OwnedWriteHalf, LengthDelimitedCodec>);

pub(crate) fn split(stream: UnixStream) -> (ControlReader, ControlWriter) {
    let codec = || {
        LengthDelimitedCodec::builder()
            .max_frame_length(MESSAGE_LEN_MAX)
            .new_codec()
    };
    let (reader, writer) = stream.into_split();
    (
        ControlReader(FramedRead::new(reader, codec())),
        ControlWriter(FramedWrite::new(writer, codec())),
    )
}

/// A path to the socket that is short enough for any directory, valid while the file is open.
pub(crate) fn short_path(directory: &Path) -> io::Result<(File, PathBuf)> {
    let open = File::open(directory)?;
    let path = format!("/proc/self/fd/{}/{SOCKET}", open.as_raw_fd());
    Ok((open, path.into()))
}

impl ControlReader {
    /// Cancelling this loses no message.
    pub(crate) async fn receive<M: Message + Default>(&mut self) -> io::Result<M> {
        let frame = self.0.next().await.ok_or(io::ErrorKind::UnexpectedEof)??;
        Ok(M::decode(frame.freeze())?)
    }
}

impl ControlWriter {
    pub(crate) async fn send(&mut self, message: &impl Message) -> io::Result<()> {
        self.0
            .send(bytes::Bytes::from(message.encode_to_vec()))
            .await
    }
}
