//! A client's connection: TLS, HTTP or plain TCP, and its time limits.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::FutureExt as _;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::backend::ConnectionKind;
use crate::exchange::Exchange;
use crate::headers::ClientOrigin;
use crate::refusal::Refusal;
use crate::routing::{ActiveRoute, SharedState};
use crate::streams::ClientStream;
use crate::{forward, read};

/// The time for the TLS handshake, and again for the first request's head.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a connection checks its limits. A timer for each request would cost more.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long an idle connection gets to close by itself, once it is asked to.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const HEAD_LEN_MAX: u32 = 64 * 1024;

#[derive(Debug)]
pub(crate) struct ClientConnection {
    pub(crate) shared: Arc<SharedState>,
    pub(crate) worker: usize,
    pub(crate) origin: ClientOrigin,
    /// The port, if it belongs to one route.
    pub(crate) own_port: Option<u16>,
    pub(crate) n_started: AtomicU32,
    pub(crate) n_active: AtomicU32,
    pub(crate) _permit: OwnedSemaphorePermit,
}

pub(crate) async fn serve(stream: TcpStream, client: ClientConnection, tls: Option<TlsAcceptor>) {
    let client = Arc::new(client);
    let route = |port| read(&client.shared.routing).by_port.get(&port).cloned();
    if let Some(route) = client
        .own_port
        .and_then(route)
        .filter(|route| route.spec.is_tcp)
    {
        return Box::pin(serve_tcp(stream, client, route)).await;
    }
    match tls {
        None => Box::pin(serve_http(stream, client)).await,
        Some(tls) => {
            if let Ok(Ok(stream)) = timeout(START_TIMEOUT, Box::pin(tls.accept(stream))).await {
                Box::pin(serve_http(stream, client)).await;
            }
        }
    }
}

async fn serve_http<S>(stream: S, client: Arc<ClientConnection>)
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let handled = Arc::clone(&client);
    let service = service_fn(move |request| {
        forward::handle(Arc::clone(&handled), request).map(Ok::<_, Infallible>)
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .max_buf_size(HEAD_LEN_MAX as usize)
        .preserve_header_case(true)
        .title_case_headers(true);
    builder.http2().max_header_list_size(HEAD_LEN_MAX);
    let stream = TokioIo::new(ClientStream::new(stream));
    let mut connection = pin!(builder.serve_connection_with_upgrades(stream, service));
    let (mut n_seen, mut idle_for, mut is_closing) = (0, Duration::ZERO, false);
    loop {
        match timeout(CHECK_INTERVAL, &mut connection).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => return record_rejection(client, error.downcast_ref()),
            Err(_) => {}
        }
        let n_started = client.n_started.load(Relaxed);
        let is_idle = client.n_active.load(Relaxed) == 0 && n_started == n_seen;
        (n_seen, idle_for) = (
            n_started,
            if is_idle {
                idle_for + CHECK_INTERVAL
            } else {
                Duration::ZERO
            },
        );
        let limit = match (is_closing, n_started) {
            (true, _) => CLOSE_TIMEOUT,
            (false, 0) => START_TIMEOUT,
            (false, _) => read(&client.shared.routing).policy.idle_timeout,
        };
        if idle_for >= limit && (is_closing || n_started == 0) {
            return;
        }
        if !is_closing && (idle_for >= limit || client.shared.is_draining.load(Relaxed)) {
            connection.as_mut().graceful_shutdown();
            (idle_for, is_closing) = (Duration::ZERO, true);
        }
    }
}

/// Counts and logs a request that hyper has answered itself, because it cannot read the head.
fn record_rejection(client: Arc<ClientConnection>, error: Option<&hyper::Error>) {
    let Some(error) = error.filter(|error| error.is_parse()) else {
        return;
    };
    let has_access_log = read(&client.shared.routing).policy.has_access_log;
    let mut exchange = Exchange::begin(client);
    if has_access_log {
        exchange.log_unreadable(error.to_string());
    }
    exchange.on_status(if error.is_parse_too_large() { 431 } else { 400 });
}

async fn serve_tcp(mut stream: TcpStream, client: Arc<ClientConnection>, route: Arc<ActiveRoute>) {
    let has_access_log = read(&client.shared.routing).policy.has_access_log;
    let mut exchange = Exchange::begin(client);
    exchange.route = Some(Arc::clone(&route));
    if has_access_log {
        exchange.log_connection();
    }
    let (mut failed, mut refusal) = (Vec::new(), forward::no_backend(&route));
    while failed.len() < forward::ATTEMPTS_MAX
        && route.spec.blocked.is_empty()
        && let Some(picked) = route.balancer.pick(None, &failed)
    {
        let opened = picked.backend.open(ConnectionKind::Streaming).await;
        if picked.is_canary {
            route.counters.count_canary(opened.is_err());
        }
        exchange.backend = Some(Arc::clone(&picked.backend));
        match opened {
            Ok(mut server) => {
                exchange.on_status(200);
                let copied = tokio::io::copy_bidirectional(&mut stream, &mut server).await;
                exchange.n_bytes = copied.map_or(0, |(_, to_client)| to_client);
                return;
            }
            Err(error) => {
                picked.backend.mark_down();
                refusal = Refusal::Connect {
                    backend: picked.backend.label.clone(),
                    error,
                };
                failed.push(picked.backend);
            }
        }
    }
    route.counters.set_last_error(refusal.to_string());
    exchange.on_status(503);
    // A reset, so that the client sees a refused connection and not an empty response.
    let _ = stream.set_zero_linger();
}
