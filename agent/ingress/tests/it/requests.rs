//! What a backend is told about a request, and the requests that are refused.

use std::time::Duration;

use allotment_routes::internal::wire::{AccessLogRequest, LogQuery, PathMatch};
use axum::Router;
use axum::body::{Body, Bytes};
use http::Request;
use serde_json::{Value, json};

use crate::harness::{HOST, TestProxy, mirror, read};

#[tokio::test]
async fn a_backend_gets_the_real_address_unless_a_trusted_proxy_names_another() {
    let mut test = TestProxy::before(mirror()).await;
    for (trusted, client) in [(None, "127.0.0.1"), (Some("127.0.0.0/8"), "192.0.2.9")] {
        let trusted = Vec::from_iter(trusted.map(str::to_owned));
        test.configure(|it| it.trusted_proxies = trusted).await;
        let request = Request::get("/a%20b?c=d")
            .header("x-forwarded-for", "192.0.2.9")
            .header("x-real-ip", "192.0.2.8")
            .header("forwarded", "for=192.0.2.7");
        let (_, seen) = read(test.client().await.send(request, Body::empty()).await).await;
        for line in [
            "/a%20b?c=d".to_owned(),
            format!("host: {HOST}"),
            format!("x-forwarded-for: {client}"),
            format!("x-real-ip: {client}"),
            format!("forwarded: for={client};proto=http"),
        ] {
            assert!(seen.lines().any(|it| it == line), "{line} in {seen}");
        }
        assert!(
            !seen.contains("192.0.2.8") && !seen.contains("192.0.2.7"),
            "{seen}"
        );
    }
}

#[tokio::test]
async fn no_spelling_of_a_path_gets_around_a_route_that_is_not_published() {
    let mut test = TestProxy::before(mirror()).await;
    test.route_as("/admin", None, |route| {
        route.path = "/admin".into();
        route.blocked = "it asks for authentication".into();
    })
    .await;
    for (path, status) in [
        ("/administer", 200),
        ("/admin", 404),
        ("/admin/users", 404),
        ("/%61dmin", 404),
        ("//admin", 404),
        ("/x/../admin", 400),
        ("/x/%2e%2e/admin", 400),
    ] {
        assert_eq!(test.get(path).await.0, status, "{path}");
    }
}

#[tokio::test]
async fn a_stripped_prefix_is_named_in_a_header() {
    let mut test = TestProxy::before(mirror()).await;
    test.route(|route| {
        (route.path, route.strip_prefixes) = ("/api".into(), vec!["/api".into()]);
        route.set_path_match(PathMatch::Prefix);
    })
    .await;
    let (_, seen) = test.get("/api/v1?q").await;
    assert!(
        seen.starts_with("/v1?q\n") && seen.contains("x-forwarded-prefix: /api\n"),
        "{seen}"
    );
    assert!(test.get("/api").await.1.starts_with("/\n"));
    assert_eq!(test.get("/api../secret").await.0, 400);
    assert_eq!(test.get("/other").await.0, 404);
}

#[tokio::test]
async fn a_redirect_keeps_the_path_and_names_the_https_port() {
    let mut test = TestProxy::before(mirror()).await;
    test.route(|route| route.redirect_status = 301).await;
    let mut client = test.client().await;
    let response = client.send(Request::get("/a?b"), Body::empty()).await;
    assert_eq!(response.status(), 301);
    assert_eq!(
        response.headers()["location"],
        "https://shop.example:18443/a?b"
    );
}

#[tokio::test]
async fn malformed_and_oversized_requests_are_refused() {
    let reader = Router::new().fallback(async |body: Bytes| body.len().to_string());
    let mut test = TestProxy::before(reader).await;
    test.configure(|it| it.body_bytes_max = 10).await;
    let long = format!("X-Long: {}\r\n\r\n", "a".repeat(200_000));
    for (rest, status) in [
        ("Content-Length: 10\r\n\r\n0123456789", 200),
        ("Content-Length: 11\r\n\r\n", 413),
        (
            "Transfer-Encoding: chunked\r\n\r\nb\r\n0123456789a\r\n0\r\n\r\n",
            413,
        ),
        ("Host: other.example\r\n\r\n", 400),
        ("Content-Length: 1\r\nContent-Length: 2\r\n\r\nab", 400),
        (&long, 431),
    ] {
        let head = format!("POST / HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\n");
        let answer = test.exchange(&(head + rest)).await;
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status} ")),
            "{rest:.60}: {answer}"
        );
    }
}

#[tokio::test]
async fn a_silent_backend_and_a_silent_client_run_out_of_time() {
    let silent = Router::new().fallback(std::future::pending::<()>);
    let mut test = TestProxy::before(silent).await;
    test.configure(|it| it.response_timeout_seconds = 1).await;
    let unfinished = format!("POST / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: 5\r\n\r\nab");
    let (waited, sent) = tokio::join!(test.get("/"), test.exchange(&unfinished));
    assert_eq!(waited.0, 504);
    assert!(sent.starts_with("HTTP/1.1 408 "), "{sent}");
    let report = test.proxy.report();
    assert!(
        report.traffic[0].last_error.contains("within 1 s"),
        "{report:?}"
    );
}

#[tokio::test]
async fn the_log_has_a_clients_text_as_text_and_no_query() {
    let test = TestProxy::before(mirror()).await;
    let agent = r#"x","status":500}\n"#;
    let head = format!("Host: {HOST}\r\nUser-Agent: {agent}\r\nConnection: close\r\n\r\n");
    test.exchange(&format!("GET /cart?token=secret HTTP/1.1\r\n{head}"))
        .await;
    let request = AccessLogRequest {
        host: HOST.into(),
        lines: 10,
    };
    let query = LogQuery {
        request: Some(request),
        ..LogQuery::default()
    };
    let lines = test.proxy.log_reader(query)().lines;
    let [line] = &lines[..] else {
        panic!("{lines:?}")
    };
    assert!(!line.contains("secret"), "{line}");
    let line: Value = serde_json::from_str(line).unwrap();
    let logged = json!([
        line["path"],
        line["status"],
        line["user_agent"],
        line["client"]
    ]);
    assert_eq!(logged, json!(["/cart", 200, agent, "127.0.0.1"]));
    assert_eq!(test.proxy.report().traffic[0].responses, [0, 1, 0, 0, 0]);
}

#[tokio::test]
async fn a_routes_own_timeout_replaces_that_of_the_ingress() {
    let silent = Router::new().fallback(std::future::pending::<()>);
    let mut test = TestProxy::before(silent).await;
    test.configure(|it| it.response_timeout_seconds = 1).await;
    test.route(|route| route.set_response_timeout(Duration::from_millis(1500)))
        .await;
    assert_eq!(test.get("/").await.0, 504);
    let report = test.proxy.report();
    assert!(
        report.traffic[0].last_error.contains("within 2 s"),
        "{report:?}"
    );
}

#[tokio::test]
async fn a_request_that_cannot_be_read_is_logged() {
    let test = TestProxy::before(mirror()).await;
    let answer = test.exchange("GET /a b HTTP/1.1\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");
    let request = Some(AccessLogRequest {
        host: String::new(),
        lines: 10,
    });
    let line = loop {
        let query = LogQuery {
            request: request.clone(),
            ..LogQuery::default()
        };
        if let Some(line) = test.proxy.log_reader(query)().lines.pop() {
            break serde_json::from_str::<Value>(&line).unwrap();
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    assert!(line["status"] == 400 && line["error"].is_string(), "{line}");
}
