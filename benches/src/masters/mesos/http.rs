//! An HTTP/1.1 client for one keep-alive connection, without pipelining.
//!
//! It shares the machine with the master that is measured, so a small request costs one write and
//! one read, and no task or queue lies between the caller and the socket.

use std::io::Write as _;

use anyhow::{Context as _, ensure};
use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The minimum buffer space for one read.
const READ_MIN: usize = 4096;

#[derive(Debug)]
pub(super) struct RawHttpConnection {
    socket: TcpStream,
    host: String,
    request: Vec<u8>,
    received: BytesMut,
}

/// The status line and headers of a response.
#[derive(Debug)]
pub(super) struct RawResponseHead {
    pub(super) status: u16,
    text: String,
}

impl RawResponseHead {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.text.lines().filter_map(|line| line.split_once(':'));
        let (_, value) = headers.find(|(key, _)| key.eq_ignore_ascii_case(name))?;
        Some(value.trim())
    }
}

impl RawHttpConnection {
    /// Connects to `host:port`.
    pub(super) async fn open(host: &str) -> anyhow::Result<Self> {
        let socket = TcpStream::connect(host).await;
        let socket = socket.with_context(|| format!("cannot connect to {host}"))?;
        socket.set_nodelay(true)?;
        Ok(Self {
            socket,
            host: host.to_owned(),
            request: Vec::new(),
            received: BytesMut::new(),
        })
    }

    /// Sends a request such as `GET /state`, and fails unless the response has the status
    /// `expected`. Each of `headers` ends in CRLF. The caller reads the response's body.
    pub(super) async fn send(
        &mut self,
        target: &str,
        headers: &str,
        body: &[u8],
        expected: u16,
    ) -> anyhow::Result<RawResponseHead> {
        let (host, len) = (&self.host, body.len());
        self.request.clear();
        write!(
            self.request,
            "{target} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {len}\r\n{headers}\r\n"
        )?;
        self.request.extend_from_slice(body);
        self.socket.write_all(&self.request).await?;

        let text = self.until(b"\r\n\r\n").await?;
        let status = text.split(' ').nth(1).and_then(|code| code.parse().ok());
        let status = status.with_context(|| format!("not an HTTP response: {text:.80}"))?;
        let head = RawResponseHead { status, text };
        if head.status != expected {
            let mut message = Vec::new();
            self.body(&head, &mut message).await?;
            let message = String::from_utf8_lossy(&message);
            anyhow::bail!("{target} returned {status} instead of {expected}: {message:.300}");
        }
        Ok(head)
    }

    /// Appends the whole body of a response to `out`.
    pub(super) async fn body(
        &mut self,
        head: &RawResponseHead,
        out: &mut Vec<u8>,
    ) -> anyhow::Result<()> {
        if let Some(len) = head.header("content-length") {
            return self.exactly(len.parse()?, out).await;
        }
        let is_chunked = head.header("transfer-encoding") == Some("chunked");
        ensure!(is_chunked, "a response has no length: {}", head.text);
        while self.chunk(out).await? {}
        Ok(())
    }

    /// Appends the next chunk of a chunked body to `out`. Returns `false` at the body's end.
    pub(super) async fn chunk(&mut self, out: &mut Vec<u8>) -> anyhow::Result<bool> {
        let len = usize::from_str_radix(&self.until(b"\r\n").await?, 16)?;
        self.exactly(len, out).await?;
        let rest = self.until(b"\r\n").await?;
        ensure!(rest.is_empty(), "a chunk is longer than its {len} bytes");
        Ok(len > 0)
    }

    /// Consumes the input through `end`, and returns the text before it.
    async fn until(&mut self, end: &[u8]) -> anyhow::Result<String> {
        loop {
            if let Some(at) = self.received.windows(end.len()).position(|w| w == end) {
                let text = std::str::from_utf8(&self.received[..at])?.to_owned();
                self.received.advance(at + end.len());
                return Ok(text);
            }
            self.received.reserve(READ_MIN);
            let n = self.socket.read_buf(&mut self.received).await?;
            ensure!(n > 0, "the master closed the connection");
        }
    }

    /// Reads exactly `len` bytes. Those not yet buffered go straight from the socket to `out`.
    async fn exactly(&mut self, len: usize, out: &mut Vec<u8>) -> anyhow::Result<()> {
        out.reserve(len);
        let buffered = len.min(self.received.len());
        out.extend_from_slice(&self.received[..buffered]);
        self.received.advance(buffered);
        let mut rest = (&mut self.socket).take((len - buffered) as u64);
        while rest.limit() > 0 {
            let n = rest.read_buf(out).await?;
            ensure!(n > 0, "the master closed the connection within a body");
        }
        Ok(())
    }
}
