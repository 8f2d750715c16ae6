//! Percent-encodes the characters of a request's target that hyper rejects. Pure.
//!
//! curl and urllib send `?filter={"a":1}` as it is typed, and other proxies accept that. hyper has no
//! setting for it, so this follows the messages of a connection before hyper reads them. It only
//! ever changes a target, and hyper still validates everything.

mod http1;
mod http2;

use http::Uri;
use percent_encoding::{AsciiSet, percent_encode};

use crate::connection::HEAD_LEN_MAX;
use http1::Http1Position;

/// Bytes outside of ASCII belong to every set.
const REJECTED: AsciiSet = AsciiSet::EMPTY.add(b'"').add(b'<').add(b'>').add(b'`');

/// The target with escapes, if hyper would reject it without them.
fn escape_target(target: &[u8]) -> Option<Vec<u8>> {
    let is_unusual = |byte: &u8| matches!(byte, b'"' | b'<' | b'>' | b'`' | 0x80..);
    (target.iter().any(is_unusual) && Uri::try_from(target).is_err())
        .then(|| percent_encode(target, &REJECTED).to_string().into_bytes())
}

/// The treatment of the next bytes of a connection.
enum Step {
    /// They are the start of a line or frame, and wait for its rest.
    Hold,
    /// This many pass unchanged. They need not have arrived yet.
    Pass(u64),
    Replace {
        len: usize,
        with: Vec<u8>,
    },
}

#[derive(Debug, Default)]
pub(crate) struct TargetEscaper {
    position: Http1Position,
    n_passing: u64,
    held: Vec<u8>,
}

impl TargetEscaper {
    /// Takes the next bytes of the connection. Returns what replaces them, unless they pass.
    pub(crate) fn rewrite(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        if self.held.is_empty() {
            return self.rewrite_all(bytes);
        }
        let mut joined = std::mem::take(&mut self.held);
        joined.extend_from_slice(bytes);
        // A line that arrives byte by byte is searched only once.
        let awaits_line_end = self.position != Http1Position::Http2 && !bytes.contains(&b'\n');
        if awaits_line_end && joined.len() <= HEAD_LEN_MAX as usize {
            self.held = joined;
            return Some(Vec::new());
        }
        Some(self.rewrite_all(&joined).unwrap_or(joined))
    }

    fn rewrite_all(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let (mut output, mut n_copied, mut at) = (Vec::new(), 0, 0);
        while let Some(rest) = bytes.get(at..).filter(|rest| !rest.is_empty()) {
            if self.n_passing > 0 {
                let len = usize::try_from(self.n_passing).map_or(rest.len(), |n| n.min(rest.len()));
                (at, self.n_passing) = (at + len, self.n_passing - len as u64);
                continue;
            }
            let (len, with) = match self.position.step(rest) {
                Step::Pass(len) => {
                    self.n_passing = len;
                    continue;
                }
                // hyper answers this with 431.
                Step::Hold if rest.len() > HEAD_LEN_MAX as usize => {
                    self.position = Http1Position::Invalid;
                    continue;
                }
                Step::Hold => {
                    self.held = rest.to_vec();
                    (rest.len(), Vec::new())
                }
                Step::Replace { len, with } => (len, with),
            };
            output.extend_from_slice(&bytes[n_copied..at]);
            output.extend(with);
            at += len;
            n_copied = at;
        }
        (n_copied > 0).then(|| {
            output.extend_from_slice(&bytes[n_copied..]);
            output
        })
    }

    /// Whether the client has not finished an HTTP/1 request.
    pub(crate) fn is_within_request(&self) -> bool {
        match self.position {
            Http1Position::Upgraded | Http1Position::Http2 => false,
            Http1Position::RequestLine => self.n_passing > 0 || !self.held.is_empty(),
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_rewritten(sent: &[u8], expected: &[u8]) {
        for size in 1..=sent.len() {
            let mut escaper = TargetEscaper::default();
            let pieces = sent.chunks(size);
            let output = pieces.flat_map(|it| escaper.rewrite(it).unwrap_or_else(|| it.to_vec()));
            assert_eq!(Vec::from_iter(output), expected, "in pieces of {size}");
            assert!(!escaper.is_within_request());
        }
    }

    #[test]
    fn only_targets_change_however_the_stream_is_cut() {
        let decoy = "GET /?\" HTTP/1.1\r\n";
        let stream = |quote: &str| {
            format!(
                "PUT /?{quote} HTTP/1.1\r\nA: \"\r\ncontent-LENGTH:  18\r\n\r\n{decoy}\r\n\
                 PUT /?{quote} HTTP/1.1\nTransfer-Encoding: chunked\n\n12;a=b\r\n{decoy}\r\n0\r\nB: \"\r\n\r\n\
                 GET /\"\u{e4} HTTP/1.1\r\nUpgrade: h2c\r\n\r\n\
                 GET /?{quote} HTTP/1.1\r\nUpgrade: websocket\r\n\r\n{decoy}"
            )
        };
        assert_rewritten(stream("\"").as_bytes(), stream("%22").as_bytes());
    }

    #[test]
    fn the_path_of_a_padded_headers_frame_changes() {
        let stream = |path: &[u8]| {
            let len = u8::try_from(path.len()).unwrap();
            let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x02\0\0\0\0\0\x01\"\"";
            let head = [0, 0, len + 7, 1, 0x0c, 0, 0, 0, 3, 2, 0x82, 0x04, len];
            [preface, &head[..], path, &[0x86, 0, 0]].concat()
        };
        assert_rewritten(&stream(b"/?\""), &stream(b"/?%22"));
    }
}
