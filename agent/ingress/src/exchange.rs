//! The record of one request or TCP connection. Dropping it writes the access log's line.

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use http::request::Parts;
use http::{HeaderValue, Method, Uri, Version, header};

use crate::backend::Backend;
use crate::clock;
use crate::connection::ClientConnection;
use crate::headers::{ClientOrigin, scheme};
use crate::routing::ActiveRoute;

/// nginx's status for a request whose client left before the response.
const CLIENT_LEFT: u16 = 499;
/// The most bytes of one of the client's texts in a line.
const TEXT_LEN_MAX: usize = 1024;

#[derive(Debug)]
pub(crate) struct Exchange {
    pub(crate) client: Arc<ClientConnection>,
    pub(crate) started: Instant,
    /// The client, if the peer is a trusted proxy.
    pub(crate) behind_proxy: Option<Box<ClientOrigin>>,
    pub(crate) route: Option<Arc<ActiveRoute>>,
    pub(crate) backend: Option<Arc<Backend>>,
    /// The bytes sent to the client, without headers.
    pub(crate) n_bytes: u64,
    status: Option<u16>,
    logged: Option<LoggedRequest>,
}

#[derive(Debug)]
enum LoggedRequest {
    Tcp,
    Unreadable {
        cause: String,
    },
    Http {
        method: Method,
        uri: Uri,
        version: Version,
        host: Option<HeaderValue>,
        user_agent: Option<HeaderValue>,
    },
}

impl Exchange {
    pub(crate) fn begin(client: Arc<ClientConnection>) -> Self {
        client.n_started.fetch_add(1, Relaxed);
        client.n_active.fetch_add(1, Relaxed);
        Self {
            client,
            started: clock::now(),
            behind_proxy: None,
            route: None,
            backend: None,
            n_bytes: 0,
            status: None,
            logged: None,
        }
    }

    pub(crate) fn log_request(&mut self, head: &Parts, host: Option<&HeaderValue>) {
        self.logged = Some(LoggedRequest::Http {
            method: head.method.clone(),
            uri: head.uri.clone(),
            version: head.version,
            host: host.cloned(),
            user_agent: head.headers.get(header::USER_AGENT).cloned(),
        });
    }

    pub(crate) fn log_connection(&mut self) {
        self.logged = Some(LoggedRequest::Tcp);
    }

    pub(crate) fn log_unreadable(&mut self, cause: String) {
        self.logged = Some(LoggedRequest::Unreadable { cause });
    }

    pub(crate) fn origin(&self) -> &ClientOrigin {
        self.behind_proxy.as_deref().unwrap_or(&self.client.origin)
    }

    /// Counts the response when its head is known.
    pub(crate) fn on_status(&mut self, status: u16) {
        self.status = Some(status);
        match &self.route {
            Some(route) => route
                .counters
                .count_response(status, clock::now() - self.started),
            None => drop(self.client.shared.n_unrouted.fetch_add(1, Relaxed)),
        }
    }

    /// Appends one JSON object. The query is left out, because it often has credentials.
    fn write_line(&self, request: &LoggedRequest, line: &mut Vec<u8>) -> std::io::Result<()> {
        let text = |line: &mut Vec<u8>, key: &str, value: &[u8]| {
            line.extend_from_slice(key.as_bytes());
            let value = &value[..value.len().min(TEXT_LEN_MAX)];
            serde_json::to_writer(line, &String::from_utf8_lossy(value))
        };
        write!(line, "{{\"time\":\"{:.3}\"", clock::calendar_time())?;
        text(line, ",\"client\":", self.origin().address.as_bytes())?;
        match request {
            LoggedRequest::Tcp => text(line, ",\"scheme\":", b"tcp")?,
            LoggedRequest::Unreadable { cause } => {
                let scheme = scheme(self.origin().is_https);
                text(line, ",\"scheme\":", scheme.as_bytes())?;
                text(line, ",\"error\":", cause.as_bytes())?;
            }
            LoggedRequest::Http {
                method,
                uri,
                version,
                host,
                user_agent,
            } => {
                text(
                    line,
                    ",\"scheme\":",
                    scheme(self.origin().is_https).as_bytes(),
                )?;
                text(line, ",\"method\":", method.as_str().as_bytes())?;
                text(
                    line,
                    ",\"host\":",
                    host.as_ref().map_or(b"", HeaderValue::as_bytes),
                )?;
                text(line, ",\"path\":", uri.path().as_bytes())?;
                let protocol: &[u8] = match *version {
                    Version::HTTP_2 => b"HTTP/2",
                    Version::HTTP_10 => b"HTTP/1.0",
                    _ => b"HTTP/1.1",
                };
                text(line, ",\"protocol\":", protocol)?;
                if let Some(agent) = user_agent {
                    text(line, ",\"user_agent\":", agent.as_bytes())?;
                }
            }
        }
        let micros = u64::try_from((clock::now() - self.started).as_micros()).unwrap_or(u64::MAX);
        for (key, number) in [
            (",\"status\":", self.status.unwrap_or(CLIENT_LEFT).into()),
            (",\"bytes\":", self.n_bytes),
            (",\"duration_us\":", micros),
        ] {
            line.extend_from_slice(key.as_bytes());
            serde_json::to_writer(&mut *line, &number)?;
        }
        if let Some(route) = &self.route {
            line.extend_from_slice(route.log_fields.as_bytes());
        }
        if let Some(backend) = &self.backend {
            text(line, ",\"backend\":", backend.label.as_bytes())?;
        }
        line.write_all(b"}\n")
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        if self.status.is_none() {
            self.on_status(CLIENT_LEFT);
        }
        if let Some(route) = self.route.as_ref().filter(|_| self.n_bytes > 0) {
            route.counters.count_bytes(self.n_bytes);
        }
        if let Some(request) = &self.logged {
            let log = &self.client.shared.log;
            // Writing to memory does not fail.
            log.append(self.client.worker, |line| {
                drop(self.write_line(request, line))
            });
        }
        self.client.n_active.fetch_sub(1, Relaxed);
    }
}
