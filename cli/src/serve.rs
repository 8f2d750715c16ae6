//! `allot serve`: a small static file server, a real HTTP server for examples and tests.
//!
//! It handles GET and HEAD of regular files below one directory, and serves `index.html` or a
//! listing for directories. Nothing outside the directory is served, whether through `..` or
//! through a symbolic link. Ranges, caching and TLS are not supported.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use allotment_security::{Credentials, Incoming};
use allotment_types::text::percent_decode;
use anyhow::Context as _;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use http::{Method, StatusCode, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::io::AsyncReadExt as _;

use crate::exit::CliError;
use crate::output;
use crate::signals;

const ESCAPED_IN_LINKS: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~')
    .remove(b'/');

/// Arguments of `allot serve`.
#[derive(Debug, clap::Args)]
pub(crate) struct ServeArgs {
    /// Listen on this port; 0 picks a free one
    #[arg(long, default_value_t = 8000)]
    port: u16,
    /// Listen on this address; 0.0.0.0 listens on all interfaces
    #[arg(long, default_value = "127.0.0.1", value_name = "ADDRESS")]
    host: std::net::IpAddr,
    /// Serve this directory
    #[arg(long, default_value = ".")]
    dir: PathBuf,
}

/// Serves until SIGINT or SIGTERM.
pub(crate) async fn run(args: &ServeArgs) -> anyhow::Result<ExitCode> {
    let ended = signals::shutdown_requested()?;
    let root = args.dir.canonicalize().map_err(|error| {
        CliError::Usage(format!(
            "cannot serve --dir {}: {error}; specify an existing directory",
            args.dir.display()
        ))
    })?;
    let listener = tokio::net::TcpListener::bind((args.host, args.port))
        .await
        .with_context(|| {
            format!(
                "cannot serve on {}:{}; choose another port with --port, or 0 for a free one",
                args.host, args.port
            )
        })?;
    let address = listener.local_addr()?;
    output::line(&format!("ready serve http://{address}"))?;
    Incoming::new(listener, Credentials::none())
        .serve(router(root), Box::pin(ended))
        .await?;
    Ok(ExitCode::SUCCESS)
}

fn router(root: PathBuf) -> Router {
    Router::new()
        .fallback(handle_request)
        .with_state(Arc::new(root))
}

async fn handle_request(State(root): State<Arc<PathBuf>>, request: Request) -> Response {
    if request.method() != Method::GET && request.method() != Method::HEAD {
        return plain(
            StatusCode::METHOD_NOT_ALLOWED,
            "only GET and HEAD are allowed",
        );
    }
    let request_path = request.uri().path();
    let Some(path) = resolve(&root, request_path).await else {
        return plain(StatusCode::NOT_FOUND, "no such file");
    };
    if !path.is_dir() {
        return file(&path).await;
    }
    if !request_path.ends_with('/') {
        // The relative links of a listing only work if the path ends with a slash.
        let location = format!("{request_path}/");
        return respond(StatusCode::MOVED_PERMANENTLY, "text/plain", Body::empty())
            .map(|response| with_header(response, header::LOCATION, &location))
            .unwrap_or_default();
    }
    match resolve(&root, &format!("{request_path}index.html")).await {
        Some(index) if index.is_file() => file(&index).await,
        _ => listing(request_path, &path).await,
    }
}

/// The file or directory that a request path names, with all symlinks resolved. `None` if it does
/// not exist or is outside `root`.
async fn resolve(root: &Path, request_path: &str) -> Option<PathBuf> {
    let decoded = percent_decode(request_path)?;
    let mut path = root.to_owned();
    for part in decoded.split('/').filter(|part| !part.is_empty()) {
        if part == "." || part == ".." || part.contains('\0') {
            return None;
        }
        path.push(part);
    }
    let real = tokio::fs::canonicalize(&path).await.ok()?;
    real.starts_with(root).then_some(real)
}

async fn file(path: &Path) -> Response {
    // A fifo or device would block or never end.
    if !path.is_file() {
        return plain(StatusCode::NOT_FOUND, "no such file");
    }
    let Ok(opened) = tokio::fs::File::open(path).await else {
        return plain(StatusCode::FORBIDDEN, "this file cannot be read");
    };
    let Ok(metadata) = opened.metadata().await else {
        return plain(StatusCode::FORBIDDEN, "this file cannot be read");
    };
    // A file that grows meanwhile is sent up to the length that was announced.
    let chunks = futures_util::stream::try_unfold(opened.take(metadata.len()), async |mut rest| {
        let mut chunk = vec![0; 64 * 1024];
        let read = rest.read(&mut chunk).await?;
        chunk.truncate(read);
        Ok::<_, std::io::Error>((read > 0).then(|| (Bytes::from(chunk), rest)))
    });
    respond(
        StatusCode::OK,
        content_type(path),
        Body::from_stream(chunks),
    )
    .map(|response| {
        with_header(
            response,
            header::CONTENT_LENGTH,
            &metadata.len().to_string(),
        )
    })
    .unwrap_or_default()
}

async fn listing(request_path: &str, directory: &Path) -> Response {
    let Ok(mut entries) = tokio::fs::read_dir(directory).await else {
        return plain(StatusCode::FORBIDDEN, "this directory cannot be read");
    };
    let mut names = Vec::new();
    while let Ok(Some(entry)) = entries.next_entry().await {
        let mut name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type().await.is_ok_and(|kind| kind.is_dir()) {
            name.push('/');
        }
        names.push(name);
    }
    names.sort();
    let title = escape(&percent_decode(request_path).unwrap_or_default());
    let mut html = format!("<!doctype html><title>{title}</title><h1>{title}</h1><ul>");
    for name in names {
        let escaped_name = escape(&name);
        let link = utf8_percent_encode(&name, ESCAPED_IN_LINKS);
        let _infallible = write!(html, "<li><a href=\"./{link}\">{escaped_name}</a>");
    }
    html.push_str("</ul>\n");
    respond(StatusCode::OK, "text/html; charset=utf-8", Body::from(html)).unwrap_or_default()
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

fn plain(status: StatusCode, text: &str) -> Response {
    respond(
        status,
        "text/plain; charset=utf-8",
        Body::from(format!("{text}\n")),
    )
    .unwrap_or_default()
}

fn respond(status: StatusCode, content_type: &str, body: Body) -> Result<Response, http::Error> {
    Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, content_type)
        .body(body)
}

fn with_header(mut response: Response, name: header::HeaderName, value: &str) -> Response {
    if let Ok(value) = header::HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
    response
}

fn content_type(path: &Path) -> &'static str {
    match path.extension().and_then(|e| e.to_str()) {
        Some("html" | "htm") => "text/html; charset=utf-8",
        Some("txt" | "md" | "log") => "text/plain; charset=utf-8",
        Some("css") => "text/css",
        Some("js") => "text/javascript",
        Some("json") => "application/json",
        Some("svg") => "image/svg+xml",
        Some("png") => "image/png",
        _ => "application/octet-stream",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn nothing_outside_the_directory_is_served() {
        let outside = tempfile::tempdir().unwrap();
        std::fs::write(outside.path().join("secret"), "s").unwrap();
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        std::fs::write(root.join("a b"), "x").unwrap();
        std::os::unix::fs::symlink(outside.path(), root.join("link")).unwrap();
        assert_eq!(resolve(&root, "/a%20b").await, Some(root.join("a b")));
        for request_path in [
            "/../secret",
            "/%2e%2e/secret",
            "/..%2fsecret",
            "/link/secret",
            "/link",
            "/a%00b",
            "/%zz",
            "//etc/passwd",
        ] {
            assert_eq!(resolve(&root, request_path).await, None, "{request_path}");
        }
    }

    #[test]
    fn names_in_a_listing_cannot_become_markup() {
        assert_eq!(escape("<b>\"&"), "&lt;b&gt;&quot;&amp;");
        let link = utf8_percent_encode("a\"b", ESCAPED_IN_LINKS);
        assert_eq!(link.to_string(), "a%22b");
    }
}
