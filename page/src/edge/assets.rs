//! The files of `web/`, embedded in the binary.

use std::io::Write as _;

use axum::response::{IntoResponse as _, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderMap, StatusCode, Uri, header};

use super::problem::WebUiError;

const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/web.rs"));

/// In a debug build, `ALLOT_PAGE_FOLDER` names a directory to read instead, so that edits show on
/// reload.
fn content(name: &str) -> Option<Vec<u8>> {
    let (name, embedded) = FILES.iter().find(|(known, _)| *known == name)?;
    match std::env::var_os("ALLOT_PAGE_FOLDER").filter(|_| cfg!(debug_assertions)) {
        Some(directory) => std::fs::read(std::path::Path::new(&directory).join(name)).ok(),
        None => Some(embedded.to_vec()),
    }
}

pub(super) async fn file(uri: Uri, request_headers: HeaderMap) -> Result<Response, WebUiError> {
    let name = uri.path().trim_start_matches("/ui/");
    let name = if name.is_empty() { "index.html" } else { name };
    let missing = || WebUiError::new(StatusCode::NOT_FOUND, "not found; open /ui/");
    let content = content(name).ok_or_else(missing)?;
    let kind = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    let tag = format!("W/\"{:x}\"", crc32fast::hash(&content));
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CACHE_CONTROL, "no-cache"),
        (header::VARY, "accept-encoding"),
        (header::ETAG, &tag),
    ];
    let header_contains = |name, part: &str| {
        let value = request_headers
            .get(name)
            .and_then(|value| value.to_str().ok());
        value.is_some_and(|value| value.contains(part))
    };
    if header_contains(header::IF_NONE_MATCH, &tag) {
        return Ok((StatusCode::NOT_MODIFIED, headers).into_response());
    }
    if !header_contains(header::ACCEPT_ENCODING, "gzip") {
        return Ok((headers, content).into_response());
    }
    let mut packer = GzEncoder::new(Vec::new(), Compression::default());
    let packed = packer.write_all(&content).and_then(|()| packer.finish());
    let packed = packed.map_err(WebUiError::bug)?;
    Ok((headers, [(header::CONTENT_ENCODING, "gzip")], packed).into_response())
}
