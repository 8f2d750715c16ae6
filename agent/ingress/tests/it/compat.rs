//! The released proxy, as a program written for 0.3.0 uses it.

#![allow(deprecated, reason = "these are tests of the released API")]

use std::time::Duration;

use allotment_ingress::Proxy;
use allotment_routes::wire::node_entry::Value;
use allotment_routes::wire::{
    IngressSettings, LogQuery, NodeEntry, NodeSettings, NodeUpdate, PublishedRoutes, Route,
};
use axum::Router;
use tokio::net::TcpStream;

use crate::harness::{
    HOST, HTTP_PORT, SERVICE, TestClient, own_address, serve, task_update, this_agent,
};

#[tokio::test]
async fn a_released_proxy_applies_the_timeout_of_a_released_route() {
    let (logs, address) = (tempfile::tempdir().unwrap(), own_address());
    let mut proxy = Proxy::start(logs.path()).unwrap();
    proxy.apply_table(this_agent());
    proxy.apply_table(task_update("one", true));
    let silent = Router::new().fallback(std::future::pending::<()>);
    let mut route = Route {
        service: SERVICE.into(),
        port: serve(silent).await.into(),
        ..Route::for_host(HOST.into())
    };
    route.set_response_timeout(Duration::from_secs(1));
    let routes = PublishedRoutes {
        routes: vec![route],
        ..PublishedRoutes::default()
    };
    let settings = NodeSettings {
        ingress: Some(IngressSettings {
            http_port: HTTP_PORT.into(),
            https_port: 0,
            listen_address: address.to_string(),
            ..IngressSettings::initial()
        }),
        groups: vec!["external".into()],
        ..NodeSettings::default()
    };
    let update = NodeUpdate {
        is_last: true,
        settings: Some(settings),
        entries: vec![NodeEntry {
            key: "/web".into(),
            value: Some(Value::Routes(routes)),
        }],
        ..NodeUpdate::default()
    };
    proxy.apply(update).await;

    let stream = TcpStream::connect((address, HTTP_PORT)).await.unwrap();
    assert_eq!(TestClient::on(stream).await.get("/").await.0, 504);
    let report = proxy.report();
    assert!(
        report.traffic[0].last_error.contains("within 1 s"),
        "{report:?}"
    );
    let query = LogQuery {
        id: 7,
        ..LogQuery::default()
    };
    assert_eq!(proxy.log_reader(query)().id, 7);
}
