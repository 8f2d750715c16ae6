//! HTTP over any connection: a server, a client with a connection pool, and a single request.
//!
//! Hyper is generic over stream, body and service, and is compiled again for each combination in
//! each crate that awaits it. Here each of them has one type, and the returned futures are boxed.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::extract::ConnectInfo;
use axum::http::request::Parts;
use axum::http::{Request, Response, Uri};
use axum::serve::Listener as _;
use axum::{BoxError, Router};
use futures_util::future::BoxFuture;
use hyper::body::Incoming as ResponseBody;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::client::legacy::{Builder, Client, ResponseFuture};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::sync::watch;
use tonic::codegen::Service;
use tonic::transport::server::Connected as _;

use crate::dial::Dial;
use crate::incoming::{Incoming, Peer, PeerSocket};
use crate::proxy::{Proxies, ProxyConnector};

pub use axum::body::Body;

/// A stream that can carry HTTP.
pub trait Duplex: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> Duplex for T {}

type AnyStream = Pin<Box<dyn Duplex>>;

impl Connection for AnyStream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Incoming {
    /// Serves `router` until `stop`, and then finishes the requests in progress. Each request has
    /// its [`Peer`] as axum's `ConnectInfo`.
    pub fn serve(
        self,
        router: Router,
        stop: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, io::Result<()>> {
        let router = router.into_make_service_with_connect_info::<Peer>();
        let server = axum::serve(self, router).with_graceful_shutdown(stop);
        Box::pin(server.into_future())
    }

    /// As [`Self::serve`], but requests keep the spelling of their headers for
    /// [`spelled_header_names`].
    pub fn serve_with_header_case(
        mut self,
        router: Router,
        mut stop: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            let closing = watch::Sender::new(());
            loop {
                let (stream, _) = tokio::select! {
                    accepted = self.accept() => accepted,
                    () = &mut stop => break,
                };
                let (peer, router) = (stream.connect_info(), router.clone());
                let service = hyper::service::service_fn(move |mut request: Request<_>| {
                    request.extensions_mut().insert(ConnectInfo(peer.clone()));
                    router.clone().call(request.map(Body::new::<ResponseBody>))
                });
                let mut closed = closing.subscribe();
                tokio::spawn(async move {
                    let mut builder = auto::Builder::new(TokioExecutor::new());
                    builder.http1().preserve_header_case(true);
                    let connection = builder.serve_connection(TokioIo::new(stream), service);
                    let mut connection = std::pin::pin!(connection);
                    tokio::select! {
                        _ = &mut connection => return,
                        _ = closed.changed() => connection.as_mut().graceful_shutdown(),
                    }
                    let _broken = connection.await;
                });
            }
            drop(self);
            closing.send_replace(());
            closing.closed().await;
            Ok(())
        })
    }

    /// As [`Self::serve`], until the future is dropped.
    pub fn serve_until_dropped(self, router: Router) -> BoxFuture<'static, io::Result<()>> {
        let router = router.into_make_service_with_connect_info::<Peer>();
        Box::pin(axum::serve(self, router).into_future())
    }

    /// As [`Self::serve_until_dropped`], with a [`PeerSocket`] as the `ConnectInfo`.
    pub fn serve_with_sockets(self, router: Router) -> BoxFuture<'static, io::Result<()>> {
        let router = router.into_make_service_with_connect_info::<PeerSocket>();
        Box::pin(axum::serve(self, router).into_future())
    }
}

/// Sends one request in HTTP/1.1. The connection ends with the response's body, unless it is
/// upgraded.
pub fn ask(
    stream: AnyStream,
    request: Request<Body>,
) -> BoxFuture<'static, hyper::Result<Response<ResponseBody>>> {
    Box::pin(async move {
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection.with_upgrades());
        sender.send_request(request).await
    })
}

