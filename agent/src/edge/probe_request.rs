//! The network actions of lifecycle probes and hooks: TCP, HTTP with headers, and gRPC.

use std::fs::File;
use std::future::{Ready, ready};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::task::{Context, Poll};

use allotment_containerizer::supervisor::handle::PortRoute;
use bytes::{BufMut, Bytes};
use http::header::{ACCEPT, CONTENT_TYPE, HOST, TE, USER_AGENT};
use http::{HeaderMap, HeaderValue, Uri};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use nix::sched::{CloneFlags, setns};
use prost::Message;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::oneshot;
use tonic::codegen::Service;
use tonic::transport::Endpoint;

use super::probe::{NetworkProbeError, UNREACHABLE, connect, connect_failed, handshake};
use crate::internal::core::{CheckProbeResult, ProbeProtocol, ProbeRequest};
use allotment_security::http::{Body, ask};

/// A health response has a few bytes.
const GRPC_RESPONSE_MAX: usize = 4096;
/// A gRPC message follows a compression flag and its length.
const GRPC_PREFIX_LEN: usize = 5;

pub(super) const REDIRECTS_MAX: usize = 10;

/// How to reach a task's ports.
#[derive(Debug)]
pub(super) struct ProbeTarget {
    /// `None`: the agent has no route to them.
    pub(super) reached: Option<PortRoute>,
    /// The first process of the task's container.
    pub(super) init: Option<i32>,
    /// The address in the task's statuses.
    pub(super) address: Option<IpAddr>,
    pub(super) follows_redirects: bool,
}

pub(super) async fn send(mut request: ProbeRequest, target: ProbeTarget) -> CheckProbeResult {
    for _ in 0..=REDIRECTS_MAX {
        let stream = match open(&request, &target).await {
            Ok(stream) => stream,
            Err(probed) => return probed,
        };
        let host = stream.peer_addr().map(|peer| peer.to_string());
        let host = host.unwrap_or_else(|_| "localhost".to_owned());
        let (tls, path, headers) = match &mut request.protocol {
            ProbeProtocol::Tcp => return CheckProbeResult::Connected,
            ProbeProtocol::Grpc(service) => {
                let checked = check_health(stream, &host, service.clone()).await;
                return checked.unwrap_or_else(CheckProbeResult::from);
            }
            ProbeProtocol::Http { tls, path, headers } => (tls, path, headers),
        };
        let (status, location) = match get(stream, *tls, (&host, path), headers.clone()).await {
            Ok(response) => response,
            Err(error) => return error.into(),
        };
        let location = location.filter(|_| target.follows_redirects);
        let url = format!("{}://{host}{path}", if *tls { "https" } else { "http" });
        let Some(next) = location.and_then(|location| same_host_target(&url, &location)) else {
            return CheckProbeResult::Http(status);
        };
        *tls = next.scheme() == "https";
        next[url::Position::BeforePath..url::Position::AfterQuery].clone_into(path);
        request.port = next.port_or_known_default().unwrap_or(request.port);
    }
    NetworkProbeError::TooManyRedirects.into()
}

/// Where a redirect leads, unless that is another host. Such a redirect counts as a success.
fn same_host_target(from: &str, location: &str) -> Option<url::Url> {
    let from = url::Url::parse(from).ok()?;
    let next = from.join(location).ok()?;
    (next.host() == from.host() && ["http", "https"].contains(&next.scheme())).then_some(next)
}

async fn open(request: &ProbeRequest, target: &ProbeTarget) -> Result<TcpStream, CheckProbeResult> {
    let route = match (target.reached, request.on_loopback, target.init) {
        (None | Some(PortRoute::At(_)), true, Some(init)) => {
            let socket = socket_in_namespace_of(init, Ipv4Addr::LOCALHOST.into())
                .await
                .map_err(|error| {
                    CheckProbeResult::NotAttempted(format!(
                        "cannot enter the task's network: {error}"
                    ))
                })?;
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, request.port));
            return socket.connect(address).await.map_err(connect_failed);
        }
        (Some(PortRoute::Loopback), false, _) => {
            target.address.map_or(PortRoute::Loopback, PortRoute::At)
        }
        (Some(route), ..) => route,
        (None, ..) => return Err(CheckProbeResult::Failed(UNREACHABLE.to_owned())),
    };
    connect(route, false, request.port).await
}

