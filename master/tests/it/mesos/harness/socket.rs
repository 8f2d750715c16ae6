//! The test clients' connections: HTTP/1.1 with visible chunks, and gRPC streams.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use http::uri::PathAndQuery;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use super::{RUNTIME, TEST_TIMEOUT};

pub(crate) const JSON: &str = "application/json";
pub(crate) const PROTOBUF: &str = "application/x-protobuf";

/// Sends a request on a new connection. `line` is like `GET /state`.
pub(crate) fn request(
    address: &str,
    line: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> PendingHttpResponse {
    let mut head = format!("{line} HTTP/1.1\r\nHost: {address}\r\n");
    for (name, value) in headers {
        head += &format!("{name}: {value}\r\n");
    }
    head += &format!("Content-Length: {}\r\n\r\n", body.len());
    let mut socket = TcpStream::connect(address).unwrap();
    socket.write_all(&[head.as_bytes(), body].concat()).unwrap();
    PendingHttpResponse::read(socket)
}

/// A response whose body is not read yet.
pub(crate) struct PendingHttpResponse {
    pub(crate) status: u16,
    headers: Vec<(String, String)>,
    reader: BufReader<TcpStream>,
}

/// A complete response.
pub(crate) struct CompleteHttpResponse {
    pub(crate) status: u16,
    pub(crate) body: Vec<u8>,
}

impl PendingHttpResponse {
    pub(crate) fn read(socket: TcpStream) -> Self {
        socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        let mut response = Self {
            status: 0,
            headers: Vec::new(),
            reader: BufReader::new(socket),
        };
        response.status = response.line().split(' ').nth(1).unwrap().parse().unwrap();
        while let Some((name, value)) = response.line().split_once(": ") {
            response
                .headers
                .push((name.to_lowercase(), value.to_owned()));
        }
        response
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.reader.read_line(&mut line).expect("data in time");
        line.trim_end().to_owned()
    }

    fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.reader.read_exact(&mut bytes).unwrap();
        bytes
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(known, _)| known == name);
        found.map(|(_, value)| value.as_str())
    }

    fn chunk(&mut self) -> Option<Vec<u8>> {
        let len = usize::from_str_radix(&self.line(), 16).expect("a chunk");
        let chunk = self.bytes(len);
        assert_eq!(self.line(), "");
        (len > 0).then_some(chunk)
    }

    /// The next RecordIO record. Asserts that it fills exactly one chunk, as some clients require.
    pub(crate) fn record(&mut self) -> Option<Vec<u8>> {
        let chunk = self.chunk()?;
        let newline = chunk.iter().position(|byte| *byte == b'\n').unwrap();
        let record = &chunk[newline + 1..];
        assert_eq!(&chunk[..newline], record.len().to_string().as_bytes());
        Some(record.to_vec())
    }

    pub(crate) fn reply(mut self) -> CompleteHttpResponse {
        let body = match self.header("content-length") {
            Some(len) => self.bytes(len.parse().unwrap()),
            None => std::iter::from_fn(|| self.chunk()).flatten().collect(),
        };
        let status = self.status;
        CompleteHttpResponse { status, body }
    }

    /// Asserts the status code, and that the body contains `part`.
    #[track_caller]
    pub(crate) fn is(self, status: u16, part: &str) -> CompleteHttpResponse {
        let actual = self.status;
        assert_eq!(actual, status, "{:.1000}", self.into_text());
        let reply = self.reply();
        assert!(reply.text().contains(part), "no {part} in {}", reply.text());
        reply
    }

    fn into_text(self) -> String {
        // A stream has no end to wait for.
        match self.header("content-length") {
            Some(_) => self.reply().text(),
            None => "a stream".to_owned(),
        }
    }
}

impl CompleteHttpResponse {
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }
}

pub(super) fn channel(address: &str) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
    RUNTIME.block_on(endpoint.connect()).unwrap()
}

pub(super) fn duplex<Q, A>(
    address: &str,
    method: &'static str,
) -> (mpsc::UnboundedSender<Q>, Streaming<A>)
where
    Q: prost::Message + Default + 'static,
    A: prost::Message + Default + 'static,
{
    let (sender, queue) = mpsc::unbounded_channel();
    let mut grpc = Grpc::new(channel(address));
    let request = tonic::Request::new(UnboundedReceiverStream::new(queue));
    let opened = RUNTIME.block_on(async {
        grpc.ready().await.unwrap();
        let (path, codec) = (PathAndQuery::from_static(method), ProstCodec::default());
        grpc.streaming(request, path, codec).await
    });
    (sender, opened.unwrap().into_inner())
}