/// The names of a request's headers as its client spelled them, one for each value, in the order of
/// `head.headers`. They are lowercase unless [`Incoming::serve_with_header_case`] read them.
///
/// Hyper keeps the spelling in a private extension that only its encoder reads, so this encodes the
/// head into memory.
pub fn spelled_header_names(head: &Parts) -> BoxFuture<'static, Vec<String>> {
    let mut request = Request::new(Body::empty());
    request.headers_mut().clone_from(&head.headers);
    request.extensions_mut().clone_from(&head.extensions);
    let lowercase: Vec<String> = head.headers.iter().map(|(it, _)| it.to_string()).collect();
    Box::pin(async move {
        let (near, mut far) = tokio::io::duplex(64 * 1024);
        let mut text = Vec::new();
        let read = async {
            while !text.ends_with(b"\r\n\r\n") && far.read_buf(&mut text).await.is_ok_and(|n| n > 0)
            {
            }
        };
        tokio::select! {
            _ = ask(Box::pin(near), request) => {}
            () = read => {}
        }
        let text = String::from_utf8_lossy(&text);
        let lines = text.split("\r\n").skip(1);
        let mut written = lines
            .filter_map(|it| Some(it.split_once(':')?.0))
            .peekable();
        // The encoder leaves out the headers of a body.
        let spell = |name: String| {
            let found = written.next_if(|it| it.eq_ignore_ascii_case(&name));
            found.map_or(name, str::to_owned)
        };
        lowercase.into_iter().map(spell).collect()
    })
}

/// A client with a connection pool.
#[derive(Debug, Clone)]
pub struct Pool(Client<BoxedConnector, Body>);

impl Pool {
    /// A client for members of the cluster, in HTTP/1.1.
    pub fn new(dial: Dial) -> Self {
        Self::with(&Client::builder(TokioExecutor::new()), dial)
    }

    /// A client for members of the cluster, with these `settings`.
    pub fn with(settings: &Builder, dial: Dial) -> Self {
        Self(settings.build(BoxedConnector(Arc::new(move |uri| {
            let connecting = dial.clone().call(uri);
            Box::pin(async { Ok(erased(connecting.await?.into_inner())) })
        }))))
    }

    /// A client for `http` and `https` addresses outside of the cluster, in HTTP/1.1.
    pub fn of_web(tls: rustls::ClientConfig) -> Self {
        Self::through(Proxies::default(), tls)
    }

    /// As [`Self::of_web`], but it reaches `https` addresses through their proxy.
    pub fn through(proxies: Proxies, tls: rustls::ClientConfig) -> Self {
        let web = hyper_rustls::HttpsConnectorBuilder::new().with_tls_config(tls);
        let tcp = ProxyConnector::new(Arc::new(Proxies {
            http: None,
            ..proxies
        }));
        let web = web.https_or_http().enable_http1().wrap_connector(tcp);
        let connector = BoxedConnector(Arc::new(move |uri| {
            let connecting = web.clone().call(uri);
            Box::pin(async { Ok(erased(TokioIo::new(connecting.await?))) })
        }));
        Self(Client::builder(TokioExecutor::new()).build(connector))
    }

    /// Sends a request to its absolute URI. Redirects are not followed.
    pub fn request(&self, request: Request<Body>) -> ResponseFuture {
        self.0.request(request)
    }
}

fn erased(stream: impl Duplex + 'static) -> TokioIo<AnyStream> {
    TokioIo::new(Box::pin(stream))
}

type Connecting = BoxFuture<'static, Result<TokioIo<AnyStream>, BoxError>>;

#[derive(Clone)]
struct BoxedConnector(Arc<dyn Fn(Uri) -> Connecting + Send + Sync>);

impl Service<Uri> for BoxedConnector {
    type Response = TokioIo<AnyStream>;
    type Error = BoxError;
    type Future = Connecting;

    /// Both connectors behind it are always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Connecting {
        (self.0)(uri)
    }
}
