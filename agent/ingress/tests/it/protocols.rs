//! Protocols other than a request with its response: streams, HTTP/2, gRPC, WebSockets and TCP.

use std::convert::Infallible;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Request, WebSocketUpgrade};
use http::{HeaderMap, Response, Version};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::harness::{HOST, TestProxy, listen, mirror, read};

type Frames = mpsc::Sender<Result<Frame<Bytes>, Infallible>>;

fn open_body() -> (Frames, Body) {
    let (frames, receiver) = mpsc::channel(1);
    (
        frames,
        Body::new(StreamBody::new(ReceiverStream::new(receiver))),
    )
}

/// Sends each part of a request's body back at once, and its trailers too.
fn echo() -> Router {
    Router::new().fallback(async |request: Request| {
        let response = Response::builder().header("x-version", format!("{:?}", request.version()));
        response.body(request.into_body()).unwrap()
    })
}

async fn assert_echoes(frames: &Frames, response: &mut hyper::body::Incoming) {
    for part in ["first", "second"] {
        frames.send(Ok(Frame::data(part.into()))).await.unwrap();
        let echoed = response.frame().await.unwrap().unwrap();
        assert_eq!(echoed.into_data().unwrap(), part);
    }
}

#[tokio::test]
async fn bodies_flow_in_both_directions_before_they_end() {
    let test = TestProxy::before(echo()).await;
    let (frames, body) = open_body();
    let mut client = test.client().await;
    let mut response = client.send(Request::post("/"), body).await.into_body();
    assert_echoes(&frames, &mut response).await;
    drop(frames);
    assert!(response.frame().await.is_none());
}

#[tokio::test]
async fn grpc_stays_http2_with_its_trailers_and_other_requests_become_http1() {
    let mut test = TestProxy::before(echo()).await;
    let certificate = test.renew_certificate().await;
    let stream = test.connect_tls(&certificate, "h2").await.unwrap();
    let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let request = || Request::post(format!("https://{HOST}/shop.Cart/Watch"));

    let plain = sender.send_request(request().body(Body::from("text")).unwrap());
    let plain = plain.await.unwrap();
    assert_eq!(plain.version(), Version::HTTP_2);
    assert_eq!(plain.headers()["x-version"], "HTTP/1.1");
    assert_eq!(read(plain).await, (200, "text".into()));

    let (frames, body) = open_body();
    let call = request()
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    let response = sender.send_request(call.body(body).unwrap()).await.unwrap();
    assert_eq!(response.headers()["x-version"], "HTTP/2.0");
    let mut response = response.into_body();
    assert_echoes(&frames, &mut response).await;
    let trailers = HeaderMap::from_iter([("grpc-status".try_into().unwrap(), 5.into())]);
    frames
        .send(Ok(Frame::trailers(trailers.clone())))
        .await
        .unwrap();
    assert_eq!(
        response.collect().await.unwrap().trailers(),
        Some(&trailers)
    );
}

#[tokio::test]
async fn a_websocket_outlives_its_route_and_its_tasks_readiness() {
    let server = Router::new().fallback(async |upgrade: WebSocketUpgrade| {
        upgrade.on_upgrade(async |mut socket| {
            while let Some(Ok(message)) = socket.recv().await {
                socket.send(message).await.unwrap();
            }
        })
    });
    let mut test = TestProxy::before(server).await;
    let request = Request::get("/")
        .header("connection", "keep-alive, Upgrade")
        .header("upgrade", "websocket")
        .header("sec-websocket-version", "13")
        .header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==");
    let response = test.client().await.send(request, Body::empty()).await;
    // The example of RFC 6455.
    assert_eq!(
        response.headers()["sec-websocket-accept"],
        "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
    );
    let mut socket = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    test.set_ready("one", false);
    test.set("/web", None).await;
    assert_eq!(test.get("/").await.0, 404);
    socket.write_all(b"\x81\x82\0\0\0\0hi").await.unwrap();
    let mut frame = [0; 4];
    socket.read_exact(&mut frame).await.unwrap();
    assert_eq!(&frame, b"\x81\x02hi");
}

#[tokio::test]
async fn a_port_of_its_own_forwards_bytes_with_half_closes_until_its_route_is_removed() {
    let mut test = TestProxy::start().await;
    let (listener, port) = listen().await;
    tokio::spawn(async move {
        let (mut stream, mut received) = (listener.accept().await.unwrap().0, Vec::new());
        stream.read_to_end(&mut received).await.unwrap();
        received.reverse();
        stream.write_all(&received).await.unwrap();
    });
    test.add_task("one", port);
    test.route(|route| (route.listen_port, route.is_tcp) = (10_001, true))
        .await;
    let mut stream = TcpStream::connect((test.address, 10_001)).await.unwrap();
    stream.write_all(b"abc").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert_eq!(answer, "cba");
    test.set("/web", None).await;
    assert!(TcpStream::connect((test.address, 10_001)).await.is_err());
}

#[tokio::test]
async fn a_client_of_http_1_0_gets_a_response_that_it_can_read() {
    let test = TestProxy::before(mirror()).await;
    let answer = test
        .exchange("GET /old HTTP/1.0\r\nHost: SHOP.example.:80\r\n\r\n")
        .await;
    assert!(
        answer.starts_with("HTTP/1.0 200 ") && answer.contains("\r\n\r\n/old\n"),
        "{answer}"
    );
}
