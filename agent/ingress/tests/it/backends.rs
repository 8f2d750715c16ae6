//! The choice of a backend, and what happens when one fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use allotment_routes::internal::wire::Canary;
use axum::body::Body;
use http::Request;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::harness::{TestProxy, listen, read, saying, serve};

/// A server that reads a request, writes `part` and closes. Returns its port and its request count.
async fn dying_after(part: &'static str) -> (u16, Arc<AtomicUsize>) {
    let ((listener, port), n_requests) = (listen().await, Arc::<AtomicUsize>::default());
    let counted = Arc::clone(&n_requests);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            if stream.read(&mut [0; 4096]).await.is_ok_and(|len| len > 0) {
                counted.fetch_add(1, Ordering::SeqCst);
                stream.write_all(part.as_bytes()).await.unwrap();
            }
        }
    });
    (port, n_requests)
}

async fn with_a_healthy_backend_and(port: u16) -> TestProxy {
    let mut test = TestProxy::start().await;
    test.add_task("failing", port);
    test.add_task("healthy", serve(saying("ok")).await);
    test.route(|_| {}).await;
    test
}

async fn post_statuses(test: &TestProxy) -> Vec<u16> {
    let mut statuses = Vec::new();
    for _ in 0..4 {
        let mut client = test.client().await;
        statuses.push(
            read(client.send(Request::post("/"), "x".into()).await)
                .await
                .0,
        );
    }
    statuses.sort_unstable();
    statuses
}

#[tokio::test]
async fn any_request_goes_to_another_backend_if_it_was_not_sent() {
    // Bound without listening, so nothing else can get the port.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let test = with_a_healthy_backend_and(closed.local_addr().unwrap().port()).await;
    assert_eq!(post_statuses(&test).await, [200; 4]);
    assert_eq!(
        test.proxy.report().traffic[0].retries,
        1,
        "it is tried once"
    );
}

#[tokio::test]
async fn only_an_idempotent_request_is_sent_twice() {
    for part in ["", "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf"] {
        let (port, n_requests) = dying_after(part).await;
        let test = with_a_healthy_backend_and(port).await;
        for _ in 0..4 {
            assert_eq!(test.get("/").await, (200, "ok".into()), "after {part:?}");
        }
        assert!(n_requests.load(Ordering::SeqCst) > 0);
    }
    let (port, n_requests) = dying_after("").await;
    let test = with_a_healthy_backend_and(port).await;
    assert_eq!(post_statuses(&test).await, [200, 200, 502, 502]);
    assert_eq!(n_requests.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn a_cookie_keeps_a_client_on_its_backend_while_that_is_ready() {
    let mut test = TestProxy::start().await;
    test.add_task("a", serve(saying("a")).await);
    test.add_task("b", serve(saying("b")).await);
    test.route(|route| route.sticky_cookie = "server".into())
        .await;
    let mut client = test.client().await;
    let first = client.send(Request::get("/"), Body::empty()).await;
    let cookie = first.headers()["set-cookie"].to_str().unwrap();
    let cookie = cookie.split(';').next().unwrap().to_owned();
    let (_, chosen) = read(first).await;
    let again = || Request::get("/").header("cookie", &cookie);
    for _ in 0..4 {
        assert_eq!(
            read(client.send(again(), Body::empty()).await).await.1,
            chosen
        );
    }
    test.set_ready(&chosen, false);
    let moved = client.send(again(), Body::empty()).await;
    assert!(moved.headers().contains_key("set-cookie"));
    assert_ne!(read(moved).await.1, chosen);
}

#[tokio::test]
async fn a_canary_gets_its_share_and_its_errors_are_counted_apart() {
    let mut test = TestProxy::start().await;
    let failing = axum::Router::new().fallback(async || http::StatusCode::INTERNAL_SERVER_ERROR);
    test.add_task("old", serve(saying("old")).await);
    test.add_task("new", serve(failing).await);
    let canary = Canary {
        id: 7,
        tasks: vec!["new".into()],
        percent: Some(10),
    };
    test.route_as("/web", Some(canary), |_| {}).await;
    let mut client = test.client().await;
    for _ in 0..50 {
        client.get("/").await;
    }
    let traffic = &test.proxy.report().traffic[0];
    assert_eq!(traffic.responses, [0, 45, 0, 0, 5]);
    assert_eq!(
        (
            traffic.canary_id,
            traffic.canary_requests,
            traffic.canary_errors
        ),
        (7, 5, 5)
    );
}