/// A socket in the network namespace of a process. The thread that enters it ends afterwards.
pub(super) async fn socket_in_namespace_of(pid: i32, to: IpAddr) -> io::Result<TcpSocket> {
    let (done, socket) = oneshot::channel();
    let open = move || {
        let namespace = File::open(format!("/proc/{pid}/ns/net"))?;
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        if to.is_ipv4() {
            TcpSocket::new_v4()
        } else {
            TcpSocket::new_v6()
        }
    };
    let thread = std::thread::Builder::new().name("allot-probe".to_owned());
    thread.spawn(move || drop(done.send(open())))?;
    socket.await.map_err(io::Error::other)?
}

/// The response's status, and its location if it is a redirect.
async fn get(
    stream: TcpStream,
    tls: bool,
    (host, path): (&str, &str),
    headers: HeaderMap,
) -> Result<(u16, Option<String>), NetworkProbeError> {
    let request = http::Request::get(path)
        .header(HOST, host)
        .header(USER_AGENT, "allotment-agent")
        .header(ACCEPT, "*/*");
    let mut request = request.body(Body::empty())?;
    request.headers_mut().extend(headers);
    let response = match tls {
        true => ask(Box::pin(handshake(stream).await?), request).await,
        false => ask(Box::pin(stream), request).await,
    };
    let response = response.map_err(NetworkProbeError::Http)?;
    let status = response.status().as_u16();
    let location = response.headers().get(http::header::LOCATION);
    let location = location.filter(|_| matches!(status, 301..=303 | 307 | 308));
    Ok((
        status,
        location.and_then(|it| Some(it.to_str().ok()?.to_owned())),
    ))
}

#[derive(Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// Calls `grpc.health.v1.Health/Check`.
async fn check_health(
    stream: TcpStream,
    host: &str,
    service: String,
) -> Result<CheckProbeResult, NetworkProbeError> {
    let message = HealthCheckRequest { service }.encode_to_vec();
    let mut frame = vec![0];
    frame.put_u32(u32::try_from(message.len())?);
    frame.extend(message);
    let request = http::Request::post(format!("http://{host}/grpc.health.v1.Health/Check"))
        .header(CONTENT_TYPE, "application/grpc")
        .header(TE, "trailers")
        .body(tonic::body::Body::new(Full::new(Bytes::from(frame))))?;
    let no_grpc = |error| NetworkProbeError::NoGrpc { error };
    let endpoint =
        Endpoint::from_shared(format!("http://{host}")).map_err(NetworkProbeError::GrpcAddress)?;
    let connected = endpoint.connect_with_connector(EstablishedConnector(Some(stream)));
    let mut channel = connected.await.map_err(no_grpc)?;
    let is_ready = std::future::poll_fn(|context| channel.poll_ready(context));
    is_ready.await.map_err(no_grpc)?;
    let (head, body) = channel.call(request).await.map_err(no_grpc)?.into_parts();
    let body = Limited::new(body, GRPC_RESPONSE_MAX).collect().await;
    let body = body.map_err(NetworkProbeError::GrpcBody)?;
    let code = body.trailers().unwrap_or(&head.headers).get("grpc-status");
    let code = code.map(HeaderValue::as_bytes);
    let code = code.map_or(tonic::Code::Unknown, tonic::Code::from_bytes);
    if code != tonic::Code::Ok {
        return Err(NetworkProbeError::GrpcStatus { code });
    }
    let frame = body.to_bytes();
    let message = frame.get(GRPC_PREFIX_LEN..).unwrap_or_default();
    match HealthCheckResponse::decode(message)?.status {
        1 => Ok(CheckProbeResult::Connected),
        2 => Err(NetworkProbeError::NotServing),
        other => Err(NetworkProbeError::ServingStatus { status: other }),
    }
}

/// A connector that yields one established connection.
struct EstablishedConnector(Option<TcpStream>);

impl Service<Uri> for EstablishedConnector {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let stream = self.0.take().map(TokioIo::new);
        ready(stream.ok_or_else(|| io::ErrorKind::ConnectionReset.into()))
    }
}
