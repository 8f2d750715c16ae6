//! Finds the request lines among the messages of HTTP/1.

use super::{Step, escape_target, http2};

/// HTTP/2's preface is this line and eight more bytes.
const PREFACE_LINE: &[u8] = b"PRI * HTTP/2.0\r\n";

/// What the client sends next.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Http1Position {
    #[default]
    RequestLine,
    Headers(Framing),
    ChunkSize,
    Trailers,
    Http2,
    /// Another protocol may follow.
    Upgraded,
    /// hyper will close the connection.
    Invalid,
}

/// What follows a request's head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    Length(u64),
    Chunks,
    Upgrade,
}

fn number(digits: &[u8], radix: u32) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(digits.trim_ascii()).ok()?, radix).ok()
}

impl Framing {
    fn after_header(self, line: &[u8]) -> Self {
        let value = |name: &[u8]| {
            let (start, value) = line.split_at_checked(name.len())?;
            start.eq_ignore_ascii_case(name).then_some(value)
        };
        let is_h2c = |protocol: &[u8]| protocol.trim_ascii().eq_ignore_ascii_case(b"h2c");
        match (self, value(b"content-length:")) {
            (Self::Upgrade, _) => self,
            (Self::Length(_), Some(digits)) => number(digits, 10).map_or(self, Self::Length),
            _ if value(b"transfer-encoding:").is_some() => Self::Chunks,
            // The proxy never switches to HTTP/2.
            _ if value(b"upgrade:").is_some_and(|it| !is_h2c(it)) => Self::Upgrade,
            _ => self,
        }
    }
}

impl Http1Position {
    /// Moves past the first line or frame of `bytes`, which is not empty.
    pub(super) fn step(&mut self, bytes: &[u8]) -> Step {
        match self {
            Self::Http2 => return http2::step(bytes),
            Self::Upgraded | Self::Invalid => return Step::Pass(u64::MAX),
            // A client that speaks TLS by mistake would wait for a line's end.
            Self::RequestLine if !bytes[0].is_ascii_graphic() && !b"\r\n".contains(&bytes[0]) => {
                *self = Self::Invalid;
                return Step::Pass(u64::MAX);
            }
            _ => {}
        }
        let Some(end) = memchr::memchr(b'\n', bytes) else {
            return Step::Hold;
        };
        let line = &bytes[..=end];
        let is_blank = matches!(line, b"\n" | b"\r\n");
        let n_following;
        (*self, n_following) = match *self {
            Self::RequestLine if line == PREFACE_LINE => (Self::Http2, 8),
            Self::RequestLine if !is_blank => {
                *self = Self::Headers(Framing::Length(0));
                return escape_request_line(line).unwrap_or(Step::Pass(line.len() as u64));
            }
            Self::Headers(framing) if !is_blank => (Self::Headers(framing.after_header(line)), 0),
            Self::Headers(Framing::Length(len)) => (Self::RequestLine, len),
            Self::Headers(Framing::Chunks) => (Self::ChunkSize, 0),
            Self::Headers(Framing::Upgrade) => (Self::Upgraded, 0),
            Self::ChunkSize => {
                match (line.split(|it| *it == b';').next()).and_then(|it| number(it, 16)) {
                    Some(0) => (Self::Trailers, 0),
                    Some(len) => (Self::ChunkSize, len.saturating_add(2)),
                    None => (Self::Invalid, 0),
                }
            }
            Self::Trailers if is_blank => (Self::RequestLine, 0),
            other => (other, 0),
        };
        Step::Pass(n_following.saturating_add(line.len() as u64))
    }
}

fn escape_request_line(line: &[u8]) -> Option<Step> {
    let start = memchr::memchr(b' ', line)? + 1;
    let end = start + memchr::memchr(b' ', &line[start..])?;
    let target = escape_target(&line[start..end])?;
    Some(Step::Replace {
        len: line.len(),
        with: [&line[..start], &target, &line[end..]].concat(),
    })
}
