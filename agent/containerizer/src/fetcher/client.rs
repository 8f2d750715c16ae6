//! The connection pool behind downloads and image pulls: hyper's client with TLS and proxies.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::SystemTime;

use allotment_images::DownloadClient;
use allotment_images::web::WebTransportError;
use allotment_security::Credentials;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::uri::Scheme;
use http::{Uri, header};
use http_body_util::{BodyExt, Full};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tonic::codegen::Service;

use super::proxy::ProxyAddressError;
use super::trust::FetchTlsError;
use super::{FetcherSettings, Proxies, trust};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

type FetchConnectionPool = Client<HttpsConnector<ProxyConnector>, Full<Bytes>>;

/// The pool and the CA file's modification time. The pool is created at first use, and again when
/// that file changes, as the agent's credentials do in a CA rotation.
type CachedConnectionPool = Mutex<Option<(Option<SystemTime>, FetchConnectionPool)>>;

/// An HTTP client with these settings' proxies and certificate authorities.
pub(crate) fn web(settings: FetcherSettings, cluster: Credentials) -> DownloadClient {
    let proxies = Arc::new(settings.proxies.unwrap_or_else(Proxies::from_environment));
    let cached = CachedConnectionPool::default();
    DownloadClient::new(move |mut request| {
        let pool = pool(&cached, settings.authorities.as_deref(), &cluster, &proxies);
        let proxy = proxies.for_uri(request.uri());
        Box::pin(async move {
            // Inside a tunnel the header would reach the server instead of the proxy.
            if let Some(login) = proxy
                .map_err(WebTransportError::new)?
                .and_then(|proxy| proxy.login)
                && !is_tls(request.uri())
            {
                let headers = request.headers_mut();
                headers.insert(header::PROXY_AUTHORIZATION, login);
            }
            let pool = pool.map_err(WebTransportError::new)?;
            let response = pool.request(request).await;
            let response = response.map_err(with_causes)?;
            Ok(response.map(|body| body.map_err(with_causes).boxed()))
        })
    })
}

fn pool(
    cached: &CachedConnectionPool,
    authorities: Option<&std::path::Path>,
    cluster: &Credentials,
    proxies: &Arc<Proxies>,
) -> Result<FetchConnectionPool, FetchTlsError> {
    let modified = authorities.and_then(|file| file.metadata().ok()?.modified().ok());
    let mut cached = cached.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, pool)) = cached.as_ref().filter(|(at, _)| *at == modified) {
        return Ok(pool.clone());
    }
    let connector = HttpsConnectorBuilder::new()
        .with_tls_config(trust::config(authorities, cluster)?)
        .https_or_http()
        .enable_http1()
        .wrap_connector(ProxyConnector(Arc::clone(proxies)));
    let pool = Client::builder(TokioExecutor::new()).build(connector);
    *cached = Some((modified, pool.clone()));
    Ok(pool)
}

fn is_tls(uri: &Uri) -> bool {
    uri.scheme() == Some(&Scheme::HTTPS)
}

/// An error of hyper, displayed with the causes that its own text omits.
#[derive(Debug, thiserror::Error)]
#[error("{}", error_chain(error.as_ref()))]
struct HttpClientError {
    error: BoxError,
}

fn with_causes(error: impl Into<BoxError>) -> WebTransportError {
    let error = error.into();
    WebTransportError::new(HttpClientError { error })
}

/// An error with its causes.
fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    let causes: Vec<String> = causes.map(ToString::to_string).collect();
    causes.join(": ")
}

/// Why no connection to a server or its proxy could be opened.
#[derive(Debug, thiserror::Error)]
enum FetchConnectError {
    #[error(transparent)]
    ProxyAddress(#[from] ProxyAddressError),
    #[error("{}", error_chain(error.as_ref()))]
    Direct { error: BoxError },
    #[error("the proxy {proxy} cannot be reached: {}", error_chain(error.as_ref()))]
    Proxy { proxy: String, error: BoxError },
    #[error("the proxy {proxy} did not connect to {target}: {}", error_chain(error.as_ref()))]
    Tunnel {
        proxy: String,
        target: String,
        error: BoxError,
    },
}

/// Opens a TCP connection to a server, to its proxy, or through a tunnel.
#[derive(Clone)]
struct ProxyConnector(Arc<Proxies>);

impl Service<Uri> for ProxyConnector {
    type Response = TokioIo<ProxyAwareStream>;
    type Error = FetchConnectError;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    /// The connectors behind it are always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let proxy = self.0.for_uri(&uri);
        let mut direct = HttpConnector::new();
        direct.enforce_http(false);
        Box::pin(async move {
            let proxy = proxy?;
            let is_proxied = proxy.is_some() && !is_tls(&uri);
            let tcp = match proxy {
                None => direct
                    .call(uri)
                    .await
                    .map_err(|error| FetchConnectError::Direct {
                        error: error.into(),
                    }),
                Some(proxy) if is_proxied => {
                    let tcp = direct.call(proxy.address.clone()).await;
                    tcp.map_err(|error| FetchConnectError::Proxy {
                        proxy: proxy.to_string(),
                        error: error.into(),
                    })
                }
                Some(proxy) => {
                    let mut tunnel = Tunnel::new(proxy.address.clone(), direct);
                    if let Some(login) = &proxy.login {
                        tunnel = tunnel.with_auth(login.clone());
                    }
                    let (host, port) = (uri.host().unwrap_or_default(), uri.port_u16());
                    let target = format!("{host}:{}", port.unwrap_or(443));
                    tunnel
                        .call(uri)
                        .await
                        .map_err(|error| FetchConnectError::Tunnel {
                            proxy: proxy.to_string(),
                            target,
                            error: error.into(),
                        })
                }
            };
            let tcp = tcp?.into_inner();
            Ok(TokioIo::new(ProxyAwareStream { tcp, is_proxied }))
        })
    }
}

/// A TCP connection that tells hyper whether requests on it need an absolute URL.
struct ProxyAwareStream {
    tcp: TcpStream,
    is_proxied: bool,
}

impl Connection for ProxyAwareStream {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_proxied)
    }
}

impl AsyncRead for ProxyAwareStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_read(cx, buffer)
    }
}

impl AsyncWrite for ProxyAwareStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}
