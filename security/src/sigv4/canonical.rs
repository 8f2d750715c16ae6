//! The canonical request: the text that a signature covers.

use axum::http::{HeaderMap, Method, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use ring::digest::{SHA256, digest};

use crate::authority::hex;

/// Everything but RFC 3986's unreserved characters.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

pub(super) struct CanonicalRequest<'a> {
    pub(super) method: &'a Method,
    pub(super) uri: &'a Uri,
    pub(super) headers: &'a HeaderMap,
    /// The lowercase header names, sorted and joined by semicolons.
    pub(super) signed_headers: &'a str,
    pub(super) service: &'a str,
    pub(super) body_hash: &'a str,
}

impl CanonicalRequest<'_> {
    pub(super) fn with_query(&self, query: &str) -> Vec<u8> {
        let path = match self.service {
            "s3" => self.uri.path().to_owned(),
            _ => path(self.uri.path()),
        };
        let mut text = format!("{}\n{path}\n{query}\n", self.method).into_bytes();
        for name in self.signed_headers.split(';') {
            text.extend([name.as_bytes(), b":", &self.header(name), b"\n"].concat());
        }
        text.extend(format!("\n{}\n{}", self.signed_headers, self.body_hash).bytes());
        text
    }

    /// The header's values joined by commas, with each run of whitespace reduced to one space.
    fn header(&self, name: &str) -> Vec<u8> {
        // HTTP/2 has the host in the URI.
        if name == "host" && !self.headers.contains_key(name) {
            return host(self.uri).unwrap_or_default().into();
        }
        let values = self.headers.get_all(name).into_iter().map(|value| {
            let words = value.as_bytes().split(u8::is_ascii_whitespace);
            let words: Vec<&[u8]> = words.filter(|word| !word.is_empty()).collect();
            words.join(&b' ')
        });
        values.collect::<Vec<_>>().join(&b',')
    }
}

/// The host and port of an absolute URI.
pub(super) fn host(uri: &Uri) -> Option<&str> {
    uri.authority()?.as_str().rsplit('@').next()
}

pub(super) fn sha256(bytes: &[u8]) -> String {
    hex(digest(&SHA256, bytes).as_ref())
}

/// Removes empty and dot segments, and encodes the already encoded path a second time.
fn path(sent: &str) -> String {
    let mut segments = Vec::new();
    for segment in sent.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(percent_encode(segment.as_bytes(), ENCODED).to_string()),
        }
    }
    if sent.ends_with('/') {
        segments.push(String::new());
    }
    format!("/{}", segments.join("/"))
}

/// The sorted parameters, each decoded and encoded again.
pub(super) fn query(uri: &Uri) -> String {
    sorted(uri, |text| {
        let decoded: Vec<u8> = percent_decode_str(&text.replace('+', " ")).collect();
        percent_encode(&decoded, ENCODED).to_string()
    })
}

/// The sorted parameters in the client's own encoding.
pub(super) fn query_as_sent(uri: &Uri) -> String {
    sorted(uri, str::to_owned)
}

fn sorted(uri: &Uri, encode: impl Fn(&str) -> String) -> String {
    let pairs = uri.query().unwrap_or_default().split('&');
    let pairs = pairs.filter(|pair| !pair.is_empty()).map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        (encode(name), encode(value))
    });
    let mut pairs: Vec<_> = pairs.collect();
    pairs.sort_unstable();
    let pairs = pairs.iter().map(|(name, value)| format!("{name}={value}"));
    pairs.collect::<Vec<_>>().join("&")
}
