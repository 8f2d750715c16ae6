//! Connections through the proxies.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::BoxError;
use axum::http::Uri;
use futures_util::future::BoxFuture;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tonic::codegen::Service;

use super::{Proxies, ProxyAddressError, is_tls};

/// An error with its causes.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    let causes: Vec<String> = causes.map(ToString::to_string).collect();
    causes.join(": ")
}

/// Why no connection to a server or its proxy could be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProxyConnectError {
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
#[derive(Debug, Clone)]
pub struct ProxyConnector(Arc<Proxies>);

impl ProxyConnector {
    /// A connector for hyper's client. Requests must pass [`Proxies::authorize`] too.
    pub const fn new(proxies: Arc<Proxies>) -> Self {
        Self(proxies)
    }
}

impl Service<Uri> for ProxyConnector {
    type Response = TokioIo<ProxyAwareStream>;
    type Error = ProxyConnectError;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    /// The connectors behind it are always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let proxy = self.0.for_uri(&uri);
        let mut direct = HttpConnector::new();
        direct.enforce_http(false);
        direct.set_nodelay(true);
        Box::pin(async move {
            let proxy = proxy?;
            let is_proxied = proxy.is_some() && !is_tls(&uri);
            let tcp = match proxy {
                None => direct
                    .call(uri)
                    .await
                    .map_err(|error| ProxyConnectError::Direct {
                        error: error.into(),
                    }),
                Some(proxy) if is_proxied => {
                    let tcp = direct.call(proxy.address.clone()).await;
                    tcp.map_err(|error| ProxyConnectError::Proxy {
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
                        .map_err(|error| ProxyConnectError::Tunnel {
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
#[derive(Debug)]
pub struct ProxyAwareStream {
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
